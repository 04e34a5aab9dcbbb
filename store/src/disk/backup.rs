//! Backups: the whole state at one revision, in one file.
//!
//! A file has a readable first line, a header, one record per live entry in key
//! order, and a trailer with the SHA-256 of everything before it. Encrypted
//! values stay encrypted with the store's key, which is not in the file. The
//! header has the key's fingerprint, so that a wrong key is detected at once.
//!
//! [`Backup`] writes the file in pieces from an immutable snapshot, so a backup
//! of any size blocks no writes and takes little memory. [`inspect`] verifies a
//! file without the key; [`restore_after`] creates a new group of one from it.
//!
//! A restored store continues at a later revision than any that the old group or an
//! earlier restore has used; see [`first_revision`]. So clients that have seen those
//! are told to list again instead of waiting for changes that they believe to have seen.

use std::fs::File;
use std::io::{BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use raft::eraftpb::HardState;
use ring::digest::{Context, SHA256};

use super::recovery;
use super::{
    FIRST_MEMBER, RESTORING_FILE, REVISION_GAP, StoreConfig, first_revision_after_recovery,
    write_format,
};
use crate::encryption::{Cipher, EncryptionError, fingerprint_to_key_id, key_id};
use crate::log::engine::{EngineLog, write_durably};
use crate::log::{FIRST_POSITION, LogStore, Position};
use crate::members::Members;
use crate::state::Meta;
use crate::state::snapshot_file::{self, SnapshotError};
use crate::state_machine::{self, Entries, StateMachine, entry_digest};
use crate::types::{Entry, Key, KeyRange, Revision, StoreError, Txn, Write};
use crate::view::{Applied, Snapshot};
use crate::wire::{self, Kind, WireError, put_bytes, put_u64, put_u128};

/// First word of every backup, and the version that this program reads and
/// writes.
const MAGIC: &str = "skiff-backup";
const FORMAT_VERSION: u32 = 1;

/// Maximum length of the first line.
const MAX_FIRST_LINE_BYTES: usize = 64;

/// Minimum size of a piece; the last entry may exceed it.
const PIECE_BYTES: usize = 64 << 10;

/// Errors of a restore.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file is not a backup.
    #[error("this is not a backup of Skiff")]
    NotABackup,
    /// Written by a newer program.
    #[error(
        "this backup has format {0}, this program reads format {FORMAT}: use the program that wrote it"
    )]
    Newer(u32),
    /// The file is truncated or changed.
    #[error("this backup is damaged ({0}): use another one")]
    Damaged(String),
    /// The backup belongs to another encryption key.
    #[error("this backup was made under another sealing key")]
    Key,
    /// The target directory has files of a store.
    #[error("{} holds a store already", .0.display())]
    Exists(PathBuf),
    /// The disk failed.
    #[error("{0}")]
    Disk(String),
}

/// Content of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Contents {
    /// Revision of the state.
    pub revision: Revision,
    /// Live keys.
    pub keys: u64,
}

/// A backup as an iterator over its pieces.
pub struct Backup {
    snapshot: Snapshot,
    digest: u128,
    cipher: Arc<Cipher>,
    recovery_key_id: Option<String>,
    checksum: Context,
    next_piece: NextPiece,
}

enum NextPiece {
    Header,
    /// Entries from this key on.
    Entries(Key),
    Trailer,
    Finished,
}

impl Backup {
    /// A backup of `snapshot`. `recovery` is the key and the data of its recovery entry.
    pub(crate) fn new(
        snapshot: &Snapshot,
        mut digest: u128,
        cipher: Arc<Cipher>,
        recovery: Option<([u8; 32], Vec<u8>)>,
    ) -> Result<Self, EncryptionError> {
        let mut entries = snapshot.entries().clone();
        let revision = snapshot.revision();
        if let Some(stale) = entries.remove(recovery::ENTRY_KEY) {
            digest = digest.wrapping_sub(entry_digest(&stale));
        }
        if let Some((key, data)) = &recovery {
            let entry = recovery::new_recovery_entry(key, data, revision)?;
            digest = digest.wrapping_add(entry_digest(&entry));
            entries.insert(entry.key.clone(), Arc::new(entry));
        }
        let recovery_key_id = recovery.map(|(key, _)| key_id(&key));
        let snapshot = Snapshot::new(entries, revision);
        let checksum = Context::new(&SHA256);
        Ok(Self {
            snapshot,
            digest,
            cipher,
            recovery_key_id,
            checksum,
            next_piece: NextPiece::Header,
        })
    }

