//! Chooses the recovery key for a backup, and creates one if the cluster has none.
//!
//! The masters agree on one key through an encrypted entry of the store. Backups leave that entry
//! out. A master's own copy of the key has one of two origins:
//!
//! - The user has set it with `skiff key recovery`. The master then uses that key, and offers it to
//!   the others.
//! - The copy is *automatic*, which includes the key that a restore has saved. The master then
//!   follows the key in the store.
//!
//! A restored store lacks the entry. So every master keeps a copy of the key, and stores the key
//! again when it starts. Otherwise a master without a copy would create a second key.
//!
//! The master that creates a key also writes it to [`TAKE_AWAY_FILE`]. That file is only for the
//! user, so nothing changes when the user moves it away.

use std::path::{Path, PathBuf};
use std::time::Duration;

use skiff_store::{Compare, Draft, KeyRange, RECOVERY_ENTRY_KEY, Store, StoreError, Txn, Write};
use tokio::sync::Mutex;
use tracing::warn;

use super::{KEY_FILE, RecoveryError, RecoveryKey, retired};

/// The file in the data directory in which a new recovery key waits until the user takes it away.
pub const TAKE_AWAY_FILE: &str = "recovery-take-away.key";

/// The first line of a master's automatic copy of the key. Readers of the key skip it.
const AUTOMATIC_COMMENT: &str = "# Skiff has chosen this key automatically.\n";

/// A backup waits this long for the store to accept a recovery key, and then continues anyway.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps the backups and [`follow_shared_key`] from changing the key files at the same time.
pub(super) static KEY_FILES_LOCK: Mutex<()> = Mutex::const_new(());

/// Whether Skiff, and not the user, has chosen the recovery key of the master in `data_dir`.
pub fn is_automatic(data_dir: &Path) -> bool {
    let text = std::fs::read_to_string(data_dir.join(KEY_FILE));
    text.is_ok_and(|text| text.starts_with(AUTOMATIC_COMMENT))
}

/// Returns the file with a new recovery key, if the user has not taken it out of `data_dir` yet.
pub fn file_to_take_away(data_dir: &Path) -> Option<PathBuf> {
    Some(data_dir.join(TAKE_AWAY_FILE)).filter(|file| file.exists())
}

impl RecoveryKey {
    /// Saves this key as the automatic copy of the master in `data_dir`. The master uses the key
    /// until the store has another key.
    pub fn save_as_automatic(&self, data_dir: &Path) -> Result<(), RecoveryError> {
        self.write_in_data_dir(data_dir, KEY_FILE, AUTOMATIC_COMMENT)
    }
}

/// Keeps the master's copy of the key and the key in the store in agreement, until the store
/// closes. This creates no key, and writes to the store only if the store has no key.
pub(crate) async fn follow_shared_key(store: &Store, data_dir: &Path) {
    loop {
        let revision = store.revision();
        let turn = KEY_FILES_LOCK.lock().await;
        if let Err(error) = share_existing_key(store, data_dir).await {
            warn!(
                error = skiff_client::chain(&error),
                "cannot share the recovery key with the other masters"
            );
        }
        drop(turn);

        let entry = KeyRange::one(RECOVERY_ENTRY_KEY);
        match async { store.watch(entry, revision)?.next().await }.await {
            Ok(_) | Err(StoreError::Compacted { .. }) => {}
            Err(_) => return,
        }
    }
}

/// Returns the recovery key for a backup of the master in `data_dir`. The caller must hold
/// [`KEY_FILES_LOCK`].
pub(super) async fn ensure_key(
    store: &Store,
    data_dir: &Path,
) -> Result<RecoveryKey, RecoveryError> {
    let Some(key) = share_existing_key(store, data_dir).await? else {
        let key = create_key(store, data_dir).await?;
        key.save_as_automatic(data_dir)?;
        return Ok(key);
    };
    let has_other_shared_key = read_shared_key(store).is_some_and(|shared_key| shared_key != key);
    if has_other_shared_key && !is_automatic(data_dir) {
        publish(store, &key, Txn::default()).await;
    }
    Ok(key)
}

