//! Simulated disk that can fail at every step, with the log and the state on
//! it.
//!
//! The disk's content survives a crash of the process, its memory does not. At
//! each operation the process may crash, before the operation or after. A batch
//! is on the disk as a whole or not at all: the real log writes each as one
//! record with a checksum, and has its own tests for torn writes.
//!
//! The machine may survive its process. Then the next process reads writes that
//! were not synced, and a power cut may still remove them.
//!
//! A sync may take seconds. Then the messages that the process sent before it are
//! on their way, and all others wait ([`Disk::is_slow`]).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raft::eraftpb::{Entry, HardState};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::plan::Plan;
use super::planted::{Bug, is_planted};
use crate::checkpointer::Checkpointer;
use crate::disk::force::new_group;
use crate::encryption::Cipher;
use crate::log::memory::MemoryLog;
use crate::log::{FIRST, LogError, LogStore, Position};
use crate::members::Members;
use crate::state::Meta;
use crate::state_machine::{Entries, StateMachine};
use crate::types::{Revision, StoreError};
use crate::view::history::History;
use crate::view::{Applied, Shared, Snapshot, View};

/// Calls of the checkpointer that a save takes: the real one saves on another
/// thread.
const SAVE_TAKES: u32 = 5;

/// Crashes during a rare operation, for one during a write to the log.
const RARE: f64 = 5.0;

/// One member's disk. Clones are the same disk.
#[derive(Clone)]
pub(super) struct Disk(Arc<Mutex<Content>>);

struct Content {
    log: MemoryLog,
    /// Writes that are only in the page cache: a process died between a write
    /// and its sync, or the disk lies about syncs.
    unsynced: Vec<(Vec<Entry>, HardState)>,
    /// The log after the last saved state is damaged.
    damaged: bool,
    tree: Option<Saved>,
    snapshot: Option<Saved>,
    /// Received from the leader, not yet adopted.
    received: Option<Saved>,
    full: bool,
    /// There is room for the log, but not for a saved state.
    cramped: bool,
    failpoint: f64,
    /// Share of syncs that are slow.
    slow_syncs: f64,
    /// A sync of this turn is slow.
    slow: bool,
    rng: StdRng,
}

/// An applied state.
#[derive(Clone)]
struct Saved {
    entries: Entries,
    revision: Revision,
    applied: Applied,
}

/// Parts of a disk that may turn out damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Tree,
    Snapshot,
    Both,
    Log,
}

/// Moment of a crash, relative to a disk operation.
enum CrashPoint {
    Never,
    Before,
    After,
}

impl Content {
    fn crash_point(&mut self, factor: f64) -> CrashPoint {
        if self.full {
            return CrashPoint::Before;
        }
        if !self.rng.random_bool(self.failpoint * factor) {
            return CrashPoint::Never;
        }
        if self.rng.random_bool(0.5) { CrashPoint::Before } else { CrashPoint::After }
    }

    /// Does `work` unless the process crashes before it. An error means that it
    /// crashed, before or after. This is for operations that are much rarer than
    /// writes to the log, and so crash more often.
    fn at_risk(&mut self, work: impl FnOnce(&mut Self)) -> Result<(), LogError> {
        match self.crash_point(RARE) {
            CrashPoint::Never => work(self),
            CrashPoint::Before => return Err(died()),
            CrashPoint::After => {
                work(self);
                return Err(died());
            }
        }
        Ok(())
    }

    /// Makes all writes durable except the last `kept_back`.
    fn sync(&mut self, kept_back: usize) {
        let synced = self.unsynced.len().saturating_sub(kept_back);
        for (entries, hard_state) in self.unsynced.drain(..synced) {
            self.log.append(&entries, &hard_state).expect("memory does not fail");
        }
    }
}

fn died() -> LogError {
    LogError::Io { doing: "used", reason: "the simulated process dies here".into() }
}

fn refused(error: LogError) -> StoreError {
    StoreError::Disk(error.to_string())
}

impl Disk {
    /// Creates an empty disk; with `members`, that of a founding member.
    pub(super) fn new(seed: u64, plan: &Plan, members: Option<&Members>) -> Self {
        let mut log = MemoryLog::default();
        if let Some(members) = members {
            log.initialize(members).expect("memory does not fail");
        }
        Self(Arc::new(Mutex::new(Content {
            log,
            unsynced: Vec::new(),
            damaged: false,
            tree: None,
            snapshot: None,
            received: None,
            full: false,
            cramped: false,
            failpoint: plan.failpoint,
            slow_syncs: plan.slow_syncs,
            slow: false,
            rng: StdRng::seed_from_u64(seed),
        })))
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock()
    }

    /// Fills the disk completely, or leaves room for the log.
    pub(super) fn fill(&self, all: bool) {
        let mut content = self.content();
        (content.full, content.cramped) = (all, !all);
    }

    /// Frees the space again.
    pub(super) fn make_room(&self) {
        let mut content = self.content();
        (content.full, content.cramped) = (false, false);
    }

