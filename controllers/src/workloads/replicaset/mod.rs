//! The ReplicaSet controller, which keeps the desired number of identical pods running.
//!
//! Pods can fail, be evicted or be deleted at any time. A ReplicaSet specifies a pod template and a
//! number of replicas, and this controller replaces the lost pods. Each pass counts the
//! ReplicaSet's active pods, and compares the count with `spec.replicas`. Then it creates the
//! missing pods or deletes the surplus pods.
//!
//! A pod is *active* if it has not finished and is not terminating. A terminating pod does not
//! count, so that its replacement does not have to wait for the end of the grace period.
//!
//! The controller is level-triggered, which means that a pass looks only at the current state. A
//! lost watch event can therefore delay a pass, but cannot cause a wrong result. However, the cache
//! can be stale. A pass waits until the cache shows the writes of the last pass, because it would
//! otherwise create the same pods twice. The module `expectations` tracks these writes.
//!
//! The controller reads ReplicaSets and their pods. It writes only pods and the `status` of
//! ReplicaSets. The same code also manages ReplicationControllers, as the module `kind` explains.

mod kind;
mod rank;

use std::iter;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skiff_api::reasons;

pub(crate) use self::kind::Replicated;
use self::kind::{ReplicaFailure, ReplicaStatus};
use self::rank::choose_pods_to_delete;
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods::{self, Availability};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use crate::workloads::claim::{apply_adoptions_and_releases, plan_adoptions_and_releases};
use crate::workloads::pod_control::{MAX_PODS_PER_PASS, WorkloadPodWriter};

/// The controller that creates and deletes the pods of each ReplicaSet. The type `O` is either
/// `ReplicaSet` or its predecessor `ReplicationController`.
pub(crate) struct ReplicaSetController<O> {
    context: Context,
    /// The cache of the objects that this controller manages.
    replica_sets: Cache<O>,
    /// Creates and deletes pods, and tracks the writes that the pod cache does not show yet.
    pod_control: WorkloadPodWriter,
    /// The controller's writes to the status of ReplicaSets that the cache does not show yet.
    status_expectations: Expectations<Key>,
}

impl<O: Replicated> Controller for ReplicaSetController<O> {
    type Key = Key;
    const NAME: &'static str = O::CONTROLLER;

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        // Observe the ReplicaSet. Read the revisions of the caches first. Any object that is read
        // afterwards is then at least as new as these revisions.
        let pod_cache = &self.context.caches.pods;
        let replica_set_cache_revision = self.replica_sets.revision();
        let pod_cache_revision = pod_cache.revision();
        let Some(replica_set) = self.replica_sets.get(key) else {
            // The ReplicaSet was deleted. The garbage collector takes care of its pods.
            self.pod_control.forget(key);
            self.status_expectations.forget(key);
            return Ok(NextReconcile::OnChange);
        };

        // Wait until the cache shows the status that the controller last wrote for this ReplicaSet.
        // This controller never deletes a ReplicaSet, so there is no deletion to wait for.
        let awaits_deletion = |_uid: &str| false;
        if let Some(delay) =
            self.status_expectations.time_to_wait(key, replica_set_cache_revision, awaits_deletion)
        {
            return Ok(NextReconcile::After(delay));
        }

        // Observe the ReplicaSet's pods and the orphans in its namespace. Wait until the cache
        // shows the creations and deletions of the last pass, so that they are not repeated.
        let uid = meta::uid(replica_set.meta());
        let mut candidates = pods::owned_or_orphaned(pod_cache, &key.namespace, uid);
        let is_not_deleted = |pod_uid: &str| pods::has_non_terminating_pod(&candidates, pod_uid);
        if let Some(delay) =
            self.pod_control.expectations.time_to_wait(key, pod_cache_revision, is_not_deleted)
        {
            return Ok(NextReconcile::After(delay));
        }

        // Ignore the pods that have succeeded or failed. They are kept only for their logs.
        candidates.retain(|pod| !pods::is_terminal(pod));

        // Claim the pods: adopt the orphans that match the selector, and release the pods that no
        // longer match.
        let is_terminating = meta::is_deleting(replica_set.meta());
        let claim =
            plan_adoptions_and_releases(uid, is_terminating, &replica_set.selector()?, candidates);
        let owned =
            apply_adoptions_and_releases(&self.context.client, &*replica_set, claim).await?;

        // Plan which pods to create or delete. A terminating ReplicaSet does neither.
        let now = meta::now();
        let desired = replica_set.replicas();
        let plan = if is_terminating {
            PodPlan::NoChange
        } else {
            plan_pods(
                desired,
                &owned,
                |active| self.find_pods_of_same_deployment(&replica_set, active),
                now,
            )
        };

