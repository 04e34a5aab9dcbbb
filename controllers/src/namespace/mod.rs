//! Namespace controller, which deletes the content of a terminating namespace and then removes the
//! namespace's finalizer.
//!
//! The controller reads Namespaces, and finds all namespaced kinds through API discovery. It
//! deletes the objects of these kinds. Apart from that, it writes only the namespace's
//! `status.conditions` and `spec.finalizers`.
//!
//! Pods are deleted first, and all other objects only after the pods are gone. A terminating pod
//! therefore keeps its ConfigMaps, Secrets and NetworkPolicies. Every pass starts again from the
//! objects that exist. If finalizers keep some objects, the pass is retried with back-off. In
//! addition, each deletion of an object queues a pass at once.
//!
//! A namespace is kept while it has objects of a served kind in the cluster's own store. If an
//! aggregated API server does not respond, the controller waits only for a limited time. Kubernetes
//! instead waits until someone deletes the APIService.

mod defaults;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition, NamespaceStatus};
use kube::api::{DeleteParams, DynamicObject, ListParams, PostParams};
use kube::core::PartialObjectMeta;
use kube::discovery::ApiResource;
use kube::{Api, Client};
use skiff_api::conditions;
use tracing::warn;

pub(crate) use self::defaults::NamespaceDefaultsController;
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::countdown::DeletionCountdowns;
use crate::framework::discovery::{ServedResource, discover_resources};
use crate::framework::error::{ApiErrorContext, Error, chain, ignore_not_found};
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// The finalizer in a namespace's `spec` that keeps the namespace until its content is deleted.
const FINALIZER: &str = "kubernetes";

/// Before a namespace is removed, all its objects must be deleted, including those of aggregated
/// API servers. If such a server does not respond, the controller waits this long for it, and then
/// removes the namespace anyway.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) struct NamespaceController {
    context: Context,
    countdowns: DeletionCountdowns<String>,
}

impl NamespaceController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches. The keys
    /// are namespace names.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<String>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.watches(&caches.namespaces, |_, new| {
            let deleting = new.filter(|namespace| meta::is_deleting(&namespace.metadata));
            deleting.map(|namespace| meta::name(&namespace.metadata).to_owned())
        });
        (Arc::new(Self { context: context.clone(), countdowns: DeletionCountdowns::new() }), queue)
    }

    /// Returns true if the namespace `name` is terminating and still waits for its objects to be
    /// deleted. Whenever an object in such a namespace is deleted, the controller must check the
    /// namespace again.
    pub(crate) fn is_terminating(namespaces: &Cache<Namespace>, name: &str) -> bool {
        namespaces.get(&Key::new("", name)).is_some_and(|namespace| awaits_cleanup(&namespace))
    }

    /// Deletes the objects in the namespace, and returns a description of the content that remains.
    async fn delete_objects_in_namespace(&self, namespace: &str) -> RemainingNamespaceContent {
        let client = &self.context.client;
        let mut remaining = RemainingNamespaceContent::default();
        let discovered = match discover_resources(client).await {
            Ok(discovered) => discovered,
            Err(err) => {
                remaining.discovery_failure = Some(chain(&err));
                return remaining;
            }
        };
        remaining.unavailable = discovered.unavailable_groups;
        let served = discovered.served.into_iter().filter(|served| served.namespaced);
        let (pods, others): (Vec<_>, Vec<_>) =
            served.partition(|served| served.has_group_and_plural("", "pods"));
        for served in &pods {
            remaining.delete_resource(client, namespace, served).await;
        }
        if !remaining.has_content() {
            for served in &others {
                remaining.delete_resource(client, namespace, served).await;
            }
        }
        remaining
    }

    /// Writes conditions to the status of a terminating namespace. They tell the user which objects
    /// still exist in the namespace, and which deletions have failed. Returns true if the
    /// conditions have changed.
    async fn write_conditions(
        &self,
        namespace: &Namespace,
        remaining: &RemainingNamespaceContent,
    ) -> Result<bool, Error> {
        let mut status = namespace.status.clone().unwrap_or_default();
        let conditions = plan_conditions(&status, remaining, meta::now());
        if status.conditions.as_ref() == Some(&conditions) {
            return Ok(false);
        }
        status.conditions = Some(conditions);
        let name = meta::name(&namespace.metadata);
        let update = Namespace { status: Some(status), ..namespace.clone() };
        let api = self.context.api::<Namespace>();
        let updated =
            ignore_not_found(api.replace_status(name, &PostParams::default(), &update).await);
        updated.map(|_| true).with_action_context(|| format!("update status of namespace {name}"))
    }

    /// Removes the finalizer `kubernetes`. If no other finalizer remains, the API server then
    /// deletes the namespace.
    async fn remove_finalizer(&self, namespace: &Namespace) -> Result<(), Error> {
        let name = meta::name(&namespace.metadata);
        let mut update = namespace.clone();
        if let Some(finalizers) = update.spec.as_mut().and_then(|spec| spec.finalizers.as_mut()) {
            finalizers.retain(|finalizer| finalizer != FINALIZER);
        }
        let api = self.context.api::<Namespace>();
        let finalized =
            api.replace_subresource("finalize", name, &PostParams::default(), &update).await;
        ignore_not_found(finalized)
            .map(drop)
            .with_action_context(|| format!("finalize namespace {name}"))
    }
}

