//! Tests that reopen a store. The store must keep its state and its history of events, and must
//! read the files of earlier versions.

use bytes::Bytes;
use skiff_store::{Draft, Key, KeyRange, Revision, Store, StoreConfig, Txn, Write};

use crate::snapshots::wait_for_snapshot;

fn put_txn(name: &str, text: &str, encrypted: bool) -> Txn {
    let draft =
        Draft { bytes: Bytes::copy_from_slice(text.as_bytes()), revision_at: None, encrypted };
    Txn::default().write(Write::Put(Key::from(name), draft))
}

#[tokio::test]
async fn all_data_survives_a_clean_close() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig::new(dir.path(), [1; 32]);
    for round in 0..4u64 {
        let store = Store::open(config.clone()).await.unwrap();
        assert_eq!(store.revision(), Revision(round * 50));
        for n in 0..50 {
            store.commit(put_txn(&format!("{round}/{n}"), "value", n % 3 == 0)).await.unwrap();
        }
        assert_eq!(store.snapshot().len() as u64, (round + 1) * 50);
        assert!(store.snapshot().range(&KeyRange::all()).all(|entry| entry.value == "value"));
        store.close().await.unwrap();
    }
}

/// Returns the revision, the digest and all entries of the store, so that a test can compare them
/// before and after a restart.
fn visible_state(store: &Store) -> (Revision, u128, Vec<std::sync::Arc<skiff_store::Entry>>) {
    let snapshot = store.snapshot();
    (snapshot.revision(), store.stats().digest, snapshot.range(&KeyRange::all()).cloned().collect())
}

/// Writes a mix of new keys, replacements, deletions and encrypted values. Some values are so large
/// that they take many rows of the state tree.
async fn write_sample_data(store: &Store, rounds: u32) {
    for n in 0..rounds {
        store
            .commit(put_txn(&format!("small/{}", n % 50), &format!("value {n}"), false))
            .await
            .unwrap();
        store
            .commit(put_txn(&format!("secret/{}", n % 10), &format!("SECRET-{n}"), true))
            .await
            .unwrap();
        if n % 10 == 0 {
            let large = "x".repeat(((n as usize * 7919) % 200_000) + 1);
            store.commit(put_txn(&format!("large/{}", n % 30), &large, false)).await.unwrap();
        }
        if n % 3 == 0 {
            let txn = Txn::default()
                .write(Write::Delete(Key::from(format!("small/{}", (n * 7) % 50))))
                .write(Write::Delete(Key::from(format!("large/{}", (n * 7) % 30))));
            store.commit(txn).await.unwrap();
        }
    }
}

#[tokio::test]
async fn watches_resume_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig::new(dir.path(), [1; 32]);
    let store = Store::open(config.clone()).await.unwrap();
    write_sample_data(&store, 200).await;
    let mut watch = store.watch(KeyRange::all(), Revision(0)).unwrap();
    let mut before = Vec::new();
    while watch.revision() < store.revision() {
        before.extend(watch.next().await.unwrap());
    }
    let expected = visible_state(&store);
    let applied = store.stats().applied_index;
    store.close().await.unwrap();

    let store = Store::open(config).await.unwrap();
    assert_eq!(
        store.stats().loaded_index,
        applied,
        "the store must start from the state tree, without replaying the log"
    );
    assert_eq!(visible_state(&store), expected);
    let mut watch = store.watch(KeyRange::all(), Revision(0)).unwrap();
    let mut after = Vec::new();
    while watch.revision() < store.revision() {
        after.extend(watch.next().await.unwrap());
    }
    assert_eq!(before, after);
    store.close().await.unwrap();
}

#[tokio::test]
async fn snapshots_and_truncation_lose_nothing() {
    let dir = tempfile::tempdir().unwrap();
    // Use a small threshold, so that the store writes many snapshots during this short test.
    let config =
        StoreConfig { snapshot_log_bytes: 100_000, ..StoreConfig::new(dir.path(), [1; 32]) };
    for _ in 0..3 {
        let store = Store::open(config.clone()).await.unwrap();
        write_sample_data(&store, 300).await;
        wait_for_snapshot(&store, 1).await;
        let expected = visible_state(&store);
        let snapshot = store.stats().snapshot_index;
        let applied = store.stats().applied_index;
        store.close().await.unwrap();
        let store = Store::open(config.clone()).await.unwrap();
        assert_eq!(visible_state(&store), expected);
        assert_eq!(store.stats().loaded_index, applied, "the store must start from the state tree");
        // Start again without the state tree, so that the store must load a snapshot.
        store.close().await.unwrap();
        skiff_util::files::remove_tree(&dir.path().join("state")).unwrap();
        let store = Store::open(config.clone()).await.unwrap();
        assert_eq!(visible_state(&store), expected);
        let loaded = store.stats().loaded_index;
        assert!(
            loaded >= snapshot,
            "the store must start from the snapshot at index {snapshot} or a newer one, but it \
             loaded index {loaded}"
        );
        store.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_checkpoint_completes_without_further_writes() {
    let dir = tempfile::tempdir().unwrap();
    let config =
        StoreConfig { snapshot_log_bytes: 100_000, ..StoreConfig::new(dir.path(), [1; 32]) };
    let store = Store::open(config).await.unwrap();
    store.commit(put_txn("large", &"x".repeat(200_000), false)).await.unwrap();
    wait_for_snapshot(&store, store.stats().applied_index).await;
    store.close().await.unwrap();
}

fn copy_dir(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let (path, name) = file.map(|file| (file.path(), file.file_name())).unwrap();
        if path.is_dir() {
            copy_dir(&path, &to.join(name));
        } else {
            std::fs::copy(&path, to.join(name)).unwrap();
        }
    }
}

/// The first release of Skiff wrote the store in the directory `format-1`. That store received 60
/// writes to 20 keys, a quarter of them encrypted, and was then closed cleanly.
#[tokio::test]
async fn opens_a_store_of_the_first_release() {
    let released = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/format-1");
    for killed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(&released, dir.path());
        if killed {
            std::fs::remove_file(dir.path().join("log/CLOSED")).unwrap();
        }
        let config = StoreConfig::new(dir.path(), [5; 32]);
        for start in 0..2 {
            let store = Store::open(config.clone()).await.unwrap();
            let stats = store.stats();
            assert_eq!((stats.revision, stats.keys), (Revision(60 + start), 20 + start));
            if start == 0 {
                assert_eq!(stats.digest, 283_484_225_199_479_424_642_987_074_287_340_668_026);
            }
            assert_eq!(store.snapshot().get("key/4").unwrap().value, "value 44");
            assert_eq!(
                store.group(),
                0,
                "a store of the first release has no group number, and must not get one"
            );
            store.commit(put_txn(&format!("new/{start}"), "value", true)).await.unwrap();
            store.close().await.unwrap();
        }
    }
}

#[tokio::test]
async fn each_new_store_is_a_group_of_its_own() {
    let mut groups = std::collections::BTreeSet::new();
    for _ in 0..2 {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig::new(dir.path(), [1; 32]);
        let store = Store::open(config.clone()).await.unwrap();
        let group = store.group();
        store.close().await.unwrap();
        let store = Store::open(config).await.unwrap();
        assert_eq!(store.group(), group, "the store must keep its group number after a restart");
        store.close().await.unwrap();
        groups.insert(group);
    }
    assert!(groups.len() == 2 && !groups.contains(&0), "{groups:?}");
}
