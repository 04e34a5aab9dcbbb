//! The state that the store publishes: snapshots for readers, and a history for watches.
//!
//! A Kubernetes client first lists objects, and then watches for the changes after the list's
//! revision. It must neither miss a change nor see a change twice. Therefore the driver, which is
//! the only writer, replaces the snapshot and extends the history under one short lock. The lock is
//! never held across an `await`, or while a reader iterates over entries.
//!
//! | Module | Task |
//! |---|---|
//! | `history` | keeps the newest events |
//! | `tails` | keeps a few older events of each collection |
//! | `watch` | reads the events in order |
//! | `waiters` | wakes only the watches that a write affects |
//! | `tag` | lets a watch select objects by a JSON field |
//! | `ages` | records how long each revision has been known |

pub(crate) mod history;
pub(crate) mod tag;
mod tails;
mod waiters;
pub(crate) mod watch;

pub(crate) mod ages;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch::Sender;
use tokio::time::Instant;

use crate::log::LogPosition;
use crate::members::Members;
use crate::state_machine::{self, Entries, StateMachine};
use crate::stats::{Counters, Follower};
use crate::types::{Entry, KeyRange, Leadership, Revision, StoreError};
use ages::Ages;
use history::WatchEventHistory;
use waiters::WaitingWatches;

/// The maximum number of old snapshots that are kept so that paginated lists can continue.
const MAX_PINS: usize = 64;

/// How long a snapshot is kept so that a paginated list can read its remaining pages.
const MAX_PIN_AGE: Duration = Duration::from_secs(600);

/// An old snapshot is rebuilt by undoing events. This many events are copied from the history each
/// time the lock is taken.
const EVENTS_PER_UNDO_STEP: usize = 1024;

/// All entries of the store at one revision. A snapshot is immutable, and cloning it is cheap.
#[derive(Clone, Debug)]
pub struct Snapshot {
    entries: Entries,
    revision: Revision,
}

impl Snapshot {
    pub(crate) fn new(entries: Entries, revision: Revision) -> Self {
        Self { entries, revision }
    }

    /// Revision of this snapshot.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Entry of `key`, if it exists.
    pub fn get(&self, key: &str) -> Option<Arc<Entry>> {
        self.entries.get(key).cloned()
    }

    /// Returns the entries whose keys are in `range`, in key order.
    pub fn range(&self, range: &KeyRange) -> impl Iterator<Item = &Arc<Entry>> + use<'_> {
        state_machine::entries_in_range(&self.entries, range)
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn entries(&self) -> &Entries {
        &self.entries
    }
}

/// The position of the last applied log entry, and the group's members at that position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppliedLogState {
    pub(crate) position: LogPosition,
    pub(crate) members: Arc<Members>,
}

/// The newest applied state, in the form that readers and watches use.
#[derive(Debug)]
pub(crate) struct ReadableStoreState {
    pub(crate) snapshot: Snapshot,
    /// The checksum of all entries in the snapshot.
    pub(crate) digest: u128,
    /// The total size of all keys and values in the snapshot.
    pub(crate) bytes: u64,
    pub(crate) applied: AppliedLogState,
    /// The recent events for watches, up to the store's current revision.
    pub(crate) history: WatchEventHistory,
}

impl ReadableStoreState {
    pub(crate) fn new(
        machine: &StateMachine,
        applied: AppliedLogState,
        history: WatchEventHistory,
    ) -> Self {
        let snapshot = Snapshot::new(machine.entries().clone(), machine.revision());
        Self { snapshot, digest: machine.digest(), bytes: machine.bytes(), applied, history }
    }
}

/// A snapshot that is kept for a while, so that all pages of one list can be read from it.
struct PinnedSnapshot {
    pinned_at: Instant,
    snapshot: Snapshot,
}

impl PinnedSnapshot {
    fn is_expired(&self, now: Instant) -> bool {
        now.duration_since(self.pinned_at) >= MAX_PIN_AGE
    }
}

