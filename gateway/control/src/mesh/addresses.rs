//! Finds the Service behind a cluster IP, a node port, or an external address.
//!
//! A load balancer's address obeys `loadBalancerSourceRanges`. Node ports and external addresses
//! ignore `internalTrafficPolicy` and `externalTrafficPolicy`.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use serde_json::Value;
use skiff_gateway::table::{Address, Endpoint};
use skiff_mesh_identity::directory::{Directory, Workload};

use super::port_router::PortRouter;
use super::service::{AddressKind, MeshService};
use crate::json::Json as _;
use crate::objects::CachedObject;

/// The older form of `loadBalancerSourceRanges`.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

#[derive(Default)]
pub(super) struct ServiceAddressIndex {
    cluster_ips: BTreeMap<IpAddr, Vec<Arc<PortRouter>>>,
    nodes: HashSet<IpAddr>,
    pub(super) tunnel_ends: HashSet<IpAddr>,
    node_ports: HashMap<u16, Arc<PortRouter>>,
    external: HashMap<SocketAddr, ExternalAddress>,
}

struct ExternalAddress {
    router: Arc<PortRouter>,
    /// The clients that a load balancer admits; `None` for all.
    sources: Option<Vec<IpNet>>,
    /// An account's external IP gives way to other Services. On a node's address it is left to
    /// that node's proxy, which alone knows the ports that the node serves.
    has_low_priority: bool,
}

#[derive(Clone, PartialEq)]
pub(super) struct NodeAddresses {
    addresses: Vec<IpAddr>,
    pod_ranges: Vec<IpNet>,
}

impl NodeAddresses {
    pub(super) fn new(stored: &CachedObject) -> Self {
        let node = stored.value();
        let status = stored.status();
        let addresses = status["addresses"].list();
        let ranges = node["spec"]["podCIDRs"].list();
        Self {
            addresses: addresses
                .iter()
                .filter_map(|entry| entry["address"].text().parse().ok())
                .collect(),
            pod_ranges: ranges.iter().filter_map(|range| range.text().parse().ok()).collect(),
        }
    }
}

impl ServiceAddressIndex {
    /// Adds the ports of a Service. Among equals, the first that names an external address keeps it.
    pub(super) fn add_service(
        &mut self,
        service: &MeshService,
        stored: &CachedObject,
        routers: &[Arc<PortRouter>],
        is_in_user_namespace: bool,
    ) {
        self.cluster_ips.extend(service.cluster_ips.iter().map(|ip| (*ip, routers.to_vec())));
        if !service.is_exposed {
            return;
        }
        let object = stored.value();
        let status = stored.status();
        for router in routers {
            self.node_ports.extend(router.port.node_port.map(|port| (port, router.clone())));
            let port = router.port.number;
            let balancers = status["loadBalancer"]["ingress"].list().iter();
            let balancers = balancers
                .filter(|entry| may_bypass_balancer(entry, port))
                .map(|entry| (&entry["ip"], allowed_source_ranges(&object), false));
            let external_ips = object["spec"]["externalIPs"].list().iter();
            let external_ips = external_ips.map(|ip| (ip, None, is_in_user_namespace));
            for (ip, sources, has_low_priority) in external_ips.chain(balancers) {
                let Ok(ip) = ip.text().parse() else { continue };
                let address = SocketAddr::new(ip, port);
                let existing = self.external.get(&address);
                if existing.is_none_or(|first| first.has_low_priority && !has_low_priority) {
                    let entry =
                        ExternalAddress { router: router.clone(), sources, has_low_priority };
                    self.external.insert(address, entry);
                }
            }
        }
    }

    /// Adds a node, after all Services: anybody can name a pod's address among `externalIPs`.
    pub(super) fn add_node(&mut self, node: &NodeAddresses) {
        self.nodes.extend(&node.addresses);
        self.tunnel_ends.extend(node.pod_ranges.iter().map(IpNet::network));
        self.external.retain(|address, external| {
            let is_pod = node.pod_ranges.iter().any(|range| range.contains(&address.ip()));
            !(is_pod || (external.has_low_priority && node.addresses.contains(&address.ip())))
        });
    }

