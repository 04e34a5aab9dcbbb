//! Published state: snapshots for readers, history for watches.
//!
//! Only the driver writes. It replaces the snapshot and extends the history
//! window under one short lock, so that a reader that combines both (list, then
//! watch) sees no gap and no duplicate. The lock is never held across an
//! `await` or while iterating over entries.
//!
//! `history` and `tails` keep the newest events, `watch` follows them, and `waiters` wakes the
//! watches that a write concerns, by its key or a `tag`. `ages` records when each revision was seen.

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

use crate::log::Position;
use crate::members::Members;
use crate::state_machine::{self, Entries, StateMachine};
use crate::stats::{Counters, Follower};
use crate::types::{Entry, KeyRange, Leadership, Revision, StoreError};
use ages::Ages;
use history::History;
use waiters::Waiters;

/// Maximum number and age of pinned snapshots.
const MAX_PINS: usize = 64;
const MAX_PIN_AGE: Duration = Duration::from_secs(600);

/// Events copied at once under the lock when an old snapshot is rebuilt.
const UNDO_STEP: usize = 1024;

/// All live entries at one revision. Immutable; cloning costs nothing.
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

    /// The live entries of `range` in key order.
    pub fn range(&self, range: &KeyRange) -> impl Iterator<Item = &Arc<Entry>> + use<'_> {
        state_machine::range(&self.entries, range)
    }

    /// Number of live entries.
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

/// Position up to which the log has been applied, and the members there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Applied {
    pub(crate) position: Position,
    pub(crate) members: Arc<Members>,
}

/// The newest state.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) snapshot: Snapshot,
    pub(crate) digest: u128,
    pub(crate) bytes: u64,
    pub(crate) applied: Applied,
    pub(crate) history: History,
}

impl View {
    pub(crate) fn new(machine: &StateMachine, applied: Applied, history: History) -> Self {
        let snapshot = Snapshot::new(machine.entries().clone(), machine.revision());
        Self { snapshot, digest: machine.digest(), bytes: machine.bytes(), applied, history }
    }
}

/// State shared by the driver and all handles.
///
/// A panic of a writer ends the process: no guard confines the driver, and `compact`
/// is fatal on any task. Readers change nothing, and any subset of the pins is valid.
pub(crate) struct Shared {
    pub(crate) view: RwLock<View>,
    pins: Mutex<VecDeque<(Instant, Snapshot)>>,
    /// Locked before `view`.
    pub(crate) waiters: Mutex<Waiters>,
    /// The newest published revision.
    pub(crate) newest_tx: Sender<Revision>,
    pub(crate) leadership_tx: Sender<Leadership>,
    /// Number of changes of the group.
    pub(crate) members_tx: Sender<u64>,
    /// Followers of this leader.
    pub(crate) followers: Mutex<Vec<Follower>>,
    pub(crate) ages: Mutex<Ages>,
    /// Set once the store has stopped: the reason.
    pub(crate) ended_tx: Sender<Option<StoreError>>,
    pub(crate) counters: Counters,
}

// The released `Watch` is unwind safe, which `parking_lot` does not pass on.
impl std::panic::RefUnwindSafe for Shared {}

/// Drops expired snapshots until none is pinned. Each keeps entries in memory
/// that were deleted since.
pub(crate) async fn unpin_in_time(shared: Weak<Shared>) {
    while let Some(next) = shared.upgrade().and_then(|shared| shared.unpin()) {
        tokio::time::sleep_until(next).await;
    }
    skiff_malloc::trim();
}

impl Shared {
    pub(crate) fn new(view: View) -> Self {
        Self {
            newest_tx: Sender::new(view.snapshot.revision),
            waiters: Mutex::new(Waiters::new(&view.history)),
            view: RwLock::new(view),
            pins: Mutex::default(),
            leadership_tx: Sender::new(Leadership::default()),
            members_tx: Sender::new(0),
            followers: Mutex::default(),
            ages: Mutex::default(),
            ended_tx: Sender::new(None),
            counters: Counters::default(),
        }
    }

    /// Wakes those who wait for the view, which has reached `revision`.
    pub(crate) fn announce(&self, revision: Revision) {
        self.newest_tx.send_if_modified(|newest| std::mem::replace(newest, revision) != revision);
        self.waiters.lock().wake(&self.view.read().history);
    }