impl Controller for NamespaceController {
    type Key = String;
    const NAME: &'static str = "namespace";

    async fn pass(&self, name: &String) -> Result<NextReconcile, Error> {
        // Read the namespace from the API server and not from the cache. The cache may still show
        // an earlier namespace of the same name, and the objects of the new namespace must not be
        // deleted.
        let api = self.context.api::<Namespace>();
        let live =
            api.get_opt(name).await.with_action_context(|| format!("get namespace {name}"))?;
        let Some(namespace) = live.filter(awaits_cleanup) else {
            self.countdowns.forget(name);
            return Ok(NextReconcile::OnChange);
        };
        let remaining = self.delete_objects_in_namespace(name).await;
        if remaining.has_content() {
            self.write_conditions(&namespace, &remaining).await?;
            return Err(Error::Unfinished(format!(
                "namespace {name} still has {}",
                remaining.describe_for_error()
            )));
        }
        if !remaining.unavailable.is_empty() {
            let uid = meta::uid(&namespace.metadata);
            if let Some(wait) =
                self.countdowns.advance_countdowns(name, uid, &[("discovery", DISCOVERY_TIMEOUT)])
            {
                self.write_conditions(&namespace, &remaining).await?;
                return Ok(NextReconcile::After(wait));
            }
            let groups = &remaining.unavailable;
            warn!(
                name,
                ?groups,
                "finalizing the namespace although aggregated API servers did not respond; they \
                 may keep objects of the deleted namespace"
            );
        }
        // If other finalizers will keep the namespace, update its conditions first. They must not
        // claim that content remains.
        let in_spec = namespace.spec.iter().flat_map(|spec| &spec.finalizers);
        let has_other_finalizers =
            in_spec.chain(&namespace.metadata.finalizers).flatten().count() > 1;
        if has_other_finalizers && self.write_conditions(&namespace, &remaining).await? {
            // The watch event of this write queues the next pass.
            return Ok(NextReconcile::OnChange);
        }
        self.remove_finalizer(&namespace).await?;
        self.countdowns.forget(name);
        Ok(NextReconcile::OnChange)
    }
}

fn awaits_cleanup(namespace: &Namespace) -> bool {
    let mut finalizers = namespace.spec.iter().flat_map(|spec| spec.finalizers.iter().flatten());
    meta::is_deleting(&namespace.metadata) && finalizers.any(|finalizer| finalizer == FINALIZER)
}

/// The content that remains in a namespace after an attempt to delete it, and the failures of that
/// attempt.
#[derive(Debug, Default, PartialEq)]
struct RemainingNamespaceContent {
    discovery_failure: Option<String>,
    /// The API groups whose aggregated API server does not respond.
    unavailable: Vec<String>,
    deletion_failures: Vec<String>,
    /// The number of remaining objects for each resource, such as `pods.`.
    resources: BTreeMap<String, usize>,
    /// For each finalizer, the number of remaining objects that have it.
    finalizers: BTreeMap<String, usize>,
}

