//! Plans the base rules, which are the chains that exist even if there are no Services.
//!
//! The map elements of a Service do nothing until a chain looks them up. The base chains attach to
//! the kernel's netfilter hooks, and do three jobs:
//!
//! 1. They look up each new connection in the maps, which redirect it to an endpoint (DNAT).
//! 2. They masquerade a connection if its replies would otherwise not return the same way.
//! 3. They reject connections to Services that have no endpoint.
//!
//! These are the base chains in the syntax of `nft`. The text below them explains the details.
//!
//! ```text
//! table ip skiff-proxy {
//!     chain prerouting  { type nat hook prerouting priority dstnat;
//!         ip daddr SERVICE_CIDR ip saddr != CLUSTER_CIDR ip daddr != @local ct mark set ct mark | 0x4000
//!         jump dispatch
//!     }
//!     chain output      { type nat hook output priority dstnat;      jump dispatch }
//!     chain check-source { ip daddr . meta l4proto . th dport vmap @source-ranges }
//!     chain check-node-port-source { meta l4proto . th dport vmap @node-port-source-ranges }
//!     chain dispatch {
//!         jump check-source
//!         ip daddr . meta l4proto . th dport vmap @services
//!         ip daddr @local jump check-node-port-source
//!         ip daddr @local meta l4proto . th dport vmap @node-ports
//!     }
//!     chain dns {
//!         meta l4proto { tcp, udp, sctp } dnat to 127.0.0.115:10053
//!     }
//!     chain hairpin { type filter hook forward priority filter - 2;
//!         iifname "skiff*" oifname "skiff*" ct state new ct status dnat update @same-link { iifname . iifname } iifname . oifname @same-link meta mark set meta mark | 0x4000
//!     }
//!     chain postrouting { type nat hook postrouting priority srcnat;
//!         ct status dnat meta mark & 0x4000 == 0x4000 masquerade fully-random
//!         ct status dnat ip saddr 127.0.0.0/8 oifname != "lo" masquerade fully-random
//!         ct status dnat ct original ip daddr SERVICE_CIDR ct mark & 0x4000 == 0x4000 masquerade fully-random
//!         ct status dnat ct original ip daddr SERVICE_CIDR ip saddr != CLUSTER_CIDR oifname != "lo" oifname != "skiff*" ip saddr @local oifname . ip saddr != @local-by-link masquerade fully-random
//!     }
//!     chain transit { type filter hook forward priority filter - 1;
//!         iifname "skiff*" return
//!         oifname "skiff*" return
//!         ct status dnat meta mark & 0x4000 == 0x4000 ct mark set ct mark | 0x4000
//!         ct status dnat ct mark & 0x4000 == 0x4000 meta mark set meta mark | 0x4000
//!     }
//!     chain forward         { type filter hook forward priority filter;
//!         ct state invalid meta l4proto tcp iifname "skiff*" drop
//!         ct state invalid meta l4proto tcp oifname "skiff*" drop
//!         jump refuse
//!     }
//!     chain output-filter   { type filter hook output priority filter;
//!         meta l4proto icmp ct original ip daddr 10.96.0.10 drop
//!         ip daddr SERVICE_CIDR oifname != "lo" meta l4proto { tcp, udp, sctp } th dport { 53, 6443, … } accept
//!         jump refuse
//!     }
//!     chain input { type filter hook input priority filter;
//!         ct state new ip daddr . meta l4proto . th dport @refused goto rejection
//!     }
//!     chain refuse {
//!         ip daddr HOST_NETWORK return          # for each one within SERVICE_CIDR
//!         ct state established,related return
//!         ip saddr != CLUSTER_CIDR tcp flags & (syn | ack) != syn return
//!         ct status dnat oifname != "lo" return
//!         ip daddr SERVICE_CIDR goto rejection
//!         ip daddr . meta l4proto . th dport @refused goto rejection
//!     }
//!     chain rejection {
//!         meta l4proto tcp reject with tcp reset
//!         reject with icmp port-unreachable
//!     }
//!     chain loopback-guard { type filter hook prerouting priority raw;
//!         ip daddr 127.0.0.0/8 iifname != "lo" iifname != "loopback0" drop
//!         ip daddr 192.0.0.115 iifname != "lo" iifname != "skiff*" drop
//!     }
//!     chain saved { return comment "net.ipv4.conf.all.route_localnet=0" }
//! }
//! ```
//!
//! **Rejected connections.** DNAT replaces the cluster IP by the address of an endpoint. If the
//! destination of a packet is still in the service range afterwards, the address belongs to no
//! Service, or to a Service without endpoints. The chain `refuse` rejects such a packet
//! immediately, so that the client does not wait for a time-out.
//!
//! Real machines may also have addresses in the service range. So `refuse` allows replies, and
//! packets to the host's own networks or to endpoints. The host may also connect to the ports that
//! it needs at name servers and at the cluster's machines. If a connection is older than the first
//! rule, conntrack treats it as new. The TCP flags show that such a connection is already open.
//!
//! **Invalid TCP segments.** The kernel does not translate invalid segments, such as late
//! retransmissions. Their receiver or the chain `refuse` would respond with a reset, which would
//! close a healthy connection. So the chain `forward` drops these segments.
//!
//! **Clients on the node.** A process on the node gets its source address from the route to the
//! service range. If the endpoint is behind another interface, the endpoint may have no route back
//! to that address. So the chain `postrouting` masquerades such a connection.
//!
//! **Transit traffic.** The host's firewall accepts packets that have the mark. If both the client
//! and the endpoint are outside the pod network, every packet in both directions needs the mark.
//! The host's own address may lie in the service range. Connections to Docker's published ports at
//! that address must not get the mark.
//!
//! **Restarts of the DNS server.** While the DNS server is not running, the kernel would respond to
//! queries with an ICMP error, which resolvers treat as final. The chain `output-filter` drops that
//! error. The resolvers then retry after some seconds, when the restarted agent can respond.
//!
//! **Hairpin traffic.** A pod can reach itself through its own Service. The pod would then reply to
//! itself directly, and the reply would have an unexpected source address. The chain `hairpin`
//! detects packets that leave through the interface on which they arrived, and marks them for
//! masquerading. nftables cannot compare two fields. So the rule first adds the pair (input
//! interface, input interface) to a set, and then looks up the pair (input interface, output
//! interface).
//!
//! **Local addresses.** The host's addresses are in the sets of [`skiff_network_host::local_sets`].
//!
//! **The calls of pods.** Three more chains, whose names begin with `record-`, only observe. They
//! record which connections of pods fail, for `skiffctl trace`; see [`skiff_network_host::connections`].
//!
//! **Loopback.** `localhost:NODE_PORT` and the node's private address work only if the kernel
//! routes 127.0.0.0/8 on interfaces other than `lo` (`route_localnet`). That setting alone would
//! expose the host's loopback services to pods and to neighbouring machines. So the chain
//! `loopback-guard` drops all such packets before DNAT. In the mirrored mode of WSL, `localhost` is
//! behind the interface `loopback0`. The chain also protects 192.0.0.115, which is the address of a
//! machine without a network. Only the machine and its pods may use that address.
//!
//! **IPv6.** The table `ip6 skiff-proxy` has the same chains, with [`local::loopback`] in place of
//! 127.0.0.0/8. Only the table of the primary IP family redirects queries to the DNS server.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use nix::libc::{IPPROTO_ICMP, IPPROTO_ICMPV6};
use serde_json::{Value as Json, json};
use skiff_network_host::local_sets::{LocalSets, is_local, source_is_off_link};
use skiff_network_host::nft::Table;
use skiff_network_host::nft::expr::{
    comes_from, ct_ip, dnat, goto, has_ports, header, ip, jump, masquerade, matches, meta, prefix,
    translated, verdict,
};
use skiff_network_host::{connections, local};
use skiff_util::ip::Family;

