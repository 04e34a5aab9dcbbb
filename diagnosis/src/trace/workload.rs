//! Builds the first steps of a trace: the API requests that created and changed the traced object,
//! and the work of its controller.

use skiff_api::messages::EXCEEDED_QUOTA;
use skiff_api::reasons;

use super::references::ReferenceLookup;
use super::{
    Answers, NORMAL_DELAY_SECONDS, Scope, Stage, State, Step, admission, advice, count_with_noun,
    scheduling,
};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::marks::{Mark, SpecChange};
use crate::object::Object;

/// Returns the first entries of the `skiffctl trace` report: the API requests that created and
/// changed the traced object, and what its controllers have done.
pub(super) fn steps(scope: &Scope<'_>, answers: &Answers) -> Vec<Step> {
    let mut steps = describe_create_and_update_requests(scope.root);
    if let Some(child) = scope.intermediate {
        steps.push(describe_object_creation(child));
        for change in &child.marks.spec_changes {
            let step = Step::new(Stage::Controller, child, &change.mark.revision.to_string());
            steps.push(
                step.with_time(Some(&change.mark), None)
                    .done_with_message(&describe_spec_change(change)),
            );
        }
    }
    // Report at most one problem of the controller. A failure to create pods is the most useful. It
    // therefore wins over the warning that the current spec is not processed yet.
    let controller_step = match pod_creation_problem(scope, answers) {
        Some(step) if step.state == State::Failed => Some(step),
        other => warn_if_controller_has_not_processed_spec(scope.root, answers)
            .or_else(|| warn_if_controller_has_not_processed_spec(scope.intermediate?, answers))
            .or(other),
    };
    steps.extend(controller_step);
    steps
}

/// Returns one step for the API request that created an object, and one for each request that
/// changed its spec.
pub(super) fn describe_create_and_update_requests(object: &Object) -> Vec<Step> {
    let request = |mark: &Mark, action: &str| {
        let revision = mark.revision;
        let message = match &mark.request {
            Some((client, id)) => {
                format!("{action} by {client}: revision {revision}, request {id}")
            }
            None => format!("{action}: revision {revision}"),
        };
        Step::new(Stage::Request, object, &revision.to_string())
            .with_time(Some(mark), None)
            .done_with_message(&message)
    };
    let created = request(&object.marks.created, "Created").with_creation_time_of(object);
    let changes = object
        .marks
        .spec_changes
        .iter()
        .map(|change| request(&change.mark, &describe_spec_change(change)));
    std::iter::once(created).chain(changes).collect()
}

/// Returns the entry of the `skiffctl trace` report that says when an object was created, and for
/// which owner.
pub(super) fn describe_object_creation(object: &Object) -> Step {
    let step = |stage| Step::new(stage, object, "created").with_creation_time_of(object);
    match object.controller_reference() {
        Some(owner) => step(Stage::Controller)
            .done_with_message(&format!("Created for {} {}", owner.kind, owner.name)),
        None => step(Stage::Request).done_with_message("Created"),
    }
}

fn describe_spec_change(change: &SpecChange) -> String {
    change.scaled_to.map_or("Changed".into(), |replicas| {
        format!("Scaled to {}", count_with_noun(replicas, "replica"))
    })
}

/// Warns if the object's controller has still not processed the object's current spec after a
/// normal delay.
fn warn_if_controller_has_not_processed_spec(object: &Object, answers: &Answers) -> Option<Step> {
    let is_unread = match object.kind {
        // A Job has no `observedGeneration`. However, the Job controller writes a status as soon as
        // it sees a new Job. If the Job is unchanged since its creation, the controller has
        // therefore not seen it yet.
        Kind::Job => {
            object.marks.modified.revision == object.marks.created.revision
                && object.status.conditions.is_empty()
        }
        kind => {
            kind.group() == "apps" && object.status.observed_generation < object.metadata.generation
        }
    };
    if !is_unread || object.is_terminating() {
        return None;
    }
    let step = Step::new(Stage::Controller, object, "");
    let message = format!(
        "The {} controller has not reported a status for the current spec yet",
        object.kind.name()
    );
    let written = object.marks.modified.time.or(object.metadata.creation_timestamp);
    answers.clock.has_passed(NORMAL_DELAY_SECONDS, written).then(|| {
        step.warning(
            &message,
            "Check that the controller is running. The flag --without disables a controller, \
             and `skiff lab pause` pauses it.",
        )
    })
}

