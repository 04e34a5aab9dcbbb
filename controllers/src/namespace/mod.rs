//! Namespace controller: deletes the content of a namespace that is being deleted,
//! then removes its finalizer.
//!
//! Reads Namespaces and, through discovery, all kinds of namespaced objects. Deletes
//! these and writes the namespace's `status.conditions` and `spec.finalizers`,
//! nothing else.
//!
//! Pods are deleted first and the rest when they are gone, so that a terminating pod
//! keeps its ConfigMaps, Secrets and network policies. Every pass begins anew with
//! the existing objects. If finalizers hold some, the next pass follows with
//! back-off; the end of each object queues one at once.
//!
//! A namespace stays as long as the cluster's own store has objects of a served kind in
//! it. For an aggregated API server that does not answer it waits only for a while;
//! upstream waits until someone deletes the APIService.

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

pub(crate) use self::defaults::NamespaceDefaults;
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::countdown::Countdowns;
use crate::framework::discovery::{Served, discover};
use crate::framework::error::{Doing, Error, chain, ignore_not_found};
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};

/// The finalizer in `spec` that stands for the namespace's content.
const FINALIZER: &str = "kubernetes";

/// Time for which an otherwise empty namespace waits for an aggregated API server.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) struct Namespaces {
    context: Context,
    countdowns: Countdowns<String>,
}

impl Namespaces {
    /// The controller and the queue of namespace names that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<String>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.watches(&caches.namespaces, |_, new| {
            let deleting = new.filter(|namespace| meta::is_deleting(&namespace.metadata));
            deleting.map(|namespace| meta::name(&namespace.metadata).to_owned())
        });
        (Arc::new(Self { context: context.clone(), countdowns: Countdowns::new() }), queue)
    }

    /// Whether the deletion of an object in this namespace needs a pass.
    pub(crate) fn is_terminating(namespaces: &Cache<Namespace>, name: &str) -> bool {
        namespaces.get(&Key::new("", name)).is_some_and(|namespace| awaits_cleanup(&namespace))
    }

    /// Deletes the namespace's content and returns the rest.
    async fn delete_content(&self, namespace: &str) -> Left {
        let client = &self.context.client;
        let mut left = Left::default();
        let discovered = match discover(client).await {
            Ok(discovered) => discovered,
            Err(err) => {
                left.discovery_failure = Some(chain(&err));
                return left;
            }
        };
        left.unavailable = discovered.unavailable;
        let served = discovered.served.into_iter().filter(|served| served.namespaced);
        let (pods, others): (Vec<_>, Vec<_>) = served.partition(|served| served.is("", "pods"));
        for served in &pods {
            left.delete(client, namespace, served).await;
        }
        if !left.has_content() {
            for served in &others {
                left.delete(client, namespace, served).await;
            }
        }
        left
    }

    /// Returns whether they have changed.
    async fn write_conditions(&self, namespace: &Namespace, left: &Left) -> Result<bool, Error> {
        let mut status = namespace.status.clone().unwrap_or_default();
        let conditions = plan_conditions(&status, left, meta::now());
        if status.conditions.as_ref() == Some(&conditions) {
            return Ok(false);
        }
        status.conditions = Some(conditions);
        let name = meta::name(&namespace.metadata);
        let update = Namespace { status: Some(status), ..namespace.clone() };
        let api = self.context.api::<Namespace>();
        let updated =
            ignore_not_found(api.replace_status(name, &PostParams::default(), &update).await);
        updated.map(|_| true).doing(|| format!("update status of namespace {name}"))
    }

    /// Removes our finalizer, after which the server deletes the namespace.
    async fn finalize(&self, namespace: &Namespace) -> Result<(), Error> {
        let name = meta::name(&namespace.metadata);
        let mut update = namespace.clone();
        if let Some(finalizers) = update.spec.as_mut().and_then(|spec| spec.finalizers.as_mut()) {
            finalizers.retain(|finalizer| finalizer != FINALIZER);
        }
        let api = self.context.api::<Namespace>();
        let finalized =
            api.replace_subresource("finalize", name, &PostParams::default(), &update).await;
        ignore_not_found(finalized).map(drop).doing(|| format!("finalize namespace {name}"))
    }
}

