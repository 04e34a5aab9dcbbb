//! Writes and reads the recovery entry of a backup. That entry contains data from the caller,
//! encrypted with the long-lived recovery key.
//!
//! For the store, the recovery entry is an ordinary unencrypted entry. Its value consists of the
//! recovery key's fingerprint and the ciphertext.
//!
//! A store may contain the recovery entry of the backup that it was restored from, and an existing
//! backup may contain a copy of that outdated entry. To detect this, a recovery entry counts as
//! valid only if its revision equals the revision of the backup.

use std::path::Path;

use bytes::Bytes;

use super::backup::{BackupError, scan_without_decrypting};
use crate::encryption::{Cipher, EncryptionError, fingerprint_to_key_id};
use crate::types::{Entry, Revision};

/// The name of a backup's recovery entry. If a running store has an entry with this name, that
/// entry is never part of a backup. So the caller can keep the recovery key itself there.
pub const RECOVERY_ENTRY_KEY: &str = "/~store/recovery";

/// Returns the fingerprint of the recovery key that opens a backup, or `None` if the backup was
/// made without a recovery key.
pub fn recovery_key_id(file: &Path) -> Result<Option<String>, BackupError> {
    Ok(read_encrypted_recovery_data(file)?.map(|(id, _)| id))
}

/// Decrypts the recovery data in a backup. Returns `None` if the backup has no recovery data, or if
/// the data was encrypted with a different key.
pub fn recovery_data(file: &Path, key: &[u8; 32]) -> Result<Option<Bytes>, BackupError> {
    let cipher = Cipher::new(key).map_err(|_| BackupError::Key)?;
    let Some((key_id, encrypted)) = read_encrypted_recovery_data(file)? else { return Ok(None) };
    if !cipher.has_key_id(&key_id) {
        return Ok(None);
    }
    match cipher.decrypt(RECOVERY_ENTRY_KEY, &encrypted) {
        Ok(data) => Ok(Some(data)),
        Err(error) => Err(BackupError::Damaged(error.to_string())),
    }
}

/// Encrypts `data` with the recovery key `key`, and returns it as an extra key-value entry for the
/// backup at `revision`.
pub(super) fn new_recovery_entry(
    key: &[u8; 32],
    data: &[u8],
    revision: Revision,
) -> Result<Entry, EncryptionError> {
    let cipher = Cipher::new(key)?;
    let value = [&cipher.current_fingerprint()[..], &cipher.encrypt(RECOVERY_ENTRY_KEY, data)?]
        .concat()
        .into();
    Ok(Entry {
        key: RECOVERY_ENTRY_KEY.into(),
        value,
        created: revision,
        modified: revision,
        encrypted: false,
    })
}

/// Returns the recovery key's fingerprint and the ciphertext from a backup's recovery entry.
/// Returns `None` if the backup has no valid recovery entry.
fn read_encrypted_recovery_data(file: &Path) -> Result<Option<(String, Vec<u8>)>, BackupError> {
    let (contents, entry) = scan_without_decrypting(file, &mut |_| {})?;
    let entry = entry.filter(|entry| entry.modified == contents.revision);
    let parts = entry.as_ref().and_then(|entry| entry.value.split_first_chunk());
    Ok(parts
        .map(|(fingerprint, encrypted)| (fingerprint_to_key_id(*fingerprint), encrypted.to_vec())))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{Draft, Store, StoreConfig, Txn, Write, inspect, key_id, restore, verify};

    #[tokio::test]
    async fn a_backup_has_only_its_own_recovery_entry() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::memory().await.unwrap();
        let file = dir.path().join("backup");
        // The store contains the recovery entry of the backup that it was restored from.
        let bytes = new_recovery_entry(&[9; 32], b"stale", Revision(1)).unwrap().value;
        for (key, encrypted) in [("a", true), (RECOVERY_ENTRY_KEY, false)] {
            let draft = Draft { bytes: bytes.clone(), revision_at: None, encrypted };
            store.commit(Txn::default().write(Write::Put(key.into(), draft))).await.unwrap();
        }
        for key in [None, Some([1; 32])] {
            store.set_recovery_source(Arc::new(move |_, _| Some((key?, b"data".to_vec()))));
            let backup = store.backup().await.unwrap();
            let contents = backup.contents();
            std::fs::write(&file, Vec::from_iter(backup.flat_map(Result::unwrap))).unwrap();
            assert_eq!((contents.keys, inspect(&file).unwrap()), (1, contents));
            assert_eq!(verify(&file, &[[5; 32], [0; 32]]).unwrap(), contents);
            assert!(matches!(verify(&file, &[[1; 32]]), Err(BackupError::Key)));
            assert_eq!(recovery_key_id(&file).unwrap(), key.as_ref().map(key_id));
            assert_eq!(recovery_data(&file, &[1; 32]).unwrap(), key.map(|_| "data".into()));
            assert_eq!(recovery_data(&file, &[9; 32]).unwrap(), None);
        }
        let config = StoreConfig::new(dir.path().join("store"), [0; 32]);
        let restored = restore(&config, &file, Revision(0), &mut |_| Ok(Vec::new())).unwrap();
        assert_eq!(restored.keys, 1);
    }
}
