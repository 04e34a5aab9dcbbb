//! Connections that leave a pod: routed by their original destination, sent with its identity.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use skiff_gateway::server::{Hop, Peer};
use skiff_gateway::table::{ClientTls, Destination, Dial, Dialler};
use skiff_gateway::telemetry::observer::Observer;
use skiff_mesh_capture::Namespace;
use skiff_mesh_identity::Held;
use skiff_mesh_identity::directory::Workload;
use tokio::net::TcpSocket;

use crate::cluster::Cluster;
use crate::pod::LocalPod;

/// Accounts whose TLS settings a pod keeps. A further one displaces the oldest.
const MAX_CACHED_TLS_SETTINGS: usize = 8;

/// The hop behind a pod's outbound listeners. The listener tells the pod, never the packet.
pub(crate) struct OutboundHop {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) pod: Arc<LocalPod>,
    pub(crate) observer: Arc<dyn Observer>,
    /// A [`FromPod`].
    pub(crate) dialler: Dialler,
}

impl Hop for OutboundHop {
    fn ready<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Some(to) = peer.destination {
                self.cluster.wait_for_service(to.ip()).await;
            }
        })
    }

    /// An unknown address fails only when it is dialled, so open streams outlive their Service.
    fn destination(&self, peer: &Peer) -> Result<Arc<Destination>, String> {
        let to = peer.destination.ok_or("the original destination is unknown")?;
        let table = self.cluster.routing_table()?;
        let directory = &self.cluster.directory;
        if let Some(service) = table.outbound(&*self.pod.workload_unless_ended()?, to) {
            return Ok(service);
        }
        let to = directory.behind_host_port(to).unwrap_or(to);
        let declared = directory.get(to.ip()).map(|pod| table.declared(&pod, to.port()));
        let speaks = declared.unwrap_or_default();
        Ok(Arc::new(Destination { speaks, ..Destination::direct(to) }))
    }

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

/// Dials from a pod's network namespace, so that NetworkPolicies see the pod and the real port.
pub(crate) struct PodDialler {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) namespace: Namespace,
    pub(crate) pod: Arc<LocalPod>,
    pub(crate) certificate: Held,
    /// Settings for the accounts that the pod has called, because each request asks for them.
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
        self.namespace.outbound(to, self.cluster.member_at(to.ip())?.is_some())
    }

    fn identity(&self, to: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        let Some(server) = self.cluster.member_at(to.ip())? else { return Ok(None) };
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