    /// Returns the newest state if this member is the only voter and leads:
    /// then every acknowledged write is published here. `None` if a read needs
    /// the other members.
    pub(crate) fn sole_leader_snapshot(&self) -> Result<Option<Snapshot>, StoreError> {
        if let Some(error) = self.ended_tx.borrow().clone() {
            return Err(error);
        }
        // The lock covers members and leadership: a change of the group is
        // published before it can end the leadership.
        let view = self.view.read();
        let alone = view.applied.members.is_single() && self.leadership_tx.borrow().is_leader;
        Ok(alone.then(|| view.snapshot.clone()))
    }

    /// Sets the reason why requests fail from now on, unless it is set already.
    pub(crate) fn end(&self, why: StoreError) {
        self.ended_tx.send_if_modified(|end| end.is_none().then(|| *end = Some(why)).is_some());
    }

    /// Reason why requests fail from now on.
    pub(crate) fn ended(&self) -> StoreError {
        self.ended_tx.borrow().clone().unwrap_or(StoreError::Closed)
    }

    /// Drops the history up to `revision`.
    pub(crate) fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        let mut view = self.view.write();
        view.history.check(revision)?;
        skiff_panics::fatal(|| view.history.drop_through(revision));
        Ok(())
    }

    /// Keeps `snapshot` for a while. Returns whether it is the only one: then
    /// the caller must start [`unpin_in_time`].
    pub(crate) fn pin(&self, snapshot: &Snapshot) -> bool {
        let now = Instant::now();
        let mut pins = self.pins.lock();
        let is_only = pins.is_empty();
        pins.retain(|(at, pinned)| {
            now.duration_since(*at) < MAX_PIN_AGE && pinned.revision != snapshot.revision
        });
        if pins.len() >= MAX_PINS {
            pins.pop_front();
        }
        pins.push_back((now, snapshot.clone()));
        is_only
    }

    /// Drops expired snapshots. Returns the time at which the next one expires.
    fn unpin(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut pins = self.pins.lock();
        pins.retain(|(at, _)| now.duration_since(*at) < MAX_PIN_AGE);
        pins.front().map(|(at, _)| skiff_clock::after(*at, MAX_PIN_AGE))
    }

    /// Returns the state at `revision`: the newest, a pinned one, or one
    /// rebuilt by undoing later events.
    pub(crate) fn snapshot_at(&self, revision: Revision) -> Result<Snapshot, StoreError> {
        let newest = self.view.read().snapshot.clone();
        if revision == newest.revision {
            return Ok(newest);
        }
        let now = Instant::now();
        let pinned = self
            .pins
            .lock()
            .iter()
            .find(|(at, pinned)| {
                pinned.revision == revision && now.duration_since(*at) < MAX_PIN_AGE
            })
            .map(|(_, pinned)| pinned.clone());
        match pinned {
            Some(pinned) => Ok(pinned),
            None => self.rebuild(newest, revision),
        }
    }

    fn rebuild(&self, mut snapshot: Snapshot, revision: Revision) -> Result<Snapshot, StoreError> {
        loop {
            // In steps, so that a long window does not block writers. The
            // window may lose its oldest part meanwhile, so each step checks it
            // again.
            let step = self.view.read().history.before(snapshot.revision, revision, UNDO_STEP)?;
            let Some(oldest) = step.last() else {
                snapshot.revision = revision;
                return Ok(snapshot);
            };
            let below = Revision(oldest.revision.0 - 1);
            step.iter().for_each(|event| state_machine::undo(&mut snapshot.entries, event));
            snapshot.revision = below;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pinned_snapshots_expire_without_further_pins() {
        let members = Arc::new(Members::single(1));
        let shared = Arc::new(Shared::new(View {
            snapshot: Snapshot::new(Entries::new(), Revision(0)),
            digest: 0,
            bytes: 0,
            applied: Applied { position: Position::default(), members },
            history: History::new(Revision(0), Duration::ZERO, 0),
        }));
        assert!(shared.pin(&Snapshot::new(Entries::new(), Revision(1))));
        let ending = tokio::spawn(unpin_in_time(Arc::downgrade(&shared)));
        tokio::time::sleep(MAX_PIN_AGE / 2).await;
        assert!(!shared.pin(&Snapshot::new(Entries::new(), Revision(2))));
        tokio::time::sleep(MAX_PIN_AGE * 3 / 4).await;
        assert_eq!(shared.pins.lock().len(), 1, "the second one has time left");
        ending.await.unwrap();
        assert!(shared.pins.lock().is_empty());
        assert!(
            shared.pin(&Snapshot::new(Entries::new(), Revision(3))),
            "the next pin starts another task"
        );
    }
}
