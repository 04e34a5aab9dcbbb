//! Options of a store on disk.

use std::path::PathBuf;
use std::time::Duration;

use crate::checkpointer;
use crate::peers::stream::PeerConfig;

/// Options for opening a store.
#[derive(Clone)]
pub struct StoreConfig {
    /// Data directory, used by this store only. Created if missing.
    pub dir: PathBuf,
    /// Key for values marked `encrypted`. A directory opens only with its
    /// original key, or that of the last [`Store::reencrypt`](crate::Store::reencrypt).
    pub encryption_key: [u8; 32],
    /// Time for which watches can resume. Default: five minutes.
    pub history_window: Duration,
    /// Memory for replaced values in the history window; above it the window
    /// becomes shorter. Default: 64 MiB. At high write rates the window is
    /// full, and the store then takes more memory than etcd with fewer writes
    /// in its history. With a smaller window watches could not resume after a
    /// pause.
    pub history_bytes: usize,
    /// Maximum size of a transaction, keys and values together. Default: 4 MiB.
    pub max_txn_bytes: usize,
    /// Time-out of commits and linearizable reads. Default: 10 s, and more on slow disks and links.
    pub request_timeout: Duration,
    /// Bytes of log after which a snapshot is written; more if the state itself
    /// is larger. Default: 8 MiB.
    pub snapshot_log_bytes: u64,
    /// Bytes of log that members keep before their snapshot. Members that are
    /// further behind need the snapshot to catch up. Default: 8 MiB.
    pub kept_log_bytes: u64,
    /// Addresses and TLS settings of this member and its peers. Default: no
    /// peers.
    pub peers: Option<PeerConfig>,
    /// Id that a group has assigned to this member. A new directory then joins
    /// that group instead of starting one. Ignored for existing directories.
    pub joined_as: Option<u64>,
    /// Recovers from a permanently lost quorum: this member becomes a new group
    /// of one with its state. Writes that it has not received are lost, and the
    /// other members must never be started again. Default: false.
    pub force_new_group: bool,
}

impl StoreConfig {
    /// Default options for a store in `dir`.
    pub fn new(dir: impl Into<PathBuf>, encryption_key: [u8; 32]) -> Self {
        Self {
            dir: dir.into(),
            encryption_key,
            history_window: Duration::from_secs(300),
            history_bytes: 64 << 20,
            max_txn_bytes: 4 << 20,
            request_timeout: Duration::from_secs(10),
            snapshot_log_bytes: 8 << 20,
            kept_log_bytes: 8 << 20,
            peers: None,
            joined_as: None,
            force_new_group: false,
        }
    }

    /// Maximum size of the directory while live keys and values take
    /// `state_bytes`, however often they are written.
    pub fn disk_bound(&self, state_bytes: u64) -> u64 {
        checkpointer::max_disk_bytes(state_bytes, self.snapshot_log_bytes, self.kept_log_bytes)
    }
}

impl std::fmt::Debug for StoreConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The encryption key stays out of logs.
        f.debug_struct("StoreConfig").field("dir", &self.dir).finish_non_exhaustive()
    }
}
