//! Writes, verifies and restores backups. A backup is one file with the whole state at one
//! revision.
//!
//! The file begins with a human-readable line and a header. One record for each live entry follows,
//! in key order. The file ends with a trailer that has the SHA-256 of everything before it.
//! Encrypted values stay encrypted with the store's encryption key, which is not in the file. The
//! header has the key's fingerprint, so that a wrong key is detected at once.
//!
//! [`Backup`] produces the file in pieces from an immutable snapshot. So a backup of any size
//! blocks no writes and needs little memory. [`inspect`] verifies a file without the encryption
//! key. [`restore`] creates a new group with a single member from a file.
//!
//! A restored store continues at a higher revision than the old group or any earlier restore has
//! used. See [`first_revision_after_recovery`]. A client that resumes a watch from an old revision
//! is therefore told to list again. Otherwise it would miss changes, because it would take their
//! revisions as already seen.

use std::fs::File;
use std::io::{BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use raft::eraftpb::HardState;
use ring::digest::{Context, SHA256};

use super::recovery::{self, RECOVERY_ENTRY_KEY};
use super::{
    FIRST_MEMBER, RESTORING_FILE, StoreConfig, first_revision_after_recovery,
    write_format_version_file,
};
use crate::encryption::{Cipher, EncryptionError, fingerprint_to_key_id, key_id};
use crate::log::engine::{EngineLog, write_durably};
use crate::log::{FIRST_POSITION, LogPosition, LogStore};
use crate::members::Members;
use crate::state::SavedDataSummary;
use crate::state::snapshot_file::{self, SnapshotError};
use crate::state_machine::{self, Entries, StateMachine, entry_digest};
use crate::types::{Entry, Key, KeyRange, Revision, StoreError, Txn, Write};
use crate::view::{AppliedLogState, Snapshot};
use crate::wire::{self, Kind, WireError, put_bytes, put_u64, put_u128};

/// The first word of every backup file. It is followed by the format version, which must be
/// `FORMAT_VERSION`.
const MAGIC: &str = "skiff-backup";
const FORMAT_VERSION: u32 = 1;

/// The maximum length of a backup file's first line, in bytes.
const MAX_FIRST_LINE_BYTES: usize = 64;

/// A backup is produced in pieces. Entries are added to a piece until it has at least this many
/// bytes.
const PIECE_BYTES: usize = 64 << 10;

/// The reason why a backup cannot be read or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file is not a backup.
    #[error("this file is not a backup of Skiff")]
    NotABackup,
    /// The backup has an unknown format version, so a newer release of Skiff wrote it.
    #[error(
        "this backup has format {0}, this program reads format {FORMAT_VERSION}: use the \
         version of Skiff that wrote the backup"
    )]
    Newer(u32),
    /// The file is incomplete, or it was modified after it was written.
    #[error("this backup is damaged ({0}): use another one")]
    Damaged(String),
    /// The backup was encrypted with a key that the caller does not have.
    #[error("this backup was made under another sealing key (the key that encrypts Secrets)")]
    Key,
    /// The target directory already contains the files of a store.
    #[error("{} holds a store already", .0.display())]
    Exists(PathBuf),
    /// The disk failed.
    #[error("{0}")]
    Disk(String),
}

/// A summary of the data in a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Contents {
    /// The store's revision when the backup was made.
    pub revision: Revision,
    /// The number of keys in the backup.
    pub keys: u64,
}

/// A backup that is being written. It is an iterator that yields the file's bytes piece by piece.
pub struct Backup {
    snapshot: Snapshot,
    digest: u128,
    cipher: Arc<Cipher>,
    recovery_key_id: Option<String>,
    checksum: Context,
    next_piece: NextBackupSection,
}

enum NextBackupSection {
    Header,
    /// The next part of the backup file contains the store's entries, beginning with this key.
    Entries(Key),
    Trailer,
    Finished,
}