/// The state that the store's writer thread shares with all handles of the store.
///
/// A panic cannot leave this state half changed in a process that keeps running. A panic in the
/// writer thread or in `compact_history` stops the process. Readers change only the list of
/// snapshots for paginated lists. Any subset of that list is valid.
pub(crate) struct SharedStoreState {
    pub(crate) view: RwLock<ReadableStoreState>,
    /// The snapshots that are kept so that paginated lists can read their remaining pages, oldest
    /// first.
    pins: Mutex<VecDeque<PinnedSnapshot>>,
    /// The watches that wait for new events. Code that needs both locks must take this lock before
    /// `view`.
    pub(crate) waiters: Mutex<WaitingWatches>,
    /// The newest revision that readers and watches can see.
    pub(crate) newest_tx: Sender<Revision>,
    /// The current Raft term and leader.
    pub(crate) leadership_tx: Sender<Leadership>,
    /// The number of times that the group's members have changed.
    pub(crate) members_tx: Sender<u64>,
    /// The progress of each follower. The list is empty unless this member is the leader.
    pub(crate) followers: Mutex<Vec<Follower>>,
    /// Tells, for each revision, how long ago this member applied it.
    pub(crate) ages: Mutex<Ages>,
    /// The reason why the store has stopped, or `None` while it runs.
    pub(crate) stop_reason_tx: Sender<Option<StoreError>>,
    pub(crate) counters: Counters,
}

/// Drops the snapshots for paginated lists as they expire, and returns when none is left. This
/// frees memory, because an old snapshot keeps entries that have since been deleted.
pub(crate) async fn drop_list_snapshots_as_they_expire(shared: Weak<SharedStoreState>) {
    // The reference is weak, so this task does not keep the store alive while it sleeps.
    while let Some(next_expiry) =
        shared.upgrade().and_then(|shared| shared.drop_expired_list_snapshots())
    {
        tokio::time::sleep_until(next_expiry).await;
    }
    skiff_util::malloc::trim();
}

impl SharedStoreState {
    pub(crate) fn new(view: ReadableStoreState) -> Self {
        Self {
            newest_tx: Sender::new(view.snapshot.revision),
            waiters: Mutex::new(WaitingWatches::new(&view.history)),
            view: RwLock::new(view),
            pins: Mutex::default(),
            leadership_tx: Sender::new(Leadership::default()),
            members_tx: Sender::new(0),
            followers: Mutex::default(),
            ages: Mutex::default(),
            stop_reason_tx: Sender::new(None),
            counters: Counters::default(),
        }
    }

    /// Announces that readers can now see the data at `revision`, and wakes the watches that the
    /// new events affect.
    pub(crate) fn announce_revision(&self, revision: Revision) {
        self.newest_tx.send_if_modified(|newest| {
            let has_changed = *newest != revision;
            *newest = revision;
            has_changed
        });
        self.waiters.lock().wake_affected_watches(&self.view.read().history);
    }

    /// Returns the newest data if this member is the leader and the only voter. Its local data then
    /// contains every acknowledged write. Returns `None` if a read must ask the other members.
    pub(crate) fn snapshot_if_only_voter(&self) -> Result<Option<Snapshot>, StoreError> {
        if let Some(error) = self.stop_reason_tx.borrow().clone() {
            return Err(error);
        }

        // Hold the lock on the data and the list of members while the leadership is checked. A
        // membership change updates that list before it can end this member's leadership, so the
        // two checks cannot disagree.
        let view = self.view.read();
        let is_sole_leader =
            view.applied.members.has_single_voter() && self.leadership_tx.borrow().is_leader;
        if !is_sole_leader {
            return Ok(None);
        }
        Ok(Some(view.snapshot.clone()))
    }

    /// Records why the store has stopped. All later requests fail with this error. Only the first
    /// reason is kept.
    pub(crate) fn set_stop_reason(&self, reason: StoreError) {
        self.stop_reason_tx.send_if_modified(|stop_reason| {
            if stop_reason.is_some() {
                return false;
            }
            *stop_reason = Some(reason);
            true
        });
    }

    /// Returns the error that requests get after the store has stopped.
    pub(crate) fn stop_reason(&self) -> StoreError {
        self.stop_reason_tx.borrow().clone().unwrap_or(StoreError::Closed)
    }

    /// Drops the events up to and including `revision` from the history.
    pub(crate) fn compact_history(&self, revision: Revision) -> Result<(), StoreError> {
        let mut view = self.view.write();
        view.history.check_can_resume_from(revision)?;
        skiff_util::panics::fatal(|| view.history.drop_through(revision));
        Ok(())
    }

