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
use crate::state::{EntryChange, Meta, StateError, StateStore, StateUpdate};
use crate::state_machine::Entries;
use crate::types::{Revision, StoreError};
use crate::view::{Shared, View};

/// The driver waits when the log exceeds this multiple of the amount after
/// which a checkpoint is due.
const MAX_LOG_BACKLOG_FACTOR: u64 = 4;

/// Bytes of history saved with the tree, from which watches can resume after a
/// restart. Every start reads them.
const SAVED_HISTORY_BYTES: usize = 4 << 20;

/// Maximum size of the tree: a multiple of the state, plus a constant.
const MAX_TREE_SIZE_FACTOR: u64 = 4;
const TREE_SLACK_BYTES: u64 = 32 << 20;

/// A state is saved again when it has shrunk by this factor, if the saved one
/// is large enough.
const SHRINK_FACTOR: u64 = 4;
const SHRINK_CHECK_MIN_BYTES: u64 = 4 << 20;

/// Allowance for file sizes being rounded up, and for one round of the driver.
const DISK_SLACK_BYTES: u64 = 32 << 20;

/// Maximum disk space of a store whose live keys and values take `state_bytes`,
/// however often they are written.
pub(crate) fn max_disk_bytes(
    state_bytes: u64,
    snapshot_log_bytes: u64,
    kept_log_bytes: u64,
) -> u64 {
    // Log before a checkpoint, during a checkpoint, overhead of frames, and log
    // kept for slow followers.
    let log =
        snapshot_log_bytes.max(state_bytes) * (1 + MAX_LOG_BACKLOG_FACTOR + 1) + kept_log_bytes;
    // The old snapshot is deleted after the new one is complete.
    let snapshots = 2 * state_bytes;
    // A save may add the whole state once more before the tree counts as too
    // large.
    let tree = TREE_SLACK_BYTES + (MAX_TREE_SIZE_FACTOR + 1) * state_bytes;
    log + snapshots + tree + DISK_SLACK_BYTES
}

/// Saves the applied state, so that the log can be truncated.
pub(crate) trait Checkpointer: Send {
    /// Counts applied log.
    fn record_applied_bytes(&mut self, bytes: u64);

    /// Starts a checkpoint if one is due. Returns the position up to which the
    /// log may be dropped, once after each checkpoint.
    fn checkpoint_if_due(
        &mut self,
        state_bytes: u64,
        log_bytes: u64,
        applied: Position,
    ) -> Result<Option<Position>, StoreError>;

    /// Writes a state received from the leader. It is durable on return, but
    /// not yet valid: the caller replaces the log, then calls
    /// [`Checkpointer::adopt`]. After a crash in between, the next start
    /// completes this.
    fn save_received_snapshot(&mut self, meta: &Meta, entries: &Entries) -> Result<(), StoreError>;

    /// Makes the received state the current one.
    fn adopt_received_snapshot(&mut self) -> Result<(), StoreError>;

    /// Makes a checkpoint due that keeps no earlier file.
    fn request_rewrite(&mut self) {}

