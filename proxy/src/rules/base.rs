//! Chains that exist independently of Services.
//!
//! ```text
//! table ip skiff-proxy {
//!     chain prerouting  { type nat hook prerouting priority dstnat;
//!         ip daddr SERVICE_CIDR ip saddr != CLUSTER_CIDR ip daddr != @local ct mark set ct mark | 0x4000
//!         jump dispatch
//!     }
//!     chain output      { type nat hook output priority dstnat;      jump dispatch }
//!     chain check-source { ip daddr . meta l4proto . th dport vmap @source-ranges }
//!     chain dispatch {
//!         jump check-source
//!         ip daddr . meta l4proto . th dport vmap @services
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
//! **Refusing.** After the translation no packet has a destination in the service
//! range. A remaining one belongs to no Service, or to one without endpoints, and is
//! rejected at once, so that clients get no time-out. Other machines may have addresses in
//! the range too, so these pass: replies, the host's own networks, endpoints, and the ports that
//! the host needs at name servers and at the cluster's machines. Conntrack takes a connection
//! that is older than the first rule for a new one; the TCP flags tell them apart.
//!
//! **Invalid segments,** such as late retransmissions, are not translated. Their receiver or
//! `refuse` would answer with a reset, which ends a healthy connection.
//!
//! **Source.** A process of the node gets its source address from the route to the service
//! range. If the endpoint is behind another interface, it may have no way back to that address.
//!
//! **Transit.** The host's firewall accepts marked packets. Between a client and an endpoint
//! that are both outside the pod network, every packet of both directions needs the mark.
//! The host's own address may lie in the service range; Docker's ports there must not get it.
//!
//! **Restarts.** While the DNS server is not running, the kernel would answer queries
//! with an ICMP error, which resolvers treat as final. Without it they retry after some
//! seconds, when a restarted agent answers.
//!
//! **Hairpin.** A pod that connects to itself through its own Service would reply to
//! itself directly, with an unexpected source address. The rule detects packets that
//! leave by the interface on which they arrived, and masquerades them. nftables cannot compare
//! two fields, so the rule first adds the pair that it then looks for.
//!
//! **Local addresses** are in the sets of [`skiff_hostnet::local_sets`].
//!
//! **Loopback.** For `localhost:NODE_PORT` and the node's private address the kernel
//! must route 127.0.0.0/8 on other interfaces than `lo` (`route_localnet`). That alone
//! would expose the host's loopback services to pods and neighbours; `loopback-guard`
//! drops all such packets before the translation. In WSL's mirrored mode `localhost` is
//! behind `loopback0`. The offline address is for the machine and its pods.
//!
//! **IPv6** has the same chains in `ip6 skiff-proxy`, with [`local::loopback`] in place
//! of 127.0.0.0/8. Only the table of the primary family leads to the DNS server.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use nix::libc::{IPPROTO_ICMP, IPPROTO_ICMPV6};
use serde_json::{Value as Json, json};
use skiff_hostnet::local;
use skiff_hostnet::local_sets::{LocalSets, is_local, source_is_off_link};
use skiff_hostnet::nft::Table;
use skiff_hostnet::nft::expr::{
    comes_from, ct_ip, dnat, goto, has_ports, header, ip, jump, masquerade, matches, meta, prefix,
    translated, verdict,
};
use skiff_ip::Family;

use super::expr::{connection_marked, frontend, mark, mark_connection, marked, vmap};
use super::shared::Target;
use super::{Chain, Element, Fragment, Hook, Key, MapName, Rule, Scope, SetType, TABLE, Value};
use crate::view::Protocol;

/// Ports that a node must reach at any machine: DNS, the API server, the tunnel, its probe and
/// the agent.
const VITAL_PORTS: [u16; 5] = [53, 6443, 8472, 8473, 10250];

/// Parameters of the base chains.
#[derive(Debug, Clone)]
pub struct BaseConfig {
    /// The network all pods live in.
    pub cluster_cidr: IpNet,
    /// The network all cluster IPs come from.
    pub service_cidr: IpNet,
    /// The address of cluster DNS.
    pub cluster_dns: IpAddr,
    /// The address of this node's DNS server.
    pub dns_server: SocketAddr,
    /// Earlier values of kernel settings, as `net.…=VALUE`.
    pub saved: Vec<String>,
}