    /// Content of the backup.
    pub fn contents(&self) -> Contents {
        let keys = self.snapshot.len() as u64 - u64::from(self.recovery_key_id.is_some());
        Contents { revision: self.snapshot.revision(), keys }
    }

    /// The fingerprint of the recovery key that opens the backup, if any does.
    pub fn recovery_key_id(&self) -> Option<&str> {
        self.recovery_key_id.as_deref()
    }

    fn encode_header(&self) -> Vec<u8> {
        let mut piece = format!("{MAGIC} {FORMAT_VERSION}\n").into_bytes();
        let header = wire::frame(Kind::BackupHead, |out| {
            out.extend_from_slice(&self.cipher.current_fingerprint());
            put_u64(out, self.snapshot.revision().0);
            put_u64(out, self.snapshot.len() as u64);
            put_u128(out, self.digest);
        });
        put_bytes(&mut piece, &header);
        piece
    }

    /// Returns entries from `from` on, and the start of the next piece.
    fn encode_entries_from(&self, from: Key) -> Result<(Vec<u8>, NextPiece), EncryptionError> {
        let mut piece = Vec::with_capacity(PIECE_BYTES + (PIECE_BYTES >> 2));
        let remaining_keys = KeyRange { start: from, end: None };
        for entry in state_machine::entries_in_range(self.snapshot.entries(), &remaining_keys) {
            if piece.len() >= PIECE_BYTES {
                return Ok((piece, NextPiece::Entries(entry.key.clone())));
            }
            put_bytes(&mut piece, &wire::encode_entry(entry, &self.cipher)?);
        }
        Ok((piece, NextPiece::Trailer))
    }

    fn encode_trailer(&self) -> Vec<u8> {
        let sum = self.checksum.clone().finish();
        let mut piece = Vec::new();
        put_bytes(
            &mut piece,
            &wire::frame(Kind::BackupTail, |out| out.extend_from_slice(sum.as_ref())),
        );
        piece
    }
}

impl Iterator for Backup {
    type Item = Result<Bytes, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (piece, next) = match std::mem::replace(&mut self.next_piece, NextPiece::Finished) {
            NextPiece::Header => (self.encode_header(), NextPiece::Entries(Key::from(""))),
            NextPiece::Entries(from) => match self.encode_entries_from(from) {
                Ok(piece) => piece,
                Err(error) => return Some(Err(StoreError::Invalid(error.to_string()))),
            },
            NextPiece::Trailer => (self.encode_trailer(), NextPiece::Finished),
            NextPiece::Finished => return None,
        };
        self.checksum.update(&piece);
        self.next_piece = next;
        Some(Ok(piece.into()))
    }
}

/// Verifies that a file is complete, without the encryption key.
pub fn inspect(file: &Path) -> Result<Contents, BackupError> {
    plain_entries(file, &mut |_, _| {})
}

/// Like [`inspect`], and passes the key and the value of each unencrypted entry to `visit`.
pub fn plain_entries(
    file: &Path,
    visit: &mut dyn FnMut(&str, &[u8]),
) -> Result<Contents, BackupError> {
    let (contents, _recovery_entry) = scan_unencrypted_entries(file, visit)?;
    Ok(contents)
}

