//! Makes the gateway a member of the service mesh, so that it uses mutual TLS for backends that are
//! in the mesh.
//!
//! For this, the gateway needs a mesh certificate and a list of all pods. It keeps them only while
//! the mesh runs. An annotation on the gateway's own namespace says that the mesh runs. The mesh's
//! controller sets this annotation before any pod joins the mesh.
//!
//! Only a pod with the gateway's ServiceAccount gets that certificate. So no other pod can pretend
//! to be the gateway.

mod addresses;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use kube::Client;
use skiff_api::gateway::{NAME, NAMESPACE};
use skiff_api::mesh::RUNNING;
use skiff_gateway_dataplane::table::{ClientTls, Dial, Dialler};
use skiff_mesh_identity::directory::{Directory, PATIENCE};
use skiff_mesh_identity::{Certificates, Held};
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::info;

use self::addresses::PodAddressIndex;
use crate::kind::{Kind, ObjectKey};
use crate::objects::WatchedObjects;

/// Tracks whether the gateway is a member of the mesh, and joins or leaves the mesh.
pub(crate) struct Membership {
    client: Client,
    /// Whether an annotation on the gateway's namespace says that the mesh runs.
    is_announced: bool,
    /// The connector that opens connections to backends through the service mesh, and its
    /// background tasks. It is `None` while the gateway is not in the mesh.
    joined: Option<(MeshDialler, JoinSet<()>)>,
}

impl Membership {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, is_announced: false, joined: None }
    }

    /// Updates the gateway's view of the service mesh from the changes in `objects`. If the mesh
    /// has just started, the gateway joins it. The result is then a future for the new `Dialler`,
    /// which opens the connections to backends.
    ///
    /// The caller must keep the old routing table until that future completes. Before then, neither
    /// `Dialler` could serve new routes. The new one rejects all pods until it has the list of
    /// pods, and the old one sends plain text to pods that have joined the mesh.
    pub(crate) fn apply_changes_and_join_mesh_if_started(
        &mut self,
        objects: &WatchedObjects,
    ) -> Option<BoxFuture<'static, Dialler>> {
        let key = ObjectKey::new(Kind::Namespace, "", NAMESPACE);
        let changes = &objects.changes;
        if let Some((member, _)) = &self.joined {
            let changed = changes.edited.union(&changes.endpoints);
            member
                .addresses
                .send_modify(|addresses| changed.for_each(|key| addresses.update(objects, key)));
        }
        let namespace = objects.get(changes.edited.get(&key)?)?.metadata();
        self.is_announced = namespace.annotation(RUNNING).is_some();
        (self.is_announced && self.joined.is_none()).then(|| self.join_mesh(objects))
    }

    /// Waits until the service mesh has stopped, and then ends the gateway's membership in it. This
    /// method is cancel-safe.
    pub(crate) async fn leave_mesh_when_it_stops(&mut self) {
        let Some((member, _)) = &self.joined else { return std::future::pending().await };
        let mut changes = member.directory.changes();
        // An annotation on the gateway's namespace says that the mesh runs. `kubectl replace` of
        // the namespace removes that annotation for a moment, so also wait until no pod is in the
        // mesh any more.
        while self.is_announced || member.directory.all().iter().any(|pod| pod.is_member) {
            _ = changes.changed().await;
        }
        info!("leaving the mesh");
        self.joined = None;
    }

    fn join_mesh(&mut self, objects: &WatchedObjects) -> BoxFuture<'static, Dialler> {
        info!("joining the mesh; changes of routes are delayed until the list of pods has arrived");
        let certificates = Certificates::new();
        let mut tasks = JoinSet::new();
        let member = MeshDialler {
            certificate: certificates.hold(NAMESPACE, NAME),
            directory: Directory::default(),
            addresses: watch::Sender::new(PodAddressIndex::new(objects)),
        };
        let mut listed = member.directory.changes();
        tasks.spawn(certificates.run(self.client.clone()).boxed());
        tasks.spawn(member.directory.clone().run(self.client.clone()).boxed());
        self.joined = Some((member.clone(), tasks));
        Box::pin(async move {
            while !member.directory.is_synced() {
                _ = listed.changed().await;
            }
            Dialler::new(member)
        })
    }
}

/// Opens the gateway's connections to backends while the gateway is a mesh member.
#[derive(Clone)]
struct MeshDialler {
    certificate: Held,
    directory: Directory,
    addresses: watch::Sender<PodAddressIndex>,
}

impl Dial for MeshDialler {
    fn socket(&self, to: SocketAddr) -> io::Result<TcpSocket> {
        Dialler::PROCESS.socket(to)
    }

    /// If `to` is a cluster IP and any of its endpoints needs mutual TLS, this picks one of the
    /// endpoints. Otherwise, it returns `to` unchanged.
    ///
    /// Normally the kernel picks the endpoint of a cluster IP. But for mutual TLS, the gateway must
    /// know the pod in advance, so that it can verify the pod's identity.
    fn redirect(&self, to: SocketAddr) -> SocketAddr {
        let endpoints = self.addresses.borrow().endpoints_behind(to);
        let is_plain = |endpoint: &SocketAddr| matches!(self.identity(*endpoint), Ok(None));
        if endpoints.iter().all(is_plain) {
            return to;
        }
        endpoints[rand::random_range(0..endpoints.len())]
    }

    fn ready(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let is_of_pod = self.addresses.borrow().is_pod_address(to.ip());
            if is_of_pod {
                self.directory.wait_for(to.ip()).await?;
            }
            if self.directory.get(to.ip()).is_some_and(|pod| pod.is_member) {
                tokio::time::timeout(PATIENCE, self.certificate.issued()).await.map_err(|_| {
                    let cause = self.certificate.error().unwrap_or("no master responds".into());
                    io::Error::other(format!("the gateway has no mesh certificate: {cause}"))
                })?;
            }
            Ok(())
        })
    }

    fn identity(&self, to: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        let gateway_identity = self.certificate.identity();
        match self.directory.get(to.ip()) {
            Some(pod) => Ok(pod.is_member.then(|| gateway_identity.client(&pod.spiffe_id()))),
            None if self.addresses.borrow().is_pod_address(to.ip()) => Err(io::Error::new(
                io::ErrorKind::HostUnreachable,
                format!("no known pod has the address {to}"),
            )),
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests;
