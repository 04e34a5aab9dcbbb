//! The DaemonSet controller runs one pod on every eligible node.
//!
//! It reads DaemonSets, Nodes, pods and ControllerRevisions. It writes only pods,
//! ControllerRevisions and the `status` of DaemonSets.
//!
//! The controller does not bind its pods. It pins each pod to a node with a node affinity (see
//! `placement`), and the scheduler binds the pod. The module `plan` decides which pods each node
//! needs, and `update` plans rolling updates.

mod placement;
mod plan;
mod update;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use skiff_api::node::taints;
use skiff_api::shape::equal;
use tokio::time::Instant;

use self::placement::pin_to_node;
use self::plan::{DaemonSetPlan, plan_pods_and_status};
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::events::Severity::Warning;
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use crate::workloads::backoff::PodFailures;
use crate::workloads::claim::{apply_adoptions_and_releases, plan_adoptions_and_releases};
use crate::workloads::pod_control::WorkloadPodWriter;
use crate::workloads::revisions::{
    ControllerRevisionManager, NewestRevision, REVISION_LABEL, RevisionedWorkload,
};

const COMPONENT: &str = "daemonset-controller";
/// The API server uses this annotation to count how many pod templates a DaemonSet has had.
const TEMPLATE_GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";
/// The longest back-off before a failed pod is replaced.
const MAX_BACK_OFF: Duration = Duration::from_secs(15 * 60);

/// The key of a failed pod's back-off: the DaemonSet's UID, its generation, and the node's name. A
/// new template or a new node therefore starts without a back-off.
type BackOffKey = (String, i64, String);

/// The DaemonSet controller.
pub(crate) struct DaemonSets {
    context: Context,
    pods: WorkloadPodWriter,
    /// This controller's writes to DaemonSets that the cache does not show yet.
    daemon_set_expectations: Expectations<Key>,
    revisions: ControllerRevisionManager<DaemonSet>,
    failures: Mutex<PodFailures<BackOffKey>>,
}

impl DaemonSets {
    /// Creates the controller and its work queue. Changes in the caches add keys to the queue.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.reconciles(&caches.daemon_sets);
        queue.owns::<DaemonSet>(&caches.pods);
        queue.owns::<DaemonSet>(&caches.controller_revisions);
        queue.adopts(&caches.pods, &caches.daemon_sets, selector_matches_pod);
        let daemon_sets = caches.daemon_sets.clone();
        queue.watches(&caches.nodes, move |old, new| {
            // Only the labels and taints of a node decide which DaemonSets run on it. So do not
            // reconcile the DaemonSets after other changes of the node, such as heartbeats.
            fn labels_and_taints(node: &Arc<Node>) -> impl PartialEq {
                (meta::labels(&node.metadata), taints(node))
            }
            if old.map(labels_and_taints) == new.map(labels_and_taints) {
                return Vec::new();
            }
            daemon_sets.all().into_iter().map(|set| Key::of(&set.metadata)).collect::<Vec<_>>()
        });
        let pods = WorkloadPodWriter::new(context, COMPONENT);
        let daemon_set_expectations = Expectations::new();
        let revisions = ControllerRevisionManager::new(context);
        let failures = Mutex::new(PodFailures::new(MAX_BACK_OFF));
        let context = context.clone();
        let controller = Self { context, pods, daemon_set_expectations, revisions, failures };
        (Arc::new(controller), queue)
    }

    /// Returns the key for counting the failures of the DaemonSet's pod on `node`.
    fn back_off_key(set: &DaemonSet, node: &str) -> BackOffKey {
        let generation = set.metadata.generation.unwrap_or(0);
        (meta::uid(&set.metadata).to_owned(), generation, node.to_owned())
    }

    /// Deletes and creates the pods of `plan`. New pods get the template hash `hash`.
    async fn apply_pod_deletions_and_creations(
        &self,
        key: &Key,
        set: &DaemonSet,
        hash: &str,
        plan: DaemonSetPlan,
    ) -> Result<(), Error> {
        let pods = self.pods.for_owner(key, set);
        for node in &plan.retried_nodes {
            self.failures
                .lock()
                .record_failed_pod_replacement(Self::back_off_key(set, node), Instant::now());
            let message = format!("Deleting the failed pod on node {node}");
            pods.record_owner_event(Warning, "FailedDaemonPod", message);
        }
        let delete_result = pods.delete(&plan.delete).await;
        let new_pods: Vec<Pod> = plan
            .create
            .iter()
            .filter_map(|node| build_pod_for_node(key, set, hash, node))
            .collect();
        // Create the new pods even if a deletion failed, so that other nodes still get their pods.
        let create_result = pods.create(new_pods).await;
        delete_result.and(create_result)
    }

    async fn write_status(
        &self,
        key: &Key,
        set: &DaemonSet,
        desired: DaemonSetStatus,
    ) -> Result<(), Error> {
        if set.status.as_ref().is_some_and(|status| equal(status, &desired)) {
            return Ok(());
        }
        let update = DaemonSet { status: Some(desired), ..set.clone() };
        let updated = self.context.write_status("daemon set", key, &update).await?;
        self.daemon_set_expectations.expect_write(key, &updated.metadata);
        Ok(())
    }
}

