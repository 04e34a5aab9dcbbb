//! The cluster's addresses, each with the Services behind it. Pure.
//!
//! The gateway does not read other pods. It knows their ranges from the Nodes, and their
//! namespaces from the slices of Services with a selector, or from an annotation that the
//! gateway's controller writes. Any other address in those ranges is refused.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde_json::Value;
use skiff_api::gateway::{HOST_PORTS, MANAGED_BY, NAME, POD_ADDRESSES, SLICE_MANAGED_BY};
use skiff_api::meta;
use skiff_gateway::table::{ConfigResult, invalid};

use super::Rights;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::objects::Objects;

#[derive(Default)]
pub(super) struct Directory {
    services: BTreeMap<Key, Service>,
    /// By Node, and by pod of the gateway.
    nodes: BTreeMap<Key, Node>,
}

pub(super) enum Entry {
    Service(Service),
    Node(Node),
}

#[derive(Default)]
pub(super) struct Service {
    /// Cluster IPs, load-balancer and external addresses.
    virtual_ips: Vec<SocketAddr>,
    node_ports: Vec<u16>,
    pods: Vec<SocketAddr>,
    hand_made: Vec<SocketAddr>,
    is_public_gateway: bool,
}

pub(super) struct Node {
    addresses: Vec<IpAddr>,
    pod_ranges: Vec<IpNet>,
    /// Each with the namespace of its pod.
    host_ports: Vec<(u16, String)>,
    /// By namespace, on all nodes.
    unselected_pods: BTreeMap<String, HashSet<IpAddr>>,
}

pub(crate) fn has_selector(service: &Value) -> bool {
    service["spec"]["selector"].as_object().is_some_and(|labels| !labels.is_empty())
}

/// Whether the controller keeps this slice of a Service with a selector, and so lists only pods
/// of the Service's namespace.
pub(crate) fn is_generated(slice: &Value) -> bool {
    meta::label(slice, SLICE_MANAGED_BY) == Some("endpointslice-controller.k8s.io")
}

/// Whether a Service leads to routes that are published anyway, with their guards.
pub(super) fn is_public_gateway(service: &Value) -> bool {
    meta::label(service, MANAGED_BY) == Some(NAME)
        && !has_selector(service)
        && service["spec"]["type"] != "ClusterIP"
}

impl Directory {
    /// Returns whether `has_hand_made` changes.
    pub(super) fn put(&mut self, key: &Key, entry: Option<Entry>) -> bool {
        let before = self.has_hand_made(key);
        match entry {
            Some(Entry::Service(service)) => _ = self.services.insert(key.clone(), service),
            Some(Entry::Node(node)) => _ = self.nodes.insert(key.clone(), node),
            None => _ = (self.services.remove(key), self.nodes.remove(key)),
        }
        before != self.has_hand_made(key)
    }

    pub(super) fn has_hand_made(&self, service: &Key) -> bool {
        self.services.get(service).is_some_and(|service| !service.hand_made.is_empty())
    }

    /// Fails with the reason if `to` leads to pods that `rights` do not cover.
    pub(super) fn check(
        &self,
        rights: &Rights,
        to: SocketAddr,
        is_local: bool,
    ) -> ConfigResult<()> {
        for (key, service) in self.check_owners(rights, to, is_local)? {
            // The kernel forwards to these. A grant for a Service covers the pods of its namespace.
            let from = rights.from.iter().chain((!service.is_public_gateway).then_some(key));
            let rights = Rights { from: from.cloned().collect(), grants: rights.grants.clone() };
            for next in &service.hand_made {
                self.check_owners(&rights, *next, false)?;
            }
        }
        Ok(())
    }