#[cfg(test)]
impl BaseConfig {
    /// The default networks, and the preferred port of the DNS server.
    pub(crate) fn example() -> Self {
        Self {
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            service_cidr: "10.96.0.0/16".parse().unwrap(),
            cluster_dns: [10, 96, 0, 10].into(),
            dns_server: "127.0.0.1:10053".parse().unwrap(),
            saved: vec!["net.ipv4.conf.all.route_localnet=0".into()],
        }
    }
}

/// The chains above, including the translation to the DNS server.
pub fn plan_base(config: &BaseConfig) -> Fragment {
    let family = Family::of(config.service_cidr);
    let has_dns = Family::of(config.cluster_dns) == family;
    let mut fragment = Fragment::default();
    let hook = |kind, hook, priority| Some(Hook { kind, hook, priority });
    let only = |statement| vec![Rule::from(vec![statement])];
    let chains = [
        // Translate the destination.
        ("prerouting", hook("nat", "prerouting", -100), prerouting_rules(family, config)),
        ("output", hook("nat", "output", -100), only(jump("dispatch"))),
        ("dispatch", None, dispatch_rules(family)),
        ("check-source", None, only(vmap(family, Scope::Address, MapName::SourceRanges))),
        ("dns", None, if has_dns { dns_rules(config.dns_server) } else { Vec::new() }),
        // Translate the source, where the reply would take another way.
        ("hairpin", hook("filter", "forward", -2), hairpin_rules()),
        ("postrouting", hook("nat", "postrouting", 100), masquerade_rules(family, config)),
        ("transit", hook("filter", "forward", -1), transit_rules()),
        // Refuse what leads to no endpoint.
        ("forward", hook("filter", "forward", 0), forward_rules()),
        ("output-filter", hook("filter", "output", 0), output_rules(family, config)),
        ("input", hook("filter", "input", 0), input_rules(family)),
        ("refuse", None, refuse_rules(family, config)),
        ("rejection", None, reject_rules(family)),
        // Protect the host's loopback, and remember its settings.
        ("loopback-guard", hook("filter", "prerouting", -300), guard_rules(family)),
        ("saved", None, config.saved.iter().cloned().map(Rule::note).collect()),
    ];
    fragment.chains.extend(chains.map(|(name, hook, rules)| (name.into(), Chain { hook, rules })));

    for scope in [Scope::Address, Scope::NodePort] {
        fragment.sets.insert(MapName::Frontends(scope).to_string(), SetType::Verdicts(scope));
    }
    fragment.sets.insert(MapName::Refused.to_string(), SetType::Frontends);
    fragment.sets.insert(MapName::SourceRanges.to_string(), SetType::Verdicts(Scope::Address));
    if !has_dns {
        return fragment;
    }
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        let key = Key::Address(config.cluster_dns, protocol, 53);
        let comment = Some("the node's DNS server".to_owned());
        let element = Element { value: Value::Verdict(Target::Dns), comment };
        fragment.elements.insert((MapName::Frontends(Scope::Address), key), element);
        if protocol == Protocol::Udp {
            fragment.datagrams.insert(key, BTreeSet::from([config.dns_server]));
        }
    }
    fragment
}

/// Commands that add the sets whose elements come from the host, not from Services.
pub(super) fn plan_host_sets(family: Family) -> Vec<Json> {
    let table = Table::of(family, TABLE);
    // Interfaces of ended pods expire. Without an interval the kernel looks every second.
    let same_link = json!({
        "name": "same-link", "type": ["ifname", "ifname"],
        "flags": ["timeout"], "timeout": 300, "gc-interval": 300, "size": 4096,
    });
    let mut commands = Vec::from(LocalSets::plan_add(table, family));
    commands.push(table.command("add", "set", same_link));
    commands
}