    /// Keeps `snapshot` for a limited time, so that a paginated list can read its remaining pages.
    /// Returns `true` if no other snapshot was being kept. The caller must then spawn
    /// [`drop_list_snapshots_as_they_expire`].
    pub(crate) fn keep_snapshot_for_list(&self, snapshot: &Snapshot) -> bool {
        let now = Instant::now();
        let mut pins = self.pins.lock();
        let is_first_pin = pins.is_empty();

        // Drop the kept snapshots that have expired, or that have the new snapshot's revision. If
        // there are still too many, also drop the oldest.
        pins.retain(|pin| !pin.is_expired(now) && pin.snapshot.revision != snapshot.revision);
        if pins.len() >= MAX_PINS {
            pins.pop_front();
        }

        pins.push_back(PinnedSnapshot { pinned_at: now, snapshot: snapshot.clone() });
        is_first_pin
    }

    /// Drops the expired snapshots among those that are kept for paginated lists. Returns the time
    /// at which the next snapshot expires, or `None` if no snapshot is left.
    fn drop_expired_list_snapshots(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut pins = self.pins.lock();
        pins.retain(|pin| !pin.is_expired(now));

        let oldest_pin = pins.front()?;
        Some(skiff_util::clock::after(oldest_pin.pinned_at, MAX_PIN_AGE))
    }

    /// Returns the state at `revision`. Uses the newest snapshot or a pinned snapshot if possible.
    /// Otherwise rebuilds the state by undoing the later events.
    pub(crate) fn snapshot_at(&self, revision: Revision) -> Result<Snapshot, StoreError> {
        let newest = self.view.read().snapshot.clone();
        if revision == newest.revision {
            return Ok(newest);
        }
        if let Some(pinned) = self.find_list_snapshot(revision) {
            return Ok(pinned);
        }
        self.rebuild_earlier_snapshot(newest, revision)
    }

    /// Returns the snapshot of `revision` that was kept for a paginated list, unless there is none
    /// or it has expired.
    fn find_list_snapshot(&self, revision: Revision) -> Option<Snapshot> {
        let now = Instant::now();
        let pins = self.pins.lock();
        let pin =
            pins.iter().find(|pin| pin.snapshot.revision == revision && !pin.is_expired(now))?;
        Some(pin.snapshot.clone())
    }

    /// Takes `snapshot` back to the earlier revision `target`, by undoing the events in between.
    fn rebuild_earlier_snapshot(
        &self,
        mut snapshot: Snapshot,
        target: Revision,
    ) -> Result<Snapshot, StoreError> {
        loop {
            // Copy only some events at a time, so that holding the lock does not block the store's
            // writes for long. The history may drop its oldest events in the meantime, so each step
            // can fail.
            let events = self.view.read().history.events_newest_first(
                snapshot.revision,
                target,
                EVENTS_PER_UNDO_STEP,
            )?;
            let Some(oldest_event) = events.last() else {
                snapshot.revision = target;
                return Ok(snapshot);
            };

            for event in &events {
                state_machine::undo_event(&mut snapshot.entries, event);
            }
            snapshot.revision = Revision(oldest_event.revision.0 - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pinned_snapshots_expire_without_further_pins() {
        let members = Arc::new(Members::with_single_voter(1));
        let shared = Arc::new(SharedStoreState::new(ReadableStoreState {
            snapshot: Snapshot::new(Entries::new(), Revision(0)),
            digest: 0,
            bytes: 0,
            applied: AppliedLogState { position: LogPosition::default(), members },
            history: WatchEventHistory::new(Revision(0), Duration::ZERO, 0),
        }));
        assert!(shared.keep_snapshot_for_list(&Snapshot::new(Entries::new(), Revision(1))));
        let expiry_task = tokio::spawn(drop_list_snapshots_as_they_expire(Arc::downgrade(&shared)));
        tokio::time::sleep(MAX_PIN_AGE / 2).await;
        assert!(!shared.keep_snapshot_for_list(&Snapshot::new(Entries::new(), Revision(2))));
        tokio::time::sleep(MAX_PIN_AGE * 3 / 4).await;
        assert_eq!(shared.pins.lock().len(), 1, "the second one has time left");
        expiry_task.await.unwrap();
        assert!(shared.pins.lock().is_empty());
        assert!(
            shared.keep_snapshot_for_list(&Snapshot::new(Entries::new(), Revision(3))),
            "the next pin starts another task"
        );
    }
}
