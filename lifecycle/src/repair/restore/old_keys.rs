//! Finds the keys that decrypt a backup.

use std::path::Path;

use anyhow::{Context, bail};
use skiff_apiserver::pki;
use skiff_apiserver::recovery::{self, RecoveryError, RecoveryKey};
use skiff_store::BackupError;
use skiff_util::advice::quote;

use crate::disk::former;
use crate::disk::keys::ClusterKeys;

/// The last part of each error about a missing or wrong key.
const NEW_KEYS_ADVICE: &str = "If the key is lost, add --new-keys, and give no key. That restores \
     all volumes and all other objects, but the Secrets are lost, all kubeconfigs stop working, and \
     each node must join again";

/// The keys that decrypt a backup, and what was found together with them.
pub(super) struct OldKeys {
    pub(super) keys: ClusterKeys,
    pub(super) recovery_key: Option<RecoveryKey>,
    pub(super) settings: Option<recovery::Settings>,
}

impl OldKeys {
    /// Takes the keys out of the backup `objects` itself.
    pub(super) fn from_backup(objects: &Path, key: RecoveryKey) -> anyhow::Result<Self> {
        let bundle = match key.open(objects) {
            Err(error @ (RecoveryError::Keyless | RecoveryError::OtherKey { .. })) => {
                bail!("{error}. {NEW_KEYS_ADVICE}")
            }
            opened => opened?,
        };
        let others = bundle.sealing_keys()?;
        let current = *others.first().context(
            "the backup has no sealing key (the key that encrypts the cluster's Secrets)",
        )?;
        let keys = ClusterKeys { files: bundle.pki, current, others };
        Ok(Self { keys, recovery_key: Some(key), settings: Some(bundle.settings) })
    }

    /// Searches the data directory and its former states for keys that decrypt `objects`.
    ///
    /// The former states matter because a restore with new keys moves the old keys there. If that
    /// restore is repeated, it must still keep the Secrets.
    pub(super) fn search(objects: &Path, data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let needed_id = skiff_store::recovery_key_id(objects)?;
        let former_dirs = former::list(data_dir).into_iter().rev();
        let dirs = Vec::from_iter(std::iter::once(data_dir.to_owned()).chain(former_dirs));
        for dir in &dirs {
            let files = [recovery::KEY_FILE, recovery::TAKE_AWAY_FILE].map(|name| dir.join(name));
            let mut keys = files.iter().filter_map(|file| RecoveryKey::read(file).ok());
            if let Some(key) = keys.find(|key| Some(key.id()) == needed_id) {
                return Self::from_backup(objects, key).map(Some);
            }
        }
        for dir in &dirs {
            if let Ok(Some(keys)) = ClusterKeys::read(&pki::dir(dir))
                && can_decrypt(objects, &keys)?
            {
                return Ok(Some(Self { keys, recovery_key: None, settings: None }));
            }
        }
        Ok(None)
    }
}

/// Verifies the backup `objects`. Returns false if `keys` are not the keys of this backup.
pub(super) fn can_decrypt(objects: &Path, keys: &ClusterKeys) -> Result<bool, BackupError> {
    match skiff_store::verify(objects, &keys.all_encryption_keys()) {
        Err(BackupError::Key) => Ok(false),
        verified => verified.map(|_| true),
    }
}

/// Tells the user which key the backup `objects` needs, and how to restore it without that key.
pub(super) fn missing_key_advice(objects: &Path, data_dir: &Path) -> Result<String, BackupError> {
    let Some(id) = skiff_store::recovery_key_id(objects)? else {
        return Ok(format!(
            "give a copy of that cluster's pki directory with --pki; the copy must have been made \
             after the last key rotation before the backup. {NEW_KEYS_ADVICE}"
        ));
    };
    let own_key = RecoveryKey::of_master(data_dir).ok().flatten();
    let file = match own_key.is_some_and(|key| key.id() == id) {
        true => quote(data_dir.join(recovery::KEY_FILE)),
        false => "KEY".to_owned(),
    };
    Ok(format!(
        "give the recovery key {id} with --recovery-key {file}, or a copy of that cluster's pki \
         directory with --pki. {NEW_KEYS_ADVICE}"
    ))
}

/// Merges the keys given for the restore with the keys in the data directory. The keys are merged
/// only if both sets belong to the same cluster.
///
/// The newer set of keys is preferred, so that a restore does not undo a key rotation. The older
/// set supplies files that are missing or truncated. The result can decrypt everything that either
/// set can decrypt.
pub(super) fn merge_keys(given: ClusterKeys, local: Option<ClusterKeys>) -> ClusterKeys {
    let is_same_cluster =
        |local: &ClusterKeys| local.files.get("ca.key") == given.files.get("ca.key");
    let Some(local) = local.filter(is_same_cluster) else { return given };
    let others = [local.all_encryption_keys(), given.all_encryption_keys()].concat();
    let is_local_older = !local.all_encryption_keys().contains(&given.current)
        && given.others.contains(&local.current);
    let (mut later, mut earlier) = if is_local_older { (given, local) } else { (local, given) };
    for name in ["ca.crt", "sa.key"] {
        if !later.files.get(name).is_some_and(|pem| pem.trim_ascii_end().ends_with(b"-----")) {
            later.files.extend(earlier.files.remove_entry(name));
        }
    }
    ClusterKeys { others, ..later }
}