impl Backup {
    /// Prepares a backup of `snapshot`. If `recovery` contains a recovery key and data, the backup
    /// gets an extra entry with that data, encrypted with that key.
    pub(crate) fn new(
        snapshot: &Snapshot,
        mut digest: u128,
        cipher: Arc<Cipher>,
        recovery: Option<([u8; 32], Vec<u8>)>,
    ) -> Result<Self, EncryptionError> {
        let mut entries = snapshot.entries().clone();
        let revision = snapshot.revision();
        if let Some(stale) = entries.remove(RECOVERY_ENTRY_KEY) {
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
            next_piece: NextBackupSection::Header,
        })
    }

    /// Returns the backup's revision and its number of keys.
    pub fn contents(&self) -> Contents {
        let keys = self.snapshot.len() as u64 - u64::from(self.recovery_key_id.is_some());
        Contents { revision: self.snapshot.revision(), keys }
    }

    /// Returns the fingerprint of the recovery key that opens the backup, or `None` if the backup
    /// is made without a recovery key.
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

    /// Encodes one piece of the backup, with the entries that begin at the key `from`. Also returns
    /// where the following piece begins.
    fn encode_entries_from(
        &self,
        from: Key,
    ) -> Result<(Vec<u8>, NextBackupSection), EncryptionError> {
        let mut piece = Vec::with_capacity(PIECE_BYTES + (PIECE_BYTES >> 2));
        let remaining_keys = KeyRange { start: from, end: None };
        for entry in state_machine::entries_in_range(self.snapshot.entries(), &remaining_keys) {
            if piece.len() >= PIECE_BYTES {
                return Ok((piece, NextBackupSection::Entries(entry.key.clone())));
            }
            put_bytes(&mut piece, &wire::encode_entry(entry, &self.cipher)?);
        }
        Ok((piece, NextBackupSection::Trailer))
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
        let (piece, next) =
            match std::mem::replace(&mut self.next_piece, NextBackupSection::Finished) {
                NextBackupSection::Header => {
                    (self.encode_header(), NextBackupSection::Entries(Key::from("")))
                }
                NextBackupSection::Entries(from) => match self.encode_entries_from(from) {
                    Ok(piece) => piece,
                    Err(error) => return Some(Err(StoreError::Invalid(error.to_string()))),
                },
                NextBackupSection::Trailer => (self.encode_trailer(), NextBackupSection::Finished),
                NextBackupSection::Finished => return None,
            };
        self.checksum.update(&piece);
        self.next_piece = next;
        Some(Ok(piece.into()))
    }
}

/// Verifies that a backup file is complete and undamaged. The encryption key is not needed.
pub fn inspect(file: &Path) -> Result<Contents, BackupError> {
    plain_entries(file, &mut |_, _| {})
}

/// Verifies a backup file like [`inspect`], and passes the key and the value of each unencrypted
/// entry to `visit`.
pub fn plain_entries(
    file: &Path,
    visit: &mut dyn FnMut(&str, &[u8]),
) -> Result<Contents, BackupError> {
    let (contents, _recovery_entry) = scan_without_decrypting(file, &mut |entry| {
        if !entry.encrypted {
            visit(&entry.key, &entry.value);
        }
    })?;
    Ok(contents)
}

/// Verifies that a file can be restored with one of these encryption keys. Writes nothing.
pub fn verify(file: &Path, keys: &[[u8; 32]]) -> Result<Contents, BackupError> {
    let cipher =
        keys.first().and_then(|first| Cipher::with_extra_decryption_keys(first, keys).ok());
    let machine = load_backup(file, &cipher.ok_or(BackupError::Key)?)?;
    Ok(Contents { revision: machine.revision(), keys: machine.entries().len() as u64 })
}

/// Creates a store in `config.dir` from a backup. The store is the only member of a new Raft group.
///
/// Clients must never see a revision twice, so the store continues at a revision equal to the
/// current time in microseconds. If the clock is behind, the store continues well after both the
/// backup's revision and `used`. `used` is the newest revision that the caller has seen.
///
/// `plan` receives the state in the backup, and returns the writes to apply to it. So the new store
/// never exists without these writes. The backup may be encrypted with any key in `config`, and the
/// new store needs only [`StoreConfig::encryption_key`].
///
/// The directory may be a symbolic link or a mount point, and it may contain other files. If the
/// restore is interrupted, the store refuses to open, and the restore can be repeated.
pub fn restore(
    config: &StoreConfig,
    file: &Path,
    used: Revision,
    plan: &mut dyn FnMut(&Snapshot) -> Result<Vec<Write>, StoreError>,
) -> Result<Contents, BackupError> {
    create_store(config, |cipher| load_backup(file, cipher), used, plan)
}

/// Creates a store from the state that `load` returns. [`restore`] explains the other parameters.
pub(super) fn create_store(
    config: &StoreConfig,
    load: impl FnOnce(&Cipher) -> Result<StateMachine, BackupError>,
    used: Revision,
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
    let cipher =
        Cipher::with_extra_decryption_keys(&config.encryption_key, &config.decryption_keys)
            .map_err(|_| BackupError::Key)?;
    let mut machine = load(&cipher)?;
    let saved_revision = machine.revision();
    apply_planned_writes(&mut machine, plan).map_err(|error| backup_disk_error(dir, &error))?;
    // Replace the store's files with the restored data. The file `RESTORING` exists during this
    // step, and keeps a half-written store from being opened.
    skiff_util::files::private::create_dir(dir)
        .and_then(|()| skiff_util::files::sync_parent(dir))
        .map_err(to_backup_error)?;
    write_durably(&restoring_marker, b"").map_err(to_backup_error)?;
    store_paths
        .iter()
        .try_for_each(|path| skiff_util::files::remove_tree(path))
        .map_err(to_backup_error)?;
    let revision = first_revision_after_recovery(machine.revision().max(used), SystemTime::now());
    write_store_files(dir, &machine, &cipher, revision)?;
    std::fs::remove_file(&restoring_marker).map_err(to_backup_error)?;
    skiff_util::files::sync_parent(&restoring_marker).map_err(to_backup_error)?;
    Ok(Contents { revision: saved_revision, keys: machine.entries().len() as u64 })
}

