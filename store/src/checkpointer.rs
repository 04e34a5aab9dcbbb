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
//! first writes a snapshot, so that the earlier log entries can be deleted. Then it writes the
//! differences since the last save to the state tree. Each key is therefore written once, however
//! often it changed. A clean shutdown saves only the state tree.
//!
//! If the log grows much faster than the checkpointer works, the driver waits for the checkpointer.
//! Slow writes are better than a full disk.
//!
//! If the state tree takes far more disk space than its content needs, the tree is deleted and
//! rewritten. This is checked after each save and at startup. A tree that could not be saved is
//! deleted too.
//!
//! If the disk has no room for a snapshot, the log is kept instead, and the next checkpoint tries
//! again. Only a failed write to the log itself stops the store.
//!
//! The checkpointer keeps the last saved state in memory, including entries that have been deleted
//! since. To free that memory, it saves a much smaller state again, even if the log has hardly
//! grown. The state may shrink during a job, and no further write may come to wake the driver. So
//! the thread wakes the driver after each job.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::thread::JoinHandle;

use imbl::ordmap::DiffItem;
use tokio::sync::mpsc::WeakSender;

use crate::disk_error::DiskError;
use crate::encryption::Cipher;
use crate::log::LogPosition;
use crate::messages::request::Request;
use crate::state::snapshot_file::{self, SnapshotError};
use crate::state::{EntryChange, SavedDataSummary, StateError, StateStore, StateUpdate};
use crate::state_machine::Entries;
use crate::types::{Revision, StoreError};
use crate::view::{ReadableStoreState, SharedStoreState};

/// The store saves its data to disk (a checkpoint) each time the Raft log has grown by a threshold.
/// During a checkpoint, the log may grow by this factor times the threshold. Beyond that, new
/// writes wait until the checkpoint has finished.
const MAX_LOG_BACKLOG_FACTOR: u64 = 4;

/// The maximum size of the saved watch history, in bytes. The history is saved in the store's
/// `sled` database, so that watches can resume after a restart. The store reads this history at
/// every start.
const SAVED_HISTORY_BYTES: usize = 4 << 20;

/// The files of the store's `sled` database may take this factor times the size of all keys and
/// values, plus `TREE_SLACK_BYTES`. A larger database is deleted and rewritten.
const MAX_TREE_SIZE_FACTOR: u64 = 4;
const TREE_SLACK_BYTES: u64 = 32 << 20;

/// If the store's data has shrunk by this factor since it was last saved to disk, the data is saved
/// again. This rule applies only if the saved data had at least `SHRINK_CHECK_MIN_BYTES`.
const SHRINK_FACTOR: u64 = 4;
const SHRINK_CHECK_MIN_BYTES: u64 = 4 << 20;

/// A safety margin for the estimate of the store's maximum disk space. It allows for rounded-up
/// file sizes, and for the batch of requests that is being written.
const DISK_SLACK_BYTES: u64 = 32 << 20;

/// Returns the maximum disk space that a store needs if its live keys and values take
/// `state_bytes`. The limit applies no matter how often the keys are written.
pub(crate) fn max_disk_bytes(
    state_bytes: u64,
    snapshot_log_bytes: u64,
    kept_log_bytes: u64,
) -> u64 {
    // Estimate the Raft log's maximum size, which has four parts. First, the entries that collect
    // until the store starts to save its data. Second, the entries that arrive during that save.
    // Third, the overhead of encoding the entries. Fourth, old entries that are kept for slow
    // followers.
    let log =
        snapshot_log_bytes.max(state_bytes) * (1 + MAX_LOG_BACKLOG_FACTOR + 1) + kept_log_bytes;
    // Two snapshots can exist at once, because the old snapshot is deleted only after the new
    // snapshot is complete.
    let snapshots = 2 * state_bytes;
    // Estimate the maximum size of the `sled` database. Its size limit is checked only after a
    // save, and one save can add a full copy of the store's data. So add 1 to the factor.
    let tree = TREE_SLACK_BYTES + (MAX_TREE_SIZE_FACTOR + 1) * state_bytes;
    log + snapshots + tree + DISK_SLACK_BYTES
}

