//! The nftables rules of the pod network.
//!
//! Routes alone do not let pods reach the internet, because machines outside the cluster have no
//! route back to a pod's address. So the node *masquerades* such connections: it replaces their
//! source with its own address. The same nftables table also protects the tunnel and forwards host
//! ports. This module only builds the commands for the table, which looks like this:
//!
//! ```text
//! table ip skiff-network {
//!     set nodes { type ipv4_addr; elements = { 192.168.56.10, … } }
//!     set all-nodes { type ipv4_addr; elements = { 192.168.56.10, 192.168.57.10, … } }
//!     chain postrouting {
//!         type nat hook postrouting priority srcnat; policy accept;
//!         ip saddr 10.244.1.0/24 ip daddr != 10.244.0.0/16 ip daddr != @nodes oifname != "skiff*" masquerade fully-random
//!         oifname "skiffvx0" ip saddr != 10.244.0.0/16 masquerade fully-random
//!     }
//!     chain clamp-mss {
//!         type filter hook forward priority mangle; policy accept;
//!         oifname "skiffvx0" tcp flags syn tcp option maxseg size set rt mtu
//!     }
//!     chain probe {                        # see `probe`
//!         type nat hook prerouting priority dstnat; policy accept;
//!         ip daddr 10.244.1.255 udp dport 8473 dnat to NODE_IP:8473
//!     }
//!     chain tunnel-guard {
//!         type filter hook prerouting priority filter; policy accept;
//!         udp dport 8472 @th,96,24 115 iifname "skiff*" iifname != "skiff" ip daddr != 10.244.0.0/16 drop
//!     }
//!     chain tunnel-input {
//!         type filter hook input priority filter; policy accept;
//!         udp dport 8472 @th,96,24 115 ip daddr != NODE_IP drop
//!         udp dport 8472 @th,96,24 115 ip saddr != @all-nodes drop
//!     }
//!     chain saved { return comment "net.ipv4.ip_forward=0" }
//!     # and the chains of host ports, see `host_ports`, with the sets of local addresses
//!     # and the chains of `senders`, `accounts` and `strangers`
//! }
//! ```
//!
//! IPv6 has the same rules in the table `ip6 skiff-network`.
//!
//! **`postrouting`.** The first rule masquerades connections from pods to addresses outside the
//! cluster. The set `nodes` contains the nodes that have a direct route back to the pods, and so
//! need no masquerading. Connections to the other nodes are masqueraded, because the network in
//! between may drop packets with a pod's address. The second rule makes replies return through the
//! tunnel. Without it, a reply to this node's own address would take the direct route, and the
//! other node's reverse path filter could drop the request.
//!
//! **`clamp-mss`.** Pods have a larger MTU than the tunnel. This chain lowers the maximum segment
//! size (MSS) of TCP connections through the tunnel. Otherwise an outside client that receives no
//! ICMP errors would keep sending segments that are too large.
//!
//! **`tunnel-guard` and `tunnel-input`.** The kernel unpacks VXLAN packets that arrive at any
//! address of the host, and the packet inside may have any source address. `tunnel-guard` drops
//! VXLAN packets from pods, which could otherwise evade NetworkPolicies. `tunnel-input` drops VXLAN
//! packets for the host's other addresses, such as the public address of a node in a VPN. It also
//! drops VXLAN packets from machines that are not nodes.
//!
//! **`saved`.** No packet passes through this chain. Its comments store the original values of
//! kernel settings. Like the changed settings, the comments last until a teardown or a reboot.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};
use skiff_network_host::local_sets::LocalSets;
use skiff_network_host::nft::expr::{
    comes_from, dnat, header, ip, masquerade, matches, meta, prefix, verdict,
};
use skiff_network_host::nft::statement::Expr;
use skiff_network_host::nft::{self, Hook, Listing, NftError, Rule, Table};
use skiff_network_host::setting::Setting;
use skiff_util::ip::{Family, Ips};

