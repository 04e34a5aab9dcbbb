//! Saves the applied state to disk in the background, so that older log entries can be deleted.
//!
//! The state is saved in two forms: a snapshot file, and the *state tree*, which is a `sled`
//! database that allows a fast start. A background thread writes both from the published state.
//! Clients' writes never wait for that thread, because the log alone makes them durable. The thread
//! starts work when the log has grown by a certain amount, never on a timer, so an idle store
//! writes nothing.
//!
//! A checkpoint is due when the log has grown by `snapshot_log_bytes` or by the size of the state,
//! whichever is larger. This keeps the cost of checkpoints proportional to the writes. A checkpoint
//! first writes a snapshot, which allows the log entries before the snapshot to be deleted. Then it
//! writes the differences since the last save to the state tree, so each key is written once,
//! however often it changed. A clean shutdown saves only the state tree.
//!
//! If the log grows much faster than the checkpointer works, the driver waits for the checkpointer,
//! because slow writes are better than a full disk.
//!
//! If the state tree takes far more disk space than its content needs, the tree is deleted and
//! rewritten. This is checked after each save and at startup. A tree that could not be saved is
//! deleted too.
//!
//! If the disk has no room for a snapshot, the log is kept instead, and the next checkpoint tries
//! again. Only a failed write to the log itself stops the store.
//!
//! The checkpointer keeps the last saved state in memory, including entries that have been deleted
//! since. To free that memory, a state that has become much smaller is saved again, even if the log
//! has hardly grown. The thread wakes the driver after each job, because the state may have shrunk
//! during the job, and there may be no further write that wakes the driver.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::thread::JoinHandle;

use imbl::ordmap::DiffItem;
use tokio::sync::mpsc::WeakSender;

use crate::encryption::Cipher;
use crate::log::LogPosition;
use crate::messages::request::Request;
use crate::state::snapshot_file::{self, SnapshotError};
use crate::state::{EntryChange, SavedDataSummary, StateError, StateStore, StateUpdate};
use crate::state_machine::Entries;
use crate::types::{Revision, StoreError};
use crate::view::{ReadableStoreState, SharedStoreState};

/// The driver waits for a running checkpoint if the log has grown by more than this multiple of the
/// amount that makes a checkpoint due.
const MAX_LOG_BACKLOG_FACTOR: u64 = 4;

/// The maximum bytes of watch history that are saved in the state tree, so that watches can resume
/// after a restart. The store reads this history at every start.
const SAVED_HISTORY_BYTES: usize = 4 << 20;

/// The state tree's files may take this multiple of the state's size, plus `TREE_SLACK_BYTES`. A
/// larger tree is deleted and rewritten.
const MAX_TREE_SIZE_FACTOR: u64 = 4;
const TREE_SLACK_BYTES: u64 = 32 << 20;

/// The state is saved again when it has shrunk by this factor since the last save, unless the saved
/// state was smaller than `SHRINK_CHECK_MIN_BYTES`.
const SHRINK_FACTOR: u64 = 4;
const SHRINK_CHECK_MIN_BYTES: u64 = 4 << 20;

/// Extra disk space in the size estimate. It allows for file sizes that are rounded up, and for the
/// batch of requests that the driver is currently writing.
const DISK_SLACK_BYTES: u64 = 32 << 20;

/// Returns the maximum disk space that a store needs if its live keys and values take
/// `state_bytes`. The limit applies no matter how often the keys are written.
pub(crate) fn max_disk_bytes(
    state_bytes: u64,
    snapshot_log_bytes: u64,
    kept_log_bytes: u64,
) -> u64 {
    // The log consists of four parts: the entries that make a checkpoint due, the entries that
    // arrive during the checkpoint, the overhead of their encoding, and the entries that are kept
    // for slow followers.
    let log =
        snapshot_log_bytes.max(state_bytes) * (1 + MAX_LOG_BACKLOG_FACTOR + 1) + kept_log_bytes;
    // Two snapshots can exist at once, because the old snapshot is deleted only after the new
    // snapshot is complete.
    let snapshots = 2 * state_bytes;
    // The tree's size is checked only after a save, and a save can add the whole state once more.
    let tree = TREE_SLACK_BYTES + (MAX_TREE_SIZE_FACTOR + 1) * state_bytes;
    log + snapshots + tree + DISK_SLACK_BYTES
}

/// Saves the applied state, so that the log can be truncated.
pub(crate) trait Checkpointer: Send {
    /// Records that `bytes` more bytes of the log have been applied.
    fn record_log_growth(&mut self, bytes: u64);

