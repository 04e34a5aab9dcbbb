//! The agent's end of the link. During a roll-out two processes are connected.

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

use super::wire::{Message, ProcessState, Reader, send, send_pod, socket_in};
use crate::{Guarded, Pod, Pods, Scope, ports};

/// Tables that are loaded at once. A new scope concerns all members, and `nft` mostly waits.
const LOADS: usize = 8;
/// Pause between looks at the sockets of a pod that has ended. The kernel gives no notice.
const FLUSH_PAUSE: Duration = Duration::from_millis(50);

/// The members of a node, and the processes that serve them.
pub struct Hub {
    pods_dir: PathBuf,
    scope: Scope,
    pub(crate) state_tx: watch::Sender<State>,
    pub(crate) loads: Semaphore,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) pods: Pods,
    /// The UIDs of those pods whose containers have ended for good.
    ended: BTreeSet<String>,
    /// In the order of their arrival.
    processes: BTreeMap<u64, ProcessState>,
}

impl Hub {
    /// `pods_dir` has a directory for each pod's UID. `scope` has the pod ranges and the
    /// addresses that the agent exempts.
    pub fn new(pods_dir: PathBuf, scope: Scope) -> Arc<Self> {
        let state_tx = watch::Sender::default();
        let loads = Semaphore::new(LOADS);
        Arc::new(Self { pods_dir, scope, state_tx, loads })
    }

