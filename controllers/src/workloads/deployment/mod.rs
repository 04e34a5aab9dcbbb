//! The Deployment controller, which replaces an application's pods when the pod template changes.
//!
//! A ReplicaSet keeps a number of identical pods running, but it cannot update them. A Deployment
//! therefore has one ReplicaSet for each version of its pod template. The *new* ReplicaSet has the
//! current template, and all other ReplicaSets are *old*. A rollout scales the new ReplicaSet up
//! and the old ReplicaSets down.
//!
//! Each pass takes one step of the rollout, which the module `rollout` plans. The step creates or
//! resizes ReplicaSets, and the watch events for these ReplicaSets trigger the next pass. A pass
//! that resizes ReplicaSets does not write the Deployment's status, because that status would
//! describe a state that is about to change.
//!
//! A pass first waits until the caches show the writes of the last pass. Sizes that are computed
//! from a stale cache could add up to more pods than `maxSurge` allows.
//!
//! The controller reads Deployments and their ReplicaSets. For the strategy `Recreate`, it also
//! reads the pods of these ReplicaSets. It writes only ReplicaSets, the Deployment's `status`, and
//! the Deployment's annotation `deployment.kubernetes.io/revision`.

mod plan_status;
mod revision;
mod rollout;
mod spec;

#[cfg(test)]
mod fixtures;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;

use self::plan_status::{CreationOutcome, plan_status};
pub(crate) use self::revision::template_hash;
use self::revision::{OwnedReplicaSets, REVISION};
use self::rollout::{Resize, RolloutStep, plan_cleanup, plan_rollout};
use self::spec::replica_set_size;
pub(crate) use self::spec::{Rounding, resolve_int_or_percent};
use crate::framework::context::{Caches, Context};
use crate::framework::error::{
    ApiErrorContext, Error, chain, is_already_exists, is_namespace_terminating,
};
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use crate::workloads::claim::{apply_adoptions_and_releases, plan_adoptions_and_releases};
use skiff_api::reasons;
use skiff_api::shape::equal;

/// The component name in this controller's Events.
const COMPONENT: &str = "deployment-controller";

/// The controller that creates and resizes the ReplicaSets of each Deployment.
pub(crate) struct DeploymentController {
    context: Context,
    /// The controller's writes to ReplicaSets that the cache does not show yet.
    replica_set_expectations: Expectations<Key>,
    /// The controller's writes to Deployments that the cache does not show yet.
    deployment_expectations: Expectations<Key>,
}

impl Controller for DeploymentController {
    type Key = Key;
    const NAME: &'static str = "deployment";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        // Read the Deployment from the cache. But first note which revision each cache has reached.
        // All objects that are read afterwards are then at least as new as these revisions.
        let caches = &self.context.caches;
        let deployment_cache_revision = caches.deployments.revision();
        let replica_set_cache_revision = caches.replica_sets.revision();
        let Some(deployment) = caches.deployments.get(key) else {
            self.replica_set_expectations.forget(key);
            self.deployment_expectations.forget(key);
            return Ok(NextReconcile::OnChange);
        };

        // Wait until the caches show the controller's writes from its last reconciliation of this
        // Deployment.
        let cache_delay =
            self.delay_for_stale_caches(key, deployment_cache_revision, replica_set_cache_revision);
        if let Some(delay) = cache_delay {
            return Ok(NextReconcile::After(delay));
        }

        // Claim the Deployment's ReplicaSets, and find out which of them has the current template.
        let Some(mut replica_sets) = self.claim_replica_sets(key, &deployment).await? else {
            return Ok(NextReconcile::OnChange);
        };

        // A terminating Deployment does not continue its rollout. It only reports its status.
        if meta::is_deleting(&deployment.metadata) {
            let outcome = CreationOutcome::NotAttempted;
            return self.update_deployment_status(key, &deployment, &replica_sets, outcome).await;
        }