use super::TABLE;
use super::accounts::plan_account_guard;
use super::host_ports::{self, HostPortsByPod};
use super::probe::{PROBE_PORT, address_to_probe};
use super::senders::{ACCOUNT_LINKS_SET, Senders};
use super::strangers::{self, ALL_NODES_SET, all_nodes};
use super::tunnel::{TUNNEL_ID, TUNNEL_INTERFACE, TUNNEL_PORT};
use super::veth::VethPair;

/// All input data for building the pod network's nftables table of one IP family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DesiredTable {
    /// The node's InternalIPs.
    pub(super) node_ips: Ips,
    /// The address range for the pods of this node.
    pub(super) pod_cidr: IpNet,
    /// The address range for all pods of the cluster.
    pub(super) cluster_cidr: IpNet,
    /// The addresses of the nodes that pods reach without masquerading (the nftables set `nodes`).
    pub(super) direct_node_ips: BTreeSet<IpAddr>,
    /// The addresses of all nodes, which may connect to pods and send packets into the tunnel. This
    /// is `None` until the Nodes have been read for the first time since the machine booted.
    pub(super) all_node_ips: Option<BTreeSet<IpAddr>>,
    /// The networks whose clients may connect to pods too. Networks of the other IP family are
    /// ignored.
    pub(super) trusted_networks: Vec<IpNet>,
    /// The pods and containers of this machine.
    pub(super) senders: Senders,
    /// This machine's own addresses. Host ports are open on these addresses.
    pub(super) local_sets: LocalSets,
    /// The values that the kernel settings had before Skiff changed them.
    pub(super) original_settings: Vec<Setting>,
    /// The host ports that are forwarded to pods.
    pub(super) forwards: HostPortsByPod,
}

/// Replaces the whole content of the pod network's nftables table by `desired`, in one transaction.
pub(super) async fn load_table(desired: &DesiredTable) -> Result<(), NftError> {
    let table = Table::of(Family::of(desired.pod_cidr), TABLE);
    nft::load_table(table, || plan_table(desired)).await
}

/// Returns the nftables commands that fill an empty table with the desired chains, sets and rules.
fn plan_table(desired: &DesiredTable) -> Vec<Value> {
    let family = Family::of(desired.pod_cidr);
    let table = Table::of(family, TABLE);

    let mut commands = Vec::from(plan_masquerading(table, desired));
    commands.push(table.add_chain("saved", None));

    // Nodes send each other connectivity tests and VXLAN packets only in the IP family (IPv4 or
    // IPv6) of their first InternalIP. So only that family's table needs rules for these packets.
    if desired.node_ips.family() == family {
        commands.extend(plan_connectivity_probe_redirect(table, desired));
        commands.extend(plan_rules_against_forged_vxlan(desired));
    }
    commands.extend(plan_mss_clamp(table));
    commands.extend(desired.senders.plan_add(table, family));
    commands.extend(plan_account_guard(table, desired.cluster_cidr));

    // Store the original kernel settings as comments, so that a teardown can restore them.
    for setting in &desired.original_settings {
        let comment_rule = Rule::note(setting.to_string());
        commands.push(table.rule("add", "saved", &comment_rule));
    }

    // Fill the sets of addresses, and add the rules for host ports.
    commands.extend(plan_adding_node_ips_to_set(table, "nodes", &desired.direct_node_ips));
    commands.extend(LocalSets::plan_add(table, family));
    commands.extend(desired.local_sets.plan_fill(table));
    commands.extend(host_ports::plan_host_port_chains(family, &desired.forwards));

    // These rules come last, because they are added to an existing table once the Nodes are known.
    // The table then looks the same after a repair.
    if let Some(all_node_ips) = &desired.all_node_ips {
        commands.extend(plan_rules_against_strangers(table, desired, all_node_ips));
    }
    commands
}

