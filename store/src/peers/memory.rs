//! In-memory fake of the network, for tests. It delivers messages at once.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::mpsc::WeakSender;

use super::Transport;
use crate::members::Members;
use crate::messages::peer::PeerMessage;
use crate::messages::request::Request;

/// A network in memory. All clones share it.
#[derive(Clone, Default)]
pub struct MemoryNetwork(Arc<Mutex<NetworkState>>);

#[derive(Default)]
struct NetworkState {
    members: HashMap<u64, WeakSender<Request>>,
    disconnected: HashSet<u64>,
}

impl std::fmt::Debug for MemoryNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryNetwork").finish_non_exhaustive()
    }
}

impl MemoryNetwork {
    /// Disconnects member `id` from all other members.
    pub fn cut(&self, id: u64) {
        self.0.lock().disconnected.insert(id);
    }

    /// Reconnects all members.
    pub fn heal(&self) {
        self.0.lock().disconnected.clear();
    }

    /// Returns the transport that connects member `id` to this network.
    pub(crate) fn transport_for(&self, id: u64) -> Arc<dyn Transport> {
        Arc::new(MemoryTransport { id, network: self.clone() })
    }
}

struct MemoryTransport {
    id: u64,
    network: MemoryNetwork,
}

impl Transport for MemoryTransport {
    fn start(&self, member: u64, requests: WeakSender<Request>) {
        debug_assert_eq!(member, self.id);
        self.network.0.lock().members.insert(self.id, requests);
    }

    fn send(&self, to: u64, message: PeerMessage) {
        let state = self.network.0.lock();
        let is_connected = |id: u64| !state.disconnected.contains(&id);
        let request_queue_of = |id: u64| state.members.get(&id).and_then(WeakSender::upgrade);
        // Encode and decode the message, as a real network transport would.
        let message = match PeerMessage::decode(&message.encode()) {
            Ok(message) if is_connected(self.id) && is_connected(to) => message,
            Ok(_) => {
                if let Some(sender_queue) = request_queue_of(self.id) {
                    let _ = sender_queue.try_send(Request::Unreachable { id: to });
                }
                return;
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    to,
                    "dropping a message to another member, because it cannot be decoded"
                );
                return;
            }
        };
        if let Some(receiver_queue) = request_queue_of(to) {
            // If the receiver's queue is full, the message is lost, as it could be on a real
            // network.
            let _ = receiver_queue.try_send(Request::Step { from: self.id, message });
        }
    }

    fn update_members(&self, _: &Members) {}
}
