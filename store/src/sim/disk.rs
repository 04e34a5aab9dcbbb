//! A simulated disk that can fail at every step. The disk contains a member's log and saved state.
//!
//! The content of the disk survives a crash of the process, but the memory of the process does not.
//! The process may crash before or after each disk operation. A batch of log entries is either
//! completely on the disk or not at all. This is realistic, because the real log writes each batch
//! as one record with a checksum. The real log has its own tests for partly written records.
//!
//! The machine may keep running when the process crashes. The next process then reads writes that
//! were not synced, and a later power cut may still remove those writes.
//!
//! A sync may take seconds. The messages that the process sent before the sync are already in
//! transit, but all later messages wait until the sync has finished ([`Disk::has_slow_fsync_started`]).

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use parking_lot::{Mutex, MutexGuard};
use raft::eraftpb::{Entry, HardState};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::plan::SimulationPlan;
use super::planted::{PlantedBug, is_bug_injected};
use crate::checkpointer::Checkpointer;
use crate::disk::force::replay_into_new_group;
use crate::disk_error::DiskError;
use crate::encryption::Cipher;
use crate::log::memory::MemoryLog;
use crate::log::{FIRST_POSITION, LogError, LogPosition, LogStore};
use crate::members::Members;
use crate::state::SavedDataSummary;
use crate::state_machine::{Entries, StateMachine};
use crate::types::{Revision, StoreError};
use crate::view::history::WatchEventHistory;
use crate::view::{AppliedLogState, ReadableStoreState, SharedStoreState, Snapshot};

/// A simulated save of the store's data finishes only after `checkpoint_if_due` has been called
/// this many more times. The delay imitates the real store, which saves on another thread.
const CALLS_PER_SAVE: u32 = 5;

/// A crash is this many times more likely during a rare disk operation than during a write to the
/// log.
const RARE_OPERATION_CRASH_FACTOR: f64 = 5.0;

/// The simulated disk of one member. All clones of a `Disk` share the same content.
#[derive(Clone)]
pub(super) struct Disk(Arc<Mutex<DiskContent>>);

/// The data on a simulated disk, and the disk's current faults.
struct DiskContent {
    log: MemoryLog,
    /// The writes that are only in the page cache. Either a process crashed between a write and its
    /// sync, or the disk reports syncs that it has not done.
    unsynced: Vec<(Vec<Entry>, HardState)>,
    /// Whether the part of the log that follows the last saved state is damaged.
    is_log_damaged: bool,
    tree: Option<SavedState>,
    snapshot: Option<SavedState>,
    /// A snapshot that was received from the leader, but has not yet become the current state.
    received: Option<SavedState>,
    /// Whether the disk is completely full, so that every write fails.
    is_full: bool,
    /// Whether the disk is almost full: there is room for log entries, but not for a snapshot of
    /// the store's data.
    is_almost_full: bool,
    /// The probability that the process crashes during a write to the log.
    crash_probability: f64,
    /// The probability that syncing a log write to this disk takes a long time.
    slow_sync_probability: f64,
    /// Whether the member has started a slow disk sync during its current work.
    is_in_slow_sync: bool,
    rng: StdRng,
}

/// A copy of a member's applied state, as it is saved on the disk.
#[derive(Clone)]
struct SavedState {
    entries: Entries,
    revision: Revision,
    applied: AppliedLogState,
}

/// The parts of a disk that the simulation can damage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskPart {
    Tree,
    Snapshot,
    /// Both saved copies of the store's data are damaged: the database and the snapshot file.
    TreeAndSnapshot,
    Log,
}

/// Specifies whether the process crashes before a disk operation, after it, or not at all.
enum CrashPoint {
    Never,
    Before,
    After,
}

