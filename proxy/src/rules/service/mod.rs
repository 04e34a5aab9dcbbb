//! Plans the part of the ruleset for one Service.
//!
//! A Service's port has several frontends (cluster IPs, external addresses, a node
//! port) with one list of endpoints. Endpoints on this node come first in the list, so
//! that each traffic policy uses one contiguous part of it. `sync` loads the plan into
//! the kernel.
//!
//! **Source ranges** of a load balancer are a chain that its addresses pass first:
//!
//! ```text
//! chain sources/shop/web { ip saddr 192.0.2.0/24 return; drop }
//! ```
//!
//! **Session affinity** needs a set of clients per endpoint, so such a port has its own
//! chains:
//!
//! ```text
//! set clients/shop/web/tcp/80/10800/10.244.1.5/8080 { type ipv4_addr; size 65536; flags timeout; timeout 3h; }
//! chain sticky/shop/web/tcp/80 {
//!     ip saddr @clients/shop/web/tcp/80/10800/10.244.1.5/8080 goto sticky/shop/web/tcp/80/10.244.1.5/8080
//!     …
//!     jhash meta random mod 3 vmap { 0 : goto sticky/shop/web/tcp/80/10.244.1.5/8080, … }
//! }
//! chain sticky/shop/web/tcp/80/10.244.1.5/8080 {
//!     update @clients/shop/web/tcp/80/10800/10.244.1.5/8080 { ip saddr }
//!     meta l4proto { tcp, udp, sctp } dnat to 10.244.1.5:8080
//! }
//! ```
//!
//! `update` is in a separate rule: it ends the rule when the set is full, but the
//! client must still be served.

mod choice;

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde_json::json;
use skiff_hostnet::local_sets::is_local;
use skiff_hostnet::nft::expr::{
    comes_from, dnat, goto, has_ports, ip, matches, meta, random, verdict,
};
use skiff_ip::Family;

use super::expr::mark;
use super::shared::{Target, local_rules};
use super::{Chain, Element, Fragment, Key, MapName, Rule, SetType, Value, reserved};
use crate::view::{Entry, ObjectName, Protocol, Service, ServicePort};
use choice::{Choice, choose};

/// Parameters of the node for planning Services.
#[derive(Debug, Clone)]
pub struct NodeContext {
    /// This node's name.
    pub node_name: String,
    /// This node's label `topology.kubernetes.io/zone`.
    pub zone: Option<String>,
    /// This node's own addresses.
    pub ips: Vec<IpAddr>,
    /// The network all pods live in.
    pub cluster_cidr: IpNet,
    /// The network all cluster IPs come from.
    pub service_cidr: IpNet,
    /// The DNS address, whose port 53 the node itself serves.
    pub cluster_dns: IpAddr,
    /// The agents' port on every node.
    pub agent_port: u16,
}

impl NodeContext {
    /// The IP family of the table that is planned.
    pub fn family(&self) -> Family {
        Family::of(self.service_cidr)
    }

    /// Whether an endpoint with this address is the node itself.
    pub(crate) fn has(&self, ip: IpAddr) -> bool {
        self.ips.contains(&ip) || ip == self.family().offline() && self.is_on_loopback()
    }

    fn is_on_loopback(&self) -> bool {
        self.ips.iter().any(IpAddr::is_loopback)
    }

    /// `here`, 192.0.2.10, with the default networks.
    #[cfg(test)]
    pub(crate) fn example() -> Self {
        Self {
            node_name: "here".to_owned(),
            zone: None,
            ips: vec![IpAddr::from([192, 0, 2, 10])],
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            service_cidr: "10.96.0.0/16".parse().unwrap(),
            cluster_dns: IpAddr::from([10, 96, 0, 10]),
            agent_port: 10250,
        }
    }
}

/// Traffic policy of a frontend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Policy {
    /// A cluster IP.
    Internal,
    /// A cluster IP with `internalTrafficPolicy: Local`.
    InternalLocal,
    /// An address or port for clients outside the cluster.
    External,
    /// An external frontend with `externalTrafficPolicy: Local`.
    ExternalLocal,
}

impl Policy {
    fn is_external(self) -> bool {
        matches!(self, Self::External | Self::ExternalLocal)
    }
}

/// The frontends that a Service requests, and whether their address is in its spec.
pub fn claims(service: &Service, family: Family) -> impl Iterator<Item = (Key, bool)> {
    let of_port = move |port| frontends(service, port, family).into_iter();
    service.ports.iter().flat_map(of_port).map(|(key, policy)| (key, policy.is_external()))
}

