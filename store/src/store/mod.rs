//! [`Store`], the handle for all users of the store. `launch` starts its thread,
//! `validate` checks transactions, `keys` changes its encryption key.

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
use crate::disk::recovery::RecoverySource;
use crate::encryption::Cipher;
use crate::etcd::{self, EtcdConfig};
use crate::members::{Change, Members};
use crate::messages::request::{QUEUE_CAPACITY, Reply, Request};
use crate::peers::memory::MemoryNetwork;
use crate::peers::stream::{PeerError, Streams};
use crate::stats::{MemberStatus, SlowSync, Stats};
use crate::types::{Committed, KeyRange, Leadership, Revision, StoreError, Txn, Write};
use crate::view::ages::Ages;
use crate::view::watch::Watch;
use crate::view::{Shared, Snapshot, drop_pins_as_they_expire};
use crate::wire;
use keys::{StorageBackend, encryption_to_store_error};
use launch::{LaunchSettings, start_in_memory, start_on_disk};
use validate::{TxnLimits, validate_txn};

/// A revisioned key-value store. Clones share one store, which closes on
/// request or when the last clone is dropped.
#[derive(Clone)]
pub struct Store {
    inner: Arc<StoreInner>,
}

struct StoreInner {
    shared: Arc<Shared>,
    cipher: Arc<Cipher>,
    /// Shared by commits of encrypted values, so that a change of key can wait for them.
    key_change_lock: RwLock<()>,
    backend: StorageBackend,
    recovery_source: Mutex<Option<Arc<RecoverySource>>>,
    requests_tx: mpsc::Sender<Request>,
    limits: TxnLimits,
    request_timeout: Duration,
    streams: Option<Arc<Streams>>,
    /// Thread of the driver, until it is joined.
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Store {
    /// Opens the store in `config.dir`, or creates one. When this returns, all
    /// acknowledged writes are readable and the store takes new ones.
    pub async fn open(config: StoreConfig) -> Result<Self, StoreError> {
        Self::open_with_keys(config, &[]).await
    }

    /// Like [`Store::open`], for a store that may hold or receive values under `other_keys`.
    pub async fn open_with_keys(
        config: StoreConfig,
        other_keys: &[[u8; 32]],
    ) -> Result<Self, StoreError> {
        Self::open_with_timeout(config, other_keys, DEFAULT_ELECTION_TIMEOUT).await
    }

    /// Like [`Store::open_with_keys`], with another least election time-out than one second. A
    /// longer one also lengthens the time-outs of requests and of connections to peers.
    pub async fn open_with_timeout(
        config: StoreConfig,
        other_keys: &[[u8; 32]],
        election_timeout: Duration,
    ) -> Result<Self, StoreError> {
        let mut settings = launch_settings(&config)?.with_decryption_keys(other_keys)?;
        settings.election_timeout = election_timeout.max(DEFAULT_ELECTION_TIMEOUT);
        settings.backend = StorageBackend::Disk(config.dir.clone());

        // A store with peers talks to them over network streams.
        if let Some(peers) = config.peers.clone() {
            settings.contact = Some(peers.contact.clone());
            let streams = Arc::new(Streams::new(peers, settings.election_timeout));
            settings.streams = Some(streams.clone());
            settings.transport = streams;
        }
        start_on_disk(settings, config).await
    }

    /// Opens a store on an external etcd cluster. When this returns, everything
    /// in it is readable; a leader is elected soon after.
    pub async fn etcd(config: EtcdConfig) -> Result<Self, StoreError> {
        Self::etcd_with_keys(config, &[], true).await
    }

    /// Like [`Store::etcd`], but does not reserve an empty etcd for this encryption key:
    /// the caller expects data there, and will close an empty store.
    pub async fn existing_etcd(config: EtcdConfig) -> Result<Self, StoreError> {
        Self::etcd_with_keys(config, &[], false).await
    }

    /// Like [`Store::etcd`], or without `reserve` like [`Store::existing_etcd`], for an etcd
    /// that may hold values under `other_keys`.
    pub async fn etcd_with_keys(
        config: EtcdConfig,
        other_keys: &[[u8; 32]],
        reserve: bool,
    ) -> Result<Self, StoreError> {
        let mut settings = LaunchSettings::new(
            &config.encryption_key,
            config.max_txn_bytes,
            config.request_timeout,
        )?
        .with_decryption_keys(other_keys)?;
        let (requests_tx, requests_rx) = mpsc::channel(QUEUE_CAPACITY);
        let writer = etcd::open(&config, reserve, settings.cipher.clone(), requests_rx).await?;
        let shared = writer.shared.clone();
        settings.backend = StorageBackend::Etcd(writer);
        Ok(settings.into_store(shared, requests_tx, None))
    }

    /// Creates a store in memory, for tests: the same code without a disk.
    pub async fn memory() -> Result<Self, StoreError> {
        let config = StoreConfig::new("", [0; 32]);
        start_in_memory(launch_settings(&config)?, 1, Members::with_single_voter(1), config).await
    }

    /// Creates a group of `size` stores in memory over `network`, for tests.
    /// Returns them in the order of their ids, from 1, without waiting for a
    /// leader.
    pub async fn memory_group(size: u64, network: &MemoryNetwork) -> Result<Vec<Self>, StoreError> {
        let mut stores = Vec::new();
        for id in 1..=size {
            let config = StoreConfig::new("", [0; 32]);
            let mut settings = launch_settings(&config)?;
            settings.transport = network.transport_for(id);
            let members =
                Members { voters: (1..=size).collect(), last_id: size, ..Members::default() };
            stores.push(start_in_memory(settings, id, members, config).await?);
        }
        Ok(stores)
    }

    /// Changes the group's members, through any member. Returns the id of the
    /// changed member.
    pub async fn change_members(&self, change: Change) -> Result<u64, StoreError> {
        self.send_request_with_timeout(|reply| Request::Change { change, reply }).await
    }

    /// Transfers the leadership to another member, if this one leads and
    /// another can. Waits up to an election time-out for the new leader.
    pub async fn hand_over(&self) -> Result<(), StoreError> {
        let mut leadership_rx = self.leadership();
        let old_term = leadership_rx.borrow().term;

        // Ask the driver to start the transfer.
        let (begun_tx, begun_rx) = oneshot::channel();
        let sent = self.inner.requests_tx.send(Request::HandOver { begun_tx }).await;
        sent.map_err(|_| self.inner.shared.stop_reason())?;

        // If a transfer has begun, wait for the new leader. A timeout is not an error, because
        // after a failed transfer the other members elect a leader themselves.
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

    /// Serves a stream from a peer until it ends. The caller has verified by
    /// its certificate that the peer may be a member.
    pub async fn accept_peer(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> Result<(), PeerError> {
        match &self.inner.streams {
            Some(streams) => streams.accept(stream).await,
            None => Err(PeerError::Greeting("this store has no peers".into())),
        }
    }

    /// Status of all members, as far as this one knows. Only the leader knows
    /// the progress of the others.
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

    /// Whether the state is in etcd. Such a store has no members.
    pub fn is_etcd(&self) -> bool {
        matches!(self.inner.backend, StorageBackend::Etcd(_))
    }

    /// Notifies of changes of [`Store::members`] through the log.
    pub fn members_changed(&self) -> watch::Receiver<u64> {
        self.inner.shared.members_tx.subscribe()
    }

    /// Identifies this group among others with the same CA; see
    /// [`StoreConfig::force_new_group`].
    pub fn group(&self) -> u64 {
        self.inner.shared.view.read().applied.members.group
    }

    /// Commits a transaction. When this returns `Ok`, the transaction is
    /// durable and applied; on [`StoreError::Unavailable`] it may still take
    /// effect.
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

        // The driver answers after the transaction is committed and applied.
        self.send_request_with_timeout(|reply| Request::Commit { txn, reply }).await
    }

    /// Returns the newest applied state. It includes all writes that this
    /// process was answered before.
    pub fn snapshot(&self) -> Snapshot {
        self.inner.shared.view.read().snapshot.clone()
    }

    /// Returns a state that includes all writes acknowledged by any member
    /// before the call.
    pub async fn snapshot_latest(&self) -> Result<Snapshot, StoreError> {
        if let Some(snapshot) = self.inner.shared.sole_leader_snapshot()? {
            return Ok(snapshot);
        }
        self.snapshot_confirmed().await
    }

    /// Like [`Store::snapshot_latest`], but a sole voter too waits for the write that is under
    /// way. So this hangs with the disk, as a health check needs.
    pub async fn snapshot_confirmed(&self) -> Result<Snapshot, StoreError> {
        self.send_request_with_timeout(|reply| Request::Read { reply }).await
    }

    /// Returns the state at an earlier revision, if it is within the history
    /// window or [pinned](Store::pin).
    pub fn snapshot_at(&self, revision: Revision) -> Result<Snapshot, StoreError> {
        self.inner.shared.snapshot_at(revision)
    }

    /// Keeps a snapshot for [`Store::snapshot_at`], so that the pages of one
    /// list are consistent. Limits: 64 snapshots, ten minutes each.
    pub fn pin(&self, snapshot: &Snapshot) {
        let shared = &self.inner.shared;
        let is_first_pin = shared.pin_snapshot(snapshot);

        // The first pin starts the task that drops the pins when they expire.
        if is_first_pin && let Ok(runtime) = Handle::try_current() {
            runtime.spawn(drop_pins_as_they_expire(Arc::downgrade(shared)));
        }
    }

    /// Returns a backup with all writes acknowledged before the call, as a file
    /// in pieces.
    pub async fn backup(&self) -> Result<Backup, StoreError> {
        // Wait until this member has all acknowledged writes. Then take the snapshot and its
        // digest under one lock, so that they match.
        self.snapshot_latest().await?;
        let (snapshot, digest) = {
            let view = self.inner.shared.view.read();
            (view.snapshot.clone(), view.digest)
        };

        // Ask the recovery source last, so that it knows the keys of every key rotation that the
        // snapshot records.
        let cipher = Arc::new(self.inner.cipher.with_current_key_only());
        let recovery_source = self.inner.recovery_source.lock().clone();
        let key_id = cipher.current_key_id();
        let read_recovery_data = move || {
            let source = recovery_source?;
            source(&key_id)
        };
        let recovery_data = tokio::task::spawn_blocking(read_recovery_data)
            .await
            .map_err(|_| StoreError::Closed)?;

        Backup::new(&snapshot, digest, cipher, recovery_data).map_err(encryption_to_store_error)
    }

    /// Lets later backups carry the data of `source`; see [`recovery_data`](crate::recovery_data).
    pub fn set_recovery_source(&self, source: Arc<RecoverySource>) {
        *self.inner.recovery_source.lock() = Some(source);
    }

    /// Drops the history up to `revision`: watches can resume only after it.
    /// The limits of age and size apply without this call.
    pub fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.inner.shared.compact_history(revision)
    }

    /// Watches the changes of `range` after revision `after`, usually that of a
    /// snapshot listed before.
    pub fn watch(&self, range: KeyRange, after: Revision) -> Result<Watch, StoreError> {
        self.watch_ranges(vec![range], after)
    }

    /// As [`Store::watch`], for several ranges in the order of their revisions.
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

    /// Bytes of all live keys and values.
    pub fn bytes(&self) -> u64 {
        self.inner.shared.view.read().bytes
    }

    /// Watches the leadership.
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
        stats.compacted = view.history.floor();
        stats.digest = view.digest;
        stats.keys = view.snapshot.len() as u64;
        stats.key_value_bytes = view.bytes;
        stats.history_events = view.history.len() as u64;
        stats.history_bytes = view.history.bytes() as u64;
        stats
    }

