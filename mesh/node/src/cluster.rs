//! The mesh proxy's view of the cluster. The proxy uses it to choose between mutual TLS and
//! plaintext.
//!
//! The view includes all Services, so the proxy's memory use and the duration of an update grow
//! with the number of Services.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rand::seq::IndexedRandom as _;
use skiff_gateway_control::mesh::Table;
use skiff_gateway_dataplane::server::NotServed;
use skiff_gateway_dataplane::table::Address;
use skiff_mesh_capture::{Link, Scope};
use skiff_mesh_identity::Certificates;
use skiff_mesh_identity::directory::{Directory, PATIENCE, Workload};
use tokio::sync::watch;

use crate::ranges::ServiceRanges;
use crate::telemetry::Telemetry;

/// Each pod in the mesh has an nftables rule that lists all Service ports, and refuses connections
/// to other ports of a Service's address. The rule is left out if the cluster has more Service
/// ports than this limit. The mesh proxy then accepts such connections at first.
const MAX_LISTED_SERVICE_PORTS: usize = 1000;

/// The mesh proxy's state that all pods on the node share.
pub(crate) struct Cluster {
    pub(crate) link: Link,
    pub(crate) directory: Directory,
    pub(crate) certificates: Certificates,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) table_rx: watch::Receiver<Option<Arc<Table>>>,
    pub(crate) ranges_rx: watch::Receiver<Option<ServiceRanges>>,
}

impl Cluster {
    /// Returns the newest routing table, which contains the routes and the access rules.
    pub(crate) fn routing_table(&self) -> Result<Arc<Table>, NotServed> {
        self.table_rx.borrow().clone().ok_or(NotServed::PoliciesNotLoaded)
    }

    /// Returns two inputs for the agent's nftables rules. The first has the destinations that must
    /// be redirected to the mesh proxy. The second has all addresses and ports of Services. Returns
    /// `None` until the routing table and the Service address ranges have been loaded.
    pub(crate) fn destinations_to_redirect(&self) -> Option<(Scope, BTreeSet<SocketAddr>)> {
        let table = self.routing_table().ok()?;
        let ranges = self.ranges_rx.borrow().clone()?;
        let pods = self.directory.all();
        let members = pods.iter().filter(|pod| pod.is_member);
        let host_ports =
            members.flat_map(|pod| &pod.host_ports).map(|(node_address, _)| node_address);
        let is_within_limit = table.listed_addresses().nth(MAX_LISTED_SERVICE_PORTS).is_none();
        let scope = Scope {
            ranges: ranges.iter().collect(),
            exempt: ranges.api_server_ip().into_iter().collect(),
            captured: table.extra_addresses().iter().chain(host_ports).copied().collect(),
            refused: table.refused_addresses().iter().copied().collect(),
        };
        Some((scope, table.listed_addresses().take_while(|_| is_within_limit).collect()))
    }

    /// Translates a Service's address, or a host port of a pod in the mesh, into the address of a
    /// pod. Returns any other address unchanged.
    ///
    /// Manually created endpoints and the URLs in policies can contain such addresses. The proxy
    /// translates them itself, because it must know which pod it connects to. It would not know
    /// that if the node's NAT rules translated them.
    pub(crate) fn translate_to_pod_address(&self, client: &Workload, to: SocketAddr) -> SocketAddr {
        let random_service_endpoint = || {
            let is_captured = |table: &Arc<Table>| {
                table.is_cluster_ip(to.ip()) || table.extra_addresses().contains(&to)
            };
            let service = self.routing_table().ok().filter(is_captured)?.outbound(client, to)?;
            let endpoints = service.route.backends.first()?.upstream.as_ref().ok()?.endpoints.get();
            match endpoints.choose(&mut rand::rng())?.address {
                Address::Ip(address) => Some(address),
                _ => None,
            }
        };
        let to = random_service_endpoint().unwrap_or(to);
        let is_member =
            |address: &SocketAddr| matches!(self.mesh_member_at(address.ip()), Ok(Some(_)));
        self.directory.behind_host_port(to).filter(is_member).unwrap_or(to)
    }

    /// Returns the pod at `ip` if that pod is in the mesh. Returns `None` if the connection should
    /// use plaintext.
    ///
    /// Fails if `ip` is the address of an unknown pod, or a Service's address. A pod in the mesh
    /// could be behind such an address, so plaintext would not be safe.
    pub(crate) fn mesh_member_at(&self, ip: IpAddr) -> io::Result<Option<Arc<Workload>>> {
        let reason = match self.directory.get(ip) {
            Some(pod) => return Ok(pod.is_member.then_some(pod)),
            None if self.is_pod_address(ip) => format!("no pod has the address {ip}"),
            None if self.is_in_service_range(ip) => {
                format!("no endpoint serves this port of the Service address {ip}")
            }
            None => return Ok(None),
        };
        Err(io::Error::new(io::ErrorKind::ConnectionRefused, reason))
    }

    /// If `ip` is in a pod address range, waits a short time until the API server has reported a
    /// pod with that address. Fails if no such pod appears.
    pub(crate) async fn wait_for_pod(&self, ip: IpAddr) -> io::Result<()> {
        if self.directory.get(ip).is_none() && self.is_pod_address(ip) {
            self.directory.wait_for(ip).await?;
        }
        Ok(())
    }

    /// If `ip` is in a Service address range, waits a short time until the routing table contains
    /// the Service.
    pub(crate) async fn wait_for_service(&self, ip: IpAddr) {
        if self.is_in_service_range(ip) {
            let mut table_rx = self.table_rx.clone();
            let known = table_rx
                .wait_for(|table| table.as_ref().is_some_and(|table| table.is_cluster_ip(ip)));
            // A timeout is ignored here, because `mesh_member_at` later rejects an address that is still
            // unknown.
            let _ = tokio::time::timeout(PATIENCE, known).await;
        }
    }

    /// Whether `ip` is an address for pods. A node's tunnel address does not count, although it
    /// lies in a pod address range too.
    fn is_pod_address(&self, ip: IpAddr) -> bool {
        self.link.pod_ranges().iter().any(|range| range.contains(&ip.to_canonical()))
            && !self.routing_table().is_ok_and(|table| table.is_tunnel_end(ip))
    }

    fn is_in_service_range(&self, ip: IpAddr) -> bool {
        let ranges = self.ranges_rx.borrow();
        ranges.iter().flat_map(ServiceRanges::iter).any(|range| range.contains(&ip.to_canonical()))
    }
}
