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
use crate::config::Limits;
use crate::error::ApiError;
use crate::limits::in_flight::is_system_user;
use crate::masters::cluster_id::Stamp;
use crate::request::user::UserInfo;

/// Quota without a flag, as in etcd.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// Least default quota of a new cluster, which is otherwise this part of its first master's memory.
/// Controllers' caches, watch history and lists multiply each stored byte.
const MIN_DEFAULT_QUOTA_BYTES: u64 = 64 << 20;
const MEMORY_TO_QUOTA_RATIO: u64 = 8;

/// Key that fixes the default quota of a large store or a small machine. No API group begins with `~`.
const RECORDED_QUOTA_KEY: &str = "/~store/quota";

/// Greatest growth in bytes that may use the reserve, and greatest size of an ordinary Lease.
const SMALL_WRITE_BYTES: u64 = 2 << 10;

/// Least size of the reserve above the quota, which is otherwise a tenth of it.
const MIN_RESERVE_BYTES: u64 = 1 << 20;

pub(crate) struct StoreQuota {
    store: Store,
    /// The flag's value.
    configured: Option<u64>,
    default: u64,
    memory_bytes: Option<u64>,
}

/// A creation or an update.
pub(crate) struct ObjectChange<'a> {
    pub(crate) user: &'a UserInfo,
    pub(crate) resource: &'a Resource,
    pub(crate) subresource: &'a str,
    pub(crate) old: Option<&'a Value>,
    pub(crate) new: &'a Value,
}

/// The room that a write may use.
enum WritePriority {
    /// Up to the quota.
    Ordinary,
    /// The reserve, too: small changes, such as scaling down or an operator's status.
    Small,
    /// Any: the cluster could not stay up or shrink without it.
    Essential,
}

impl StoreQuota {
    pub(crate) fn new(store: Store, limits: Limits) -> Self {
        let Limits { store_bytes: configured, memory_bytes, .. } = limits;
        Self { store, configured, default: DEFAULT_QUOTA_BYTES, memory_bytes }
    }

    /// The quota. A store that grew large without one gets half its size as room.
    pub(crate) fn quota_bytes(&self) -> u64 {
        let default_quota = || self.default.max(self.store.bytes() / 2 * 3);
        self.configured.or_else(|| self.recorded_default_quota()).unwrap_or_else(default_quota)
    }

    /// The default quota that the store has recorded.
    pub(crate) fn recorded_default_quota(&self) -> Option<u64> {
        serde_json::from_slice(&self.store.snapshot().get(RECORDED_QUOTA_KEY)?.value).ok()
    }

    /// Records a lower default quota if the cluster is new and the machine small.
    pub(crate) async fn fit_default_to_memory(&self) -> Result<(), StoreError> {
        let Some(memory_bytes) = self.memory_bytes else { return Ok(()) };
        let fitting = MIN_DEFAULT_QUOTA_BYTES.max(memory_bytes / MEMORY_TO_QUOTA_RATIO);
        if fitting >= self.default || self.configured.is_some() {
            return Ok(());
        }
        self.store.snapshot_latest().await?;
        if Stamp::of(&self.store).is_some() {
            return Ok(());
        }
        self.record_default_quota(fitting).await
    }

