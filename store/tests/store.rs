//! Tests commits, conflicts, lists and watches through the store's public API.

#![allow(clippy::unwrap_used)]

mod common;

use std::sync::Arc;
use std::time::Duration;

use crate::common::EtcdServer;
use bytes::Bytes;
use skiff_store::{
    Compare, Draft, Key, KeyRange, Revision, Store, StoreConfig, StoreError, Tag, Txn, Write,
};
use skiff_test_needs::{ETCD, scaled, skipped};

fn key(name: &str) -> Key {
    Key::from(name)
}

fn plain_draft(text: &str) -> Draft {
    Draft { bytes: Bytes::copy_from_slice(text.as_bytes()), revision_at: None, encrypted: false }
}

fn put_txn(name: &str, text: &str) -> Txn {
    Txn::default().write(Write::Put(key(name), plain_draft(text)))
}

fn delete_txn(name: &str) -> Txn {
    Txn::default().write(Write::Delete(key(name)))
}

/// Keeps a store's temporary directory or etcd server alive while a test uses the store.
enum BackendResources {
    Memory,
    Disk(#[expect(dead_code)] tempfile::TempDir),
    Etcd(#[expect(dead_code)] Box<EtcdServer>),
}

/// Opens one store for each backend (memory, disk and etcd), so that a test covers all backends.
/// The revisions of etcd do not start at zero, so tests count revisions from the store's initial
/// revision.
async fn open_store_of_each_backend() -> Vec<(&'static str, Store, BackendResources)> {
    let dir = tempfile::tempdir().unwrap();
    let disk = Store::open(StoreConfig::new(dir.path(), [1; 32])).await.unwrap();
    let mut stores = vec![
        ("memory", Store::memory().await.unwrap(), BackendResources::Memory),
        ("disk", disk, BackendResources::Disk(dir)),
    ];
    if !skipped(ETCD) {
        let etcd = EtcdServer::start();
        stores.push(("etcd", etcd.store().await, BackendResources::Etcd(Box::new(etcd))));
    }
    stores
}

/// Returns a function that converts a number `n` into the `n`-th revision after the store's current
/// revision.
fn revision_counter(store: &Store) -> impl Fn(u64) -> Revision + use<> {
    let Revision(base) = store.revision();
    move |n| Revision(base + n)
}

#[tokio::test]
async fn a_write_is_read_back_at_its_revision() {
    for (kind, store, _resources) in open_store_of_each_backend().await {
        let nth_revision = revision_counter(&store);
        let committed = store.commit(put_txn("a", "1")).await.unwrap();
        assert_eq!(committed.revision, nth_revision(1), "{kind}");
        let entry = store.snapshot().get("a").unwrap();
        assert_eq!(committed.entries, std::slice::from_ref(&entry), "{kind}");
        assert_eq!(
            (entry.created, entry.modified, &entry.value[..]),
            (nth_revision(1), nth_revision(1), &b"1"[..])
        );

        let replaced = store.commit(put_txn("a", "2")).await.unwrap();
        assert_eq!(
            replaced.entries[0].created,
            nth_revision(1),
            "{kind}: replacing a value must keep the key's creation revision"
        );
        let deletion = store.commit(delete_txn("a")).await.unwrap();
        assert_eq!(deletion.deleted, replaced.entries, "{kind}");
        let recreated = store.commit(put_txn("a", "3")).await.unwrap();
        assert_eq!(
            recreated.entries[0].created,
            nth_revision(4),
            "{kind}: a key that is created again must get a new creation revision"
        );
    }
}

#[tokio::test]
async fn the_revision_is_inserted_into_the_value() {
    for (kind, store, _resources) in open_store_of_each_backend().await {
        let nth_revision = revision_counter(&store);
        for round in 1..=11u64 {
            let draft = Draft {
                bytes: Bytes::from_static(b"{\"rv\":\"\"}"),
                revision_at: Some(7),
                encrypted: round % 2 == 0,
            };
            let committed =
                store.commit(Txn::default().write(Write::Put(key("a"), draft))).await.unwrap();
            let expected = format!("{{\"rv\":\"{}\"}}", nth_revision(round));
            assert_eq!(committed.entries[0].value, expected, "{kind}");
        }
    }
}

#[tokio::test]
async fn failed_and_empty_transactions_take_no_revision() {
    for (kind, store, _resources) in open_store_of_each_backend().await {
        let nth_revision = revision_counter(&store);
        store.commit(put_txn("a", "1")).await.unwrap();
        let entry = store.snapshot().get("a").unwrap();
        let refused = [
            ("absent", Compare::Absent(key("a")), Some(entry.clone())),
            ("unchanged", Compare::Unchanged(key("a"), nth_revision(9)), Some(entry.clone())),
            ("present", Compare::Present(key("b")), None),
            ("unchanged but gone", Compare::Unchanged(key("b"), nth_revision(1)), None),
        ];
        for (name, compare, expected) in refused {
            match store.commit(put_txn("c", "x").when(compare)).await {
                Err(StoreError::Conflict { current, .. }) => {
                    assert_eq!(current, expected, "{kind}: {name}")
                }
                other => panic!("{kind}: {name}: {other:?}"),
            }
        }
        assert_eq!(
            store.commit(delete_txn("b")).await.unwrap().revision,
            nth_revision(1),
            "{kind}: deleting a missing key must not take a revision"
        );
        assert_eq!(
            store.commit(Txn::default()).await.unwrap().revision,
            nth_revision(1),
            "{kind}: an empty transaction must not take a revision"
        );
        assert_eq!(
            store.commit(put_txn("c", "x")).await.unwrap().revision,
            nth_revision(2),
            "{kind}: the revisions must have no gap"
        );
    }
}

#[tokio::test]
async fn one_of_many_writers_of_the_same_revision_wins() {
    for (kind, store, _resources) in open_store_of_each_backend().await {
        let nth_revision = revision_counter(&store);
        store.commit(put_txn("counter", "0")).await.unwrap();
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..16 {
            let store = store.clone();
            tasks.spawn(async move {
                // Each task increments the counter ten times, and retries after every conflict.
                for _ in 0..10 {
                    loop {
                        let entry = store.snapshot().get("counter").unwrap();
                        let number: u64 =
                            std::str::from_utf8(&entry.value).unwrap().parse().unwrap();
                        let txn = put_txn("counter", &(number + 1).to_string())
                            .when(Compare::Unchanged(key("counter"), entry.modified));
                        match store.commit(txn).await {
                            Ok(_) => break,
                            Err(StoreError::Conflict { .. }) => {}
                            Err(other) => panic!("{other}"),
                        }
                    }
                }
            });
        }
        tasks.join_all().await;
        assert_eq!(store.snapshot().get("counter").unwrap().value, "160", "{kind}");
        assert_eq!(store.revision(), nth_revision(161), "{kind}");
    }
}

#[tokio::test]
async fn snapshots_are_immutable() {
    for (kind, store, _resources) in open_store_of_each_backend().await {
        let nth_revision = revision_counter(&store);
        for n in 0..10 {
            store.commit(put_txn(&format!("k{n}"), "old")).await.unwrap();
        }
        let before = store.snapshot();
        store.commit(put_txn("k3", "new")).await.unwrap();
        store.commit(delete_txn("k4")).await.unwrap();
        store.commit(put_txn("k99", "new")).await.unwrap();
        let old: Vec<_> =
            before.range(&KeyRange::prefix("k")).map(|entry| entry.key.to_string()).collect();
        assert_eq!(old.len(), 10, "{kind}");
        assert!(before.range(&KeyRange::all()).all(|entry| entry.value == "old"), "{kind}");
        // Requesting the old revision must return the same state as the snapshot that was taken
        // earlier.
        let again = store.snapshot_at(before.revision()).unwrap();
        assert!(again.range(&KeyRange::all()).eq(before.range(&KeyRange::all())), "{kind}");
        assert_eq!(store.snapshot_latest().await.unwrap().revision(), nth_revision(13), "{kind}");
        let empty = KeyRange { start: key("z"), end: Some(key("a")) };
        assert_eq!(
            before.range(&empty).count(),
            0,
            "{kind}: a range that ends before it starts must be empty"
        );
        assert!(
            matches!(store.snapshot_at(nth_revision(14)), Err(StoreError::Future { .. })),
            "{kind}"
        );
    }
}

#[tokio::test]
async fn a_watch_reports_every_change_once_and_in_order() {
    for (kind, store, _resources) in open_store_of_each_backend().await {
        let nth_revision = revision_counter(&store);
        let mut watch = store.watch(KeyRange::prefix("a/"), nth_revision(0)).unwrap();
        let writer = {
            let store = store.clone();
            tokio::spawn(async move {
                for n in 0..300u32 {
                    store.commit(put_txn(&format!("a/{}", n % 7), &n.to_string())).await.unwrap();
                    store.commit(put_txn(&format!("b/{n}"), "other")).await.unwrap();
                }
            })
        };
        let mut seen = Vec::new();
        while seen.len() < 300 {
            // The very short timeout often cancels `watch.next()`. A cancelled call must not lose
            // an event.
            let Ok(events) =
                tokio::time::timeout(scaled(Duration::from_micros(300)), watch.next()).await
            else {
                continue;
            };
            seen.extend(events.unwrap());
        }
        writer.await.unwrap();
        for (n, event) in seen.iter().enumerate() {
            assert_eq!(event.revision, nth_revision(2 * n as u64 + 1), "{kind}");
            assert_eq!(event.entry.as_ref().unwrap().value, n.to_string(), "{kind}");
            assert_eq!(event.previous.is_some(), n >= 7, "{kind}");
        }
        assert!(watch.try_next().unwrap().is_empty(), "{kind}");
        assert_eq!(
            watch.revision(),
            store.revision(),
            "{kind}: the watch's revision must also advance past changes of other keys"
        );
    }
}

#[tokio::test]
async fn a_narrow_watch_misses_nothing_and_keeps_up_while_it_sleeps() {
    for (kind, store, _resources) in open_store_of_each_backend().await {
        let ranges = vec![KeyRange::prefix("a/"), KeyRange::one("b/1")];
        let watch = store.watch_ranges(ranges, store.revision()).unwrap();
        let mut watch = watch.tagged(Tag::new("on", "me").unwrap());
        let tagged_value = r#"{"on":"me"}"#;
        let other_value = r#"{"on":"you"}"#;
        let round = [
            (put_txn("a/1", tagged_value), true),
            (put_txn("a/2", other_value), false),
            (put_txn("b/1", tagged_value), true),
            (put_txn("b/10", tagged_value), false),
            (put_txn("a/1", other_value), true),
            (delete_txn("b/1"), true),
            (delete_txn("a/1"), false),
        ];
        let write = async {
            let mut expected = Vec::new();
            for (txn, is_reported) in round.iter().cycle().take(20 * round.len()) {
                let revision = store.commit(txn.clone()).await.unwrap().revision;
                expected.extend(is_reported.then_some(revision));
            }
            expected
        };
        let read = async {
            let mut seen = Vec::new();
            while seen.len() < 20 * 4 {
                seen.extend(watch.next().await.unwrap().iter().map(|event| event.revision));
            }
            seen
        };
        let (expected, seen) = tokio::join!(write, read);
        assert_eq!(seen, expected, "{kind}");

        assert!(tokio::time::timeout(Duration::ZERO, watch.next()).await.is_err(), "{kind}");
        let skipped_revision = store.commit(put_txn("a/2", other_value)).await.unwrap().revision;
        // The store may answer a write before it notifies the watches of that write. So write once
        // more, to be sure that the watches were notified of the previous write.
        store.commit(put_txn("a/2", other_value)).await.unwrap();
        store.compact(skipped_revision).unwrap();
        let next = store.commit(put_txn("b/1", tagged_value)).await.unwrap().revision;
        assert_eq!(watch.next().await.unwrap()[0].revision, next, "{kind}");
    }
}

#[tokio::test]
async fn list_then_watch_has_no_gap_under_load() {
    for (kind, store, _resources) in open_store_of_each_backend().await {
        let last_revision = revision_counter(&store)(400);
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let store = store.clone();
                tokio::spawn(async move {
                    for n in 0..100 {
                        store
                            .commit(put_txn(&format!("{writer}/{}", n % 5), &n.to_string()))
                            .await
                            .unwrap();
                    }
                })
            })
            .collect();
        let mut followers = tokio::task::JoinSet::new();
        for _ in 0..8 {
            tokio::task::yield_now().await;
            let store = store.clone();
            followers.spawn(async move {
                let start = store.snapshot();
                let mut state: std::collections::BTreeMap<Key, Bytes> = start
                    .range(&KeyRange::all())
                    .map(|entry| (entry.key.clone(), entry.value.clone()))
                    .collect();
                let mut watch = store.watch(KeyRange::all(), start.revision()).unwrap();
                while watch.revision() < last_revision {
                    for event in watch.next().await.unwrap() {
                        let entry = event.entry.as_ref().unwrap();
                        state.insert(entry.key.clone(), entry.value.clone());
                    }
                }
                state
            });
        }
        for writer in writers {
            writer.await.unwrap();
        }
        let expected: std::collections::BTreeMap<Key, Bytes> = store
            .snapshot()
            .range(&KeyRange::all())
            .map(|entry| (entry.key.clone(), entry.value.clone()))
            .collect();
        for state in followers.join_all().await {
            assert_eq!(state, expected, "{kind}");
        }
    }
}