/// The Service's part of the ruleset. `is_free` returns whether the Service may have a
/// frontend, given whether the address is in its spec; others are left out.
pub fn plan_service(
    name: &ObjectName,
    entry: &Entry,
    node: &NodeContext,
    is_free: impl Fn(Key, bool) -> bool,
) -> Fragment {
    let mut fragment = Fragment::default();
    let Some(service) = entry.service.as_ref().filter(|service| !service.foreign_proxy) else {
        return fragment;
    };
    if service.headless || !service.has_family(node.family()) {
        return fragment;
    }
    for port in &service.ports {
        // Endpoints: the ready pods to which this node sends the port's connections.
        let mut choice = choose(entry, service, port, node);
        if *name == reserved::api_service() {
            choice.lead_to_private(node);
        }
        let sticky = service.affinity_seconds.map(|seconds| Sticky::new(name, port, seconds));
        let offer = Offer { owner: format!("{name}:{}", port.name), choice, sticky };

        // Frontends: each address and node port of the Service leads to a choice among them.
        for (key, policy) in frontends(service, port, node.family()) {
            if is_free(key, policy.is_external()) {
                offer.add_frontend(&mut fragment, key, policy);
                check_sources(&mut fragment, name, service, key);
                if node.is_on_loopback() && *name == reserved::api_service() {
                    admit_own_machine(&mut fragment, name, key);
                }
            }
        }

        // Affinity: chains that send a known client to its earlier endpoint.
        if let Some(sticky) = &offer.sticky {
            sticky.add_chains(&mut fragment, &offer.choice, node.cluster_cidr);
        }
    }
    fragment
}

/// Restricts a load balancer address to the Service's source ranges. Ranges of the
/// other family alone admit nobody.
fn check_sources(fragment: &mut Fragment, name: &ObjectName, service: &Service, key: Key) {
    let (Key::Address(ip, ..), Some(ranges)) = (key, &service.source_ranges) else { return };
    if !service.balancer_ips.contains(&ip) {
        return;
    }
    let chain = format!("sources/{name}");
    fragment.chains.entry(chain.clone()).or_insert_with(|| {
        let ranges = ranges.iter().filter(|range| Family::of(**range) == Family::of(ip));
        let admit = ranges.map(|range| vec![comes_from(*range), verdict("return")]);
        Chain::regular(admit.chain([vec![verdict("drop")]]).map(Rule::from).collect())
    });
    let element = Element { value: Value::Verdict(Target::Own(chain)), comment: None };
    fragment.elements.insert((MapName::SourceRanges, key), element);
}

/// Keeps other machines from an API server that listens on the loopback only.
fn admit_own_machine(fragment: &mut Fragment, name: &ObjectName, key: Key) {
    let (Key::Address(ip, ..), chain) = (key, format!("sources/{name}")) else { return };
    let rules = [
        vec![matches(meta("iifname"), "==", "skiff*"), verdict("return")],
        vec![is_local(Family::of(ip), "saddr", "=="), verdict("return")],
        vec![verdict("drop")],
    ];
    fragment.chains.insert(chain.clone(), Chain::regular(rules.map(Rule::from).into()));
    let element = Element { value: Value::Verdict(Target::Own(chain)), comment: None };
    fragment.elements.insert((MapName::SourceRanges, key), element);
}

/// All frontends of this port in one family, with their policies.
fn frontends(service: &Service, port: &ServicePort, family: Family) -> Vec<(Key, Policy)> {
    let in_family = |ip: &&IpAddr| Family::of(**ip) == family;
    let at = |ip: &IpAddr| Key::Address(*ip, port.protocol, port.port);
    let internal = if service.internal_local { Policy::InternalLocal } else { Policy::Internal };
    let external = if service.external_local { Policy::ExternalLocal } else { Policy::External };
    let cluster_ips = service.cluster_ips.iter().filter(in_family).map(|ip| (at(ip), internal));
    let external_ips = service
        .external_ips
        .union(&service.balancer_ips)
        .filter(in_family)
        .map(|ip| (at(ip), external));
    let node_port = port.node_port.map(|number| (Key::NodePort(port.protocol, number), external));
    cluster_ips.chain(external_ips).chain(node_port).collect()
}

/// Data for all frontends of a port.
struct Offer {
    /// `namespace/name:port`, as comment for `nft list`.
    owner: String,
    choice: Choice,
    sticky: Option<Sticky>,
}

