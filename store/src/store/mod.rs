//! Defines [`Store`], the handle that all other code uses to access the store.
//!
//! Many asynchronous tasks use the store at the same time, but only one thread, the driver, may
//! write to it. So the handle validates and encodes a write on the caller's task, sends it to the
//! driver's queue, and waits for the answer. Most reads and all watches do not need the driver.
//! They use the state that the driver has published (see `view`).
//!
//! `launch` starts the driver's thread, `validate` checks transactions, and `keys` changes the
//! encryption key.

mod keys;
mod launch;
#[cfg(test)]
mod tests;
mod validate;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::{RwLock, mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::core::TICK;
use crate::core::timing::{DEFAULT_ELECTION_TIMEOUT, request_timeout, ticks_of};
use crate::disk::StoreConfig;
use crate::disk::backup::Backup;
use crate::encryption::Cipher;
use crate::etcd::{self, EtcdConfig};
use crate::members::{Change, Members};
use crate::messages::request::{QUEUE_CAPACITY, Reply, Request};
use crate::peers::memory::MemoryNetwork;
use crate::peers::stream::{PeerError, TlsPeerTransport};
use crate::stats::{MemberStatus, SlowSync, Stats};
use crate::types::{Committed, KeyRange, Leadership, Revision, StoreError, Txn, Write};
use crate::view::ages::Ages;
use crate::view::watch::Watch;
use crate::view::{SharedStoreState, Snapshot, drop_list_snapshots_as_they_expire};
use crate::wire;
use keys::{StorageBackend, encryption_to_store_error};
use launch::{StoreStartSettings, start_store_in_memory, start_store_on_disk};
use validate::{TxnLimits, validate_txn};

/// A callback that supplies extra data for a new backup. The backup stores this data encrypted with
/// the recovery key. The callback receives the store, and the fingerprint of the backup's
/// encryption key. It returns the recovery key and the data, or `None` if there are none. The
/// callback may block.
pub type RecoverySource = dyn Fn(&Store, &str) -> Option<([u8; 32], Vec<u8>)> + Send + Sync;

/// A handle to the key-value store. All clones share one store. The store closes when
/// [`Store::close`] is called, or when the last clone is dropped.
#[derive(Clone)]
pub struct Store {
    inner: Arc<StoreInner>,
}

/// The state that all clones of a [`Store`] share.
struct StoreInner {
    /// The store's current data and watch history. The writer thread updates them, and reads and
    /// watches use them.
    shared: Arc<SharedStoreState>,
    /// Encrypts the values that a transaction marks as encrypted.
    cipher: Arc<Cipher>,
    /// Each commit with encrypted values holds this lock for reading. A change of the encryption
    /// key takes it for writing, and so waits for those commits.
    key_change_lock: RwLock<()>,
    /// The place where the data is saved.
    backend: StorageBackend,
    /// A callback that provides extra data for each backup. The data is stored in the backup,
    /// encrypted with the recovery key.
    recovery_source: Mutex<Option<Arc<RecoverySource>>>,
    /// The queue of requests to the store's writer thread, or to the task that writes to etcd.
    requests_tx: mpsc::Sender<Request>,
    limits: TxnLimits,
    request_timeout: Duration,
    /// The connections to the other members, if the store has peers.
    streams: Option<Arc<TlsPeerTransport>>,
    /// The thread that does all writes to the store. It is `None` on etcd, and after `close` has
    /// joined the thread.
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Store {
    /// Opens the store in `config.dir`, or creates a new store there. When this returns, all
    /// acknowledged writes are readable, and the store accepts new writes.
    pub async fn open(config: StoreConfig) -> Result<Self, StoreError> {
        let mut settings = launch_settings(&config)?;
        settings.election_timeout = config.election_timeout.max(DEFAULT_ELECTION_TIMEOUT);
        settings.backend = StorageBackend::Disk(config.dir.clone());

        // A store with peers talks to them over network streams.
        if let Some(peers) = config.peers.clone() {
            settings.contact = Some(peers.contact.clone());
            let streams = Arc::new(TlsPeerTransport::new(peers, settings.election_timeout));
            settings.streams = Some(streams.clone());
            settings.transport = streams;
        }
        start_store_on_disk(settings, config).await
    }

    /// Opens a store on an external etcd cluster. When this returns, all data in etcd is readable.
    /// A leader is elected soon afterwards.
    pub async fn etcd(config: EtcdConfig) -> Result<Self, StoreError> {
        let mut settings = StoreStartSettings::new(
            &config.encryption_key,
            &config.decryption_keys,
            config.max_txn_bytes,
            config.request_timeout,
        )?;
        let (requests_tx, requests_rx) = mpsc::channel(QUEUE_CAPACITY);
        let writer = etcd::open(&config, settings.cipher.clone(), requests_rx).await?;
        let shared = writer.shared.clone();
        settings.backend = StorageBackend::Etcd(writer);
        Ok(settings.into_store(shared, requests_tx, None))
    }

    /// Creates a store in memory, for tests. It runs the same code as a real store, but has no
    /// disk.
    pub async fn memory() -> Result<Self, StoreError> {
        let config = StoreConfig::new("", [0; 32]);
        start_store_in_memory(launch_settings(&config)?, 1, Members::with_single_voter(1), config)
            .await
    }

    /// Creates a Raft group of `size` stores in memory, for tests. The stores communicate over
    /// `network`. Returns them ordered by member id, starting at 1, and does not wait for a leader.
    pub async fn memory_group(size: u64, network: &MemoryNetwork) -> Result<Vec<Self>, StoreError> {
        let mut stores = Vec::new();
        for id in 1..=size {
            let config = StoreConfig::new("", [0; 32]);
            let mut settings = launch_settings(&config)?;
            settings.transport = network.transport_for(id);
            let members =
                Members { voters: (1..=size).collect(), last_id: size, ..Members::default() };
            stores.push(start_store_in_memory(settings, id, members, config).await?);
        }
        Ok(stores)
    }

    /// Changes the members of the Raft group. This works on any member, not only on the leader.
    /// Returns the id of the member that was added, changed or removed.
    pub async fn change_members(&self, change: Change) -> Result<u64, StoreError> {
        self.send_request_with_timeout(|reply| Request::Change { change, reply }).await
    }

    /// Transfers the leadership to another member, if this member is the leader and another member
    /// can take over. Waits at most one election timeout for the new leader.
    pub async fn hand_over(&self) -> Result<(), StoreError> {
        let mut leadership_rx = self.leadership();
        let old_term = leadership_rx.borrow().term;

        // Ask the store's writer thread to start transferring the Raft leadership to another
        // member.
        let (begun_tx, begun_rx) = oneshot::channel();
        let sent = self.inner.requests_tx.send(Request::HandOver { begun_tx }).await;
        sent.map_err(|_| self.inner.shared.stop_reason())?;

        // If the transfer of the leadership has begun, wait for the new leader. A timeout is not an
        // error, because after a failed transfer the other members elect a leader themselves.
        let has_new_leader =
            |leadership: &Leadership| leadership.term > old_term && leadership.leader.is_some();
        let wait_for_new_leader = async {
            if begun_rx.await == Ok(true) {
                let _ = leadership_rx.wait_for(has_new_leader).await;
            }
        };
        let _ = timeout(self.election_timeout(), wait_for_new_leader).await;
        Ok(())
    }

    /// Serves a connection from another member until the connection closes. The caller must already
    /// have checked that the peer's certificate allows it to be a member.
    pub async fn accept_peer(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> Result<(), PeerError> {
        match &self.inner.streams {
            Some(streams) => streams.accept(stream).await,
            None => Err(PeerError::Greeting("this store is not configured to have peers".into())),
        }
    }

    /// Returns the status of all members, as far as this member knows it. Only the leader knows the
    /// progress of the other members.
    pub fn members(&self) -> Vec<MemberStatus> {
        let shared = &self.inner.shared;
        let leader = shared.leadership_tx.borrow().leader;
        let members = shared.view.read().applied.members.clone();
        let followers = shared.followers.lock();
        let member_status = |id: &u64| {
            let follower = followers.iter().find(|follower| follower.id == *id);
            MemberStatus {
                id: *id,
                contact: members.contacts.get(id).cloned().unwrap_or_default(),
                voter: members.voters.contains(id),
                leader: leader == Some(*id),
                matched_index: follower.map(|follower| follower.matched),
                active: follower.map(|follower| follower.is_alive),
            }
        };
        members.ids().iter().map(member_status).collect()
    }

    /// Returns whether the data is in an external etcd. Such a store has no Raft members.
    pub fn is_etcd(&self) -> bool {
        matches!(self.inner.backend, StorageBackend::Etcd(_))
    }

    /// Returns a channel that is notified whenever a log entry changes the list of
    /// [`Store::members`]. Its value counts the changes.
    pub fn members_changed(&self) -> watch::Receiver<u64> {
        self.inner.shared.members_tx.subscribe()
    }

    /// Returns the id that distinguishes this Raft group from other groups with the same
    /// certificate authority. See [`StoreConfig::force_new_group`].
    pub fn group(&self) -> u64 {
        self.inner.shared.view.read().applied.members.group
    }

    /// Commits a transaction. If this returns `Ok`, the transaction is on disk and applied. After
    /// [`StoreError::Unavailable`], the transaction may still take effect later.
    pub async fn commit(&self, txn: Txn) -> Result<Committed, StoreError> {
        validate_txn(&txn, &self.inner.limits)?;

        // If the transaction has encrypted values, the key must not change until the commit ends.
        let is_encrypted = |write: &Write| matches!(write, Write::Put(_, draft) if draft.encrypted);
        let _key_guard = if txn.writes.iter().any(is_encrypted) {
            Some(self.inner.key_change_lock.read().await)
        } else {
            None
        };

        // Encode and encrypt the transaction here, on the caller's task.
        let txn = wire::encode_txn(&txn, &self.inner.cipher)
            .map_err(|error| StoreError::Invalid(error.to_string()))?;

        // Send the transaction to the store's writer thread, which answers after the transaction is
        // committed and applied.
        self.send_request_with_timeout(|reply| Request::Commit { txn, reply }).await
    }

    /// Returns the newest state that this member has applied. It includes every write that was
    /// acknowledged to this process, but may lack recent writes through other members.
    pub fn snapshot(&self) -> Snapshot {
        self.inner.shared.view.read().snapshot.clone()
    }

    /// Returns a state that includes all writes acknowledged by any member
    /// before the call.
    pub async fn snapshot_latest(&self) -> Result<Snapshot, StoreError> {
        // A leader that is the only voter already has all writes, so it need not ask the group.
        if let Some(snapshot) = self.inner.shared.snapshot_if_only_voter()? {
            return Ok(snapshot);
        }
        self.snapshot_confirmed().await
    }

    /// Returns the newest data like [`Store::snapshot_latest`]. But it always asks the store's
    /// writer thread, even if this member is the only voter. The call therefore hangs if the disk
    /// hangs in a write. A health check needs this behaviour.
    pub async fn snapshot_confirmed(&self) -> Result<Snapshot, StoreError> {
        self.send_request_with_timeout(|reply| Request::Read { reply }).await
    }

    /// Returns the state at an earlier revision, if it is within the history
    /// window or [pinned](Store::pin).
    pub fn snapshot_at(&self, revision: Revision) -> Result<Snapshot, StoreError> {
        self.inner.shared.snapshot_at(revision)
    }

    /// Keeps a snapshot available for [`Store::snapshot_at`], so that all pages of one list show
    /// the same revision. At most 64 snapshots are kept, each for ten minutes.
    pub fn pin(&self, snapshot: &Snapshot) {
        let shared = &self.inner.shared;
        let is_first_pin = shared.keep_snapshot_for_list(snapshot);

        // Kept snapshots expire after a while. If this is the only kept snapshot, start the
        // background task that drops the expired snapshots.
        if is_first_pin && let Ok(runtime) = Handle::try_current() {
            runtime.spawn(drop_list_snapshots_as_they_expire(Arc::downgrade(shared)));
        }
    }

    /// Returns a backup that contains all writes that were acknowledged before the call. The backup
    /// yields the bytes of its file piece by piece.
    pub async fn backup(&self) -> Result<Backup, StoreError> {
        // Wait until this member has all acknowledged writes. Then take the snapshot and its
        // digest under one lock, so that they match.
        self.snapshot_latest().await?;
        let (snapshot, digest) = {
            let view = self.inner.shared.view.read();
            (view.snapshot.clone(), view.digest)
        };

        // Get the extra data for the backup from the callback `recovery_source`. Do this after
        // taking the snapshot, so that the callback knows every encryption key that the snapshot
        // mentions.
        let cipher = Arc::new(self.inner.cipher.with_current_key_only());
        let recovery_source = self.inner.recovery_source.lock().clone();
        let key_id = cipher.current_key_id();
        let store = self.clone();
        let read_recovery_data = move || {
            let source = recovery_source?;
            source(&store, &key_id)
        };
        let recovery_data = tokio::task::spawn_blocking(read_recovery_data)
            .await
            .map_err(|_| StoreError::Closed)?;

        Backup::new(&snapshot, digest, cipher, recovery_data).map_err(encryption_to_store_error)
    }

    /// Sets the callback that provides extra data for all later backups. The data is stored in each
    /// backup, encrypted with the recovery key. [`recovery_data`](crate::recovery_data) reads it
    /// back.
    pub fn set_recovery_source(&self, source: Arc<RecoverySource>) {
        *self.inner.recovery_source.lock() = Some(source);
    }

    /// Drops the events up to and including `revision` from the history, so that watches cannot
    /// resume from an earlier revision. The history's limits on age and size apply even without
    /// this call.
    pub fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.inner.shared.compact_history(revision)
    }

    /// Watches the changes of the keys in `range` after the revision `after`. This is usually the
    /// revision of a snapshot that the caller has listed.
    pub fn watch(&self, range: KeyRange, after: Revision) -> Result<Watch, StoreError> {
        self.watch_ranges(vec![range], after)
    }

    /// Like [`Store::watch`], but for several ranges. The events of all ranges arrive in the order
    /// of their revisions.
    pub fn watch_ranges(
        &self,
        ranges: Vec<KeyRange>,
        after: Revision,
    ) -> Result<Watch, StoreError> {
        Watch::new(self.inner.shared.clone(), ranges, after)
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.inner.shared.view.read().snapshot.revision()
    }

    /// Returns the total size of all current keys and values.
    pub fn bytes(&self) -> u64 {
        self.inner.shared.view.read().bytes
    }

    /// Returns a channel that always contains the current Raft term and leader.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.shared.leadership_tx.subscribe()
    }

