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

/// After a write, a controller waits until its cache shows that write. Only then does it reconcile
/// the object again. This is the default limit for that wait. It suits writes if repeating them is
/// harmless, or if the API server would reject a repetition.
///
/// A waiting controller also checks its cache at least this often. The check is needed because the
/// awaited watch event may wake the controller only for a different object.
const DEFAULT_EXPIRY: Duration = Duration::from_secs(30);
/// The longest time that a controller waits for its cache to show its own writes to pods.
/// Kubernetes uses the same value. The time is long because a pod that is created twice would do
/// its work twice.
const POD_EXPIRY: Duration = Duration::from_secs(300);

/// A controller's record of its own writes that its cache does not show yet.
pub(crate) struct Expectations<K> {
    /// For each reconciled object, the controller's writes that the cache may not show yet.
    pending: Mutex<HashMap<K, PendingWrites>>,
    /// The longest time that the controller waits for the cache, counted from its last write for an
    /// object.
    expiry: Duration,
}

/// The writes that a controller made while it reconciled one object. The cache must show them
/// before the controller reconciles that object again.
struct PendingWrites {
    /// The highest revision among the objects that were created or updated.
    revision: u64,
    /// The uids of the deleted objects that the cache may still show as live.
    deleted_uids: HashSet<String>,
    /// The time at which the last write was recorded.
    last_write: Instant,
}

impl<K: Clone + Eq + Hash> Expectations<K> {
    /// Creates an empty record of writes. The controller will wait up to `DEFAULT_EXPIRY` for its
    /// cache to show a recorded write.
    pub(crate) fn new() -> Self {
        Self { pending: Mutex::default(), expiry: DEFAULT_EXPIRY }
    }

    /// Creates an empty record of writes to pods. The controller will wait up to `POD_EXPIRY` for
    /// its cache to show such a write. That is longer than for other objects, so that a long
    /// interruption of the watch causes no duplicate pods.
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

    /// Forgets all writes that were recorded for the object `key`. Call this method when that
    /// object has been deleted.
    pub(crate) fn forget(&self, key: &K) {
        self.pending.lock().remove(key);
    }

    /// Returns `None` if the object `key` may be reconciled now. Otherwise the controller must
    /// first wait for the cache to show its earlier writes. The result is then the longest time to
    /// wait before checking again.
    ///
    /// `cache_revision` is the revision that the cache has reached. `is_live` receives a uid, and
    /// returns whether the cache still shows that object without a deletion timestamp.
    pub(crate) fn time_to_wait(
        &self,
        key: &K,
        cache_revision: u64,
        is_live: impl Fn(&str) -> bool,
    ) -> Option<Duration> {
        // If no writes are recorded for this object, there is nothing to wait for.
        let mut pending = self.pending.lock();
        let writes = pending.get_mut(key)?;

        // Forget the deletions that the cache already shows.
        writes.deleted_uids.retain(|uid| is_live(uid));

        // Stop waiting if the cache shows all recorded writes, or if the time limit for waiting is
        // over.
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

    /// Returns the record of the writes for the object `key`, and creates an empty record if there
    /// is none. Also sets `last_write` to now, so that the time limit for waiting starts again.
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