/// Exempts networks of the host from the refusal.
pub(crate) fn spare(mut fragment: Fragment, networks: &[IpNet]) -> Fragment {
    if let Some(refuse) = fragment.chains.get_mut("refuse") {
        for net in networks {
            let to_host = matches(ip(Family::of(*net), "daddr"), "==", prefix(*net));
            refuse.rules.insert(0, vec![to_host, verdict("return")].into());
        }
    }
    // With such networks an earlier release cannot start on a table that has a chain `dns` but
    // none named `reject`, a keyword of nft. Without `dns` it replaces the table.
    if !networks.is_empty()
        && let Some(chain) = fragment.chains.remove("dns")
    {
        fragment.chains.insert("dns-server".into(), chain);
        let to_dns =
            fragment.elements.values_mut().filter(|it| it.value == Value::Verdict(Target::Dns));
        to_dns.for_each(|it| it.value = Value::Verdict(Target::Own("dns-server".into())));
    }
    fragment
}

/// Hides the host's addresses in VPNs from its pods, whose answers to them wg-quick would drop.
pub(crate) fn hide(mut fragment: Fragment, addresses: &[IpAddr]) -> Fragment {
    if let Some(postrouting) = fragment.chains.get_mut("postrouting") {
        for &ip in addresses {
            let to_pod = matches(meta("oifname"), "==", "skiff*");
            let rule = vec![translated(), comes_from(ip.into()), to_pod, masquerade()];
            postrouting.rules.push(rule.into());
        }
    }
    fragment
}

/// Notes connections from outside the cluster to a cluster IP, and translates.
fn prerouting_rules(family: Family, config: &BaseConfig) -> Vec<Rule> {
    let from_outside = vec![
        matches(ip(family, "daddr"), "==", prefix(config.service_cidr)),
        matches(ip(family, "saddr"), "!=", prefix(config.cluster_cidr)),
        is_local(family, "daddr", "!="),
        mark_connection(),
    ];
    vec![from_outside.into(), vec![jump("dispatch")].into()]
}

fn transit_rules() -> Vec<Rule> {
    let of_pod = |side| vec![matches(meta(side), "==", "skiff*"), verdict("return")];
    let rules = [
        of_pod("iifname"),
        of_pod("oifname"),
        vec![translated(), marked(), mark_connection()],
        vec![translated(), connection_marked(), mark()],
    ];
    rules.map(Rule::from).into()
}

fn masquerade_rules(family: Family, config: &BaseConfig) -> Vec<Rule> {
    let from_loopback = [comes_from(local::loopback(family)), matches(meta("oifname"), "!=", "lo")];
    let to_range = matches(ct_ip("original", family, "daddr"), "==", prefix(config.service_cidr));
    let from_outside = [to_range.clone(), connection_marked()];
    let from_node = [
        to_range,
        matches(ip(family, "saddr"), "!=", prefix(config.cluster_cidr)),
        matches(meta("oifname"), "!=", "lo"),
        matches(meta("oifname"), "!=", "skiff*"),
        is_local(family, "saddr", "=="),
        source_is_off_link(family),
    ];
    let rule = |tests: &[_]| [&[translated()], tests, &[masquerade()]].concat().into();
    vec![rule(&[marked()]), rule(&from_loopback), rule(&from_outside), rule(&from_node)]
}

fn forward_rules() -> Vec<Rule> {
    let invalid = |side| {
        vec![
            matches(json!({"ct": {"key": "state"}}), "in", "invalid"),
            matches(meta("l4proto"), "==", "tcp"),
            matches(meta(side), "==", "skiff*"),
            verdict("drop"),
        ]
    };
    [invalid("iifname"), invalid("oifname"), vec![jump("refuse")]].map(Rule::from).into()
}

fn output_rules(family: Family, config: &BaseConfig) -> Vec<Rule> {
    let cluster_dns = config.cluster_dns;
    let dns_error = (Family::of(cluster_dns) == family).then_some(vec![
        matches(meta("l4proto"), "==", family.pick(IPPROTO_ICMP, IPPROTO_ICMPV6)),
        matches(ct_ip("original", family, "daddr"), "==", cluster_dns.to_string()),
        verdict("drop"),
    ]);
    let vital = vec![
        matches(ip(family, "daddr"), "==", prefix(config.service_cidr)),
        matches(meta("oifname"), "!=", "lo"),
        has_ports(),
        matches(header("th", "dport"), "==", json!({"set": VITAL_PORTS})),
        verdict("accept"),
    ];
    dns_error.into_iter().chain([vital, vec![jump("refuse")]]).map(Rule::from).collect()
}

