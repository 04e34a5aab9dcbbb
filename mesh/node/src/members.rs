//! Starts and stops serving the pods that the agent sends to the mesh proxy.
//!
//! The proxy serves a pod's listeners only after it has the pod's certificate and the policies. It
//! then reports the pod as served, and only then does the agent load the pod's nftables rules. So
//! no connection is captured before the proxy is ready for it.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use skiff_gateway_dataplane::server::{Hop, Proxy, Serving, Side};
use skiff_gateway_dataplane::table::Dialler;
use skiff_mesh_capture::{Listener, Pod, Pods, Report, Role, Sockets};
use skiff_mesh_identity::Held;
use tokio::sync::watch;
use tracing::info;

use crate::cluster::Cluster;
use crate::inbound::InboundConnectionHandler;
use crate::outbound::{OutboundConnectionHandler, PodDialler};
use crate::pod::LocalPod;
use crate::telemetry::Side::{Destination, Source};

/// The delay before the proxy tries again to serve a pod that it could not serve.
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct Members {
    cluster: Arc<Cluster>,
    proxy: Arc<Proxy>,
    /// The mesh pods on this node, by `Sockets::id`. This proxy accepts their connections, or is
    /// about to accept them.
    members: BTreeMap<u64, LocalMeshMember>,
    /// The pods on this node that are in the mesh or still have open connections through this
    /// proxy, by UID. A connection can stay open after its pod has left the mesh. If the pod joins
    /// again, its access rules must apply to that connection too.
    pods: BTreeMap<String, Weak<LocalPod>>,
    recheck_tx: watch::Sender<()>,
    is_accepting: bool,
}

struct LocalMeshMember {
    pod: Arc<LocalPod>,
    sockets: Arc<Sockets>,
    certificate: Held,
    /// Whether the pod's certificate had been issued when `Members::update` last ran. If the
    /// certificate arrives later, this field stays `false`. That tells `wait_for_retry` that
    /// another update is needed.
    is_issued: bool,
    serving: Vec<Serving>,
    /// Opens the pod's pooled connections to other servers. It is `None` until the proxy starts to
    /// accept the pod's connections.
    dialler: Option<Dialler>,
}

impl Members {
    pub(crate) fn new(cluster: Arc<Cluster>, proxy: Arc<Proxy>) -> Self {
        Self {
            cluster,
            proxy,
            members: BTreeMap::new(),
            pods: BTreeMap::new(),
            recheck_tx: watch::Sender::default(),
            is_accepting: true,
        }
    }

    /// Makes this proxy's list of mesh pods match the list `desired` from the agent. `ended`
    /// contains the `Sockets::id` of each listed pod that has terminated.
    ///
    /// If a pod is no longer in the list, its open connections may still finish.
    pub(crate) fn update(&mut self, desired: Pods, ended: &[u64]) {
        let withdrawn = self.pods.iter().filter(|(uid, _)| !desired.contains_key(*uid));
        for pod in withdrawn.filter_map(|(_, pod)| pod.upgrade()) {
            if pod.mark_no_longer_served(&self.cluster.directory) {
                self.recheck_open_connections();
            }
        }
        let mut observed = std::mem::take(&mut self.members);
        for (uid, Pod { info, sockets }) in desired {
            let has_ended = ended.contains(&sockets.id);
            let known = self.pods.get(&uid).and_then(Weak::upgrade);
            let pod = known.clone().unwrap_or_default();
            if pod.update(&info, has_ended) && known.is_some() {
                self.recheck_open_connections();
            }
            if let Some(dialler) =
                observed.get(&sockets.id).and_then(|member| member.dialler.as_ref())
                && has_ended
            {
                self.proxy.forget(dialler);
            }
            self.pods.insert(uid, Arc::downgrade(&pod));
            if self.is_accepting {
                let mut member = observed.remove(&sockets.id).unwrap_or_else(|| {
                    let certificate =
                        self.cluster.certificates.hold(&info.namespace, &info.account);
                    LocalMeshMember {
                        pod,
                        sockets,
                        certificate,
                        is_issued: false,
                        serving: Vec::new(),
                        dialler: None,
                    }
                });
                member.is_issued = member.certificate.is_issued();
                self.members.insert(member.sockets.id, member);
            }
        }
        self.pods.retain(|_, pod| pod.strong_count() > 0);
    }

