//! The mesh's routing table. It contains the routes for connections that leave a pod, and the
//! access rules for connections that enter a pod.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use skiff_gateway_dataplane::table::{AppProtocol, Destination, Policy};
use skiff_mesh_identity::directory::Workload;

use super::addresses::ServiceAddressIndex;
use super::istio::IstioAccessRules;
use super::service::{MeshService, protocol_from_name};
use crate::policies::InboundPoliciesByNamespace;

/// The routing table of one node's mesh proxy. A change replaces the whole table, except that the
/// lists of endpoints are updated in place.
#[derive(Clone, Default)]
pub struct Table {
    pub(super) addresses: Arc<ServiceAddressIndex>,
    /// All Services, grouped by namespace.
    pub(super) services: Arc<HashMap<Arc<str>, Vec<Arc<MeshService>>>>,
    pub(super) guards: InboundPoliciesByNamespace,
    pub(super) istio: IstioAccessRules,
    pub(super) extra: Vec<SocketAddr>,
    pub(super) refused: Vec<SocketAddr>,
}

impl Table {
    /// Returns the routes that apply when `client` connects to the address `to` of a Service.
    /// Returns `None` for any other address.
    ///
    /// As long as the Service's port and its routes do not change, the result is the same `Arc`,
    /// even after this `Table` has been replaced by a newer version.
    pub fn outbound(&self, client: &Workload, to: SocketAddr) -> Option<Arc<Destination>> {
        let to = SocketAddr::new(to.ip().to_canonical(), to.port());
        let (router, kind) = self.addresses.find_router(client, to)?;
        router.destination_for_client(client, kind)
    }

    /// Returns whether `ip` is the cluster IP of a Service, regardless of the Service's ports.
    pub fn is_cluster_ip(&self, ip: IpAddr) -> bool {
        self.addresses.is_cluster_ip(ip.to_canonical())
    }

    /// Returns the protocol that the Services of a pod declare for one of its ports. If the
    /// Services disagree, the protocol is unknown. If no Service declares a protocol, the name of
    /// the pod's port decides.
    pub fn declared(&self, pod: &Workload, port: u16) -> AppProtocol {
        let services = self.services.get(&*pod.namespace).into_iter().flatten();
        let mut protocols = services
            .flat_map(|service| service.declared_protocols(pod, port))
            .filter(|declared| *declared != AppProtocol::Unknown);
        match protocols.next() {
            Some(first) if protocols.all(|other| other == first) => first,
            Some(_) => AppProtocol::Unknown,
            None => {
                let named = pod.ports.iter().find(|(_, number)| *number == port);
                named.map_or(AppProtocol::Unknown, |(name, _)| protocol_from_name(name))
            }
        }
    }

    /// Returns the policies whose access rules apply to a connection to a pod's port, with the most
    /// specific policy first.
    pub fn guards(&self, pod: &Workload, port: u16) -> Vec<Arc<Policy>> {
        let mut policies = self.istio.policies_for_port(pod, port);
        policies.extend(self.guards.policies_for_pod_port(
            &pod.namespace,
            &pod.labels,
            &pod.ports,
            port,
        ));
        policies
    }

    /// Returns the ports of a pod that a policy may select by name or by number. The access rules
    /// of these ports can differ from those of the whole pod. All other ports of the pod share the
    /// same rules.
    pub fn guarded_ports(&self, pod: &Workload) -> BTreeSet<u16> {
        let named = pod.ports.iter().map(|(_, number)| *number);
        named
            .chain(self.guards.numbered_ports(&pod.namespace))
            .chain(self.istio.ports_with_separate_mutual_tls_mode())
            .collect()
    }

    /// Returns whether `ip` is a node's end of the tunnel. That address is in the node's pod range.
    pub fn is_tunnel_end(&self, ip: IpAddr) -> bool {
        self.addresses.tunnel_ends.contains(&ip)
    }

    /// Returns the node ports and external addresses that have mesh routes or lead to pods in the
    /// mesh. Connections to these addresses must be redirected to the mesh proxy, like connections
    /// to cluster IPs.
    pub fn extra_addresses(&self) -> &[SocketAddr] {
        &self.extra
    }

    /// Iterates over the TCP ports of all cluster IPs.
    pub fn listed_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.addresses.cluster_ip_ports().map(|(address, _)| address)
    }

    /// Returns the ports of Services that have no endpoints, no routes and no `waitForBackend`.
    /// Connections to these ports are refused.
    pub fn refused_addresses(&self) -> &[SocketAddr] {
        &self.refused
    }
}