/// Returns the commands that add the empty set `nodes`, and the chain that masquerades connections.
fn plan_masquerading(table: Table<'_>, desired: &DesiredTable) -> [Value; 4] {
    let family = Family::of(desired.pod_cidr);

    // Masquerade connections from this node's pods to addresses outside the cluster.
    let to_outside = vec![
        comes_from(desired.pod_cidr),
        matches(ip(family, "daddr"), "!=", prefix(desired.cluster_cidr)),
        matches(ip(family, "daddr"), "!=", "@nodes"),
        matches(meta("oifname"), "!=", "skiff*"),
        masquerade(),
    ];

    // Masquerade connections that enter the tunnel without a pod's source address, so that the
    // replies also use the tunnel.
    let into_tunnel = vec![
        matches(meta("oifname"), "==", TUNNEL_INTERFACE),
        matches(ip(family, "saddr"), "!=", prefix(desired.cluster_cidr)),
        masquerade(),
    ];

    let hook = Hook { kind: "nat", hook: "postrouting", priority: 100 };
    [
        table.command("add", "set", json!({"name": "nodes", "type": family.nft_address()})),
        table.add_chain("postrouting", Some(hook)),
        table.rule("add", "postrouting", &to_outside.into()),
        table.rule("add", "postrouting", &into_tunnel.into()),
    ]
}

/// Returns the commands that add the nftables chain `probe`. To test whether the network carries
/// pod traffic, other nodes send datagrams to the last address of this node's podCIDR. The chain
/// redirects these datagrams to the agent.
fn plan_connectivity_probe_redirect(table: Table<'_>, desired: &DesiredTable) -> [Value; 2] {
    let family = Family::of(desired.pod_cidr);
    let redirect = vec![
        matches(ip(family, "daddr"), "==", address_to_probe(desired.pod_cidr).to_string()),
        matches(header("udp", "dport"), "==", PROBE_PORT),
        dnat((desired.node_ips.primary(), PROBE_PORT).into()),
    ];
    let hook = Hook { kind: "nat", hook: "prerouting", priority: -100 };
    [table.add_chain("probe", Some(hook)), table.rule("add", "probe", &redirect.into())]
}

/// Returns the commands that add the chain `clamp-mss`. The chain lowers the maximum segment size
/// (MSS) of TCP connections, so that their packets fit into the tunnel.
fn plan_mss_clamp(table: Table<'_>) -> [Value; 2] {
    let mss_option = json!({"tcp option": {"name": "maxseg", "field": "size"}});
    let clamp = vec![
        matches(meta("oifname"), "==", TUNNEL_INTERFACE),
        matches(header("tcp", "flags"), "in", "syn"),
        json!({"mangle": {"key": mss_option, "value": {"rt": {"key": "mtu"}}}}),
    ];
    let hook = Hook { kind: "filter", hook: "forward", priority: -150 };
    [table.add_chain("clamp-mss", Some(hook)), table.rule("add", "clamp-mss", &clamp.into())]
}

/// Returns the commands that add the chains `tunnel-guard` and `tunnel-input`, which drop VXLAN
/// packets that may be forged.
fn plan_rules_against_forged_vxlan(desired: &DesiredTable) -> Vec<Value> {
    let node_ip = desired.node_ips.primary();
    let family = Family::of(node_ip);
    let table = Table::of(family, TABLE);
    let mut commands = Vec::new();

    // Drop the VXLAN packets that a pod sends to an address outside the pod network. Pod interfaces
    // are named `skiff` plus a suffix. Exclude the plain name `skiff`, because users may give that
    // name to a WireGuard VPN.
    let from_pod_to_outside = [
        matches(meta("iifname"), "==", "skiff*"),
        matches(meta("iifname"), "!=", "skiff"),
        matches(ip(family, "daddr"), "!=", prefix(desired.cluster_cidr)),
    ];
    commands.extend(plan_vxlan_drop_chain(
        table,
        "tunnel-guard",
        "prerouting",
        from_pod_to_outside,
    ));

    // The kernel would unpack VXLAN packets that arrive at any address of the host, even at a
    // public address. Other nodes send them only to this node's InternalIP, so drop the rest.
    let to_other_address = [matches(ip(family, "daddr"), "!=", json!(node_ip))];
    commands.extend(plan_vxlan_drop_chain(table, "tunnel-input", "input", to_other_address));
    commands
}