/// Verifies that a file can be restored with one of these encryption keys. Writes nothing.
pub fn verify(file: &Path, keys: &[[u8; 32]]) -> Result<Contents, BackupError> {
    let cipher = keys.first().and_then(|first| Cipher::with_decryption_keys(first, keys).ok());
    let machine = load_backup(file, &cipher.ok_or(BackupError::Key)?)?;
    Ok(Contents { revision: machine.revision(), keys: machine.entries().len() as u64 })
}

/// Creates a store in `config.dir` from a backup: a new group of one whose revisions
/// are new, however often the file is restored. `used` is the newest revision that the
/// caller knows of; it matters if the clock is behind.
///
/// The directory may be a link or a mount point, and have other files. After an
/// interruption the store does not open, and the restore can be repeated.
pub fn restore_after(
    config: &StoreConfig,
    file: &Path,
    used: Revision,
) -> Result<Contents, BackupError> {
    restore_with_keys(config, &[], file, used)
}

/// Like [`restore_after`], for a backup that may be encrypted with one of `other_keys`.
/// The new store needs only the key of `config`.
pub fn restore_with_keys(
    config: &StoreConfig,
    other_keys: &[[u8; 32]],
    file: &Path,
    used: Revision,
) -> Result<Contents, BackupError> {
    restore_with_writes(config, other_keys, file, used, &mut |_| Ok(Vec::new()))
}

/// Like [`restore_with_keys`], and changes the state on its way into the new store. `plan` gets
/// the state in the backup, and returns the writes. No store ever exists without these writes.
pub fn restore_with_writes(
    config: &StoreConfig,
    other_keys: &[[u8; 32]],
    file: &Path,
    used: Revision,
    plan: &mut dyn FnMut(&Snapshot) -> Result<Vec<Write>, StoreError>,
) -> Result<Contents, BackupError> {
    let choose_revision =
        |saved: Revision| first_revision_after_recovery(saved.max(used), SystemTime::now());
    restore_at_revision(config, other_keys, file, choose_revision, plan)
}

/// Like [`restore_after`], but always continues [`REVISION_GAP`] after the backup. So it
/// suits only clients that have seen no other restore.
pub fn restore(config: &StoreConfig, file: &Path) -> Result<Contents, BackupError> {
    let choose_revision = |saved: Revision| Revision(saved.0 + REVISION_GAP);
    restore_at_revision(config, &[], file, choose_revision, &mut |_| Ok(Vec::new()))
}

fn restore_at_revision(
    config: &StoreConfig,
    other_keys: &[[u8; 32]],
    file: &Path,
    choose_revision: impl FnOnce(Revision) -> Revision,
    plan: &mut dyn FnMut(&Snapshot) -> Result<Vec<Write>, StoreError>,
) -> Result<Contents, BackupError> {
    let dir = &config.dir;
    let to_backup_error = |error: std::io::Error| backup_disk_error(dir, &error);
    let restoring_marker = dir.join(RESTORING_FILE);
    let store_paths = ["FORMAT", "MEMBER", "log", "snapshot", "state"].map(|name| dir.join(name));
    if !restoring_marker.exists() && store_paths.iter().any(|path| path.symlink_metadata().is_ok())
    {
        return Err(BackupError::Exists(dir.clone()));
    }
    let cipher = Cipher::with_decryption_keys(&config.encryption_key, other_keys)
        .map_err(|_| BackupError::Key)?;
    let mut machine = load_backup(file, &cipher)?;
    let saved_revision = machine.revision();
    apply_planned_writes(&mut machine, plan).map_err(|error| backup_disk_error(dir, &error))?;
    std::fs::create_dir_all(dir)
        .and_then(|()| skiff_files::sync_parent(dir))
        .map_err(to_backup_error)?;
    write_durably(&restoring_marker, b"").map_err(to_backup_error)?;
    store_paths
        .iter()
        .try_for_each(|path| skiff_files::remove_tree(path))
        .map_err(to_backup_error)?;
    write_store_files(dir, &machine, &cipher, choose_revision(machine.revision()))?;
    std::fs::remove_file(&restoring_marker).map_err(to_backup_error)?;
    skiff_files::sync_parent(&restoring_marker).map_err(to_backup_error)?;
    Ok(Contents { revision: saved_revision, keys: machine.entries().len() as u64 })
}

