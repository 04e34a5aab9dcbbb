//! The mesh proxy's end of the Unix socket to the agent.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tracing::warn;

use super::wire::{Message, MessageReader, ProcessState, send_message, send_pod, socket_path_in};
use crate::{Pod, Pods, Report};

/// The delay between attempts to connect to the agent while the agent is down.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The mesh proxy's connection to the agent of its node.
#[derive(Clone, Default)]
pub struct Link {
    pods_tx: watch::Sender<Pods>,
    /// The IDs of the listening sockets of terminated pods. This set is updated before the list of
    /// pods. So it is already current when a subscriber of that list wakes up.
    ended_tx: watch::Sender<BTreeSet<u64>>,
    pod_ranges_tx: watch::Sender<Vec<IpNet>>,
    state_tx: watch::Sender<ProcessState>,
    relieved_tx: watch::Sender<bool>,
}

impl Link {
    /// Creates the mesh proxy's connection to the agent. Returns a handle to the connection, and a
    /// task that connects and reconnects.
    ///
    /// The task must run as long as the proxy forwards any connection. If no proxy is connected,
    /// the agent removes the mesh's nftables tables from pods that have left the mesh. That would
    /// break those pods' open connections through the proxy.
    pub fn open(directory: &Path) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let link = Self::default();
        (link.clone(), link.keep_connected(directory.to_owned()))
    }

    /// Subscribes to the pods that the proxy should serve. The list is kept while the agent is
    /// down.
    pub fn pods(&self) -> watch::Receiver<Pods> {
        self.pods_tx.subscribe()
    }

    /// Whether the pod's containers have terminated and will not restart. If so, the pod's
    /// connections must be closed. The receivers of [`Self::pods`] are notified when a pod
    /// terminates.
    pub fn has_ended(&self, pod: &Pod) -> bool {
        self.ended_tx.borrow().contains(&pod.sockets.id)
    }

    /// The cluster's pod address ranges. The agent sends them before it sends the first pod.
    pub fn pod_ranges(&self) -> Vec<IpNet> {
        self.pod_ranges_tx.borrow().clone()
    }

    /// Sends a report to the agent, which replaces the previous report. `listed` has all addresses
    /// and ports of Services. The agent's rules refuse a connection to a Service's address if
    /// `listed` does not have its port.
    pub fn report(&self, report: Report, listed: BTreeSet<SocketAddr>) {
        self.state_tx.send_if_modified(|state| {
            let has_changed = *state.report != report || state.listed != listed;
            state.report = Arc::new(report);
            state.listed = listed;
            has_changed
        });
    }

    /// Tells the agent that this proxy is shutting down. Then waits until no pod depends on this
    /// proxy for new connections.
    pub async fn retire(&self) {
        self.state_tx.send_modify(|state| state.is_retiring = true);
        if !self.pods_tx.borrow().is_empty() {
            // `wait_for` cannot fail, because `self` owns the channel's sender.
            let _ = self.relieved_tx.subscribe().wait_for(|is_relieved| *is_relieved).await;
        }
    }

    async fn keep_connected(self, directory: PathBuf) {
        let mut last_error_kind = None;
        loop {
            let Err(error) = self.exchange_messages(&directory).await;
            if last_error_kind.replace(error.kind()) != Some(error.kind()) {
                warn!(
                    %error,
                    "the mesh proxy has no connection to the agent; it keeps serving the pods \
                     that it already knows"
                );
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn exchange_messages(&self, directory: &Path) -> io::Result<Infallible> {
        let directory = File::open(directory)?;
        let stream = UnixStream::connect(socket_path_in(&directory)).await?;
        let known_pods = self.pods_tx.borrow().clone();
        for pod in known_pods.into_values() {
            send_pod(&stream, &pod, self.has_ended(&pod)).await?;
        }
        send_message(&stream, Message::Hello).await?;
        tokio::select! {
            result = self.send_state_changes(&stream) => result,
            result = self.receive_messages(&stream) => result,
        }
    }

    async fn send_state_changes(&self, stream: &UnixStream) -> io::Result<Infallible> {
        let mut state_rx = self.state_tx.subscribe();
        loop {
            let state = state_rx.borrow_and_update().clone();
            send_message(stream, Message::State(state)).await?;
            state_rx.changed().await.map_err(io::Error::other)?;
        }
    }

    async fn receive_messages(&self, stream: &UnixStream) -> io::Result<Infallible> {
        let mut reader = MessageReader::default();
        loop {
            match reader.next_message(stream).await? {
                Message::Put(pod_message) => {
                    self.add_or_update_pod(pod_message.has_ended, reader.assemble_pod(pod_message)?)
                }
                Message::Remove(uid) => self.pods_tx.send_modify(|pods| drop(pods.remove(&uid))),
                Message::PodRanges(ranges) => _ = self.pod_ranges_tx.send_replace(ranges),
                Message::Relieved => _ = self.relieved_tx.send_replace(true),
                Message::Hello | Message::State(_) => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    fn add_or_update_pod(&self, has_ended: bool, pod: Pod) {
        let known_ids =
            self.pods_tx.borrow().values().map(|known| known.sockets.id).collect::<Vec<_>>();
        self.ended_tx.send_modify(|ended| {
            ended.retain(|id| *id != pod.sockets.id && known_ids.contains(id));
            ended.extend(has_ended.then_some(pod.sockets.id));
        });
        self.pods_tx.send_modify(|pods| match pods.get_mut(&pod.info.uid) {
            Some(known) if known.sockets == pod.sockets => known.info = pod.info,
            _ => _ = pods.insert(pod.info.uid.clone(), pod),
        });
    }
}
