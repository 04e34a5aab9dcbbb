//! Tests that back up a running store, and restore a store from the backup.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use skiff_store::{
    BackupError, Contents, Draft, Entry, Key, KeyRange, REVISION_GAP, Revision, Store, StoreConfig,
    StoreError, Txn, Write, inspect, restore,
};

const SECRET: &str = "TOP-SECRET";

fn store_config(dir: &Path) -> StoreConfig {
    StoreConfig::new(dir.join("store"), [5; 32])
}

fn put_txn(name: &str, text: String, encrypted: bool) -> Txn {
    let draft = Draft { bytes: Bytes::from(text), revision_at: None, encrypted };
    Txn::default().write(Write::Put(Key::from(name), draft))
}

async fn write_sample_data(store: &Store, from: u64, to: u64) {
    for n in from..to {
        let text = format!("{SECRET} {n} {}", "y".repeat((n * 131 % 3000) as usize));
        store.commit(put_txn(&format!("key/{}", n % 150), text, true)).await.unwrap();
        store.commit(put_txn(&format!("plain/{n}"), n.to_string(), false)).await.unwrap();
    }
}

fn restore_unchanged(config: &StoreConfig, file: &Path) -> Result<Contents, BackupError> {
    restore(config, file, Revision(0), &mut |_| Ok(Vec::new()))
}

fn all_entries(store: &Store) -> Vec<Arc<Entry>> {
    store.snapshot().range(&KeyRange::all()).cloned().collect()
}

/// Backs up `store` while other writes continue. Returns the path of the backup file, and the
/// revision and the entries that the backup must contain.
async fn back_up_during_writes(store: &Store, dir: &Path) -> (PathBuf, Revision, Vec<Arc<Entry>>) {
    let backup = store.backup().await.unwrap();
    let contents = backup.contents();
    let expected = all_entries(store);
    assert_eq!(contents.revision, store.revision());
    let mut file = Vec::new();
    for (n, piece) in backup.enumerate() {
        file.extend_from_slice(&piece.unwrap());
        if n % 2 == 0 {
            // These later writes must not appear in the backup, which contains the state at its
            // start.
            store.commit(put_txn(&format!("later/{n}"), "later".into(), false)).await.unwrap();
            store.commit(Txn::default().write(Write::Delete(Key::from("plain/0")))).await.unwrap();
        }
    }
    let path = dir.join("backup");
    std::fs::write(&path, file).unwrap();
    assert_eq!(inspect(&path).unwrap(), contents);
    (path, contents.revision, expected)
}

#[tokio::test]
async fn a_restored_store_continues_after_the_backup() {
    let old = tempfile::tempdir().unwrap();
    let new = tempfile::tempdir().unwrap();
    let store = Store::open(store_config(old.path())).await.unwrap();
    write_sample_data(&store, 0, 400).await;
    let (backup, revision, expected) = back_up_during_writes(&store, old.path()).await;
    assert!(
        std::fs::metadata(&backup).unwrap().len() > 3 * (64 << 10),
        "the backup must be large enough to consist of several pieces"
    );
    assert!(store.revision() > revision, "the store must have accepted writes during the backup");
    let newest = store.revision();
    store.close().await.unwrap();

    let restored = restore_unchanged(&store_config(new.path()), &backup).unwrap();
    assert_eq!((restored.revision, restored.keys), (revision, expected.len() as u64));
    let store = Store::open(store_config(new.path())).await.unwrap();
    assert_eq!(all_entries(&store), expected);
    let first_revision = store.revision();
    assert!(first_revision >= Revision(revision.0 + REVISION_GAP));
    // A client that watches from a revision of the old group must be told to list again. Otherwise
    // the client would wait forever.
    for known in [revision, newest] {
        let error = store.watch(KeyRange::all(), known).unwrap_err();
        assert!(matches!(error, StoreError::Compacted { .. }), "{error}");
    }
    let again = store.commit(put_txn("again", "1".into(), false)).await.unwrap();
    assert_eq!(again.revision, Revision(first_revision.0 + 1));
    store.close().await.unwrap();
    let store = Store::open(store_config(new.path())).await.unwrap();
    assert_eq!(all_entries(&store).len(), expected.len() + 1);
    assert_eq!(store.revision(), again.revision);
    store.close().await.unwrap();

    let error = restore_unchanged(&store_config(new.path()), &backup).unwrap_err();
    assert!(matches!(error, BackupError::Exists(_)), "{error}");
}

#[tokio::test]
async fn an_empty_store_can_be_backed_up() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::memory().await.unwrap();
    let pieces: Vec<u8> = store.backup().await.unwrap().flat_map(|piece| piece.unwrap()).collect();
    let path = dir.path().join("backup");
    std::fs::write(&path, pieces).unwrap();
    let config = StoreConfig::new(dir.path().join("store"), [0; 32]);
    assert_eq!(restore_unchanged(&config, &path).unwrap().keys, 0);
    let store = Store::open(config).await.unwrap();
    assert!(store.revision() >= Revision(REVISION_GAP));
    store.close().await.unwrap();
}

