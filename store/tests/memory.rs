//! Tests that the store releases its memory after a burst of writes and deletions. This test has a
//! file of its own, because it measures the memory of the whole process.

#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use bytes::Bytes;
use skiff_store::{Draft, Key, KeyRange, Store, StoreConfig, Txn, Write};
use skiff_test_needs::scaled;

const OBJECTS: usize = 20_000;
const VALUE_BYTES: usize = 4 << 10;

/// The number of additional bytes that the process may still use after the burst. This allows for
/// the history of events, and for free memory that the allocator keeps.
const MAX_REMAINING_BYTES: usize = 24 << 20;

/// Returns the resident memory (RSS) of this process, in bytes.
fn resident_memory_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.split_once("VmRSS:").unwrap().1.split_whitespace().next().unwrap();
    kib.parse::<usize>().unwrap() << 10
}

async fn commit_for_every_key(store: &Store, write: impl Fn(Key) -> Write) {
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..OBJECTS {
        let store = store.clone();
        let txn = Txn::default().write(write(Key::from(format!("k/{n}"))));
        tasks.spawn(async move { drop(store.commit(txn).await.unwrap()) });
    }
    tasks.join_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_leaves_little_memory_behind() {
    skiff_util::malloc::limit_arenas();
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig { history_bytes: 1 << 20, ..StoreConfig::new(dir.path(), [1; 32]) };
    let store = Store::open(config).await.unwrap();
    let before = resident_memory_bytes();
    commit_for_every_key(&store, |key| {
        let bytes = Bytes::from(vec![b'x'; VALUE_BYTES]);
        Write::Put(key, Draft { bytes, revision_at: None, encrypted: false })
    })
    .await;
    // Allocate one large block of memory, as the response to a list request would.
    let mut list = Vec::<u8>::new();
    for entry in store.snapshot().range(&KeyRange::all()) {
        list.extend_from_slice(&entry.value);
    }
    assert_eq!(list.len(), OBJECTS * VALUE_BYTES);
    drop(list);
    let peak = resident_memory_bytes();
    commit_for_every_key(&store, Write::Delete).await;
    let began = Instant::now();
    let mut after = resident_memory_bytes();
    while after > before + MAX_REMAINING_BYTES && began.elapsed() < scaled(Duration::from_secs(40))
    {
        tokio::time::sleep(Duration::from_millis(200)).await;
        after = resident_memory_bytes();
    }
    let [before, peak, after] = [before, peak, after].map(|bytes| bytes >> 20);
    println!("{before} MiB before, {peak} with all objects, {after} after {:?}", began.elapsed());
    assert!(
        after <= before + (MAX_REMAINING_BYTES >> 20),
        "too much memory remains in use: {before} MiB before the burst, {peak} MiB at its peak, \
         {after} MiB after it"
    );
    store.close().await.unwrap();
}