    /// The term of the log entry at [`Stats::last_index`].
    pub fn last_term(&self) -> u64 {
        self.inner.shared.counters.last_term.load(Ordering::Relaxed)
    }

    /// The current election time-out. It exceeds a second while disks or links are slow, so other
    /// waits for the group can follow it.
    pub fn election_timeout(&self) -> Duration {
        let ticks = self.inner.shared.counters.election_ticks.load(Ordering::Relaxed);
        DEFAULT_ELECTION_TIMEOUT.max(TICK * ticks as u32)
    }

    /// This member's last slow sync.
    pub fn slow_sync(&self) -> Option<SlowSync> {
        *self.inner.shared.counters.slow_sync.lock()
    }

    /// The time for which this member has known each revision. All are zero on etcd, and on a
    /// member without peers.
    pub fn ages(&self) -> Ages {
        self.inner.shared.ages.lock().clone()
    }

    /// Waits for a permanent failure of the store and returns it. The process
    /// must then stop: nothing more can be saved. Never returns after a clean
    /// close.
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

            // Wait for the next change. If the channel is closed, no failure can follow.
            if stop_reason_rx.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Saves the state and stops. All clones then return
    /// [`StoreError::Closed`].
    pub async fn close(self) -> Result<(), StoreError> {
        let result = self.send_request(|reply| Request::Close { reply }).await;

        // Join the driver's thread even if the request failed. The thread only has to close its
        // files now. If it has panicked, the panic was already reported as the store's failure.
        let thread = self.inner.thread.lock().take();
        if let Some(thread) = thread {
            let _ = tokio::task::spawn_blocking(move || thread.join()).await;
        }

        // It is not an error if another clone has already closed the store.
        match result {
            Err(StoreError::Closed) => Ok(()),
            result => result,
        }
    }

    /// Sends a request to the driver and waits for the answer.
    async fn send_request<T>(
        &self,
        make_request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, StoreError> {
        let (reply_tx, reply_rx) = oneshot::channel();

        // Either channel closes only if the driver has stopped, so report why it has stopped.
        let sent = self.inner.requests_tx.send(make_request(reply_tx)).await;
        sent.map_err(|_| self.inner.shared.stop_reason())?;
        match reply_rx.await {
            Ok(result) => result,
            Err(_) => Err(self.inner.shared.stop_reason()),
        }
    }

    /// Like [`Store::exchange`], with a time-out.
    async fn send_request_with_timeout<T>(
        &self,
        make_request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, StoreError> {
        // The configured timeout grows with the election timeout while the group is slow.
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

fn launch_settings(config: &StoreConfig) -> Result<LaunchSettings, StoreError> {
    LaunchSettings::new(&config.encryption_key, config.max_txn_bytes, config.request_timeout)
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("revision", &self.revision()).finish_non_exhaustive()
    }
}
