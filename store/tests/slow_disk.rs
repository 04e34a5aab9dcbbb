//! Tests that the store can save its state on a slow disk. This test has a file of its own, because
//! it replaces a function of the C library for the whole process.

#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use skiff_store::{Draft, Key, Store, StoreConfig, Txn, Write};
use skiff_test_needs::scaled;

/// The number of threads of `sled`. `sled` can deadlock if all these threads are writing at the
/// same time.
const SLED_THREADS: usize = 7;

static CONCURRENT_WRITES: AtomicUsize = AtomicUsize::new(0);
static MAX_CONCURRENT_WRITES: AtomicUsize = AtomicUsize::new(0);

/// Replaces the C library's `sync_file_range`, which `sled` calls at the end of each write. The
/// replacement is slow, and counts the writes that run at the same time.
// SAFETY: this function has the same signature as the C library's function that it replaces.
#[unsafe(no_mangle)]
extern "C" fn sync_file_range(_: libc::c_int, _: i64, _: i64, _: libc::c_uint) -> libc::c_int {
    let running = CONCURRENT_WRITES.fetch_add(1, SeqCst) + 1;
    MAX_CONCURRENT_WRITES.fetch_max(running, SeqCst);
    std::thread::sleep(Duration::from_millis(30));
    CONCURRENT_WRITES.fetch_sub(1, SeqCst);
    0
}

#[tokio::test]
async fn a_save_never_occupies_all_threads_of_sled() {
    let dir = tempfile::tempdir().unwrap();
    // The first two cases fill whole pages of `sled`. The third case writes a value that takes many
    // rows, and the last case removes those rows.
    for (keys, size) in [(300, 3_900), (300, 3_900), (1, 1 << 20), (1, 1)] {
        let store = Store::open(StoreConfig::new(dir.path(), [1; 32])).await.unwrap();
        let draft =
            Draft { bytes: Bytes::from(vec![b'z'; size]), revision_at: None, encrypted: false };
        let writes = (0..keys).map(|n| Write::Put(Key::from(format!("k/{n}")), draft.clone()));
        store.commit(writes.fold(Txn::default(), Txn::write)).await.unwrap();
        let closed = tokio::time::timeout(scaled(Duration::from_secs(60)), store.close()).await;
        closed.unwrap().unwrap();
        let max_writes = MAX_CONCURRENT_WRITES.swap(0, SeqCst);
        assert!(
            (1..SLED_THREADS).contains(&max_writes),
            "{max_writes} writes ran at the same time while values of {size} bytes were saved"
        );
    }
}
