//! Quota for the store's total size: the bytes of live keys and values, which every master
//! holds in memory.
//!
//! The master that gets a write decides before it proposes it. The log and the state machine
//! know no quota, so replicas agree whatever their flags and releases. There is no alarm to
//! clear: writes pass again as soon as there is room. Concurrent writes can exceed the quota
//! by their size.
//!
//! Deletions never ask. [`Priority`] lists the other writes that a full store takes.

use std::sync::Arc;

use http::StatusCode;
use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_store::{Compare, Draft, Entry, Snapshot, Store, StoreError, Txn, Write};

use crate::authz::node;
use crate::error::ApiError;
use crate::in_flight::is_system;
use crate::user::UserInfo;

/// Quota without a flag, as in etcd.
const DEFAULT: u64 = 2 << 30;

/// Key that fixes the default quota of a large store. No API group begins with `~`.
const KEY: &str = "/~store/quota";

/// Greatest growth in bytes that may use the reserve, and greatest size of an ordinary Lease.
const SMALL: u64 = 2 << 10;

/// Least size of the reserve above the quota, which is otherwise a tenth of it.
const LEAST_RESERVE: u64 = 1 << 20;

pub(crate) struct StoreQuota {
    store: Store,
    /// The flag's value.
    configured: Option<u64>,
    default: u64,
}

/// A creation or an update.
pub(crate) struct Change<'a> {
    pub(crate) user: &'a UserInfo,
    pub(crate) resource: &'a Resource,
    pub(crate) subresource: &'a str,
    pub(crate) old: Option<&'a Value>,
    pub(crate) new: &'a Value,
}

/// The room that a write may use.
enum Priority {
    /// Up to the quota.
    Ordinary,
    /// The reserve, too: small changes, such as scaling down or an operator's status.
    Small,
    /// Any: the cluster could not stay up or shrink without it.
    Essential,
}

impl StoreQuota {
    pub(crate) fn new(store: Store, configured: Option<u64>) -> Self {
        Self { store, configured, default: DEFAULT }
    }

    /// The quota. A store that grew large without one gets half its size as room.
    pub(crate) fn bytes(&self) -> u64 {
        self.configured.unwrap_or_else(|| {
            let fixed = self.store.snapshot().get(KEY);
            let fixed = fixed.and_then(|entry| serde_json::from_slice(&entry.value).ok());
            fixed.unwrap_or_else(|| self.default.max(self.store.bytes() / 2 * 3))
        })
    }

