//! Plans the rules that send the connections of one Service to its pods.
//!
//! Clients can reach a port of a Service at several *frontends*: its cluster IPs, its external
//! addresses and its node port. Each frontend must lead to one of the port's endpoints, and the
//! Service's traffic policies limit which endpoints it may use.
//!
//! [`plan_service`] first chooses one list of endpoints for each port. The endpoints on this node
//! come first, so that each traffic policy uses one contiguous part of the list. Then each frontend
//! gets a map element that leads to a shared chain for its part of the list. The frontend also gets
//! elements with the address and port of each endpoint. `sync` loads the result into the kernel.
//!
//! The submodules contain the details:
//!
//! - `choice` chooses the endpoints.
//! - `affinity` plans the chains for session affinity.
//! - `sources` restricts which clients may use a frontend.

mod affinity;
mod choice;
mod sources;

use std::net::IpAddr;

use ipnet::IpNet;
use skiff_util::ip::Family;

use super::shared::Target;
use super::{Element, Fragment, Key, MapName, Value, reserved};
use crate::view::{Entry, ObjectName, Protocol, Service, ServicePort};
use affinity::SessionAffinity;
use choice::{EndpointChoice, choose_endpoints};

/// The maximum length of the comment on an element of an nftables map or set. A saved ruleset with
/// a longer comment does not load.
const MAX_COMMENT_CHARS: usize = 128;

/// The facts about this node and the cluster that are needed to plan the rules of a Service.
#[derive(Debug, Clone)]
pub struct NodeContext {
    /// This node's name.
    pub node_name: String,
    /// The zone of this node, from its label `topology.kubernetes.io/zone`.
    pub zone: Option<String>,
    /// The InternalIPs of this node.
    pub ips: Vec<IpAddr>,
    /// The address range of all pods.
    pub cluster_cidr: IpNet,
    /// The service range, which contains all cluster IPs.
    pub service_cidr: IpNet,
    /// The cluster's DNS address. Each node serves port 53 of this address itself.
    pub cluster_dns: IpAddr,
    /// The port on which the agent of every node listens.
    pub agent_port: u16,
}

impl NodeContext {
    /// Returns the IP family of the table that is being planned.
    pub fn family(&self) -> Family {
        Family::of(self.service_cidr)
    }

    /// Returns whether an endpoint with this address is the node itself.
    ///
    /// A loopback address is not allowed in an endpoint. If the node's IP is a loopback address,
    /// endpoints therefore use the fixed substitute address [`Family::offline`] for the node.
    pub(crate) fn has_address(&self, ip: IpAddr) -> bool {
        if self.ips.contains(&ip) {
            return true;
        }
        ip == self.family().offline() && self.has_loopback_ip()
    }

    /// Returns whether one of the node's IPs is a loopback address, which other machines cannot
    /// reach.
    fn has_loopback_ip(&self) -> bool {
        self.ips.iter().any(IpAddr::is_loopback)
    }

    /// Returns a node for tests, with the name `here`, the address 192.0.2.10 and the default
    /// address ranges.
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

/// The traffic policy of one Service address or node port. It decides which endpoints may receive
/// the connections, and whether the connections are masqueraded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TrafficPolicy {
    /// Connections to a cluster IP may go to the endpoints on all nodes.
    Internal,
    /// Connections to a cluster IP may go only to the endpoints on this node
    /// (`internalTrafficPolicy: Local`).
    InternalLocal,
    /// Connections to an external address or a node port may go to the endpoints on all nodes.
    External,
    /// `externalTrafficPolicy: Local`. Connections from outside the cluster may go only to the
    /// endpoints on this node. This applies to external addresses and node ports.
    ExternalLocal,
}

impl TrafficPolicy {
    fn is_external(self) -> bool {
        matches!(self, Self::External | Self::ExternalLocal)
    }
}

/// An address and port, or a node port, at which clients reach a Service.
#[derive(Clone, Copy)]
struct ServiceAddress {
    /// The destination of the clients' packets, which is the key in the nftables maps.
    key: Key,
    /// The traffic policy that applies to connections to this address or node port.
    policy: TrafficPolicy,
}

