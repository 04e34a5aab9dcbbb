//! Chooses the recovery key for a backup, and creates one if the cluster has none.
//!
//! The masters agree on one key through an encrypted entry of the store. Backups leave that entry
//! out. A master's own copy of the key has one of two origins:
//!
//! - The user has set it with a command. The master then uses that key, and offers it to the others.
//! - The copy is *automatic*. The master then follows the key in the store.
//!
//! The master that creates a key also writes it to [`TAKE_AWAY_FILE`]. That file is only for the
//! user, so nothing changes when the user moves it away.

use std::path::{Path, PathBuf};
use std::time::Duration;

use skiff_store::{Compare, Draft, RECOVERY_ENTRY_KEY, Store, StoreError, Txn, Write};
use tracing::warn;

use super::{KEY_FILE, RecoveryError, RecoveryKey};

/// The file in the data directory in which a new recovery key waits until the user takes it away.
pub const TAKE_AWAY_FILE: &str = "recovery-take-away.key";

/// The first line of a master's automatic copy of the key. Readers of the key skip it.
const AUTOMATIC_COMMENT: &str = "# Skiff has chosen this key automatically.\n";

/// A backup waits this long for the store to accept a recovery key, and then continues anyway.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether Skiff, and not the user, has chosen the recovery key of the master in `data_dir`.
pub fn is_automatic(data_dir: &Path) -> bool {
    let text = std::fs::read_to_string(data_dir.join(KEY_FILE));
    text.is_ok_and(|text| text.starts_with(AUTOMATIC_COMMENT))
}

/// Returns the file with a new recovery key, if the user has not taken it out of `data_dir` yet.
pub fn file_to_take_away(data_dir: &Path) -> Option<PathBuf> {
    Some(data_dir.join(TAKE_AWAY_FILE)).filter(|file| file.exists())
}

/// Returns the recovery key for a backup of the master in `data_dir`. Two calls for one directory
/// must not run at the same time.
pub(super) async fn ensure_key(
    store: &Store,
    data_dir: &Path,
) -> Result<RecoveryKey, RecoveryError> {
    let own_key = RecoveryKey::of_master(data_dir)?;
    let shared_key = read_shared_key(store);
    if let Some(user_key) = own_key.as_ref().filter(|_| !is_automatic(data_dir)) {
        if shared_key.as_ref() != Some(user_key) {
            publish(store, user_key, Txn::default()).await;
        }
        return Ok(user_key.clone());
    }

    let key = match (shared_key, &own_key) {
        (Some(shared_key), _) => shared_key,
        (None, Some(own_key)) => propose(store, own_key).await,
        (None, None) => create_key(store, data_dir).await?,
    };
    if own_key.as_ref() != Some(&key) {
        key.write_in_data_dir(data_dir, KEY_FILE, AUTOMATIC_COMMENT)?;
    }
    Ok(key)
}

/// Creates the cluster's recovery key. Returns the key of another master if that master was faster.
async fn create_key(store: &Store, data_dir: &Path) -> Result<RecoveryKey, RecoveryError> {
    // Write the user's file first, so that no backup ever needs a key that the user was not
    // offered. If the file exists, an earlier attempt was interrupted.
    let file = data_dir.join(TAKE_AWAY_FILE);
    if file.exists() {
        return Ok(propose(store, &RecoveryKey::read(&file)?).await);
    }
    let new_key = RecoveryKey(rand::random());
    new_key.write_in_data_dir(data_dir, TAKE_AWAY_FILE, "")?;

    let key = propose(store, &new_key).await;
    if key == new_key {
        warn!("created the recovery key for backups; move {} to another machine", file.display());
    } else {
        std::fs::remove_file(&file).map_err(|error| RecoveryError::Write(file, error))?;
    }
    Ok(key)
}

/// Makes `key` the cluster's key, unless another master has just stored a key. Returns the winner.
async fn propose(store: &Store, key: &RecoveryKey) -> RecoveryKey {
    let has_no_key = match store.snapshot().get(RECOVERY_ENTRY_KEY) {
        Some(entry) if !entry.encrypted => Compare::Unchanged(entry.key.clone(), entry.modified),
        _ => Compare::Absent(RECOVERY_ENTRY_KEY.into()),
    };
    publish(store, key, Txn::default().when(has_no_key)).await;
    read_shared_key(store).unwrap_or_else(|| key.clone())
}

/// Adds the write of `key` to `txn`, and commits it. A failure is only logged, because the backup
/// can still use the key, and the next backup tries again.
async fn publish(store: &Store, key: &RecoveryKey, txn: Txn) {
    let draft = Draft { bytes: key.0.to_vec().into(), revision_at: None, encrypted: true };
    let txn = txn.write(Write::Put(RECOVERY_ENTRY_KEY.into(), draft));
    let commit = async {
        match store.commit(txn).await {
            // Wait until this master's copy of the store has the other master's key.
            Err(StoreError::Conflict { .. }) => store.snapshot_latest().await.map(drop),
            committed => committed.map(drop),
        }
    };
    let outcome = tokio::time::timeout(PUBLISH_TIMEOUT, commit).await;
    if !matches!(outcome, Ok(Ok(()))) {
        warn!(?outcome, "cannot share the recovery key with the other masters");
    }
}

fn read_shared_key(store: &Store) -> Option<RecoveryKey> {
    // An unencrypted entry is a leftover of a backup, and contains no key.
    let entry = store.snapshot().get(RECOVERY_ENTRY_KEY).filter(|entry| entry.encrypted)?;
    <[u8; 32]>::try_from(&entry.value[..]).ok().map(RecoveryKey)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn masters_create_one_key_and_never_a_second() {
        let store = Store::memory().await.unwrap();
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = [dirs[0].path(), dirs[1].path()];
        let (key, other) = tokio::join!(ensure_key(&store, first), ensure_key(&store, second));
        let key = key.unwrap();
        assert!(key == other.unwrap());
        let offered = Vec::from_iter([first, second].into_iter().filter_map(file_to_take_away));
        assert_eq!(offered.len(), 1);
        assert!(RecoveryKey::read(&offered[0]).unwrap() == key);

        std::fs::remove_file(&offered[0]).unwrap();
        std::fs::remove_file(second.join(KEY_FILE)).unwrap();
        let restored_store = Store::memory().await.unwrap();
        for (store, dir) in [(&store, first), (&store, second), (&restored_store, first)] {
            assert!(ensure_key(store, dir).await.unwrap() == key);
            assert!(is_automatic(dir) && file_to_take_away(dir).is_none());
        }
    }

    #[tokio::test]
    async fn automatic_copies_follow_the_key_of_the_user() {
        let store = Store::memory().await.unwrap();
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = [dirs[0].path(), dirs[1].path()];
        let automatic_key = ensure_key(&store, second).await.unwrap();
        let user_key = RecoveryKey([1; 32]);
        user_key.save(first).unwrap();
        for dir in [first, second] {
            assert!(ensure_key(&store, dir).await.unwrap() == user_key);
        }
        let offered = RecoveryKey::read(&second.join(TAKE_AWAY_FILE)).unwrap();
        assert!(offered == automatic_key, "earlier backups need this key");
    }
}