    /// Starts a checkpoint if one is due. If a checkpoint has finished since the last call, returns
    /// the position up to which the log may be deleted. Otherwise returns `None`.
    fn checkpoint_if_due(
        &mut self,
        state_bytes: u64,
        log_bytes: u64,
        applied: LogPosition,
    ) -> Result<Option<LogPosition>, StoreError>;

    /// Writes a snapshot that was received from the leader to disk. The snapshot is durable when
    /// this method returns, but it is not yet in use. The caller must next reset the log, and then
    /// call [`Checkpointer::adopt_received_snapshot`]. If the process crashes between these steps,
    /// the next start completes them.
    fn save_received_snapshot(
        &mut self,
        meta: &SavedDataSummary,
        entries: &Entries,
    ) -> Result<(), StoreError>;

    /// Makes the snapshot that was received from the leader this member's current snapshot.
    fn adopt_received_snapshot(&mut self) -> Result<(), StoreError>;

    /// Requests a checkpoint that replaces the snapshot and all files of the state tree. This is
    /// needed when the encryption key is rotated.
    fn request_rewrite(&mut self) {}

    /// Returns the result of the last [`Checkpointer::request_rewrite`], or `None` if the rewrite
    /// has not finished yet.
    fn result_of_file_rewrite(&self) -> Option<Result<(), StoreError>> {
        Some(Ok(()))
    }

    /// Saves the applied state and stops the checkpointer.
    fn close(&mut self) -> Result<(), StoreError>;
}

/// The checkpointer of an in-memory store, which saves nothing. Such a store never replays its log,
/// so the log is needed only for slow followers.
pub(crate) struct MemoryCheckpointer;

/// The log of an in-memory store is truncated when it exceeds this size. The next constant is the
/// amount of log that is kept for slow followers.
const MEMORY_LOG_BYTES: u64 = 1 << 20;
pub(crate) const MEMORY_KEPT_BYTES: u64 = MEMORY_LOG_BYTES / 2;

impl Checkpointer for MemoryCheckpointer {
    fn record_log_growth(&mut self, _: u64) {}

    fn checkpoint_if_due(
        &mut self,
        _: u64,
        log_bytes: u64,
        applied: LogPosition,
    ) -> Result<Option<LogPosition>, StoreError> {
        Ok((log_bytes > MEMORY_LOG_BYTES).then_some(applied))
    }

    fn save_received_snapshot(
        &mut self,
        _: &SavedDataSummary,
        _: &Entries,
    ) -> Result<(), StoreError> {
        Ok(())
    }