/// Returns the addresses and node ports that a Service requests in one IP family. The `bool` is
/// false for a cluster IP, and true for an external address or a node port.
pub fn claims(service: &Service, family: Family) -> impl Iterator<Item = (Key, bool)> {
    let frontends =
        service.ports.iter().flat_map(move |port| addresses_of_service_port(service, port, family));
    frontends.map(|frontend| (frontend.key, frontend.policy.is_external()))
}

/// Plans the part of the ruleset that belongs to one Service.
///
/// `is_free` is called for each address and node port of the Service, with a flag that is false
/// only for cluster IPs. If `is_free` returns `false`, that address or node port gets no rules.
pub(crate) fn plan_service(
    name: &ObjectName,
    entry: &Entry,
    node: &NodeContext,
    is_free: impl Fn(Key, bool) -> bool,
) -> Fragment {
    let mut fragment = Fragment::default();

    // A Service needs no rules if it does not exist, is handled by another proxy, is headless, or
    // does not use this IP family.
    let Some(service) = &entry.service else { return fragment };
    if service.foreign_proxy || service.headless || !service.has_family(node.family()) {
        return fragment;
    }

    for port in &service.ports {
        // Endpoints: choose the pods that receive this node's connections to the port.
        let backend = PortBackend::new(name, entry, service, port, node);

        // Add the rules that send connections from each address and node port to the chosen
        // endpoints.
        for frontend in addresses_of_service_port(service, port, node.family()) {
            if is_free(frontend.key, frontend.policy.is_external()) {
                backend.add_frontend(&mut fragment, frontend);
                sources::restrict_clients(&mut fragment, name, service, frontend.key, node);
            }
        }

        // Affinity: add the chains that send a known client to the same endpoint as before.
        if let Some(affinity) = &backend.affinity {
            affinity.add_affinity_chains_and_sets(
                &mut fragment,
                &backend.choice,
                node.cluster_cidr,
            );
        }
    }
    fragment
}

/// Returns all addresses and the node port of one Service port, in one IP family.
fn addresses_of_service_port(
    service: &Service,
    port: &ServicePort,
    family: Family,
) -> Vec<ServiceAddress> {
    let mut frontends = Vec::new();

    // The cluster IPs follow `internalTrafficPolicy`.
    let policy =
        if service.internal_local { TrafficPolicy::InternalLocal } else { TrafficPolicy::Internal };
    for &ip in &service.cluster_ips {
        if Family::of(ip) == family {
            frontends
                .push(ServiceAddress { key: Key::Address(ip, port.protocol, port.port), policy });
        }
    }

    // External IPs, load balancer addresses and the node port follow `externalTrafficPolicy`.
    let policy =
        if service.external_local { TrafficPolicy::ExternalLocal } else { TrafficPolicy::External };
    for &ip in service.external_ips.union(&service.balancer_ips) {
        if Family::of(ip) == family {
            frontends
                .push(ServiceAddress { key: Key::Address(ip, port.protocol, port.port), policy });
        }
    }
    if let Some(node_port) = port.node_port {
        frontends.push(ServiceAddress { key: Key::NodePort(port.protocol, node_port), policy });
    }
    frontends
}

/// The endpoints and the session affinity of one Service port. All addresses of the port, and its
/// node port, share them.
struct PortBackend {
    /// The text `namespace/name:port`. `nft list` shows it as a comment next to each address and
    /// node port of this Service port.
    description: String,
    /// The endpoints that this node uses for the port.
    choice: EndpointChoice,
    /// The port's session affinity, or `None` if the Service has no session affinity.
    affinity: Option<SessionAffinity>,
}

