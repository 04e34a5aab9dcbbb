//! ResourceQuota controller, which recounts the resources that the objects of a namespace use.
//!
//! The controller reads ResourceQuotas and the kinds that they count, and writes only the quotas'
//! `status`. Admission increases `status.used` in the same transaction that creates an object. This
//! controller subtracts deleted objects and terminated pods, and does the first count for a new
//! quota.
//!
//! A count from the caches could miss an object that admission has already added. A second object
//! could then use the same share of the quota. A pass therefore reads from the API server, first
//! the quota and then the objects. It writes only if the quota has not changed since that read. An
//! object that was created before the first read appears in the lists. An object that was created
//! later has changed the quota.
//!
//! A pass counts a kind only if one of its objects was deleted or changed. All kinds are counted
//! after a change of the quota's spec, and every five minutes. A pass runs at most once per second.
//! It reads the lists page by page and keeps only the sums.
//!
//! As in Kubernetes, a change of the status alone queues no pass. If another client overwrites the
//! status, the next count of all kinds repairs it.

mod changes;

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, ResourceQuota, ResourceRequirements, Service};
use kube::Api;
use kube::api::{DynamicObject, ListParams};
use kube::core::{ApiResource, GroupVersionKind};
use serde_json::{Value, json};
use skiff_api::catalogue;
use skiff_api::quota::{self, Usage};
use tokio::sync::OnceCell;

use self::changes::{KindsToCount, QuotaChangeTracker};
use crate::framework::context::Context;
use crate::framework::discovery::{DiscoveredResources, discover_resources};
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found};
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// The number of objects that are requested in each page of a list.
const PAGE_SIZE: u32 = 500;

/// A callback that is called for every deleted object. Its arguments are the object's API group,
/// the plural name of its resource, and its namespace.
pub(crate) type DeletionCallback = Arc<dyn Fn(&str, &str, &str) + Send + Sync>;

pub(crate) struct ResourceQuotaController {
    context: Context,
    changes: QuotaChangeTracker,
}

