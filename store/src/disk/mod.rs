//! Opens a data directory and restores the store from its files.
//!
//! ```text
//! DIR/FORMAT     format version of all these files, fingerprint of the encryption key
//! DIR/MEMBER     id that the group assigned to this member; absent on the first member
//! DIR/FORCED     exists after `force_new_group` took effect
//! DIR/RESTORING  exists until a restore is complete
//! DIR/LOCK       locked while a process uses the directory
//! DIR/log/       Raft log: all writes since the snapshot
//! DIR/snapshot/  newest snapshot: the state before the log begins
//! DIR/state/     state tree: a copy of the applied state, for a fast start
//! DIR/state.sums checksums of the tree's files while the tree is not in use
//! DIR/state.busy exists while the tree is in use
//! ```
//!
//! At startup, the store loads the state tree if the tree is undamaged and not older than the
//! snapshot. Otherwise the store loads the snapshot. Then it replays the later log entries.
//!
//! A damaged tree is deleted with a warning. A damaged snapshot matters only if the tree cannot be
//! used. A damaged log is an error, because the writes that it contained are unknown.
//!
//! The module `config` defines the options. The modules `backup`, `keyless`, `force` and `advance`
//! recover from the loss of a disk, of a key or of a quorum.

mod config;

pub(crate) mod advance;
pub(crate) mod backup;
pub(crate) mod force;
pub(crate) mod keyless;
pub(crate) mod recovery;

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::checkpointer::{CheckpointWorker, Checkpointer, DiskCheckpointer};
use crate::disk_error::DiskError;
use crate::driver::{LoadedStoreParts, StartCheckpointer};
use crate::encryption::Cipher;
use crate::log::engine::{EngineLog, write_durably};
use crate::log::{FIRST_POSITION, LogError, LogPosition, LogStore};
use crate::members::Members;
use crate::state::tree::SledStateDatabase;
use crate::state::{self, LoadedStoreData, StateError, StateStore, snapshot_file};
use crate::state_machine::{Entries, StateMachine};
use crate::types::{Revision, StoreError};
use crate::view::AppliedLogState;
use crate::view::history::WatchEventHistory;
pub use config::StoreConfig;

/// The version of the data directory's format that this program reads and writes.
const FORMAT_VERSION: u32 = 1;

/// The name of a marker file that exists while a restore from a backup is incomplete.
const RESTORING_FILE: &str = "RESTORING";

/// The maximum number of attempts to lock the data directory.
const LOCK_TRIES: u32 = 100;
/// The pause after each failed attempt to lock the data directory.
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// The id of the member that bootstraps a new group.
pub(crate) const FIRST_MEMBER: u64 = 1;

/// A store that is restored from a backup must not reuse revisions. It normally continues at a
/// revision equal to the current time in microseconds. Where the clock cannot be used, it skips
/// this many revisions instead. No cluster writes that many between a backup and the loss of its
/// data.
pub const REVISION_GAP: u64 = 1_000_000_000;