use super::expr::{
    connection_state, goto_chain_for_destination, mark_connection, mark_packet,
    match_connection_masquerade_mark, match_packet_masquerade_mark, packet_destination_key,
};
use super::shared::Target;
use super::{Chain, Element, Fragment, Hook, Key, MapName, Rule, Scope, SetType, TABLE, Value};
use crate::view::Protocol;

/// The ports that a node must be able to reach on any machine: DNS, the API server, the pod
/// network's tunnel, the tunnel's probe, and the agent.
const ALWAYS_ALLOWED_PORTS: [u16; 5] = [53, 6443, 8472, 8473, 10250];

/// The parameters for planning the base chains. These nftables chains exist even if there are no
/// Services.
#[derive(Debug, Clone)]
pub struct BaseConfig {
    /// The address range of all pods.
    pub cluster_cidr: IpNet,
    /// The service range, which contains all cluster IPs.
    pub service_cidr: IpNet,
    /// The cluster IP for the pods' DNS queries.
    pub cluster_dns: IpAddr,
    /// The address of this node's DNS server.
    pub dns_server: SocketAddr,
    /// The values that kernel settings had before the proxy changed them, as `net.…=VALUE`.
    pub saved: Vec<String>,
}

impl BaseConfig {
    /// Returns the IP family of the table.
    fn family(&self) -> Family {
        Family::of(self.service_cidr)
    }