/// Applies the writes that `plan` returns for the state of `machine`.
pub(super) fn apply_planned_writes(
    machine: &mut StateMachine,
    plan: &mut dyn FnMut(&Snapshot) -> Result<Vec<Write>, StoreError>,
) -> Result<(), StoreError> {
    let writes = plan(&Snapshot::new(machine.entries().clone(), machine.revision()))?;
    // The term is not compared, because the transaction has no conditions.
    machine.apply_in_term(Txn { writes, ..Txn::default() }, FIRST_POSITION.term).map(drop)
}

/// Writes the files of a store that has applied one entry and dropped its log
/// up to there. So the snapshot is required, and its loss is detected.
fn write_store_files(
    dir: &Path,
    machine: &StateMachine,
    cipher: &Cipher,
    revision: Revision,
) -> Result<(), BackupError> {
    let to_backup_error = |error: &dyn std::fmt::Display| backup_disk_error(dir, error);
    let snapshot_dir = dir.join("snapshot");
    std::fs::create_dir_all(&snapshot_dir).map_err(|error| to_backup_error(&error))?;
    write_format(dir, cipher).map_err(|error| to_backup_error(&error))?;
    // Another number, so that members of the old group refuse this one.
    let members = Members { group: rand::random(), ..Members::with_single_voter(FIRST_MEMBER) };
    let position = Position { index: FIRST_POSITION.index + 1, term: FIRST_POSITION.term };
    let mut log = EngineLog::open(&dir.join("log")).map_err(|error| to_backup_error(&error))?;
    let hard_state =
        HardState { term: position.term, commit: position.index, ..HardState::default() };
    log.initialize(&members)
        .and_then(|()| log.reset(position, &hard_state))
        .and_then(|()| log.close())
        .map_err(|error| to_backup_error(&error))?;
    let meta =
        Meta::from_machine(machine, Applied { position, members: Arc::new(members) }, revision);
    snapshot_file::write(&snapshot_dir, &meta, machine.entries(), cipher)
        .and_then(|_| Ok(File::open(dir)?.sync_all()?))
        .map_err(|error| to_backup_error(&error))
}

/// Like [`plain_entries`], and returns the recovery entry, which is no part of the contents.
pub(super) fn scan_unencrypted_entries(
    file: &Path,
    visit: &mut dyn FnMut(&str, &[u8]),
) -> Result<(Contents, Option<Entry>), BackupError> {
    let (mut records, BackupHeader { mut contents, .. }) = RecordReader::open(file)?;
    let mut recovery = None;
    for _ in 0..contents.keys {
        match wire::decode_plain_entry(&records.next_record()?)? {
            Some(entry) if &*entry.key == recovery::ENTRY_KEY => recovery = Some(entry),
            Some(entry) => visit(&entry.key, &entry.value),
            None => {}
        }
    }
    records.check_trailer()?;
    contents.keys -= u64::from(recovery.is_some());
    Ok((contents, recovery))
}

/// Reads and verifies all entries of a backup.
fn load_backup(file: &Path, cipher: &Cipher) -> Result<StateMachine, BackupError> {
    let (mut records, header) = RecordReader::open(file)?;
    if !cipher.has_key_id(&fingerprint_to_key_id(header.fingerprint)) {
        return Err(BackupError::Key);
    }
    let mut entries = Entries::new();
    for _ in 0..header.contents.keys {
        let entry = Arc::new(wire::decode_entry(&records.next_record()?, cipher)?);
        entries.insert(entry.key.clone(), entry);
    }
    records.check_trailer()?;
    let mut machine = StateMachine::restore(entries, header.contents.revision);
    let count = machine.entries().len() as u64;
    if (count, machine.digest()) != (header.contents.keys, header.digest) {
        return Err(BackupError::Damaged("its entries do not match its header".into()));
    }
    machine.apply_external_change(recovery::ENTRY_KEY, None, header.contents.revision);
    Ok(machine)
}

