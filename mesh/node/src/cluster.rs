//! The process's knowledge of the cluster, and the choice between mutual TLS and plain text.
//!
//! It covers all Services, so the process's size and the time of an update grow with their number.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rand::seq::IndexedRandom as _;
use skiff_gateway::table::Address;
use skiff_gateway_control::mesh::Table;
use skiff_mesh_capture::{Link, Scope};
use skiff_mesh_identity::Certificates;
use skiff_mesh_identity::directory::{Directory, PATIENCE, Workload};
use skiff_mesh_telemetry::Telemetry;
use tokio::sync::watch;

use crate::ranges::ServiceRanges;

/// Every member's table lists the Services' ports. With more, unlisted ports look open instead.
const MAX_LISTED_SERVICE_PORTS: usize = 1000;

/// The state that all pods share.
pub(crate) struct Cluster {
    pub(crate) link: Link,
    pub(crate) directory: Directory,
    pub(crate) certificates: Certificates,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) table_rx: watch::Receiver<Option<Arc<Table>>>,
    pub(crate) ranges_rx: watch::Receiver<Option<ServiceRanges>>,
}

/// The reason why a pod's connections are not served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotServing {
    #[error("the policies are not listed yet")]
    PoliciesNotLoaded,
    #[error("the pod has ended")]
    PodEnded,
}

impl From<NotServing> for String {
    fn from(error: NotServing) -> Self {
        error.to_string()
    }
}

impl Cluster {
    /// The newest routes and guards.
    pub(crate) fn routing_table(&self) -> Result<Arc<Table>, NotServing> {
        self.table_rx.borrow().clone().ok_or(NotServing::PoliciesNotLoaded)
    }

    /// The destinations that the agent has to capture, and the ports of Services; `None`
    /// until everything is listed.
    pub(crate) fn capture_scope(&self) -> Option<(Scope, BTreeSet<SocketAddr>)> {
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

    /// The pod behind a host port or a Service's address, or else `to` itself. Hand-made endpoints
    /// and the URLs in policies name such addresses, and a node would translate them unseen.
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
        let is_member = |address: &SocketAddr| matches!(self.member_at(address.ip()), Ok(Some(_)));
        self.directory.behind_host_port(to).filter(is_member).unwrap_or(to)
    }

    /// The member at an address; `None` for plain text. Fails for an address that could lead
    /// to a member unnoticed: that of an unknown pod, or one that the node translates.
    pub(crate) fn member_at(&self, ip: IpAddr) -> io::Result<Option<Arc<Workload>>> {
        let reason = match self.directory.get(ip) {
            Some(pod) => return Ok(pod.is_member.then_some(pod)),
            None if self.is_pod_address(ip) => format!("no pod has the address {ip}"),
            None if self.is_in_service_range(ip) => format!("no endpoint serves this port of {ip}"),
            None => return Ok(None),
        };
        Err(io::Error::new(io::ErrorKind::ConnectionRefused, reason))
    }

    /// Gives the watch a moment to bring the pod at an address, if it is one for pods.
    pub(crate) async fn wait_for_pod(&self, ip: IpAddr) -> io::Result<()> {
        if self.directory.get(ip).is_none() && self.is_pod_address(ip) {
            self.directory.wait_for(ip).await?;
        }
        Ok(())
    }

    /// Gives the watch a moment to bring the Service at an address, if it is one for Services.
    pub(crate) async fn wait_for_service(&self, ip: IpAddr) {
        if self.is_in_service_range(ip) {
            let mut table_rx = self.table_rx.clone();
            let known = table_rx
                .wait_for(|table| table.as_ref().is_some_and(|table| table.is_cluster_ip(ip)));
            // `member_at` refuses an address that stays unknown.
            let _ = tokio::time::timeout(PATIENCE, known).await;
        }
    }

    /// A node's end of the tunnel is in the pods' range too.
    fn is_pod_address(&self, ip: IpAddr) -> bool {
        self.link.pod_ranges().iter().any(|range| range.contains(&ip.to_canonical()))
            && !self.routing_table().is_ok_and(|table| table.is_tunnel_end(ip))
    }

    fn is_in_service_range(&self, ip: IpAddr) -> bool {
        let ranges = self.ranges_rx.borrow();
        ranges.iter().flat_map(ServiceRanges::iter).any(|range| range.contains(&ip.to_canonical()))
    }
}
