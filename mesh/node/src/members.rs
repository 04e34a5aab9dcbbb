//! Serves the pods that the agent offers.
//!
//! A pod's listeners are served only once its certificate and the policies are there. The agent
//! loads the pod's rules after that report, so no connection meets a half-ready hop.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use skiff_gateway::server::{Hop, Proxy, Serving, Side};
use skiff_gateway::table::Dialler;
use skiff_mesh_capture::{Listener, Pod, Pods, Report, Role, Sockets};
use skiff_mesh_identity::Held;
use skiff_mesh_telemetry::Side::{Destination, Source};
use tokio::sync::watch;
use tracing::info;

use crate::cluster::Cluster;
use crate::inbound::InboundHop;
use crate::outbound::{OutboundHop, PodDialler};
use crate::pod::LocalPod;

/// Pause before another look at a pod that cannot be served.
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct Members {
    cluster: Arc<Cluster>,
    proxy: Arc<Proxy>,
    /// By the id of their sockets.
    members: BTreeMap<u64, Member>,
    /// By uid. Connections outlast a membership, and the guards of the next one must reach them.
    pods: BTreeMap<String, Weak<LocalPod>>,
    recheck_tx: watch::Sender<()>,
    is_accepting: bool,
}

struct Member {
    pod: Arc<LocalPod>,
    sockets: Arc<Sockets>,
    certificate: Held,
    /// As of the last update, so that `retry` cannot miss a certificate.
    is_issued: bool,
    serving: Vec<Serving>,
    /// The origin of its pooled connections, once it is served.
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

    /// Takes the agent's list, and the sockets' ids of its pods that have ended.
    /// The open connections of a pod that it lacks may finish.
    pub(crate) fn update(&mut self, desired: Pods, ended: &[u64]) {
        let withdrawn = self.pods.iter().filter(|(uid, _)| !desired.contains_key(*uid));
        for pod in withdrawn.filter_map(|(_, pod)| pod.upgrade()) {
            if pod.mark_withdrawn(&self.cluster.directory) {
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
                    Member {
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

    /// Serves every pod that can be served, and returns the outcome for each.
    pub(crate) fn ensure_served(&mut self) -> Report {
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
                report.served.insert(*id, member.pod.restricted_ports(&table));
            }
        }
        report
    }

    /// Waits until another pass may serve more pods, or report a newer reason.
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

    /// Makes open connections look up their routes and guards again.
    pub(crate) fn recheck_open_connections(&self) {
        self.recheck_tx.send_replace(());
    }

    /// Leaves all further connections to other processes.
    pub(crate) fn stop_accepting(&mut self) {
        self.is_accepting = false;
        self.members.clear();
    }
}

impl Member {
    /// Safe to repeat.
    fn ensure_serving(
        &mut self,
        cluster: &Arc<Cluster>,
        proxy: &Proxy,
        recheck_tx: &watch::Sender<()>,
    ) -> io::Result<()> {
        if !self.serving.is_empty() {
            return Ok(());
        }
        let (outbound, inbound) = self.create_hops(cluster);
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
        info!(namespace = pod.namespace, pod = pod.name, account = pod.account, "serving");
        Ok(())
    }

    fn create_hops(&mut self, cluster: &Arc<Cluster>) -> (Arc<dyn Hop>, Arc<dyn Hop>) {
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
        let inbound = InboundHop {
            observer: observer(Destination),
            cluster: cluster.clone(),
            pod: self.pod.clone(),
            namespace: self.sockets.namespace.clone(),
            tls: self.certificate.identity().server(),
            outbound_dialler: dialler.clone(),
        };
        let outbound = OutboundHop {
            observer: observer(Source),
            cluster: cluster.clone(),
            pod: self.pod.clone(),
            dialler,
        };
        (Arc::new(outbound), Arc::new(inbound))
    }
}
