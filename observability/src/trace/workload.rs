//! Steps of requests and controllers.

use skiff_api::messages::EXCEEDED_QUOTA;
use skiff_api::reasons;

use super::references::Lookup;
use super::{Answers, PATIENCE_SECONDS, Scope, Stage, State, Step, advice, count};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::marks::{Change, Mark};
use crate::object::Object;

pub(super) fn steps(scope: &Scope<'_>, answers: &Answers) -> Vec<Step> {
    let mut steps = requests(scope.root);
    if let Some(child) = scope.intermediate {
        steps.push(creation(child));
        for change in &child.marks.changes {
            let step = Step::new(Stage::Controller, child, &change.mark.revision.to_string());
            steps.push(step.at(Some(&change.mark), None).done(&describe(change)));
        }
    }
    steps.extend(match obstacle(scope, answers) {
        Some(step) if step.state == State::Failed => Some(step),
        other => unobserved(scope.root, answers)
            .or_else(|| unobserved(scope.intermediate?, answers))
            .or(other),
    });
    steps
}

/// The requests that created and changed an object.
pub(super) fn requests(object: &Object) -> Vec<Step> {
    let request = |mark: &Mark, action: &str| {
        let revision = mark.revision;
        let message = match &mark.request {
            Some((program, id)) => {
                format!("{action} by {program}: revision {revision}, request {id}")
            }
            None => format!("{action}: revision {revision}"),
        };
        Step::new(Stage::Request, object, &revision.to_string()).at(Some(mark), None).done(&message)
    };
    let created = request(&object.marks.created, "Created").at_creation(object);
    let changes =
        object.marks.changes.iter().map(|change| request(&change.mark, &describe(change)));
    std::iter::once(created).chain(changes).collect()
}

/// The creation of an object by its controller.
pub(super) fn creation(object: &Object) -> Step {
    let step = |stage| Step::new(stage, object, "created").at_creation(object);
    match object.controller() {
        Some(owner) => {
            step(Stage::Controller).done(&format!("Created for {} {}", owner.kind, owner.name))
        }
        None => step(Stage::Request).done("Created"),
    }
}

fn describe(change: &Change) -> String {
    change.scaled_to.map_or("Changed".into(), |to| format!("Scaled to {}", count(to, "replica")))
}

/// A spec that the object's controller has not read.
fn unobserved(root: &Object, answers: &Answers) -> Option<Step> {
    let is_unread = match root.kind {
        // A Job has no observedGeneration, but its controller writes a status at once.
        Kind::Job => {
            root.marks.modified.revision == root.marks.created.revision
                && root.status.conditions.is_empty()
        }
        kind => {
            kind.group() == "apps" && root.status.observed_generation < root.metadata.generation
        }
    };
    if !is_unread || root.is_deleting() {
        return None;
    }
    let step = Step::new(Stage::Controller, root, "");
    let message = format!("The {} controller has not reported on this spec yet", root.kind.name());
    let written = root.marks.modified.time.or(root.metadata.creation_timestamp);
    (answers.seconds_since(written) >= Some(PATIENCE_SECONDS)).then(|| {
        step.warning(
            &message,
            "Check that it runs: --without leaves a controller out, and skiff lab pause holds it.",
        )
    })
}

fn failed_job(scope: &Scope<'_>, reason: &str) -> &'static str {
    match reason {
        reasons::DEADLINE_EXCEEDED => {
            "Raise activeDeadlineSeconds, or make the work faster; then create the Job again."
        }
        _ if scope.pods.is_empty() => {
            "Its pods and their logs are gone. Create the Job again with restartPolicy: Never, which keeps them."
        }
        _ => "Correct the failure of its pods; then delete the Job and create it again.",
    }
}

/// The reason why a controller has not created all pods.
fn obstacle(scope: &Scope<'_>, answers: &Answers) -> Option<Step> {
    let root = scope.root;
    let owner = scope.intermediate.unwrap_or(scope.root);
    let step = Step::new(Stage::Controller, root, "");
    let target = advice::target(root);
    let desired = match owner.kind {
        Kind::DaemonSet => owner.status.desired_number_scheduled,
        Kind::Job => i64::from(!owner.is("Complete")),
        Kind::CronJob => 1,
        _ => root.spec.replicas?,
    };
    if root.spec.paused {
        return Some(step.failed(
            "The rollout is paused",
            &format!("Resume it: skiffctl rollout resume {target}"),
        ));
    }
    if root.spec.suspend && root.kind != Kind::CronJob {
        return Some(step.failed("Suspended", "Set spec.suspend to false."));
    }
    if let Some(failed) = owner.condition("Failed").filter(|_| owner.is("Failed")) {
        return Some(step.failed(&failed.message, failed_job(scope, &failed.reason)));
    }
    if owner.spec.parallelism == Some(0) {
        return Some(step.failed("Its parallelism is 0", "Set spec.parallelism to at least 1."));
    }
    if sleeps(scope.cluster, root) {
        return Some(step.unchecked("Sleeps until the gateway gets a request"));
    }
    if root.spec.replicas == Some(0) {
        return Some(step.warning(
            "No replicas are desired",
            &format!("Scale it up: skiffctl scale {target} --replicas=1"),
        ));
    }
    if root.kind == Kind::DaemonSet && desired == 0 && root.status.observed_generation > 0 {
        let advice = "Label a node to match the template's nodeSelector and affinity, or tolerate its taints.";
        return Some(step.failed("No node is eligible", advice));
    }
    let existing = scope.pods.len();
    if existing >= usize::try_from(desired).unwrap_or_default() {
        return None;
    }
    let events = scope.cluster.events(owner);
    let attempts =
        [reasons::SUCCESSFUL_CREATE, reasons::FAILED_CREATE, reasons::REPLICA_SET_CREATE_ERROR];
    let last_attempt = events.iter().find(|event| attempts.contains(&event.reason.as_str()));
    let refused = last_attempt.filter(|event| event.reason != reasons::SUCCESSFUL_CREATE);
    let refusal = owner.condition("ReplicaFailure").map(|condition| &condition.message);
    let surge = "A rollout starts new pods beside the old ones. Raise the ResourceQuota, request less, or set maxSurge: 0 with maxUnavailable: 1.";
    Some(match refusal.or(refused.map(|event| &event.message)) {
        Some(message) if message.contains(EXCEEDED_QUOTA) && !scope.earlier_pods().is_empty() => {
            step.failed(message, surge)
        }
        Some(message) => {
            let lookup = Lookup { cluster: scope.cluster, answers, user: owner };
            step.failed(message, &advice::refused_pod(message, lookup))
        }
        // The schedule has its own step.
        None if owner.spec.suspend && owner.kind == Kind::CronJob => return None,
        None if owner.kind == Kind::CronJob => {
            let zone = if root.spec.time_zone.is_empty() { "UTC" } else { &root.spec.time_zone };
            step.waiting(&format!("Waiting for the schedule {}, in {zone}", root.spec.schedule))
        }
        // The rollout has its own step.
        None if !scope.earlier_pods().is_empty() => return None,
        None => step.waiting(&format!("{existing} of {} created", count(desired, "pod"))),
    })
}

/// Whether a TrafficPolicy has scaled the workload to zero.
pub(super) fn sleeps(cluster: &Cluster, workload: &Object) -> bool {
    let mut policies = cluster.list(Kind::TrafficPolicy, &workload.metadata.namespace);
    (workload.kind, workload.spec.replicas) == (Kind::Deployment, Some(0))
        && policies.any(|policy| policy.spec.scale_to_zero["deployment"] == workload.name())
}