impl ResourceQuotaController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        let changes = QuotaChangeTracker::new(caches.resource_quotas.clone());
        let tracker = changes.clone();
        queue.watches(&caches.resource_quotas, move |old, new| {
            tracker.record_quota_change(old.map(Arc::as_ref), new.map(Arc::as_ref))
        });
        let tracker = changes.clone();
        queue.watches(&caches.pods, move |old, new| match (old, new) {
            (Some(old), Some(new)) if quota_usage_may_have_changed(old, new) => {
                tracker.record_object_change("", "pods", meta::namespace(&new.metadata))
            }
            _ => Vec::new(),
        });
        let tracker = changes.clone();
        queue.watches(&caches.services, move |old, new| match (old, new) {
            (Some(old), Some(new))
                if service_type_and_port_count(old) != service_type_and_port_count(new) =>
            {
                tracker.record_object_change("", "services", meta::namespace(&new.metadata))
            }
            _ => Vec::new(),
        });
        let tracker = changes.clone();
        queue.watches(&caches.claims, move |old, new| match (old, new) {
            (Some(old), Some(new)) if old.spec != new.spec || old.status != new.status => tracker
                .record_object_change("", "persistentvolumeclaims", meta::namespace(&new.metadata)),
            _ => Vec::new(),
        });
        (Arc::new(Self { context: context.clone(), changes }), queue)
    }

    /// Returns a callback for deleted objects, which queues the quotas that count the object's
    /// kind.
    pub(crate) fn deletion_callback(&self, queue: &Queue<Key>) -> DeletionCallback {
        let queue = queue.clone();
        let changes = self.changes.clone();
        Arc::new(move |group, plural, namespace| {
            changes
                .record_object_change(group, plural, namespace)
                .into_iter()
                .for_each(|key| queue.add(key));
        })
    }

    /// Returns the API resource that currently serves a kind, or `None` if the kind is not served
    /// as a namespaced resource.
    ///
    /// Built-in kinds are known in advance. For other kinds, the API server's discovery endpoints
    /// must be asked. The response is stored in `discovered`, so that further calls can reuse it.
    async fn resolve_api_resource(
        &self,
        (group, plural): &quota::Kind,
        discovered: &OnceCell<DiscoveredResources>,
    ) -> Result<Option<ApiResource>, Error> {
        let mut built_in =
            catalogue::all().filter(|kind| kind.legacy.is_none() && kind.is_stored());
        if let Some(kind) = built_in.find(|kind| kind.group == group && kind.plural == plural) {
            let name = GroupVersionKind::gvk(group, kind.version, kind.kind);
            return Ok(kind.namespaced.then(|| ApiResource::from_gvk_with_plural(&name, plural)));
        }
        let discovered =
            discovered.get_or_try_init(|| discover_resources(&self.context.client)).await;
        let served = &discovered
            .with_action_context(|| "discover the kinds that quotas count".to_owned())?
            .served;
        let found =
            served.iter().find(|kind| kind.namespaced && kind.has_group_and_plural(group, plural));
        Ok(found.map(|kind| kind.resource.clone()))
    }

    /// Lists the objects of one kind in the namespace, and returns their total usage. `hard`
    /// contains the quota's limits that apply to this kind.
    async fn count_usage_of_kind(
        &self,
        namespace: &str,
        spec: &Value,
        hard: &Usage,
        kind: &quota::Kind,
        discovered: &OnceCell<DiscoveredResources>,
        now: Timestamp,
    ) -> Result<Usage, Error> {
        let Some(resource) = self.resolve_api_resource(kind, discovered).await? else {
            return Ok(Usage::new());
        };
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.context.client.clone(), namespace, &resource);
        let doing = || format!("list {} in {namespace}", resource.plural);
        let mut used = Usage::new();
        let mut page = ListParams::default().limit(PAGE_SIZE);
        loop {
            let (objects, next): (Vec<Value>, _) = if quota::reads_content(&kind.0, &kind.1) {
                let list = api.list(&page).await.with_action_context(doing)?;
                let values: Result<_, _> = list.items.iter().map(serde_json::to_value).collect();
                let unreadable =
                    |err| Error::Invalid(format!("cannot read {}: {err}", resource.plural));
                (values.map_err(unreadable)?, list.metadata.continue_)
            } else {
                let list = api.list_metadata(&page).await.with_action_context(doing)?;
                (vec![json!({}); list.items.len()], list.metadata.continue_)
            };
            quota::add(&mut used, quota::total(hard, spec, (&kind.0, &kind.1), &objects, now));
            match next.filter(|token| !token.is_empty()) {
                Some(token) => page = page.continue_token(&token),
                None => return Ok(used),
            }
        }
    }

    /// Recounts the usage of the kinds in `due`, and writes the quota's status if it has changed.
    async fn recount_and_write_status(
        &self,
        key: &Key,
        due: &KindsToCount,
    ) -> Result<NextReconcile, Error> {
        let api: Api<ResourceQuota> = Api::namespaced(self.context.client.clone(), &key.namespace);
        let quota = ignore_not_found(api.get(&key.name).await)
            .with_action_context(|| format!("get resource quota {key}"))?;
        let Some(mut quota) = quota else {
            self.changes.forget_quota(key);
            return Ok(NextReconcile::OnChange);
        };
        let unreadable = |err| Error::Invalid(format!("cannot read resource quota {key}: {err}"));
        let spec = serde_json::to_value(&quota.spec).map_err(unreadable)?;
        let hard = quota::parse(&spec["hard"]);
        let now = meta::now();
        let observed = serde_json::to_value(&quota.status).map_err(unreadable)?;
        // Check whether the quota's limits have changed. If so, the usage of all kinds must be
        // recomputed, and not only that of the kinds in `due`. `due` is based on the cache, which
        // may not show the new limits yet.
        let has_new_limits = quota::parse(&observed["hard"]) != hard;
        let mut used = quota::parse(&observed["used"]);
        used.retain(|name, _| hard.contains_key(name) && quota::kind_of(name).is_some());
        let mut outcome = Ok(());
        let discovered = OnceCell::new();
        for kind in quota::kinds(&hard).iter().filter(|kind| has_new_limits || due.includes(kind)) {
            let kind_limits = quota::relevant(&hard, &kind.0, &kind.1);
            match self
                .count_usage_of_kind(&key.namespace, &spec, &kind_limits, kind, &discovered, now)
                .await
            {
                Ok(counted) => {
                    used.retain(|name, _| !kind_limits.contains_key(name));
                    used.extend(counted);
                }
                // If a kind cannot be listed, keep its previous usage and continue with the other
                // kinds.
                Err(err) => outcome = Err(err),
            }
        }
        if !is_status_up_to_date(&observed, &hard, &used) {
            let status = json!({ "hard": spec["hard"], "used": quota::render(&used) });
            quota.status = skiff_codec::decode(&status).map_err(unreadable)?;
            self.context.write_status("resource quota", key, &quota).await?;
        }
        outcome.map(|()| NextReconcile::After(self.changes.time_until_full_recount(key)))
    }
}