    /// Returns whether the cluster's DNS address has the same IP family as this configuration's
    /// service range.
    fn serves_dns(&self) -> bool {
        Family::of(self.cluster_dns) == self.family()
    }
}

#[cfg(test)]
impl BaseConfig {
    /// Returns a configuration for tests, with the default address ranges and the DNS server's
    /// preferred port.
    pub(crate) fn default_config_for_tests() -> Self {
        Self {
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            service_cidr: "10.96.0.0/16".parse().unwrap(),
            cluster_dns: [10, 96, 0, 10].into(),
            dns_server: "127.0.0.1:10053".parse().unwrap(),
            saved: vec!["net.ipv4.conf.all.route_localnet=0".into()],
        }
    }
}

/// Plans the base chains and the maps that they use. The result includes the redirection of DNS
/// queries to this node's DNS server.
pub(crate) fn plan_base(config: &BaseConfig) -> Fragment {
    let mut fragment = Fragment::default();
    add_base_chains(&mut fragment, config);

    // Declare the nftables maps and the set that the base chains use to look up a packet's
    // destination. They start empty, and the rules of each Service add elements.
    for scope in [Scope::Address, Scope::NodePort] {
        fragment.sets.insert(MapName::Frontends(scope).to_string(), SetType::Verdicts(scope));
        fragment.sets.insert(MapName::SourceRanges(scope).to_string(), SetType::Verdicts(scope));
    }
    fragment.sets.insert(MapName::Refused.to_string(), SetType::Frontends);

    if config.serves_dns() {
        add_dns_redirect_map_elements(&mut fragment, config);
    }
    fragment
}