#[tokio::test]
async fn watches_outside_the_window_get_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { history_bytes: 20_000, ..StoreConfig::new(dir.path(), [1; 32]) };
    let store = Store::open(config).await.unwrap();
    let mut slow = store.watch(KeyRange::all(), Revision(0)).unwrap();
    for n in 0..500 {
        store.commit(put_txn("a", &n.to_string())).await.unwrap();
    }
    let oldest = store.stats().compacted;
    assert!(
        oldest > Revision(300),
        "the history must be limited by its size in bytes, but it still begins after revision \
         {oldest}"
    );
    match slow.next().await {
        Err(StoreError::Compacted { wanted: Revision(0), oldest: reported }) => {
            assert_eq!(reported, oldest)
        }
        other => panic!("{other:?}"),
    }
    assert!(matches!(
        store.watch(KeyRange::all(), Revision(oldest.0 - 1)),
        Err(StoreError::Compacted { .. })
    ));
    assert!(matches!(store.watch(KeyRange::all(), Revision(501)), Err(StoreError::Future { .. })));
    assert!(matches!(store.snapshot_at(Revision(1)), Err(StoreError::Compacted { .. })));
    let mut resumed = store.watch(KeyRange::all(), oldest).unwrap();
    assert_eq!(resumed.next().await.unwrap()[0].revision, Revision(oldest.0 + 1));
}