    /// Statistics of the store.
    pub fn stats(&self) -> Stats {
        let shared = &self.inner.shared;
        let mut stats = Stats::default();
        shared.counters.copy_into(&mut stats);

        let leadership = *shared.leadership_tx.borrow();
        stats.term = leadership.term;
        stats.leader = leadership.leader.unwrap_or(0);

        // The lag is the number of log entries that the slowest follower lacks.
        let slowest_index = shared.followers.lock().iter().map(|follower| follower.matched).min();
        stats.lag = match slowest_index {
            Some(index) => stats.last_index.saturating_sub(index),
            None => 0,
        };

        let view = shared.view.read();
        stats.members = view.applied.members.ids().len() as u64;
        stats.applied_index = view.applied.position.index;
        stats.revision = view.snapshot.revision();
        stats.compacted = view.history.oldest_resumable_revision();
        stats.digest = view.digest;
        stats.keys = view.snapshot.len() as u64;
        stats.key_value_bytes = view.bytes;
        stats.history_events = view.history.len() as u64;
        stats.history_bytes = view.history.bytes() as u64;
        stats
    }

    /// Returns the current election timeout. It grows beyond one second while disks or networks are
    /// slow. Other code that waits for the group can scale its own timeouts with it.
    pub fn election_timeout(&self) -> Duration {
        let ticks = self.inner.shared.counters.election_ticks.load(Ordering::Relaxed);
        DEFAULT_ELECTION_TIMEOUT.max(TICK * ticks as u32)
    }