/// Opens or creates the store in `config.dir`.
pub(crate) fn open(
    config: &StoreConfig,
    cipher: Arc<Cipher>,
) -> Result<LoadedStoreParts<EngineLog>, StoreError> {
    let dir = &config.dir;
    skiff_util::files::private::create_dir(dir).map_err(|error| disk_error(dir, &error))?;
    let lock = lock_data_dir(dir)?;
    if dir.join(RESTORING_FILE).exists() {
        let reason =
            format!("the restore into {} did not finish; run the restore again", dir.display());
        return Err(StoreError::Invalid(reason));
    }
    ensure_format_file(dir, &cipher)?;
    let snapshot_dir = dir.join("snapshot");
    std::fs::create_dir_all(&snapshot_dir).map_err(|error| disk_error(&snapshot_dir, &error))?;
    snapshot_file::remove_unfinished_snapshots(&snapshot_dir)
        .map_err(|error| disk_error(&snapshot_dir, &error))?;

    let mut log =
        EngineLog::open(&dir.join("log")).map_err(|error| log_to_store_error(dir, &error))?;
    let member = load_or_save_member_id(dir, config, &log)?;
    let members = match log.initial_members() {
        Some(members) => members,
        // This member is joining a group. It will receive the whole state from the group, including
        // the list of members, beginning with a snapshot.
        None if member != FIRST_MEMBER => Members::default(),
        None => {
            // Bootstrap a new group. The random number distinguishes the new group from any group
            // whose data was in this directory before.
            let group = rand::random::<u64>().max(1);
            let members = Members { group, ..Members::with_single_voter(FIRST_MEMBER) };
            log.initialize(&members).map_err(|error| log_to_store_error(dir, &error))?;
            // The log has synced the files inside its own directory. Sync the parent directory too,
            // so that the log's directory survives a crash.
            File::open(dir)
                .and_then(|dir| dir.sync_all())
                .map_err(|error| disk_error(dir, &error))?;
            members
        }
    };

    adopt_received_snapshot(dir, &cipher, &mut log)?;
    force::recover_from_lost_quorum_once(
        config.force_new_group,
        dir,
        member,
        &members,
        &mut log,
        &cipher,
    )?;

    let mut tree = SledStateDatabase::new(&dir.join("state"), cipher.clone());
    let loaded_from_tree = load_state_from_database(&mut tree, &log)?;
    let (loaded, tree_content) = match loaded_from_tree {
        Some(loaded) => {
            let tree_content = (loaded.machine.entries().clone(), loaded.machine.revision());
            (loaded, tree_content)
        }
        // The `sled` database is empty or was deleted, so load the snapshot file. The first save
        // will then write all entries to the database.
        None => {
            (load_snapshot(&snapshot_dir, &log, members, &cipher)?, (Entries::new(), Revision(0)))
        }
    };

    let applied_index = loaded.applied.position.index;
    if applied_index > log.last_index() {
        let reason = format!(
            "the last log entry is {}, but entry {applied_index} was already applied",
            log.last_index()
        );
        return Err(log_to_store_error(dir, &LogError::Damaged(reason)));
    }

    let mut history =
        WatchEventHistory::new(loaded.floor, config.history_window, config.history_bytes);
    history.push(loaded.events, Duration::ZERO);
    let snapshot_position = snapshot_file::newest_snapshot_log_position(&snapshot_dir)
        .map_err(|error| disk_error(&snapshot_dir, &error))?;
    let uncovered_log_bytes =
        log.log_size_after_index(snapshot_position.map_or(0, |position| position.index));
    let snapshot_log_bytes = config.snapshot_log_bytes;
    let checkpointer: StartCheckpointer = Box::new(move |shared, driver_tx| {
        let (saved, saved_revision) = tree_content;
        let worker = CheckpointWorker {
            shared,
            state: Box::new(tree),
            snapshots: snapshot_dir,
            cipher,
            saved,
            saved_revision,
        };
        let checkpointer =
            DiskCheckpointer::start(worker, driver_tx, snapshot_log_bytes, uncovered_log_bytes)?;
        Ok(Box::new(checkpointer) as Box<dyn Checkpointer>)
    });
    Ok(LoadedStoreParts {
        member,
        log,
        machine: loaded.machine,
        applied: loaded.applied,
        history,
        checkpointer,
        kept_log_bytes: config.kept_log_bytes,
        lock: Some(lock),
    })
}

/// Returns this member's id, from the file `MEMBER` if that file exists. A member that is joining a
/// group saves its assigned id there before it writes any data. A member without the file is the
/// first member.
fn load_or_save_member_id(
    dir: &Path,
    config: &StoreConfig,
    log: &EngineLog,
) -> Result<u64, StoreError> {
    let path = dir.join("MEMBER");
    match std::fs::read_to_string(&path) {
        Ok(text) => text.trim().parse().map_err(|error| disk_error(&path, &error)),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(disk_error(&path, &error)),
        Err(_) => match config.joined_as {
            Some(id) if id != FIRST_MEMBER && log.initial_members().is_none() => {
                write_durably(&path, format!("{id}\n").as_bytes())
                    .map_err(|error| disk_error(&path, &error))?;
                Ok(id)
            }
            _ => Ok(FIRST_MEMBER),
        },
    }
}

/// Returns whether the store in `dir` has an id from a group, but no data from that group yet. Such
/// a member has never been a voter, because a new member first receives a snapshot.
pub fn awaits_group(dir: &Path) -> bool {
    let snapshots = std::fs::read_dir(dir.join("snapshot"));
    dir.join("MEMBER").exists() && snapshots.is_ok_and(|mut files| files.next().is_none())
}