        // Update the annotations with the rollout's revision number. If this changes the
        // Deployment, stop here, because the cached Deployment is outdated. The change makes the
        // controller reconcile the Deployment again.
        let wrote_deployment =
            self.update_revision_annotations(key, &deployment, &mut replica_sets).await?;
        if wrote_deployment {
            return Ok(NextReconcile::OnChange);
        }

        // Plan the next step of the rollout, and apply this step.
        let step = plan_rollout(&deployment, &replica_sets, || self.has_old_pods(&replica_sets));
        match step {
            RolloutStep::Create(replicas) => {
                self.create_replica_set(key, &deployment, &replica_sets, replicas).await
            }
            RolloutStep::Resize(resizes) => {
                self.resize_replica_sets(key, &deployment, resizes).await?;
                Ok(NextReconcile::OnChange)
            }
            RolloutStep::Wait => {
                // No ReplicaSet is about to change, so report the status and clean up.
                let outcome = CreationOutcome::NotAttempted;
                let next =
                    self.update_deployment_status(key, &deployment, &replica_sets, outcome).await?;
                self.delete_old_replica_sets(key, &deployment, &replica_sets).await?;
                Ok(next)
            }
        }
    }
}

impl DeploymentController {
    /// Creates the controller and its work queue. Changes in the caches add Deployments to the
    /// queue.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        // Reconcile a Deployment when it changes, when one of its ReplicaSets changes, and when it
        // could adopt a ReplicaSet.
        let queue = Queue::new();
        let caches = &context.caches;
        queue.reconciles(&caches.deployments);
        queue.owns::<Deployment>(&caches.replica_sets);
        queue.adopts(&caches.replica_sets, &caches.deployments, selects_replica_set);
        watch_pods_for_recreate_strategy(&queue, context);

