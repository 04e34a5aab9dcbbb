//! Handles the connections that leave a pod.
//!
//! The proxy routes each connection by its original destination. If the server is a mesh member,
//! the proxy authenticates with the pod's identity.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use skiff_gateway_dataplane::server::{Hop, NotServed, Peer};
use skiff_gateway_dataplane::table::{ClientTls, Destination, Dial, Dialler};
use skiff_gateway_dataplane::telemetry::observer::Observer;
use skiff_mesh_capture::Namespace;
use skiff_mesh_identity::Held;
use skiff_mesh_identity::directory::Workload;
use tokio::net::TcpSocket;

use crate::cluster::Cluster;
use crate::pod::LocalPod;

/// A pod caches TLS settings for at most this many server ServiceAccounts. When the cache is full,
/// a new entry replaces the oldest entry.
const MAX_CACHED_TLS_SETTINGS: usize = 8;

/// The client's side of the mesh proxy for one pod. It handles the connections from the pod's
/// outbound listeners. The client is identified by the listener that accepted the connection, never
/// by the packet's source address.
pub(crate) struct OutboundConnectionHandler {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) pod: Arc<LocalPod>,
    pub(crate) observer: Arc<dyn Observer>,
    /// Opens the connections from the pod to other servers. It wraps a [`PodDialler`].
    pub(crate) dialler: Dialler,
}

impl Hop for OutboundConnectionHandler {
    /// Waits briefly until the proxy knows the Service that the connection is addressed to, if any.
    fn ready<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Some(to) = peer.destination {
                self.cluster.wait_for_service(to.ip()).await;
            }
        })
    }

    /// Returns the destination of a connection.
    ///
    /// This method is also called again for open connections, and an error would close them. So an
    /// unknown address is not an error here. Open connections can then survive the deletion of
    /// their Service. A new connection to such an address fails later, when the proxy connects to
    /// it.
    fn destination(&self, peer: &Peer) -> Result<Arc<Destination>, NotServed> {
        let to = peer.destination.ok_or(NotServed::UnknownDestination)?;
        let table = self.cluster.routing_table()?;
        let directory = &self.cluster.directory;
        if let Some(service) = table.outbound(&*self.pod.running_workload()?, to) {
            return Ok(service);
        }
        let to = directory.behind_host_port(to).unwrap_or(to);
        let declared = directory.get(to.ip()).map(|pod| table.declared(&pod, to.port()));
        let app_protocol = declared.unwrap_or_default();
        Ok(Arc::new(Destination { app_protocol, ..Destination::direct(to) }))
    }

    /// Returns whether the connection's destination is a plain address, not a known Service.
    fn is_direct(&self, peer: &Peer) -> bool {
        let service =
            || self.cluster.routing_table().ok()?.outbound(&self.pod.workload(), peer.destination?);
        service().is_none()
    }

    fn observer(&self) -> Option<&dyn Observer> {
        Some(&*self.observer)
    }

    fn dialler(&self, _peer: &Peer) -> Dialler {
        self.dialler.clone()
    }
}

/// Opens connections from inside a pod's network namespace, so that NetworkPolicies see the pod's
/// address and the real destination port.
pub(crate) struct PodDialler {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) namespace: Namespace,
    pub(crate) pod: Arc<LocalPod>,
    pub(crate) certificate: Held,
    /// The TLS settings for the ServiceAccounts that the pod has recently called, newest first.
    /// They are cached because every request needs them.
    pub(crate) tls_cache: Mutex<Vec<(Arc<Workload>, Arc<ClientTls>)>>,
}

impl Dial for PodDialler {
    fn redirect(&self, to: SocketAddr) -> SocketAddr {
        self.cluster.translate_to_pod_address(&self.pod.workload(), to)
    }

    fn ready(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.cluster.wait_for_pod(to.ip()))
    }

    fn socket(&self, to: SocketAddr) -> io::Result<TcpSocket> {
        self.namespace.outbound(to, self.cluster.mesh_member_at(to.ip())?.is_some())
    }

    fn identity(&self, to: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        let Some(server) = self.cluster.mesh_member_at(to.ip())? else { return Ok(None) };
        let has_same_account =
            |pod: &Workload| pod.account == server.account && pod.namespace == server.namespace;
        let mut tls_cache = self.tls_cache.lock();
        if let Some((_, tls)) = tls_cache.iter().find(|(known, _)| has_same_account(known)) {
            return Ok(Some(tls.clone()));
        }
        let tls = self.certificate.identity().client(&server.spiffe_id());
        tls_cache.truncate(MAX_CACHED_TLS_SETTINGS - 1);
        tls_cache.insert(0, (server, tls.clone()));
        Ok(Some(tls))
    }
}