/// Gives the master's key to a store that has none, and gives the store's key to a master whose key
/// the user has not set. Returns the master's key, or `None` if neither has a key.
async fn share_existing_key(
    store: &Store,
    data_dir: &Path,
) -> Result<Option<RecoveryKey>, RecoveryError> {
    remove_retired_keys(store, data_dir)?;
    let own_key = RecoveryKey::of_master(data_dir)?;
    let shared_key = match (read_shared_key(store), &own_key) {
        (Some(shared_key), _) => shared_key,
        (None, Some(own_key)) => propose(store, own_key).await,
        (None, None) => return Ok(None),
    };
    if own_key.is_some() && !is_automatic(data_dir) {
        return Ok(own_key);
    }
    if own_key.as_ref() != Some(&shared_key) {
        shared_key.save_as_automatic(data_dir)?;
    }
    Ok(Some(shared_key))
}

/// Removes the master's files that contain a retired key. The master may have got that key before
/// it joined the restored cluster.
fn remove_retired_keys(store: &Store, data_dir: &Path) -> Result<(), RecoveryError> {
    let retired_ids = retired::copy_from_store(&store.snapshot(), data_dir);
    for file in [KEY_FILE, TAKE_AWAY_FILE].map(|name| data_dir.join(name)) {
        if RecoveryKey::read(&file).is_ok_and(|key| retired_ids.contains(&key.id())) {
            warn!("removing {}, because a restore has replaced that key", file.display());
            std::fs::remove_file(&file).map_err(|error| RecoveryError::Write(file, error))?;
        }
    }
    Ok(())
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
    use skiff_test_needs::scaled;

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
    async fn a_restored_cluster_keeps_its_key_whichever_master_backs_up_first() {
        let store = Store::memory().await.unwrap();
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [restored, joined] = [dirs[0].path(), dirs[1].path()];
        assert!(share_existing_key(&store, joined).await.unwrap().is_none());
        let key = RecoveryKey([1; 32]);
        key.save_as_automatic(restored).unwrap();
        share_existing_key(&store, restored).await.unwrap();
        assert!(ensure_key(&store, joined).await.unwrap() == key);
        assert!(file_to_take_away(joined).is_none());

        // Further starts write nothing, even if the masters have different keys.
        let replacement = RecoveryKey([2; 32]);
        replacement.save(joined).unwrap();
        let revision = store.revision();
        for dir in [restored, joined] {
            share_existing_key(&store, dir).await.unwrap();
        }
        assert_eq!(store.revision(), revision);

        // The restored master adopts the key that the user has set on the other master.
        for dir in [joined, restored] {
            assert!(ensure_key(&store, dir).await.unwrap() == replacement);
        }
    }

    #[tokio::test]
    async fn a_master_gets_a_copy_without_making_a_backup() {
        let store = Store::memory().await.unwrap();
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = [dirs[0].path(), dirs[1].path()];
        let back_up_and_wait = async {
            let key = ensure_key(&store, first).await.unwrap();
            while RecoveryKey::of_master(second).unwrap().as_ref() != Some(&key) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            biased;
            () = follow_shared_key(&store, second) => panic!("the store is still open"),
            waited = tokio::time::timeout(scaled(Duration::from_secs(60)), back_up_and_wait) => {
                waited.unwrap();
            }
        }
    }

    #[tokio::test]
    async fn no_master_uses_a_retired_key() {
        let store = Store::memory().await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let stolen = RecoveryKey([1; 32]);
        stolen.save(dir).unwrap();
        stolen.export(&dir.join(TAKE_AWAY_FILE)).unwrap();
        let write = retired::plan_write(&store.snapshot(), &[stolen.id()].into());
        store.commit(Txn::default().write(write)).await.unwrap();

        assert!(ensure_key(&store, dir).await.unwrap() != stolen);
        assert!(retired::read(dir).unwrap().contains(&stolen.id()));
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