    /// Starts to accept and forward the connections of each pod whose certificate has been issued.
    /// Returns a report for the agent. It lists the served pods, and says why the other pods cannot
    /// be served.
    pub(crate) fn ensure_pods_served(&mut self) -> Report {
        let mut report = Report::default();
        let Ok(table) = self.cluster.routing_table() else { return report };
        for (id, member) in &mut self.members {
            if !member.is_issued {
                if let Some(error) = member.certificate.error() {
                    report.failures.insert(*id, format!("no certificate: {error}"));
                }
            } else if let Err(error) =
                member.ensure_serving(&self.cluster, &self.proxy, &self.recheck_tx)
            {
                report.failures.insert(*id, format!("cannot accept connections: {error}"));
            } else {
                report.served.insert(*id, member.pod.ports_with_access_rules(&table));
            }
        }
        report
    }

    /// Waits until the proxy should try again to serve the pods whose connections it does not
    /// accept yet. The wait ends when a missing certificate arrives, or when the retry delay has
    /// passed.
    pub(crate) async fn wait_for_retry(&self) {
        let waiting = self.members.values().filter(|member| !member.is_issued);
        let mut issued =
            FuturesUnordered::from_iter(waiting.map(|member| member.certificate.issued()));
        let has_unserved = self.members.values().any(|member| member.serving.is_empty());
        tokio::select! {
            Some(()) = issued.next() => {}
            () = tokio::time::sleep(RETRY_DELAY), if has_unserved => {}
            else => std::future::pending().await,
        }
    }

    /// Makes all open connections look up their routes and access rules again.
    pub(crate) fn recheck_open_connections(&self) {
        self.recheck_tx.send_replace(());
    }

    /// Stops accepting connections, so that other mesh proxies on the node receive all new
    /// connections.
    pub(crate) fn stop_accepting(&mut self) {
        self.is_accepting = false;
        self.members.clear();
    }
}

impl LocalMeshMember {
    /// Starts accepting connections on the pod's listeners. Does nothing if they are already being
    /// served.
    fn ensure_serving(
        &mut self,
        cluster: &Arc<Cluster>,
        proxy: &Proxy,
        recheck_tx: &watch::Sender<()>,
    ) -> io::Result<()> {
        if !self.serving.is_empty() {
            return Ok(());
        }
        let (outbound, inbound) = self.create_connection_handlers(cluster);
        let serve = |Listener { role, socket }: &Listener| {
            let (side, hop) = match role {
                Role::Outbound => (Side::Outbound, &outbound),
                Role::Mesh => (Side::Inbound { expects_mesh: true }, &inbound),
                Role::Plain => (Side::Inbound { expects_mesh: false }, &inbound),
            };
            proxy.serve(socket.try_clone()?, side, hop.clone(), recheck_tx.subscribe())
        };
        self.serving = self.sockets.listeners.iter().map(serve).collect::<io::Result<_>>()?;
        let pod = self.pod.workload();
        info!(
            namespace = pod.namespace,
            pod = pod.name,
            account = pod.account,
            "started serving the pod's connections"
        );
        Ok(())
    }

    /// Creates the two handlers for the pod's connections. The first handles outgoing connections,
    /// and the second handles incoming connections.
    fn create_connection_handlers(
        &mut self,
        cluster: &Arc<Cluster>,
    ) -> (Arc<dyn Hop>, Arc<dyn Hop>) {
        let dialler = Dialler::new(PodDialler {
            cluster: cluster.clone(),
            namespace: self.sockets.namespace.clone(),
            pod: self.pod.clone(),
            certificate: self.certificate.clone(),
            tls_cache: Default::default(),
        });
        self.dialler = Some(dialler.clone());
        let pod = self.pod.workload();
        let observer = |side| cluster.telemetry.observer(&pod.namespace, &pod.name, side);
        let inbound = InboundConnectionHandler {
            observer: observer(Destination),
            cluster: cluster.clone(),
            pod: self.pod.clone(),
            namespace: self.sockets.namespace.clone(),
            tls: self.certificate.identity().server(),
            outbound_dialler: dialler.clone(),
        };
        let outbound = OutboundConnectionHandler {
            observer: observer(Source),
            cluster: cluster.clone(),
            pod: self.pod.clone(),
            dialler,
        };
        (Arc::new(outbound), Arc::new(inbound))
    }
}