impl PortBackend {
    /// Chooses the endpoints for one port of the Service `name`.
    fn new(
        name: &ObjectName,
        entry: &Entry,
        service: &Service,
        port: &ServicePort,
        node: &NodeContext,
    ) -> Self {
        let mut choice = choose_endpoints(entry, service, port, node);
        if *name == reserved::api_service() {
            choice.use_private_address_for_node(node);
        }
        let affinity =
            service.affinity_seconds.map(|seconds| SessionAffinity::new(name, port, seconds));
        Self { description: format!("{name}:{}", port.name), choice, affinity }
    }

    /// Adds the entries of the nftables maps that send connections from one Service address or node
    /// port to this port's endpoints.
    fn add_frontend(&self, fragment: &mut Fragment, frontend: ServiceAddress) {
        let ServiceAddress { key, policy } = frontend;
        let scope = key.scope();
        let local = self.choice.local_endpoint_indexes();
        let all = self.choice.cluster_wide_endpoint_indexes();
        let comment = Some(self.description.chars().take(MAX_COMMENT_CHARS).collect::<String>());

        let has_endpoints = match policy {
            TrafficPolicy::InternalLocal => local.count > 0,
            TrafficPolicy::Internal | TrafficPolicy::External | TrafficPolicy::ExternalLocal => {
                all.count > 0
            }
        };
        self.record_udp_endpoints(fragment, key, has_endpoints);

        // Without endpoints, connections must be rejected. A general rule already rejects unknown
        // addresses in the service range, and an unknown node port is closed. So only an external
        // address must be added to the nftables set `refused`.
        if !has_endpoints {
            if policy.is_external() && matches!(key, Key::Address(..)) {
                let element = Element { value: Value::Member, comment };
                fragment.elements.insert((MapName::Refused, key), element);
            }
            return;
        }

        // With session affinity, the port has separate chains that contain its endpoints.
        if let Some(affinity) = &self.affinity {
            let value = Value::Verdict(Target::Own(affinity.first_chain_name(policy)));
            fragment.elements.insert((MapName::Frontends(scope), key), Element { value, comment });
            return;
        }

        // Without session affinity, packets go to a chain that selects a random endpoint index.
        // Several Services share this chain. Two nftables maps then provide the address and port of
        // the endpoint with that index.
        let target = match policy {
            TrafficPolicy::Internal => Target::Pick(scope, all),
            TrafficPolicy::InternalLocal => Target::Pick(scope, local),
            TrafficPolicy::External => Target::External(scope, all),
            TrafficPolicy::ExternalLocal => Target::Local { scope, local, all },
        };
        let element = Element { value: Value::Verdict(target), comment };
        fragment.elements.insert((MapName::Frontends(scope), key), element);
        self.add_endpoints_to_nftables_maps(fragment, key);
    }

    /// Adds the address and port of each endpoint to the nftables maps, under `key`. The first
    /// endpoint goes into the maps with the number 0, the second into the maps with the number 1,
    /// and so on.
    fn add_endpoints_to_nftables_maps(&self, fragment: &mut Fragment, key: Key) {
        let scope = key.scope();
        let indexes = 0..u16::MAX;
        for (index, endpoint) in indexes.zip(&self.choice.endpoints) {
            let address = Element { value: Value::Address(endpoint.ip()), comment: None };
            fragment.elements.insert((MapName::EndpointAddress(scope, index), key), address);

            let port = Element { value: Value::Port(endpoint.port()), comment: None };
            fragment.elements.insert((MapName::EndpointPort(scope, index), key), port);
        }
    }

    /// Records which endpoints may keep their existing UDP clients. Does nothing unless the Service
    /// address or node port `key` uses UDP. The proxy later deletes the conntrack entries that lead
    /// to any other endpoint.
    fn record_udp_endpoints(&self, fragment: &mut Fragment, key: Key, has_endpoints: bool) {
        let (Key::Address(_, protocol, _) | Key::NodePort(protocol, _)) = key;
        if protocol != Protocol::Udp {
            return;
        }
        let valid_endpoints = if has_endpoints { self.choice.serving.as_slice() } else { &[] };
        fragment.datagrams.insert(key, valid_endpoints.iter().copied().collect());
    }
}

#[cfg(test)]
mod tests;