impl DiskContent {
    /// Decides at random whether the process crashes during the next disk operation. `factor`
    /// multiplies the probability of a crash. On a full disk, the process always crashes before the
    /// operation.
    fn choose_crash_point(&mut self, factor: f64) -> CrashPoint {
        if self.is_full {
            return CrashPoint::Before;
        }
        if !self.rng.random_bool(self.crash_probability * factor) {
            return CrashPoint::Never;
        }
        if self.rng.random_bool(0.5) { CrashPoint::Before } else { CrashPoint::After }
    }

    /// Runs the disk operation `work`, unless the process crashes first. An error means that the
    /// process crashed, either before or after the operation.
    ///
    /// Use this function for operations that are much rarer than writes to the log. These
    /// operations get a higher probability of a crash.
    fn run_with_possible_crash(&mut self, work: impl FnOnce(&mut Self)) -> Result<(), LogError> {
        match self.choose_crash_point(RARE_OPERATION_CRASH_FACTOR) {
            CrashPoint::Never => work(self),
            CrashPoint::Before => return Err(simulated_crash_error()),
            CrashPoint::After => {
                work(self);
                return Err(simulated_crash_error());
            }
        }
        Ok(())
    }

    /// Simulates a disk sync, which moves writes from the page cache to the durable log. The newest
    /// `leave_unsynced` writes stay in the page cache.
    fn sync(&mut self, leave_unsynced: usize) {
        let synced = self.unsynced.len().saturating_sub(leave_unsynced);
        for (entries, hard_state) in self.unsynced.drain(..synced) {
            self.log.append(&entries, &hard_state).expect("an in-memory log cannot fail");
        }
    }
}

fn simulated_crash_error() -> LogError {
    LogError::Io { doing: "used", reason: DiskError::new("the simulated process dies here") }
}

fn to_store_error(error: LogError) -> StoreError {
    StoreError::Disk(DiskError::caused_by(&error))
}

impl Disk {
    /// Creates an empty disk. If `members` is given, the log is initialized for a new group of
    /// these members.
    pub(super) fn new(seed: u64, plan: &SimulationPlan, members: Option<&Members>) -> Self {
        let mut log = MemoryLog::default();
        if let Some(members) = members {
            log.initialize(members).expect("an in-memory log cannot fail");
        }
        Self(Arc::new(Mutex::new(DiskContent {
            log,
            unsynced: Vec::new(),
            is_log_damaged: false,
            tree: None,
            snapshot: None,
            received: None,
            is_full: false,
            is_almost_full: false,
            crash_probability: plan.disk_crash_probability,
            slow_sync_probability: plan.slow_sync_probability,
            is_in_slow_sync: false,
            rng: StdRng::seed_from_u64(seed),
        })))
    }