        // Apply the plan. But if the last new pods never ran, create more only after a back-off.
        let creates_pods = matches!(plan, PodPlan::Create(_));
        let back_off =
            self.pod_control.remaining_back_off(key, &*replica_set, desired, &owned, creates_pods);
        let failure = match back_off {
            None => self.apply_pod_plan(key, &replica_set, plan).await.err(),
            Some(_) => None,
        };

        // Report the counts of pods in the status. A failure is reported too, as a condition.
        let recheck_after =
            self.report_status(key, &replica_set, &owned, failure.as_ref(), now).await?;
        if let Some(failure) = failure {
            return Err(failure.error);
        }

        // Run again when a pod becomes available or the back-off is over, whichever comes first.
        let next_pass = [recheck_after, back_off].into_iter().flatten().min();
        Ok(next_pass.into())
    }
}

impl<O: Replicated> ReplicaSetController<O> {
    /// Creates the controller and its work queue. Changes in the caches add ReplicaSets to the
    /// queue.
    pub(crate) fn new(context: &Context, replica_sets: &Cache<O>) -> (Arc<Self>, Queue<Key>) {
        // Reconcile a ReplicaSet when it changes, when one of its pods changes, and when it could
        // adopt a pod.
        let queue = Queue::new();
        queue.reconciles(replica_sets);
        queue.owns::<O>(&context.caches.pods);
        queue.adopts(&context.caches.pods, replica_sets, selects_pod);

        let controller = Self {
            context: context.clone(),
            replica_sets: replica_sets.clone(),
            pod_control: WorkloadPodWriter::new(context, O::COMPONENT),
            status_expectations: Expectations::new(),
        };
        (Arc::new(controller), queue)
    }

    /// Returns the pods of all ReplicaSets that belong to the same Deployment as `replica_set`. If
    /// the ReplicaSet has no owner, only its `active_pods` are returned.
    fn find_pods_of_same_deployment(
        &self,
        replica_set: &O,
        active_pods: &[Arc<Pod>],
    ) -> Vec<Arc<Pod>> {
        let Some(deployment) = meta::controller_of(replica_set.meta()) else {
            return active_pods.to_vec();
        };

        let pod_cache = &self.context.caches.pods;
        let mut related = Vec::new();
        for candidate in self.replica_sets.in_namespace(meta::namespace(replica_set.meta())) {
            if meta::is_controlled_by(candidate.meta(), &deployment.uid) {
                let index_term = pods::index_key_for_owner(candidate.meta());
                related.extend(pod_cache.find_by_index_key(&index_term));
            }
        }
        related
    }

    /// Creates or deletes the ReplicaSet's pods through the API server, as `plan` specifies.
    async fn apply_pod_plan(
        &self,
        key: &Key,
        replica_set: &O,
        plan: PodPlan,
    ) -> Result<(), PodWriteError> {
        let owned_pods = self.pod_control.for_owner(key, replica_set);
        match plan {
            PodPlan::NoChange => Ok(()),
            PodPlan::Create(count) => {
                let Some(template) = replica_set.template() else { return Ok(()) };
                let owner = meta::controller_reference(replica_set);
                let pod = pods::from_template(template, &key.namespace, &key.name, owner);

                // Send the same pod `count` times. The API server gives each copy its own name.
                let result = owned_pods.create(iter::repeat_n(&pod, count)).await;
                result.map_err(|error| PodWriteError { reason: reasons::FAILED_CREATE, error })
            }
            PodPlan::Delete(surplus_pods) => {
                let result = owned_pods.delete(&surplus_pods).await;
                result.map_err(|error| PodWriteError { reason: "FailedDelete", error })
            }
        }
    }

    /// Computes the ReplicaSet's status, and writes the status if it has changed. Returns the time
    /// until the next ready pod becomes available, or `None` if no pod is waiting for that.
    async fn report_status(
        &self,
        key: &Key,
        replica_set: &O,
        observed: &[Arc<Pod>],
        write_error: Option<&PodWriteError>,
        now: Timestamp,
    ) -> Result<Option<Duration>, Error> {
        let failure = write_error.map(|write_error| ReplicaFailure {
            reason: write_error.reason.to_owned(),
            message: write_error.error.cause(),
            since: now,
        });
        let plan = plan_status(replica_set, observed, failure, now);

        if plan.status != replica_set.status() {
            let desired = replica_set.with_status(&plan.status);
            let updated = self.context.write_status(&O::kind(&()), key, &desired).await?;
            // Remember this status update, so that the controller waits for the cache to show it. A
            // pod's change often triggers the next reconciliation before the cache shows the
            // update. With a stale ReplicaSet, the next status update would fail with a conflict.
            self.status_expectations.expect_write(key, updated.meta());
        }
        Ok(plan.recheck_after)
    }
}

