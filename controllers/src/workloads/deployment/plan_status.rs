//! Computes a Deployment's `status` from the ReplicaSets that the Deployment owns.
//!
//! Users want to know whether a rollout is complete, still advancing or stuck. Commands such as
//! `kubectl rollout status` and `kubectl wait` find this out from the status, which contains counts
//! of pods and three conditions:
//!
//! - `Available` reports whether enough pods are available.
//! - `Progressing` reports whether the rollout advances. Whenever the rollout makes progress, the
//!   condition's `lastUpdateTime` is renewed. If this time is older than `progressDeadlineSeconds`,
//!   the rollout has stalled.
//! - `ReplicaFailure` reports that a ReplicaSet cannot create or delete pods.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{
    Deployment, DeploymentCondition, DeploymentStatus, ReplicaSetCondition,
};
use skiff_api::conditions;
use skiff_api::reasons;

use super::revision::OwnedReplicaSets;
use super::spec::{
    self, available_pod_count, desired_pod_count, live_pod_count, max_unavailable,
    progress_deadline, ready_pod_count, replica_set_size, terminating_pod_count,
};
use crate::framework::meta;

const AVAILABLE: &str = "Available";
const PROGRESSING: &str = "Progressing";
const REPLICA_FAILURE: &str = "ReplicaFailure";

/// The reason of the `Progressing` condition after a rollout has completed.
const NEW_REPLICA_SET_AVAILABLE: &str = "NewReplicaSetAvailable";
/// The reason of the `Progressing` condition while the Deployment is paused.
const DEPLOYMENT_PAUSED: &str = "DeploymentPaused";

/// The result of the controller's attempt to create the Deployment's new ReplicaSet, if it has just
/// made one. The Deployment's status must report this result, but the cached ReplicaSets do not
/// show it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CreationOutcome<'a> {
    /// The controller did not try to create a ReplicaSet this time.
    NotAttempted,
    /// The controller has just created the new ReplicaSet with this name.
    Created { name: &'a str },
    /// The request to create the ReplicaSet `name` failed with this error.
    Failed { name: &'a str, error: &'a str },
    /// An unrelated ReplicaSet already has the name that the new ReplicaSet would get.
    NameCollision,
}

/// The desired status of a Deployment, and the delay before the status is computed again.
#[derive(Debug, PartialEq)]
pub(crate) struct StatusPlan {
    pub(crate) status: DeploymentStatus,
    /// The time until the progress deadline has passed, or `None` if no deadline is running. The
    /// status then changes although no watch event arrives.
    pub(crate) recheck_after: Option<Duration>,
}

/// Computes the status that the Deployment should have at the time `now`.
pub(crate) fn plan_status(
    deployment: &Deployment,
    replica_sets: &OwnedReplicaSets,
    outcome: CreationOutcome<'_>,
    now: Timestamp,
) -> StatusPlan {
    let previous = deployment.status.clone().unwrap_or_default();
    let mut status = status_with_pod_counts(deployment, replica_sets, &previous);

    // Start from the previous conditions, so that an unchanged condition keeps its timestamps.
    let mut conditions =
        DeploymentConditionEditor { list: previous.conditions.clone().unwrap_or_default(), now };
    set_available_condition(deployment, &status, &mut conditions);

    // Only a Deployment with a progress deadline has the `Progressing` condition.
    let recheck_after = match progress_deadline(deployment) {
        Some(deadline) => set_progressing_condition(
            deployment,
            replica_sets,
            outcome,
            &status,
            &mut conditions,
            deadline,
        ),
        None => {
            conditions.remove(PROGRESSING);
            None
        }
    };

    copy_replica_failure_condition(replica_sets, &mut conditions);
    status.conditions = Some(conditions.list);

    // The name of the new ReplicaSet is already taken. Increase `status.collisionCount`. It is part
    // of the hash in that name, so the next try uses another name.
    if outcome == CreationOutcome::NameCollision {
        status.collision_count = Some(previous.collision_count.unwrap_or(0).saturating_add(1));
    }
    StatusPlan { status, recheck_after }
}