    fn lock_content(&self) -> MutexGuard<'_, DiskContent> {
        self.0.lock()
    }

    /// Uses up the free space of the disk. If `completely` is false, there is still room for log
    /// entries, but not for a snapshot of the store's data.
    pub(super) fn use_up_space(&self, completely: bool) {
        let mut content = self.lock_content();
        content.is_full = completely;
        content.is_almost_full = !completely;
    }

    /// Makes space available again on a full or almost full disk.
    pub(super) fn make_space_available(&self) {
        let mut content = self.lock_content();
        content.is_full = false;
        content.is_almost_full = false;
    }

    /// Disables the random faults of the disk. However, if all syncs of this disk are slow, they
    /// remain slow.
    pub(super) fn disable_faults(&self) {
        self.make_space_available();
        let mut content = self.lock_content();
        content.crash_probability = 0.0;
        // Turn off the occasional slow syncs by rounding their probability down to 0. A permanently
        // slow disk has the probability 1, which does not change.
        content.slow_sync_probability = content.slow_sync_probability.floor();
    }

    /// Returns the index of the last log entry, including the entries that are not yet synced.
    pub(super) fn last_index(&self) -> u64 {
        let content = self.lock_content();
        let unsynced = content.unsynced.iter().filter_map(|(entries, _)| entries.last());
        unsynced.map(|entry| entry.index).fold(content.log.last_index(), u64::max)
    }

    /// Returns whether the member has started a slow disk sync during its current work.
    pub(super) fn has_slow_fsync_started(&self) -> bool {
        self.lock_content().is_in_slow_sync
    }

    /// Returns whether the member's latest work included a slow disk sync, and resets this flag.
    pub(super) fn take_slow_fsync_started(&self) -> bool {
        std::mem::take(&mut self.lock_content().is_in_slow_sync)
    }

    /// Simulates the recovery from a lost quorum: makes `member` the only member of a new Raft
    /// group, with the data on this disk. Returns the log index at which the new group begins.
    pub(super) fn recover_from_lost_quorum(
        &self,
        member: u64,
        cipher: &Cipher,
        random: u32,
    ) -> anyhow::Result<u64> {
        let OpenedDisk { log, mut machine, applied, .. } = self.open(0)?;
        let applied = replay_into_new_group(member, &log, cipher, &mut machine, &applied, random)?;
        let index = applied.position.index;
        let entries = machine.entries().clone();
        let revision = machine.revision();
        self.lock_content().received = Some(SavedState { entries, revision, applied });
        Ok(index)
    }

    /// Simulates a power cut, which loses unsynced writes.
    pub(super) fn lose_power(&self) {
        self.lock_content().unsynced.clear();
    }

    /// Returns whether the member could still start if `part` of its disk were damaged.
    pub(super) fn can_start_without(&self, part: DiskPart) -> bool {
        let content = self.lock_content();
        let has_complete_log = content.log.last_truncated_entry().index <= FIRST_POSITION.index;
        match part {
            DiskPart::Tree => content.snapshot.is_some() || has_complete_log,
            DiskPart::Snapshot => content.tree.is_some() || has_complete_log,
            DiskPart::TreeAndSnapshot => has_complete_log,
            DiskPart::Log => false,
        }
    }

    /// Damages one part of the disk. The part then cannot be used, as if its checksum were wrong.
    pub(super) fn damage(&self, part: DiskPart) {
        let mut content = self.lock_content();
        if matches!(part, DiskPart::Tree | DiskPart::TreeAndSnapshot) {
            content.tree = None;
        }
        if matches!(part, DiskPart::Snapshot | DiskPart::TreeAndSnapshot) {
            content.snapshot = None;
        }
        content.is_log_damaged |= part == DiskPart::Log;
    }

    /// Returns whether the log is damaged. A member with a damaged log cannot start.
    pub(super) fn is_log_damaged(&self) -> bool {
        self.lock_content().is_log_damaged
    }

    /// Loads the content of the simulated disk, as `disk::open` does for a real disk. The error
    /// explains why a member cannot start from this content.
    pub(super) fn open(&self, history_bytes: usize) -> anyhow::Result<OpenedDisk> {
        let mut content = self.lock_content();
        if let Some(received) = content.received.take() {
            let position = received.applied.position;
            content.tree = None;
            if content.log.last_truncated_entry().index < position.index
                && !is_bug_injected(PlantedBug::HalfSnapshot)
            {
                let mut hard_state = content.log.hard_state();
                hard_state.term = hard_state.term.max(position.term);
                hard_state.commit = position.index;
                content.log.reset(position, &hard_state).expect("an in-memory log cannot fail");
            }
            content.snapshot = Some(received);
        }
        // Sync all pending writes first, so that the member starts only from durable data.
        content.sync(0);
        let truncated = content.log.last_truncated_entry();
        let covers_truncated_log =
            |saved: &&SavedState| saved.applied.position.index >= truncated.index;
        let tree = content.tree.as_ref().filter(covers_truncated_log);
        let saved = match tree.or(content.snapshot.as_ref().filter(covers_truncated_log)).cloned() {
            Some(saved) => saved,
            None if truncated.index <= FIRST_POSITION.index => SavedState {
                entries: Entries::new(),
                revision: Revision(0),
                applied: AppliedLogState {
                    position: if content.log.initial_members().is_some() {
                        FIRST_POSITION
                    } else {
                        LogPosition::default()
                    },
                    members: Arc::new(content.log.initial_members().unwrap_or_default()),
                },
            },
            None => {
                bail!(
                    "the simulated disk has lost data: the log is truncated up to entry {}, but \
                     no saved state covers that entry",
                    truncated.index
                );
            }
        };
        if saved.applied.position.index > content.log.last_index() {
            bail!(
                "the log ends at entry {}, but the saved state has already applied entry {}",
                content.log.last_index(),
                saved.applied.position.index
            );
        }
        let machine = StateMachine::restore(saved.entries, saved.revision);
        let shared = Arc::new(SharedStoreState::new(ReadableStoreState {
            snapshot: Snapshot::new(machine.entries().clone(), machine.revision()),
            digest: machine.digest(),
            bytes: machine.bytes(),
            applied: saved.applied.clone(),
            history: WatchEventHistory::new(
                saved.revision,
                Duration::from_secs(300),
                history_bytes,
            ),
        }));
        let log = SimLog { in_memory: content.log.clone(), disk: self.clone() };
        Ok(OpenedDisk { log, machine, applied: saved.applied, shared })
    }
}

