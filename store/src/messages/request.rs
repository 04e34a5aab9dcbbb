//! Defines the requests to the store's single writer. That writer is the driver thread, or the task
//! that talks to etcd if the store runs on etcd.

use tokio::sync::oneshot;

use super::peer::PeerMessage;
use crate::members::Change;
use crate::types::{Committed, StoreError};
use crate::view::Snapshot;

/// Capacity of the request queue. When it is full, clients and peers wait.
pub(crate) const QUEUE_CAPACITY: usize = 4096;

/// The channel on which the response to a request is sent.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, StoreError>>;

/// A request from a client or another member to the store's single writer thread or task.
pub(crate) enum Request {
    /// Commits an encoded transaction.
    Commit { txn: Vec<u8>, reply: Reply<Committed> },
    /// Requests a snapshot that includes all writes that were acknowledged before this request.
    Read { reply: Reply<Snapshot> },
    /// Changes the group's members. The response is the id of the affected member.
    Change { change: Change, reply: Reply<u64> },
    /// Delivers a message from another member.
    Step { from: u64, message: PeerMessage },
    /// Reports that another member cannot be reached.
    Unreachable { id: u64 },
    /// Transfers the leadership, if this member is the leader. The response tells whether a
    /// transfer has started.
    HandOver { begun_tx: oneshot::Sender<bool> },
    /// Rewrites all of the member's files, so that they use only the current encryption key.
    Rewrite { reply: Reply<()> },
    /// Wakes the store's writer thread, so that it notices that a background save of the data has
    /// finished.
    Wake,
    /// Closes the store: saves its data, and stops the thread that writes to it.
    Close { reply: Reply<()> },
}
