//! The mesh's table: routes for the connections that leave a pod, guards for those that enter.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use skiff_gateway::table::{AppProtocol, Destination, Policy};
use skiff_mesh_identity::directory::Workload;

use super::addresses::ServiceAddressIndex;
use super::istio::IstioAccessRules;
use super::service::{MeshService, protocol_from_name};
use crate::policies::ServerSidePolicies;

/// The configuration of one node. It is swapped whole; only endpoints change in place.
#[derive(Clone, Default)]
pub struct Table {
    pub(super) addresses: Arc<ServiceAddressIndex>,
    /// By namespace.
    pub(super) services: Arc<HashMap<Arc<str>, Vec<Arc<MeshService>>>>,
    pub(super) guards: ServerSidePolicies,
    pub(super) istio: IstioAccessRules,
    pub(super) extra: Vec<SocketAddr>,
    pub(super) refused: Vec<SocketAddr>,
}

impl Table {
    /// The routes of a client for an address of a Service; `None` for any other address.
    /// Later tables return the same `Arc` while the port and its routes stay.
    pub fn outbound(&self, client: &Workload, to: SocketAddr) -> Option<Arc<Destination>> {
        let to = SocketAddr::new(to.ip().to_canonical(), to.port());
        let (router, kind) = self.addresses.find_router(client, to)?;
        router.destination_for_client(client, kind)
    }

    /// Whether a Service has this address, on whichever ports.
    pub fn is_cluster_ip(&self, ip: IpAddr) -> bool {
        self.addresses.is_cluster_ip(ip.to_canonical())
    }

    /// The protocol of a pod's port: that on which its Services agree, or else that of its name.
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

    /// The policies that a connection to a pod's port has to pass, closest first.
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

    /// The ports of a pod whose guards may differ from those of all its other ports.
    pub fn guarded_ports(&self, pod: &Workload) -> BTreeSet<u16> {
        let named = pod.ports.iter().map(|(_, number)| *number);
        named
            .chain(self.guards.numbered_ports(&pod.namespace))
            .chain(self.istio.ports_with_own_mode())
            .collect()
    }

    /// Whether a node has this address of its pods' range, as its end of the tunnel.
    pub fn is_tunnel_end(&self, ip: IpAddr) -> bool {
        self.addresses.tunnel_ends.contains(&ip)
    }

    /// The node ports and external addresses that lead to members, and so have to be captured.
    pub fn extra_addresses(&self) -> &[SocketAddr] {
        &self.extra
    }

    /// The TCP ports of all cluster IPs.
    pub fn listed_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.addresses.cluster_ip_ports().map(|(address, _)| address)
    }

    /// The ports of Services with no endpoints, no routes and no `waitForBackend`.
    pub fn refused_addresses(&self) -> &[SocketAddr] {
        &self.refused
    }
}