/// Returns true if the ReplicaSet's selector matches the labels of the pod.
fn selects_pod<O: Replicated>(replica_set: &O, pod: &Pod) -> bool {
    let Ok(selector) = replica_set.selector() else { return false };
    meta::selects(&selector, &pod.metadata)
}

/// An error that occurred while a pass created or deleted pods.
struct PodWriteError {
    /// The reason for the `ReplicaFailure` condition, which is `FailedCreate` or `FailedDelete`.
    reason: &'static str,
    error: Error,
}

/// The pods that the controller must now create or delete for a ReplicaSet.
#[derive(Debug, PartialEq)]
enum PodPlan {
    /// No pod must be created or deleted.
    NoChange,
    /// Create this number of pods from the ReplicaSet's template.
    Create(usize),
    /// Delete these surplus pods.
    Delete(Vec<Arc<Pod>>),
}

/// Compares the `desired` number of replicas with the ReplicaSet's `observed` pods, and decides
/// which pods to create or delete.
///
/// `find_related` is called only if there are too many pods. It receives the active pods, and
/// returns the pods of all ReplicaSets of the same Deployment.
fn plan_pods(
    desired: i32,
    observed: &[Arc<Pod>],
    find_related: impl FnOnce(&[Arc<Pod>]) -> Vec<Arc<Pod>>,
    now: Timestamp,
) -> PodPlan {
    // Count only the active pods, so that finished and terminating pods are replaced at once.
    let active: Vec<Arc<Pod>> =
        observed.iter().filter(|pod| pods::is_active(pod)).cloned().collect();
    let desired = usize::try_from(desired).unwrap_or(0);

    if active.len() == desired {
        return PodPlan::NoChange;
    }
    if active.len() < desired {
        let missing = desired - active.len();
        return PodPlan::Create(missing);
    }

    // There are too many pods, so delete the least useful pods.
    let surplus = active.len() - desired;
    let delete_count = surplus.min(MAX_PODS_PER_PASS);
    let related = find_related(&active);
    PodPlan::Delete(choose_pods_to_delete(active, &related, delete_count, now))
}

/// The desired status of a ReplicaSet, and the delay before the status is computed again.
struct StatusPlan {
    status: ReplicaStatus,
    /// The time until the next ready pod has been ready for `minReadySeconds`. The pod then counts
    /// as available, although no watch event arrives.
    recheck_after: Option<Duration>,
}

/// Computes the ReplicaSet's status from its `observed` pods. If the controller has just failed to
/// create or delete pods, `failure` is the error.
fn plan_status<O: Replicated>(
    replica_set: &O,
    observed: &[Arc<Pod>],
    failure: Option<ReplicaFailure>,
    now: Timestamp,
) -> StatusPlan {
    let observed_generation = replica_set.meta().generation.unwrap_or(0);
    let mut status = ReplicaStatus { observed_generation, ..ReplicaStatus::default() };
    let mut recheck_after: Option<Duration> = None;

    for pod in observed {
        // A finished pod is not counted at all, and a terminating pod is counted separately.
        if pods::is_terminal(pod) {
            continue;
        }
        if meta::is_deleting(&pod.metadata) {
            status.terminating += 1;
            continue;
        }

        status.replicas += 1;
        if has_all_template_labels(replica_set, pod) {
            status.fully_labeled += 1;
        }
        match pods::availability(pod, replica_set.min_ready(), now) {
            Availability::Available => {
                status.ready += 1;
                status.available += 1;
            }
            Availability::In(delay) => {
                // The pod is ready, but becomes available only after `delay`.
                status.ready += 1;
                if recheck_after.is_none_or(|shortest| delay < shortest) {
                    recheck_after = Some(delay);
                }
            }
            Availability::Unready => {}
        }
    }

    // The status of a ReplicationController has no field for terminating pods.
    if !O::REPORTS_TERMINATING {
        status.terminating = 0;
    }

    // If the same kind of failure repeats, keep its first time and message. Each new error message
    // contains a different pod name, so the status would otherwise change and be written after
    // every attempt.
    let previous_failure = replica_set.status().failure;
    status.failure = match (previous_failure, failure) {
        (Some(previous), Some(current)) if previous.reason == current.reason => Some(previous),
        (_, current) => current,
    };
    StatusPlan { status, recheck_after }
}