    /// Requires the consent of every namespace at an address. Returns the Services that are
    /// exposed there.
    fn check_owners(
        &self,
        rights: &Rights,
        to: SocketAddr,
        is_local: bool,
    ) -> ConfigResult<Vec<(&Key, &Service)>> {
        let ip = to.ip();
        let port = to.port();
        let mut nodes = Vec::from_iter(self.nodes.values().filter(|it| it.addresses.contains(&ip)));
        let mut ranges = self.nodes.values().flat_map(|node| &node.pod_ranges);
        let is_pod = nodes.is_empty() && ranges.any(|range| range.contains(&ip));
        if is_local && nodes.is_empty() {
            nodes.extend(self.nodes.values());
        }
        let whole = |namespace: &str| Key::new(Kind::Service, namespace, "");
        let mut owners = Vec::new();
        let mut exposed = Vec::new();
        // A Service may select the gateway's own pods.
        let is_gateway = !nodes.is_empty() && matches!(port, 80 | 443);
        for (key, service) in &self.services {
            let is_node_port = !nodes.is_empty() && service.node_ports.contains(&port);
            if is_node_port || service.virtual_ips.contains(&to) {
                exposed.push((key, service));
            }
            if !is_gateway && service.pods.contains(&to) {
                owners.push(key.clone());
            } else if is_pod && service.pods.iter().any(|pod| pod.ip() == ip) {
                owners.push(whole(&key.namespace));
            }
        }
        let unselected = self.nodes.values().flat_map(|node| &node.unselected_pods);
        owners.extend(unselected.filter(|it| it.1.contains(&ip)).map(|it| whole(it.0)));
        // Hand-made endpoints prove no namespace, but tell the Service that a grant may name.
        for (key, _) in self.services.iter().filter(|it| it.1.hand_made.contains(&to)) {
            if owners.iter().any(|owner| owner.namespace == key.namespace) {
                owners.push(key.clone());
            }
        }
        // Before the exposed Services count: anybody can name a pod's address among `externalIPs`.
        if is_pod && owners.is_empty() {
            return Err(invalid!(
                "{ip} is a pod address of an unknown namespace; create a Service that selects the pod"
            ));
        }
        owners.extend(exposed.iter().filter(|it| !it.1.is_public_gateway).map(|it| it.0.clone()));
        let host_ports = nodes.iter().flat_map(|node| &node.host_ports);
        owners.extend(host_ports.filter(|it| it.0 == port).map(|it| whole(&it.1)));
        let consents =
            |of: &Key| owners.iter().any(|it| it.namespace == of.namespace && rights.allow(it));
        match owners.iter().filter(|owner| !consents(owner)).max() {
            Some(owner) => Err(invalid!("{to} {}", rights.refusal(owner))),
            None => Ok(exposed),
        }
    }
}

impl Entry {
    pub(super) fn read(objects: &Objects, key: &Key) -> Option<Self> {
        let stored = objects.get(key)?;
        let object = stored.value();
        let status = stored.status();
        Some(match key.kind {
            Kind::Service => Self::Service(Service::new(&object, &status, &objects.slices_of(key))),
            _ => Self::Node(Node::new(&object, &status)),
        })
    }
}

impl Service {
    fn new(object: &Value, status: &Value, slices: &[Value]) -> Self {
        let spec = &object["spec"];
        let own = spec["clusterIPs"].list().iter().chain(spec["externalIPs"].list());
        let balancer = fields(&status["loadBalancer"]["ingress"], "ip");
        let mut service = Self {
            virtual_ips: sockets(own.chain(balancer), &spec["ports"]),
            node_ports: fields(&spec["ports"], "nodePort").filter_map(Value::number).collect(),
            is_public_gateway: is_public_gateway(object),
            ..Self::default()
        };
        for slice in slices {
            let addresses = fields(&slice["endpoints"], "addresses").flat_map(Value::list);
            let found = sockets(addresses, &slice["ports"]);
            let is_internal_gateway =
                !service.is_public_gateway && meta::label(slice, SLICE_MANAGED_BY) == Some(NAME);
            if is_internal_gateway || (has_selector(object) && is_generated(slice)) {
                service.pods.extend(found);
            } else {
                service.hand_made.extend(found);
            }
        }
        service
    }
}

impl Node {
    fn new(object: &Value, status: &Value) -> Self {
        let addresses =
            fields(&status["addresses"], "address").chain(fields(&status["hostIPs"], "ip"));
        let ranges = object["spec"]["podCIDRs"].list().iter().chain([&object["spec"]["podCIDR"]]);
        let annotations = &object["metadata"]["annotations"];
        let host_ports: BTreeMap<String, String> =
            serde_json::from_str(annotations[HOST_PORTS].text()).unwrap_or_default();
        let host_ports = host_ports.iter().filter_map(|(port, pod)| {
            Some((port.split_once('/')?.1.parse::<u16>().ok()?, pod.split_once('/')?.0.to_owned()))
        });
        Self {
            addresses: addresses.filter_map(parse_ip).collect(),
            pod_ranges: ranges.filter_map(|range| range.text().parse().ok()).collect(),
            host_ports: host_ports.collect(),
            unselected_pods: serde_json::from_str(annotations[POD_ADDRESSES].text())
                .unwrap_or_default(),
        }
    }
}

fn fields<'a>(list: &'a Value, name: &'static str) -> impl Iterator<Item = &'a Value> {
    list.list().iter().map(move |item| &item[name])
}

fn parse_ip(text: &Value) -> Option<IpAddr> {
    Some(text.text().parse::<IpAddr>().ok()?.to_canonical())
}

/// Each address with each port, or with 0 if there is none.
fn sockets<'a>(addresses: impl Iterator<Item = &'a Value>, ports: &Value) -> Vec<SocketAddr> {
    let mut ports: Vec<u16> = fields(ports, "port").filter_map(Value::number).collect();
    ports.resize(ports.len().max(1), 0);
    let addresses = addresses.filter_map(parse_ip);
    addresses.flat_map(|ip| ports.iter().map(move |port| SocketAddr::new(ip, *port))).collect()
}