    /// Fails with a 507 if the store has no room for `txn`, which makes `change`.
    pub(crate) async fn admit(&self, change: ObjectChange<'_>, txn: &Txn) -> Result<(), ApiError> {
        let written = written_bytes(txn);
        let total = self.store.bytes() + written;
        if total <= self.configured.unwrap_or(MIN_DEFAULT_QUOTA_BYTES.min(self.default / 2)) {
            return Ok(());
        }
        if total > self.default / 2 {
            // Boxed, so that the future of every other write stays small.
            Box::pin(self.ensure_default_quota_recorded()).await?;
        }
        let quota = self.quota_bytes();
        let fits = |snapshot: Snapshot| {
            let growth = written.saturating_sub(replaced_bytes(txn, &snapshot));
            let excess = (self.store.bytes() + growth).saturating_sub(quota);
            match change.priority(written, growth) {
                WritePriority::Ordinary => excess == 0,
                WritePriority::Small => excess <= MIN_RESERVE_BYTES.max(quota / 10),
                WritePriority::Essential => true,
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
    async fn ensure_default_quota_recorded(&self) -> Result<(), StoreError> {
        if self.configured.is_some() || self.store.snapshot().get(RECORDED_QUOTA_KEY).is_some() {
            return Ok(());
        }
        self.store.snapshot_latest().await?;
        self.record_default_quota(self.quota_bytes()).await
    }

    async fn record_default_quota(&self, quota: u64) -> Result<(), StoreError> {
        let draft = Draft { bytes: quota.to_string().into(), revision_at: None, encrypted: false };
        let txn = Txn::default().when(Compare::Absent(RECORDED_QUOTA_KEY.into()));
        match self.store.commit(txn.write(Write::Put(RECORDED_QUOTA_KEY.into(), draft))).await {
            Ok(_) | Err(StoreError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl ObjectChange<'_> {
    fn priority(&self, written: u64, growth: u64) -> WritePriority {
        let kind = (self.resource.group, self.resource.plural);
        let is_lease = kind == ("coordination.k8s.io", "leases") && written <= SMALL_WRITE_BYTES;
        let is_node = node::node_name(self.user).is_some();
        let (is_essential, is_small) = match self.old {
            // Controllers create on behalf of users, so they get no more room than those.
            None => (
                self.user.is_loopback() || (is_node && (is_lease || kind == ("", "nodes"))),
                is_lease
                    || (is_node && kind == ("certificates.k8s.io", "certificatesigningrequests")),
            ),
            Some(old) => (
                (is_system_user(self.user) && !(is_node && self.resource.plural == "events"))
                    || is_lease
                    || (growth <= SMALL_WRITE_BYTES && self.advances_deletion(old)),
                growth <= SMALL_WRITE_BYTES,
            ),
        };
        match (is_essential || growth == 0, is_small) {
            (true, _) => WritePriority::Essential,
            (false, true) => WritePriority::Small,
            (false, false) => WritePriority::Ordinary,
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
fn written_bytes(txn: &Txn) -> u64 {
    let bytes = |write: &Write| match write {
        Write::Put(key, draft) => (key.len() + draft.bytes.len()) as u64,
        Write::Delete(_) => 0,
    };
    txn.writes.iter().map(bytes).sum()
}

/// Bytes that a transaction replaces or deletes, counted in the same way.
fn replaced_bytes(txn: &Txn, snapshot: &Snapshot) -> u64 {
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

    fn put_10_kb(name: usize) -> Txn {
        let draft = Draft { bytes: vec![0; 9_997].into(), revision_at: None, encrypted: false };
        Txn::default().write(Write::Put(format!("{name:03}").into(), draft))
    }

    #[tokio::test]
    async fn the_default_gives_a_large_store_room_once() {
        let user = &UserInfo::new("ada", []);
        let resource = skiff_api::catalogue::find("", "v1", "configmaps").unwrap();
        for (existing_objects, expected) in
            [(0, 100_000), (6, 100_000), (9, 135_000), (20, 300_000)]
        {
            let store = Store::memory().await.unwrap();
            // Each write meets a master that has just started.
            let quota = || StoreQuota {
                store: store.clone(),
                configured: None,
                default: 100_000,
                memory_bytes: None,
            };
            for name in 0..40 {
                let change =
                    ObjectChange { user, resource, subresource: "", old: None, new: &Value::Null };
                if name < existing_objects || quota().admit(change, &put_10_kb(name)).await.is_ok()
                {
                    store.commit(put_10_kb(name)).await.unwrap();
                }
            }
            assert_eq!(quota().quota_bytes(), expected);
            assert!((expected - 10_000..=expected).contains(&store.bytes()), "{existing_objects}");
        }
    }

    #[tokio::test]
    async fn only_a_new_cluster_follows_its_machines_memory() {
        let cases = [(true, 1, 128), (true, 0, 64), (true, 64, 2048), (false, 1, 2048)];
        for (is_new, memory_gib, quota_mib) in cases {
            let store = Store::memory().await.unwrap();
            if !is_new {
                let key = crate::stored::object_keys::object("", "namespaces", "", "kube-system");
                let bytes = r#"{"metadata": {"uid": "1"}}"#.into();
                let draft = Draft { bytes, revision_at: None, encrypted: false };
                store.commit(Txn::default().write(Write::Put(key.into(), draft))).await.unwrap();
            }
            let limits = Limits { memory_bytes: Some(memory_gib << 30), ..Limits::default() };
            StoreQuota::new(store.clone(), limits).fit_default_to_memory().await.unwrap();
            let of_another_master = StoreQuota::new(store, Limits::default());
            assert_eq!(of_another_master.quota_bytes(), quota_mib << 20, "{memory_gib} GiB");
        }
    }
}