impl Controller for ResourceQuotaController {
    type Key = Key;
    const NAME: &'static str = "resource-quota";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        match self.changes.take_kinds_to_count(key) {
            Ok(due) => self
                .recount_and_write_status(key, &due)
                .await
                .inspect_err(|_| self.changes.add_kinds_to_count(key, due)),
            Err(delay) => Ok(NextReconcile::After(delay)),
        }
    }
}

/// Returns true if the status already contains these quantities. The notation may differ, as in
/// `1Gi` and `1024Mi`.
fn is_status_up_to_date(status: &Value, hard: &Usage, used: &Usage) -> bool {
    quota::parse(&status["hard"]) == *hard && quota::parse(&status["used"]) == *used
}

/// Returns true if the pod's quota usage may have changed. That is the case if the pod has
/// terminated, was resized, or has moved to the quota scope `Terminating`.
fn quota_usage_may_have_changed(old: &Pod, new: &Pod) -> bool {
    fn actual_resources(pod: &Pod) -> impl Iterator<Item = &ResourceRequirements> {
        let main = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        main.chain(pods::sidecar_statuses(pod)).filter_map(|status| status.resources.as_ref())
    }
    pods::is_terminal(old) != pods::is_terminal(new)
        || old.metadata.generation != new.metadata.generation
        || actual_resources(old).zip(actual_resources(new)).any(|(old, new)| old != new)
}

/// Returns the fields of a Service that quotas count: its type and its number of ports.
fn service_type_and_port_count(service: &Service) -> Option<(Option<&str>, usize)> {
    let spec = service.spec.as_ref()?;
    Some((spec.type_.as_deref(), spec.ports.as_ref().map_or(0, Vec::len)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn deletions_queue_the_quotas_that_count_the_kind_and_outlast_a_failure() {
        let context = testing::context(testing::fake_server([500]).0);
        let (controller, queue) = ResourceQuotaController::new(&context);
        let mut quota = ResourceQuota { metadata: testing::meta("q"), ..ResourceQuota::default() };
        quota.spec = serde_json::from_value(json!({ "hard": { "requests.cpu": "1" } })).unwrap();
        context.caches.resource_quotas.apply(quota);
        let key = queue.next().await;
        assert_eq!(controller.changes.take_kinds_to_count(&key), Ok(KindsToCount::All));
        queue.finish_reconcile(&key);
        let deleted = controller.deletion_callback(&queue);
        let queued = async || tokio::time::timeout(Duration::ZERO, queue.next()).await.is_ok();
        deleted("", "configmaps", "default");
        deleted("apps", "pods", "default");
        assert!(!queued().await);
        deleted("", "pods", "default");
        assert!(queued().await);

        let second = Duration::from_secs(1);
        assert_eq!(controller.pass(&key).await.unwrap(), NextReconcile::After(second));
        tokio::time::advance(second).await;
        let failure = controller.pass(&key).await.unwrap_err();
        assert_eq!(failure.to_string(), format!("get resource quota {key}"));
        tokio::time::advance(second).await;
        let pods = KindsToCount::Only([(String::new(), "pods".to_owned())].into());
        assert_eq!(controller.changes.take_kinds_to_count(&key), Ok(pods));
    }

    #[test]
    fn a_status_is_written_only_when_its_values_change() {
        let hard = quota::parse(&json!({ "pods": "2", "memory": "1Gi" }));
        let used = quota::parse(&json!({ "pods": "1", "memory": "512Mi" }));
        let status = |hard: Value, used: Value| json!({ "hard": hard, "used": used });
        let same = status(
            json!({ "pods": "2", "memory": "1024Mi" }),
            json!({ "pods": "1", "memory": "0.5Gi" }),
        );
        assert!(is_status_up_to_date(&same, &hard, &used));
        let cases = [
            ("nothing yet", Value::Null),
            ("another limit", status(json!({ "pods": "2" }), same["used"].clone())),
            ("another use", status(same["hard"].clone(), json!({ "pods": "1", "memory": "0" }))),
            ("too little", status(same["hard"].clone(), json!({ "pods": "1" }))),
        ];
        for (name, status) in cases {
            assert!(!is_status_up_to_date(&status, &hard, &used), "{name}");
        }
    }
}
