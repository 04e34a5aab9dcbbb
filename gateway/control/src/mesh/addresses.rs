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
use super::service::{AddressKind, Service};
use crate::json::Json as _;
use crate::objects::Object;

/// The older form of `loadBalancerSourceRanges`.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

#[derive(Default)]
pub(super) struct Addresses {
    cluster_ips: BTreeMap<IpAddr, Vec<Arc<PortRouter>>>,
    nodes: HashSet<IpAddr>,
    pub(super) tunnel_ends: HashSet<IpAddr>,
    node_ports: HashMap<u16, Arc<PortRouter>>,
    external: HashMap<SocketAddr, External>,
}

struct External {
    router: Arc<PortRouter>,
    /// The clients that a load balancer admits; `None` for all.
    sources: Option<Vec<IpNet>>,
    /// An account's external IP gives way to other Services. On a node's address it is left to
    /// that node's proxy, which alone knows the ports that the node serves.
    yields: bool,
}

#[derive(Clone, PartialEq)]
pub(super) struct Node {
    addresses: Vec<IpAddr>,
    pod_ranges: Vec<IpNet>,
}

impl Node {
    pub(super) fn new(stored: &Object) -> Self {
        let node = stored.value();
        let status = stored.status();
        let addresses = status["addresses"].list();
        let ranges = node["spec"]["podCIDRs"].list();
        Self {
            addresses: addresses
                .iter()
                .filter_map(|it| it["address"].text().parse().ok())
                .collect(),
            pod_ranges: ranges.iter().filter_map(|it| it.text().parse().ok()).collect(),
        }
    }
}

impl Addresses {
    /// Adds the ports of a Service. Among equals, the first that names an external address keeps it.
    pub(super) fn add_service(
        &mut self,
        service: &Service,
        stored: &Object,
        routers: &[Arc<PortRouter>],
        is_of_account: bool,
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
            let balancers =
                status["loadBalancer"]["ingress"].list().iter().filter(|it| is_direct(it, port));
            let balancers = balancers.map(|it| (&it["ip"], source_ranges(&object), false));
            let own = object["spec"]["externalIPs"].list().iter();
            for (ip, sources, yields) in own.map(|ip| (ip, None, is_of_account)).chain(balancers) {
                let Ok(ip) = ip.text().parse() else { continue };
                let at = SocketAddr::new(ip, port);
                if self.external.get(&at).is_none_or(|first| first.yields && !yields) {
                    self.external.insert(at, External { router: router.clone(), sources, yields });
                }
            }
        }
    }

    /// Adds a node, after all Services: anybody can name a pod's address among `externalIPs`.
    pub(super) fn add_node(&mut self, node: &Node) {
        self.nodes.extend(&node.addresses);
        self.tunnel_ends.extend(node.pod_ranges.iter().map(IpNet::network));
        self.external.retain(|at, it| {
            let is_pod = node.pod_ranges.iter().any(|range| range.contains(&at.ip()));
            !(is_pod || (it.yields && node.addresses.contains(&at.ip())))
        });
    }

    pub(super) fn is_cluster_ip(&self, ip: IpAddr) -> bool {
        self.cluster_ips.contains_key(&ip)
    }

    pub(super) fn find(
        &self,
        client: &Workload,
        to: SocketAddr,
    ) -> Option<(&PortRouter, AddressKind)> {
        if let Some(routers) = self.cluster_ips.get(&to.ip()) {
            let router = routers.iter().find(|it| it.port.number == to.port())?;
            return Some((router, AddressKind::of(to.ip(), false)));
        }
        let is_node = self.nodes.contains(&to.ip()) || self.tunnel_ends.contains(&to.ip());
        if let Some(router) = self.node_ports.get(&to.port()).filter(|_| is_node) {
            return Some((router, AddressKind::of(to.ip(), true)));
        }
        let External { router, sources, .. } = self.external.get(&to)?;
        let admits = |range: &IpNet| {
            client.addresses.iter().any(|ip| ip.is_ipv6() == to.is_ipv6() && range.contains(ip))
        };
        let is_admitted = sources.as_ref().is_none_or(|all| all.iter().any(admits));
        is_admitted.then_some((router, AddressKind::of(to.ip(), true)))
    }

    /// The addresses besides cluster IPs that lead to members or have routes.
    pub(super) fn extra(&self, directory: &Directory) -> Vec<SocketAddr> {
        let is_member = |endpoint: &Endpoint| matches!(endpoint.address, Address::Ip(at) if directory.get(at.ip()).is_some_and(|pod| pod.is_member));
        let is_meshed = |router: &PortRouter| {
            router.has_routes()
                || router.port.endpoints.iter().any(|(_, list)| list.get().iter().any(is_member))
        };
        let ports = self.node_ports.iter().filter(|(_, router)| is_meshed(router));
        let on_nodes = ports.flat_map(|(port, router)| {
            self.nodes.iter().map(move |ip| (SocketAddr::new(*ip, *port), router))
        });
        let external = self.external.iter().map(|(at, it)| (*at, &it.router));
        let all = on_nodes.chain(external.filter(|(_, router)| is_meshed(router)));
        let served =
            all.filter(|(at, router)| router.endpoints(AddressKind::of(at.ip(), true)).is_some());
        // Sorted, because tables are compared.
        BTreeSet::from_iter(served.map(|(at, _)| at)).into_iter().collect()
    }

    /// The ports of cluster IPs that lead nowhere.
    pub(super) fn refused(&self) -> Vec<SocketAddr> {
        let all =
            self.ports().filter(|(at, router)| router.is_dead_end(AddressKind::of(at.ip(), false)));
        all.map(|(at, _)| at).collect()
    }

    /// The TCP ports of all cluster IPs.
    pub(super) fn ports(&self) -> impl Iterator<Item = (SocketAddr, &Arc<PortRouter>)> {
        self.cluster_ips.iter().flat_map(|(ip, routers)| {
            routers.iter().map(|router| (SocketAddr::new(*ip, router.port.number), router))
        })
    }
}

/// Whether a load balancer's address is granted for a port, and pods may skip the balancer.
fn is_direct(ingress: &Value, port: u16) -> bool {
    let granted = ingress["ports"].list();
    ingress["ipMode"] != "Proxy"
        && (granted.is_empty()
            || granted.iter().any(|it| it["port"] == port && it["protocol"] == "TCP"))
}

/// An invalid range admits nobody.
fn source_ranges(service: &Value) -> Option<Vec<IpNet>> {
    let listed = service["spec"]["loadBalancerSourceRanges"].texts().join(",");
    let annotated = service["metadata"]["annotations"][SOURCE_RANGES].text();
    let text = [&listed, annotated].into_iter().find(|text| !text.trim().is_empty())?;
    Some(text.split(',').filter_map(|range| range.trim().parse().ok()).collect())
}
