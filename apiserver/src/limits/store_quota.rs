//! Enforces a quota on the total size of the store. The size is the number of bytes in live keys
//! and values, which every master keeps in memory.
//!
//! The master that receives a write checks the quota before it proposes the write to Raft. The Raft
//! log and the state machine know nothing about the quota, so all members agree even if their flags
//! or releases differ. Concurrent writes can exceed the quota by their own size. There is no alarm
//! to clear: writes succeed again as soon as there is room.
//!
//! Deletions are never checked against the quota. [`WritePriority`] lists the other writes that a
//! full store accepts.

use std::sync::Arc;

use http::StatusCode;
use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_api::meta;
use skiff_store::{Compare, Draft, Entry, Snapshot, Store, StoreError, Txn, Write};

use crate::authz::node;
use crate::config::Limits;
use crate::error::ApiError;
use crate::limits::in_flight::is_system_user;
use crate::masters::cluster_id::Stamp;
use crate::pki::revocation::storage::is_revocation_secret;
use crate::request::user::{MASTERS, UserInfo};

/// The quota in bytes if `--store-quota` is not set. etcd has the same default.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// The lower bound for the default quota of a new cluster on a machine with little memory.
const MIN_DEFAULT_QUOTA_BYTES: u64 = 64 << 20;
/// The default quota of a new cluster is limited to its first master's memory divided by this
/// number. Each stored byte needs several bytes of memory, because the controllers' caches, the
/// watch history and lists contain copies.
const MEMORY_TO_QUOTA_RATIO: u64 = 8;

/// This store key contains the store's size limit for masters without `--store-quota`. The key is
/// written when the store reaches half of the default limit. It is also written when a new
/// cluster's first master has little memory. It cannot collide with an object's key, because no API
/// group begins with `~`.
const RECORDED_QUOTA_KEY: &str = "/~store/quota";

/// An update that grows the store by at most this many bytes counts as small. A small update is
/// still accepted when the store is slightly over its size limit. A Lease of at most this size also
/// gets such special treatment.
const SMALL_WRITE_BYTES: u64 = 2 << 10;

/// Small writes are accepted even if the store is slightly over its size limit (its quota). The
/// allowed excess is a tenth of that limit, but at least this many bytes.
const MIN_RESERVE_BYTES: u64 = 1 << 20;

pub(crate) struct StoreQuota {
    store: Store,
    /// The value of `--store-quota`, if the flag is set.
    configured: Option<u64>,
    default: u64,
    memory_bytes: Option<u64>,
}

/// The creation or update of an object, which must be checked against the store's quota.
pub(crate) struct ObjectChange<'a> {
    pub(crate) user: &'a UserInfo,
    pub(crate) resource: &'a Resource,
    pub(crate) subresource: &'a str,
    pub(crate) old: Option<&'a Value>,
    pub(crate) new: &'a Value,
}

/// The priority of a write, which decides how far the write may fill the store.
enum WritePriority {
    /// The write may fill the store up to its quota.
    Ordinary,
    /// The write may exceed the store's size limit by a small margin. This is for small changes,
    /// such as scaling down or an operator's status update.
    Small,
    /// The write is accepted even if the store is full. The cluster needs such writes to keep
    /// running, or to finish deletions that make room in the store.
    Essential,
}

impl StoreQuota {
    pub(crate) fn new(store: Store, limits: Limits) -> Self {
        let Limits { store_bytes: configured, memory_bytes, .. } = limits;
        Self { store, configured, default: DEFAULT_QUOTA_BYTES, memory_bytes }
    }

    /// Returns the store's quota in bytes. A store may have grown large without a quota. Its quota
    /// is then one and a half times its size, so that it has room to grow.
    pub(crate) fn quota_bytes(&self) -> u64 {
        let default_quota = || self.default.max(self.store.bytes() / 2 * 3);
        self.configured.or_else(|| self.recorded_default_quota()).unwrap_or_else(default_quota)
    }

    /// Returns the size limit in bytes that a master has saved in the store, if any. The limit
    /// applies to masters without `--store-quota`.
    pub(crate) fn recorded_default_quota(&self) -> Option<u64> {
        serde_json::from_slice(&self.store.snapshot().get(RECORDED_QUOTA_KEY)?.value).ok()
    }

    /// Records a lower default quota if the cluster is new and this machine has little memory.
    pub(crate) async fn fit_default_quota_to_memory(&self) -> Result<(), StoreError> {
        let Some(memory_bytes) = self.memory_bytes else { return Ok(()) };
        let fitting = MIN_DEFAULT_QUOTA_BYTES.max(memory_bytes / MEMORY_TO_QUOTA_RATIO);
        if fitting >= self.default || self.configured.is_some() {
            return Ok(());
        }
        self.store.snapshot_latest().await?;
        if Stamp::of(&self.store).is_some() {
            return Ok(());
        }
        self.save_default_quota_in_store(fitting).await
    }

