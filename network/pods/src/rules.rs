//! nftables table of the pod network: masquerading and host ports.
//!
//! ```text
//! table ip skiff-network {
//!     set nodes { type ipv4_addr; elements = { 192.168.56.10, … } }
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
//!     }
//!     chain saved { return comment "net.ipv4.ip_forward=0" }
//!     # and the chains of host ports, see `host_ports`, with the sets of local addresses
//! }
//! ```
//!
//! IPv6 has the same rules in `ip6 skiff-network`.
//!
//! The first rule masquerades connections from pods to addresses outside the cluster,
//! which have no route back to pods. `nodes` are those with a direct one; the network to the
//! others may drop a pod's address. The second rule keeps replies in
//! the tunnel: a reply to the node's own address would take the direct route, and the
//! remote node's reverse path filter could drop the request.
//!
//! Pods have a larger MTU than the tunnel. Without `clamp-mss`, an outside client that gets no
//! ICMP errors would send segments that never fit.
//!
//! The kernel unpacks VXLAN at every address of the host, and the packet inside may have any
//! source. `tunnel-guard` keeps out pods, which could evade network policies. `tunnel-input`
//! drops packets for other addresses, such as the public one of a node in a VPN.
//!
//! `saved` is never called. Its comments store earlier values of kernel settings, and
//! last as long as the settings: until teardown or reboot.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};
use skiff_hostnet::local_sets::LocalSets;
use skiff_hostnet::nft::expr::{
    comes_from, dnat, header, ip, masquerade, matches, meta, prefix, verdict,
};
use skiff_hostnet::nft::{Hook, Rule, Table, objects};
use skiff_hostnet::setting::Setting;
use skiff_ip::Family;

use super::TABLE;
use super::host_ports::{self, Forwards};
use super::probe::{PROBE_PORT, probe_address};
use super::tunnel::{TUNNEL, TUNNEL_ID, TUNNEL_PORT};

/// Parameters of the table's content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Desired {
    /// The node's InternalIP of the primary family.
    pub(super) node_ip: IpAddr,
    pub(super) pod_cidr: IpNet,
    pub(super) cluster_cidr: IpNet,
    pub(super) nodes: BTreeSet<IpAddr>,
    pub(super) local: LocalSets,
    pub(super) saved: Vec<Setting>,
    pub(super) forwards: Forwards,
}

/// Commands that replace the table by the desired one. They run in one transaction, so
/// no packet meets a partial table.
pub(super) fn plan_table(desired: &Desired) -> Vec<Value> {
    let family = Family::of(desired.pod_cidr);
    let table = Table::of(family, TABLE);
    let to_outside = vec![
        comes_from(desired.pod_cidr),
        matches(ip(family, "daddr"), "!=", prefix(desired.cluster_cidr)),
        matches(ip(family, "daddr"), "!=", "@nodes"),
        matches(meta("oifname"), "!=", "skiff*"),
        masquerade(),
    ];
    let into_tunnel = vec![
        matches(meta("oifname"), "==", TUNNEL),
        matches(ip(family, "saddr"), "!=", prefix(desired.cluster_cidr)),
        masquerade(),
    ];
    let mut commands = table.renew();
    commands.extend([
        table.command("add", "set", json!({"name": "nodes", "type": family.nft_address()})),
        table.add_chain(
            "postrouting",
            Some(Hook { kind: "nat", hook: "postrouting", priority: 100 }),
        ),
        table.rule("add", "postrouting", &to_outside.into()),
        table.rule("add", "postrouting", &into_tunnel.into()),
        table.add_chain("saved", None),
    ]);
    if Family::of(desired.node_ip) == family {
        let probe = vec![
            matches(ip(family, "daddr"), "==", probe_address(desired.pod_cidr).to_string()),
            matches(header("udp", "dport"), "==", PROBE_PORT),
            dnat((desired.node_ip, PROBE_PORT).into()),
        ];
        let hook = Hook { kind: "nat", hook: "prerouting", priority: -100 };
        commands.push(table.add_chain("probe", Some(hook)));
        commands.push(table.rule("add", "probe", &probe.into()));
        commands.extend(plan_tunnel_guard(desired));
    }
    commands.extend(plan_mss_clamp(table));
    let notes = desired.saved.iter().map(|setting| Rule::note(setting.to_string()));
    commands.extend(notes.map(|note| table.rule("add", "saved", &note)));
    commands.extend(plan_node_elements(table, &desired.nodes));
    commands.extend(LocalSets::plan_add(table, family));
    commands.extend(desired.local.plan_fill(table));
    commands.extend(host_ports::plan_chains(family, &desired.forwards));
    commands
}

