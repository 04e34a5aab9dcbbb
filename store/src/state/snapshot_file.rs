//! Writes and reads snapshot files. A snapshot file contains all live entries at one position of
//! the log.
//!
//! The newest snapshot and the log after it together contain the store's whole state. A snapshot is
//! complete and durable before older log entries are deleted. To ensure this, the snapshot is
//! written to a temporary file, which is synced and renamed, and then the directory is synced.
//! Every record has a checksum, and the entries must match the count and the digest in the header.
//! So a damaged snapshot is never used.
//!
//! A file consists of a header, one record for each entry in key order, and a trailer. Each record
//! is prefixed with its length.

use std::fs::File;
use std::io::{BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{SavedDataSummary, decode_meta, encode_meta};
use crate::encryption::Cipher;
use crate::log::LogPosition;
use crate::state_machine::{Entries, StateMachine};
use crate::wire::{self, Kind, WireError};

/// The maximum size of a record in bytes. It is larger than any entry that a transaction can write.
const MAX_RECORD_BYTES: u32 = 256 << 20;

const SNAPSHOT_EXTENSION: &str = "snapshot";

/// The file extension of a snapshot that was received from the leader but is not in use yet.
const RECEIVED_EXTENSION: &str = "received";

/// The reason why a snapshot file cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    /// The disk failed.
    #[error("cannot read or write the snapshot: {0}")]
    Io(#[from] std::io::Error),
    /// A record is damaged.
    #[error("the snapshot is damaged: {0}")]
    Record(#[from] WireError),
    /// The records do not match the header, or the file is truncated.
    #[error("the snapshot is damaged: {0}")]
    Damaged(&'static str),
}

impl SnapshotError {
    /// Returns whether the error was caused by a full disk, which may be a temporary problem.
    pub(crate) fn is_disk_full(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io(error) if matches!(error.kind(), StorageFull | QuotaExceeded))
    }
}

/// Writes a snapshot durably, and then deletes the older snapshots. Returns the size of the new
/// file in bytes.
pub(crate) fn write(
    dir: &Path,
    meta: &SavedDataSummary,
    entries: &Entries,
    cipher: &Cipher,
) -> Result<u64, SnapshotError> {
    let path = snapshot_path(dir, meta.applied.position);
    let bytes = write_atomically(&path, meta, entries, cipher)?;
    for old in list_snapshot_files(dir)? {
        if old != path {
            std::fs::remove_file(old)?;
        }
    }
    Ok(bytes)
}

/// Writes a complete snapshot to `path`, through a temporary file. If writing fails, the temporary
/// file is removed, because it would take disk space that the log needs.
fn write_atomically(
    path: &Path,
    meta: &SavedDataSummary,
    entries: &Entries,
    cipher: &Cipher,
) -> Result<u64, SnapshotError> {
    let temporary_path = path.with_extension("tmp");
    let written = write_temporary_file(&temporary_path, meta, entries, cipher);
    if written.is_err() {
        // Ignore a failure to remove the file, because the error from writing is more useful.
        let _ = std::fs::remove_file(&temporary_path);
    }
    let bytes = written?;
    std::fs::rename(&temporary_path, path)?;
    if let Some(dir) = path.parent() {
        File::open(dir)?.sync_all()?;
    }
    Ok(bytes)
}

fn write_temporary_file(
    temporary_path: &Path,
    meta: &SavedDataSummary,
    entries: &Entries,
    cipher: &Cipher,
) -> Result<u64, SnapshotError> {
    let mut file = BufWriter::with_capacity(256 << 10, File::create(temporary_path)?);
    let header = encode_meta(meta);
    let mut bytes = write_record(&mut file, &header)?;
    for entry in entries.values() {
        let record = wire::encode_entry(entry, cipher).map_err(WireError::from)?;
        bytes += write_record(&mut file, &record)?;
    }
    bytes += write_record(&mut file, &wire::frame(Kind::SnapshotTail, |_| {}))?;
    let file = file.into_inner().map_err(std::io::IntoInnerError::into_error)?;
    file.sync_all()?;
    Ok(bytes)
}

/// Removes the temporary files that remain if a process exited while it was writing a snapshot.
pub(crate) fn remove_unfinished_snapshots(dir: &Path) -> std::io::Result<()> {
    let is_unfinished =
        |path: &PathBuf| path.extension().is_some_and(|extension| extension == "tmp");
    list_snapshot_files(dir)?.into_iter().filter(is_unfinished).try_for_each(std::fs::remove_file)
}

/// Reads and verifies the newest snapshot in `dir`. Returns `None` if there is no snapshot.
pub(crate) fn read_newest(
    dir: &Path,
    cipher: &Cipher,
) -> Result<Option<(StateMachine, SavedDataSummary)>, SnapshotError> {
    let Some(path) = newest_snapshot_path(dir)? else { return Ok(None) };
    let mut file = BufReader::with_capacity(256 << 10, File::open(path)?);
    let meta = decode_meta(&read_record(&mut file)?)?;
    let mut entries = Entries::new();
    for _ in 0..meta.count {
        let entry = Arc::new(wire::decode_entry(&read_record(&mut file)?, cipher)?);
        entries.insert(entry.key.clone(), entry);
    }
    wire::verify_frame_and_read_body(Kind::SnapshotTail, &read_record(&mut file)?)?.expect_end()?;
    let machine = StateMachine::restore(entries, meta.revision);
    if (machine.entries().len() as u64, machine.digest()) != (meta.count, meta.digest) {
        return Err(SnapshotError::Damaged("its entries do not match its header"));
    }
    Ok(Some((machine, meta)))
}

/// Returns the position of the newest snapshot, without reading its entries.
pub(crate) fn newest_snapshot_log_position(
    dir: &Path,
) -> Result<Option<LogPosition>, SnapshotError> {
    let Some(path) = newest_snapshot_path(dir)? else { return Ok(None) };
    let mut file = BufReader::new(File::open(path)?);
    // A snapshot with a damaged header is treated as missing here. The error is reported only if
    // the snapshot has to be loaded.
    let meta = read_record(&mut file).and_then(|header| Ok(decode_meta(&header)?));
    Ok(meta.ok().map(|meta| meta.applied.position))
}

fn newest_snapshot_path(dir: &Path) -> std::io::Result<Option<PathBuf>> {
    let is_complete =
        |path: &PathBuf| path.extension().is_some_and(|extension| extension == SNAPSHOT_EXTENSION);
    Ok(list_snapshot_files(dir)?.into_iter().filter(is_complete).max())
}

/// Durably writes a snapshot that was received from the leader. The current snapshot stays in use
/// until the new snapshot is adopted.
pub(crate) fn write_received_snapshot(
    dir: &Path,
    meta: &SavedDataSummary,
    entries: &Entries,
    cipher: &Cipher,
) -> Result<(), SnapshotError> {
    let path = snapshot_path(dir, meta.applied.position).with_extension(RECEIVED_EXTENSION);
    write_atomically(&path, meta, entries, cipher)?;
    Ok(())
}

/// Returns the log position of a snapshot from the leader that is not in use yet, for example
/// because of a crash. Returns `None` if there is no such snapshot.
pub(crate) fn received_snapshot_log_position(
    dir: &Path,
) -> Result<Option<LogPosition>, SnapshotError> {
    let mut newest = None;
    for file in std::fs::read_dir(dir)? {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == RECEIVED_EXTENSION) {
            newest = newest.max(Some(path));
        }
    }
    let Some(path) = newest else { return Ok(None) };
    let mut file = BufReader::new(File::open(path)?);
    Ok(Some(decode_meta(&read_record(&mut file)?)?.applied.position))
}

/// Makes the received snapshot at `position` the current snapshot. The caller must have reset the
/// log first.
pub(crate) fn make_received_snapshot_current(
    dir: &Path,
    position: LogPosition,
) -> Result<(), SnapshotError> {
    let path = snapshot_path(dir, position);
    std::fs::rename(path.with_extension(RECEIVED_EXTENSION), &path)?;
    File::open(dir)?.sync_all()?;
    Ok(())
}

/// Returns the total size of all snapshot files in `dir`, in bytes.
pub(crate) fn total_bytes(dir: &Path) -> std::io::Result<u64> {
    list_snapshot_files(dir)?.iter().map(|path| Ok(path.metadata()?.len())).sum()
}

/// Returns the path of the snapshot at `position`. The file names sort in the order of their log
/// positions.
fn snapshot_path(dir: &Path, position: LogPosition) -> PathBuf {
    dir.join(format!("{:016x}-{:016x}.{SNAPSHOT_EXTENSION}", position.index, position.term))
}

/// Returns the paths of the complete snapshots and the temporary snapshot files in `dir`.
fn list_snapshot_files(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for file in std::fs::read_dir(dir)? {
        let path = file?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == SNAPSHOT_EXTENSION || extension == "tmp")
        {
            paths.push(path);
        }
    }
    Ok(paths)
}

fn write_record(file: &mut impl Write, record: &[u8]) -> std::io::Result<u64> {
    file.write_all(&(record.len() as u32).to_le_bytes())?;
    file.write_all(record)?;
    Ok(4 + record.len() as u64)
}

pub(crate) fn read_record(file: &mut impl Read) -> Result<Vec<u8>, SnapshotError> {
    let to_snapshot_error = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::UnexpectedEof => SnapshotError::Damaged("the file ends too early"),
        _ => SnapshotError::Io(error),
    };
    let mut len = [0; 4];
    file.read_exact(&mut len).map_err(to_snapshot_error)?;
    let len = u32::from_le_bytes(len);
    if len > MAX_RECORD_BYTES {
        return Err(SnapshotError::Damaged(
            "a record is longer than the size limit for one stored key and value",
        ));
    }
    // Let the buffer grow as data is read, so that a wrong length cannot cause a large allocation.
    let mut record = Vec::new();
    file.take(u64::from(len)).read_to_end(&mut record)?;
    if record.len() < len as usize {
        return Err(SnapshotError::Damaged("the file ends too early"));
    }
    Ok(record)
}