/// Adds up the pods of all ReplicaSets, and returns a status with these counts but no conditions.
fn status_with_pod_counts(
    deployment: &Deployment,
    replica_sets: &OwnedReplicaSets,
    previous: &DeploymentStatus,
) -> DeploymentStatus {
    // A pod counts as updated if it belongs to the new ReplicaSet.
    let updated = match &replica_sets.new {
        Some(new) => live_pod_count(new),
        None => 0,
    };

    // If a ReplicaSet has not created one of its pods yet, that pod counts as unavailable.
    let available = replica_sets.sum_over_all(available_pod_count);
    let total_size = replica_sets.sum_over_all(replica_set_size);
    let unavailable = total_size.saturating_sub(available).max(0);

    DeploymentStatus {
        observed_generation: deployment.metadata.generation,
        replicas: none_if_zero(replica_sets.sum_over_all(live_pod_count)),
        updated_replicas: none_if_zero(updated),
        ready_replicas: none_if_zero(replica_sets.sum_over_all(ready_pod_count)),
        available_replicas: none_if_zero(available),
        unavailable_replicas: none_if_zero(unavailable),
        terminating_replicas: Some(replica_sets.sum_over_all(terminating_pod_count)),
        collision_count: previous.collision_count,
        conditions: None,
    }
}

/// Sets the `Available` condition. It is true if at least `replicas - maxUnavailable` pods are
/// available.
fn set_available_condition(
    deployment: &Deployment,
    status: &DeploymentStatus,
    conditions: &mut DeploymentConditionEditor,
) {
    let min_available = desired_pod_count(deployment).saturating_sub(max_unavailable(deployment));
    if zero_if_none(status.available_replicas) >= min_available {
        let message = "Deployment has minimum availability.";
        conditions.set_condition_if_changed(AVAILABLE, "True", "MinimumReplicasAvailable", message);
    } else {
        let message = "Deployment does not have minimum availability.";
        conditions.set_condition_if_changed(
            AVAILABLE,
            "False",
            "MinimumReplicasUnavailable",
            message,
        );
    }
}

/// Sets the `Progressing` condition. Returns the time until the progress deadline has passed, or
/// `None` if no deadline is running.
fn set_progressing_condition(
    deployment: &Deployment,
    replica_sets: &OwnedReplicaSets,
    outcome: CreationOutcome<'_>,
    status: &DeploymentStatus,
    conditions: &mut DeploymentConditionEditor,
    deadline: Duration,
) -> Option<Duration> {
    // If the controller has just created the new ReplicaSet or failed to create it, report only
    // that.
    match outcome {
        CreationOutcome::Created { name } => {
            let message = format!("Created new replica set {name:?}");
            conditions.set_condition_if_changed(
                PROGRESSING,
                "True",
                "NewReplicaSetCreated",
                &message,
            );
            return None;
        }
        CreationOutcome::Failed { name, error } => {
            let message = format!("Failed to create new replica set {name:?}: {error}");
            let reason = reasons::REPLICA_SET_CREATE_ERROR;
            conditions.set_condition_if_changed(PROGRESSING, "False", reason, &message);
            return None;
        }
        CreationOutcome::NotAttempted | CreationOutcome::NameCollision => {}
    }

    // While the Deployment is paused, `progressDeadlineSeconds` does not apply. Report the pause in
    // the condition `Progressing`, unless that condition already says that the deadline was
    // exceeded.
    if spec::is_paused(deployment) {
        if conditions.reason_of(PROGRESSING) != Some(reasons::PROGRESS_DEADLINE_EXCEEDED) {
            let message = "Deployment is paused";
            conditions.set_condition_if_changed(PROGRESSING, "Unknown", DEPLOYMENT_PAUSED, message);
        }
        return None;
    }

    // The Deployment was paused and has now been resumed. Changing the condition's reason to
    // `DeploymentResumed` also renews its `lastUpdateTime`, so the progress deadline starts again.
    if conditions.reason_of(PROGRESSING) == Some(DEPLOYMENT_PAUSED) {
        let message = "Deployment is resumed";
        conditions.set_condition_if_changed(PROGRESSING, "Unknown", "DeploymentResumed", message);
    }

    // If the new ReplicaSet exists but the condition `Progressing` is missing, add the condition.
    // This happens, for example, when the Deployment took over an existing ReplicaSet instead of
    // creating one.
    if conditions.get(PROGRESSING).is_none()
        && let Some(new) = &replica_sets.new
    {
        let message = format!("Found new replica set {:?}", meta::name(&new.metadata));
        conditions.set_condition_if_changed(PROGRESSING, "True", "FoundNewReplicaSet", &message);
    }

    track_rollout_progress(deployment, replica_sets, status, conditions, deadline)
}