    /// Binds the socket in `directory`, which only root may enter, and returns the task that
    /// serves it.
    pub fn listen(
        self: Arc<Self>,
        directory: &Path,
    ) -> io::Result<impl Future<Output = ()> + Send + use<>> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let directory = File::open(directory)?;
        // If the socket of an earlier agent stays, `bind` fails.
        let _ = fs::remove_file(socket_in(&directory));
        Ok(self.accept(UnixListener::bind(socket_in(&directory))?))
    }

    /// Whether this or an earlier agent may have left listeners or rules in the pod.
    pub fn has_touched(&self, uid: &str) -> bool {
        self.marker(uid).exists()
    }

    /// Forgets a pod that has no rules or no sandbox any more.
    pub fn forget(&self, uid: &str) {
        // Most pods have no marker, and a stale one only costs a look at the pod's table.
        let _ = fs::remove_file(self.marker(uid));
        self.withdraw(uid);
    }

    /// Waits until the last bytes of a member's ended containers have left, which may be never.
    /// A program can connect, write and exit before the process has even dialled onward.
    pub async fn flushed(&self, uid: &str) {
        self.wait_while(uid, ports::has_unsent).await;
    }

    /// Waits until slow peers have taken those bytes, for as long as `has_time` holds.
    pub async fn delivered(&self, uid: &str, has_time: impl Fn() -> bool) {
        let Some(pod) = self.state_tx.borrow().pods.get(uid).cloned() else { return };
        let waits = || pod.sockets.namespace.run(async { ports::has_slow_peer() });
        while has_time() && waits().await.unwrap_or(false) {
            tokio::time::sleep(FLUSH_PAUSE.saturating_mul(5)).await;
        }
    }

    /// Tells the processes that a member has ended, and waits until they have closed its
    /// connections, which may be never. Without its network, no peer would learn of their end.
    pub async fn end(&self, uid: &str) {
        self.state_tx.send_if_modified(|state| {
            state.pods.contains_key(uid) && state.ended.insert(uid.to_owned())
        });
        self.wait_while(uid, ports::has_connections).await;
    }

    async fn wait_while(&self, uid: &str, holds: fn() -> io::Result<bool>) {
        let Some(pod) = self.state_tx.borrow().pods.get(uid).cloned() else { return };
        while pod.sockets.namespace.run(async move { holds() }).await.unwrap_or(false) {
            tokio::time::sleep(FLUSH_PAUSE).await;
        }
    }

    pub(crate) fn offer(&self, pod: Pod) -> io::Result<()> {
        let uid = pod.info.uid.clone();
        let has_ended = self.state_tx.borrow().ended.contains(&uid);
        let stands = |known: &Pod| *known == pod || (has_ended && known.sockets == pod.sockets);
        if !self.state_tx.borrow().pods.get(&uid).is_some_and(stands) {
            File::create(self.marker(&uid))?;
            self.state_tx.send_modify(|state| {
                state.ended.remove(&uid);
                state.pods.insert(uid, pod);
            });
        }
        Ok(())
    }

    pub(crate) fn withdraw(&self, uid: &str) {
        self.state_tx.send_if_modified(|state| {
            state.ended.remove(uid);
            state.pods.remove(uid).is_some()
        });
    }

    pub(crate) fn has_process(&self) -> bool {
        !self.state_tx.borrow().processes.is_empty()
    }

    /// The wishes of the newest process that serves the listeners `id`, or why none does.
    pub(crate) fn service(
        &self,
        id: u64,
    ) -> Result<(Scope, BTreeSet<SocketAddr>, Guarded), Option<String>> {
        let state = self.state_tx.borrow();
        let serving = state.processes.values().filter(|one| one.serves(id));
        let Some(ProcessState { report, listed, .. }) = serving.max_by_key(|one| !one.is_retiring)
        else {
            return Err(state
                .processes
                .values()
                .find_map(|one| one.report.failures.get(&id).cloned()));
        };
        let mut scope = report.scope.clone();
        scope.ranges.extend(&self.scope.ranges);
        scope.exempt.extend(&self.scope.exempt);
        Ok((scope, listed.clone(), report.served[&id].clone()))
    }

    pub(crate) fn pod_ranges(&self) -> Vec<IpNet> {
        self.scope.ranges.clone()
    }

    fn marker(&self, uid: &str) -> PathBuf {
        self.pods_dir.join(uid).join("mesh")
    }

    async fn accept(self: Arc<Self>, listener: UnixListener) {
        let mut links = JoinSet::new();
        for number in 0.. {
            match listener.accept().await {
                Ok((stream, _)) => _ = links.spawn(self.clone().serve(stream, number)),
                Err(error) => {
                    warn!(%error, "cannot accept the mesh's process");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
            while links.try_join_next().is_some() {}
        }
    }

    async fn serve(self: Arc<Self>, stream: UnixStream, number: u64) {
        let Err(reason) = self.converse(&stream, number).await;
        info!(%reason, "a process of the mesh has left");
        self.state_tx.send_modify(|state| drop(state.processes.remove(&number)));
    }

    async fn converse(&self, stream: &UnixStream, number: u64) -> io::Result<Infallible> {
        // Take back the listeners of an earlier agent, to which the pods' rules still lead.
        let mut reader = Reader::default();
        let mut held = Pods::new();
        let mut ended = BTreeSet::new();
        while let Message::Put(parcel) = reader.next(stream).await? {
            let has_ended = parcel.has_ended;
            let pod = reader.unpack(parcel)?;
            ended.extend(has_ended.then(|| pod.info.uid.clone()));
            held.insert(pod.info.uid.clone(), pod);
        }
        self.state_tx.send_modify(|state| {
            for (uid, pod) in held.iter().filter(|(uid, _)| self.has_touched(uid)) {
                if !state.pods.contains_key(uid) {
                    state.pods.insert(uid.clone(), pod.clone());
                    state.ended.extend(ended.get(uid).cloned());
                }
            }
        });
        let read = async {
            while let Message::State(process) = reader.next(stream).await? {
                self.state_tx.send_modify(|state| drop(state.processes.insert(number, process)));
            }
            Err(io::ErrorKind::InvalidData.into())
        };
        tokio::select! {
            lost = read => lost,
            lost = self.write(stream, number, held, ended) => lost,
        }
    }

    /// Sends the differences between our pods and those that the process holds.
    async fn write(
        &self,
        stream: &UnixStream,
        number: u64,
        mut held: Pods,
        mut held_ended: BTreeSet<String>,
    ) -> io::Result<Infallible> {
        send(stream, Message::PodRanges(self.scope.ranges.clone())).await?;
        let mut state_rx = self.state_tx.subscribe();
        loop {
            let (desired, ended) = {
                let state = state_rx.borrow_and_update();
                (state.pods.clone(), state.ended.clone())
            };
            for uid in held.keys().filter(|uid| !desired.contains_key(*uid)) {
                send(stream, Message::Remove(uid.clone())).await?;
            }
            for (uid, pod) in &desired {
                if held.get(uid) != Some(pod) || held_ended.contains(uid) != ended.contains(uid) {
                    send_pod(stream, pod, ended.contains(uid)).await?;
                }
            }
            (held, held_ended) = (desired, ended);
            if state_rx.borrow().is_relieved(number) {
                send(stream, Message::Relieved).await?;
            }
            state_rx.changed().await.map_err(io::Error::other)?;
        }
    }
}

impl State {
    /// Whether a process retires, and each of its pods has one that stays.
    fn is_relieved(&self, number: u64) -> bool {
        let has_other = |id| self.processes.values().any(|one| !one.is_retiring && one.serves(id));
        let mut ids = self.pods.values().map(|pod| pod.sockets.id);
        let retiring = self.processes.get(&number).filter(|one| one.is_retiring);
        retiring.is_some_and(|process| ids.all(|id| !process.serves(id) || has_other(id)))
    }
}

impl ProcessState {
    fn serves(&self, id: u64) -> bool {
        self.report.served.contains_key(&id)
    }
}
