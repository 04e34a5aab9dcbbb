//! Finds the Service behind a cluster IP, a node port, or an external address.
//!
//! The address of a load balancer accepts only the clients in `loadBalancerSourceRanges`. Node
//! ports and external addresses ignore `internalTrafficPolicy` and `externalTrafficPolicy`.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use skiff_gateway_dataplane::table::{Address, Endpoint};
use skiff_mesh_identity::directory::{Directory, Workload};

use super::port_router::PortRouter;
use super::service::{AddressKind, MeshService};
use crate::isolation::audience::allowed_source_ranges;
use crate::objects::CachedObject;
use crate::resources::node::{Node, NodeStatus};
use crate::resources::service::{BalancerAddress, Service, ServiceStatus};

#[derive(Default)]
pub(super) struct ServiceAddressIndex {
    cluster_ips: BTreeMap<IpAddr, Vec<Arc<PortRouter>>>,
    nodes: HashSet<IpAddr>,
    /// The first address of each node's pod range, which the node uses as its end of the tunnel.
    pub(super) tunnel_ends: HashSet<IpAddr>,
    node_ports: HashMap<u16, Arc<PortRouter>>,
    external: HashMap<SocketAddr, ExternalAddress>,
}

struct ExternalAddress {
    router: Arc<PortRouter>,
    /// The client addresses that a load balancer accepts. `None` means all clients.
    sources: Option<Vec<IpNet>>,
}

#[derive(Clone, PartialEq)]
pub(super) struct NodeAddresses {
    addresses: Vec<IpAddr>,
    pod_ranges: Vec<IpNet>,
}

impl NodeAddresses {
    pub(super) fn new(stored: &CachedObject) -> Self {
        let node: Node = stored.decode();
        let status: NodeStatus = stored.decode_status();
        let addresses = status.addresses.iter().filter_map(|entry| entry.address.parse().ok());
        Self { addresses: addresses.collect(), pod_ranges: node.spec.pod_ranges() }
    }
}

impl ServiceAddressIndex {
    /// Adds the addresses and ports of a Service to the index.
    ///
    /// If several Services have the same external address, the Service that was added first keeps
    /// it. A Service in a `skiff user` namespace gets none of its `externalIPs`.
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
        let object: Service = stored.decode();
        let status: ServiceStatus = stored.decode_status();
        for router in routers {
            self.node_ports.extend(router.port.node_port.map(|port| (port, router.clone())));
            let port = router.port.number;
            let balancers = status.load_balancer.ingress.iter();
            let balancers = balancers
                .filter(|entry| may_bypass_balancer(entry, port))
                .map(|entry| (&entry.ip, allowed_source_ranges(&object)));
            let external_ips = object.spec.external_ips.iter();
            let external_ips = external_ips.filter(|_| !is_in_user_namespace).map(|ip| (ip, None));
            for (ip, sources) in external_ips.chain(balancers) {
                let Ok(ip) = ip.parse() else { continue };
                let entry = self.external.entry(SocketAddr::new(ip, port));
                entry.or_insert_with(|| ExternalAddress { router: router.clone(), sources });
            }
        }
    }

    /// Adds a node's addresses to the index.
    ///
    /// Anybody can list a pod's address in a Service's `externalIPs`, to take over that pod's
    /// traffic. So this method also removes the external addresses that lie in the node's pod
    /// range. Call it after all Services were added.
    pub(super) fn add_node(&mut self, node: &NodeAddresses) {
        self.nodes.extend(&node.addresses);
        self.tunnel_ends.extend(node.pod_ranges.iter().map(IpNet::network));
        let is_pod = |ip: IpAddr| node.pod_ranges.iter().any(|range| range.contains(&ip));
        self.external.retain(|address, _| !is_pod(address.ip()));
    }

    pub(super) fn is_cluster_ip(&self, ip: IpAddr) -> bool {
        self.cluster_ips.contains_key(&ip)
    }

    /// Finds the Service port behind the address `to`. Returns the port's `PortRouter`, which
    /// chooses its routes, and whether `to` is a cluster IP or an external address. Returns `None`
    /// if no Service has the address, or if its load balancer does not accept the client.
    pub(super) fn find_router(
        &self,
        client: &Workload,
        to: SocketAddr,
    ) -> Option<(&PortRouter, AddressKind)> {
        if let Some(routers) = self.cluster_ips.get(&to.ip()) {
            let router = routers.iter().find(|router| router.port.number == to.port())?;
            return Some((router, AddressKind::cluster_ip(to.ip())));
        }
        let is_node = self.nodes.contains(&to.ip()) || self.tunnel_ends.contains(&to.ip());
        if let Some(router) = self.node_ports.get(&to.port()).filter(|_| is_node) {
            return Some((router, AddressKind::external(to.ip())));
        }
        let ExternalAddress { router, sources, .. } = self.external.get(&to)?;
        let admits = |range: &IpNet| {
            client.addresses.iter().any(|ip| ip.is_ipv6() == to.is_ipv6() && range.contains(ip))
        };
        let is_admitted = sources.as_ref().is_none_or(|ranges| ranges.iter().any(admits));
        is_admitted.then_some((router, AddressKind::external(to.ip())))
    }

    /// Returns the node ports and external addresses whose connections must be redirected to the
    /// mesh proxy. This is necessary in two cases: the Service's port has mesh routes, or one of
    /// its endpoints is a pod in the mesh.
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
            router.endpoints_for(AddressKind::external(address.ip())).is_some()
        });
        // Sort the addresses. The caller can then detect changes by comparing this list with the
        // result of the last call.
        BTreeSet::from_iter(served.map(|(address, _)| address)).into_iter().collect()
    }

    /// Returns the ports of cluster IPs whose connections have no possible destination.
    pub(super) fn cluster_ip_ports_without_destination(&self) -> Vec<SocketAddr> {
        let dead_ends = self.cluster_ip_ports().filter(|(address, router)| {
            router.has_no_destination(AddressKind::cluster_ip(address.ip()))
        });
        dead_ends.map(|(address, _)| address).collect()
    }

    /// Iterates over every combination of a cluster IP and one of its TCP ports. Each comes with
    /// the `PortRouter` that chooses the routes for that port.
    pub(super) fn cluster_ip_ports(&self) -> impl Iterator<Item = (SocketAddr, &Arc<PortRouter>)> {
        self.cluster_ips.iter().flat_map(|(ip, routers)| {
            routers.iter().map(|router| (SocketAddr::new(*ip, router.port.number), router))
        })
    }
}

/// Returns whether pods may bypass the load balancer for this entry of
/// `status.loadBalancer.ingress`. The entry must apply to `port`, and its `ipMode` must not be
/// `Proxy`.
fn may_bypass_balancer(ingress: &BalancerAddress, port: u16) -> bool {
    let granted = &ingress.ports;
    ingress.ip_mode != "Proxy"
        && (granted.is_empty()
            || granted.iter().any(|entry| entry.port == port && entry.protocol == "TCP"))
}