        let controller = Self {
            context: context.clone(),
            replica_set_expectations: Expectations::new(),
            deployment_expectations: Expectations::new(),
        };
        (Arc::new(controller), queue)
    }

    /// Checks whether the caches show the controller's earlier writes for the Deployment `key`.
    /// Returns `None` if they do. Otherwise returns the maximum delay before the next check.
    fn delay_for_stale_caches(
        &self,
        key: &Key,
        deployment_cache_revision: u64,
        replica_set_cache_revision: u64,
    ) -> Option<Duration> {
        // This controller waits for its cache only after creations and updates, never after
        // deletions. So the callback that checks for a pending deletion always returns false.
        let awaits_deletion = |_uid: &str| false;
        let deployment_delay = self.deployment_expectations.time_to_wait(
            key,
            deployment_cache_revision,
            awaits_deletion,
        );
        if deployment_delay.is_some() {
            return deployment_delay;
        }
        self.replica_set_expectations.time_to_wait(key, replica_set_cache_revision, awaits_deletion)
    }

    /// Adopts and releases ReplicaSets according to the Deployment's selector, and returns the
    /// ReplicaSets that the Deployment owns afterwards. Returns `None` if the selector is missing
    /// or empty.
    async fn claim_replica_sets(
        &self,
        key: &Key,
        deployment: &Deployment,
    ) -> Result<Option<OwnedReplicaSets>, Error> {
        let Some(spec) = &deployment.spec else { return Ok(None) };
        let selector = meta::selector(&spec.selector)?;
        if selector.selects_all() {
            let text = "This deployment is selecting all pods. A non-empty selector is required.";
            self.context.record_event(COMPONENT, deployment, Warning, "SelectingAll", text.into());
            return Ok(None);
        }

        let uid = meta::uid(&deployment.metadata);
        let is_terminating = meta::is_deleting(&deployment.metadata);
        let candidates = self.context.caches.replica_sets.in_namespace(&key.namespace);
        let claim = plan_adoptions_and_releases(uid, is_terminating, &selector, candidates);
        let owned = apply_adoptions_and_releases(&self.context.client, deployment, claim).await?;
        Ok(Some(OwnedReplicaSets::classify(deployment, owned)))
    }

    /// Updates the revision annotations: the new ReplicaSet gets the highest revision number, and
    /// the Deployment gets the same number. The new ReplicaSet also gets the Deployment's
    /// annotations and `minReadySeconds`. Returns true if the function wrote the Deployment.
    async fn update_revision_annotations(
        &self,
        key: &Key,
        deployment: &Deployment,
        replica_sets: &mut OwnedReplicaSets,
    ) -> Result<bool, Error> {
        let Some(new) = &replica_sets.new else { return Ok(false) };

        // Compute the desired state of the new ReplicaSet. It needs an annotation with its revision
        // number, copies of the Deployment's annotations, and the Deployment's `minReadySeconds`.
        let next_revision = revision::next_revision(replica_sets);
        let annotations = revision::desired_annotations(deployment, new, next_revision);
        let current_revision = annotations.get(REVISION).cloned().unwrap_or_default();
        let desired_min_ready = spec::min_ready_seconds(deployment);

        // Update the new ReplicaSet if its annotations or its `minReadySeconds` differ.
        let is_outdated = new.metadata.annotations.as_ref() != Some(&annotations)
            || spec::replica_set_min_ready_seconds(new) != desired_min_ready;
        if is_outdated {
            let mut desired = ReplicaSet::clone(new);
            desired.metadata.annotations = Some(annotations);
            if let Some(spec) = &mut desired.spec {
                spec.min_ready_seconds = desired_min_ready;
            }
            // Update the ReplicaSet, and then continue with the rollout instead of waiting for the
            // watch event. An admission webhook may undo the new annotations or `minReadySeconds`
            // in every update, and the rollout must still advance.
            let updated = self.update_replica_set(key, &desired).await?;
            replica_sets.new = Some(Arc::new(updated));
        }

        // The Deployment must have the same revision number as its new ReplicaSet.
        if meta::annotation(&deployment.metadata, REVISION) == Some(current_revision.as_str()) {
            return Ok(false);
        }
        self.write_deployment_revision(key, &current_revision).await?;
        Ok(true)
    }

    /// Sets the Deployment's annotation `deployment.kubernetes.io/revision` to `revision`.
    async fn write_deployment_revision(&self, key: &Key, revision: &str) -> Result<(), Error> {
        // Patch the `status` subresource, because a normal patch of an annotation would increase
        // the Deployment's generation.
        let patch = json!({ "metadata": { "annotations": { REVISION: revision } } });
        let api = self.context.api_in::<Deployment>(&key.namespace);
        let result =
            api.patch_status(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await;
        let patched = result.with_action_context(|| format!("set revision of deployment {key}"))?;
        self.deployment_expectations.expect_write(key, &patched.metadata);
        Ok(())
    }

    /// Returns true if an old ReplicaSet still has a pod that has neither succeeded nor failed.
    fn has_old_pods(&self, replica_sets: &OwnedReplicaSets) -> bool {
        let pod_cache = &self.context.caches.pods;
        replica_sets.old.iter().any(|replica_set| {
            let old_pods =
                pod_cache.find_by_index_key(&pods::index_key_for_owner(&replica_set.metadata));
            old_pods.iter().any(|pod| !pods::is_terminal(pod))
        })
    }

    /// Creates the ReplicaSet for the Deployment's current template, with `replicas` pods. The
    /// outcome is reported in the Deployment's status.
    async fn create_replica_set(
        &self,
        key: &Key,
        deployment: &Deployment,
        replica_sets: &OwnedReplicaSets,
        replicas: i32,
    ) -> Result<NextReconcile, Error> {
        let Some(template) = spec::template(deployment) else { return Ok(NextReconcile::OnChange) };
        let next_revision = revision::next_revision(replica_sets);
        let desired = revision::build_replica_set(deployment, template, replicas, next_revision)?;
        let name = meta::name(&desired.metadata);

        let api = self.context.api_in::<ReplicaSet>(&key.namespace);
        match api.create(&PostParams::default(), &desired).await {
            Ok(created) => {
                self.replica_set_expectations.expect_write(key, &created.metadata);
                if replicas > 0 {
                    self.record_scaling_event(deployment, name, 0, replicas);
                }
                let outcome = CreationOutcome::Created { name };
                self.update_deployment_status(key, deployment, replica_sets, outcome).await?;
                Ok(NextReconcile::OnChange)
            }
            Err(err) if is_already_exists(&err) => {
                // A ReplicaSet with this name already exists. The name ends with a hash of the pod
                // template and of `status.collisionCount`. If the existing ReplicaSet is unrelated,
                // increase that count, so that the retry uses another name.
                if self.is_name_collision(key, deployment, name) {
                    let outcome = CreationOutcome::NameCollision;
                    self.update_deployment_status(key, deployment, replica_sets, outcome).await?;
                }
                Err(err).with_action_context(|| format!("create replica set {name}"))
            }
            // A terminating namespace accepts no new objects, so a retry would be useless.
            Err(err) if is_namespace_terminating(&err) => Ok(NextReconcile::OnChange),
            Err(err) => {
                // Report any other error both in an Event and in the Deployment's status.
                let error = chain(&err);
                let message = format!("Failed to create new replica set {name:?}: {error}");
                let reason = reasons::REPLICA_SET_CREATE_ERROR;
                self.context.record_event(COMPONENT, deployment, Warning, reason, message);

                let outcome = CreationOutcome::Failed { name, error: &error };
                self.update_deployment_status(key, deployment, replica_sets, outcome).await?;
                Err(err).with_action_context(|| format!("create replica set {name}"))
            }
        }
    }

    /// Returns true if the existing ReplicaSet `name` does not belong to the Deployment, or has
    /// another pod template. The Deployment then needs another name for its new ReplicaSet.
    fn is_name_collision(&self, key: &Key, deployment: &Deployment, name: &str) -> bool {
        let existing_key = Key::new(&key.namespace, name);
        let Some(existing) = self.context.caches.replica_sets.get(&existing_key) else {
            // The ReplicaSet is not in the cache, so it was either just deleted or just created. Do
            // not report a collision. If it was just created, the Deployment may still adopt it
            // later.
            return false;
        };

        let is_owned = meta::is_controlled_by(&existing.metadata, meta::uid(&deployment.metadata));
        if !is_owned {
            return true;
        }

        // Only a ReplicaSet with the current template is classified as new.
        OwnedReplicaSets::classify(deployment, vec![existing]).new.is_none()
    }

    /// Sets `spec.replicas` of each ReplicaSet in `resizes`.
    async fn resize_replica_sets(
        &self,
        key: &Key,
        deployment: &Deployment,
        resizes: Vec<Resize>,
    ) -> Result<(), Error> {
        for Resize { replica_set, replicas } in resizes {
            let mut desired = ReplicaSet::clone(&replica_set);
            if let Some(spec) = &mut desired.spec {
                spec.replicas = Some(replicas);
            }

            // Record the Deployment's current size in annotations, so that a later pass notices
            // when the Deployment is scaled.
            let annotations = desired.metadata.annotations.get_or_insert_default();
            annotations.extend(revision::replica_count_annotations(deployment));
            self.update_replica_set(key, &desired).await?;

            // Record no Event if the update changed only the annotations.
            let previous_replicas = replica_set_size(&replica_set);
            if previous_replicas != replicas {
                let name = meta::name(&replica_set.metadata);
                self.record_scaling_event(deployment, name, previous_replicas, replicas);
            }
        }
        Ok(())
    }

    /// Writes a ReplicaSet, and returns the stored version. The API server rejects the write if
    /// another client has changed the ReplicaSet since it was read.
    async fn update_replica_set(
        &self,
        key: &Key,
        desired: &ReplicaSet,
    ) -> Result<ReplicaSet, Error> {
        let name = meta::name(&desired.metadata);
        let api = self.context.api_in::<ReplicaSet>(&key.namespace);
        let result = api.replace(name, &PostParams::default(), desired).await;
        let updated = result
            .with_action_context(|| format!("update replica set {}/{name}", key.namespace))?;
        self.replica_set_expectations.expect_write(key, &updated.metadata);
        Ok(updated)
    }

    /// Records an Event on the Deployment, which says that the ReplicaSet `name` was resized.
    fn record_scaling_event(&self, deployment: &Deployment, name: &str, from: i32, to: i32) {
        let direction = if to > from { "up" } else { "down" };
        let message = format!("Scaled {direction} replica set {name} from {from} to {to}");
        self.context.record_event(COMPONENT, deployment, Normal, "ScalingReplicaSet", message);
    }

    /// Computes the Deployment's status, and writes the status if it has changed. The result says
    /// when the Deployment needs its next pass.
    async fn update_deployment_status(
        &self,
        key: &Key,
        deployment: &Deployment,
        replica_sets: &OwnedReplicaSets,
        outcome: CreationOutcome<'_>,
    ) -> Result<NextReconcile, Error> {
        let plan = plan_status(deployment, replica_sets, outcome, meta::now());

        let is_up_to_date =
            deployment.status.as_ref().is_some_and(|observed| equal(observed, &plan.status));
        if !is_up_to_date {
            let desired = Deployment { status: Some(plan.status), ..deployment.clone() };
            let updated = self.context.write_status("deployment", key, &desired).await?;
            self.deployment_expectations.expect_write(key, &updated.metadata);
        }
        Ok(plan.recheck_after.into())
    }

    /// Deletes the old ReplicaSets that exceed the Deployment's `revisionHistoryLimit`. This is
    /// done only if the rollout is complete or paused.
    async fn delete_old_replica_sets(
        &self,
        key: &Key,
        deployment: &Deployment,
        replica_sets: &OwnedReplicaSets,
    ) -> Result<(), Error> {
        // Keep the old ReplicaSets during a rollout. The strategy `Recreate` waits for the old
        // pods to stop, and it finds these pods through their ReplicaSets.
        if !is_rollout_complete(deployment, replica_sets) && !spec::is_paused(deployment) {
            return Ok(());
        }

        for replica_set in plan_cleanup(deployment, replica_sets) {
            let name = meta::name(&replica_set.metadata);
            // The precondition makes the deletion fail if another client has changed the
            // ReplicaSet in the meantime, for example by scaling it up.
            let result = self.context.delete(&*replica_set, meta::same_version_preconditions).await;
            result
                .with_action_context(|| format!("delete replica set {}/{name}", key.namespace))?;
        }
        Ok(())
    }
}

