//! The agent's end of the Unix socket to the mesh proxies.
//!
//! Usually one proxy is connected. During a rollout, the old and the new proxy are both connected.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::wire::{Message, MessageReader, ProcessState, send_message, send_pod, socket_path_in};
use crate::{Guarded, Pod, Pods, Scope, ports};

/// The maximum number of pods whose mesh rules are loaded at the same time. One change can affect
/// every pod in the mesh. Loading in parallel then helps, because `nft` spends most of its time
/// waiting.
const MAX_CONCURRENT_LOADS: usize = 8;
/// How often the agent checks whether a terminated pod's sockets have sent all their data. Polling
/// is needed because the kernel sends no notification about this.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The agent's record of the node's mesh members, and of the mesh proxies that serve them.
pub struct Hub {
    pods_dir: PathBuf,
    scope: Scope,
    pub(crate) state_tx: watch::Sender<MeshPodsAndProxies>,
    pub(crate) load_permits: Semaphore,
}

#[derive(Default)]
pub(crate) struct MeshPodsAndProxies {
    pub(crate) pods: Pods,
    /// The UIDs of the pods whose containers have terminated and will not restart.
    ended_uids: BTreeSet<String>,
    /// The latest state of each connected mesh proxy. The key numbers the proxies in the order in
    /// which they connected.
    proxies: BTreeMap<u64, ProcessState>,
}

impl Hub {
    /// Creates the agent's record of mesh pods and mesh proxies.
    ///
    /// `pods_dir` contains one directory for each pod, named after the pod's UID. `scope` contains
    /// the cluster's pod address ranges, and the addresses whose connections are never redirected
    /// to a mesh proxy.
    pub fn new(pods_dir: PathBuf, scope: Scope) -> Arc<Self> {
        let state_tx = watch::Sender::default();
        let load_permits = Semaphore::new(MAX_CONCURRENT_LOADS);
        Arc::new(Self { pods_dir, scope, state_tx, load_permits })
    }