/// Adds the nftables chains that exist even without Services. They redirect, masquerade or reject
/// connections, and protect the host's loopback addresses.
fn add_base_chains(fragment: &mut Fragment, config: &BaseConfig) {
    let family = config.family();
    let hook = |kind, hook, priority| Some(Hook { kind, hook, priority });
    let mut add_chain = |name: &str, hook: Option<Hook>, rules: Vec<Rule>| {
        fragment.chains.insert(name.to_owned(), Chain { hook, rules });
    };

    // These chains replace the destination of a connection by an endpoint (DNAT).
    add_chain("prerouting", hook("nat", "prerouting", -100), prerouting_rules(family, config));
    add_chain("output", hook("nat", "output", -100), vec![Rule::from(vec![jump("dispatch")])]);
    add_chain("dispatch", None, rules_for_service_lookup(family));
    let check_source = |scope| {
        let look_up = goto_chain_for_destination(family, scope, MapName::SourceRanges(scope));
        vec![Rule::from(vec![look_up])]
    };
    add_chain("check-source", None, check_source(Scope::Address));
    add_chain("check-node-port-source", None, check_source(Scope::NodePort));
    let to_dns_server = if config.serves_dns() { dns_rules(config.dns_server) } else { Vec::new() };
    add_chain("dns", None, to_dns_server);

    // The next three chains handle masquerading, which replaces the client's address by an address
    // of this node. It is needed if replies would otherwise bypass this node's address translation.
    add_chain("hairpin", hook("filter", "forward", -2), hairpin_rules());
    add_chain("postrouting", hook("nat", "postrouting", 100), masquerade_rules(family, config));
    add_chain("transit", hook("filter", "forward", -1), rules_marking_forwarded_packets());

    // These chains reject connections that lead to no endpoint.
    add_chain("forward", hook("filter", "forward", 0), forward_rules());
    add_chain("output-filter", hook("filter", "output", 0), output_filter_rules(family, config));
    add_chain("input", hook("filter", "input", 0), input_rules(family));
    add_chain("refuse", None, rules_for_services_without_endpoints(family, config));
    add_chain("rejection", None, rejection_rules(family));

    // These chains change no packet. They record the pods' connections for `skiffctl trace`.
    for (name, hook, rules) in connections::plan_chains(config.service_cidr, config.cluster_cidr) {
        add_chain(name, hook, rules);
    }

    // The chain `loopback-guard` protects the host's loopback addresses. The chain `saved` handles
    // no packets. The comments of its rules store the original values of kernel settings.
    add_chain("loopback-guard", hook("filter", "prerouting", -300), loopback_guard_rules(family));
    add_chain("saved", None, config.saved.iter().cloned().map(Rule::note).collect());
}

/// Adds the nftables map elements for DNS queries. They send packets for port 53 of the cluster's
/// DNS address to the chain `dns`.
fn add_dns_redirect_map_elements(fragment: &mut Fragment, config: &BaseConfig) {
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        let key = Key::Address(config.cluster_dns, protocol, 53);
        let comment = Some("the node's DNS server".to_owned());
        let element = Element { value: Value::Verdict(Target::Dns), comment };
        fragment.elements.insert((MapName::Frontends(Scope::Address), key), element);
        if protocol == Protocol::Udp {
            fragment.datagrams.insert(key, BTreeSet::from([config.dns_server]));
        }
    }
}

/// Plans the commands that create the nftables sets for the host's own addresses and network
/// interfaces, and for the calls of pods. These sets do not depend on Services.
pub(super) fn plan_host_sets(family: Family) -> Vec<Json> {
    let table = Table::of(family, TABLE);
    // The set `same-link` records the interfaces of pods. Its elements have a time-out, so that the
    // interfaces of deleted pods leave the set. Without `gc-interval`, the kernel would search for
    // expired elements every second.
    let same_link = json!({
        "name": "same-link", "type": ["ifname", "ifname"],
        "flags": ["timeout"], "timeout": 300, "gc-interval": 300, "size": 4096,
    });
    let mut commands = Vec::from(LocalSets::plan_add(table, family));
    commands.push(table.command("add", "set", same_link));
    commands.extend(connections::plan_sets(family));
    commands
}

/// Allows packets to `networks`, which are the host's real networks within the service range. The
/// nftables chain `refuse` would otherwise reject these packets, because no Service has their
/// address.
pub(crate) fn allow_packets_to_host_networks(fragment: &mut Fragment, networks: &[IpNet]) {
    let Some(refuse) = fragment.chains.get_mut("refuse") else { return };
    for &network in networks {
        let to_network = matches(ip(Family::of(network), "daddr"), "==", prefix(network));
        refuse.rules.insert(0, vec![to_network, verdict("return")].into());
    }
}