    /// Disables all faults, but a disk whose every sync is slow stays so.
    pub(super) fn calm_down(&self) {
        self.make_room();
        let mut content = self.content();
        (content.failpoint, content.slow_syncs) = (0.0, content.slow_syncs.floor());
    }

    /// Index of the last log entry.
    pub(super) fn last_index(&self) -> u64 {
        let content = self.content();
        let waiting = content.unsynced.iter().filter_map(|(entries, _)| entries.last());
        waiting.map(|entry| entry.index).fold(content.log.last_index(), u64::max)
    }

    /// Whether a slow sync has begun in this turn.
    pub(super) fn is_slow(&self) -> bool {
        self.content().slow
    }

    /// Ends the turn, and returns whether it had a slow sync.
    pub(super) fn end_turn(&self) -> bool {
        std::mem::take(&mut self.content().slow)
    }

    /// Makes a member of this disk's group the only member of a new one. Returns the
    /// log position from which it begins.
    pub(super) fn begin_group(
        &self,
        member: u64,
        cipher: &Cipher,
        random: u32,
    ) -> Result<u64, String> {
        let Opened { log, mut machine, applied, .. } = self.open(0)?;
        let applied = new_group(member, &log, cipher, &mut machine, &applied, random)
            .map_err(|error| error.to_string())?;
        let index = applied.position.index;
        let entries = machine.entries().clone();
        let revision = machine.revision();
        self.content().received = Some(Saved { entries, revision, applied });
        Ok(index)
    }

    /// Simulates a power cut, which loses unsynced writes.
    pub(super) fn lose_power(&self) {
        self.content().unsynced.clear();
    }

    /// Whether a member could start again without this part.
    pub(super) fn survives(&self, part: Part) -> bool {
        let content = self.content();
        let from_the_start = content.log.truncated().index <= FIRST.index;
        match part {
            Part::Tree => content.snapshot.is_some() || from_the_start,
            Part::Snapshot => content.tree.is_some() || from_the_start,
            Part::Both => from_the_start,
            Part::Log => false,
        }
    }

    /// Damages a part, so that its checksum fails and it cannot be used.
    pub(super) fn damage(&self, part: Part) {
        let mut content = self.content();
        if matches!(part, Part::Tree | Part::Both) {
            content.tree = None;
        }
        if matches!(part, Part::Snapshot | Part::Both) {
            content.snapshot = None;
        }
        content.damaged |= part == Part::Log;
    }

    /// Whether the log is damaged, which prevents every start.
    pub(super) fn is_damaged(&self) -> bool {
        self.content().damaged
    }

    /// Loads the content of the disk, as `disk::open` does for a real one.
    pub(super) fn open(&self, history_bytes: usize) -> Result<Opened, String> {
        let mut content = self.content();
        if let Some(received) = content.received.take() {
            let position = received.applied.position;
            content.tree = None;
            if content.log.truncated().index < position.index && !is_planted(Bug::HalfSnapshot) {
                let mut hard_state = content.log.hard_state();
                hard_state.term = hard_state.term.max(position.term);
                hard_state.commit = position.index;
                content.log.reset(position, &hard_state).expect("memory does not fail");
            }
            content.snapshot = Some(received);
        }
        // Everything that is read is made durable first.
        content.sync(0);
        let truncated = content.log.truncated();
        let reaches = |saved: &&Saved| saved.applied.position.index >= truncated.index;
        let tree = content.tree.as_ref().filter(reaches);
        let saved = match tree.or(content.snapshot.as_ref().filter(reaches)).cloned() {
            Some(saved) => saved,
            None if truncated.index <= FIRST.index => Saved {
                entries: Entries::new(),
                revision: Revision(0),
                applied: Applied {
                    position: if content.log.bootstrap().is_some() {
                        FIRST
                    } else {
                        Position::default()
                    },
                    members: Arc::new(content.log.bootstrap().unwrap_or_default()),
                },
            },
            None => return Err(format!("no state since entry {}", truncated.index)),
        };
        if saved.applied.position.index > content.log.last_index() {
            return Err(format!(
                "the log ends at entry {}, entry {} was applied",
                content.log.last_index(),
                saved.applied.position.index
            ));
        }
        let machine = StateMachine::restore(saved.entries, saved.revision);
        let shared = Arc::new(Shared::new(View {
            snapshot: Snapshot::new(machine.entries().clone(), machine.revision()),
            digest: machine.digest(),
            bytes: machine.bytes(),
            applied: saved.applied.clone(),
            history: History::new(saved.revision, Duration::from_secs(300), history_bytes),
        }));
        let log = SimLog { seen: content.log.clone(), disk: self.clone() };
        Ok(Opened { log, machine, applied: saved.applied, shared })
    }
}

/// State from which a member starts.
pub(super) struct Opened {
    pub(super) log: SimLog,
    pub(super) machine: StateMachine,
    pub(super) applied: Applied,
    pub(super) shared: Arc<Shared>,
}

