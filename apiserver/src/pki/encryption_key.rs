//! The key for encryption at rest: Secrets in the store are encrypted with it.
//!
//! The key is in `DATA/pki/sealing.key`. It is not part of [`super::Pki`], because the store is
//! opened before the API server starts. The store does the encryption itself.
//!
//! A key rotation creates the file `sealing.history`. This file lists every key that this master
//! has had, one on each line, oldest first. Older backups need the old keys, and so does the store
//! until the rotation is complete.

use std::path::Path;

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};

use super::PkiError;
use super::files::{self, Access};

pub(crate) const FILE: &str = "sealing.key";
pub(crate) const HISTORY: &str = "sealing.history";

/// Returns the key that encrypts Secrets in the store. Generates and saves a new key if the data
/// directory has none yet.
pub fn encryption_key(data_dir: &Path) -> Result<[u8; 32], PkiError> {
    let dir = super::dir(data_dir);
    files::ensure_dir(&dir)?;
    if let Some(key) = read_encryption_key(&dir)? {
        return Ok(key);
    }
    let key: [u8; 32] = rand::random();
    write_key_file(&dir.join(FILE), &[key])?;
    Ok(key)
}

/// Reads the current encryption key from the key directory `dir`. Returns `None` if the key file is
/// missing.
pub fn read_encryption_key(dir: &Path) -> Result<Option<[u8; 32]>, PkiError> {
    let path = dir.join(FILE);
    files::read(&path)?.map(|text| parse_stored_key(&path, &text)).transpose()
}

/// Reads all encryption keys that key rotations have recorded in the key directory `dir`, oldest
/// first.
pub fn read_key_history(dir: &Path) -> Result<Vec<[u8; 32]>, PkiError> {
    let path = dir.join(HISTORY);
    let text = files::read(&path)?.unwrap_or_default();
    text.split_whitespace().map(|line| parse_stored_key(&path, line)).collect()
}

/// Adds the encryption key `new` to the file `sealing.history`. This file lists all encryption keys
/// that this master has had. The current key is added first, and remains in use. A key that is
/// already listed is not added again.
pub(crate) fn add_key_to_history(dir: &Path, new: &[u8; 32]) -> Result<(), PkiError> {
    let mut keys = read_key_history(dir)?;
    for key in read_encryption_key(dir)?.iter().chain([new]) {
        if !keys.contains(key) {
            keys.push(*key);
        }
    }
    write_key_file(&dir.join(HISTORY), &keys)
}

/// Saves the key with the fingerprint `id` as the current encryption key, and returns the key.
/// Returns `None` and changes nothing if the key is unknown, or older than the current key.
pub(crate) fn switch_current_key(dir: &Path, id: &str) -> Result<Option<[u8; 32]>, PkiError> {
    let current = read_encryption_key(dir)?;
    let history = read_key_history(dir)?;
    let keys_since_current = history
        .into_iter()
        .skip_while(|key| current.is_some_and(|current_key| current_key != *key));
    let mut candidates = keys_since_current.chain(current);
    let Some(key) = candidates.find(|key| skiff_store::key_id(key) == id) else {
        return Ok(None);
    };
    write_key_file(&dir.join(FILE), &[key])?;
    Ok(Some(key))
}

/// Returns whether the encryption key with the fingerprint `id` has been replaced by a newer key.
/// That is the case if the file `sealing.history` lists it before the current key.
pub(crate) fn is_replaced_key(dir: &Path, id: &str) -> Result<bool, PkiError> {
    let current = read_encryption_key(dir)?;
    let keys_since_id =
        read_key_history(dir)?.into_iter().skip_while(|key| skiff_store::key_id(key) != id);
    Ok(keys_since_id.skip(1).any(|key| Some(key) == current))
}

/// Decodes a key from Base64. Returns `None` if the text is not Base64 or does not contain exactly
/// 32 bytes.
pub(crate) fn decode_base64_key(text: &str) -> Option<[u8; 32]> {
    BASE64.decode(text.trim()).ok()?.try_into().ok()
}

fn write_key_file(path: &Path, keys: &[[u8; 32]]) -> Result<(), PkiError> {
    let text = String::from_iter(keys.iter().flat_map(|key| [BASE64.encode(key), "\n".into()]));
    files::write(path, text.as_bytes(), Access::Private)
}

fn parse_stored_key(path: &Path, text: &str) -> Result<[u8; 32], PkiError> {
    let why = "the file contains text that is not a 32-byte key in base64";
    decode_base64_key(text)
        .ok_or_else(|| PkiError::Damaged { path: path.into(), why: why.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_keeps_former_keys_and_never_returns_to_one() {
        let data = tempfile::tempdir().unwrap();
        let first = encryption_key(data.path()).unwrap();
        let dir = crate::pki::dir(data.path());
        add_key_to_history(&dir, &[2; 32]).unwrap();
        assert_eq!(read_encryption_key(&dir).unwrap(), Some(first));
        for (key, switches) in [([2; 32], true), ([2; 32], true), (first, false), ([3; 32], false)]
        {
            assert_eq!(
                switch_current_key(&dir, &skiff_store::key_id(&key)).unwrap(),
                switches.then_some(key)
            );
            assert_eq!(read_encryption_key(&dir).unwrap(), Some([2; 32]));
        }
        assert_eq!(read_key_history(&dir).unwrap(), [first, [2; 32]]);
    }

    #[test]
    fn the_key_is_created_once_and_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let key = encryption_key(dir.path()).unwrap();
        assert_eq!(encryption_key(dir.path()).unwrap(), key);
        std::fs::write(dir.path().join("pki/sealing.key"), "short").unwrap();
        assert!(matches!(encryption_key(dir.path()), Err(PkiError::Damaged { .. })));
    }
}
