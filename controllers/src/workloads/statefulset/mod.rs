//! The StatefulSet controller runs pods that have stable names and their own
//! PersistentVolumeClaims.
//!
//! It reads StatefulSets, their pods, claims and ControllerRevisions. It writes only pods, claims,
//! ControllerRevisions and the `status` of StatefulSets. It never deletes a claim. The garbage
//! collector deletes a claim if the StatefulSet's retention policy has given the claim an owner.
//!
//! The API server allows only one pod with each name. So there are never two pods for one ordinal,
//! even if a controller with a stale cache requests a second pod. A new pod is created only when
//! the old pod is gone.
//!
//! The status is written before the pods. If the leader changes in the middle of an update, the
//! next leader can then read the current revision from the status.
//!
//! Limitation: the volumes of a pod cannot change. So an adopted pod that lacks the StatefulSet's
//! claims keeps its volumes until the pod is replaced.

mod identity;
mod plan;
mod retention;
mod stuck;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, StatefulSet, StatefulSetSpec, StatefulSetStatus,
};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec};
use kube::api::{Patch, PatchParams, PostParams};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::reasons;
use skiff_api::shape::equal;
use tokio::time::Instant;

use self::identity::{
    build_claim, build_pod, claim_name, claim_templates, identity_labels, ordinal_in_pod_name,
    pod_name, possible_set_names, split_off_ordinal,
};
use self::plan::{
    ObservedState, StatefulSetAction, plan_stateful_set, plan_status, pod_revision_name,
};
use self::retention::has_conflicting_controller;
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::error::{
    ApiErrorContext, Error, chain, is_already_exists, is_namespace_terminating,
};
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use crate::workloads::backoff::PodFailures;
use crate::workloads::claim::{
    apply_adoptions_and_releases, patch_owners, plan_adoptions_and_releases,
};
use crate::workloads::pod_control::{
    CreateOutcome, OwnedPods, PodAction, WorkloadPodWriter, create_in_batches,
};
use crate::workloads::revisions::{
    ControllerRevisionManager, NewestRevision, RevisionedWorkload, has_usable_name,
    revision_pod_template,
};

const COMPONENT: &str = "statefulset-controller";
/// The longest back-off before a failed pod is replaced. It is short, because no other pod can do
/// the work of the failed pod.
const MAX_BACK_OFF: Duration = Duration::from_secs(60);

/// The key of a failed pod's back-off: the StatefulSet's UID, its generation, and the pod's
/// ordinal. A new template therefore starts without a back-off.
type BackOffKey = (String, i64, i32);

/// The StatefulSet controller.
pub(crate) struct StatefulSets {
    context: Context,
    pods: WorkloadPodWriter,
    /// This controller's writes to StatefulSets that the cache does not show yet.
    stateful_set_expectations: Expectations<Key>,
    /// This controller's writes to the claims of each StatefulSet that the cache does not show yet.
    claim_expectations: Expectations<Key>,
    revisions: ControllerRevisionManager<StatefulSet>,
    failures: Mutex<PodFailures<BackOffKey>>,
}

