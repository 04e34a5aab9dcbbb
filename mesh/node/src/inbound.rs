//! Handles the connections that enter a pod.
//!
//! The pod's access rules check each connection. The proxy then connects to the application, and
//! uses the client's address as the source.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use futures::future::{BoxFuture, ready};
use rustls::ServerConfig;
use skiff_gateway_dataplane::server::{Hop, NotServed, Peer};
use skiff_gateway_dataplane::table::{ClientTls, Destination, Dial, Dialler};
use skiff_gateway_dataplane::telemetry::observer::Observer;
use skiff_mesh_capture::Namespace;
use tokio::net::TcpSocket;

use crate::cluster::Cluster;
use crate::pod::LocalPod;

/// Handles the incoming connections of one pod in the mesh proxy, and passes them on to the pod's
/// application.
pub(crate) struct InboundConnectionHandler {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) pod: Arc<LocalPod>,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) namespace: Namespace,
    pub(crate) tls: Arc<ServerConfig>,
    /// The dialler for connections that leave the pod.
    pub(crate) outbound_dialler: Dialler,
}

impl Hop for InboundConnectionHandler {
    fn destination(&self, peer: &Peer) -> Result<Arc<Destination>, NotServed> {
        let table = self.cluster.routing_table()?;
        let pod = self.pod.running_workload()?;
        let to = peer.destination.filter(|to| pod.addresses.contains(&to.ip()));
        let to = to.ok_or(NotServed::ForeignDestination)?;
        Ok(Arc::new(Destination {
            app_protocol: table.declared(&pod, to.port()),
            policies: self.pod.policies_for_port(&table, to.port()),
            ..Destination::direct(to)
        }))
    }

    fn hold_network(&self) -> Option<OwnedFd> {
        self.namespace.hold().ok()
    }

    fn observer(&self) -> Option<&dyn Observer> {
        Some(&*self.observer)
    }

    fn dialler(&self, peer: &Peer) -> Dialler {
        Dialler::new(ApplicationDialler {
            namespace: self.namespace.clone(),
            client: peer.address,
            application: peer.destination,
            outbound_dialler: self.outbound_dialler.clone(),
        })
    }

    fn tls(&self) -> BoxFuture<'_, io::Result<Arc<ServerConfig>>> {
        Box::pin(ready(Ok(self.tls.clone())))
    }
}

/// Connects to the pod's application on behalf of one client.
///
/// An access rule may also need a connection to another server. Such a connection is opened by
/// `outbound_dialler`, like the pod's own outgoing connections.
struct ApplicationDialler {
    namespace: Namespace,
    client: IpAddr,
    application: Option<SocketAddr>,
    outbound_dialler: Dialler,
}

impl Dial for ApplicationDialler {
    fn is_local(&self, to: SocketAddr) -> bool {
        self.application == Some(to)
    }

    fn redirect(&self, to: SocketAddr) -> SocketAddr {
        if self.is_local(to) { to } else { self.outbound_dialler.redirect(to) }
    }

    fn ready(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        if self.is_local(to) { Box::pin(ready(Ok(()))) } else { self.outbound_dialler.ready(to) }
    }

    fn socket(&self, to: SocketAddr) -> io::Result<TcpSocket> {
        if self.is_local(to) {
            self.namespace.inbound(self.client)
        } else {
            self.outbound_dialler.socket(to)
        }
    }

    fn identity(&self, to: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        if self.is_local(to) { Ok(None) } else { self.outbound_dialler.identity(to) }
    }
}