/// The log and the state that were loaded from a simulated disk. A member starts from them.
pub(super) struct OpenedDisk {
    pub(super) log: SimLog,
    pub(super) machine: StateMachine,
    pub(super) applied: AppliedLogState,
    pub(super) shared: Arc<SharedStoreState>,
}

/// A Raft log that is stored on a simulated [`Disk`].
pub(super) struct SimLog {
    /// The log as the running process sees it, which includes the writes that are not yet durable.
    in_memory: MemoryLog,
    disk: Disk,
}

impl LogStore for SimLog {
    fn initial_members(&self) -> Option<Members> {
        self.in_memory.initial_members()
    }

    fn initialize(&mut self, members: &Members) -> Result<(), LogError> {
        self.in_memory.initialize(members)?;
        self.disk.lock_content().log.initialize(members)
    }

    fn hard_state(&self) -> HardState {
        self.in_memory.hard_state()
    }

    fn last_truncated_entry(&self) -> LogPosition {
        self.in_memory.last_truncated_entry()
    }

    fn last_index(&self) -> u64 {
        self.in_memory.last_index()
    }

    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), LogError> {
        self.in_memory.append(entries, hard_state)?;
        let mut hard_state = hard_state.clone();
        if is_bug_injected(PlantedBug::ForgetVote) {
            hard_state.vote = 0;
        }
        let mut content = self.disk.lock_content();
        let written = (entries.to_vec(), hard_state);
        match content.choose_crash_point(1.0) {
            CrashPoint::Before => {
                if !content.is_full && content.rng.random_bool(0.5) {
                    content.unsynced.push(written);
                }
                Err(simulated_crash_error())
            }
            crash_point => {
                content.unsynced.push(written);
                content.sync(usize::from(is_bug_injected(PlantedBug::AcknowledgeBeforeSync)));
                let slow_syncs = content.slow_sync_probability;
                content.is_in_slow_sync |= content.rng.random_bool(slow_syncs);
                if matches!(crash_point, CrashPoint::After) {
                    Err(simulated_crash_error())
                } else {
                    Ok(())
                }
            }
        }
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        self.in_memory.entries(low, high, max_bytes)
    }

    fn term(&self, index: u64) -> Result<u64, LogError> {
        self.in_memory.term(index)
    }

    fn truncate(&mut self, to: LogPosition) -> Result<(), LogError> {
        self.in_memory.truncate(to)?;
        self.disk.lock_content().run_with_possible_crash(|content| {
            content.log.truncate(to).expect("an in-memory log cannot fail")
        })
    }

    fn reset(&mut self, to: LogPosition, hard_state: &HardState) -> Result<(), LogError> {
        self.in_memory.reset(to, hard_state)?;
        self.disk.lock_content().run_with_possible_crash(|content| {
            content.unsynced.clear();
            content.log.reset(to, hard_state).expect("an in-memory log cannot fail");
        })
    }

    fn size_bytes(&self) -> u64 {
        self.in_memory.size_bytes()
    }

    fn close(&mut self) -> Result<(), LogError> {
        Ok(())
    }
}

