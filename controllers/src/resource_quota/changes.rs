//! Remembers, for each ResourceQuota, which kinds have changed since the quota was last counted.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ResourceQuota;
use parking_lot::Mutex;
use skiff_api::quota::{self, Kind};
use tokio::time::Instant;

use crate::framework::cache::Cache;
use crate::framework::meta::Key;

/// The interval at which all kinds are counted again, even without a change. Kubernetes uses the
/// same value.
const FULL_RECOUNT_INTERVAL: Duration = Duration::from_secs(300);

/// The minimum time between two computations of the same ResourceQuota's usage.
const MIN_RECOUNT_INTERVAL: Duration = Duration::from_secs(1);

/// The kinds of objects whose usage must be recomputed for a ResourceQuota.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum KindsToCount {
    All,
    Only(BTreeSet<Kind>),
}

impl KindsToCount {
    pub(super) fn includes(&self, kind: &Kind) -> bool {
        match self {
            Self::All => true,
            Self::Only(kinds) => kinds.contains(kind),
        }
    }
}

/// Tracks which kinds each quota must count in its next pass. Clones are cheap and share their
/// state.
#[derive(Clone)]
pub(super) struct QuotaChangeTracker {
    quotas: Cache<ResourceQuota>,
    /// For each ResourceQuota: when its usage was last computed, and which kinds have changed since
    /// then. A quota whose usage was never computed has no entry.
    counted: Arc<Mutex<HashMap<Key, QuotaRecountState>>>,
}

struct QuotaRecountState {
    counted_at: Instant,
    all_counted_at: Instant,
    due: KindsToCount,
}

impl QuotaChangeTracker {
    pub(super) fn new(quotas: Cache<ResourceQuota>) -> Self {
        Self { quotas, counted: Arc::default() }
    }

    /// Records a change of a ResourceQuota. Returns the quota's key if its usage must be
    /// recomputed.
    pub(super) fn record_quota_change(
        &self,
        old: Option<&ResourceQuota>,
        new: Option<&ResourceQuota>,
    ) -> Option<Key> {
        let Some(new) = new else {
            self.forget_quota(&Key::of(&old?.metadata));
            return None;
        };
        if old.is_some_and(|old| old.spec == new.spec && old.metadata.uid == new.metadata.uid) {
            return None;
        }
        let key = Key::of(&new.metadata);
        self.add_kinds_to_count(&key, KindsToCount::All);
        Some(key)
    }

    /// Records a change of an object in `namespace`. Returns the keys of the quotas that count the
    /// object's kind.
    pub(super) fn record_object_change(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
    ) -> Vec<Key> {
        if namespace.is_empty() {
            return Vec::new();
        }
        let kind = (group.to_owned(), plural.to_owned());
        let mut quotas = self.quotas.in_namespace(namespace);
        quotas.retain(|quota| quota_counts_kind(quota, &kind));
        let keys: Vec<Key> = quotas.iter().map(|quota| Key::of(&quota.metadata)).collect();
        for key in &keys {
            self.add_kinds_to_count(key, KindsToCount::Only([kind.clone()].into()));
        }
        keys
    }

    /// Records that the usage of the kinds in `more` must be recomputed when the ResourceQuota
    /// `key` is next reconciled.
    pub(super) fn add_kinds_to_count(&self, key: &Key, more: KindsToCount) {
        match (self.counted.lock().get_mut(key).map(|counted| &mut counted.due), more) {
            (Some(KindsToCount::Only(kinds)), KindsToCount::Only(more)) => kinds.extend(more),
            (Some(due), _) => *due = KindsToCount::All,
            (None, _) => {}
        }
    }

    /// Returns the kinds whose usage must be recomputed now for the ResourceQuota `key`, and clears
    /// the record of changed kinds. If the quota's usage was computed too recently, returns `Err`
    /// with the time to wait.
    pub(super) fn take_kinds_to_count(&self, key: &Key) -> Result<KindsToCount, Duration> {
        let mut counted = self.counted.lock();
        let now = Instant::now();
        let (due, all_at) = match counted.get_mut(key) {
            Some(last) if last.counted_at.elapsed() < MIN_RECOUNT_INTERVAL => {
                return Err(MIN_RECOUNT_INTERVAL.saturating_sub(last.counted_at.elapsed()));
            }
            Some(last)
                if last.due != KindsToCount::All
                    && last.all_counted_at.elapsed() < FULL_RECOUNT_INTERVAL =>
            {
                (std::mem::replace(&mut last.due, KindsToCount::All), last.all_counted_at)
            }
            _ => (KindsToCount::All, now),
        };
        counted.insert(
            key.clone(),
            QuotaRecountState {
                counted_at: now,
                all_counted_at: all_at,
                due: KindsToCount::Only(BTreeSet::new()),
            },
        );
        Ok(due)
    }

    pub(super) fn time_until_full_recount(&self, key: &Key) -> Duration {
        let age = self.counted.lock().get(key).map(|counted| counted.all_counted_at.elapsed());
        FULL_RECOUNT_INTERVAL.saturating_sub(age.unwrap_or_default())
    }

    pub(super) fn forget_quota(&self, key: &Key) {
        self.counted.lock().remove(key);
    }
}

fn quota_counts_kind(quota: &ResourceQuota, kind: &Kind) -> bool {
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
    hard.into_iter().flatten().any(|(name, _)| quota::kind_of(name).as_ref() == Some(kind))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::framework::context::Caches;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn all_kinds_are_due_for_a_new_spec_and_every_five_minutes() {
        let changes = QuotaChangeTracker::new(Caches::new().resource_quotas);
        let quota = |pods: &str| ResourceQuota {
            metadata: testing::meta("q"),
            spec: serde_json::from_value(json!({"hard": {"pods": pods, "secrets": "1"}})).unwrap(),
            status: None,
        };
        changes.quotas.apply(quota("1"));
        let key = changes.record_quota_change(None, Some(&quota("1"))).unwrap();
        let after = async |wait| {
            tokio::time::advance(wait).await;
            changes.take_kinds_to_count(&key)
        };
        let only =
            |plural: &str| Ok(KindsToCount::Only([(String::new(), plural.to_owned())].into()));
        assert_eq!(after(Duration::ZERO).await, Ok(KindsToCount::All));

        changes.record_object_change("", "secrets", "default");
        assert_eq!(changes.record_quota_change(Some(&quota("1")), Some(&quota("1"))), None);
        assert_eq!(after(MIN_RECOUNT_INTERVAL / 4).await, Err(MIN_RECOUNT_INTERVAL * 3 / 4));
        assert_eq!(after(FULL_RECOUNT_INTERVAL / 2).await, only("secrets"));
        changes.record_object_change("", "pods", "default");
        assert_eq!(after(MIN_RECOUNT_INTERVAL).await, only("pods"));
        assert!(
            changes.time_until_full_recount(&key) < FULL_RECOUNT_INTERVAL / 2,
            "small counts do not put it off"
        );
        assert_eq!(after(changes.time_until_full_recount(&key)).await, Ok(KindsToCount::All));

        changes.record_quota_change(Some(&quota("1")), Some(&quota("2")));
        changes.record_object_change("", "pods", "default");
        assert_eq!(after(MIN_RECOUNT_INTERVAL).await, Ok(KindsToCount::All));
        changes.record_quota_change(Some(&quota("2")), None);
        assert!(changes.counted.lock().is_empty());
    }
}
