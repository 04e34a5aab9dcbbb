//! Keeps a copy of etcd's data in memory: all live entries, and the recent history for watches. One
//! watch on etcd keeps the copy up to date.
//!
//! The mirror takes the role of the driver: only the mirror publishes new states, in the order of
//! their revisions. A lost connection causes only a delay, because the watch resumes after the last
//! received revision. If etcd has compacted that revision in the meantime, the mirror loads
//! everything again. The store's own watches then get an error that tells them to list again.
//!
//! The leader also compacts the part of etcd's history that is older than the history window, as
//! the Kubernetes API server does. The mirror records the times of revisions when events arrive,
//! not on a timer, so an idle cluster compacts nothing.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::EtcdConfig;
use super::client::{Client, revision_from_response_header};
use super::grpc::CallError;
use super::lead::{ElectionState, Leader};
use super::proto::{self, CompactRequest, EmptyResponse, RangeRequest, WatchCreate, WatchRequest};
use super::writer::entry_from_etcd;
use crate::disk_error::DiskError;
use crate::encryption::Cipher;
use crate::log::LogPosition;
use crate::state_machine::{Entries, StateMachine};
use crate::types::{Key, KeyRange, Revision, StoreError};
use crate::view::history::WatchEventHistory;
use crate::view::{AppliedLogState, ReadableStoreState, SharedStoreState, Snapshot};

/// The number of keys that are requested at once while all keys are loaded from etcd into memory.
const KEYS_PER_PAGE: i64 = 500;

/// Pause before the next attempt to reach etcd.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The number of revision samples within the period that old revisions are kept. The store
/// regularly notes the newest revision and the time, to decide which revisions etcd may compact.
const SAMPLES_PER_WINDOW: u32 = 10;

/// An in-memory copy of the store's keys in etcd, which a watch keeps up to date.
pub(super) struct InMemoryEtcdMirror {
    client: Client,
    cipher: Arc<Cipher>,
    shared: Arc<SharedStoreState>,
    machine: StateMachine,
    leader: Option<Leader>,
    started: Instant,
    history_window: Duration,
    /// A sample of the revisions that are not compacted yet, each with its arrival time, oldest
    /// first.
    revision_samples: VecDeque<(Duration, Revision)>,
}

/// The reason why the watch has stopped.
enum WatchStopReason {
    /// The connection to etcd was lost. The store reconnects and resumes its watch on etcd.
    ConnectionLost(CallError),
    /// etcd has compacted revisions that this master has not received, so all keys must be loaded
    /// from etcd again.
    Compacted,
    /// A permanent error.
    Fatal(StoreError),
}

impl From<CallError> for WatchStopReason {
    fn from(error: CallError) -> Self {
        Self::ConnectionLost(error)
    }
}

impl InMemoryEtcdMirror {
    /// Loads all of the store's keys from etcd, and returns them as a new in-memory copy.
    pub(super) async fn load(
        client: Client,
        cipher: Arc<Cipher>,
        config: &EtcdConfig,
    ) -> Result<Self, StoreError> {
        let (machine, leader) = load_entries_and_leader(&client, &cipher).await?;
        let revision = machine.revision();
        // etcd manages its own members, so leave the list of Raft members empty. A store with
        // exactly one member would answer linearizable reads locally. With an empty list, every
        // such read asks etcd.
        let applied = AppliedLogState { position: LogPosition::default(), members: Arc::default() };
        let history = WatchEventHistory::new(revision, config.history_window, config.history_bytes);
        let shared =
            Arc::new(SharedStoreState::new(ReadableStoreState::new(&machine, applied, history)));
        Ok(Self {
            client,
            cipher,
            shared,
            machine,
            leader,
            started: Instant::now(),
            history_window: config.history_window,
            revision_samples: VecDeque::new(),
        })
    }

    pub(super) fn state_shared_with_readers(&self) -> Arc<SharedStoreState> {
        self.shared.clone()
    }