/// Saves a member's data to a simulated [`Disk`] from time to time. To imitate a background thread,
/// a save finishes only after several more calls of `checkpoint_if_due`.
pub(super) struct SimulatedSnapshotWriter {
    disk: Disk,
    shared: Arc<SharedStoreState>,
    /// The number of applied log entries after which the store's data is saved to disk again.
    entries_per_save: u64,
    entries_since_save: u64,
    /// The data that is being saved, and how many more calls of `checkpoint_if_due` it takes until
    /// the save finishes.
    saving: Option<(SavedState, u32)>,
}

impl SimulatedSnapshotWriter {
    pub(super) fn new(disk: Disk, shared: Arc<SharedStoreState>, entries_per_save: u64) -> Self {
        Self { disk, shared, entries_per_save, entries_since_save: 0, saving: None }
    }

    fn copy_published_state(&self) -> SavedState {
        let view = self.shared.view.read();
        SavedState {
            entries: view.snapshot.entries().clone(),
            revision: view.snapshot.revision(),
            applied: view.applied.clone(),
        }
    }
}

impl Checkpointer for SimulatedSnapshotWriter {
    fn record_log_growth(&mut self, _: u64) {
        self.entries_since_save += 1;
    }

    fn checkpoint_if_due(
        &mut self,
        _: u64,
        _: u64,
        _: LogPosition,
    ) -> Result<Option<LogPosition>, StoreError> {
        let Some((mut saved, calls_left)) = self.saving.take() else {
            if self.entries_since_save >= self.entries_per_save {
                self.entries_since_save = 0;
                self.saving = Some((self.copy_published_state(), CALLS_PER_SAVE));
            }
            return Ok(None);
        };
        if calls_left > 0 {
            self.saving = Some((saved, calls_left - 1));
            return Ok(None);
        }
        if is_bug_injected(PlantedBug::ApplyTwice) {
            let view = self.shared.view.read();
            saved.entries = view.snapshot.entries().clone();
            saved.revision = view.snapshot.revision();
        }
        let position = saved.applied.position;
        // The real store saves its data twice: first as a snapshot file, and then in a database.
        // The process may crash between the two writes. The database is written later, so give it
        // the member's newest data.
        let tree = if is_bug_injected(PlantedBug::ApplyTwice) {
            saved.clone()
        } else {
            self.copy_published_state()
        };
        let mut content = self.disk.lock_content();
        if content.is_almost_full {
            return Ok(None);
        }
        content
            .run_with_possible_crash(|content| content.snapshot = Some(saved))
            .map_err(to_store_error)?;
        content
            .run_with_possible_crash(|content| content.tree = Some(tree))
            .map_err(to_store_error)?;
        Ok(Some(position))
    }

    fn save_received_snapshot(
        &mut self,
        meta: &SavedDataSummary,
        entries: &Entries,
    ) -> Result<(), StoreError> {
        self.saving = None;
        let entries = entries.clone();
        let applied = meta.applied.clone();
        let saved = SavedState { entries, revision: meta.revision, applied };
        self.disk
            .lock_content()
            .run_with_possible_crash(|content| content.received = Some(saved))
            .map_err(to_store_error)
    }

    fn adopt_received_snapshot(&mut self) -> Result<(), StoreError> {
        self.entries_since_save = 0;
        let adopt = |content: &mut DiskContent| {
            content.snapshot = content.received.take();
            content.tree = None;
        };
        self.disk.lock_content().run_with_possible_crash(adopt).map_err(to_store_error)
    }

    fn close(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
}