/// Saves the applied state, so that the log can be truncated.
pub(crate) trait Checkpointer: Send {
    /// Records that `bytes` more bytes of the log have been applied.
    fn record_log_growth(&mut self, bytes: u64);

    /// Starts a checkpoint if one is due. If a checkpoint has finished since the last call, returns
    /// a log position. The log may be deleted up to that position. Otherwise returns `None`.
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

    /// Requests that the snapshot file and the `sled` database are written again from scratch.
    /// These are the saved copies of the store's data. This is needed when the encryption key is
    /// rotated.
    fn request_rewrite(&mut self) {}

    /// Returns whether the store's data files were rewritten successfully after the last call of
    /// [`Checkpointer::request_rewrite`]. Returns `None` while they are not yet rewritten.
    fn result_of_file_rewrite(&self) -> Option<Result<(), StoreError>> {
        Some(Ok(()))
    }

    /// Saves the applied state and stops the checkpointer.
    fn close(&mut self) -> Result<(), StoreError>;
}

/// The checkpointer of an in-memory store, which saves nothing. Such a store never replays its log,
/// so the log is needed only for slow followers.
pub(crate) struct MemoryCheckpointer;

/// The Raft log of an in-memory store is truncated when it exceeds this size.
const MEMORY_LOG_BYTES: u64 = 1 << 20;
/// The size of the newest log entries that an in-memory store keeps for slow followers.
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

/// Saves the store's data to disk from time to time, so that old Raft log entries can be deleted.
/// This type only sends jobs to a background thread, which writes the files.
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
    /// The total size of the store's keys and values, in bytes, when they were last saved to disk.
    saved_bytes: u64,
    is_job_running: bool,
    rewrite_progress: DataFileRewriteProgress,
}

/// The progress of writing the store's data files again from scratch, which is requested with
/// [`Checkpointer::request_rewrite`].
#[derive(PartialEq)]
enum DataFileRewriteProgress {
    Due,
    Running,
    NoRoom,
    Done,
}

enum CheckpointJob {
    /// Writes a snapshot file, and saves the latest changes to the store's `sled` database.
    Checkpoint,
    /// Writes a snapshot file, then deletes the store's `sled` database and writes a new database.
    Rewrite,
    /// Saves the latest changes to the store's `sled` database, without writing a snapshot file.
    Save,
    /// Stops the background thread.
    Stop,
}

/// The result of one job of the background thread that saves the store's data to disk.
struct JobOutcome {
    /// The log position of the new snapshot, or `None` if the job wrote no snapshot.
    covered: Option<LogPosition>,
    /// The size of the saved state in bytes. It includes writes that were applied after the job was
    /// queued.
    saved_bytes: u64,
}

/// The data of the background thread that saves the store's keys and values, both to snapshot files
/// and to a `sled` database.
pub(crate) struct CheckpointWorker {
    pub(crate) shared: Arc<SharedStoreState>,
    pub(crate) state: Box<dyn StateStore>,
    pub(crate) snapshots: PathBuf,
    pub(crate) cipher: Arc<Cipher>,
    /// The key-value entries that the `sled` database on disk currently contains.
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
            // Delete the oversized `sled` database right away. It may have filled the disk, and the
            // store's first write needs free space.
            worker.delete_database()?;
            // The deleted `sled` database must be rebuilt, but the store saves its data only after
            // the log has grown by a threshold. Report that much growth, so that a save starts
            // soon.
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

    /// Records that the background thread has finished its job of saving the store's data. Returns
    /// the log position of the snapshot that the job wrote, or `None` if it wrote no snapshot.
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
        // If the background thread is saving the store's data, check whether it has finished. Wait
        // for it only if the log has already grown far beyond the threshold for the next save.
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