/// Reports in the `Progressing` condition whether the rollout has completed, advanced or stalled.
/// Returns the time until the progress deadline has passed, or `None` if no deadline is running.
fn track_rollout_progress(
    deployment: &Deployment,
    replica_sets: &OwnedReplicaSets,
    status: &DeploymentStatus,
    conditions: &mut DeploymentConditionEditor,
    deadline: Duration,
) -> Option<Duration> {
    // A completed rollout stays complete. If a pod is lost later, only `Available` changes.
    let was_complete = conditions.reason_of(PROGRESSING) == Some(NEW_REPLICA_SET_AVAILABLE);
    if was_complete && status.replicas == status.updated_replicas {
        return None;
    }

    // The message of the condition `Progressing` names an object. Use the new ReplicaSet, or the
    // Deployment if there is no new ReplicaSet.
    let subject = match &replica_sets.new {
        Some(new) => format!("ReplicaSet {:?}", meta::name(&new.metadata)),
        None => format!("Deployment {:?}", meta::name(&deployment.metadata)),
    };

    if all_pods_updated_and_available(desired_pod_count(deployment), status) {
        let message = format!("{subject} has successfully progressed.");
        conditions.renew_as_true(PROGRESSING, NEW_REPLICA_SET_AVAILABLE, &message);
        return None;
    }

    // Any progress renews `lastUpdateTime`, which restarts the deadline.
    let previous = deployment.status.clone().unwrap_or_default();
    if has_progressed(&previous, status) {
        let message = format!("{subject} is progressing.");
        conditions.renew_as_true(PROGRESSING, "ReplicaSetUpdated", &message);
    }

    // If the condition still describes the last completed rollout, the current rollout has not
    // made progress yet. Its deadline has therefore not started.
    if conditions.reason_of(PROGRESSING) == Some(NEW_REPLICA_SET_AVAILABLE) {
        return None;
    }

    // Compare the time since the last progress with the deadline.
    let last_progress = conditions.get(PROGRESSING)?.last_update_time.as_ref()?.0;
    let time_without_progress = skiff_util::clock::elapsed(last_progress, conditions.now);
    if time_without_progress < deadline {
        // Wait one second longer, because timestamps in the API are truncated to whole seconds.
        let remaining = deadline.saturating_sub(time_without_progress);
        return Some(remaining.saturating_add(Duration::from_secs(1)));
    }

    let message = format!("{subject} has timed out progressing.");
    conditions.set_condition_if_changed(
        PROGRESSING,
        "False",
        reasons::PROGRESS_DEADLINE_EXCEEDED,
        &message,
    );
    None
}

/// Returns true if the rollout is complete. The status must count exactly `desired` pods, and all
/// these pods must have the current template and be available.
pub(crate) fn all_pods_updated_and_available(desired: i32, status: &DeploymentStatus) -> bool {
    zero_if_none(status.updated_replicas) == desired
        && zero_if_none(status.replicas) == desired
        && zero_if_none(status.available_replicas) == desired
}

/// Returns true if the rollout has advanced between the two statuses. Progress means more updated
/// pods, fewer old pods, more ready pods or more available pods.
fn has_progressed(previous: &DeploymentStatus, current: &DeploymentStatus) -> bool {
    let old_pod_count = |status: &DeploymentStatus| {
        zero_if_none(status.replicas).saturating_sub(zero_if_none(status.updated_replicas))
    };
    zero_if_none(current.updated_replicas) > zero_if_none(previous.updated_replicas)
        || old_pod_count(current) < old_pod_count(previous)
        || zero_if_none(current.ready_replicas) > zero_if_none(previous.ready_replicas)
        || zero_if_none(current.available_replicas) > zero_if_none(previous.available_replicas)
}

/// Copies the `ReplicaFailure` condition from a ReplicaSet to the Deployment. If no ReplicaSet has
/// this condition, the Deployment's condition is removed.
fn copy_replica_failure_condition(
    replica_sets: &OwnedReplicaSets,
    conditions: &mut DeploymentConditionEditor,
) {
    let Some(failure) = find_replica_failure(replica_sets) else {
        conditions.remove(REPLICA_FAILURE);
        return;
    };
    let reason = failure.reason.as_deref().unwrap_or_default();
    let message = failure.message.as_deref().unwrap_or_default();
    conditions.set_condition_if_changed(REPLICA_FAILURE, "True", reason, message);
}

/// Finds a `ReplicaFailure` condition in the ReplicaSets. The new ReplicaSet is searched first.
fn find_replica_failure(replica_sets: &OwnedReplicaSets) -> Option<&ReplicaSetCondition> {
    let mut new_then_old = replica_sets.new.iter().chain(&replica_sets.old);
    new_then_old.find_map(|replica_set| {
        let status = replica_set.status.as_ref()?;
        conditions::find(status.conditions.as_ref()?, REPLICA_FAILURE)
    })
}