fn plan_mss_clamp(table: Table<'_>) -> [Value; 2] {
    let size = json!({"tcp option": {"name": "maxseg", "field": "size"}});
    let clamp = vec![
        matches(meta("oifname"), "==", TUNNEL),
        matches(header("tcp", "flags"), "in", "syn"),
        json!({"mangle": {"key": size, "value": {"rt": {"key": "mtu"}}}}),
    ];
    let hook = Hook { kind: "filter", hook: "forward", priority: -150 };
    [table.add_chain("clamp-mss", Some(hook)), table.rule("add", "clamp-mss", &clamp.into())]
}

fn plan_tunnel_guard(desired: &Desired) -> Vec<Value> {
    let family = Family::of(desired.node_ip);
    let table = Table::of(family, TABLE);
    let guard = |chain, hook, tests: &[Value]| {
        let port = matches(header("udp", "dport"), "==", TUNNEL_PORT);
        let id = json!({"payload": {"base": "th", "offset": 96, "len": 24}});
        let rule = [&[port, matches(id, "==", TUNNEL_ID)], tests, &[verdict("drop")]].concat();
        let hook = Hook { kind: "filter", hook, priority: 0 };
        [table.add_chain(chain, Some(hook)), table.rule("add", chain, &rule.into())]
    };
    let not_to = |address: Value| matches(ip(family, "daddr"), "!=", address);
    let from_pod = matches(meta("iifname"), "==", "skiff*");
    // wg-quick gives this name to the interface of `skiff.conf`.
    let no_vpn = matches(meta("iifname"), "!=", "skiff");
    [
        guard(
            "tunnel-guard",
            "prerouting",
            &[from_pod, no_vpn, not_to(prefix(desired.cluster_cidr))],
        ),
        guard("tunnel-input", "input", &[not_to(json!(desired.node_ip))]),
    ]
    .concat()
}

/// Commands that replace the elements of the set `nodes`.
pub(super) fn plan_nodes(family: Family, nodes: &BTreeSet<IpAddr>) -> Vec<Value> {
    let table = Table::of(family, TABLE);
    let mut commands = vec![table.named("flush", "set", "nodes")];
    commands.extend(plan_node_elements(table, nodes));
    commands
}

fn plan_node_elements(table: Table<'_>, nodes: &BTreeSet<IpAddr>) -> Option<Value> {
    let elements: Vec<_> = nodes.iter().map(|node| node.to_string().into()).collect();
    (!elements.is_empty()).then(|| table.elements("add", "nodes", elements))
}

/// The settings stored in the chain `saved` of our table's listing.
pub(super) fn saved_settings(table: &Value) -> Vec<Setting> {
    objects(table)
        .filter_map(|object| object.get("rule"))
        .filter(|rule| rule["chain"] == "saved")
        .filter_map(|rule| Setting::parse(rule["comment"].as_str()?))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(objects: Value) -> Value {
        json!({"nftables": objects})
    }

    #[test]
    fn saved_settings_are_read_back() {
        let table = listing(json!([
            {"rule": {"chain": "saved", "comment": "net.ipv4.ip_forward=0"}},
            {"rule": {"chain": "saved", "comment": "kernel.panic=1"}},
            {"rule": {"chain": "postrouting", "comment": "net.ipv4.tcp_syncookies=0"}},
        ]));
        let saved: Vec<_> = saved_settings(&table).iter().map(Setting::to_string).collect();
        assert_eq!(saved, ["net.ipv4.ip_forward=0"]);
    }
}