impl StatefulSets {
    /// Creates the controller and its work queue. Changes in the caches add keys to the queue.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.reconciles(&caches.stateful_sets);
        queue.owns::<StatefulSet>(&caches.pods);
        queue.owns::<StatefulSet>(&caches.controller_revisions);
        queue.adopts(&caches.pods, &caches.stateful_sets, would_adopt_pod);
        // Another pod, which the StatefulSet does not own, may have taken the name of one of the
        // StatefulSet's pods. So queue the StatefulSet whenever a pod with such a name is removed.
        let sets = caches.stateful_sets.clone();
        queue.watches(&caches.pods, move |old, new| {
            if new.is_some() {
                return None;
            }
            let removed_pod = old?;
            let (set_name, _) = split_off_ordinal(meta::name(&removed_pod.metadata))?;
            let key = Key::new(meta::namespace(&removed_pod.metadata), set_name);
            sets.get(&key).is_some().then_some(key)
        });
        let sets = caches.stateful_sets.clone();
        queue.watches(&caches.claims, move |old, new| {
            new.or(old).map_or_else(Vec::new, |claim| stateful_sets_for_claim(&sets, claim))
        });
        let controller = Self {
            context: context.clone(),
            pods: WorkloadPodWriter::with_event_messages(context, COMPONENT, pod_event_message),
            stateful_set_expectations: Expectations::new(),
            claim_expectations: Expectations::new(),
            revisions: ControllerRevisionManager::new(context),
            failures: Mutex::new(PodFailures::new(MAX_BACK_OFF)),
        };
        (Arc::new(controller), queue)
    }

    /// Returns the key for counting the failures of the pod with this `ordinal`.
    fn back_off_key(set: &StatefulSet, ordinal: i32) -> BackOffKey {
        (meta::uid(&set.metadata).to_owned(), set.metadata.generation.unwrap_or(0), ordinal)
    }

    /// Checks whether the caches show the controller's earlier writes for the StatefulSet `key`.
    /// Returns `None` if they do. Otherwise returns the maximum delay before the next check.
    ///
    /// The array contains the revisions that the caches of StatefulSets, claims and pods have
    /// reached. `candidates` are the StatefulSet's pods as of `pod_revision`.
    fn time_to_wait_for_caches(
        &self,
        key: &Key,
        [stateful_set_revision, claim_revision, pod_revision]: [u64; 3],
        candidates: &[Arc<Pod>],
    ) -> Option<Duration> {
        let wait =
            self.stateful_set_expectations.time_to_wait(key, stateful_set_revision, |_| false);
        let wait =
            wait.or_else(|| self.claim_expectations.time_to_wait(key, claim_revision, |_| false));
        let wait = wait.or_else(|| self.revisions.time_to_wait_for_cache(key));
        wait.or_else(|| {
            let is_live = |uid: &str| pods::has_non_terminating_pod(candidates, uid);
            self.pods.expectations.time_to_wait(key, pod_revision, is_live)
        })
    }

    async fn write_status(
        &self,
        key: &Key,
        set: &StatefulSet,
        desired: StatefulSetStatus,
    ) -> Result<(), Error> {
        if set.status.as_ref().is_some_and(|status| equal(status, &desired)) {
            return Ok(());
        }
        let update = StatefulSet { status: Some(desired), ..set.clone() };
        let updated = self.context.write_status("stateful set", key, &update).await?;
        self.stateful_set_expectations.expect_write(key, &updated.metadata);
        Ok(())
    }
}

impl Controller for StatefulSets {
    type Key = Key;
    const NAME: &'static str = "statefulset";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let cache_revisions =
            [caches.stateful_sets.revision(), caches.claims.revision(), caches.pods.revision()];
        let Some(set) = caches.stateful_sets.get(key) else {
            self.pods.forget(key);
            self.stateful_set_expectations.forget(key);
            self.claim_expectations.forget(key);
            self.revisions.forget(key);
            return Ok(NextReconcile::OnChange);
        };
        let uid = meta::uid(&set.metadata);
        let mut candidates = pods::owned_or_orphaned(&caches.pods, &key.namespace, uid);
        if let Some(wait) = self.time_to_wait_for_caches(key, cache_revisions, &candidates) {
            return Ok(NextReconcile::After(wait));
        }
        // Adopt and release pods. Only pods whose names contain an ordinal can belong to the
        // StatefulSet.
        let Some(spec) = &set.spec else { return Ok(NextReconcile::OnChange) };
        let selector = meta::selector(&spec.selector)?;
        let ordinal_of_pod = |pod: &Pod| ordinal_in_pod_name(&key.name, meta::name(&pod.metadata));
        candidates.retain(|pod| ordinal_of_pod(pod).is_some());
        let is_terminating = meta::is_deleting(&set.metadata);
        let claim = plan_adoptions_and_releases(uid, is_terminating, &selector, candidates);
        let owned_pods = apply_adoptions_and_releases(&self.context.client, &*set, claim).await?;
        if is_terminating {
            return Ok(NextReconcile::OnChange);
        }
        let pods_by_ordinal: BTreeMap<i32, Arc<Pod>> =
            owned_pods.into_iter().filter_map(|pod| Some((ordinal_of_pod(&pod)?, pod))).collect();

        // Find or create the ControllerRevision that stores the StatefulSet's current pod template.
        // It is called the *update revision*, because pods are updated to it.
        let history = self.revisions.adopt_and_release_revisions(key, &set, &selector).await?;
        let update_revision =
            match self.revisions.ensure_newest_revision_has_template(key, &set, &history).await? {
                NewestRevision::Current(revision) => revision,
                NewestRevision::JustWritten => return Ok(NextReconcile::OnChange),
                NewestRevision::Collision(count) => {
                    let stored_status = set.status.clone().unwrap_or_default();
                    let status =
                        StatefulSetStatus { collision_count: Some(count), ..stored_status };
                    self.write_status(key, &set, status).await?;
                    return Ok(NextReconcile::OnChange);
                }
            };