    /// Checks that the store has room for `txn`, the transaction that writes `change`. Fails with
    /// status 507 if it has not.
    pub(crate) async fn admit(&self, change: ObjectChange<'_>, txn: &Txn) -> Result<(), ApiError> {
        let written = bytes_written_by_transaction(txn);
        let total = self.store.bytes() + written;
        if total <= self.configured.unwrap_or(MIN_DEFAULT_QUOTA_BYTES.min(self.default / 2)) {
            return Ok(());
        }
        if total > self.default / 2 {
            // This rarely needed future is boxed, so that it does not enlarge the future of every
            // write.
            Box::pin(self.ensure_default_quota_saved_in_store()).await?;
        }
        let quota = self.quota_bytes();
        let fits = |snapshot: Snapshot| {
            let growth = written.saturating_sub(bytes_replaced_by_transaction(txn, &snapshot));
            let excess = (self.store.bytes() + growth).saturating_sub(quota);
            match change.priority(written, growth) {
                WritePriority::Ordinary => excess == 0,
                WritePriority::Small => excess <= MIN_RESERVE_BYTES.max(quota / 10),
                WritePriority::Essential => true,
            }
        };
        // If the write would exceed the store's quota, check again with the newest state of the
        // store. Another master may have just deleted objects.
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

    /// Saves the current default quota in the store, unless it is already saved or `--store-quota`
    /// is set.
    ///
    /// Until it is saved, the default quota is at least one and a half times the store's size, so
    /// it would keep growing with the store. This method is first called when the store reaches
    /// half of the normal default. So it usually saves the normal default.
    async fn ensure_default_quota_saved_in_store(&self) -> Result<(), StoreError> {
        if self.configured.is_some() || self.store.snapshot().get(RECORDED_QUOTA_KEY).is_some() {
            return Ok(());
        }
        self.store.snapshot_latest().await?;
        self.save_default_quota_in_store(self.quota_bytes()).await
    }

    /// Records `quota` as the default quota, unless another master has already recorded one.
    async fn save_default_quota_in_store(&self, quota: u64) -> Result<(), StoreError> {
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
            // Decide whether a new object may be created even in a full store. Controllers are
            // treated like ordinary users here, because they create objects on behalf of users.
            None => (
                self.user.is_loopback()
                    || (kind == ("", "secrets") && self.is_revocation())
                    || (is_node && (is_lease || kind == ("", "nodes"))),
                is_lease
                    || (is_node && kind == ("certificates.k8s.io", "certificatesigningrequests")),
            ),
            Some(old) => (
                (is_system_user(self.user) && !(is_node && self.resource.plural == "events"))
                    || is_lease
                    || (growth <= SMALL_WRITE_BYTES && self.helps_to_finish_deletion(old)),
                growth <= SMALL_WRITE_BYTES,
            ),
        };
        match (is_essential || growth == 0, is_small) {
            (true, _) => WritePriority::Essential,
            (false, true) => WritePriority::Small,
            (false, false) => WritePriority::Ordinary,
        }
    }

    fn is_revocation(&self) -> bool {
        is_revocation_secret(meta::namespace(self.new), meta::name(self.new))
            && self.user.in_group(MASTERS)
    }

    /// Returns whether this update helps to complete a deletion. Such an update must be accepted
    /// even though it can grow the object, for example by a condition or a field manager.
    fn helps_to_finish_deletion(&self, old: &Value) -> bool {
        let finalizers =
            |object: &Value| object["metadata"]["finalizers"].as_array().map_or(0, Vec::len);
        let is_terminating = !old["metadata"]["deletionTimestamp"].is_null();
        // An eviction must record its pod in the status of the PodDisruptionBudget.
        let is_budget =
            (self.resource.group, self.resource.plural) == ("policy", "poddisruptionbudgets");
        self.subresource == "finalize"
            || (is_budget && self.subresource == "status")
            || (is_terminating
                && (self.subresource == "status" || finalizers(self.new) < finalizers(old)))
    }
}

/// Returns the number of bytes that a transaction writes, without the revision numbers that the
/// store inserts.
fn bytes_written_by_transaction(txn: &Txn) -> u64 {
    let bytes = |write: &Write| match write {
        Write::Put(key, draft) => (key.len() + draft.bytes.len()) as u64,
        Write::Delete(_) => 0,
    };
    txn.writes.iter().map(bytes).sum()
}

/// Returns the number of stored bytes that a transaction replaces or deletes, without the revision
/// numbers that the store inserted.
fn bytes_replaced_by_transaction(txn: &Txn, snapshot: &Snapshot) -> u64 {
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
            // Each write uses a new `StoreQuota`, as if the master had just started.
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
            StoreQuota::new(store.clone(), limits).fit_default_quota_to_memory().await.unwrap();
            let of_another_master = StoreQuota::new(store, Limits::default());
            assert_eq!(of_another_master.quota_bytes(), quota_mib << 20, "{memory_gib} GiB");
        }
    }
}