    /// Keeps the in-memory copy of etcd's data up to date, and reconnects when necessary. Returns
    /// only after a permanent error.
    pub(super) async fn run(mut self, election_tx: watch::Sender<ElectionState>) {
        let channel = Arc::clone(&self.client.channel);
        loop {
            let reason = tokio::select! {
                biased;
                () = channel.endpoint_changed.notified() => continue,
                reason = self.watch_until_stopped(&election_tx) => reason,
            };
            match reason {
                WatchStopReason::ConnectionLost(error) => {
                    tracing::warn!(%error, "lost the connection to etcd, will try again");
                    election_tx.send_modify(|election| election.connected = false);
                    self.client.channel.drop_connection().await;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                WatchStopReason::Compacted => {
                    tracing::warn!(
                        "etcd has compacted revisions that were not received yet, loading \
                         everything again"
                    );
                    match self.reload().await {
                        Ok(()) => {}
                        Err(error @ StoreError::Disk(_)) => {
                            return self.stop_store_with_error(error);
                        }
                        Err(error) => {
                            tracing::warn!(%error, "cannot load from etcd, will try again");
                            tokio::time::sleep(RETRY_DELAY).await;
                        }
                    }
                }
                WatchStopReason::Fatal(error) => return self.stop_store_with_error(error),
            }
        }
    }

    /// Loads all keys from etcd again. Fails if someone has emptied etcd since this master last
    /// received a change.
    async fn reload(&mut self) -> Result<(), StoreError> {
        let (machine, leader) = load_entries_and_leader(&self.client, &self.cipher).await?;
        let request =
            RangeRequest { key: self.client.metadata_key("format"), ..RangeRequest::default() };
        let format = self.client.read_key_range(&request).await?;
        // Detect whether someone has emptied etcd. Skiff always keeps a key with its format version
        // there, so a missing key is proof. A starting master may have written that key again
        // already. So etcd also counts as emptied if that key is new and the store has no entries.
        let mirror_revision = self.machine.revision().0 as i64;
        let was_emptied = match format.kvs.first() {
            Some(kv) => kv.mod_revision > mirror_revision && machine.entries().is_empty(),
            None => true,
        };
        if was_emptied {
            return Err(etcd_emptied_error());
        }
        self.replace_state(machine, leader);
        Ok(())
    }

    fn stop_store_with_error(&self, error: StoreError) {
        tracing::error!(%error, "the store has failed");
        self.shared.set_stop_reason(error);
    }

    async fn watch_until_stopped(
        &mut self,
        election_tx: &watch::Sender<ElectionState>,
    ) -> WatchStopReason {
        match self.watch_and_apply_events(election_tx).await {
            Ok(never) => match never {},
            Err(reason) => reason,
        }
    }

    async fn watch_and_apply_events(
        &mut self,
        election_tx: &watch::Sender<ElectionState>,
    ) -> Result<std::convert::Infallible, WatchStopReason> {
        let newest = self.client.newest_revision().await?;
        if newest < self.machine.revision() {
            // etcd's revision has decreased, so etcd was restored from a backup. It would now reuse
            // revisions that clients have already seen, but with different content.
            let error = DiskError::new(format!(
                "etcd went back to revision {newest} from revision {}; it may have been \
                 restored from a backup",
                self.machine.revision()
            ));
            return Err(WatchStopReason::Fatal(StoreError::Disk(error)));
        }
        let create = WatchCreate {
            // In etcd, the range from `\0` to `\0` means all keys.
            key: vec![0],
            range_end: vec![0],
            start_revision: self.machine.revision().0 as i64 + 1,
        };
        let request = WatchRequest { create: Some(create) };
        let mut responses = self.client.channel.open_stream(proto::WATCH, &request).await?;
        loop {
            let response: Option<proto::WatchResponse> =
                responses.next().await.map_err(CallError::from)?;
            let response =
                response.ok_or_else(|| CallError::Failed("the watch stream was closed".into()))?;
            if response.compact_revision > 0 {
                return Err(WatchStopReason::Compacted);
            }
            if response.canceled {
                return Err(WatchStopReason::ConnectionLost(CallError::Failed(
                    response.cancel_reason,
                )));
            }
            self.apply_events(response.events).map_err(WatchStopReason::Fatal)?;
            let election = ElectionState { connected: true, leader: self.leader };
            election_tx
                .send_if_modified(|published| std::mem::replace(published, election) != election);
            self.compact_old_revisions().await?;
        }
    }

    /// Applies the events of one watch response, and publishes the new state. A response always
    /// contains all events of its revisions.
    fn apply_events(&mut self, events: Vec<proto::Event>) -> Result<(), StoreError> {
        let Some(last) = events.iter().filter_map(|event| event.kv.as_ref()).last() else {
            return Ok(());
        };
        let newest = Revision(last.mod_revision as u64);
        let leader_key = self.client.metadata_key("leader");
        let format_key = self.client.metadata_key("format");
        let mut changes = Vec::new();
        for event in events {
            let Some(kv) = event.kv else { continue };
            let deleted = event.kind == proto::DELETE;
            if deleted && kv.key == format_key {
                // The key with Skiff's format version is deleted only if someone empties etcd. Stop
                // before watches see the other deletions, because the nodes would then remove their
                // pods.
                return Err(etcd_emptied_error());
            }
            if kv.key == leader_key {
                self.leader = if deleted { None } else { Leader::from_key_value(&kv) };
            }
            let Some(key) = self.client.store_key(&kv.key).map(Key::from) else { continue };
            let revision = Revision(kv.mod_revision as u64);
            let new_entry =
                if deleted { None } else { Some(entry_from_etcd(key.clone(), &kv, &self.cipher)?) };
            changes.extend(self.machine.set_or_delete_entry(&key, new_entry, revision));
        }
        self.machine.advance_to(newest);
        self.publish_data_to_readers(|history, now| {
            history.push(changes, now);
            history.advance_without_events(newest);
        });
        Ok(())
    }

    /// Replaces the in-memory copy of etcd's data with newly loaded data. The changes between the
    /// old and the new data are unknown, so the watch history is cleared.
    fn replace_state(&mut self, machine: StateMachine, leader: Option<Leader>) {
        self.machine = machine;
        self.leader = leader;
        let revision = self.machine.revision();
        self.publish_data_to_readers(|history, _| history.drop_through(revision));
    }

    fn publish_data_to_readers(
        &self,
        update_history: impl FnOnce(&mut WatchEventHistory, Duration),
    ) {
        let revision = self.machine.revision();
        {
            let mut view = self.shared.view.write();
            update_history(&mut view.history, self.started.elapsed());
            view.snapshot = Snapshot::new(self.machine.entries().clone(), revision);
            view.digest = self.machine.digest();
            view.bytes = self.machine.bytes();
        }
        self.shared.announce_revision(revision);
    }

    /// Compacts the revisions in etcd that are older than the history window. Every master tracks
    /// the age of revisions, but only the leader compacts.
    async fn compact_old_revisions(&mut self) -> Result<(), CallError> {
        let now = self.started.elapsed();
        let sample_interval =
            self.history_window.checked_div(SAMPLES_PER_WINDOW).unwrap_or_default();
        let last_sample = self.revision_samples.back();
        if last_sample
            .is_none_or(|(arrived_at, _)| now.saturating_sub(*arrived_at) >= sample_interval)
        {
            self.revision_samples.push_back((now, self.machine.revision()));
        }

        // Old revisions must be kept for the time `history_window`. Find the newest recorded
        // revision that is older than that.
        let mut newest_expired = None;
        while let Some((arrived_at, revision)) = self.revision_samples.front().copied()
            && now.saturating_sub(arrived_at) > self.history_window
        {
            self.revision_samples.pop_front();
            newest_expired = Some(revision);
        }
        let Some(expired) = newest_expired else { return Ok(()) };
        if !self.shared.leadership_tx.borrow().is_leader {
            return Ok(());
        }

        let request = CompactRequest { revision: expired.0 as i64 };
        match self.client.channel.call_etcd_method::<EmptyResponse>(proto::COMPACT, &request).await
        {
            Ok(_) => tracing::debug!(revision = expired.0, "etcd compacted its history"),
            // Another client, or etcd itself, has probably compacted this revision already.
            Err(error) => tracing::debug!(%error, "etcd did not compact its history"),
        }
        Ok(())
    }
}

fn etcd_emptied_error() -> StoreError {
    StoreError::Disk(DiskError::new(
        "etcd was emptied, so the cluster's objects are missing; restore etcd's data",
    ))
}

/// Loads all of the store's entries and the current leader from etcd, all at the same revision.
async fn load_entries_and_leader(
    client: &Client,
    cipher: &Cipher,
) -> Result<(StateMachine, Option<Leader>), StoreError> {
    let request = RangeRequest { key: client.metadata_key("leader"), ..RangeRequest::default() };
    let response = client.read_key_range(&request).await?;
    let revision = revision_from_response_header(response.header)?;
    let leader = response.kvs.first().and_then(Leader::from_key_value);
    let all_keys = KeyRange::prefix(&format!("{}/", client.prefix));
    let range_end = all_keys.end.as_deref().unwrap_or("\0").as_bytes().to_vec();
    let mut page_start = all_keys.start.as_bytes().to_vec();
    let mut entries = Entries::new();
    loop {
        let request = RangeRequest {
            key: page_start,
            range_end: range_end.clone(),
            limit: KEYS_PER_PAGE,
            revision: revision.0 as i64,
        };
        let page = client.read_key_range(&request).await?;
        for kv in &page.kvs {
            let Some(key) = client.store_key(&kv.key).map(Key::from) else { continue };
            entries.insert(key.clone(), Arc::new(entry_from_etcd(key, kv, cipher)?));
        }
        match page.kvs.last() {
            Some(last) if page.more => {
                // Appending a zero byte gives the smallest key after the last key of this page.
                page_start = [&last.key[..], &[0]].concat();
            }
            _ => return Ok((StateMachine::restore(entries, revision), leader)),
        }
    }
}