    /// The result of the last [`Checkpointer::rewrite`]; `None` until it has ended.
    fn rewrite_result(&self) -> Option<Result<(), StoreError>> {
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
    fn record_applied_bytes(&mut self, _: u64) {}

    fn checkpoint_if_due(
        &mut self,
        _: u64,
        log_bytes: u64,
        applied: Position,
    ) -> Result<Option<Position>, StoreError> {
        Ok((log_bytes > MEMORY_LOG_BYTES).then_some(applied))
    }

    fn save_received_snapshot(&mut self, _: &Meta, _: &Entries) -> Result<(), StoreError> {
        Ok(())
    }

    fn adopt_received_snapshot(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn close(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
}

/// The checkpointer of a store on disk, as the driver sees it.
pub(crate) struct DiskCheckpointer {
    jobs_tx: SyncSender<CheckpointJob>,
    done_rx: Receiver<Result<JobOutcome, StoreError>>,
    thread: Option<JoinHandle<()>>,
    snapshot_dir: PathBuf,
    cipher: Arc<Cipher>,
    /// Position of a received state that is not adopted yet.
    received_position: Option<Position>,
    snapshot_log_bytes: u64,
    /// Log since the start of the last checkpoint.
    log_bytes_since_checkpoint: u64,
    /// Bytes of the state when it was last saved.
    saved_bytes: u64,
    is_job_running: bool,
    rewrite_progress: RewriteProgress,
}

/// Progress of [`Checkpointer::rewrite`].
#[derive(PartialEq)]
enum RewriteProgress {
    Due,
    Running,
    NoRoom,
    Done,
}

enum CheckpointJob {
    /// Snapshot and tree.
    Checkpoint,
    /// Snapshot, and a tree from scratch.
    Rewrite,
    /// The tree alone.
    Save,
    /// Nothing more.
    Stop,
}

/// The result of a job.
struct JobOutcome {
    /// The position that a new snapshot covers.
    covered: Option<Position>,
    /// Size of the saved state, including writes made after the job was queued.
    saved_bytes: u64,
}

/// State of the checkpointer's thread.
pub(crate) struct CheckpointWorker {
    pub(crate) shared: Arc<Shared>,
    pub(crate) state: Box<dyn StateStore>,
    pub(crate) snapshots: PathBuf,
    pub(crate) cipher: Arc<Cipher>,
    /// Content of the state tree.
    pub(crate) saved: Entries,
    pub(crate) saved_revision: Revision,
}

impl DiskCheckpointer {
    /// Starts the thread. `uncovered_log_bytes` is the amount of log that no snapshot
    /// covers yet.
    pub(crate) fn start(
        mut worker: CheckpointWorker,
        driver_tx: WeakSender<Request>,
        snapshot_log_bytes: u64,
        mut uncovered_log_bytes: u64,
    ) -> Result<Self, StoreError> {
        // One job at a time: the driver waits for the result before it sends
        // another.
        let (jobs_tx, jobs_rx) = sync_channel(1);
        let (done_tx, done_rx) = sync_channel(1);
        let snapshot_dir = worker.snapshots.clone();
        let cipher = worker.cipher.clone();
        let saved_bytes = worker.shared.view.read().bytes;
        if worker.is_tree_oversized(saved_bytes) {
            // At once: it may have filled the disk that the first write needs.
            worker.delete_tree()?;
            // Makes a checkpoint due.
            uncovered_log_bytes = snapshot_log_bytes.max(saved_bytes);
        }
        worker.publish_disk_usage()?;
        let thread = std::thread::Builder::new()
            .name("skiff-keeper".into())
            .spawn(move || worker.run(&jobs_rx, &done_tx, &driver_tx))
            .map_err(|error| {
                StoreError::Unavailable(format!("cannot start the checkpointer's thread: {error}"))
            })?;
        Ok(Self {
            jobs_tx,
            done_rx,
            thread: Some(thread),
            snapshot_dir,
            cipher,
            received_position: None,
            snapshot_log_bytes,
            log_bytes_since_checkpoint: uncovered_log_bytes,
            saved_bytes,
            is_job_running: false,
            rewrite_progress: RewriteProgress::Done,
        })
    }

    fn start_job(&mut self, job: CheckpointJob) -> Result<(), StoreError> {
        self.jobs_tx.send(job).map_err(|_| thread_panicked_error())?;
        self.is_job_running = true;
        Ok(())
    }

    /// Waits for the current job.
    fn wait_for_running_job(&mut self) -> Result<(), StoreError> {
        if self.is_job_running {
            let job_result = self.done_rx.recv().map_err(|_| thread_panicked_error())?;
            self.record_job_result(job_result)?;
        }
        Ok(())
    }

    /// Notes the end of a job. Returns the position that its snapshot covers.
    fn record_job_result(
        &mut self,
        job_result: Result<JobOutcome, StoreError>,
    ) -> Result<Option<Position>, StoreError> {
        self.is_job_running = false;
        let JobOutcome { covered, saved_bytes } = job_result?;
        self.saved_bytes = saved_bytes;
        if self.rewrite_progress == RewriteProgress::Running {
            self.rewrite_progress =
                if covered.is_some() { RewriteProgress::Done } else { RewriteProgress::NoRoom };
        }
        Ok(covered)
    }
}

impl Checkpointer for DiskCheckpointer {
    fn record_applied_bytes(&mut self, bytes: u64) {
        self.log_bytes_since_checkpoint += bytes;
    }

    fn checkpoint_if_due(
        &mut self,
        state_bytes: u64,
        _: u64,
        _: Position,
    ) -> Result<Option<Position>, StoreError> {
        let checkpoint_threshold = self.snapshot_log_bytes.max(state_bytes).max(1);
        let mut covered = None;
        if self.is_job_running {
            let job_result = if self.log_bytes_since_checkpoint
                > checkpoint_threshold.saturating_mul(MAX_LOG_BACKLOG_FACTOR)
            {
                self.done_rx.recv().map_err(|_| thread_panicked_error())?
            } else {
                match self.done_rx.try_recv() {
                    Ok(job_result) => job_result,
                    Err(TryRecvError::Empty) => return Ok(None),
                    Err(TryRecvError::Disconnected) => return Err(thread_panicked_error()),
                }
            };
            covered = self.record_job_result(job_result)?;
        }

        // Start the next job if one is due.
        let has_shrunk = self.saved_bytes >= SHRINK_CHECK_MIN_BYTES
            && self.saved_bytes / SHRINK_FACTOR > state_bytes;
        if self.rewrite_progress == RewriteProgress::Due {
            self.log_bytes_since_checkpoint = 0;
            self.rewrite_progress = RewriteProgress::Running;
            self.start_job(CheckpointJob::Rewrite)?;
        } else if self.log_bytes_since_checkpoint >= checkpoint_threshold || has_shrunk {
            self.log_bytes_since_checkpoint = 0;
            self.start_job(CheckpointJob::Checkpoint)?;
        }
        Ok(covered)
    }

    fn save_received_snapshot(&mut self, meta: &Meta, entries: &Entries) -> Result<(), StoreError> {
        // A running checkpoint would delete the received snapshot as an older
        // one.
        self.wait_for_running_job()?;
        snapshot_file::write_received(&self.snapshot_dir, meta, entries, &self.cipher)
            .map_err(|error| StoreError::Disk(error.to_string()))?;
        self.received_position = Some(meta.applied.position);
        self.log_bytes_since_checkpoint = 0;
        Ok(())
    }

    fn adopt_received_snapshot(&mut self) -> Result<(), StoreError> {
        let Some(position) = self.received_position.take() else { return Ok(()) };
        snapshot_file::adopt_received(&self.snapshot_dir, position)
            .map_err(|error| StoreError::Disk(error.to_string()))
    }

    fn request_rewrite(&mut self) {
        self.rewrite_progress = RewriteProgress::Due;
    }

    fn rewrite_result(&self) -> Option<Result<(), StoreError>> {
        match self.rewrite_progress {
            RewriteProgress::Due | RewriteProgress::Running => None,
            RewriteProgress::NoRoom => Some(Err(StoreError::Disk("no room for a snapshot".into()))),
            RewriteProgress::Done => Some(Ok(())),
        }
    }

    fn close(&mut self) -> Result<(), StoreError> {
        self.wait_for_running_job()?;
        self.start_job(CheckpointJob::Save)?;
        self.wait_for_running_job()?;
        self.start_job(CheckpointJob::Stop)?;
        match self.thread.take() {
            Some(thread) => thread.join().map_err(|_| thread_panicked_error()),
            None => Ok(()),
        }
    }
}

fn thread_panicked_error() -> StoreError {
    StoreError::Disk("the checkpointer's thread panicked".into())
}

impl CheckpointWorker {
    fn run(
        mut self,
        jobs_rx: &Receiver<CheckpointJob>,
        done_tx: &SyncSender<Result<JobOutcome, StoreError>>,
        driver_tx: &WeakSender<Request>,
    ) {
        while let Ok(
            job @ (CheckpointJob::Checkpoint | CheckpointJob::Rewrite | CheckpointJob::Save),
        ) = jobs_rx.recv()
        {
            let job_result = self.run_job(&job);
            if done_tx.send(job_result).is_err() {
                return;
            }
            // A full queue keeps the driver awake anyway.
            if let Some(driver_tx) = driver_tx.upgrade() {
                let _ = driver_tx.try_send(Request::Wake);
            }
        }
    }

    fn run_job(&mut self, job: &CheckpointJob) -> Result<JobOutcome, StoreError> {
        let covered = match job {
            CheckpointJob::Checkpoint | CheckpointJob::Rewrite => match self.write_snapshot() {
                Ok(position) => Some(position),
                Err(error) if error.is_disk_full() => {
                    tracing::warn!(%error, "no room for a snapshot, keeping the log instead");
                    // Zero disables the shrink check, so a full disk causes no retry loop.
                    return Ok(JobOutcome { covered: None, saved_bytes: 0 });
                }
                Err(error) => return Err(StoreError::Disk(error.to_string())),
            },
            CheckpointJob::Save | CheckpointJob::Stop => None,
        };
        if matches!(job, CheckpointJob::Rewrite) {
            self.delete_tree()?;
        }
        let mut save_result = self.save_tree();
        if save_result.as_ref().is_ok_and(|bytes| self.is_tree_oversized(*bytes)) {
            self.delete_tree()?;
            save_result = self.save_tree();
        }
        if let Err(error) = &save_result {
            // Snapshot and log hold all of its content.
            tracing::warn!(%error, "the state tree is not saved, removing it until the next time");
            self.delete_tree()?;
        }
        // Frees entries that only the previously saved state held.
        skiff_malloc::trim();
        self.publish_disk_usage()?;
        Ok(JobOutcome { covered, saved_bytes: save_result.unwrap_or(0) })
    }

    /// Whether the tree's files are too large for a state of `state_bytes`.
    fn is_tree_oversized(&self, state_bytes: u64) -> bool {
        self.state.size_bytes() > TREE_SLACK_BYTES + MAX_TREE_SIZE_FACTOR * state_bytes
    }

    /// Publishes the size of tree and snapshots.
    fn publish_disk_usage(&self) -> Result<(), StoreError> {
        let snapshot_bytes = snapshot_file::total_bytes(&self.snapshots)
            .map_err(|error| StoreError::Disk(error.to_string()))?;
        let bytes = self.state.size_bytes() + snapshot_bytes;
        self.shared.counters.state_bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the tree. The next save writes everything.
    fn delete_tree(&mut self) -> Result<(), StoreError> {
        self.saved = Entries::new();
        self.saved_revision = Revision(0);
        self.state.delete_all().map_err(|error| StoreError::Disk(error.to_string()))
    }

    /// Writes the changes since the last save. Returns the bytes of the state.
    fn save_tree(&mut self) -> Result<u64, StateError> {
        let (entries, events, meta, state_bytes) = {
            let view = self.shared.view.read();
            let meta = meta_of_view(&view);
            let events_after_revision = self.saved_revision.max(meta.floor);
            let events = view.history.events_after(events_after_revision).cloned().collect();
            (view.snapshot.entries().clone(), events, meta, view.bytes)
        };
        self.state.save(&StateUpdate {
            changes: diff_entries(&self.saved, &entries),
            events,
            meta: meta.clone(),
        })?;
        self.saved = entries;
        self.saved_revision = meta.revision;
        Ok(state_bytes)
    }

    fn write_snapshot(&self) -> Result<Position, SnapshotError> {
        let (entries, meta) = {
            let view = self.shared.view.read();
            (view.snapshot.entries().clone(), meta_of_view(&view))
        };
        snapshot_file::write(&self.snapshots, &meta, &entries, &self.cipher)?;
        Ok(meta.applied.position)
    }
}

fn meta_of_view(view: &View) -> Meta {
    Meta {
        applied: view.applied.clone(),
        revision: view.snapshot.revision(),
        floor: view.history.floor_for_size_limit(SAVED_HISTORY_BYTES),
        count: view.snapshot.len() as u64,
        digest: view.digest,
    }
}

/// Returns the keys whose entries differ. The cost is that of the changes,
/// since both maps share everything else.
pub(crate) fn diff_entries(old: &Entries, new: &Entries) -> Vec<EntryChange> {
    old.diff(new)
        .map(|item| match item {
            DiffItem::Add(_, new) => EntryChange { old: None, new: Some(new.clone()) },
            DiffItem::Update { old: (_, old), new: (_, new) } => {
                EntryChange { old: Some(old.clone()), new: Some(new.clone()) }
            }
            DiffItem::Remove(_, old) => EntryChange { old: Some(old.clone()), new: None },
        })
        .collect()
}