/// Gives a closed store a new member id, if the store is still [waiting for its group's
/// data](awaits_group). Otherwise does nothing.
pub fn renumber(dir: &Path, id: u64) -> Result<(), StoreError> {
    if !awaits_group(dir) {
        return Ok(());
    }
    let path = dir.join("MEMBER");
    write_durably(&path, format!("{id}\n").as_bytes()).map_err(|error| disk_error(&path, &error))
}

/// Makes a received snapshot the current state, if one is waiting on disk. A snapshot from the
/// leader is left waiting if the process crashes after saving it, but before adopting it. The
/// modules `force` and `advance` also install their new state in this way.
fn adopt_received_snapshot(
    dir: &Path,
    cipher: &Arc<Cipher>,
    log: &mut EngineLog,
) -> Result<(), StoreError> {
    let snapshot_dir = &dir.join("snapshot");
    let Some(position) = snapshot_file::received_snapshot_log_position(snapshot_dir)
        .map_err(|error| disk_error(snapshot_dir, &error))?
    else {
        return Ok(());
    };
    // Delete the `sled` database with the old data. It may belong to another Raft group, even if it
    // has the same log position as the snapshot.
    let mut tree = SledStateDatabase::new(&dir.join("state"), cipher.clone());
    tree.delete_all().map_err(|error| StoreError::Disk(DiskError::caused_by(&error)))?;
    if log.last_truncated_entry().index < position.index {
        let mut hard_state = log.hard_state();
        hard_state.term = hard_state.term.max(position.term);
        hard_state.commit = position.index;
        log.reset(position, &hard_state)
            .map_err(|error| log_to_store_error(snapshot_dir, &error))?;
    }
    snapshot_file::make_received_snapshot_current(snapshot_dir, position)
        .map_err(|error| disk_error(snapshot_dir, &error))
}

/// Locks the data directory against other processes. The lock is held for as long as the returned
/// file is open.
///
/// The function retries for a while, because a store that was just closed may still be locked. This
/// happens if the process is starting a child process. Until the child calls `exec`, it has copies
/// of all open files, and so it keeps their locks. The same is true for the locks of the Raft log
/// and the `sled` database, whose libraries never unlock explicitly.
fn lock_data_dir(dir: &Path) -> Result<File, StoreError> {
    let path = dir.join("LOCK");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(|error| disk_error(&path, &error))?;
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            Err(TryLockError::Error(error)) => return Err(disk_error(&path, &error)),
        }
    }
    Err(StoreError::Locked(dir.display().to_string()))
}

/// Checks the format version and the key fingerprint in the file `DIR/FORMAT`, or writes that file
/// for a new store. The file is written before all other data, so a directory without it contains
/// no store.
fn ensure_format_file(dir: &Path, cipher: &Cipher) -> Result<(), StoreError> {
    let path = dir.join("FORMAT");
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            if dir.join("log").exists() {
                let reason = format!("{} has a log but no FORMAT file", dir.display());
                return Err(StoreError::Disk(DiskError::new(reason)));
            }
            return write_format_version_file(dir, cipher)
                .map_err(|error| disk_error(&path, &error));
        }
        Err(error) => return Err(disk_error(&path, &error)),
    };
    let damaged = || StoreError::Disk(DiskError::new(format!("{} is damaged", path.display())));
    let fields: Vec<_> = text.split_whitespace().collect();
    match fields[..] {
        ["skiff-store", version, key_id] => match version.parse::<u32>() {
            Ok(FORMAT_VERSION) if cipher.has_key_id(key_id) => Ok(()),
            Ok(FORMAT_VERSION) => Err(StoreError::Invalid(format!(
                "{} was made with another sealing key (the key that encrypts Secrets)",
                dir.display()
            ))),
            Ok(version) => Err(StoreError::Invalid(format!(
                "{} has format {version}, this program reads format {FORMAT_VERSION}: use the \
                 version of Skiff that wrote the data",
                dir.display()
            ))),
            Err(_) => Err(damaged()),
        },
        _ => Err(damaged()),
    }
}

/// Writes the file `DIR/FORMAT` with the id of the current encryption key. Call this only if no
/// data in the directory needs another key.
pub(crate) fn write_format_version_file(dir: &Path, cipher: &Cipher) -> std::io::Result<()> {
    let text = format!("skiff-store {FORMAT_VERSION} {}\n", cipher.current_key_id());
    write_durably(&dir.join("FORMAT"), text.as_bytes())
}

