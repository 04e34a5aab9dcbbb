//! ResourceQuota: limits the total resources that the objects of a namespace may use.
//!
//! This check is not a plug-in, but part of the commit. The transaction that writes an object also
//! adds the object's usage to `status.used` of each quota. The transaction succeeds only if the
//! quotas have not changed since the check. So two concurrent writes cannot both use the last free
//! part of a quota, even through different masters. Also, a failed write uses no quota. The quota
//! controller subtracts the usage of deleted objects.
//!
//! The current usage is read from the quota's status. The quota controller may lag behind, so the
//! usage is recounted from the objects in two cases: if the status is still missing, and before a
//! write is rejected.
//!
//! All quotas that one request updates get the same `resourceVersion`. If a watch is interrupted
//! between the events of these quotas, it misses the remaining events.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ResourceQuotaSpec, ResourceQuotaStatus};
use serde_json::{Value, json};
use skiff_api::catalogue;
use skiff_api::quota::{self, Usage};
use skiff_api::untyped::Place as _;
use skiff_store::{Compare, Entry, KeyRange, Snapshot, Write};
use tokio::sync::{Mutex, MutexGuard};

use crate::admission::typed::parse_amounts;
use crate::admission::{Attributes, Operation};
use crate::allocate::AllocationPlan;
use crate::authz::typed::{spec_of, status_of};
use crate::error::ApiError;
use crate::pki::revocation::storage::is_revocation_secret;
use crate::stored::object;
use crate::stored::object_keys;

/// The number of quota locks. Each namespace is hashed to one lock, so namespaces that share a lock
/// wait for each other.
const LOCK_COUNT: usize = 64;

/// Locks that make the creations in a namespace with quotas run one at a time. Without the locks,
/// concurrent creations would all update the same quota. All but one of their transactions would
/// then fail with a conflict.
pub(crate) struct QuotaLocks([Mutex<()>; LOCK_COUNT]);

impl Default for QuotaLocks {
    fn default() -> Self {
        Self([const { Mutex::const_new(()) }; LOCK_COUNT])
    }
}

impl QuotaLocks {
    /// Takes the lock of the request's namespace, if a quota applies to the request.
    pub(crate) async fn lock(
        &self,
        snapshot: &Snapshot,
        request: &Attributes<'_>,
    ) -> Option<MutexGuard<'_, ()>> {
        let namespace = &request.info.namespace;
        if request.dry_run
            || !can_increase_usage(request)
            || relevant_quota_entries(snapshot, request).is_empty()
        {
            return None;
        }
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(namespace);
        let lock = usize::try_from(hash % LOCK_COUNT as u64).unwrap_or_default();
        Some(self.0[lock].lock().await)
    }
}

/// Plans the updates of ResourceQuotas that must be committed together with the object `new`. Fails
/// if writing the object would exceed a quota.
pub(crate) fn plan_quota_updates(
    snapshot: &Snapshot,
    request: &Attributes<'_>,
    new: &Value,
) -> Result<AllocationPlan, ApiError> {
    let mut plan = AllocationPlan::default();
    if !can_increase_usage(request) && !changes_quota_scope(request, new)? {
        return Ok(plan);
    }
    let info = request.info;
    let group = info.api_group.as_str();
    let resource = info.resource.as_str();
    let now = Timestamp::now();
    for entry in relevant_quota_entries(snapshot, request) {
        let mut quota = object::decode_entry(&entry)?;
        let name = object::meta(&quota, "name").to_owned();
        let spec = spec_of(&quota);
        let all_limits = request.decode::<ResourceQuotaSpec>(spec)?.hard;
        let hard = quota::relevant(&parse_amounts(all_limits.as_ref()), group, resource);
        if hard.is_empty() || !quota::matches(spec, group, resource, new) {
            continue;
        }
        if resource == "pods"
            && group.is_empty()
            && let Some(why) = quota::unspecified(&hard, new)
        {
            return Err(request.forbidden(format!("failed quota: {name}: {why}")));
        }
        let old = request.old.filter(|old| quota::matches(spec, group, resource, old));
        let requested = usage_increase(&Attributes { old, ..*request }, new, &hard, now);
        if requested.is_empty() {
            continue;
        }
        let recount_usage = || -> Result<Usage, ApiError> {
            let prefix = object_keys::prefix(group, resource, &info.namespace);
            let mut objects = Vec::new();
            for entry in snapshot.range(&KeyRange::prefix(&prefix)) {
                objects.push(object::decode_entry(entry)?);
            }
            Ok(quota::total(&hard, spec, (group, resource), &objects, now))
        };
        let status: ResourceQuotaStatus = request.decode(status_of(&quota))?;
        let recorded = parse_amounts(status.used.as_ref());
        let mut used = recorded.clone();
        // The quota's `status.used` may be incomplete or outdated. So compute the namespace's usage
        // from its objects in two cases: a value is missing in `status.used`, or the request would
        // be rejected.
        if hard.keys().any(|key| !recorded.contains_key(key))
            || quota::exceeded(&name, &hard, &recorded, &requested).is_some()
        {
            used.extend(recount_usage()?);
        }
        if let Some(why) = quota::exceeded(&name, &hard, &used, &requested) {
            return Err(request.forbidden(why));
        }
        for (key, amount) in requested {
            *used.entry(key).or_default() += amount;
        }
        if status_of(&quota).is_null() {
            quota.put(&["status"], json!({ "hard": all_limits }));
        }
        quota.put(&["status", "used"], quota::render(&used));
        let kind = catalogue::find("", "v1", "resourcequotas").ok_or_else(|| {
            ApiError::internal("the catalogue has no entry for the resource resourcequotas")
        })?;
        plan.compares.push(Compare::Unchanged(entry.key.clone(), entry.modified));
        plan.writes.push(Write::Put(entry.key.clone(), object::encode_for_store(kind, &quota)?));
    }
    Ok(plan)
}

