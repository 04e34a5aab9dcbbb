//! Saves the applied state in the background, so that the log before it can be
//! dropped.
//!
//! A thread writes snapshots and the state tree from the published state, so
//! writes never wait for either: the log alone makes them durable. It starts
//! after a certain amount of new log, never by the clock, so an idle store
//! writes nothing.
//!
//! A checkpoint is due after `snapshot_log_bytes` of log, or as much log as the
//! state is large, which keeps its cost in proportion to the writes. It first
//! writes a snapshot, which allows the log before it to be dropped. Then it
//! updates the state tree with the difference to the last save, however often a
//! key changed in between. A clean close saves only the tree.
//!
//! If the log grows much faster than the checkpointer works, the driver waits:
//! slow writes are better than a full disk.
//!
//! A tree that takes far more space than its content is deleted and rewritten,
//! after a save or at the start. One that could not be saved is deleted too.
//!
//! If the disk has no room for a snapshot, the log is kept instead, and the
//! next checkpoint tries again. Only a failed write to the log itself stops the
//! store.
//!
//! The last saved state keeps entries in memory that were deleted since. So a
//! state that has become much smaller is saved again, regardless of the amount
//! of new log. The end of a job wakes the driver, since the state may have
//! shrunk meanwhile and no further write may come.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::thread::JoinHandle;

use imbl::ordmap::DiffItem;
use tokio::sync::mpsc::WeakSender;

use crate::encryption::Cipher;
use crate::log::Position;
use crate::messages::request::Request;
use crate::state::snapshot_file::{self, SnapshotError};
use crate::state::{Change, Meta, Save, StateError, StateStore};
use crate::state_machine::Entries;
use crate::types::{Revision, StoreError};
use crate::view::{Shared, View};

/// The driver waits when the log exceeds this multiple of the amount after
/// which a checkpoint is due.
const PATIENCE: u64 = 4;

/// Bytes of history saved with the tree, from which watches can resume after a
/// restart. Every start reads them.
const SAVED_HISTORY_BYTES: usize = 4 << 20;

/// Maximum size of the tree: a multiple of the state, plus a constant.
const TREE_FACTOR: u64 = 4;
const TREE_SLACK: u64 = 32 << 20;

/// A state is saved again when it has shrunk by this factor, if the saved one
/// is large enough.
const SHRUNK: u64 = 4;
const SHRUNK_FROM: u64 = 4 << 20;

/// Allowance for file sizes being rounded up, and for one round of the driver.
const DISK_SLACK: u64 = 32 << 20;

/// Maximum disk space of a store whose live keys and values take `state_bytes`,
/// however often they are written.
pub(crate) fn disk_bound(state_bytes: u64, snapshot_log_bytes: u64, kept_log_bytes: u64) -> u64 {
    // Log before a checkpoint, during a checkpoint, overhead of frames, and log
    // kept for slow followers.
    let log = snapshot_log_bytes.max(state_bytes) * (1 + PATIENCE + 1) + kept_log_bytes;
    // The old snapshot is deleted after the new one is complete.
    let snapshots = 2 * state_bytes;
    // A save may add the whole state once more before the tree counts as too
    // large.
    let tree = TREE_SLACK + (TREE_FACTOR + 1) * state_bytes;
    log + snapshots + tree + DISK_SLACK
}

/// Saves the applied state, so that the log can be truncated.
pub(crate) trait Checkpointer: Send {
    /// Counts applied log.
    fn note(&mut self, bytes: u64);

    /// Starts a checkpoint if one is due. Returns the position up to which the
    /// log may be dropped, once after each checkpoint.
    fn follow(
        &mut self,
        state_bytes: u64,
        log_bytes: u64,
        applied: Position,
    ) -> Result<Option<Position>, StoreError>;

    /// Writes a state received from the leader. It is durable on return, but
    /// not yet valid: the caller replaces the log, then calls
    /// [`Checkpointer::adopt`]. After a crash in between, the next start
    /// completes this.
    fn receive(&mut self, meta: &Meta, entries: &Entries) -> Result<(), StoreError>;

    /// Makes the received state the current one.
    fn adopt(&mut self) -> Result<(), StoreError>;

    /// Makes a checkpoint due that keeps no earlier file.
    fn rewrite(&mut self) {}

