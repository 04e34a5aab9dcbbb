//! Waits for snapshots, which a thread of their own writes at the disk's pace.

use std::time::{Duration, Instant};

use skiff_store::Store;
use skiff_test_needs::scaled;

/// Returns when a snapshot covers the log up to `index`.
pub(crate) async fn wait_for_snapshot(store: &Store, index: u64) {
    let deadline = Instant::now() + scaled(Duration::from_secs(30));
    while store.stats().snapshot_index < index {
        assert!(Instant::now() < deadline, "no snapshot at {index}: {:?}", store.stats());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
