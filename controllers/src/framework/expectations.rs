//! Expectations keep a controller from doing the same work twice.
//!
//! A controller writes to the API server but reads from a cache, which shows each write only after
//! a short delay. Suppose that a pass creates three pods. If the next pass runs a moment later, it
//! sees none of these pods, and would create three more.
//!
//! Each pass therefore records its writes, and the next pass for the same key waits until the cache
//! shows them:
//!
//! - For a creation or an update, the pass records the revision in the API server's response. All
//!   revisions come from one counter, and a watch delivers changes in order. So the cache shows the
//!   write as soon as the cache has reached that revision.
//! - For a deletion, the pass records the object's uid. The cache shows the deletion when the
//!   object is missing or has a deletion timestamp.
//!
//! Waiting needs no polling, because the event that fulfils the last expectation queues the key
//! again.
//!
//! Expectations expire, because the expected event may never arrive. For example, another client
//! can delete the object while the watch is listing the objects again.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::framework::meta;

/// The lifetime of expectations for writes whose repetition is harmless or would be rejected.
///
/// This is also the longest time that a key waits before its expectations are checked again. The
/// check is needed because the event that fulfils an expectation may queue only a different key.
const DEFAULT_EXPIRY: Duration = Duration::from_secs(30);
/// The lifetime of expectations for pods, which is the same as in Kubernetes. It is long because a
/// pod that is created twice would do its work twice.
const POD_EXPIRY: Duration = Duration::from_secs(300);

/// A controller's record of its own writes that its cache does not show yet.
pub(crate) struct Expectations<K> {
    /// The pending writes of each key in the controller's work queue.
    pending: Mutex<HashMap<K, PendingWrites>>,
    /// The time after a key's last write at which the key's expectations expire.
    expiry: Duration,
}

/// The writes that the cache must show before the next pass for one key may run.
struct PendingWrites {
    /// The highest revision among the objects that were created or updated.
    revision: u64,
    /// The uids of the deleted objects that the cache may still show as live.
    deleted_uids: HashSet<String>,
    /// The time at which the last write was recorded.
    last_write: Instant,
}

impl<K: Clone + Eq + Hash> Expectations<K> {
    /// Creates an empty set of expectations with the default lifetime.
    pub(crate) fn new() -> Self {
        Self { pending: Mutex::default(), expiry: DEFAULT_EXPIRY }
    }

    /// Creates an empty set of expectations for writes to pods. These expectations expire later,
    /// so that they survive a longer interruption of the watch.
    pub(crate) fn for_pods() -> Self {
        Self { pending: Mutex::default(), expiry: POD_EXPIRY }
    }

    /// Records that the pass for `key` has created or updated an object. `written` is the object's
    /// metadata from the API server's response.
    pub(crate) fn expect_write(&self, key: &K, written: &ObjectMeta) {
        let mut pending = self.pending.lock();
        let writes = Self::get_record_and_reset_expiry(&mut pending, key);
        writes.revision = writes.revision.max(meta::revision(written));
    }

    /// Records that the pass for `key` is about to delete the object with this uid.
    ///
    /// Call this method before sending the request. If the request fails, call
    /// [`Self::cancel_expected_deletion`].
    pub(crate) fn expect_deletion(&self, key: &K, uid: &str) {
        let mut pending = self.pending.lock();
        let writes = Self::get_record_and_reset_expiry(&mut pending, key);
        writes.deleted_uids.insert(uid.to_owned());
    }

    /// Stops expecting the deletion of the object with this uid.
    pub(crate) fn cancel_expected_deletion(&self, key: &K, uid: &str) {
        if let Some(writes) = self.pending.lock().get_mut(key) {
            writes.deleted_uids.remove(uid);
        }
    }

    /// Removes all expectations of `key`. Call this method when the key's object has been deleted.
    pub(crate) fn forget(&self, key: &K) {
        self.pending.lock().remove(key);
    }

    /// Returns `None` if a pass for `key` may run now. Otherwise returns the longest time to wait
    /// before checking again.
    ///
    /// `cache_revision` is the revision that the cache has reached. `is_live` receives a uid, and
    /// returns whether the cache still shows that object without a deletion timestamp.
    pub(crate) fn time_to_wait(
        &self,
        key: &K,
        cache_revision: u64,
        is_live: impl Fn(&str) -> bool,
    ) -> Option<Duration> {
        // A key without pending writes does not have to wait.
        let mut pending = self.pending.lock();
        let writes = pending.get_mut(key)?;

        // Forget the deletions that the cache already shows.
        writes.deleted_uids.retain(|uid| is_live(uid));

        // The pass may run if the cache shows all writes, or if the key has waited too long.
        let age = writes.last_write.elapsed();
        let is_fulfilled = writes.revision <= cache_revision && writes.deleted_uids.is_empty();
        let has_expired = age >= self.expiry;
        if is_fulfilled || has_expired {
            pending.remove(key);
            return None;
        }

        let until_expiry = self.expiry.saturating_sub(age);
        Some(until_expiry.min(DEFAULT_EXPIRY))
    }

    /// Returns the pending writes of `key`, and restarts the time until they expire. Creates an
    /// empty record if the key has no pending writes.
    fn get_record_and_reset_expiry<'a>(
        pending: &'a mut HashMap<K, PendingWrites>,
        key: &K,
    ) -> &'a mut PendingWrites {
        let now = Instant::now();
        let writes = pending.entry(key.clone()).or_insert_with(|| PendingWrites {
            revision: 0,
            deleted_uids: HashSet::new(),
            last_write: now,
        });
        writes.last_write = now;
        writes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata_at_revision(revision: u64) -> ObjectMeta {
        ObjectMeta { resource_version: Some(revision.to_string()), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pass_waits_for_its_own_writes() {
        let expectations = Expectations::new();
        let none_is_live = |_: &str| false;
        assert_eq!(expectations.time_to_wait(&"web", 5, none_is_live), None, "nothing was written");
        expectations.expect_write(&"web", &metadata_at_revision(7));
        expectations.expect_write(&"web", &metadata_at_revision(6));
        assert!(expectations.time_to_wait(&"web", 6, none_is_live).is_some());
        assert_eq!(
            expectations.time_to_wait(&"other", 6, none_is_live),
            None,
            "keys are independent"
        );
        assert_eq!(expectations.time_to_wait(&"web", 7, none_is_live), None);

        expectations.expect_deletion(&"web", "uid-1");
        expectations.expect_deletion(&"web", "uid-2");
        expectations.cancel_expected_deletion(&"web", "uid-2");
        assert!(expectations.time_to_wait(&"web", 9, |uid| uid == "uid-1").is_some());
        assert_eq!(expectations.time_to_wait(&"web", 9, none_is_live), None);
    }

    #[tokio::test(start_paused = true)]
    async fn expectations_expire() {
        for (expectations, seconds) in [(Expectations::new(), 30), (Expectations::for_pods(), 300)]
        {
            expectations.expect_write(&"web", &metadata_at_revision(100));
            assert_eq!(expectations.time_to_wait(&"web", 0, |_| true), Some(DEFAULT_EXPIRY));
            tokio::time::advance(Duration::from_secs(seconds - 1)).await;
            assert_eq!(
                expectations.time_to_wait(&"web", 0, |_| true),
                Some(Duration::from_secs(1))
            );
            tokio::time::advance(Duration::from_secs(1)).await;
            assert_eq!(expectations.time_to_wait(&"web", 0, |_| true), None);
        }
    }
}