impl Controller for Namespaces {
    type Key = String;
    const NAME: &'static str = "namespace";

    async fn pass(&self, name: &String) -> Result<Next, Error> {
        // The cache may still show an earlier namespace of this name.
        let api = self.context.api::<Namespace>();
        let live = api.get_opt(name).await.doing(|| format!("get namespace {name}"))?;
        let Some(namespace) = live.filter(awaits_cleanup) else {
            self.countdowns.forget(name);
            return Ok(Next::OnChange);
        };
        let left = self.delete_content(name).await;
        if left.has_content() {
            self.write_conditions(&namespace, &left).await?;
            return Err(Error::Unfinished(format!(
                "namespace {name} still has {}",
                left.summary()
            )));
        }
        if !left.unavailable.is_empty() {
            let uid = meta::uid(&namespace.metadata);
            if let Some(wait) = self.countdowns.step(name, uid, &[("discovery", DISCOVERY_TIMEOUT)])
            {
                self.write_conditions(&namespace, &left).await?;
                return Ok(Next::After(wait));
            }
            let groups = &left.unavailable;
            warn!(name, ?groups, "aggregated API servers may keep objects of a deleted namespace");
        }
        // If other finalizers keep the namespace, its conditions must not blame the content.
        let in_spec = namespace.spec.iter().flat_map(|spec| &spec.finalizers);
        let stays = in_spec.chain(&namespace.metadata.finalizers).flatten().count() > 1;
        if stays && self.write_conditions(&namespace, &left).await? {
            // The event of this write queues the next pass.
            return Ok(Next::OnChange);
        }
        self.finalize(&namespace).await?;
        self.countdowns.forget(name);
        Ok(Next::OnChange)
    }
}

fn awaits_cleanup(namespace: &Namespace) -> bool {
    let mut finalizers = namespace.spec.iter().flat_map(|spec| spec.finalizers.iter().flatten());
    meta::is_deleting(&namespace.metadata) && finalizers.any(|finalizer| finalizer == FINALIZER)
}

/// The rest of a namespace's content.
#[derive(Debug, Default, PartialEq)]
struct Left {
    discovery_failure: Option<String>,
    /// Groups whose aggregated API server does not answer.
    unavailable: Vec<String>,
    deletion_failures: Vec<String>,
    /// Number of remaining objects of each resource.
    resources: BTreeMap<String, usize>,
    /// Number of objects that each finalizer holds.
    finalizers: BTreeMap<String, usize>,
}

impl Left {
    /// Deletes all objects of one resource and counts the rest.
    async fn delete(&mut self, client: &Client, namespace: &str, served: &Served) {
        let resource = &served.resource;
        let Err(err) = self.try_delete(client, namespace, served, resource).await else { return };
        // The stored version needs no conversion webhook, whose pods may be gone already.
        for other in &served.other_versions {
            if self.try_delete(client, namespace, served, other).await.is_ok() {
                return;
            }
        }
        self.deletion_failures.push(format!("{}: {}", qualified(resource), chain(&err)));
    }