/// Whether a request can increase the usage of a quota. That is true if it creates a namespaced
/// object, updates a Service or a PersistentVolumeClaim, or resizes a pod.
fn can_increase_usage(request: &Attributes<'_>) -> bool {
    let info = request.info;
    // A thief must not be able to block a revocation with a quota on Secrets.
    let is_revocation = request.already_reviewed
        && request.is_for("", "secrets")
        && is_revocation_secret(&info.namespace, &info.name);
    if info.namespace.is_empty() || is_revocation {
        return false;
    }
    match request.operation {
        Operation::Create => info.subresource.is_empty() && info.resource != "namespaces",
        Operation::Update => {
            request.is_for("", "services")
                || request.is_for("", "persistentvolumeclaims")
                || request.is_for("", "pods/resize")
        }
        Operation::Delete | Operation::Connect => false,
    }
}

/// Whether an update moves a pod from the quota scope `NotTerminating` to the scope `Terminating`,
/// by setting `activeDeadlineSeconds`.
fn changes_quota_scope(request: &Attributes<'_>, new: &Value) -> Result<bool, ApiError> {
    let Some(old) = request.old.filter(|_| request.is_for("", "pods")) else { return Ok(false) };
    let old_deadline = request.pod_settings(old)?.active_deadline_seconds;
    let new_deadline = request.pod_settings(new)?.active_deadline_seconds;
    Ok(old_deadline.is_some() != new_deadline.is_some())
}

/// Returns how much more the new object uses than the old object, for each resource that `hard`
/// limits. Resources whose usage does not grow are left out.
fn usage_increase(request: &Attributes<'_>, new: &Value, hard: &Usage, now: Timestamp) -> Usage {
    let usage =
        |object: &Value| quota::usage(&request.info.api_group, &request.info.resource, object, now);
    let before = request.old.map(usage).unwrap_or_default();
    let mut increase = usage(new);
    increase.retain(|key, amount| {
        *amount -= before.get(key).copied().unwrap_or_default();
        hard.contains_key(key) && !amount.is_zero() && !amount.is_negative()
    });
    increase
}

/// Returns the store entries of the namespace's quotas that may count the request's kind. Other
/// quotas are left out. For example, the write of an Event thus does not wait for the lock of a
/// quota on pods.
fn relevant_quota_entries(snapshot: &Snapshot, request: &Attributes<'_>) -> Vec<Arc<Entry>> {
    let info = request.info;
    // Any quota may count pods, Services and claims. A quota can count another kind only if the
    // name of one of its limits contains the kind's plural name.
    let may_count = |quota: &&Arc<Entry>| {
        quota::reads_content(&info.api_group, &info.resource)
            || memchr::memmem::find(&quota.value, info.resource.as_bytes()).is_some()
    };
    let quotas = object_keys::range("", "resourcequotas", &info.namespace);
    snapshot.range(&quotas).filter(may_count).cloned().collect()
}