        // The current revision is the revision that the pods had before the update began.
        let current_name =
            set.status.as_ref().and_then(|status| status.current_revision.as_deref());
        let current_revision = history
            .iter()
            .find(|revision| current_name == revision.metadata.name.as_deref())
            .filter(|revision| has_usable_name::<StatefulSet>(revision))
            .unwrap_or(&update_revision);

        // Decide on the status and on the writes to pods and claims.
        let view = ObservedState {
            set: &set,
            spec,
            current_revision: meta::name(&current_revision.metadata),
            update_revision: meta::name(&update_revision.metadata),
            pods: &pods_by_ordinal,
            find_claim: &|name| caches.claims.get(&Key::new(&key.namespace, name)),
            remaining_back_off: &|ordinal| {
                let back_off_key = Self::back_off_key(&set, ordinal);
                self.failures.lock().remaining_back_off(&back_off_key, Instant::now())
            },
            now: meta::now(),
        };
        let (status, status_changes_in) = plan_status(&view);
        let mut plan = plan_stateful_set(&view);

        // A workload gets a back-off if its new pods never start. Create no pods during this
        // back-off.
        let creates_pod =
            |step: &StatefulSetAction| matches!(step, StatefulSetAction::CreatePod(..));
        let desired = spec.replicas.unwrap_or(1);
        let creates_any_pod = plan.steps.iter().any(creates_pod);
        let back_off = self.pods.remaining_back_off(
            key,
            &*set,
            desired,
            pods_by_ordinal.values(),
            creates_any_pod,
        );
        if back_off.is_some() {
            plan.steps.retain(|step| !creates_pod(step));
        }

        // Write the status first. A failed clean-up of old revisions must not block the pods.
        let is_used = |revision: &ControllerRevision| {
            let name = meta::name(&revision.metadata);
            [view.current_revision, view.update_revision].contains(&name)
                || pods_by_ordinal.values().any(|pod| pod_revision_name(pod) == name)
        };
        self.write_status(key, &set, status).await?;
        let clean_up_result = self.revisions.delete_old_revisions(&set, &history, is_used).await;
        let earliest_timer =
            [plan.next_pass_in, status_changes_in, back_off].into_iter().flatten().min();
        let executor = PlanExecutor {
            controller: self,
            key,
            set: &set,
            spec,
            current_revision,
            pods: self.pods.for_owner(key, &*set),
        };
        executor.apply_steps(plan.steps).await?;
        clean_up_result?;
        Ok(earliest_timer.into())
    }
}

/// Sends the planned changes to a StatefulSet's pods and claims to the API server.
struct PlanExecutor<'a> {
    controller: &'a StatefulSets,
    key: &'a Key,
    set: &'a StatefulSet,
    spec: &'a StatefulSetSpec,
    /// The revision from before the update. Pods with an ordinal below the update's partition are
    /// created from this revision.
    current_revision: &'a ControllerRevision,
    pods: OwnedPods<'a>,
}