/// Loads the store's data from the `sled` database. Returns `None` if the database is empty,
/// damaged or too old. A damaged or outdated database is deleted.
fn load_state_from_database(
    tree: &mut SledStateDatabase,
    log: &EngineLog,
) -> Result<Option<LoadedStoreData>, StoreError> {
    let reason = match tree.load().and_then(state::verify_loaded_state) {
        // Use the database if the log still has all entries that follow the database's state. The
        // database may even be newer than the whole log. In that case the log is the damaged part,
        // because every applied entry was once in the log.
        Ok(Some(loaded)) if loaded.applied.position.index >= log.last_truncated_entry().index => {
            return Ok(Some(loaded));
        }
        Ok(Some(loaded)) => format!(
            "the state tree ends at entry {}, but the log only begins after entry {}",
            loaded.applied.position.index,
            log.last_truncated_entry().index
        ),
        Ok(None) => return Ok(None),
        Err(StateError::Damaged(reason)) => reason,
        Err(StateError::Io { reason, .. }) => reason.description,
    };
    tracing::warn!(
        %reason,
        "the state tree cannot be used; rebuilding this copy of the store's data from the \
         snapshot and the log"
    );
    tree.delete_all().map_err(|error| StoreError::Disk(DiskError::caused_by(&error)))?;
    Ok(None)
}

/// Loads the snapshot. If there is no usable snapshot but the log was never truncated, returns an
/// empty state. The whole log is then replayed.
fn load_snapshot(
    dir: &Path,
    log: &EngineLog,
    members: Members,
    cipher: &Cipher,
) -> Result<LoadedStoreData, StoreError> {
    let truncated = log.last_truncated_entry();
    let beginning = if members.voters.is_empty() { LogPosition::default() } else { FIRST_POSITION };
    match snapshot_file::read_newest(dir, cipher) {
        Ok(Some((machine, meta))) if meta.applied.position.index >= truncated.index => {
            Ok(LoadedStoreData {
                machine,
                applied: meta.applied,
                floor: meta.revision,
                events: Vec::new(),
            })
        }
        // A missing or damaged snapshot does not matter if the log still has all its entries.
        _ if truncated == beginning => Ok(LoadedStoreData {
            machine: StateMachine::default(),
            applied: AppliedLogState { position: beginning, members: Arc::new(members) },
            floor: Revision(0),
            events: Vec::new(),
        }),
        Ok(_) => Err(StoreError::Damaged(format!(
            "{} has no snapshot that includes entry {}, although the log was deleted up to that \
             entry, so the store's older writes cannot be loaded",
            dir.display(),
            truncated.index
        ))),
        // An error from the operating system does not mean that the snapshot is damaged, so a later
        // attempt may succeed.
        Err(snapshot_file::SnapshotError::Io(error)) if error.raw_os_error().is_some() => {
            Err(disk_error(dir, &error))
        }
        Err(error) => Err(StoreError::Damaged(format!("{}: {error}", dir.display()))),
    }
}

/// Returns the revision at which a store continues after its data was lost and recovered. The
/// result is normally the number of microseconds since 1970. If the clock is behind, it is `known`
/// plus [`REVISION_GAP`].
///
/// Revisions must not be reused, but the lost store may have used any number of revisions after
/// `known`. No store writes a million times per second, so its revisions never overtake the clock.
/// The number stays below 2^53 until the year 2255, so JavaScript can represent it exactly.
fn first_revision_after_recovery(known: Revision, now: SystemTime) -> Revision {
    let micros = now.duration_since(UNIX_EPOCH).map_or(0, |time| time.as_micros() as u64);
    if micros > known.0.max(REVISION_GAP) {
        Revision(micros)
    } else {
        Revision(known.0 + REVISION_GAP)
    }
}

fn disk_error(path: &Path, error: &(dyn std::error::Error + 'static)) -> StoreError {
    StoreError::Disk(DiskError::caused_by(error).context(path.display()))
}

fn log_to_store_error(dir: &Path, error: &LogError) -> StoreError {
    match error {
        LogError::Damaged(_) => {
            StoreError::Damaged(format!("{}: {error}", dir.join("log").display()))
        }
        LogError::Io { .. } => disk_error(&dir.join("log"), error),
    }
}