    /// The result of the last [`Checkpointer::rewrite`]; `None` until it has ended.
    fn rewritten(&self) -> Option<Result<(), StoreError>> {
        Some(Ok(()))
    }

    /// Saves the state and stops.
    fn close(&mut self) -> Result<(), StoreError>;
}

/// In-memory fake. Nothing is replayed, so only slow followers need the log.
pub(crate) struct MemoryCheckpointer;

/// Maximum log of a store in memory, and what remains when it is truncated.
const MEMORY_LOG_BYTES: u64 = 1 << 20;
pub(crate) const MEMORY_KEPT_BYTES: u64 = MEMORY_LOG_BYTES / 2;

impl Checkpointer for MemoryCheckpointer {
    fn note(&mut self, _: u64) {}

    fn follow(
        &mut self,
        _: u64,
        log_bytes: u64,
        applied: Position,
    ) -> Result<Option<Position>, StoreError> {
        Ok((log_bytes > MEMORY_LOG_BYTES).then_some(applied))
    }

    fn receive(&mut self, _: &Meta, _: &Entries) -> Result<(), StoreError> {
        Ok(())
    }

    fn adopt(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn close(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
}

/// The checkpointer of a store on disk, as the driver sees it.
pub(crate) struct DiskCheckpointer {
    jobs_tx: SyncSender<Job>,
    done_rx: Receiver<Result<Outcome, StoreError>>,
    thread: Option<JoinHandle<()>>,
    snapshots: PathBuf,
    cipher: Arc<Cipher>,
    /// Position of a received state that is not adopted yet.
    received: Option<Position>,
    snapshot_log_bytes: u64,
    /// Log since the start of the last checkpoint.
    uncovered: u64,
    /// Bytes of the state when it was last saved.
    saved_bytes: u64,
    busy: bool,
    rewrite: Rewrite,
}

/// Progress of [`Checkpointer::rewrite`].
#[derive(PartialEq)]
enum Rewrite {
    Due,
    Running,
    NoRoom,
    Done,
}

enum Job {
    /// Snapshot and tree.
    Checkpoint,
    /// Snapshot, and a tree from scratch.
    Rewrite,
    /// The tree alone.
    Save,
    /// Nothing more.
    End,
}

/// The result of a job.
struct Outcome {
    /// The position that a new snapshot covers.
    covered: Option<Position>,
    /// Size of the saved state, including writes made after the job was queued.
    saved_bytes: u64,
}

/// State of the checkpointer's thread.
pub(crate) struct Work {
    pub(crate) shared: Arc<Shared>,
    pub(crate) state: Box<dyn StateStore>,
    pub(crate) snapshots: PathBuf,
    pub(crate) cipher: Arc<Cipher>,
    /// Content of the state tree.
    pub(crate) saved: Entries,
    pub(crate) saved_revision: Revision,
}

impl DiskCheckpointer {
    /// Starts the thread. `uncovered` is the amount of log that no snapshot
    /// covers yet.
    pub(crate) fn start(
        mut work: Work,
        driver_tx: WeakSender<Request>,
        snapshot_log_bytes: u64,
        mut uncovered: u64,
    ) -> Result<Self, StoreError> {
        // One job at a time: the driver waits for the result before it sends
        // another.
        let (jobs_tx, jobs_rx) = sync_channel(1);
        let (done_tx, done_rx) = sync_channel(1);
        let snapshots = work.snapshots.clone();
        let cipher = work.cipher.clone();
        let saved_bytes = work.shared.view.read().bytes;
        if work.is_oversized(saved_bytes) {
            // At once: it may have filled the disk that the first write needs.
            work.wipe()?;
            // Makes a checkpoint due.
            uncovered = snapshot_log_bytes.max(saved_bytes);
        }
        work.measure()?;
        let thread = std::thread::Builder::new()
            .name("skiff-keeper".into())
            .spawn(move || work.run(&jobs_rx, &done_tx, &driver_tx))
            .map_err(|error| {
                StoreError::Unavailable(format!("cannot start the checkpointer's thread: {error}"))
            })?;
        Ok(Self {
            jobs_tx,
            done_rx,
            thread: Some(thread),
            snapshots,
            cipher,
            received: None,
            snapshot_log_bytes,
            uncovered,
            saved_bytes,
            busy: false,
            rewrite: Rewrite::Done,
        })
    }

    fn send(&mut self, job: Job) -> Result<(), StoreError> {
        self.jobs_tx.send(job).map_err(|_| gone())?;
        self.busy = true;
        Ok(())
    }

    /// Waits for the current job.
    fn settle(&mut self) -> Result<(), StoreError> {
        if self.busy {
            self.finished(self.done_rx.recv().map_err(|_| gone())?)?;
        }
        Ok(())
    }

    /// Notes the end of a job. Returns the position that its snapshot covers.
    fn finished(
        &mut self,
        done: Result<Outcome, StoreError>,
    ) -> Result<Option<Position>, StoreError> {
        self.busy = false;
        let Outcome { covered, saved_bytes } = done?;
        self.saved_bytes = saved_bytes;
        if self.rewrite == Rewrite::Running {
            self.rewrite = if covered.is_some() { Rewrite::Done } else { Rewrite::NoRoom };
        }
        Ok(covered)
    }
}

impl Checkpointer for DiskCheckpointer {
    fn note(&mut self, bytes: u64) {
        self.uncovered += bytes;
    }

    fn follow(
        &mut self,
        state_bytes: u64,
        _: u64,
        _: Position,
    ) -> Result<Option<Position>, StoreError> {
        let wanted = self.snapshot_log_bytes.max(state_bytes).max(1);
        let mut covered = None;
        if self.busy {
            let done = if self.uncovered > wanted.saturating_mul(PATIENCE) {
                self.done_rx.recv().map_err(|_| gone())?
            } else {
                match self.done_rx.try_recv() {
                    Ok(done) => done,
                    Err(TryRecvError::Empty) => return Ok(None),
                    Err(TryRecvError::Disconnected) => return Err(gone()),
                }
            };
            covered = self.finished(done)?;
        }
        let shrunk = self.saved_bytes >= SHRUNK_FROM && self.saved_bytes / SHRUNK > state_bytes;
        if self.rewrite == Rewrite::Due {
            (self.uncovered, self.rewrite) = (0, Rewrite::Running);
            self.send(Job::Rewrite)?;
        } else if self.uncovered >= wanted || shrunk {
            self.uncovered = 0;
            self.send(Job::Checkpoint)?;
        }
        Ok(covered)
    }

    fn receive(&mut self, meta: &Meta, entries: &Entries) -> Result<(), StoreError> {
        // A running checkpoint would delete the received snapshot as an older
        // one.
        self.settle()?;
        snapshot_file::receive(&self.snapshots, meta, entries, &self.cipher)
            .map_err(|error| StoreError::Disk(error.to_string()))?;
        self.received = Some(meta.applied.position);
        self.uncovered = 0;
        Ok(())
    }

    fn adopt(&mut self) -> Result<(), StoreError> {
        let Some(position) = self.received.take() else { return Ok(()) };
        snapshot_file::adopt(&self.snapshots, position)
            .map_err(|error| StoreError::Disk(error.to_string()))
    }

    fn rewrite(&mut self) {
        self.rewrite = Rewrite::Due;
    }

    fn rewritten(&self) -> Option<Result<(), StoreError>> {
        match self.rewrite {
            Rewrite::Due | Rewrite::Running => None,
            Rewrite::NoRoom => Some(Err(StoreError::Disk("no room for a snapshot".into()))),
            Rewrite::Done => Some(Ok(())),
        }
    }

    fn close(&mut self) -> Result<(), StoreError> {
        self.settle()?;
        self.send(Job::Save)?;
        self.settle()?;
        self.send(Job::End)?;
        match self.thread.take() {
            Some(thread) => thread.join().map_err(|_| gone()),
            None => Ok(()),
        }
    }
}

fn gone() -> StoreError {
    StoreError::Disk("the checkpointer's thread panicked".into())
}

impl Work {
    fn run(
        mut self,
        jobs_rx: &Receiver<Job>,
        done_tx: &SyncSender<Result<Outcome, StoreError>>,
        driver_tx: &WeakSender<Request>,
    ) {
        while let Ok(job @ (Job::Checkpoint | Job::Rewrite | Job::Save)) = jobs_rx.recv() {
            let done = self.work(&job);
            if done_tx.send(done).is_err() {
                return;
            }
            // A full queue keeps the driver awake anyway.
            if let Some(driver_tx) = driver_tx.upgrade() {
                let _ = driver_tx.try_send(Request::Wake);
            }
        }
    }

    fn work(&mut self, job: &Job) -> Result<Outcome, StoreError> {
        let covered = match job {
            Job::Checkpoint | Job::Rewrite => match self.snapshot() {
                Ok(position) => Some(position),
                Err(error) if error.is_full() => {
                    tracing::warn!(%error, "no room for a snapshot, keeping the log instead");
                    // Zero disables the shrink check, so a full disk causes no retry loop.
                    return Ok(Outcome { covered: None, saved_bytes: 0 });
                }
                Err(error) => return Err(StoreError::Disk(error.to_string())),
            },
            Job::Save | Job::End => None,
        };
        if matches!(job, Job::Rewrite) {
            self.wipe()?;
        }
        let mut saved = self.save();
        if saved.as_ref().is_ok_and(|bytes| self.is_oversized(*bytes)) {
            self.wipe()?;
            saved = self.save();
        }
        if let Err(error) = &saved {
            // Snapshot and log hold all of its content.
            tracing::warn!(%error, "the state tree is not saved, removing it until the next time");
            self.wipe()?;
        }
        // Frees entries that only the previously saved state held.
        skiff_malloc::trim();
        self.measure()?;
        Ok(Outcome { covered, saved_bytes: saved.unwrap_or(0) })
    }

    /// Whether the tree's files are too large for a state of `state_bytes`.
    fn is_oversized(&self, state_bytes: u64) -> bool {
        self.state.bytes() > TREE_SLACK + TREE_FACTOR * state_bytes
    }

    /// Publishes the size of tree and snapshots.
    fn measure(&self) -> Result<(), StoreError> {
        let snapshots = snapshot_file::bytes(&self.snapshots)
            .map_err(|error| StoreError::Disk(error.to_string()))?;
        let bytes = self.state.bytes() + snapshots;
        self.shared.counters.state_bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the tree. The next save writes everything.
    fn wipe(&mut self) -> Result<(), StoreError> {
        (self.saved, self.saved_revision) = (Entries::new(), Revision(0));
        self.state.wipe().map_err(|error| StoreError::Disk(error.to_string()))
    }

    /// Writes the changes since the last save. Returns the bytes of the state.
    fn save(&mut self) -> Result<u64, StateError> {
        let (entries, events, meta, state_bytes) = {
            let view = self.shared.view.read();
            let meta = meta(&view);
            let from = self.saved_revision.max(meta.floor);
            let events = view.history.after(from).cloned().collect();
            (view.snapshot.entries().clone(), events, meta, view.bytes)
        };
        self.state.save(&Save {
            changes: changes(&self.saved, &entries),
            events,
            meta: meta.clone(),
        })?;
        self.saved = entries;
        self.saved_revision = meta.revision;
        Ok(state_bytes)
    }

    fn snapshot(&self) -> Result<Position, SnapshotError> {
        let (entries, meta) = {
            let view = self.shared.view.read();
            (view.snapshot.entries().clone(), meta(&view))
        };
        snapshot_file::write(&self.snapshots, &meta, &entries, &self.cipher)?;
        Ok(meta.applied.position)
    }
}

fn meta(view: &View) -> Meta {
    Meta {
        applied: view.applied.clone(),
        revision: view.snapshot.revision(),
        floor: view.history.floor_within(SAVED_HISTORY_BYTES),
        count: view.snapshot.len() as u64,
        digest: view.digest,
    }
}

/// Returns the keys whose entries differ. The cost is that of the changes,
/// since both maps share everything else.
pub(crate) fn changes(old: &Entries, new: &Entries) -> Vec<Change> {
    old.diff(new)
        .map(|item| match item {
            DiffItem::Add(_, new) => Change { old: None, new: Some(new.clone()) },
            DiffItem::Update { old: (_, old), new: (_, new) } => {
                Change { old: Some(old.clone()), new: Some(new.clone()) }
            }
            DiffItem::Remove(_, old) => Change { old: Some(old.clone()), new: None },
        })
        .collect()
}