    fn adopt_received_snapshot(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn close(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
}

/// The checkpointer of a store on disk. The driver uses it to send jobs to the background thread
/// that writes the files.
pub(crate) struct DiskCheckpointer {
    jobs_tx: SyncSender<CheckpointJob>,
    done_rx: Receiver<Result<JobOutcome, StoreError>>,
    thread: Option<JoinHandle<()>>,
    snapshot_dir: PathBuf,
    cipher: Arc<Cipher>,
    /// The log position of a snapshot that was received from the leader but is not in use yet.
    received_position: Option<LogPosition>,
    snapshot_log_bytes: u64,
    /// The bytes of log that have been applied since the last checkpoint started.
    log_bytes_since_checkpoint: u64,
    /// The size of the state, in bytes, when the state was last saved.
    saved_bytes: u64,
    is_job_running: bool,
    rewrite_progress: DataFileRewriteProgress,
}

/// The progress of a rewrite that was requested with [`Checkpointer::request_rewrite`].
#[derive(PartialEq)]
enum DataFileRewriteProgress {
    Due,
    Running,
    NoRoom,
    Done,
}

enum CheckpointJob {
    /// Writes a snapshot and updates the state tree.
    Checkpoint,
    /// Writes a snapshot, then deletes the state tree and writes a new tree.
    Rewrite,
    /// Updates the state tree without writing a snapshot.
    Save,
    /// Stops the background thread.
    Stop,
}

/// The result of a job that the checkpointer's thread has finished.
struct JobOutcome {
    /// The log position of the new snapshot, or `None` if the job wrote no snapshot.
    covered: Option<LogPosition>,
    /// The size of the saved state in bytes. It includes writes that were applied after the job was
    /// queued.
    saved_bytes: u64,
}

/// The data of the background thread that writes snapshots and the state tree.
pub(crate) struct CheckpointWorker {
    pub(crate) shared: Arc<SharedStoreState>,
    pub(crate) state: Box<dyn StateStore>,
    pub(crate) snapshots: PathBuf,
    pub(crate) cipher: Arc<Cipher>,
    /// The entries that the state tree on disk currently contains.
    pub(crate) saved: Entries,
    pub(crate) saved_revision: Revision,
}

impl DiskCheckpointer {
    /// Starts the checkpointer's background thread. `uncovered_log_bytes` is the size of the log
    /// entries that are newer than the last snapshot.
    pub(crate) fn start(
        mut worker: CheckpointWorker,
        driver_tx: WeakSender<Request>,
        snapshot_log_bytes: u64,
        mut uncovered_log_bytes: u64,
    ) -> Result<Self, StoreError> {
        // The channels need room for only one item, because the driver waits for a job's result
        // before it sends the next job.
        let (jobs_tx, jobs_rx) = sync_channel(1);
        let (done_tx, done_rx) = sync_channel(1);
        let snapshot_dir = worker.snapshots.clone();
        let cipher = worker.cipher.clone();
        let saved_bytes = worker.shared.view.read().bytes;
        if worker.is_database_oversized(saved_bytes) {
            // Delete the oversized tree right away. It may have filled the disk, and the first
            // write needs free space.
            worker.delete_database()?;
            // Pretend that the log has grown enough, so that a checkpoint rebuilds the tree.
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
            rewrite_progress: DataFileRewriteProgress::Done,
        })
    }

    fn start_job(&mut self, job: CheckpointJob) -> Result<(), StoreError> {
        self.jobs_tx.send(job).map_err(|_| thread_panicked_error())?;
        self.is_job_running = true;
        Ok(())
    }

    /// Waits until the running job has finished, if there is one.
    fn wait_for_running_checkpoint(&mut self) -> Result<(), StoreError> {
        if self.is_job_running {
            let job_result = self.done_rx.recv().map_err(|_| thread_panicked_error())?;
            self.record_job_result(job_result)?;
        }
        Ok(())
    }

    /// Records that the running job has finished. Returns the log position of the job's snapshot,
    /// or `None` if the job wrote no snapshot.
    fn record_job_result(
        &mut self,
        job_result: Result<JobOutcome, StoreError>,
    ) -> Result<Option<LogPosition>, StoreError> {
        self.is_job_running = false;
        let JobOutcome { covered, saved_bytes } = job_result?;
        self.saved_bytes = saved_bytes;
        if self.rewrite_progress == DataFileRewriteProgress::Running {
            self.rewrite_progress = if covered.is_some() {
                DataFileRewriteProgress::Done
            } else {
                DataFileRewriteProgress::NoRoom
            };
        }
        Ok(covered)
    }
}

impl Checkpointer for DiskCheckpointer {
    fn record_log_growth(&mut self, bytes: u64) {
        self.log_bytes_since_checkpoint += bytes;
    }

    fn checkpoint_if_due(
        &mut self,
        state_bytes: u64,
        _: u64,
        _: LogPosition,
    ) -> Result<Option<LogPosition>, StoreError> {
        let checkpoint_threshold = self.snapshot_log_bytes.max(state_bytes).max(1);
        let mut covered = None;
        // Collect the result of the running job. Block until the job has finished only if the log
        // has grown far beyond the threshold.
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
        if self.rewrite_progress == DataFileRewriteProgress::Due {
            self.log_bytes_since_checkpoint = 0;
            self.rewrite_progress = DataFileRewriteProgress::Running;
            self.start_job(CheckpointJob::Rewrite)?;
        } else if self.log_bytes_since_checkpoint >= checkpoint_threshold || has_shrunk {
            self.log_bytes_since_checkpoint = 0;
            self.start_job(CheckpointJob::Checkpoint)?;
        }
        Ok(covered)
    }

    fn save_received_snapshot(
        &mut self,
        meta: &SavedDataSummary,
        entries: &Entries,
    ) -> Result<(), StoreError> {
        // A checkpoint deletes all other snapshot files as outdated. Wait for a running checkpoint,
        // so that it cannot delete the received snapshot.
        self.wait_for_running_checkpoint()?;
        snapshot_file::write_received_snapshot(&self.snapshot_dir, meta, entries, &self.cipher)
            .map_err(|error| StoreError::Disk(error.to_string()))?;
        self.received_position = Some(meta.applied.position);
        self.log_bytes_since_checkpoint = 0;
        Ok(())
    }