/// Adds rules that masquerade connections from the host's VPN addresses through a Service to a pod.
///
/// The WireGuard tool wg-quick drops packets to a VPN address unless they come from the VPN.
/// Without masquerading, the pod would reply to the VPN address, and the reply would be lost.
pub(crate) fn masquerade_vpn_addresses(fragment: &mut Fragment, addresses: &[IpAddr]) {
    let Some(postrouting) = fragment.chains.get_mut("postrouting") else { return };
    for &address in addresses {
        let to_pod = matches(meta("oifname"), "==", "skiff*");
        let rule = vec![translated(), comes_from(address.into()), to_pod, masquerade()];
        postrouting.rules.push(rule.into());
    }
}

/// Returns the rules for incoming packets. A connection from outside the cluster to a cluster IP is
/// marked for masquerading. The rules then jump to the chain `dispatch`.
///
/// The pod network relies on this mark too. It drops a marked connection unless the client may
/// reach pods, as a node or a container of this machine may.
fn prerouting_rules(family: Family, config: &BaseConfig) -> Vec<Rule> {
    let mark_outside_clients = vec![
        matches(ip(family, "daddr"), "==", prefix(config.service_cidr)),
        matches(ip(family, "saddr"), "!=", prefix(config.cluster_cidr)),
        is_local(family, "daddr", "!="),
        mark_connection(),
    ];
    vec![mark_outside_clients.into(), vec![jump("dispatch")].into()]
}

/// Returns the rules for Service connections that only pass through this node. In such a
/// connection, neither the client nor the endpoint is in the pod network.
///
/// The host's firewall accepts packets that have the mark for masquerading. These rules therefore
/// copy that mark from the first packet of a connection to all later packets.
fn rules_marking_forwarded_packets() -> Vec<Rule> {
    let skip_pod_traffic =
        |interface| vec![matches(meta(interface), "==", "skiff*"), verdict("return")];
    let rules = [
        skip_pod_traffic("iifname"),
        skip_pod_traffic("oifname"),
        // Copy the mark for masquerading from the first packet to the connection's conntrack entry.
        vec![translated(), match_packet_masquerade_mark(), mark_connection()],
        // Copy the mark for masquerading from the conntrack entry to every later packet.
        vec![translated(), match_connection_masquerade_mark(), mark_packet()],
    ];
    rules.map(Rule::from).into()
}

/// Returns the rules that masquerade redirected connections, so that their replies return through
/// this node.
fn masquerade_rules(family: Family, config: &BaseConfig) -> Vec<Rule> {
    // An endpoint on another interface cannot reply to a loopback address.
    let from_loopback = [comes_from(local::loopback(family)), matches(meta("oifname"), "!=", "lo")];

    // Masquerade connections from outside the cluster to a cluster IP. The chain `prerouting` has
    // identified them by setting a mark in their conntrack entry.
    let to_cluster_ip =
        matches(ct_ip("original", family, "daddr"), "==", prefix(config.service_cidr));
    let from_outside = [to_cluster_ip.clone(), match_connection_masquerade_mark()];

    // A client on this node may use a source address that the outgoing interface does not have. The
    // endpoint may have no route back to that address, so masquerade the connection.
    let from_node = [
        to_cluster_ip,
        matches(ip(family, "saddr"), "!=", prefix(config.cluster_cidr)),
        matches(meta("oifname"), "!=", "lo"),
        matches(meta("oifname"), "!=", "skiff*"),
        is_local(family, "saddr", "=="),
        source_is_off_link(family),
    ];

    vec![
        masquerade_if(&[match_packet_masquerade_mark()]),
        masquerade_if(&from_loopback),
        masquerade_if(&from_outside),
        masquerade_if(&from_node),
    ]
}

/// Returns the rule `ct status dnat CONDITIONS masquerade fully-random`.
fn masquerade_if(conditions: &[Json]) -> Rule {
    let mut statements = vec![translated()];
    statements.extend_from_slice(conditions);
    statements.push(masquerade());
    Rule::from(statements)
}