impl RemainingNamespaceContent {
    /// Deletes all objects of one resource in the namespace, and records the remaining objects or
    /// the failure in `self`.
    async fn delete_resource(&mut self, client: &Client, namespace: &str, served: &ServedResource) {
        let resource = &served.resource;
        let Err(err) = self.delete_in_version(client, namespace, served, resource).await else {
            return;
        };
        // The deletion failed in the preferred API version, so try the other versions. A custom
        // resource may need a webhook that converts between versions, and the webhook's pods may
        // already be deleted. The version in which the objects are stored works without the
        // webhook.
        for other in &served.other_versions {
            if self.delete_in_version(client, namespace, served, other).await.is_ok() {
                return;
            }
        }
        self.deletion_failures.push(format!(
            "{}: {}",
            qualified_resource_name(resource),
            chain(&err)
        ));
    }

    async fn delete_in_version(
        &mut self,
        client: &Client,
        namespace: &str,
        served: &ServedResource,
        resource: &ApiResource,
    ) -> Result<(), kube::Error> {
        let api: Api<PartialObjectMeta<DynamicObject>> =
            Api::namespaced_with(client.clone(), namespace, resource);
        let list_params = ListParams::default();
        let is_empty = match api.list(&list_params).await {
            // An aggregated API server may announce the verb `list` without supporting it.
            Err(kube::Error::Api(status)) if status.code == 405 => true,
            listed => listed?.items.is_empty(),
        };
        if is_empty {
            return Ok(());
        }
        let dynamic: Api<DynamicObject> = Api::namespaced_with(client.clone(), namespace, resource);
        let params = DeleteParams::background();
        let deleted = served.deletes_collections
            && match dynamic.delete_collection(&params, &list_params).await {
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 405) => false,
                deleted => deleted.map(|_| true)?,
            };
        if !deleted {
            for object in api.list(&list_params).await?.items {
                ignore_not_found(dynamic.delete(meta::name(&object.metadata), &params).await)?;
            }
        }
        for object in api.list(&list_params).await?.items {
            *self.resources.entry(qualified_resource_name(resource)).or_default() += 1;
            for finalizer in object.metadata.finalizers.into_iter().flatten() {
                *self.finalizers.entry(finalizer).or_default() += 1;
            }
        }
        Ok(())
    }

    /// Returns true if objects remain, or may remain because of an error. Aggregated API servers
    /// that do not respond are not considered.
    fn has_content(&self) -> bool {
        self.discovery_failure.is_some()
            || !self.deletion_failures.is_empty()
            || !self.resources.is_empty()
    }

    fn describe_for_error(&self) -> String {
        if let Some(failure) = &self.discovery_failure {
            return format!("content that could not be discovered: {failure}");
        }
        if let Some(failure) = self.deletion_failures.first() {
            return format!("content that could not be deleted: {failure}");
        }
        self.describe_resources()
    }

    /// Returns a text that says how many objects of each resource remain in the namespace. The
    /// wording is the same as in Kubernetes: `deployments.apps has 2 resource instances`.
    fn describe_resources(&self) -> String {
        let counted = |(resource, count)| format!("{resource} has {count} resource instances");
        self.resources.iter().map(counted).collect::<Vec<_>>().join(", ")
    }

    /// Describes each remaining finalizer in Kubernetes' words, for example
    /// `example.com/hold in 1 resource instances`.
    fn describe_finalizers(&self) -> String {
        let counted = |(name, count)| format!("{name} in {count} resource instances");
        self.finalizers.iter().map(counted).collect::<Vec<_>>().join(", ")
    }
}

/// Returns `PLURAL.GROUP`, for example `deployments.apps`, or `pods.` for the core group. The
/// status conditions of a terminating namespace name resources in this form.
fn qualified_resource_name(resource: &ApiResource) -> String {
    format!("{}.{}", resource.plural, resource.group)
}