/// Lets the caller change recovered data. Passes the keys and values in `machine` to the callback
/// `plan`, and applies the writes that the callback returns.
pub(super) fn apply_planned_writes(
    machine: &mut StateMachine,
    plan: &mut dyn FnMut(&Snapshot) -> Result<Vec<Write>, StoreError>,
) -> Result<(), StoreError> {
    let writes = plan(&Snapshot::new(machine.entries().clone(), machine.revision()))?;
    // Any Raft term can be passed here, because the transaction has no condition that compares the
    // term.
    machine.apply_in_term(Txn { writes, ..Txn::default() }, FIRST_POSITION.term).map(drop)
}

/// Writes the files of a restored store: a snapshot with the data, and an empty Raft log. The log
/// is marked as truncated. So if the snapshot is ever lost, the store refuses to open, instead of
/// starting without data.
fn write_store_files(
    dir: &Path,
    machine: &StateMachine,
    cipher: &Cipher,
    revision: Revision,
) -> Result<(), BackupError> {
    let to_backup_error = |error: &dyn std::fmt::Display| backup_disk_error(dir, error);
    let snapshot_dir = dir.join("snapshot");
    std::fs::create_dir_all(&snapshot_dir).map_err(|error| to_backup_error(&error))?;
    write_format_version_file(dir, cipher).map_err(|error| to_backup_error(&error))?;
    // The restored store forms a new Raft group. Give that group a new random id, so that members
    // of the old group refuse to talk to it.
    let members = Members { group: rand::random(), ..Members::with_single_voter(FIRST_MEMBER) };
    let position = LogPosition { index: FIRST_POSITION.index + 1, term: FIRST_POSITION.term };
    let mut log = EngineLog::open(&dir.join("log")).map_err(|error| to_backup_error(&error))?;
    let hard_state =
        HardState { term: position.term, commit: position.index, ..HardState::default() };
    log.initialize(&members)
        .and_then(|()| log.reset(position, &hard_state))
        .and_then(|()| log.close())
        .map_err(|error| to_backup_error(&error))?;
    let meta = SavedDataSummary::from_machine(
        machine,
        AppliedLogState { position, members: Arc::new(members) },
        revision,
    );
    snapshot_file::write(&snapshot_dir, &meta, machine.entries(), cipher)
        .and_then(|_| Ok(File::open(dir)?.sync_all()?))
        .map_err(|error| to_backup_error(&error))
}

/// Verifies a backup, and passes each entry to `visit`. An encrypted entry has its ciphertext as
/// its value. The recovery entry is returned instead, and is not counted as a key.
pub(super) fn scan_without_decrypting(
    file: &Path,
    visit: &mut dyn FnMut(Entry),
) -> Result<(Contents, Option<Entry>), BackupError> {
    let (mut records, BackupHeader { mut contents, .. }) = RecordReader::open(file)?;
    let mut recovery = None;
    for _ in 0..contents.keys {
        let entry = wire::decode_raw_entry(&records.next_record()?)?;
        if &*entry.key == RECOVERY_ENTRY_KEY {
            recovery = Some(entry);
        } else {
            visit(entry);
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
        return Err(BackupError::Damaged(
            "its entries do not match its header, which records the number and the checksum of \
             the backup's entries"
                .into(),
        ));
    }
    machine.set_or_delete_entry(RECOVERY_ENTRY_KEY, None, header.contents.revision);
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
        records.check_magic_word_and_version()?;
        let record = records.next_record()?;
        let mut reader = wire::verify_frame_and_read_body(Kind::BackupHead, &record)?;
        let mut fingerprint = [0; 8];
        for byte in &mut fingerprint {
            *byte = reader.u8()?;
        }
        let contents = Contents { revision: Revision(reader.u64()?), keys: reader.u64()? };
        let digest = reader.u128()?;
        reader.expect_end()?;
        Ok((records, BackupHeader { fingerprint, contents, digest }))
    }

    /// Reads the backup's first line, and checks the magic word and the format version in it.
    fn check_magic_word_and_version(&mut self) -> Result<(), BackupError> {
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

    /// Reads the trailer, and checks that its SHA-256 matches and that the file ends after it.
    fn check_trailer(mut self) -> Result<(), BackupError> {
        let trailer = self.read_without_hashing()?;
        let mut reader = wire::verify_frame_and_read_body(Kind::BackupTail, &trailer)?;
        for expected in self.checksum.finish().as_ref() {
            if reader.u8()? != *expected {
                return Err(BackupError::Damaged("its checksum does not match".into()));
            }
        }
        reader.expect_end()?;
        match self.file.read(&mut [0]) {
            Ok(0) => Ok(()),
            Ok(_) => Err(BackupError::Damaged(
                "the backup file is too long: there is data after its end".into(),
            )),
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
