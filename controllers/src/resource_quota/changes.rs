//! Remembers for each quota which kinds have changed since it was counted.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ResourceQuota;
use parking_lot::Mutex;
use skiff_api::quota::{self, Kind};
use tokio::time::Instant;

use crate::framework::cache::Cache;
use crate::framework::meta::Key;

/// Time after which all kinds are counted again without a change, as upstream.
const RESYNC: Duration = Duration::from_secs(300);

/// Shortest time between two counts of one quota.
const INTERVAL: Duration = Duration::from_secs(1);

/// The kinds that a pass has to count.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Due {
    All,
    Only(BTreeSet<Kind>),
}

impl Due {
    pub(super) fn includes(&self, kind: &Kind) -> bool {
        match self {
            Self::All => true,
            Self::Only(kinds) => kinds.contains(kind),
        }
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Changes {
    quotas: Cache<ResourceQuota>,
    /// A quota that was never counted has no entry.
    counted: Arc<Mutex<HashMap<Key, Counted>>>,
}

struct Counted {
    at: Instant,
    all_at: Instant,
    due: Due,
}

impl Changes {
    pub(super) fn new(quotas: Cache<ResourceQuota>) -> Self {
        Self { quotas, counted: Arc::default() }
    }

    /// Notes a change of a quota, and returns the quota if it needs a pass.
    pub(super) fn of_quota(
        &self,
        old: Option<&ResourceQuota>,
        new: Option<&ResourceQuota>,
    ) -> Option<Key> {
        let Some(new) = new else {
            self.forget(&Key::of(&old?.metadata));
            return None;
        };
        if old.is_some_and(|old| old.spec == new.spec && old.metadata.uid == new.metadata.uid) {
            return None;
        }
        let key = Key::of(&new.metadata);
        self.add(&key, Due::All);
        Some(key)
    }

    /// Notes a change of an object, and returns the quotas that count it.
    pub(super) fn of_object(&self, group: &str, plural: &str, namespace: &str) -> Vec<Key> {
        if namespace.is_empty() {
            return Vec::new();
        }
        let kind = (group.to_owned(), plural.to_owned());
        let mut quotas = self.quotas.in_namespace(namespace);
        quotas.retain(|quota| counts(quota, &kind));
        let keys: Vec<Key> = quotas.iter().map(|quota| Key::of(&quota.metadata)).collect();
        for key in &keys {
            self.add(key, Due::Only([kind.clone()].into()));
        }
        keys
    }

    /// Adds work to the quota's next pass.
    pub(super) fn add(&self, key: &Key, more: Due) {
        match (self.counted.lock().get_mut(key).map(|counted| &mut counted.due), more) {
            (Some(Due::Only(kinds)), Due::Only(more)) => kinds.extend(more),
            (Some(due), _) => *due = Due::All,
            (None, _) => {}
        }
    }

    /// Hands out the work of a pass, or fails with the time until the next one may run.
    pub(super) fn take(&self, key: &Key) -> Result<Due, Duration> {
        let mut counted = self.counted.lock();
        let now = Instant::now();
        let (due, all_at) = match counted.get_mut(key) {
            Some(last) if last.at.elapsed() < INTERVAL => {
                return Err(INTERVAL.saturating_sub(last.at.elapsed()));
            }
            Some(last) if last.due != Due::All && last.all_at.elapsed() < RESYNC => {
                (std::mem::replace(&mut last.due, Due::All), last.all_at)
            }
            _ => (Due::All, now),
        };
        counted.insert(key.clone(), Counted { at: now, all_at, due: Due::Only(BTreeSet::new()) });
        Ok(due)
    }

    pub(super) fn until_all_are_due(&self, key: &Key) -> Duration {
        let age = self.counted.lock().get(key).map(|counted| counted.all_at.elapsed());
        RESYNC.saturating_sub(age.unwrap_or_default())
    }

    pub(super) fn forget(&self, key: &Key) {
        self.counted.lock().remove(key);
    }
}

fn counts(quota: &ResourceQuota, kind: &Kind) -> bool {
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
        let changes = Changes::new(Caches::new().resource_quotas);
        let quota = |pods: &str| ResourceQuota {
            metadata: testing::meta("q"),
            spec: serde_json::from_value(json!({"hard": {"pods": pods, "secrets": "1"}})).unwrap(),
            status: None,
        };
        changes.quotas.apply(quota("1"));
        let key = changes.of_quota(None, Some(&quota("1"))).unwrap();
        let after = async |wait| {
            tokio::time::advance(wait).await;
            changes.take(&key)
        };
        let only = |plural: &str| Ok(Due::Only([(String::new(), plural.to_owned())].into()));
        assert_eq!(after(Duration::ZERO).await, Ok(Due::All));

        changes.of_object("", "secrets", "default");
        assert_eq!(changes.of_quota(Some(&quota("1")), Some(&quota("1"))), None);
        assert_eq!(after(INTERVAL / 4).await, Err(INTERVAL * 3 / 4));
        assert_eq!(after(RESYNC / 2).await, only("secrets"));
        changes.of_object("", "pods", "default");
        assert_eq!(after(INTERVAL).await, only("pods"));
        assert!(changes.until_all_are_due(&key) < RESYNC / 2, "small counts do not put it off");
        assert_eq!(after(changes.until_all_are_due(&key)).await, Ok(Due::All));

        changes.of_quota(Some(&quota("1")), Some(&quota("2")));
        changes.of_object("", "pods", "default");
        assert_eq!(after(INTERVAL).await, Ok(Due::All));
        changes.of_quota(Some(&quota("2")), None);
        assert!(changes.counted.lock().is_empty());
    }
}
