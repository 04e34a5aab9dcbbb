//! Options of a store on disk.

use std::path::PathBuf;
use std::time::Duration;

use crate::checkpointer;
use crate::core::timing::DEFAULT_ELECTION_TIMEOUT;
use crate::peers::stream::PeerConfig;

/// Options for opening a store.
#[derive(Clone)]
pub struct StoreConfig {
    /// The data directory, which no other store may use. It is created if it does not exist.
    pub dir: PathBuf,
    /// The key that encrypts the values marked `encrypted`. An existing directory can be opened
    /// only with its original key, or with the key that the last
    /// [`Store::reencrypt`](crate::Store::reencrypt) used.
    pub encryption_key: [u8; 32],
    /// Further encryption keys, which the store uses only to decrypt values. They are needed until
    /// a key rotation has finished. Default: none.
    pub decryption_keys: Vec<[u8; 32]>,
    /// The store keeps past changes for this long, so that watches can resume. The default is five
    /// minutes.
    pub history_window: Duration,
    /// The memory limit for old values in the watch history. If the limit is reached, the history
    /// covers less time than `history_window`. The default is 64 MiB.
    ///
    /// The history reaches this limit at high write rates. The store may then use more memory than
    /// etcd does with a shorter history. A lower limit would save memory, but watches could then
    /// not resume after a pause.
    pub history_bytes: usize,
    /// Maximum size of a transaction, keys and values together. Default: 4 MiB.
    pub max_txn_bytes: usize,
    /// The timeout for commits and linearizable reads. The default is 10 s. The store increases the
    /// timeout if disks or the network are slow.
    pub request_timeout: Duration,
    /// The minimum election timeout. The default is 1 s, and a lower value has no effect. A longer
    /// election timeout also lengthens the timeouts of requests and of connections to peers.
    pub election_timeout: Duration,
    /// The log growth in bytes that triggers a snapshot. If the state is larger, the log must grow
    /// by the size of the state instead. The default is 8 MiB.
    pub snapshot_log_bytes: u64,
    /// The bytes of log that a member keeps for slow followers, although its snapshot already
    /// includes those entries. A follower that is further behind needs the snapshot to catch up.
    /// The default is 8 MiB.
    pub kept_log_bytes: u64,
    /// Addresses and TLS settings of this member and its peers. Default: no
    /// peers.
    pub peers: Option<PeerConfig>,
    /// The id that an existing group has assigned to this member. If it is set, a new store joins
    /// that group instead of bootstrapping a new group. A store that already has data ignores it.
    pub joined_as: Option<u64>,
    /// Whether to recover from a permanently lost quorum. If true, this member keeps its data and
    /// becomes the only member of a new group. Writes that it has not received are lost, and the
    /// other members must never be started again. The default is false.
    pub force_new_group: bool,
}

impl StoreConfig {
    /// Returns the default options for a store in `dir`.
    pub fn new(dir: impl Into<PathBuf>, encryption_key: [u8; 32]) -> Self {
        Self {
            dir: dir.into(),
            encryption_key,
            decryption_keys: Vec::new(),
            history_window: Duration::from_secs(300),
            history_bytes: 64 << 20,
            max_txn_bytes: 4 << 20,
            request_timeout: Duration::from_secs(10),
            election_timeout: DEFAULT_ELECTION_TIMEOUT,
            snapshot_log_bytes: 8 << 20,
            kept_log_bytes: 8 << 20,
            peers: None,
            joined_as: None,
            force_new_group: false,
        }
    }

    /// Returns the maximum size of the data directory if the live keys and values take
    /// `state_bytes`. The limit applies no matter how often the keys are written.
    pub fn disk_bound(&self, state_bytes: u64) -> u64 {
        checkpointer::max_disk_bytes(state_bytes, self.snapshot_log_bytes, self.kept_log_bytes)
    }
}

impl std::fmt::Debug for StoreConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the encryption keys, so that they never appear in logs.
        f.debug_struct("StoreConfig").field("dir", &self.dir).finish_non_exhaustive()
    }
}