#[tokio::test]
async fn a_pinned_snapshot_outlives_the_window() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { history_bytes: 1000, ..StoreConfig::new(dir.path(), [1; 32]) };
    let store = Store::open(config).await.unwrap();
    store.commit(put_txn("a", "old")).await.unwrap();
    let old = store.snapshot();
    store.pin(&old);
    for n in 0..100 {
        store.commit(put_txn("a", &n.to_string())).await.unwrap();
    }
    assert_eq!(store.snapshot_at(Revision(1)).unwrap().get("a").unwrap().value, "old");
    assert!(matches!(store.snapshot_at(Revision(2)), Err(StoreError::Compacted { .. })));
}

#[tokio::test]
async fn closing_ends_every_clone() {
    for (kind, store, _resources) in open_store_of_each_backend().await {
        let nth_revision = revision_counter(&store);
        let clone = store.clone();
        let mut watch = store.watch(KeyRange::all(), nth_revision(0)).unwrap();
        let watching = tokio::spawn(async move { watch.next().await });
        store.close().await.unwrap();
        assert!(matches!(watching.await.unwrap(), Err(StoreError::Closed)), "{kind}");
        assert!(matches!(clone.commit(put_txn("a", "1")).await, Err(StoreError::Closed)), "{kind}");
        clone.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_store_of_one_leads_from_the_start() {
    for (kind, store, _resources) in open_store_of_each_backend().await {
        let leadership = *store.leadership().borrow();
        assert!(leadership.is_leader, "{kind}: {leadership:?}");
        assert_eq!(leadership.leader, Some(store.stats().member), "{kind}");
    }
}

#[tokio::test]
async fn many_writers_share_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig::new(dir.path(), [1; 32])).await.unwrap();
    let before = store.stats().syncs;
    let store = Arc::new(store);
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..200 {
        let store = store.clone();
        tasks.spawn(async move { store.commit(put_txn(&format!("k{n}"), "v")).await.unwrap() });
    }
    tasks.join_all().await;
    let stats = store.stats();
    assert_eq!(stats.transactions, 200);
    assert!(
        stats.syncs - before < 100,
        "the writes must share syncs, but there were {} syncs for 200 writes",
        stats.syncs - before
    );
}