/// Returns the commands that add the set of all nodes, and the rules that keep other machines away
/// from pods, cluster IPs and the tunnel.
fn plan_rules_against_strangers(
    table: Table<'_>,
    desired: &DesiredTable,
    all_node_ips: &BTreeSet<IpAddr>,
) -> Vec<Value> {
    let family = Family::of(desired.pod_cidr);
    let set = json!({"name": ALL_NODES_SET, "type": family.nft_address()});
    let mut commands = vec![table.command("add", "set", set)];
    commands.extend(plan_adding_node_ips_to_set(table, ALL_NODES_SET, all_node_ips));

    let node_ip = desired.node_ips.get(family);
    let trusted = &desired.trusted_networks;
    commands.extend(strangers::plan_chains(table, desired.cluster_cidr, node_ip, trusted));

    // The packet inside a VXLAN packet can have any pod's source address, so trust only nodes.
    if desired.node_ips.family() == family {
        let from_stranger = [matches(ip(family, "saddr"), "!=", all_nodes())];
        commands.push(table.rule("add", "tunnel-input", &vxlan_drop_rule(from_stranger)));
    }
    commands
}

/// Returns the commands that add a chain with one rule. The rule drops the packets of Skiff's
/// VXLAN tunnel that match all `conditions`.
fn plan_vxlan_drop_chain(
    table: Table<'_>,
    chain: &str,
    hook: &'static str,
    conditions: impl IntoIterator<Item = Value>,
) -> [Value; 2] {
    let hook = Hook { kind: "filter", hook, priority: 0 };
    [table.add_chain(chain, Some(hook)), table.rule("add", chain, &vxlan_drop_rule(conditions))]
}

/// Builds a rule that drops the packets of Skiff's VXLAN tunnel that match all `conditions`.
fn vxlan_drop_rule(conditions: impl IntoIterator<Item = Value>) -> Rule {
    // The VXLAN network identifier has 24 bits, and begins 96 bits after the start of the UDP
    // header (`th` means transport header).
    let vxlan_id = json!({"payload": {"base": "th", "offset": 96, "len": 24}});
    let mut statements = vec![
        matches(header("udp", "dport"), "==", TUNNEL_PORT),
        matches(vxlan_id, "==", TUNNEL_ID),
    ];
    statements.extend(conditions);
    statements.push(verdict("drop"));
    statements.into()
}

/// Changes the sets of node addresses, both in the kernel and in `loaded`, which describes the
/// kernel's table.
pub(super) async fn ensure_node_sets(
    loaded: &mut DesiredTable,
    direct_node_ips: BTreeSet<IpAddr>,
    all_node_ips: BTreeSet<IpAddr>,
) -> Result<(), NftError> {
    let all_node_ips = Some(all_node_ips);
    if loaded.direct_node_ips == direct_node_ips && loaded.all_node_ips == all_node_ips {
        return Ok(());
    }
    let desired = DesiredTable { direct_node_ips, all_node_ips, ..loaded.clone() };
    if loaded.all_node_ips.is_some() {
        nft::apply(plan_node_set_update(&desired)).await?;
    } else {
        // The rules against strangers must be added too.
        load_table(&desired).await?;
    }
    *loaded = desired;
    Ok(())
}

/// Changes the pods and containers in the table, both in the kernel and in `loaded`, which
/// describes the kernel's table.
pub(super) async fn ensure_senders(
    loaded: &mut DesiredTable,
    senders: Senders,
) -> Result<(), NftError> {
    let table = Table::of(Family::of(loaded.pod_cidr), TABLE);
    let changes = senders.plan_changes(table, &loaded.senders);
    if nft::apply(changes).await.is_err() {
        // Other software may have removed the table, so create it again with all its rules.
        let desired = DesiredTable { senders: senders.clone(), ..loaded.clone() };
        load_table(&desired).await?;
    }
    loaded.senders = senders;
    Ok(())
}