struct BackupHeader {
    fingerprint: [u8; 8],
    contents: Contents,
    digest: u128,
}

/// Reads the records of a backup in order.
struct RecordReader {
    file: BufReader<File>,
    checksum: Context,
}

impl RecordReader {
    fn open(path: &Path) -> Result<(Self, BackupHeader), BackupError> {
        let file = File::open(path).map_err(|error| backup_disk_error(path, &error))?;
        let mut records = Self {
            file: BufReader::with_capacity(256 << 10, file),
            checksum: Context::new(&SHA256),
        };
        records.check_first_line()?;
        let record = records.next_record()?;
        let mut reader = wire::open_frame(Kind::BackupHead, &record)?;
        let mut fingerprint = [0; 8];
        for byte in &mut fingerprint {
            *byte = reader.u8()?;
        }
        let contents = Contents { revision: Revision(reader.u64()?), keys: reader.u64()? };
        let digest = reader.u128()?;
        reader.expect_end()?;
        Ok((records, BackupHeader { fingerprint, contents, digest }))
    }

    /// Reads the first line.
    fn check_first_line(&mut self) -> Result<(), BackupError> {
        let mut line = Vec::new();
        while line.last() != Some(&b'\n') {
            let mut byte = [0];
            match self.file.read_exact(&mut byte) {
                Ok(()) if line.len() < MAX_FIRST_LINE_BYTES => line.push(byte[0]),
                Err(error) if error.kind() != ErrorKind::UnexpectedEof => {
                    return Err(BackupError::Disk(error.to_string()));
                }
                _ => return Err(BackupError::NotABackup),
            }
        }
        self.checksum.update(&line);
        let line = String::from_utf8(line).map_err(|_| BackupError::NotABackup)?;
        let version = line.trim_end().strip_prefix(MAGIC).and_then(|rest| rest.strip_prefix(' '));
        match version.and_then(|version| version.parse().ok()) {
            Some(FORMAT_VERSION) => Ok(()),
            Some(version) => Err(BackupError::Newer(version)),
            None => Err(BackupError::NotABackup),
        }
    }

    fn next_record(&mut self) -> Result<Vec<u8>, BackupError> {
        let record = self.read_without_hashing()?;
        self.checksum.update(&(record.len() as u32).to_le_bytes());
        self.checksum.update(&record);
        Ok(record)
    }

    /// Checks the SHA-256 in the trailer, and that nothing follows it.
    fn check_trailer(mut self) -> Result<(), BackupError> {
        let trailer = self.read_without_hashing()?;
        let mut reader = wire::open_frame(Kind::BackupTail, &trailer)?;
        for expected in self.checksum.finish().as_ref() {
            if reader.u8()? != *expected {
                return Err(BackupError::Damaged("its checksum does not match".into()));
            }
        }
        reader.expect_end()?;
        match self.file.read(&mut [0]) {
            Ok(0) => Ok(()),
            Ok(_) => Err(BackupError::Damaged("there is data after its end".into())),
            Err(error) => Err(BackupError::Disk(error.to_string())),
        }
    }

    fn read_without_hashing(&mut self) -> Result<Vec<u8>, BackupError> {
        snapshot_file::read_record(&mut self.file).map_err(|error| match error {
            SnapshotError::Io(error) => BackupError::Disk(error.to_string()),
            SnapshotError::Record(error) => error.into(),
            SnapshotError::Damaged(reason) => BackupError::Damaged(reason.into()),
        })
    }
}

impl From<WireError> for BackupError {
    fn from(error: WireError) -> Self {
        Self::Damaged(error.to_string())
    }
}

fn backup_disk_error(path: &Path, error: &dyn std::fmt::Display) -> BackupError {
    BackupError::Disk(format!("{}: {error}", path.display()))
}