    pub(super) fn is_cluster_ip(&self, ip: IpAddr) -> bool {
        self.cluster_ips.contains_key(&ip)
    }

    pub(super) fn find_router(
        &self,
        client: &Workload,
        to: SocketAddr,
    ) -> Option<(&PortRouter, AddressKind)> {
        if let Some(routers) = self.cluster_ips.get(&to.ip()) {
            let router = routers.iter().find(|router| router.port.number == to.port())?;
            return Some((router, AddressKind::new(to.ip(), false)));
        }
        let is_node = self.nodes.contains(&to.ip()) || self.tunnel_ends.contains(&to.ip());
        if let Some(router) = self.node_ports.get(&to.port()).filter(|_| is_node) {
            return Some((router, AddressKind::new(to.ip(), true)));
        }
        let ExternalAddress { router, sources, .. } = self.external.get(&to)?;
        let admits = |range: &IpNet| {
            client.addresses.iter().any(|ip| ip.is_ipv6() == to.is_ipv6() && range.contains(ip))
        };
        let is_admitted = sources.as_ref().is_none_or(|ranges| ranges.iter().any(admits));
        is_admitted.then_some((router, AddressKind::new(to.ip(), true)))
    }

    /// The addresses besides cluster IPs that lead to members or have routes.
    pub(super) fn external_addresses_to_capture(&self, directory: &Directory) -> Vec<SocketAddr> {
        let is_member = |endpoint: &Endpoint| match endpoint.address {
            Address::Ip(address) => directory.get(address.ip()).is_some_and(|pod| pod.is_member),
            Address::Name(..) => false,
        };
        let is_meshed = |router: &PortRouter| {
            router.has_routes()
                || router.port.endpoints.iter().any(|(_, list)| list.get().iter().any(is_member))
        };
        let ports = self.node_ports.iter().filter(|(_, router)| is_meshed(router));
        let on_nodes = ports.flat_map(|(port, router)| {
            self.nodes.iter().map(move |ip| (SocketAddr::new(*ip, *port), router))
        });
        let external = self.external.iter().map(|(address, entry)| (*address, &entry.router));
        let candidates = on_nodes.chain(external.filter(|(_, router)| is_meshed(router)));
        let served = candidates.filter(|(address, router)| {
            router.endpoints_for(AddressKind::new(address.ip(), true)).is_some()
        });
        // Sorted, because tables are compared.
        BTreeSet::from_iter(served.map(|(address, _)| address)).into_iter().collect()
    }

    /// The ports of cluster IPs that lead nowhere.
    pub(super) fn addresses_to_refuse(&self) -> Vec<SocketAddr> {
        let dead_ends = self.cluster_ip_ports().filter(|(address, router)| {
            router.has_no_destination(AddressKind::new(address.ip(), false))
        });
        dead_ends.map(|(address, _)| address).collect()
    }

    /// The TCP ports of all cluster IPs.
    pub(super) fn cluster_ip_ports(&self) -> impl Iterator<Item = (SocketAddr, &Arc<PortRouter>)> {
        self.cluster_ips.iter().flat_map(|(ip, routers)| {
            routers.iter().map(|router| (SocketAddr::new(*ip, router.port.number), router))
        })
    }
}

/// Whether a load balancer's address is granted for a port, and pods may skip the balancer.
fn may_bypass_balancer(ingress: &Value, port: u16) -> bool {
    let granted = ingress["ports"].list();
    ingress["ipMode"] != "Proxy"
        && (granted.is_empty()
            || granted.iter().any(|entry| entry["port"] == port && entry["protocol"] == "TCP"))
}

/// An invalid range admits nobody.
fn allowed_source_ranges(service: &Value) -> Option<Vec<IpNet>> {
    let listed = service["spec"]["loadBalancerSourceRanges"].texts().join(",");
    let annotated = service["metadata"]["annotations"][SOURCE_RANGES_ANNOTATION].text();
    let text = [&listed, annotated].into_iter().find(|text| !text.trim().is_empty())?;
    Some(text.split(',').filter_map(|range| range.trim().parse().ok()).collect())
}