impl PlanExecutor<'_> {
    async fn apply_steps(&self, steps: Vec<StatefulSetAction>) -> Result<(), Error> {
        let mut repairs = Vec::new();
        let mut pods_to_create = Vec::new();
        let mut pods_to_delete = Vec::new();
        let mut failed_pods = Vec::new();
        for step in steps {
            match step {
                StatefulSetAction::CreatePod(ordinal, revision) => {
                    pods_to_create.push((ordinal, revision))
                }
                StatefulSetAction::DeletePod(pod) => pods_to_delete.push(pod),
                StatefulSetAction::DeleteFailedPod(ordinal, pod) => {
                    let back_off_key = StatefulSets::back_off_key(self.set, ordinal);
                    self.controller
                        .failures
                        .lock()
                        .record_failed_pod_replacement(back_off_key, Instant::now());
                    failed_pods.push(pod);
                }
                repair => repairs.push(repair),
            }
        }
        // First correct the claims and the labels of existing pods. This must happen before any
        // deletion. Before a scale-down removes a pod, the pod's claim may need an owner reference
        // to the pod.
        let repair_results =
            join_all(repairs.into_iter().map(|repair| self.repair_claims_or_labels_of_pod(repair)))
                .await;
        repair_results.into_iter().collect::<Result<(), _>>()?;

        // Delete the failed pods before creating pods. The API server may reject a new pod, and
        // that must not block the replacement of the failed pods.
        let failed_pods_result = self.pods.delete(&failed_pods).await;
        create_in_batches(pods_to_create, |(ordinal, revision)| {
            self.create_pod_with_claims(ordinal, revision)
        })
        .await?;
        let delete_result = self.pods.delete(&pods_to_delete).await;
        failed_pods_result.and(delete_result)
    }

    /// Applies one planned change that corrects the claims or the labels of an existing pod. Does
    /// nothing if `step` creates or deletes a pod.
    async fn repair_claims_or_labels_of_pod(&self, step: StatefulSetAction) -> Result<(), Error> {
        match step {
            StatefulSetAction::CreateClaims(ordinal) => {
                self.create_missing_claims(ordinal).await.map(drop)
            }
            StatefulSetAction::RestoreLabels(ordinal, pod) => {
                self.restore_pod_name_and_index_labels(ordinal, &pod).await
            }
            StatefulSetAction::SetClaimOwners(claim, owners) => {
                let api = self.controller.context.api_in(&self.key.namespace);
                if let Some(patched) = patch_owners(&api, &*claim, owners).await? {
                    self.controller.claim_expectations.expect_write(self.key, &patched.metadata);
                }
                Ok(())
            }
            StatefulSetAction::CreatePod(..)
            | StatefulSetAction::DeleteFailedPod(..)
            | StatefulSetAction::DeletePod(_) => Ok(()),
        }
    }

    /// Creates the missing claims of `ordinal`, and then creates its pod from the template of
    /// `revision`.
    async fn create_pod_with_claims(
        &self,
        ordinal: i32,
        revision: String,
    ) -> Result<CreateOutcome, Error> {
        if self.create_missing_claims(ordinal).await? == CreateOutcome::NamespaceTerminating {
            return Ok(CreateOutcome::NamespaceTerminating);
        }
        let stored_template: PodTemplateSpec;
        let template = if revision == meta::name(&self.current_revision.metadata) {
            let missing_template_error =
                || Error::Invalid(format!("revision {revision} has no pod template"));
            stored_template =
                revision_pod_template(self.current_revision).ok_or_else(missing_template_error)?;
            &stored_template
        } else {
            &self.spec.template
        };
        self.pods.create_one(build_pod(self.set, self.spec, template, &revision, ordinal)).await
    }

    /// Creates the claims of `ordinal` that do not exist yet. Fails if one of the claims is
    /// terminating.
    async fn create_missing_claims(&self, ordinal: i32) -> Result<CreateOutcome, Error> {
        let pod = pod_name(&self.key.name, ordinal);
        for template in claim_templates(self.set) {
            let name = claim_name(&self.key.name, template, ordinal);
            let claim_cache = &self.controller.context.caches.claims;
            if let Some(existing_claim) = claim_cache.get(&Key::new(&self.key.namespace, &name)) {
                if meta::is_deleting(&existing_claim.metadata) {
                    let error = format!("pvc {name} is being deleted");
                    self.pods.record_pod_action(PodAction::Create, &pod, Some(&error));
                    return Err(Error::Unfinished(error));
                }
                if has_conflicting_controller(self.set, &pod, &existing_claim) {
                    let message = format!(
                        "PersistentVolumeClaim {name} has a conflicting OwnerReference that acts \
                         as a managing controller, the retention policy is ignored for this claim"
                    );
                    self.pods.record_owner_event(Warning, "ConflictingController", message);
                }
                continue;
            }
            let claim = build_claim(self.set, template, ordinal);
            if self.create_claim(&pod, &claim).await? == CreateOutcome::NamespaceTerminating {
                return Ok(CreateOutcome::NamespaceTerminating);
            }
        }
        Ok(CreateOutcome::Exists)
    }

    async fn create_claim(
        &self,
        pod: &str,
        claim: &PersistentVolumeClaim,
    ) -> Result<CreateOutcome, Error> {
        let set = &self.key.name;
        let name = meta::name(&claim.metadata);
        let api = self.controller.context.api_in::<PersistentVolumeClaim>(&self.key.namespace);
        match api.create(&PostParams::default(), claim).await {
            Ok(created) => {
                self.controller.claim_expectations.expect_write(self.key, &created.metadata);
                let message = format!("Create Claim {name} Pod {pod} in StatefulSet {set} success");
                self.pods.record_owner_event(Normal, reasons::SUCCESSFUL_CREATE, message);
                Ok(CreateOutcome::Exists)
            }
            // The claim already exists, but the cache does not show it yet.
            Err(err) if is_already_exists(&err) => Ok(CreateOutcome::Exists),
            Err(err) if is_namespace_terminating(&err) => Ok(CreateOutcome::NamespaceTerminating),
            Err(err) => {
                let error = chain(&err);
                let message = format!(
                    "Create Claim {name} for Pod {pod} in StatefulSet {set} failed error: {error}"
                );
                self.pods.record_owner_event(Warning, reasons::FAILED_CREATE, message);
                let error = format!("failed to create PVC {name}: {error}");
                self.pods.record_pod_action(PodAction::Create, pod, Some(&error));
                Err(err)
                    .with_action_context(|| format!("create claim {}/{name}", self.key.namespace))
            }
        }
    }

    /// Restores the labels that contain the pod's name and its ordinal.
    async fn restore_pod_name_and_index_labels(
        &self,
        ordinal: i32,
        pod: &Pod,
    ) -> Result<(), Error> {
        let name = meta::name(&pod.metadata);
        let labels: BTreeMap<String, String> = identity_labels(name, ordinal).into_iter().collect();
        let patch = json!({ "metadata": { "uid": pod.metadata.uid, "labels": labels } });
        let api = self.controller.context.api_in::<Pod>(&self.key.namespace);
        let patched = api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await;
        let error = patched.as_ref().err().map(|err| chain(err));
        self.pods.record_pod_action(PodAction::Update, name, error.as_deref());
        let patched =
            patched.with_action_context(|| format!("label pod {}/{name}", self.key.namespace))?;
        self.controller.pods.expectations.expect_write(self.key, &patched.metadata);
        Ok(())
    }
}

