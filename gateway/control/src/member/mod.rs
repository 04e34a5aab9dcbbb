//! Makes the gateway a member of the mesh, so that it uses mutual TLS for backends that are mesh
//! members.
//!
//! The gateway has a mesh certificate and a directory of pods only while the mesh runs. Before any
//! member starts, the controller announces the mesh in an annotation of a namespace that the
//! gateway already watches.
//!
//! Only a pod with the gateway's ServiceAccount gets that certificate, and so only such a pod can
//! reach the members as the gateway.

mod addresses;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use kube::Client;
use skiff_api::gateway::{NAME, NAMESPACE};
use skiff_api::mesh::RUNNING;
use skiff_api::meta;
use skiff_gateway::table::{ClientTls, Dial, Dialler};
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
    /// Whether the gateway's namespace has the annotation that says that the mesh runs.
    is_announced: bool,
    /// The dialler and its background tasks, while the gateway is a member.
    joined: Option<(MeshDialler, JoinSet<()>)>,
}

impl Membership {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, is_announced: false, joined: None }
    }

    /// Applies the changes of `objects`. If the mesh has just started, this joins it and returns a
    /// future for the new dialler, which opens the connections to backends.
    ///
    /// The old routing table must remain in use until that future completes. The new dialler would
    /// reject all pods until it has the list of pods, and the old dialler would send plain text to
    /// new members.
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
        let namespace = objects.get(changes.edited.get(&key)?)?.value();
        self.is_announced = meta::annotation(&namespace, RUNNING).is_some();
        (self.is_announced && self.joined.is_none()).then(|| self.join_mesh(objects))
    }

    /// Waits until the mesh has stopped, and then leaves it. This method is cancel-safe.
    pub(crate) async fn leave_mesh_when_it_stops(&mut self) {
        let Some((member, _)) = &self.joined else { return std::future::pending().await };
        let mut changes = member.directory.changes();
        // Also wait until no pod is a member, because `kubectl replace` of the namespace removes
        // the annotation for a moment.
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

    /// Replaces a cluster IP with one of its endpoints, unless no endpoint needs mutual TLS. If the
    /// kernel picked the endpoint, the gateway would not know which identity to expect.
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
