//! Lets tests wait for a snapshot. The store writes snapshots on a separate thread, so the time
//! that a snapshot takes depends on the disk.

use std::time::{Duration, Instant};

use skiff_store::Store;
use skiff_test_needs::scaled;

/// Waits until the store has written a snapshot that covers the log up to `index`. Panics after a
/// timeout.
pub(crate) async fn wait_for_snapshot(store: &Store, index: u64) {
    let deadline = Instant::now() + scaled(Duration::from_secs(30));
    while store.stats().snapshot_index < index {
        assert!(
            Instant::now() < deadline,
            "no snapshot covered log index {index} within the timeout: {:?}",
            store.stats()
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