/// Returns the rules for forwarded packets. They drop invalid TCP segments from and to pods, and
/// then jump to the chain `refuse`.
fn forward_rules() -> Vec<Rule> {
    let drop_invalid = |interface| {
        vec![
            matches(connection_state(), "in", "invalid"),
            matches(meta("l4proto"), "==", "tcp"),
            matches(meta(interface), "==", "skiff*"),
            verdict("drop"),
        ]
    };
    let rules = [drop_invalid("iifname"), drop_invalid("oifname"), vec![jump("refuse")]];
    rules.map(Rule::from).into()
}

/// Returns the rules that filter the packets that this host sends.
fn output_filter_rules(family: Family, config: &BaseConfig) -> Vec<Rule> {
    let mut rules = Vec::new();

    // Drop ICMP errors about DNS queries, so that resolvers retry while the DNS server restarts.
    if config.serves_dns() {
        rules.push(Rule::from(vec![
            matches(meta("l4proto"), "==", family.pick(IPPROTO_ICMP, IPPROTO_ICMPV6)),
            matches(ct_ip("original", family, "daddr"), "==", config.cluster_dns.to_string()),
            verdict("drop"),
        ]));
    }

    // A real machine, such as a master or a name server, may have an address in the service range.
    // A node needs some ports on such a machine. Accept packets to these ports before the chain
    // `refuse` rejects them.
    rules.push(Rule::from(vec![
        matches(ip(family, "daddr"), "==", prefix(config.service_cidr)),
        matches(meta("oifname"), "!=", "lo"),
        has_ports(),
        matches(header("th", "dport"), "==", json!({"set": ALWAYS_ALLOWED_PORTS})),
        verdict("accept"),
    ]));

    rules.push(Rule::from(vec![jump("refuse")]));
    rules
}

/// Returns the rule for packets to this host. A Service's external IP may be an address of the
/// node. If the Service has no endpoints, its clients must be rejected. Otherwise, they could reach
/// a process on the host instead.
fn input_rules(family: Family) -> Vec<Rule> {
    let is_new = matches(connection_state(), "in", "new");
    let has_no_endpoints =
        matches(packet_destination_key(family, Scope::Address), "==", "@refused");
    vec![Rule::from(vec![is_new, has_no_endpoints, goto("rejection")])]
}

/// Returns the rules for Service addresses without endpoints. They send new connections to the
/// chain `rejection`.
fn rules_for_services_without_endpoints(family: Family, config: &BaseConfig) -> Vec<Rule> {
    const SYN: i32 = 0x02;
    const ACK: i32 = 0x10;

    let is_established = matches(connection_state(), "in", json!(["established", "related"]));
    let not_from_pod = matches(ip(family, "saddr"), "!=", prefix(config.cluster_cidr));
    let not_first_segment = matches(json!({"&": [header("tcp", "flags"), SYN | ACK]}), "!=", SYN);
    let to_service_range = matches(ip(family, "daddr"), "==", prefix(config.service_cidr));
    let has_no_endpoints =
        matches(packet_destination_key(family, Scope::Address), "==", "@refused");
    let rules = [
        // Allow connections that are already open. Conntrack does not know connections that began
        // before the first rule was loaded. So the second rule recognizes them by their TCP flags.
        vec![is_established, verdict("return")],
        vec![not_from_pod, not_first_segment, verdict("return")],
        // Allow connections that DNAT has redirected to an endpoint.
        vec![translated(), matches(meta("oifname"), "!=", "lo"), verdict("return")],
        // A connection to a cluster IP that reaches this rule was not redirected to an endpoint, so
        // reject it. Also reject connections to external addresses without endpoints.
        vec![to_service_range, goto("rejection")],
        vec![has_no_endpoints, goto("rejection")],
    ];
    rules.map(Rule::from).into()
}