impl Controller for DaemonSets {
    type Key = Key;
    const NAME: &'static str = "daemonset";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let daemon_set_revision = caches.daemon_sets.revision();
        let pod_revision = caches.pods.revision();
        let Some(set) = caches.daemon_sets.get(key) else {
            self.pods.forget(key);
            self.daemon_set_expectations.forget(key);
            self.revisions.forget(key);
            return Ok(NextReconcile::OnChange);
        };
        let uid = meta::uid(&set.metadata);
        let candidates = pods::owned_or_orphaned(&caches.pods, &key.namespace, uid);
        // Wait until the caches show what the controller wrote when it last reconciled this
        // DaemonSet.
        let wait = self.daemon_set_expectations.time_to_wait(key, daemon_set_revision, |_| false);
        let wait = wait.or_else(|| self.revisions.time_to_wait_for_cache(key));
        let wait = wait.or_else(|| {
            self.pods.expectations.time_to_wait(key, pod_revision, |uid| {
                pods::has_non_terminating_pod(&candidates, uid)
            })
        });
        if let Some(wait) = wait {
            return Ok(NextReconcile::After(wait));
        }
        // Adopt and release pods, so that the DaemonSet owns the pods that its selector matches.
        let Some(spec) = &set.spec else { return Ok(NextReconcile::OnChange) };
        let selector = meta::selector(&spec.selector)?;
        let is_terminating = meta::is_deleting(&set.metadata);
        let claim = plan_adoptions_and_releases(uid, is_terminating, &selector, candidates);
        let owned_pods = apply_adoptions_and_releases(&self.context.client, &*set, claim).await?;
        if is_terminating {
            return Ok(NextReconcile::OnChange);
        }
        // Make sure that the newest ControllerRevision contains the current pod template.
        let history = self.revisions.adopt_and_release_revisions(key, &set, &selector).await?;
        let revision =
            match self.revisions.ensure_newest_revision_has_template(key, &set, &history).await? {
                NewestRevision::Current(revision) => revision,
                NewestRevision::JustWritten => return Ok(NextReconcile::OnChange),
                NewestRevision::Collision(count) => {
                    let stored_status = set.status.clone().unwrap_or_default();
                    let status = DaemonSetStatus { collision_count: Some(count), ..stored_status };
                    self.write_status(key, &set, status).await?;
                    return Ok(NextReconcile::OnChange);
                }
            };
        let hash = template_hash_of(&revision.metadata).to_owned();

        // Decide which pods to create and delete.
        let nodes = caches.nodes.all();
        let remaining_back_off = |node: &str| {
            self.failures.lock().remaining_back_off(&Self::back_off_key(&set, node), Instant::now())
        };
        let (mut plan, status, next_pass_in) =
            plan_pods_and_status(&set, &nodes, &owned_pods, &hash, remaining_back_off, meta::now());
        if self.context.is_inherited(&revision.metadata) {
            // Skiff 0.1.0 leaves the pods on tainted nodes alone. They would get no replacement, so
            // they stay until the user changes the pod template.
            let is_inherited = |pod: &Pod| self.context.is_inherited(&pod.metadata);
            plan.keep_pods_on_tainted_nodes(&set, &nodes, is_inherited);
        }
        let is_plan_empty = plan == DaemonSetPlan::default();
        let desired = status.desired_number_scheduled;
        let creates_pods = !plan.create.is_empty();
        let back_off = self.pods.remaining_back_off(key, &*set, desired, &owned_pods, creates_pods);
        if back_off.is_some() {
            plan.create.clear();
        }

        // Write the status even if a pod could not be created or deleted.
        let apply_result = self.apply_pod_deletions_and_creations(key, &set, &hash, plan).await;
        self.write_status(key, &set, status).await?;
        apply_result?;

        // Delete old revisions only when no pod has to change.
        if is_plan_empty {
            let is_used = |revision: &ControllerRevision| {
                let revision_hash = template_hash_of(&revision.metadata);
                revision_hash == hash
                    || owned_pods.iter().any(|pod| template_hash_of(&pod.metadata) == revision_hash)
            };
            self.revisions.delete_old_revisions(&set, &history, is_used).await?;
        }

        // Reconcile the DaemonSet again when the first wait ends. `next_pass_in` waits for a pod to
        // become available or for a failed pod's replacement. `back_off` delays the creation of new
        // pods.
        let earliest_timer = [next_pass_in, back_off].into_iter().flatten().min();
        Ok(earliest_timer.into())
    }
}

impl RevisionedWorkload for DaemonSet {
    const HASH_LABEL: &'static str = REVISION_LABEL;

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

/// Returns the template hash in the labels of a pod or a ControllerRevision. The result is empty if
/// the label is missing.
fn template_hash_of(meta: &ObjectMeta) -> &str {
    meta::label(meta, REVISION_LABEL).unwrap_or_default()
}

/// Builds the DaemonSet's pod for `node`. Returns `None` if the DaemonSet has no spec.
fn build_pod_for_node(key: &Key, set: &DaemonSet, hash: &str, node: &str) -> Option<Pod> {
    let template = &set.spec.as_ref()?.template;
    let owner = meta::controller_reference(set);
    let mut pod = pods::from_template(template, &key.namespace, &key.name, owner);
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(REVISION_LABEL.into(), hash.to_owned());
    let generation = meta::annotation(&set.metadata, TEMPLATE_GENERATION_ANNOTATION);
    if let Some(generation) = generation.and_then(|text| text.parse::<u64>().ok()) {
        labels.insert("pod-template-generation".into(), generation.to_string());
    }
    pin_to_node(pod.spec.get_or_insert_default(), node);
    Some(pod)
}

fn selector_matches_pod(set: &DaemonSet, pod: &Pod) -> bool {
    let selector = set.spec.as_ref().and_then(|spec| meta::selector(&spec.selector).ok());
    selector.is_some_and(|selector| meta::selects(&selector, &pod.metadata))
}

#[cfg(test)]
mod tests;