    fn adopt_received_snapshot(&mut self) -> Result<(), StoreError> {
        let Some(position) = self.received_position.take() else { return Ok(()) };
        snapshot_file::make_received_snapshot_current(&self.snapshot_dir, position)
            .map_err(|error| StoreError::Disk(error.to_string()))
    }

    fn request_rewrite(&mut self) {
        self.rewrite_progress = DataFileRewriteProgress::Due;
    }

    fn result_of_file_rewrite(&self) -> Option<Result<(), StoreError>> {
        match self.rewrite_progress {
            DataFileRewriteProgress::Due | DataFileRewriteProgress::Running => None,
            DataFileRewriteProgress::NoRoom => {
                Some(Err(StoreError::Disk("there is no room for a snapshot on the disk".into())))
            }
            DataFileRewriteProgress::Done => Some(Ok(())),
        }
    }

    fn close(&mut self) -> Result<(), StoreError> {
        self.wait_for_running_checkpoint()?;
        self.start_job(CheckpointJob::Save)?;
        self.wait_for_running_checkpoint()?;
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
            // Wake the driver. If its queue is full, the driver is awake anyway, so the error is
            // ignored.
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
                    tracing::warn!(
                        %error,
                        "the disk has no room for a snapshot; keeping the log instead"
                    );
                    // A saved size of zero keeps a shrinking state from triggering another
                    // checkpoint. Otherwise a full disk would cause endless retries.
                    return Ok(JobOutcome { covered: None, saved_bytes: 0 });
                }
                Err(error) => return Err(StoreError::Disk(error.to_string())),
            },
            CheckpointJob::Save | CheckpointJob::Stop => None,
        };
        if matches!(job, CheckpointJob::Rewrite) {
            self.delete_database()?;
        }
        let mut save_result = self.save_changes_to_database();
        if save_result.as_ref().is_ok_and(|bytes| self.is_database_oversized(*bytes)) {
            self.delete_database()?;
            save_result = self.save_changes_to_database();
        }
        if let Err(error) = &save_result {
            // Deleting the tree is safe, because the snapshot and the log contain the same data.
            tracing::warn!(
                %error,
                "cannot save the state tree; removing it until the next checkpoint rebuilds it"
            );
            self.delete_database()?;
        }
        // Return free memory to the operating system, such as the memory of entries that only the
        // previously saved state still referred to.
        skiff_malloc::trim();
        self.publish_disk_usage()?;
        Ok(JobOutcome { covered, saved_bytes: save_result.unwrap_or(0) })
    }

    /// Returns whether the state tree's files are too large for a state of `state_bytes`.
    fn is_database_oversized(&self, state_bytes: u64) -> bool {
        self.state.size_bytes() > TREE_SLACK_BYTES + MAX_TREE_SIZE_FACTOR * state_bytes
    }

    /// Updates the metric for the disk space that the state tree and the snapshots take.
    fn publish_disk_usage(&self) -> Result<(), StoreError> {
        let snapshot_bytes = snapshot_file::total_bytes(&self.snapshots)
            .map_err(|error| StoreError::Disk(error.to_string()))?;
        let bytes = self.state.size_bytes() + snapshot_bytes;
        self.shared.counters.state_bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the state tree. The next save then writes all entries again.
    fn delete_database(&mut self) -> Result<(), StoreError> {
        self.saved = Entries::new();
        self.saved_revision = Revision(0);
        self.state.delete_all().map_err(|error| StoreError::Disk(error.to_string()))
    }

    /// Writes the changes since the last save to the state tree. Returns the size of the whole
    /// state in bytes.
    fn save_changes_to_database(&mut self) -> Result<u64, StateError> {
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

    fn write_snapshot(&self) -> Result<LogPosition, SnapshotError> {
        let (entries, meta) = {
            let view = self.shared.view.read();
            (view.snapshot.entries().clone(), meta_of_view(&view))
        };
        snapshot_file::write(&self.snapshots, &meta, &entries, &self.cipher)?;
        Ok(meta.applied.position)
    }
}

fn meta_of_view(view: &ReadableStoreState) -> SavedDataSummary {
    SavedDataSummary {
        applied: view.applied.clone(),
        revision: view.snapshot.revision(),
        floor: view.history.oldest_revision_within_size(SAVED_HISTORY_BYTES),
        count: view.snapshot.len() as u64,
        digest: view.digest,
    }
}

/// Returns one change for each key whose entry differs between `old` and `new`. The time depends
/// only on the number of changes, because the two maps share their unchanged parts in memory.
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
