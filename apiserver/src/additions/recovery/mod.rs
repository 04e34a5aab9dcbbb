//! Manages the recovery key. The recovery key is a long-lived secret. With this key and a backup
//! file, an administrator can restore a cluster.
//!
//! A master adds its other keys and its settings to each backup. The recovery key encrypts them.
//! The master reads all keys from disk again for each backup. So the master needs no restart after
//! it gets a new recovery key, or after a key rotation.
//!
//! The master keeps the recovery key outside the `pki` directory, and no backup contains it.
//! Otherwise, an old copy of `pki` could decrypt new backups, even after a key rotation. The module
//! `automatic` creates the key, and shares it among the masters.

mod automatic;
pub mod retired;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};
use skiff_store::{BackupError, Store, key_id};
use tokio::runtime::Handle;

use super::members::{is_shared_key_file, read_shared_keys};
use crate::pki::encryption_key::{self, decode_base64_key};
pub(crate) use automatic::follow_shared_key;
pub use automatic::{TAKE_AWAY_FILE, file_to_take_away, is_automatic};

/// The name of the file in the data directory that contains the master's copy of the recovery key.
pub const KEY_FILE: &str = "recovery.key";

/// The maximum number of bytes that are read from a key file. The limit is needed because a user
/// may specify a large backup file by mistake.
const MAX_KEY_FILE_BYTES: u64 = 16 << 10;

/// An error with a recovery key or with the keys in a backup.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// A key file cannot be read.
    #[error("cannot read the recovery key {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    /// A key file cannot be written.
    #[error("cannot write the recovery key {}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    /// The file contains something other than a recovery key.
    #[error("{} contains no recovery key; a recovery key is one line of 44 characters", .0.display())]
    NotAKey(PathBuf),
    /// The backup contains no keys, because it was made without a recovery key.
    #[error(
        "this backup was made without a recovery key; specify a copy of its master's pki \
         directory with --pki"
    )]
    Keyless,
    /// The backup was made with a different recovery key.
    #[error(
        "this backup needs the recovery key {needed}, not {given}; specify the needed key with \
         --recovery-key, or a copy of its master's pki directory with --pki"
    )]
    OtherKey {
        /// The fingerprint of the recovery key that the backup needs.
        needed: String,
        /// The fingerprint of the recovery key that was given.
        given: String,
    },
    /// The backup file cannot be read, for example because it is damaged.
    #[error(transparent)]
    Backup(#[from] BackupError),
}

/// The settings of a running master.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Settings {
    /// The subcommand that started the master: `up` or `server`.
    pub command: String,
    /// The master's name in the Raft group.
    pub master_name: String,
    /// The name of the master's node, if the master also runs a node.
    pub node_name: Option<String>,
    /// The master's flags, as `SKIFF_` environment variables. Flags that are specific to one
    /// machine or one Raft group are left out.
    pub variables: Vec<(String, String)>,
    /// The text of the master's audit policy.
    pub audit_policy: Option<String>,
}

/// The keys and the settings in a backup.
pub struct Bundle {
    /// The contents of the files in the `pki` directory that all masters share, by file name.
    pub pki: BTreeMap<String, Vec<u8>>,
    /// The settings of the master that made the backup.
    pub settings: Settings,
}

/// The form in which a [`Bundle`] is serialized as JSON.
#[derive(Serialize, Deserialize)]
struct Saved {
    pki: Vec<(String, String)>,
    settings: Settings,
}

/// The secret key that opens the encrypted keys and settings in a backup.
#[derive(Clone, PartialEq, Eq)]
pub struct RecoveryKey([u8; 32]);

/// Makes `store` add the master's keys and its `settings` to each backup. The keys are read from
/// `data_dir`. The first backup creates the recovery key if the cluster has none.
pub fn attach(store: &Store, data_dir: &Path, settings: Settings) {
    let data_dir = data_dir.to_owned();
    store.set_recovery_source(Arc::new(move |store: &Store, needed: &str| {
        let _turn = Handle::current().block_on(automatic::KEY_FILES_LOCK.lock());
        let key = Handle::current().block_on(automatic::ensure_key(store, &data_dir));
        let collected = key.map_err(io::Error::other).and_then(|key| {
            let data = collect_recovery_data(&data_dir, &settings, needed)?;
            Ok(Some((key.0, data)))
        });
        // If the keys cannot be added, log the error and continue. A backup that contains only the
        // objects is better than no backup.
        collected.unwrap_or_else(|error| {
            tracing::error!(
                error = skiff_client::chain(&error),
                "cannot add the master's keys to this backup"
            );
            None
        })
    }));
}

