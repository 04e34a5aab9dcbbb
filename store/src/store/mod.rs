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
use crate::messages::request::{QUEUE, Reply, Request};
use crate::peers::memory::MemoryNetwork;
use crate::peers::stream::{PeerError, Streams};
use crate::stats::{MemberStatus, SlowSync, Stats};
use crate::types::{Committed, KeyRange, Leadership, Revision, StoreError, Txn, Write};
use crate::view::ages::Ages;
use crate::view::watch::Watch;
use crate::view::{Shared, Snapshot, unpin_in_time};
use crate::wire;
use keys::{Medium, unusable};
use launch::{Launch, start_in_memory, start_on_disk};
use validate::{Limits, validate};

/// A revisioned key-value store. Clones share one store, which closes on
/// request or when the last clone is dropped.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<Shared>,
    cipher: Arc<Cipher>,
    /// Shared by commits of encrypted values, so that a change of key can wait for them.
    encrypting: RwLock<()>,
    medium: Medium,
    recovery: Mutex<Option<Arc<RecoverySource>>>,
    requests_tx: mpsc::Sender<Request>,
    limits: Limits,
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
        let mut launch = launch(&config)?.with_keys(other_keys)?;
        launch.election_timeout = election_timeout.max(DEFAULT_ELECTION_TIMEOUT);
        launch.medium = Medium::Disk(config.dir.clone());
        if let Some(peers) = config.peers.clone() {
            launch.contact = Some(peers.contact.clone());
            let streams = Arc::new(Streams::new(peers, launch.election_timeout));
            launch.streams = Some(streams.clone());
            launch.transport = streams;
        }
        start_on_disk(launch, config).await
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
        let mut launch =
            Launch::new(&config.encryption_key, config.max_txn_bytes, config.request_timeout)?
                .with_keys(other_keys)?;
        let (requests_tx, requests_rx) = mpsc::channel(QUEUE);
        let writer = etcd::open(&config, reserve, launch.cipher.clone(), requests_rx).await?;
        let shared = writer.shared.clone();
        launch.medium = Medium::Etcd(writer);
        Ok(launch.store(shared, requests_tx, None))
    }

    /// Creates a store in memory, for tests: the same code without a disk.
    pub async fn memory() -> Result<Self, StoreError> {
        let config = StoreConfig::new("", [0; 32]);
        start_in_memory(launch(&config)?, 1, Members::single(1), config).await
    }

    /// Creates a group of `size` stores in memory over `network`, for tests.
    /// Returns them in the order of their ids, from 1, without waiting for a
    /// leader.
    pub async fn memory_group(size: u64, network: &MemoryNetwork) -> Result<Vec<Self>, StoreError> {
        let mut stores = Vec::new();
        for id in 1..=size {
            let config = StoreConfig::new("", [0; 32]);
            let mut launch = launch(&config)?;
            launch.transport = network.end(id);
            let members =
                Members { voters: (1..=size).collect(), last_id: size, ..Members::default() };
            stores.push(start_in_memory(launch, id, members, config).await?);
        }
        Ok(stores)
    }

    /// Changes the group's members, through any member. Returns the id of the
    /// changed member.
    pub async fn change_members(&self, change: Change) -> Result<u64, StoreError> {
        self.request(|reply| Request::Change { change, reply }).await
    }

    /// Transfers the leadership to another member, if this one leads and
    /// another can. Waits up to an election time-out for the new leader.
    pub async fn hand_over(&self) -> Result<(), StoreError> {
        let mut leadership = self.leadership();
        let term = leadership.borrow().term;
        let (begun_tx, begun_rx) = oneshot::channel();
        let sent = self.inner.requests_tx.send(Request::HandOver { begun_tx }).await;
        sent.map_err(|_| self.inner.shared.ended())?;
        let transfer = async {
            if begun_rx.await == Ok(true) {
                let _ = leadership.wait_for(|now| now.term > term && now.leader.is_some()).await;
            }
        };
        // After a failed transfer the others elect a leader by themselves.
        let _ = timeout(self.election_timeout(), transfer).await;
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
        let status = |id: &u64| {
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
        members.ids().iter().map(status).collect()
    }

    /// Whether the state is in etcd. Such a store has no members.
    pub fn is_etcd(&self) -> bool {
        matches!(self.inner.medium, Medium::Etcd(_))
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
        validate(&txn, &self.inner.limits)?;
        let is_secret = |write: &Write| matches!(write, Write::Put(_, draft) if draft.encrypted);
        let _encrypting = match txn.writes.iter().any(is_secret) {
            true => Some(self.inner.encrypting.read().await),
            false => None,
        };
        let txn = wire::encode_txn(&txn, &self.inner.cipher)
            .map_err(|error| StoreError::Invalid(error.to_string()))?;
        self.request(|reply| Request::Commit { txn, reply }).await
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
        self.request(|reply| Request::Read { reply }).await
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
        if shared.pin(snapshot)
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(unpin_in_time(Arc::downgrade(shared)));
        }
    }

    /// Returns a backup with all writes acknowledged before the call, as a file
    /// in pieces.
    pub async fn backup(&self) -> Result<Backup, StoreError> {
        self.snapshot_latest().await?;
        let (snapshot, digest) = {
            let view = self.inner.shared.view.read();
            (view.snapshot.clone(), view.digest)
        };
        // The source comes last, so it knows the keys of any rotation that the snapshot records.
        let cipher = Arc::new(self.inner.cipher.current());
        let source = self.inner.recovery.lock().clone();
        let id = cipher.id();
        let recovery = tokio::task::spawn_blocking(move || source?(&id)).await;
        Backup::new(&snapshot, digest, cipher, recovery.map_err(|_| StoreError::Closed)?)
            .map_err(unusable)
    }

    /// Lets later backups carry the data of `source`; see [`recovery_data`](crate::recovery_data).
    pub fn set_recovery_source(&self, source: Arc<RecoverySource>) {
        *self.inner.recovery.lock() = Some(source);
    }

    /// Drops the history up to `revision`: watches can resume only after it.
    /// The limits of age and size apply without this call.
    pub fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.inner.shared.compact(revision)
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
        shared.counters.read(&mut stats);
        let leadership = *shared.leadership_tx.borrow();
        stats.term = leadership.term;
        stats.leader = leadership.leader.unwrap_or(0);
        let slowest = shared.followers.lock().iter().map(|follower| follower.matched).min();
        stats.lag = slowest.map_or(0, |matched| stats.last_index.saturating_sub(matched));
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
        let mut ended_rx = self.inner.shared.ended_tx.subscribe();
        loop {
            let ended = ended_rx.borrow_and_update().clone();
            match ended {
                Some(
                    error @ (StoreError::Disk(_) | StoreError::Damaged(_) | StoreError::Removed),
                ) => return error,
                _ if ended_rx.changed().await.is_ok() => {}
                _ => std::future::pending().await,
            }
        }
    }

    /// Saves the state and stops. All clones then return
    /// [`StoreError::Closed`].
    pub async fn close(self) -> Result<(), StoreError> {
        // Another clone may have closed the store, or it failed. The thread is
        // joined in any case.
        let result = self.exchange(|reply| Request::Close { reply }).await;
        let thread = self.inner.thread.lock().take();
        if let Some(thread) = thread {
            // The thread only drops its files now. A panic in it is already
            // reported as the store's failure.
            let _ = tokio::task::spawn_blocking(move || thread.join()).await;
        }
        match result {
            Err(StoreError::Closed) => Ok(()),
            result => result,
        }
    }

    /// Sends a request to the driver and waits for the answer.
    async fn exchange<T>(&self, make: impl FnOnce(Reply<T>) -> Request) -> Result<T, StoreError> {
        let (reply, answer) = oneshot::channel();
        self.inner.requests_tx.send(make(reply)).await.map_err(|_| self.inner.shared.ended())?;
        answer.await.map_err(|_| self.inner.shared.ended())?
    }

    /// Like [`Store::exchange`], with a time-out.
    async fn request<T>(&self, make: impl FnOnce(Reply<T>) -> Request) -> Result<T, StoreError> {
        let millis = self.inner.request_timeout.as_millis().try_into().unwrap_or(u64::MAX);
        let limit =
            Duration::from_millis(request_timeout(millis, ticks_of(self.election_timeout())));
        timeout(limit, self.exchange(make)).await.unwrap_or_else(|_| {
            Err(StoreError::Unavailable(format!("no answer within {} s", limit.as_secs_f32())))
        })
    }
}

fn launch(config: &StoreConfig) -> Result<Launch, StoreError> {
    Launch::new(&config.encryption_key, config.max_txn_bytes, config.request_timeout)
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("revision", &self.revision()).finish_non_exhaustive()
    }
}