    async fn try_delete(
        &mut self,
        client: &Client,
        namespace: &str,
        served: &Served,
        resource: &ApiResource,
    ) -> Result<(), kube::Error> {
        let api: Api<PartialObjectMeta<DynamicObject>> =
            Api::namespaced_with(client.clone(), namespace, resource);
        let all = ListParams::default();
        let is_empty = match api.list(&all).await {
            // An aggregated API server may announce a verb that it lacks.
            Err(kube::Error::Api(status)) if status.code == 405 => true,
            listed => listed?.items.is_empty(),
        };
        if is_empty {
            return Ok(());
        }
        let dynamic: Api<DynamicObject> = Api::namespaced_with(client.clone(), namespace, resource);
        let params = DeleteParams::background();
        let deleted = served.deletes_collections
            && match dynamic.delete_collection(&params, &all).await {
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 405) => false,
                deleted => deleted.map(|_| true)?,
            };
        if !deleted {
            for object in api.list(&all).await?.items {
                ignore_not_found(dynamic.delete(meta::name(&object.metadata), &params).await)?;
            }
        }
        for object in api.list(&all).await?.items {
            *self.resources.entry(qualified(resource)).or_default() += 1;
            for finalizer in object.metadata.finalizers.into_iter().flatten() {
                *self.finalizers.entry(finalizer).or_default() += 1;
            }
        }
        Ok(())
    }

    /// Whether objects are left, or may be, in a server that answers.
    fn has_content(&self) -> bool {
        self.discovery_failure.is_some()
            || !self.deletion_failures.is_empty()
            || !self.resources.is_empty()
    }

    fn summary(&self) -> String {
        if let Some(failure) = &self.discovery_failure {
            return format!("content that could not be discovered: {failure}");
        }
        if let Some(failure) = self.deletion_failures.first() {
            return format!("content that could not be deleted: {failure}");
        }
        self.remaining()
    }

    /// `pods. has 2 resource instances`, for each resource.
    fn remaining(&self) -> String {
        let counted = |(resource, count)| format!("{resource} has {count} resource instances");
        self.resources.iter().map(counted).collect::<Vec<_>>().join(", ")
    }

    /// `example.com/hold in 1 resource instances`, for each finalizer.
    fn held(&self) -> String {
        let counted = |(name, count)| format!("{name} in {count} resource instances");
        self.finalizers.iter().map(counted).collect::<Vec<_>>().join(", ")
    }
}

/// Name of a resource in the conditions: `pods.`, `deployments.apps`.
fn qualified(resource: &ApiResource) -> String {
    format!("{}.{}", resource.plural, resource.group)
}

/// The conditions that show a user why the namespace still exists.
fn plan_conditions(
    known: &NamespaceStatus,
    left: &Left,
    now: jiff::Timestamp,
) -> Vec<NamespaceCondition> {
    let unavailable = (!left.unavailable.is_empty()).then(|| {
        format!("The API servers of these groups do not answer: {}", left.unavailable.join(", "))
    });
    let refused = (!left.deletion_failures.is_empty()).then(|| {
        let count = left.deletion_failures.len();
        let failures = left.deletion_failures.join(", ");
        format!("Failed to delete all resource types, {count} remaining: {failures}")
    });
    let remaining = (!left.resources.is_empty())
        .then(|| format!("Some resources are remaining: {}", left.remaining()));
    let held = (!left.finalizers.is_empty()).then(|| {
        format!("Some content in the namespace has finalizers remaining: {}", left.held())
    });
    // Type; problem, if there is one, and its reason; reason and message without a
    // problem.
    let desired = [
        (
            "NamespaceDeletionDiscoveryFailure",
            (left.discovery_failure.clone().or(unavailable), "DiscoveryFailed"),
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
            (held, "SomeFinalizersRemain"),
            ("ContentHasNoFinalizers", "All content-preserving finalizers finished"),
        ),
    ];
    let mut all = known.conditions.clone().unwrap_or_default();
    for (type_, (problem, why), (fine, all_is_well)) in desired {
        let (status, reason, message) = match problem {
            Some(problem) => ("True", why, problem),
            None => ("False", fine, all_is_well.to_owned()),
        };
        let condition = NamespaceCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(meta::time(now)),
        };
        conditions::set(&mut all, condition);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_name_remaining_resources_and_finalizers() {
        let left = Left {
            resources: [("pods.".to_owned(), 2)].into(),
            finalizers: [("example.com/hold".to_owned(), 1)].into(),
            ..Left::default()
        };
        let at = |second| jiff::Timestamp::from_second(second).unwrap();
        let conditions = plan_conditions(&NamespaceStatus::default(), &left, at(5));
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
                "Some content in the namespace has finalizers remaining: example.com/hold in 1 resource instances",
            ),
        ];
        assert_eq!(seen, expected);
        let known = NamespaceStatus { conditions: Some(conditions.clone()), phase: None };
        assert_eq!(plan_conditions(&known, &left, at(9)), conditions, "nothing is written twice");
    }
}