/// Returns true if the Deployment's status says that the rollout of the current spec is complete.
fn is_rollout_complete(deployment: &Deployment, replica_sets: &OwnedReplicaSets) -> bool {
    let Some(status) = &deployment.status else { return false };
    let status_is_current = status.observed_generation >= deployment.metadata.generation;
    replica_sets.new.is_some()
        && status_is_current
        && plan_status::all_pods_updated_and_available(spec::desired_pod_count(deployment), status)
}

/// Returns true if the Deployment's selector matches the labels of the ReplicaSet.
fn selects_replica_set(deployment: &Deployment, replica_set: &ReplicaSet) -> bool {
    let Some(spec) = &deployment.spec else { return false };
    let Ok(selector) = meta::selector(&spec.selector) else { return false };
    meta::selects(&selector, &replica_set.metadata)
}

/// Watches the pods of Deployments with the strategy `Recreate`. When such a pod stops, its
/// Deployment is added to `queue`. Such a Deployment creates new pods only after its last old pod
/// has stopped.
fn watch_pods_for_recreate_strategy(queue: &Queue<Key>, context: &Context) {
    let caches = Arc::clone(&context.caches);
    queue.watches(&context.caches.pods, move |old, new| {
        let pod = old?;
        let has_just_stopped = match new {
            Some(changed) => pods::is_terminal(changed) && !pods::is_terminal(pod),
            // `new` is `None`, which means that the pod was deleted.
            None => true,
        };
        if has_just_stopped { owning_deployment_with_recreate_strategy(&caches, pod) } else { None }
    });
}