/// A log on a [`Disk`].
pub(super) struct SimLog {
    /// The log as the process sees it.
    seen: MemoryLog,
    disk: Disk,
}

impl LogStore for SimLog {
    fn bootstrap(&self) -> Option<Members> {
        self.seen.bootstrap()
    }

    fn initialize(&mut self, members: &Members) -> Result<(), LogError> {
        self.seen.initialize(members)?;
        self.disk.content().log.initialize(members)
    }

    fn hard_state(&self) -> HardState {
        self.seen.hard_state()
    }

    fn truncated(&self) -> Position {
        self.seen.truncated()
    }

    fn last_index(&self) -> u64 {
        self.seen.last_index()
    }

    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), LogError> {
        self.seen.append(entries, hard_state)?;
        let mut hard_state = hard_state.clone();
        if is_planted(Bug::ForgetVote) {
            hard_state.vote = 0;
        }
        let mut content = self.disk.content();
        let written = (entries.to_vec(), hard_state);
        match content.crash_point(1.0) {
            CrashPoint::Before => {
                if !content.full && content.rng.random_bool(0.5) {
                    content.unsynced.push(written);
                }
                Err(died())
            }
            crash_point => {
                content.unsynced.push(written);
                content.sync(usize::from(is_planted(Bug::AcknowledgeBeforeSync)));
                let slow_syncs = content.slow_syncs;
                content.slow |= content.rng.random_bool(slow_syncs);
                if matches!(crash_point, CrashPoint::After) { Err(died()) } else { Ok(()) }
            }
        }
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, LogError> {
        self.seen.entries(low, high, max_bytes)
    }

    fn term(&self, index: u64) -> Result<u64, LogError> {
        self.seen.term(index)
    }

    fn truncate(&mut self, to: Position) -> Result<(), LogError> {
        self.seen.truncate(to)?;
        self.disk
            .content()
            .at_risk(|content| content.log.truncate(to).expect("memory does not fail"))
    }

    fn reset(&mut self, to: Position, hard_state: &HardState) -> Result<(), LogError> {
        self.seen.reset(to, hard_state)?;
        self.disk.content().at_risk(|content| {
            content.unsynced.clear();
            content.log.reset(to, hard_state).expect("memory does not fail");
        })
    }

    fn bytes(&self) -> u64 {
        self.seen.bytes()
    }

    fn close(&mut self) -> Result<(), LogError> {
        Ok(())
    }
}

/// Saves the state to a [`Disk`], some turns after a save was due.
pub(super) struct SimCheckpointer {
    disk: Disk,
    shared: Arc<Shared>,
    every: u64,
    uncovered: u64,
    saving: Option<(Saved, u32)>,
}

impl SimCheckpointer {
    pub(super) fn new(disk: Disk, shared: Arc<Shared>, every: u64) -> Self {
        Self { disk, shared, every, uncovered: 0, saving: None }
    }

    fn published(&self) -> Saved {
        let view = self.shared.view.read();
        Saved {
            entries: view.snapshot.entries().clone(),
            revision: view.snapshot.revision(),
            applied: view.applied.clone(),
        }
    }
}

impl Checkpointer for SimCheckpointer {
    fn note(&mut self, _: u64) {
        self.uncovered += 1;
    }

    fn follow(&mut self, _: u64, _: u64, _: Position) -> Result<Option<Position>, StoreError> {
        let Some((mut saved, left)) = self.saving.take() else {
            if self.uncovered >= self.every {
                self.uncovered = 0;
                self.saving = Some((self.published(), SAVE_TAKES));
            }
            return Ok(None);
        };
        if left > 0 {
            self.saving = Some((saved, left - 1));
            return Ok(None);
        }
        if is_planted(Bug::ApplyTwice) {
            let view = self.shared.view.read();
            saved.entries = view.snapshot.entries().clone();
            saved.revision = view.snapshot.revision();
        }
        let position = saved.applied.position;
        // The process may crash between the two files. The tree is written
        // later, from the state applied by then.
        let tree = if is_planted(Bug::ApplyTwice) { saved.clone() } else { self.published() };
        let mut content = self.disk.content();
        if content.cramped {
            return Ok(None);
        }
        content.at_risk(|content| content.snapshot = Some(saved)).map_err(refused)?;
        content.at_risk(|content| content.tree = Some(tree)).map_err(refused)?;
        Ok(Some(position))
    }

    fn receive(&mut self, meta: &Meta, entries: &Entries) -> Result<(), StoreError> {
        self.saving = None;
        let entries = entries.clone();
        let applied = meta.applied.clone();
        let saved = Saved { entries, revision: meta.revision, applied };
        self.disk.content().at_risk(|content| content.received = Some(saved)).map_err(refused)
    }

    fn adopt(&mut self) -> Result<(), StoreError> {
        self.uncovered = 0;
        let adopt = |content: &mut Content| {
            content.snapshot = content.received.take();
            content.tree = None;
        };
        self.disk.content().at_risk(adopt).map_err(refused)
    }

    fn close(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
}