/// Returns the conditions that tell a user why the terminating namespace still exists.
fn plan_conditions(
    observed: &NamespaceStatus,
    content: &RemainingNamespaceContent,
    now: jiff::Timestamp,
) -> Vec<NamespaceCondition> {
    let unavailable = (!content.unavailable.is_empty()).then(|| {
        format!(
            "The API servers of these groups do not respond: {}",
            content.unavailable.join(", ")
        )
    });
    let refused = (!content.deletion_failures.is_empty()).then(|| {
        let count = content.deletion_failures.len();
        let failures = content.deletion_failures.join(", ");
        format!("Failed to delete all resource types, {count} remaining: {failures}")
    });
    let remaining = (!content.resources.is_empty())
        .then(|| format!("Some resources are remaining: {}", content.describe_resources()));
    let finalizers_remaining = (!content.finalizers.is_empty()).then(|| {
        format!(
            "Some content in the namespace has finalizers remaining: {}",
            content.describe_finalizers()
        )
    });
    // Each item describes one condition in this form:
    //
    // - the condition's type,
    // - if there is a problem: `(Some(message), reason)`,
    // - if there is no problem: `(reason, message)`.
    let desired = [
        (
            "NamespaceDeletionDiscoveryFailure",
            (content.discovery_failure.clone().or(unavailable), "DiscoveryFailed"),
            ("ResourcesDiscovered", "All resources successfully discovered"),
        ),
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            (None, "GroupVersionParsingFailed"),
            ("ParsedGroupVersions", "All legacy kube types successfully parsed"),
        ),
        (
            "NamespaceDeletionContentFailure",
            (refused, "ContentDeletionFailed"),
            ("ContentDeleted", "All content successfully deleted, may be waiting on finalization"),
        ),
        (
            "NamespaceContentRemaining",
            (remaining, "SomeResourcesRemain"),
            ("ContentRemoved", "All content successfully removed"),
        ),
        (
            "NamespaceFinalizersRemaining",
            (finalizers_remaining, "SomeFinalizersRemain"),
            ("ContentHasNoFinalizers", "All content-preserving finalizers finished"),
        ),
    ];
    let mut all_conditions = observed.conditions.clone().unwrap_or_default();
    for (type_, (problem, problem_reason), (ok_reason, ok_message)) in desired {
        let (status, reason, message) = match problem {
            Some(problem) => ("True", problem_reason, problem),
            None => ("False", ok_reason, ok_message.to_owned()),
        };
        let condition = NamespaceCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(meta::time(now)),
        };
        conditions::set(&mut all_conditions, condition);
    }
    all_conditions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_name_remaining_resources_and_finalizers() {
        let remaining = RemainingNamespaceContent {
            resources: [("pods.".to_owned(), 2)].into(),
            finalizers: [("example.com/hold".to_owned(), 1)].into(),
            ..RemainingNamespaceContent::default()
        };
        let at = |second| jiff::Timestamp::from_second(second).unwrap();
        let conditions = plan_conditions(&NamespaceStatus::default(), &remaining, at(5));
        let seen: Vec<(&str, &str, &str)> = conditions
            .iter()
            .filter(|condition| condition.status == "True")
            .map(|condition| {
                (
                    condition.type_.as_str(),
                    condition.reason.as_deref().unwrap(),
                    condition.message.as_deref().unwrap(),
                )
            })
            .collect();
        let expected = [
            (
                "NamespaceContentRemaining",
                "SomeResourcesRemain",
                "Some resources are remaining: pods. has 2 resource instances",
            ),
            (
                "NamespaceFinalizersRemaining",
                "SomeFinalizersRemain",
                "Some content in the namespace has finalizers remaining: example.com/hold in 1 \
                 resource instances",
            ),
        ];
        assert_eq!(seen, expected);
        let observed = NamespaceStatus { conditions: Some(conditions.clone()), phase: None };
        assert_eq!(
            plan_conditions(&observed, &remaining, at(9)),
            conditions,
            "nothing is written twice"
        );
    }
}