/// Edits the conditions of a Deployment, and sets the timestamps of the changed conditions.
struct DeploymentConditionEditor {
    list: Vec<DeploymentCondition>,
    /// The time that is written into a changed condition.
    now: Timestamp,
}

impl DeploymentConditionEditor {
    fn get(&self, type_: &str) -> Option<&DeploymentCondition> {
        conditions::find(&self.list, type_)
    }

    fn reason_of(&self, type_: &str) -> Option<&str> {
        self.get(type_)?.reason.as_deref()
    }

    fn remove(&mut self, type_: &str) {
        conditions::remove(&mut self.list, type_);
    }

    /// Sets a condition, unless the condition already has this status and this reason. Keeping the
    /// old message and timestamps avoids a needless write to the API server.
    fn set_condition_if_changed(&mut self, type_: &str, status: &str, reason: &str, message: &str) {
        if let Some(existing) = self.get(type_)
            && existing.status == status
            && existing.reason.as_deref() == Some(reason)
        {
            return;
        }
        self.overwrite_condition(type_, status, reason, message);
    }

    /// Sets a condition to `True`, and renews its `lastUpdateTime` even if nothing else changes.
    fn renew_as_true(&mut self, type_: &str, reason: &str, message: &str) {
        self.overwrite_condition(type_, "True", reason, message);
    }

    /// Replaces the condition of this type, and moves the condition to the end of the list. The
    /// condition keeps its `lastTransitionTime` if its status stays the same.
    fn overwrite_condition(&mut self, type_: &str, status: &str, reason: &str, message: &str) {
        let condition = DeploymentCondition {
            type_: type_.into(),
            status: status.into(),
            reason: Some(reason.into()),
            message: Some(message.into()),
            last_update_time: Some(meta::time(self.now)),
            last_transition_time: Some(meta::time(self.now)),
        };
        conditions::set_last(&mut self.list, condition);
    }
}

/// Reads a count from a status. A missing count means zero.
fn zero_if_none(count: Option<i32>) -> i32 {
    count.unwrap_or(0)
}