impl RevisionedWorkload for StatefulSet {
    const HASH_LABEL: &'static str = "controller.kubernetes.io/hash";
    /// Each pod has the name of its revision in a label, so the name must fit into a label value.
    const MAX_REVISION_NAME_LENGTH: usize = meta::LONGEST_LABEL;

    fn template(&self) -> Option<&PodTemplateSpec> {
        self.spec.as_ref().map(|spec| &spec.template)
    }

    fn collision_count(&self) -> Option<i32> {
        self.status.as_ref()?.collision_count
    }

    fn history_limit(&self) -> Option<i32> {
        self.spec.as_ref()?.revision_history_limit
    }
}

/// Returns whether the StatefulSet would adopt the pod if the pod had no controller. Both the pod's
/// name and its labels must match.
fn would_adopt_pod(set: &StatefulSet, pod: &Pod) -> bool {
    let selector = set.spec.as_ref().and_then(|spec| meta::selector(&spec.selector).ok());
    ordinal_in_pod_name(meta::name(&set.metadata), meta::name(&pod.metadata)).is_some()
        && selector.is_some_and(|selector| meta::selects(&selector, &pod.metadata))
}

/// Returns the keys of the StatefulSets that may own `claim`, judging by its name. A StatefulSet
/// names its claims `TEMPLATE-STATEFULSET-ORDINAL`.
fn stateful_sets_for_claim(sets: &Cache<StatefulSet>, claim: &PersistentVolumeClaim) -> Vec<Key> {
    let namespace = meta::namespace(&claim.metadata);
    let name = meta::name(&claim.metadata);
    let ordinal = split_off_ordinal(name).map_or(0, |(_, ordinal)| ordinal);
    let mut keys = Vec::new();
    for set_name in possible_set_names(name) {
        let key = Key::new(namespace, set_name);
        let Some(set) = sets.get(&key) else { continue };
        let has_matching_template = claim_templates(&set)
            .iter()
            .any(|template| claim_name(&key.name, template, ordinal) == name);
        if has_matching_template {
            keys.push(key);
        }
    }
    keys
}

/// Returns the message of the Event for an action on a pod, in the words that Kubernetes uses for
/// StatefulSets.
fn pod_event_message(action: PodAction, pod: &str, set: &str, error: Option<&str>) -> String {
    let verb = match action {
        PodAction::Create => "Create",
        PodAction::Update => "Update",
        PodAction::Delete => "Delete",
    };
    let result = match error {
        None => "successful".to_owned(),
        Some(error) => format!("failed error: {error}"),
    };
    format!("{verb} Pod {pod} in StatefulSet {set} {result}")
}