/// Returns the nftables commands that replace the addresses in the sets of nodes.
fn plan_node_set_update(desired: &DesiredTable) -> Vec<Value> {
    let table = Table::of(Family::of(desired.pod_cidr), TABLE);
    let all_node_ips = desired.all_node_ips.as_ref().map(|ips| (ALL_NODES_SET, ips));
    let mut commands = Vec::new();
    for (set, nodes) in [("nodes", &desired.direct_node_ips)].into_iter().chain(all_node_ips) {
        commands.push(table.named("flush", "set", set));
        commands.extend(plan_adding_node_ips_to_set(table, set, nodes));
    }
    commands
}

/// Returns the command that adds these addresses to a set, or `None` if there are no addresses.
fn plan_adding_node_ips_to_set(
    table: Table<'_>,
    set: &str,
    nodes: &BTreeSet<IpAddr>,
) -> Option<Value> {
    if nodes.is_empty() {
        return None;
    }
    let elements = nodes.iter().map(|node_ip| Value::from(node_ip.to_string())).collect();
    Some(table.elements("add", set, elements))
}

/// Reads the addresses of all nodes from a listing of the pod network's nftables table.
pub(super) fn parse_all_node_ips(listing: &Listing) -> Option<BTreeSet<IpAddr>> {
    let addresses = parse_set(listing, ALL_NODES_SET)?;
    Some(addresses.into_iter().filter_map(|address| address.parse().ok()).collect())
}

/// Reads the keys of the accounts' pods from a listing of the pod network's nftables table.
pub(super) fn parse_account_pods(listing: &Listing) -> BTreeSet<String> {
    let links = parse_set(listing, ACCOUNT_LINKS_SET).unwrap_or_default();
    links.into_iter().filter_map(VethPair::key_in_interface_name).map(str::to_owned).collect()
}

/// Returns the elements of the set `name` in `listing`, or `None` if there is no such set.
fn parse_set<'a>(listing: &'a Listing, name: &str) -> Option<Vec<&'a str>> {
    let set = listing.sets.iter().find(|set| set.name == name)?;
    Some(set.elements.iter().filter_map(Expr::as_text).collect())
}

/// Reads the original kernel settings from a listing of the pod network's nftables table. The
/// settings are stored as comments in the chain `saved`.
pub(super) fn parse_sysctls_saved_in_nft_table(listing: &Listing) -> Vec<Setting> {
    listing.comments_in("saved").filter_map(Setting::parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nft_listing_of(objects: Value) -> Listing {
        serde_json::from_value(json!({"nftables": objects})).unwrap()
    }

    #[test]
    fn the_addresses_of_all_nodes_are_read_back() {
        let nodes = json!({"set": {"name": "nodes", "elem": ["192.0.2.1"]}});
        let all = json!({"set": {"name": ALL_NODES_SET, "elem": ["192.0.2.2"]}});
        let empty = json!({"set": {"name": ALL_NODES_SET}});
        let read = |sets| parse_all_node_ips(&nft_listing_of(sets));
        assert_eq!(read(json!([nodes, all])), Some([IpAddr::from([192, 0, 2, 2])].into()));
        assert_eq!(read(json!([nodes, empty])), Some(BTreeSet::new()));
        assert_eq!(read(json!([nodes])), None);
    }

    #[test]
    fn saved_settings_are_read_back() {
        let table = nft_listing_of(json!([
            {"rule": {"chain": "saved", "comment": "net.ipv4.ip_forward=0"}},
            {"rule": {"chain": "saved", "comment": "kernel.panic=1"}},
            {"rule": {"chain": "postrouting", "comment": "net.ipv4.tcp_syncookies=0"}},
        ]));
        let saved: Vec<_> =
            parse_sysctls_saved_in_nft_table(&table).iter().map(Setting::to_string).collect();
        assert_eq!(saved, ["net.ipv4.ip_forward=0"]);
    }
}