impl Offer {
    fn add_frontend(&self, fragment: &mut Fragment, key: Key, policy: Policy) {
        let scope = key.scope();
        let frontends = MapName::Frontends(scope);
        let local = Choice::span(&self.choice.local);
        let all = Choice::span(&self.choice.all);
        let usable = match policy {
            Policy::InternalLocal => local.count,
            Policy::Internal | Policy::External | Policy::ExternalLocal => all.count,
        };
        // A saved ruleset with a longer comment does not load.
        let comment = Some(self.owner.chars().take(128).collect::<String>());
        if let Key::Address(_, Protocol::Udp, _) | Key::NodePort(Protocol::Udp, _) = key {
            let all = self.choice.serving.iter().filter(|_| usable > 0);
            fragment.datagrams.insert(key, all.copied().collect());
        }
        if usable == 0 {
            // Unlisted addresses in the service range are always rejected, and an
            // unlisted node port is closed. Other addresses need an entry.
            if policy.is_external() && matches!(key, Key::Address(..)) {
                let element = Element { value: Value::Member, comment };
                fragment.elements.insert((MapName::Refused, key), element);
            }
            return;
        }
        if let Some(sticky) = &self.sticky {
            let value = Value::Verdict(Target::Own(sticky.entry(policy)));
            fragment.elements.insert((frontends, key), Element { value, comment });
            return;
        }
        let target = match policy {
            Policy::Internal => Target::Pick(scope, all),
            Policy::InternalLocal => Target::Pick(scope, local),
            Policy::External => Target::External(scope, all),
            Policy::ExternalLocal => Target::Local { scope, local, all },
        };
        let element = Element { value: Value::Verdict(target), comment };
        fragment.elements.insert((frontends, key), element);
        for (index, endpoint) in (0..u16::MAX).zip(&self.choice.endpoints) {
            let plain = |value| Element { value, comment: None };
            let address = (MapName::EndpointAddress(scope, index), key);
            fragment.elements.insert(address, plain(Value::Address(endpoint.ip())));
            let port = (MapName::EndpointPort(scope, index), key);
            fragment.elements.insert(port, plain(Value::Port(endpoint.port())));
        }
    }
}

/// The chains and sets of a port with session affinity.
struct Sticky {
    /// Namespace, name, protocol and port. Unique, because object names contain no
    /// slashes.
    id: String,
    seconds: u32,
}

impl Sticky {
    fn new(name: &ObjectName, port: &ServicePort, seconds: u32) -> Self {
        Self { id: format!("{name}/{}/{}", port.protocol.as_str(), port.port), seconds }
    }

    /// The first chain for a frontend with this policy.
    fn entry(&self, policy: Policy) -> String {
        let suffix = match policy {
            Policy::Internal => "",
            Policy::InternalLocal => "/local",
            Policy::External => "/external",
            Policy::ExternalLocal => "/external-local",
        };
        format!("sticky/{}{suffix}", self.id)
    }

    fn endpoint_chain(&self, endpoint: &SocketAddr) -> String {
        format!("sticky/{}/{}", self.id, in_name(endpoint))
    }

    /// The time-out is part of the name, because it cannot be changed for an existing
    /// set.
    fn clients(&self, endpoint: &SocketAddr) -> String {
        format!("clients/{}/{}/{}", self.id, self.seconds, in_name(endpoint))
    }

    fn add_chains(&self, fragment: &mut Fragment, choice: &Choice, cluster_cidr: IpNet) {
        let mut add = |name: String, rules| fragment.chains.insert(name, Chain::regular(rules));
        for endpoint in &choice.endpoints {
            let client = json!({"set": {
                "op": "update", "elem": ip(Family::of(cluster_cidr), "saddr"),
                "set": format!("@{}", self.clients(endpoint)),
            }});
            let rules = vec![vec![client].into(), vec![has_ports(), dnat(*endpoint)].into()];
            add(self.endpoint_chain(endpoint), rules);
        }
        let all = &choice.endpoints[choice.all.clone()];
        let local = &choice.endpoints[choice.local.clone()];
        let pick_all = self.entry(Policy::Internal);
        let pick_local = self.entry(Policy::InternalLocal);
        add(pick_all.clone(), self.pick_rules(all));
        add(pick_local.clone(), self.pick_rules(local));
        // meta mark set meta mark | 0x4000 goto sticky/shop/web/tcp/80
        let external = vec![vec![mark(), goto(&pick_all)].into()];
        add(self.entry(Policy::External), external);
        let external_local = local_rules(cluster_cidr, &pick_all, goto(&pick_local));
        add(self.entry(Policy::ExternalLocal), external_local);
        let sets = choice.endpoints.iter().map(|endpoint| self.clients(endpoint));
        fragment.sets.extend(sets.map(|name| (name, SetType::Clients(self.seconds))));
    }

    /// Known clients go to their endpoint, others to any.
    fn pick_rules(&self, endpoints: &[SocketAddr]) -> Vec<Rule> {
        let known = |endpoint: &SocketAddr| {
            let clients = format!("@{}", self.clients(endpoint));
            let to = goto(&self.endpoint_chain(endpoint));
            Rule::from(vec![matches(ip(Family::of(endpoint.ip()), "saddr"), "==", clients), to])
        };
        let mut rules: Vec<Rule> = endpoints.iter().map(known).collect();
        let chains: Vec<_> = endpoints.iter().map(|e| self.endpoint_chain(e)).collect();
        rules.push(match chains.is_empty() {
            true => vec![verdict("drop")].into(),
            false => vec![random(&chains)].into(),
        });
        rules
    }
}

/// An endpoint as part of a name. The syntax of `nft` allows no colons there.
fn in_name(endpoint: &SocketAddr) -> String {
    format!("{}/{}", endpoint.ip(), endpoint.port()).replace(':', "-")
}

#[cfg(test)]
mod tests;