/// Returns the rules that protect the host's internal addresses. Only the host may reach its
/// loopback network. Only the host and its pods may reach the offline address, which a machine
/// without a network uses.
fn loopback_guard_rules(family: Family) -> Vec<Rule> {
    let drop_unless_from = |network: IpNet, interface: &str| {
        Rule::from(vec![
            matches(ip(family, "daddr"), "==", prefix(network)),
            matches(meta("iifname"), "!=", "lo"),
            matches(meta("iifname"), "!=", interface),
            verdict("drop"),
        ])
    };
    vec![
        drop_unless_from(local::loopback(family), "loopback0"),
        drop_unless_from(family.offline().into(), "skiff*"),
    ]
}

/// Returns the rules that check whether the client of a new connection is allowed. They then look
/// up the connection's destination in the maps of Service addresses and node ports.
fn rules_for_service_lookup(family: Family) -> Vec<Rule> {
    let look_up = |scope| goto_chain_for_destination(family, scope, MapName::Frontends(scope));

    // A node port is open only at the addresses of this host.
    let mut node_ports = vec![is_local(family, "daddr", "==")];
    if family == Family::V6 {
        // Packets from ::1 cannot leave `lo`, so node ports are closed at this address. A client of
        // `localhost` then gets "connection refused" at ::1, and can immediately try 127.0.0.1.
        node_ports.push(matches(ip(family, "daddr"), "!=", "::1"));
    }
    node_ports.push(look_up(Scope::NodePort));

    let rules = [
        vec![jump("check-source")],
        vec![look_up(Scope::Address)],
        vec![is_local(family, "daddr", "=="), jump("check-node-port-source")],
        node_ports,
    ];
    rules.map(Rule::from).into()
}

/// Returns the rules of the chain `dns`, which redirect every connection to `server`.
pub(crate) fn dns_rules(server: SocketAddr) -> Vec<Rule> {
    vec![vec![has_ports(), dnat(server)].into()]
}

/// Returns the rule that marks a connection for masquerading if a Service leads a pod back to the
/// same pod.
fn hairpin_rules() -> Vec<Rule> {
    let input_and = |interface| json!({"concat": [meta("iifname"), meta(interface)]});
    let statements = vec![
        matches(meta("iifname"), "==", "skiff*"),
        matches(meta("oifname"), "==", "skiff*"),
        matches(connection_state(), "in", "new"),
        translated(),
        // nftables cannot compare two fields, so the next two statements use a set to test
        // whether the input interface equals the output interface.
        json!({"set": {"op": "update", "elem": input_and("iifname"), "set": "@same-link"}}),
        matches(input_and("oifname"), "==", "@same-link"),
        mark_packet(),
    ];
    vec![Rule::from(statements)]
}

/// Returns the rules that reject a packet: TCP with a reset, and other protocols with an ICMP
/// error.
fn rejection_rules(family: Family) -> Vec<Rule> {
    let is_tcp = matches(meta("l4proto"), "==", "tcp");
    let send_reset = json!({"reject": {"type": "tcp reset"}});
    let icmp = family.pick("icmp", "icmpv6");
    let send_icmp_error = json!({"reject": {"type": icmp, "expr": "port-unreachable"}});
    vec![Rule::from(vec![is_tcp, send_reset]), Rule::from(vec![send_icmp_error])]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_jump_of_the_base_has_its_chain() {
        let base = plan_base(&BaseConfig::default_config_for_tests());
        let statements =
            base.chains.values().flat_map(|chain| &chain.rules).flat_map(|rule| &rule.statements);
        for statement in statements {
            let target = statement.get("jump").or(statement.get("goto"));
            if let Some(name) = target.and_then(|target| target["target"].as_str()) {
                assert!(base.chains.contains_key(name), "{name}");
            }
        }
        assert_eq!(base.targets().collect::<Vec<_>>(), [&Target::Dns, &Target::Dns]);
    }
}