fn failed_job_remedy(scope: &Scope<'_>, reason: &str) -> &'static str {
    match reason {
        reasons::DEADLINE_EXCEEDED => {
            "Raise activeDeadlineSeconds, or make the work faster; then create the Job again."
        }
        _ if scope.pods.is_empty() => {
            "The Job's pods and their logs were deleted. Create the Job again with \
             restartPolicy: Never, which keeps failed pods."
        }
        _ => "Fix the failure of the Job's pods. Then delete the Job and create it again.",
    }
}

/// Returns a `skiffctl trace` entry that explains why the controller has not created all of the
/// workload's pods. Returns `None` if there is nothing to explain, or if another entry explains it.
fn pod_creation_problem(scope: &Scope<'_>, answers: &Answers) -> Option<Step> {
    let root = scope.root;
    let owner = scope.intermediate.unwrap_or(scope.root);
    let step = Step::new(Stage::Controller, root, "");
    let target = advice::command_arguments_for(root);
    let desired = match owner.kind {
        Kind::DaemonSet => owner.status.desired_number_scheduled,
        Kind::Job => i64::from(!owner.has_true_condition("Complete")),
        Kind::CronJob => 1,
        _ => root.spec.replicas?,
    };
    if root.spec.paused {
        return Some(step.failed(
            "The rollout is paused",
            &format!("Resume the rollout: skiffctl rollout resume {target}"),
        ));
    }
    if root.spec.suspend && root.kind != Kind::CronJob {
        return Some(step.failed("Suspended: the Job runs no pods", "Set spec.suspend to false."));
    }
    if let Some(failed) = owner.condition("Failed").filter(|_| owner.has_true_condition("Failed")) {
        return Some(step.failed(&failed.message, failed_job_remedy(scope, &failed.reason)));
    }
    if owner.spec.parallelism == Some(0) {
        return Some(step.failed(
            "The Job's parallelism is 0, so it cannot start any pod",
            "Set spec.parallelism to at least 1.",
        ));
    }
    if is_scaled_to_zero_by_policy(scope.cluster, root) {
        return Some(step.mark_as_unchecked(
            "The Deployment is scaled to zero until the gateway receives a request",
        ));
    }
    if root.spec.replicas == Some(0) {
        return Some(step.warning(
            "The desired number of replicas is 0",
            &format!("Scale the workload up: skiffctl scale {target} --replicas=1"),
        ));
    }
    if root.kind == Kind::DaemonSet && desired == 0 && root.status.observed_generation > 0 {
        let advice = scheduling::daemon_set_without_nodes_remedy(scope.cluster, root);
        return Some(step.failed("No node is eligible for the DaemonSet's pods", &advice));
    }
    let existing = scope.pods.len();
    if existing >= usize::try_from(desired).unwrap_or_default() {
        return None;
    }
    let events = scope.cluster.events_about(owner);
    let attempt_reasons =
        [reasons::SUCCESSFUL_CREATE, reasons::FAILED_CREATE, reasons::REPLICA_SET_CREATE_ERROR];
    let last_attempt = events.iter().find(|event| attempt_reasons.contains(&event.reason.as_str()));
    let failure_event = last_attempt.filter(|event| event.reason != reasons::SUCCESSFUL_CREATE);
    let condition_message = owner.condition("ReplicaFailure").map(|condition| &condition.message);
    let surge_remedy = "A rollout starts new pods while the old pods still run. Set maxSurge: 0 \
                        with maxUnavailable: 1, lower the pods' requests, or raise the \
                        ResourceQuota.";
    Some(match condition_message.or(failure_event.map(|event| &event.message)) {
        Some(message)
            if message.contains(EXCEEDED_QUOTA) && !scope.pods_of_old_revisions().is_empty() =>
        {
            step.failed(message, surge_remedy)
        }
        Some(message) => {
            let lookup = ReferenceLookup { cluster: scope.cluster, answers, referrer: owner };
            step.failed(message, &admission::rejected_pod_remedy(message, lookup))
        }
        // Report nothing here, because `progress.rs` already warns about a suspended CronJob.
        None if owner.spec.suspend && owner.kind == Kind::CronJob => return None,
        None if owner.kind == Kind::CronJob => {
            let zone = if root.spec.time_zone.is_empty() { "UTC" } else { &root.spec.time_zone };
            step.mark_as_waiting(&format!(
                "Waiting for the schedule {}, in the time zone {zone}",
                root.spec.schedule
            ))
        }
        // Old pods still exist, so a rollout is in progress. Report nothing here, because
        // `progress.rs` already reports the rollout.
        None if !scope.pods_of_old_revisions().is_empty() => return None,
        None => step
            .mark_as_waiting(&format!("{existing} of {} created", count_with_noun(desired, "pod"))),
    })
}

/// Returns whether the workload is a Deployment that a TrafficPolicy has scaled to zero replicas.
pub(super) fn is_scaled_to_zero_by_policy(cluster: &Cluster, workload: &Object) -> bool {
    let mut policies = cluster.list(Kind::TrafficPolicy, &workload.metadata.namespace);
    (workload.kind, workload.spec.replicas) == (Kind::Deployment, Some(0))
        && policies.any(|policy| policy.spec.scale_to_zero["deployment"] == workload.name())
}
