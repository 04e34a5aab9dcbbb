//! Makes the gateway a member of the mesh: it sends mutual TLS to backends that are members.
//!
//! It has a certificate and a directory of pods only while the mesh runs. The controller announces
//! that on a namespace, which the gateway watches anyway, before any member runs.

mod addresses;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use kube::Client;
use skiff_api::gateway::{NAME, NAMESPACE};
use skiff_api::meta;
use skiff_gateway::table::{ClientTls, Dial, Dialler};
use skiff_mesh_identity::directory::{Directory, PATIENCE};
use skiff_mesh_identity::{Certificates, Held};
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::addresses::Addresses;
use crate::kind::{Key, Kind};
use crate::objects::Objects;

/// Annotation of [`NAMESPACE`] while pods may be members.
const RUNNING: &str = "skiff.dev/mesh-running";

/// The gateway's membership.
pub(crate) struct Membership {
    client: Client,
    joined: Option<(Member, JoinSet<()>)>,
}

impl Membership {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, joined: None }
    }

    /// Follows the changes of `objects`. Returns a new dialler when the mesh starts or ends.
    pub(crate) fn follow(&mut self, objects: &Objects) -> Option<Dialler> {
        let (key, changes) = (Key::new(Kind::Namespace, "", NAMESPACE), &objects.changes);
        if let Some((member, _)) = &self.joined {
            let changed = changes.edited.union(&changes.endpoints);
            member.addresses.send_modify(|all| changed.for_each(|key| all.update(objects, key)));
        }
        let namespace = objects.get(changes.edited.get(&key)?)?.value();
        match (meta::annotation(&namespace, RUNNING), &self.joined) {
            (Some(_), None) => Some(self.join(objects)),
            (Some(_), Some(_)) => None,
            (None, _) => self.joined.take().map(|_| Dialler::default()),
        }
    }

    fn join(&mut self, objects: &Objects) -> Dialler {
        let (certificates, mut tasks) = (Certificates::new(), JoinSet::new());
        let member = Member {
            certificate: certificates.hold(NAMESPACE, NAME),
            directory: Directory::default(),
            addresses: watch::Sender::new(Addresses::new(objects)),
        };
        tasks.spawn(certificates.run(self.client.clone()));
        tasks.spawn(member.directory.clone().run(self.client.clone()));
        self.joined = Some((member.clone(), tasks));
        Dialler::new(member)
    }
}

#[derive(Clone)]
struct Member {
    certificate: Held,
    directory: Directory,
    addresses: watch::Sender<Addresses>,
}

impl Dial for Member {
    fn socket(&self, to: SocketAddr) -> io::Result<TcpSocket> {
        Dialler::PROCESS.socket(to)
    }

    /// The kernel would not tell which endpoint of a Service it has picked, and so which identity.
    fn redirect(&self, to: SocketAddr) -> SocketAddr {
        let is_plain = |at: &SocketAddr| matches!(self.identity(*at), Ok(None));
        let endpoints = self.addresses.borrow().behind(to);
        if endpoints.iter().all(is_plain) {
            return to;
        }
        endpoints[rand::random_range(0..endpoints.len())]
    }

    fn ready(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let is_of_pod = self.addresses.borrow().is_of_pod(to.ip());
            if is_of_pod && self.directory.wait_for(to.ip()).await?.is_member {
                tokio::time::timeout(PATIENCE, self.certificate.issued()).await.map_err(|_| {
                    let cause = self.certificate.error().unwrap_or("no master answers".into());
                    io::Error::other(format!("the gateway has no mesh certificate: {cause}"))
                })?;
            }
            Ok(())
        })
    }

    fn identity(&self, to: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        let own = self.certificate.identity();
        match self.directory.get(to.ip()) {
            Some(pod) => Ok(pod.is_member.then(|| own.client(&pod.spiffe_id()))),
            None if self.addresses.borrow().is_of_pod(to.ip()) => {
                Err(io::Error::new(io::ErrorKind::HostUnreachable, format!("no pod is at {to}")))
            }
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_client::Change;

    use super::*;
    use crate::tests::Cluster;

    #[tokio::test(start_paused = true)]
    async fn no_member_and_no_unknown_pod_gets_plain_text() {
        let Cluster { mut objects, .. } = Cluster::new();
        let mut put =
            |kind, yaml| objects.apply(kind, Change::Put(skiff_yaml::read(yaml).unwrap()));
        put(Kind::Node, "spec: {podCIDRs: [10.244.0.0/24]}");
        put(
            Kind::Service,
            "{metadata: {name: s}, spec: {clusterIPs: [10.96.0.7], ports: [{port: 80}]}}",
        );
        put(
            Kind::EndpointSlice,
            "{metadata: {labels: {kubernetes.io/service-name: s}},
              ports: [{port: 8080}], endpoints: [{addresses: [10.244.0.2]}]}",
        );
        let silent = tower::service_fn(|_| {
            std::future::pending::<io::Result<http::Response<kube::client::Body>>>()
        });
        let mut membership = Membership::new(Client::new(silent, "default"));
        let mut announce = |annotations| {
            let namespace = json!({"metadata": {"name": NAMESPACE, "annotations": annotations}});
            objects.apply(Kind::Namespace, Change::Put(namespace));
            membership.follow(&objects);
            membership.joined.as_ref().map(|(member, _)| member.clone())
        };
        assert!(announce(json!({})).is_none());
        let member = announce(json!({RUNNING: "true"})).unwrap();

        let [pod, service, outside] =
            ["10.244.0.2:8080", "10.96.0.7:80", "192.0.2.9:80"].map(|it| it.parse().unwrap());
        assert!(member.ready(pod).await.is_err() && member.identity(pod).is_err());
        assert!(member.ready(outside).await.is_ok() && member.identity(outside).unwrap().is_none());
        member.directory.apply(Change::Listed([].into()));
        for (status, is_member, dialled) in [("False", false, service), ("True", true, pod)] {
            let conditions = json!([{"type": skiff_api::mesh::CONDITION, "status": status}]);
            member.directory.apply(Change::Put(json!({
                "spec": {"serviceAccountName": "web"},
                "status": {"podIPs": [{"ip": "10.244.0.2"}], "conditions": conditions},
            })));
            assert_eq!(member.identity(pod).unwrap().is_some(), is_member);
            assert_eq!(member.ready(pod).await.is_err(), is_member, "no certificate has come");
            assert_eq!(member.redirect(service), dialled);
        }
        assert!(announce(json!({})).is_none());
    }
}