/// Follows the owner references from a pod through its ReplicaSet to its Deployment. Returns the
/// Deployment's key only if the Deployment has the strategy `Recreate`.
fn owning_deployment_with_recreate_strategy(caches: &Caches, pod: &Pod) -> Option<Key> {
    let replica_set_key = meta::controller_key::<ReplicaSet>(&pod.metadata)?;
    let replica_set = caches.replica_sets.get(&replica_set_key)?;

    let deployment_key = meta::controller_key::<Deployment>(&replica_set.metadata)?;
    let deployment = caches.deployments.get(&deployment_key)?;

    spec::uses_recreate_strategy(&deployment).then_some(deployment_key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, labels};

    #[tokio::test]
    async fn a_set_is_scaled_though_its_annotations_stay_outdated() {
        let (client, sent_requests) = testing::fake_server([200]);
        let context = testing::context(client);
        let mut deployment = fixtures::deployment(2, "web:1");
        deployment.metadata.annotations = labels(&[(REVISION, "1"), ("changed-by", "jane")]);
        deployment.spec.as_mut().unwrap().selector.match_labels = labels(&[("app", "web")]);
        let mut set = Arc::unwrap_or_clone(fixtures::replica_set("web:1", 1, 1));
        set.metadata.labels = labels(&[("app", "web")]);
        context.caches.deployments.apply(deployment);
        context.caches.replica_sets.apply(set);
        DeploymentController::new(&context).0.pass(&Key::new("default", "web")).await.unwrap();
        assert_eq!(sent_requests.lock().last().unwrap().1["spec"]["replicas"], 2);
    }

    #[tokio::test]
    async fn old_sets_stay_until_the_current_rollout_is_complete() {
        for (observed, has_new, deletions) in [(2, true, 1), (1, true, 0), (2, false, 0)] {
            let (client, sent_requests) = testing::fake_server([404]);
            let (controller, _) = DeploymentController::new(&testing::context(client));
            let mut deployment = fixtures::deployment_with_strategy(0, "web:2", "Recreate");
            deployment.metadata.generation = Some(2);
            deployment.spec.as_mut().unwrap().revision_history_limit = Some(0);
            deployment.status.get_or_insert_default().observed_generation = Some(observed);
            let mut old = fixtures::replica_set("web:1", 0, 0);
            Arc::make_mut(&mut old).metadata.generation = None;
            let sets = OwnedReplicaSets {
                new: has_new.then(|| fixtures::replica_set("web:2", 0, 0)),
                old: vec![old],
            };
            let key = Key::new("default", "web");
            controller.delete_old_replica_sets(&key, &deployment, &sets).await.unwrap();
            assert_eq!(sent_requests.lock().len(), deletions, "{observed} {has_new}");
        }
    }

    #[tokio::test]
    async fn only_a_set_that_still_has_the_name_is_a_collision() {
        for (name_is_taken, collisions) in [(false, None), (true, Some(1))] {
            let (client, sent_requests) = testing::fake_server([409, 200]);
            let context = testing::context(client);
            let deployment = fixtures::deployment(1, "web:1");
            if name_is_taken {
                let template = spec::template(&deployment).unwrap();
                let mut set = revision::build_replica_set(&deployment, template, 1, 1).unwrap();
                set.metadata.owner_references = Some(testing::controlled_by("Deployment", "other"));
                context.caches.replica_sets.apply(set);
            }
            let key = Key::new("default", "web");
            let sets = OwnedReplicaSets::classify(&deployment, Vec::new());
            DeploymentController::new(&context)
                .0
                .create_replica_set(&key, &deployment, &sets, 1)
                .await
                .unwrap_err();
            let sent_requests = sent_requests.lock();
            assert_eq!(
                sent_requests.last().unwrap().1["status"]["collisionCount"].as_i64(),
                collisions
            );
        }
    }
}