        // Start saving the store's data in three cases: a rewrite of the files was requested, the
        // log has grown enough, or the data has become much smaller.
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
        // When the background thread writes its own snapshot, it deletes all other snapshot files
        // as outdated. Wait until the thread is idle, so that it cannot delete the leader's
        // snapshot.
        self.wait_for_running_checkpoint()?;
        snapshot_file::write_received_snapshot(&self.snapshot_dir, meta, entries, &self.cipher)
            .map_err(|error| StoreError::Disk(DiskError::caused_by(&error)))?;
        self.received_position = Some(meta.applied.position);
        self.log_bytes_since_checkpoint = 0;
        Ok(())
    }

    fn adopt_received_snapshot(&mut self) -> Result<(), StoreError> {
        let Some(position) = self.received_position.take() else { return Ok(()) };
        snapshot_file::make_received_snapshot_current(&self.snapshot_dir, position)
            .map_err(|error| StoreError::Disk(DiskError::caused_by(&error)))
    }

    fn request_rewrite(&mut self) {
        self.rewrite_progress = DataFileRewriteProgress::Due;
    }

    fn result_of_file_rewrite(&self) -> Option<Result<(), StoreError>> {
        match self.rewrite_progress {
            DataFileRewriteProgress::Due | DataFileRewriteProgress::Running => None,
            DataFileRewriteProgress::NoRoom => {
                let description = "there is no room for a snapshot on the disk".into();
                Some(Err(StoreError::Disk(DiskError { description, is_full: true })))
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
    StoreError::Disk(DiskError::new("the checkpointer's thread panicked"))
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
            // Wake the thread that runs Raft, so that it collects the result. If its queue is full,
            // that thread is awake anyway, so the error is ignored.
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
                    // Report a saved size of zero. The store saves its data again whenever the data
                    // is much smaller than the reported size. With any other size, it could retry
                    // endlessly on a full disk.
                    return Ok(JobOutcome { covered: None, saved_bytes: 0 });
                }
                Err(error) => return Err(StoreError::Disk(DiskError::caused_by(&error))),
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
            // Log the failure, and delete the `sled` database. No data is lost, because the
            // snapshot file and the Raft log contain the same data.
            tracing::warn!(
                %error,
                "cannot save the state tree (the store's database on disk); removing it until \
                 the next checkpoint rebuilds it"
            );
            self.delete_database()?;
        }
        // Return free memory to the operating system. Saving may have freed a lot, because deleted
        // entries stay in memory until the next save.
        skiff_util::malloc::trim();
        self.publish_disk_usage()?;
        Ok(JobOutcome { covered, saved_bytes: save_result.unwrap_or(0) })
    }

    /// Returns whether the files of the `sled` database are too large for keys and values whose
    /// total size is `state_bytes`.
    fn is_database_oversized(&self, state_bytes: u64) -> bool {
        self.state.size_bytes() > TREE_SLACK_BYTES + MAX_TREE_SIZE_FACTOR * state_bytes
    }

    /// Updates the metric for the disk space that the store's `sled` database and snapshot files
    /// take.
    fn publish_disk_usage(&self) -> Result<(), StoreError> {
        let snapshot_bytes = snapshot_file::total_bytes(&self.snapshots)
            .map_err(|error| StoreError::Disk(DiskError::caused_by(&error)))?;
        let bytes = self.state.size_bytes() + snapshot_bytes;
        self.shared.counters.state_bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the store's `sled` database from disk. The next save then writes all entries again.
    fn delete_database(&mut self) -> Result<(), StoreError> {
        self.saved = Entries::new();
        self.saved_revision = Revision(0);
        self.state.delete_all().map_err(|error| StoreError::Disk(DiskError::caused_by(&error)))
    }

    /// Writes the changes since the last save to the store's `sled` database. Returns the total
    /// size of all keys and values in bytes.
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