#[tokio::test]
async fn secrets_stay_encrypted_and_foreign_damaged_and_newer_files_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(store_config(dir.path())).await.unwrap();
    write_sample_data(&store, 0, 60).await;
    let (path, ..) = back_up_during_writes(&store, dir.path()).await;
    store.close().await.unwrap();
    let whole = std::fs::read(&path).unwrap();
    assert!(memchr::memmem::find(&whole, SECRET.as_bytes()).is_none());
    assert!(
        memchr::memmem::find(&whole, b"plain/17").is_some(),
        "the search must find a key in the backup, or the check above proves nothing"
    );

    let new = tempfile::tempdir().unwrap();
    let try_restore = |content: &[u8]| {
        std::fs::write(&path, content).unwrap();
        let inspected = inspect(&path);
        let restored = restore_unchanged(&store_config(new.path()), &path);
        assert!(!new.path().join("store").exists(), "a refused restore must leave no files behind");
        let restored = restored.unwrap_err();
        assert_eq!(inspected.unwrap_err().to_string(), restored.to_string());
        restored
    };
    for cut in [20, whole.len() / 2, whole.len() - 1] {
        let error = try_restore(&whole[..cut]);
        assert!(matches!(error, BackupError::Damaged(_)), "{cut}: {error}");
    }
    for offset in (15..whole.len()).step_by(whole.len() / 40) {
        let mut flipped = whole.clone();
        flipped[offset] ^= 4;
        assert!(matches!(try_restore(&flipped), BackupError::Damaged(_)), "{offset}");
    }
    let longer = [&whole[..], b"!"].concat();
    assert!(matches!(try_restore(&longer), BackupError::Damaged(_)));
    let newer = [b"skiff-backup 2\n", &whole[15..]].concat();
    assert!(matches!(try_restore(&newer), BackupError::Newer(2)));
    for foreign in [&b""[..], b"skiff-backup", b"PK\x03\x04", b"skiff-backup one\n", &[0; 4096]] {
        assert!(matches!(try_restore(foreign), BackupError::NotABackup));
    }

    // A backup can be inspected without the encryption key, but it cannot be restored without that
    // key.
    std::fs::write(&path, &whole).unwrap();
    inspect(&path).unwrap();
    let other = StoreConfig { encryption_key: [6; 32], ..store_config(new.path()) };
    assert!(matches!(restore_unchanged(&other, &path), Err(BackupError::Key)));
}

#[tokio::test]
async fn a_restored_store_whose_snapshot_is_lost_does_not_start_empty() {
    let dir = tempfile::tempdir().unwrap();
    let new = tempfile::tempdir().unwrap();
    let store = Store::open(store_config(dir.path())).await.unwrap();
    write_sample_data(&store, 0, 10).await;
    let (path, ..) = back_up_during_writes(&store, dir.path()).await;
    store.close().await.unwrap();
    restore_unchanged(&store_config(new.path()), &path).unwrap();
    skiff_util::files::remove_tree(&new.path().join("store").join("snapshot")).unwrap();
    let error = Store::open(store_config(new.path())).await.unwrap_err();
    assert!(
        matches!(&error, StoreError::Damaged(reason) if reason.contains("has no snapshot")),
        "{error}"
    );
}

#[tokio::test]
async fn watches_get_an_error_after_a_compaction() {
    let store = Store::memory().await.unwrap();
    write_sample_data(&store, 0, 10).await;
    store.compact(Revision(12)).unwrap();
    assert_eq!(store.stats().compacted, Revision(12));
    let error = store.watch(KeyRange::all(), Revision(11)).unwrap_err();
    assert!(matches!(error, StoreError::Compacted { oldest: Revision(12), .. }), "{error}");
    let mut watch = store.watch(KeyRange::all(), Revision(12)).unwrap();
    assert_eq!(watch.next().await.unwrap()[0].revision, Revision(13));
    assert!(matches!(store.compact(Revision(11)), Err(StoreError::Compacted { .. })));
    assert!(matches!(store.compact(Revision(21)), Err(StoreError::Future { .. })));
}

#[tokio::test]
async fn no_restore_repeats_a_revision() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open(store_config(dir.path())).await.unwrap();
    let mut backup = PathBuf::new();
    // Restore each backup twice, each time in a new directory that stands for another machine. In
    // the last round, the revisions that were already used are ahead of the clock.
    for (round, used) in [0, 0, 0, 0, 1 << 52].map(Revision).into_iter().enumerate() {
        if round % 2 == 0 {
            (backup, ..) = back_up_during_writes(&store, dir.path()).await;
        }
        write_sample_data(&store, 0, 3).await;
        let seen = store.revision().max(used);
        store.close().await.unwrap();
        let config = store_config(&dir.path().join(round.to_string()));
        restore(&config, &backup, used, &mut |_| Ok(Vec::new())).unwrap();
        store = Store::open(config).await.unwrap();
        let error = store.watch(KeyRange::all(), seen).unwrap_err();
        assert!(matches!(error, StoreError::Compacted { .. }), "{round}: {error}");
    }
    store.close().await.unwrap();
}

#[tokio::test]
async fn a_restore_works_on_another_disk_and_after_an_interruption() {
    let [old, new, disk] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let store = Store::open(store_config(old.path())).await.unwrap();
    write_sample_data(&store, 0, 3).await;
    let (backup, _, expected) = back_up_during_writes(&store, old.path()).await;
    store.close().await.unwrap();
    std::fs::create_dir(disk.path().join("lost+found")).unwrap();
    std::os::unix::fs::symlink(disk.path(), new.path().join("store")).unwrap();
    restore_unchanged(&store_config(new.path()), &backup).unwrap();

    std::fs::write(disk.path().join("RESTORING"), "").unwrap();
    let error = Store::open(store_config(new.path())).await.unwrap_err();
    assert!(error.to_string().contains("did not finish"), "{error}");
    restore_unchanged(&store_config(new.path()), &backup).unwrap();
    let store = Store::open(store_config(new.path())).await.unwrap();
    assert_eq!(all_entries(&store), expected);
    assert!(disk.path().join("lost+found").exists());
    store.close().await.unwrap();
}