    /// Fails with a 507 if the store has no room for `txn`, which makes `change`.
    pub(crate) async fn admit(&self, change: Change<'_>, txn: &Txn) -> Result<(), ApiError> {
        let written = written(txn);
        if self.store.bytes() + written <= self.configured.unwrap_or(self.default / 2) {
            return Ok(());
        }
        // Boxed, so that the future of every other write stays small.
        Box::pin(self.ensure_fixed()).await?;
        let quota = self.bytes();
        let fits = |snapshot: Snapshot| {
            let growth = written.saturating_sub(replaced(txn, &snapshot));
            let excess = (self.store.bytes() + growth).saturating_sub(quota);
            match change.priority(written, growth) {
                Priority::Ordinary => excess == 0,
                Priority::Small => excess <= LEAST_RESERVE.max(quota / 10),
                Priority::Essential => true,
            }
        };
        // Another master may have made room.
        if fits(self.store.snapshot()) || fits(self.store.snapshot_latest().await?) {
            return Ok(());
        }
        let message = format!(
            "{} {} cannot be stored: database space exceeded: the store holds {} bytes and its \
             quota is {quota}; delete objects, or raise --store-quota on every master",
            change.resource.plural,
            change.new["metadata"]["name"],
            self.store.bytes(),
        );
        Err(ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "InsufficientStorage", message))
    }

    /// Records the default quota once, so that it does not grow with the store. A store that
    /// grows under a quota gets here at half the default, and so keeps the default.
    async fn ensure_fixed(&self) -> Result<(), StoreError> {
        if self.configured.is_some() || self.store.snapshot().get(KEY).is_some() {
            return Ok(());
        }
        self.store.snapshot_latest().await?;
        let draft =
            Draft { bytes: self.bytes().to_string().into(), revision_at: None, encrypted: false };
        let txn = Txn::default().when(Compare::Absent(KEY.into()));
        match self.store.commit(txn.write(Write::Put(KEY.into(), draft))).await {
            Ok(_) | Err(StoreError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl Change<'_> {
    fn priority(&self, written: u64, growth: u64) -> Priority {
        let kind = (self.resource.group, self.resource.plural);
        let is_lease = kind == ("coordination.k8s.io", "leases") && written <= SMALL;
        let is_node = node::node_name(self.user).is_some();
        let (is_essential, is_small) = match self.old {
            // Controllers create on behalf of users, so they get no more room than those.
            None => (
                self.user.is_loopback() || (is_node && (is_lease || kind == ("", "nodes"))),
                is_lease
                    || (is_node && kind == ("certificates.k8s.io", "certificatesigningrequests")),
            ),
            Some(old) => (
                (is_system(self.user) && !(is_node && self.resource.plural == "events"))
                    || is_lease
                    || (growth <= SMALL && self.advances_deletion(old)),
                growth <= SMALL,
            ),
        };
        match (is_essential || growth == 0, is_small) {
            (true, _) => Priority::Essential,
            (false, true) => Priority::Small,
            (false, false) => Priority::Ordinary,
        }
    }

    /// Such a write can grow an object by a condition or a field manager.
    fn advances_deletion(&self, old: &Value) -> bool {
        let finalizers =
            |object: &Value| object["metadata"]["finalizers"].as_array().map_or(0, Vec::len);
        let is_terminating = !old["metadata"]["deletionTimestamp"].is_null();
        // An eviction notes its pod in the budget's status.
        let is_budget =
            (self.resource.group, self.resource.plural) == ("policy", "poddisruptionbudgets");
        self.subresource == "finalize"
            || (is_budget && self.subresource == "status")
            || (is_terminating
                && (self.subresource == "status" || finalizers(self.new) < finalizers(old)))
    }
}

/// Bytes that a transaction writes, without the revisions that the store inserts.
fn written(txn: &Txn) -> u64 {
    let bytes = |write: &Write| match write {
        Write::Put(key, draft) => (key.len() + draft.bytes.len()) as u64,
        Write::Delete(_) => 0,
    };
    txn.writes.iter().map(bytes).sum()
}

/// Bytes that a transaction replaces or deletes, counted in the same way.
fn replaced(txn: &Txn, snapshot: &Snapshot) -> u64 {
    let bytes = |old: Arc<Entry>| {
        (old.key.len() + old.value.len()).saturating_sub(old.modified.to_string().len()) as u64
    };
    txn.writes
        .iter()
        .filter_map(|(Write::Put(key, _) | Write::Delete(key))| snapshot.get(key))
        .map(bytes)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(name: usize) -> Txn {
        let draft = Draft { bytes: vec![0; 9_997].into(), revision_at: None, encrypted: false };
        Txn::default().write(Write::Put(format!("{name:03}").into(), draft))
    }

    #[tokio::test]
    async fn the_default_gives_a_large_store_room_once() {
        let user = &UserInfo::new("ada", []);
        let resource = skiff_api::catalogue::find("", "v1", "configmaps").unwrap();
        for (brought, expected) in [(0, 100_000), (6, 100_000), (9, 135_000), (20, 300_000)] {
            let store = Store::memory().await.unwrap();
            // Each write meets a master that has just started.
            let quota = || StoreQuota { store: store.clone(), configured: None, default: 100_000 };
            for name in 0..40 {
                let change =
                    Change { user, resource, subresource: "", old: None, new: &Value::Null };
                if name < brought || quota().admit(change, &put(name)).await.is_ok() {
                    store.commit(put(name)).await.unwrap();
                }
            }
            assert_eq!(quota().bytes(), expected);
            assert!((expected - 10_000..=expected).contains(&store.bytes()), "{brought}");
        }
    }
}