/// An external IP may be the node's own. Its clients must not reach a program of the host.
fn input_rules(family: Family) -> Vec<Rule> {
    let new = matches(json!({"ct": {"key": "state"}}), "in", "new");
    let refused = matches(frontend(family, Scope::Address), "==", "@refused");
    vec![vec![new, refused, goto("rejection")].into()]
}

fn refuse_rules(family: Family, config: &BaseConfig) -> Vec<Rule> {
    let known = matches(json!({"ct": {"key": "state"}}), "in", json!(["established", "related"]));
    let not_a_pod = matches(ip(family, "saddr"), "!=", prefix(config.cluster_cidr));
    let syn = 0x02;
    let ack = 0x10;
    let midstream = matches(json!({"&": [header("tcp", "flags"), syn | ack]}), "!=", syn);
    let untranslated = matches(ip(family, "daddr"), "==", prefix(config.service_cidr));
    let refused = matches(frontend(family, Scope::Address), "==", "@refused");
    let rules = [
        vec![known, verdict("return")],
        vec![not_a_pod, midstream, verdict("return")],
        vec![translated(), matches(meta("oifname"), "!=", "lo"), verdict("return")],
        vec![untranslated, goto("rejection")],
        vec![refused, goto("rejection")],
    ];
    rules.map(Rule::from).into()
}

fn guard_rules(family: Family) -> Vec<Rule> {
    let only_from = |net, interface| {
        vec![
            matches(ip(family, "daddr"), "==", prefix(net)),
            matches(meta("iifname"), "!=", "lo"),
            matches(meta("iifname"), "!=", interface),
            verdict("drop"),
        ]
    };
    let loopback = only_from(local::loopback(family), "loopback0");
    vec![loopback.into(), only_from(family.offline().into(), "skiff*").into()]
}

fn dispatch_rules(family: Family) -> Vec<Rule> {
    let look_up = |scope| vmap(family, scope, MapName::Frontends(scope));
    let mut node_ports = vec![is_local(family, "daddr", "==")];
    // Packets from ::1 cannot leave `lo`. A refusal lets clients of `localhost` go on
    // with 127.0.0.1 at once.
    node_ports.extend(family.pick(None, Some(matches(ip(family, "daddr"), "!=", "::1"))));
    node_ports.push(look_up(Scope::NodePort));
    vec![vec![jump("check-source")].into(), vec![look_up(Scope::Address)].into(), node_ports.into()]
}

/// The rules of the chain `dns`.
pub fn dns_rules(server: SocketAddr) -> Vec<Rule> {
    vec![vec![has_ports(), dnat(server)].into()]
}

fn hairpin_rules() -> Vec<Rule> {
    let links = |second| json!({"concat": [meta("iifname"), meta(second)]});
    vec![
        vec![
            matches(meta("iifname"), "==", "skiff*"),
            matches(meta("oifname"), "==", "skiff*"),
            matches(json!({"ct": {"key": "state"}}), "in", "new"),
            translated(),
            json!({"set": {"op": "update", "elem": links("iifname"), "set": "@same-link"}}),
            matches(links("oifname"), "==", "@same-link"),
            mark(),
        ]
        .into(),
    ]
}

fn reject_rules(family: Family) -> Vec<Rule> {
    let icmp = family.pick("icmp", "icmpv6");
    vec![
        vec![matches(meta("l4proto"), "==", "tcp"), json!({"reject": {"type": "tcp reset"}})]
            .into(),
        vec![json!({"reject": {"type": icmp, "expr": "port-unreachable"}})].into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_jump_of_the_base_has_its_chain() {
        let base = plan_base(&BaseConfig::example());
        let statements = base.chains.values().flat_map(|c| &c.rules).flat_map(|r| &r.statements);
        for statement in statements {
            let target = statement.get("jump").or(statement.get("goto"));
            if let Some(name) = target.and_then(|target| target["target"].as_str()) {
                assert!(base.chains.contains_key(name), "{name}");
            }
        }
        assert_eq!(base.targets().collect::<Vec<_>>(), [&Target::Dns, &Target::Dns]);
    }
}