/// Converts a count for a status. A count of zero is omitted, as in Kubernetes.
fn none_if_zero(count: i32) -> Option<i32> {
    (count != 0).then_some(count)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::testing::{at, typed};
    use crate::workloads::deployment::fixtures::{deployment, replica_set};

    /// Returns the status and the reason of the `Progressing` condition.
    fn progressing_status_and_reason(status: &DeploymentStatus) -> (&str, &str) {
        let conditions = status.conditions.as_ref().unwrap();
        let condition = conditions.iter().find(|condition| condition.type_ == PROGRESSING).unwrap();
        (condition.status.as_str(), condition.reason.as_deref().unwrap())
    }

    #[test]
    fn progressing_follows_the_rollout() {
        let mut deployment = deployment(2, "web:2");
        let steps: [(&str, i64, Vec<_>, (&str, &str)); 7] = [
            ("found", 10, vec![replica_set("web:2", 2, 0)], ("True", "ReplicaSetUpdated")),
            ("nothing new", 100, vec![replica_set("web:2", 2, 0)], ("True", "ReplicaSetUpdated")),
            ("one serves", 200, vec![replica_set("web:2", 2, 1)], ("True", "ReplicaSetUpdated")),
            ("in time still", 799, vec![replica_set("web:2", 2, 1)], ("True", "ReplicaSetUpdated")),
            (
                "stalled",
                800,
                vec![replica_set("web:2", 2, 1)],
                ("False", "ProgressDeadlineExceeded"),
            ),
            (
                "done after all",
                900,
                vec![replica_set("web:2", 2, 2)],
                ("True", "NewReplicaSetAvailable"),
            ),
            (
                "a pod lost later",
                9_000,
                vec![replica_set("web:2", 2, 1)],
                ("True", "NewReplicaSetAvailable"),
            ),
        ];
        for (name, second, owned, expected) in steps {
            let replica_sets = OwnedReplicaSets::classify(&deployment, owned);
            let status =
                plan_status(&deployment, &replica_sets, CreationOutcome::NotAttempted, at(second))
                    .status;
            assert_eq!(progressing_status_and_reason(&status), expected, "{name}");
            deployment.status = Some(status.clone());
            let again =
                plan_status(&deployment, &replica_sets, CreationOutcome::NotAttempted, at(second))
                    .status;
            assert_eq!(again, status, "{name}: nothing is written twice");
        }
    }

    #[test]
    fn the_next_pass_is_due_after_the_progress_deadline() {
        let mut deployment = deployment(2, "web:2");
        let replica_sets =
            OwnedReplicaSets::classify(&deployment, vec![replica_set("web:2", 2, 0)]);
        let plan = plan_status(&deployment, &replica_sets, CreationOutcome::NotAttempted, at(0));
        assert_eq!(plan.recheck_after, Some(Duration::from_secs(601)));

        deployment.status = Some(plan.status);
        let plan = plan_status(&deployment, &replica_sets, CreationOutcome::NotAttempted, at(500));
        assert_eq!(plan.recheck_after, Some(Duration::from_secs(101)));

        deployment.spec.as_mut().unwrap().progress_deadline_seconds = Some(i32::MAX);
        let plan = plan_status(&deployment, &replica_sets, CreationOutcome::NotAttempted, at(500));
        assert_eq!(plan.recheck_after, None);
        let conditions = plan.status.conditions.unwrap();
        assert!(conditions.iter().all(|condition| condition.type_ != PROGRESSING));
    }

    #[test]
    fn counts_cover_all_sets() {
        let deployment = deployment(3, "web:2");
        let replica_sets = OwnedReplicaSets::classify(
            &deployment,
            vec![replica_set("web:1", 2, 2), replica_set("web:2", 2, 1)],
        );
        let status =
            plan_status(&deployment, &replica_sets, CreationOutcome::NotAttempted, at(0)).status;
        assert_eq!(status.replicas, Some(4));
        assert_eq!(status.updated_replicas, Some(2));
        assert_eq!(status.available_replicas, Some(3));
        assert_eq!(status.unavailable_replicas, Some(1));
        let available = &status.conditions.unwrap()[0];
        assert_eq!((available.type_.as_str(), available.status.as_str()), ("Available", "True"));
    }

    #[test]
    fn a_complete_deployment_reports_its_pause() {
        let mut deployment = deployment(2, "web:2");
        let replica_sets =
            OwnedReplicaSets::classify(&deployment, vec![replica_set("web:2", 2, 2)]);
        for (paused, reason) in [(true, "DeploymentPaused"), (false, "NewReplicaSetAvailable")] {
            deployment.spec.as_mut().unwrap().paused = Some(paused);
            let status =
                plan_status(&deployment, &replica_sets, CreationOutcome::NotAttempted, at(0))
                    .status;
            assert_eq!(progressing_status_and_reason(&status).1, reason);
            deployment.status = Some(status.clone());
            let later =
                plan_status(&deployment, &replica_sets, CreationOutcome::NotAttempted, at(9));
            assert_eq!(later, StatusPlan { status, recheck_after: None });
        }
    }

    #[test]
    fn each_count_alone_is_progress() {
        let status = |[all, updated, ready, available]: [i32; 4]| {
            typed(json!({"replicas": all, "updatedReplicas": updated, "readyReplicas": ready,
                "availableReplicas": available}))
        };
        let before = status([4, 2, 2, 1]);
        for better in [[5, 3, 2, 1], [3, 2, 2, 1], [4, 2, 3, 1], [4, 2, 2, 2]] {
            assert!(has_progressed(&before, &status(better)), "{better:?}");
            assert!(!has_progressed(&status(better), &before), "back from {better:?}");
        }
    }

    #[test]
    fn the_failure_of_a_set_is_reported_while_it_lasts() {
        let mut deployment = deployment(2, "web:2");
        for reason in [Some("FailedCreate"), Some("FailedDelete"), None] {
            let mut set = replica_set("web:2", 2, 0);
            Arc::make_mut(&mut set).status.as_mut().unwrap().conditions = reason.map(|reason| {
                typed(json!([{"type": REPLICA_FAILURE, "status": "True", "reason": reason, "message": "quota"}]))
            });
            let replica_sets = OwnedReplicaSets::classify(&deployment, vec![set]);
            let status =
                plan_status(&deployment, &replica_sets, CreationOutcome::NotAttempted, at(0))
                    .status;
            let condition = conditions::find(status.conditions.as_ref().unwrap(), REPLICA_FAILURE);
            let reported = condition
                .and_then(|failure| failure.reason.as_deref().zip(failure.message.as_deref()));
            assert_eq!(reported, reason.zip(Some("quota")));
            deployment.status = Some(status);
        }
    }
}