impl RecoveryKey {
    /// Creates a random recovery key, and writes it to `file`. Fails if the file already exists.
    pub fn create(file: &Path) -> Result<Self, RecoveryError> {
        let key = Self(rand::random());
        key.export(file)?;
        Ok(key)
    }

    /// Writes this key to `file`. Fails if the file already exists.
    pub fn export(&self, file: &Path) -> Result<(), RecoveryError> {
        let create = || {
            let mut new_file =
                File::options().write(true).create_new(true).mode(0o600).open(file)?;
            let written = new_file
                .write_all(self.to_file_content().as_bytes())
                .and_then(|()| new_file.sync_all());
            written.inspect_err(|_| drop(std::fs::remove_file(file)))?;
            skiff_util::files::sync_parent(file)
        };
        create().map_err(|error| RecoveryError::Write(file.into(), error))
    }

    /// Reads a key file in UTF-8 or UTF-16. White space and comments after `#` are ignored.
    pub fn read(file: &Path) -> Result<Self, RecoveryError> {
        let mut bytes = Vec::new();
        let read = File::open(file)
            .and_then(|opened_file| opened_file.take(MAX_KEY_FILE_BYTES).read_to_end(&mut bytes));
        read.map_err(|error| RecoveryError::Read(file.into(), error))?;
        let text = skiff_text::yaml::decode(&bytes).unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.split('#').next());
        let key = decode_base64_key(&String::from_iter(lines.flat_map(str::split_whitespace)));
        key.map(Self).ok_or_else(|| RecoveryError::NotAKey(file.into()))
    }

    /// Reads the recovery key from a master's data directory. Returns `None` if the master has no
    /// recovery key.
    pub fn of_master(data_dir: &Path) -> Result<Option<Self>, RecoveryError> {
        match Self::read(&data_dir.join(KEY_FILE)) {
            Err(RecoveryError::Read(_, error)) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    /// Saves this key as the recovery key of the master whose data directory is `data_dir`.
    pub fn save(&self, data_dir: &Path) -> Result<(), RecoveryError> {
        self.write_in_data_dir(data_dir, KEY_FILE, "")
    }

    /// Writes `comment` and this key to the file `name` in a master's data directory.
    fn write_in_data_dir(
        &self,
        data_dir: &Path,
        name: &str,
        comment: &str,
    ) -> Result<(), RecoveryError> {
        let file = data_dir.join(name);
        let content = format!("{comment}{}", self.to_file_content());
        let save = || {
            skiff_util::files::replace(
                &file,
                content.as_bytes(),
                skiff_util::files::Access::Private,
            )?;
            // Give the file the same owner as the `pki` directory. The reason is that root may save
            // the key, while the master runs as another user.
            let owner = crate::pki::dir(data_dir).metadata().ok().map(|metadata| metadata.uid());
            std::os::unix::fs::lchown(&file, owner, None)
        };
        save().map_err(|error| RecoveryError::Write(file, error))
    }

    /// The key's fingerprint.
    pub fn id(&self) -> String {
        key_id(&self.0)
    }

    /// Reads the keys and the settings from a backup of objects.
    pub fn open(&self, backup: &Path) -> Result<Bundle, RecoveryError> {
        let Some(data) = skiff_store::recovery_data(backup, &self.0)? else {
            let needed = skiff_store::recovery_key_id(backup)?.ok_or(RecoveryError::Keyless)?;
            return Err(RecoveryError::OtherKey { needed, given: self.id() });
        };
        Ok(serde_json::from_slice::<Saved>(&data)
            .map_err(|_| unreadable_keys_error())?
            .into_bundle())
    }

    fn to_file_content(&self) -> String {
        format!("{}\n", BASE64_STANDARD.encode(self.0))
    }
}

impl Bundle {
    /// Returns the keys that encrypt Secrets. The current key comes first.
    pub fn sealing_keys(&self) -> Result<Vec<[u8; 32]>, RecoveryError> {
        let text = |name| str::from_utf8(self.pki.get(name)?).ok();
        let history = text(encryption_key::HISTORY).unwrap_or_default().split_whitespace();
        let encoded_keys =
            [text(encryption_key::FILE).unwrap_or_default()].into_iter().chain(history);
        encoded_keys.map(|line| decode_base64_key(line).ok_or_else(unreadable_keys_error)).collect()
    }
}

impl Saved {
    fn into_bundle(self) -> Bundle {
        let mut pki = BTreeMap::new();
        let shared_files = self.pki.into_iter().filter(|(name, _)| is_shared_key_file(name));
        pki.extend(shared_files.map(|(name, text)| (name, text.into_bytes())));
        Bundle { pki, settings: self.settings }
    }
}

/// Collects the data that a backup needs for restoring a master: the master's key files and its
/// settings. Returns the data as JSON.
///
/// `needed` is the fingerprint of the key that encrypts the Secrets in the backup. The function
/// fails if the key files do not contain that key.
fn collect_recovery_data(
    data_dir: &Path,
    settings: &Settings,
    needed: &str,
) -> io::Result<Vec<u8>> {
    let pki =
        read_shared_keys(data_dir).map_err(|error| io::Error::other(error.message.clone()))?;
    let saved = Saved { pki, settings: settings.clone() };
    let data = serde_json::to_vec(&saved)?;
    let encryption_keys = saved.into_bundle().sealing_keys().unwrap_or_default();
    if !encryption_keys.iter().any(|key| key_id(key) == needed) {
        return Err(io::Error::other(format!(
            "the pki directory lacks the encryption key {needed}, which the store uses"
        )));
    }
    Ok(data)
}

fn unreadable_keys_error() -> RecoveryError {
    BackupError::Damaged("its keys are unreadable".into()).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, pki};

    #[test]
    fn a_key_file_is_read_as_people_save_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        let key = RecoveryKey::create(&file).unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        assert!(RecoveryKey::create(&file).is_err());
        let text = std::fs::read_to_string(&file).unwrap();
        let (head, tail) = text.trim().split_at(20);
        let edited = format!("\u{feff}# home\r\n  {head} \r\n\t{tail}\u{a0}\r\n\r\n");
        for (bytes, is_key) in [
            (Vec::from_iter(edited.encode_utf16().flat_map(u16::to_le_bytes)), true),
            (edited.into(), true),
            (text.trim().into(), true),
            (text.repeat(2).into(), false),
            (tail.into(), false),
            (Vec::new(), false),
        ] {
            std::fs::write(&file, &bytes).unwrap();
            let read = RecoveryKey::read(&file).ok();
            assert_eq!(read.map(|key| key.id()), is_key.then(|| key.id()), "{bytes:?}");
        }
    }

    #[tokio::test]
    async fn a_backup_has_its_keys_at_each_step_of_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let file = dir.path().join("backup");
        let keys = pki::dir(dir.path());
        let config = Config::new(data, ([127, 0, 0, 1], 0).into(), [127, 0, 0, 1].into());
        crate::open_pki(&config, &[]).unwrap();
        let store = Store::memory().await.unwrap();
        store.use_key(&pki::encryption_key(data).unwrap()).await.unwrap();
        let settings = Settings { command: "up".into(), ..Settings::default() };
        attach(&store, data, settings.clone());
        let key = RecoveryKey([1; 32]);
        let other = RecoveryKey([2; 32]);
        let new = [3; 32];
        let round_trip = async || {
            let pieces = store.backup().await.unwrap().flat_map(Result::unwrap);
            std::fs::write(&file, Vec::from_iter(pieces)).unwrap();
            let bundle = key.open(&file)?;
            skiff_store::verify(&file, &bundle.sealing_keys()?)?;
            assert_eq!(bundle.settings, settings);
            Ok(bundle.pki.len())
        };
        assert!(matches!(round_trip().await, Err(RecoveryError::OtherKey { .. })));
        let created = RecoveryKey::read(&file_to_take_away(data).unwrap()).unwrap();
        assert!(created.open(&file).is_ok());
        key.save(data).unwrap();
        assert_eq!(round_trip().await.unwrap(), 4);
        encryption_key::add_key_to_history(&keys, &new).unwrap();
        assert_eq!(round_trip().await.unwrap(), 5);
        encryption_key::switch_current_key(&keys, &key_id(&new)).unwrap();
        assert_eq!(round_trip().await.unwrap(), 5);
        store.use_key(&new).await.unwrap();
        assert_eq!(round_trip().await.unwrap(), 5);
        assert!(memchr::memmem::find(&std::fs::read(&file).unwrap(), b"PRIVATE").is_none());
        assert!(skiff_store::encrypted_entry_names(&file).unwrap().is_empty(), "the shared key");

        let refusal = other.open(&file).err().unwrap().to_string();
        assert!(refusal.contains(&key.id()) && refusal.contains(&other.id()), "{refusal}");
        // If the master's keys cannot decrypt the Secrets in a backup, the backup does not include
        // these keys.
        store.use_key(&[4; 32]).await.unwrap();
        assert!(matches!(round_trip().await, Err(RecoveryError::Keyless)));
    }
}