    /// Binds the Unix socket in `directory`, which only root may enter. Returns the task that
    /// accepts mesh proxies on this socket.
    pub fn listen(
        self: Arc<Self>,
        directory: &Path,
    ) -> io::Result<impl Future<Output = ()> + Send + use<>> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let directory = File::open(directory)?;
        // Remove the socket file of an earlier agent, because `bind` fails if the file exists.
        let _ = fs::remove_file(socket_path_in(&directory));
        Ok(self.accept_proxies(UnixListener::bind(socket_path_in(&directory))?))
    }

    /// Whether this agent or an earlier agent may have left mesh listeners or rules in the pod.
    pub fn has_touched(&self, uid: &str) -> bool {
        self.mesh_setup_marker_path(uid).exists()
    }

    /// Forgets a pod whose mesh rules or whose sandbox no longer exist.
    pub fn forget(&self, uid: &str) {
        // Delete the file which records that the pod may contain mesh rules. Ignore errors, because
        // most pods have no such file. A leftover file only causes one needless check of the pod's
        // nftables table.
        let _ = fs::remove_file(self.mesh_setup_marker_path(uid));
        self.withdraw_pod_from_proxies(uid);
    }

    /// Waits until a mesh pod with terminated containers has sent all data that those containers
    /// wrote. This may never happen, so the caller needs a timeout.
    ///
    /// The wait is needed because an application can connect, write and exit before the mesh proxy
    /// has even connected to the destination.
    pub async fn flushed(&self, uid: &str) {
        self.wait_while_true_in_pod_namespace(uid, ports::has_unsent_bytes).await;
    }

    /// A terminated pod in the mesh may still have data to send to a receiver that reads slowly.
    /// Waits until that data has been received, or until `has_time` returns false.
    pub async fn delivered(&self, uid: &str, has_time: impl Fn() -> bool) {
        let Some(pod) = self.state_tx.borrow().pods.get(uid).cloned() else { return };
        let has_slow_peer =
            || pod.sockets.namespace.run_in_network_namespace(async { ports::has_slow_peer() });
        while has_time() && has_slow_peer().await.unwrap_or(false) {
            tokio::time::sleep(FLUSH_POLL_INTERVAL.saturating_mul(5)).await;
        }
    }

    /// Tells the mesh proxies that a member has terminated, and waits until they have closed its
    /// connections. This may never happen, so the caller needs a timeout.
    ///
    /// The connections must close before the pod's network is removed, because afterwards no peer
    /// could learn that they have closed.
    pub async fn end(&self, uid: &str) {
        self.state_tx.send_if_modified(|state| {
            state.pods.contains_key(uid) && state.ended_uids.insert(uid.to_owned())
        });
        self.wait_while_true_in_pod_namespace(uid, ports::has_open_connections).await;
    }

    async fn wait_while_true_in_pod_namespace(
        &self,
        uid: &str,
        condition: fn() -> io::Result<bool>,
    ) {
        let Some(pod) = self.state_tx.borrow().pods.get(uid).cloned() else { return };
        while pod
            .sockets
            .namespace
            .run_in_network_namespace(async move { condition() })
            .await
            .unwrap_or(false)
        {
            tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
        }
    }

    /// Adds or updates a pod that the mesh proxies should serve. An update of a terminated pod is
    /// ignored, unless it comes with different listening sockets than before.
    pub(crate) fn offer_to_proxies(&self, pod: Pod) -> io::Result<()> {
        let uid = pod.info.uid.clone();
        let has_ended = self.state_tx.borrow().ended_uids.contains(&uid);
        let is_unchanged =
            |known: &Pod| *known == pod || (has_ended && known.sockets == pod.sockets);
        if !self.state_tx.borrow().pods.get(&uid).is_some_and(is_unchanged) {
            File::create(self.mesh_setup_marker_path(&uid))?;
            self.state_tx.send_modify(|state| {
                state.ended_uids.remove(&uid);
                state.pods.insert(uid, pod);
            });
        }
        Ok(())
    }

    pub(crate) fn withdraw_pod_from_proxies(&self, uid: &str) {
        self.state_tx.send_if_modified(|state| {
            state.ended_uids.remove(uid);
            state.pods.remove(uid).is_some()
        });
    }

    pub(crate) fn has_proxy(&self) -> bool {
        !self.state_tx.borrow().proxies.is_empty()
    }

    /// Returns the data for a pod's mesh nftables rules. `id` identifies the pod's listening
    /// sockets. There are three values. The first has the destinations that are redirected to the
    /// proxy. The second has the addresses and ports of Services. The third has the pod's ports
    /// that access rules restrict.
    ///
    /// The settings come from the newest mesh proxy that serves the pod. A proxy that is not
    /// shutting down is preferred. If no proxy serves the pod, the error contains the reason that a
    /// proxy has reported, if any.
    pub(crate) fn redirect_settings_for_pod(
        &self,
        id: u64,
    ) -> Result<(Scope, BTreeSet<SocketAddr>, Guarded), Option<String>> {
        let state = self.state_tx.borrow();
        let serving = state.proxies.values().filter(|proxy| proxy.serves_pod(id));
        let preferred = serving.max_by_key(|proxy| !proxy.is_retiring);
        let Some(ProcessState { report, listed, .. }) = preferred else {
            let reason = state.proxies.values().find_map(|proxy| proxy.report.failures.get(&id));
            return Err(reason.cloned());
        };
        let mut scope = report.scope.clone();
        scope.ranges.extend(&self.scope.ranges);
        scope.exempt.extend(&self.scope.exempt);
        Ok((scope, listed.clone(), report.served[&id].clone()))
    }

    pub(crate) fn pod_ranges(&self) -> Vec<IpNet> {
        self.scope.ranges.clone()
    }

    /// The path of the marker file, which records that the pod may contain mesh listeners or rules.
    fn mesh_setup_marker_path(&self, uid: &str) -> PathBuf {
        self.pods_dir.join(uid).join("mesh")
    }

    async fn accept_proxies(self: Arc<Self>, listener: UnixListener) {
        let mut links = JoinSet::new();
        for proxy_id in 0..=u64::MAX {
            match listener.accept().await {
                Ok((stream, _)) => _ = links.spawn(self.clone().serve_proxy(stream, proxy_id)),
                Err(error) => {
                    warn!(%error, "cannot accept a connection from the mesh proxy");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
            while links.try_join_next().is_some() {}
        }
    }

    async fn serve_proxy(self: Arc<Self>, stream: UnixStream, proxy_id: u64) {
        let Err(reason) = self.exchange_messages(&stream, proxy_id).await;
        info!(%reason, "a mesh proxy has disconnected from the agent");
        self.state_tx.send_modify(|state| drop(state.proxies.remove(&proxy_id)));
    }

    async fn exchange_messages(
        &self,
        stream: &UnixStream,
        proxy_id: u64,
    ) -> io::Result<Infallible> {
        // When a proxy connects, it first sends all pods that it already serves, with their
        // listening sockets. After an agent restart, the agent must reuse these sockets, because
        // the pods' nftables rules still redirect to them.
        let mut reader = MessageReader::default();
        let mut proxy_pods = Pods::new();
        let mut proxy_ended_uids = BTreeSet::new();
        while let Message::Put(pod_message) = reader.next_message(stream).await? {
            let has_ended = pod_message.has_ended;
            let pod = reader.assemble_pod(pod_message)?;
            proxy_ended_uids.extend(has_ended.then(|| pod.info.uid.clone()));
            proxy_pods.insert(pod.info.uid.clone(), pod);
        }
        self.state_tx.send_modify(|state| {
            for (uid, pod) in proxy_pods.iter().filter(|(uid, _)| self.has_touched(uid)) {
                if !state.pods.contains_key(uid) {
                    state.pods.insert(uid.clone(), pod.clone());
                    state.ended_uids.extend(proxy_ended_uids.get(uid).cloned());
                }
            }
        });
        let receive_states = async {
            while let Message::State(proxy_state) = reader.next_message(stream).await? {
                self.state_tx
                    .send_modify(|state| drop(state.proxies.insert(proxy_id, proxy_state)));
            }
            Err(io::ErrorKind::InvalidData.into())
        };
        let send_changes = self.send_pod_changes(stream, proxy_id, proxy_pods, proxy_ended_uids);
        tokio::select! {
            result = receive_states => result,
            result = send_changes => result,
        }
    }

    /// Keeps a mesh proxy up to date, by sending it each difference between the agent's pods and
    /// the proxy's pods.
    async fn send_pod_changes(
        &self,
        stream: &UnixStream,
        proxy_id: u64,
        mut proxy_pods: Pods,
        mut proxy_ended_uids: BTreeSet<String>,
    ) -> io::Result<Infallible> {
        send_message(stream, Message::PodRanges(self.scope.ranges.clone())).await?;
        let mut state_rx = self.state_tx.subscribe();
        loop {
            let (desired, ended) = {
                let state = state_rx.borrow_and_update();
                (state.pods.clone(), state.ended_uids.clone())
            };
            for uid in proxy_pods.keys().filter(|uid| !desired.contains_key(*uid)) {
                send_message(stream, Message::Remove(uid.clone())).await?;
            }
            for (uid, pod) in &desired {
                if proxy_pods.get(uid) != Some(pod)
                    || proxy_ended_uids.contains(uid) != ended.contains(uid)
                {
                    send_pod(stream, pod, ended.contains(uid)).await?;
                }
            }
            proxy_pods = desired;
            proxy_ended_uids = ended;
            if state_rx.borrow().may_stop_accepting(proxy_id) {
                send_message(stream, Message::Relieved).await?;
            }
            state_rx.changed().await.map_err(io::Error::other)?;
        }
    }
}

impl MeshPodsAndProxies {
    /// Whether this proxy is shutting down and may stop accepting connections. It may stop once
    /// each of its pods has another proxy that is not shutting down.
    fn may_stop_accepting(&self, proxy_id: u64) -> bool {
        let Some(proxy) = self.proxies.get(&proxy_id) else { return false };
        let has_successor =
            |id| self.proxies.values().any(|other| !other.is_retiring && other.serves_pod(id));
        let mut ids = self.pods.values().map(|pod| pod.sockets.id);
        proxy.is_retiring && ids.all(|id| !proxy.serves_pod(id) || has_successor(id))
    }
}

impl ProcessState {
    fn serves_pod(&self, id: u64) -> bool {
        self.report.served.contains_key(&id)
    }
}