/// Returns true if the pod has all labels of the ReplicaSet's pod template.
fn has_all_template_labels<O: Replicated>(replica_set: &O, pod: &Pod) -> bool {
    let Some(template) = replica_set.template() else { return true };
    let Some(template_metadata) = &template.metadata else { return true };

    let pod_labels = meta::labels(&pod.metadata);
    let template_labels = meta::labels(template_metadata);
    template_labels.iter().all(|(name, value)| pod_labels.get(name) == Some(value))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetSpec};

    use super::*;
    use crate::testing;
    use crate::testing::at;

    fn terminating_pod(mut pod: Pod) -> Arc<Pod> {
        pod.metadata.deletion_timestamp = Some(meta::time(at(1)));
        Arc::new(pod)
    }

    fn failed_pod(mut pod: Pod) -> Arc<Pod> {
        pod.status.as_mut().unwrap().phase = Some("Failed".into());
        Arc::new(pod)
    }

    #[test]
    fn live_pods_are_counted() {
        let live = |name| Arc::new(testing::ready_pod(name, at(0)));
        let cases = [
            ("none yet", 3, vec![], PodPlan::Create(3)),
            ("enough", 2, vec![live("a"), live("b")], PodPlan::NoChange),
            (
                "a deleting pod is replaced at once",
                2,
                vec![live("a"), terminating_pod(testing::pod("b"))],
                PodPlan::Create(1),
            ),
            (
                "a failed pod is replaced",
                1,
                vec![failed_pod(testing::pod("a"))],
                PodPlan::Create(1),
            ),
            (
                "the pending pod is deleted first",
                1,
                vec![live("a"), Arc::new(testing::pod("b"))],
                PodPlan::Delete(vec![Arc::new(testing::pod("b"))]),
            ),
            ("to zero", 0, vec![live("a")], PodPlan::Delete(vec![live("a")])),
            ("the largest number", i32::MAX, vec![], PodPlan::Create(0x7fff_ffff)),
        ];
        for (name, desired, observed, expected) in cases {
            assert_eq!(plan_pods(desired, &observed, <[_]>::to_vec, at(100)), expected, "{name}");
        }
    }

    #[test]
    fn status_counts_pods() {
        let set = ReplicaSet {
            metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
                generation: Some(4),
                ..testing::meta("web")
            },
            spec: Some(ReplicaSetSpec {
                min_ready_seconds: Some(10),
                template: Some(testing::template("web:1")),
                ..ReplicaSetSpec::default()
            }),
            status: None,
        };
        let mut unlabelled = testing::pod("c");
        unlabelled.metadata.labels = None;
        let observed = vec![
            Arc::new(testing::ready_pod("a", at(80))),
            Arc::new(testing::ready_pod("b", at(97))),
            Arc::new(unlabelled),
            terminating_pod(testing::pod("d")),
            terminating_pod(Arc::unwrap_or_clone(failed_pod(testing::pod("e")))),
        ];
        let StatusPlan { status: counts, recheck_after } =
            plan_status(&set, &observed, None, at(100));
        let expected = ReplicaStatus {
            replicas: 3,
            fully_labeled: 2,
            ready: 2,
            available: 1,
            terminating: 1,
            observed_generation: 4,
            failure: None,
        };
        assert_eq!(counts, expected);
        assert_eq!(recheck_after, Some(Duration::from_secs(7)));
        let reported = set.with_status(&counts);
        assert_eq!(reported.status(), counts, "the written status can be read back unchanged");
        assert_eq!(
            plan_status(&reported, &observed, None, at(100)).status,
            reported.status(),
            "nothing is written twice"
        );
    }

    #[test]
    fn a_lasting_failure_keeps_its_first_time_and_message() {
        let failure = |second| ReplicaFailure {
            reason: "FailedCreate".into(),
            message: format!("pods \"web-{second}\" is forbidden: exceeded quota"),
            since: at(second),
        };
        let set = ReplicaSet { metadata: testing::meta("web"), ..ReplicaSet::default() };
        let counts = plan_status(&set, &[], Some(failure(5)), at(5)).status;
        let reported = set.with_status(&counts);
        let again = plan_status(&reported, &[], Some(failure(9)), at(9)).status;
        assert_eq!(again, reported.status());
        let other = || Some(ReplicaFailure { reason: "FailedDelete".into(), ..failure(9) });
        assert_eq!(plan_status(&reported, &[], other(), at(9)).status.failure, other());
        let recovered = plan_status(&reported, &[], None, at(10)).status;
        assert_eq!(recovered.failure, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_set_whose_pods_vanish_backs_off() {
        let (client, sent_requests) = testing::fake_server([200]);
        let context = testing::context(client);
        let spec = serde_json::json!({"replicas": 3, "selector": {}, "template": {}});
        let set =
            ReplicaSet { metadata: testing::meta("web"), spec: testing::typed(spec), status: None };
        context.caches.replica_sets.apply(set);
        let (controller, _) = ReplicaSetController::new(&context, &context.caches.replica_sets);
        let mut next = NextReconcile::OnChange;
        for _ in 0..20 {
            next = controller.pass(&Key::new("default", "web")).await.unwrap();
        }
        let created =
            sent_requests.lock().iter().filter(|request| request.0.starts_with("POST")).count();
        assert_eq!((created, next), (15, NextReconcile::After(Duration::from_secs(1))));
    }
}
