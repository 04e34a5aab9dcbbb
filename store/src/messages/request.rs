//! Requests to the one writer of a store: the driver, or the task that talks to etcd.

use tokio::sync::oneshot;

use super::peer::PeerMessage;
use crate::members::Change;
use crate::types::{Committed, StoreError};
use crate::view::Snapshot;

/// Capacity of the request queue. When it is full, clients and peers wait.
pub(crate) const QUEUE_CAPACITY: usize = 4096;

/// Channel for the answer to a request.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, StoreError>>;

/// Requests of clients and peers to the driver.
pub(crate) enum Request {
    /// An encoded transaction.
    Commit { txn: Vec<u8>, reply: Reply<Committed> },
    /// Requests a snapshot that holds everything acknowledged before.
    Read { reply: Reply<Snapshot> },
    /// A change of members, answered with the member's id.
    Change { change: Change, reply: Reply<u64> },
    /// A message from another member.
    Step { from: u64, message: PeerMessage },
    /// Reports that another member cannot be reached.
    Unreachable { id: u64 },
    /// Transfers the leadership, if this member leads.
    HandOver { begun_tx: oneshot::Sender<bool> },
    /// Replaces all files by new ones, for a new encryption key.
    Rewrite { reply: Reply<()> },
    /// Runs a turn, which collects the result of a checkpoint.
    Wake,
    /// Saves the state and stops the driver.
    Close { reply: Reply<()> },
}