    /// Returns this member's last unusually slow disk sync, if there was one.
    pub fn slow_sync(&self) -> Option<SlowSync> {
        *self.inner.shared.counters.slow_sync.lock()
    }

    /// Returns a table that tells, for each revision, how long ago this member applied it. All
    /// these times are zero on etcd, and on a member without peers.
    pub fn ages(&self) -> Ages {
        self.inner.shared.ages.lock().clone()
    }

    /// Waits until the store fails permanently, and returns the error. The process must then stop,
    /// because nothing more can be saved. If the store is closed normally, this never returns.
    pub async fn failed(&self) -> StoreError {
        let mut stop_reason_rx = self.inner.shared.stop_reason_tx.subscribe();
        loop {
            let stop_reason = stop_reason_rx.borrow_and_update().clone();
            if let Some(error) = stop_reason
                && matches!(
                    error,
                    StoreError::Disk(_) | StoreError::Damaged(_) | StoreError::Removed
                )
            {
                return error;
            }

            // Wait until the reason for stopping changes. If the channel is closed, the store can
            // no longer report a failure, so wait forever.
            if stop_reason_rx.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Saves the state and stops the store. Afterwards, requests through any clone fail with
    /// [`StoreError::Closed`].
    pub async fn close(self) -> Result<(), StoreError> {
        let result = self.send_request(|reply| Request::Close { reply }).await;

        // Join the store's writer thread even if the request failed. The thread only has to close
        // its files now. If it has panicked, the panic was already reported as the store's failure.
        let thread = self.inner.thread.lock().take();
        if let Some(thread) = thread {
            let _ = tokio::task::spawn_blocking(move || thread.join()).await;
        }

        // It is not an error if the store was already closed through another `Store` handle.
        match result {
            Err(StoreError::Closed) => Ok(()),
            result => result,
        }
    }

    /// Sends a request to the store's writer thread, and waits for the answer.
    async fn send_request<T>(
        &self,
        make_request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, StoreError> {
        let (reply_tx, reply_rx) = oneshot::channel();

        // Send the request, and wait for the reply. Both steps fail only if the store's writer
        // thread has stopped, so in that case report why it has stopped.
        let sent = self.inner.requests_tx.send(make_request(reply_tx)).await;
        sent.map_err(|_| self.inner.shared.stop_reason())?;
        match reply_rx.await {
            Ok(result) => result,
            Err(_) => Err(self.inner.shared.stop_reason()),
        }
    }

    /// Like [`Store::send_request`], but fails with `Unavailable` if no answer arrives in time.
    async fn send_request_with_timeout<T>(
        &self,
        make_request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, StoreError> {
        // Compute the timeout for this request. It is the configured request timeout, scaled up
        // while slow disks or networks make the election timeout long.
        let configured_millis =
            self.inner.request_timeout.as_millis().try_into().unwrap_or(u64::MAX);
        let election_ticks = ticks_of(self.election_timeout());
        let limit = Duration::from_millis(request_timeout(configured_millis, election_ticks));

        match timeout(limit, self.send_request(make_request)).await {
            Ok(result) => result,
            Err(_elapsed) => {
                let seconds = limit.as_secs_f32();
                Err(StoreError::Unavailable(format!(
                    "the request got no answer within {seconds} s"
                )))
            }
        }
    }
}

fn launch_settings(config: &StoreConfig) -> Result<StoreStartSettings, StoreError> {
    StoreStartSettings::new(
        &config.encryption_key,
        &config.decryption_keys,
        config.max_txn_bytes,
        config.request_timeout,
    )
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("revision", &self.revision()).finish_non_exhaustive()
    }
}
