//! Builds the entries of the `skiffctl trace` report that describe a whole workload instead of one
//! pod. They cover the workload's rollout, its cron schedule and its deletion.

use skiff_api::reasons;

use super::advice::{self, join_as_truncated_list};
use super::correction::Correction;
use super::labels::correct_service_selector;
use super::network::template_matches_selector;
use super::{
    Answers, NORMAL_DELAY_SECONDS, Scope, Stage, State, Step, count_with_noun, pod_status,
};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::{Object, array_items};

/// If a CronJob has at least this many unfinished Jobs, the trace warns that its Jobs are
/// accumulating.
const TOO_MANY_ACTIVE_JOBS: usize = 3;

/// Returns the entries of the `skiffctl trace` report that describe the traced object as a whole,
/// such as the progress of its rollout.
pub(super) fn steps(scope: &Scope<'_>, answers: &Answers) -> Vec<Step> {
    let kind_specific_steps = match scope.root.kind {
        Kind::Deployment => [diagnose_deployment_rollout(scope), None],
        Kind::StatefulSet => {
            [diagnose_pods_with_old_template(scope), governing_service_warning(scope, scope.root)]
        }
        Kind::DaemonSet => {
            [diagnose_pods_with_old_template(scope), describe_nodes_excluded_by_daemon_set(scope)]
        }
        Kind::CronJob => [cron_job_warning(scope, answers), None],
        Kind::Service => [
            stateful_set_of_service(scope)
                .and_then(|stateful_set| governing_service_warning(scope, stateful_set)),
            None,
        ],
        _ => [None, None],
    };
    kind_specific_steps
        .into_iter()
        .chain([deletion_step(scope.root, answers), evicted_pod_warning(scope, answers)])
        .flatten()
        .collect()
}

/// Returns an entry for the `skiffctl trace` report that explains why a terminating object still
/// exists. Returns `None` if the object is not terminating.
pub(super) fn deletion_step(object: &Object, answers: &Answers) -> Option<Step> {
    // The `deletionTimestamp` of a pod is the end of its grace period, so this value is negative
    // until the grace period ends.
    let seconds_overdue = answers.clock.seconds_since(Some(object.metadata.deletion_timestamp?));
    let step = Step::new(Stage::Controller, object, "deletion");
    let finalizers = &object.metadata.finalizers;
    let is_third_party = |name: &&String| {
        !name.contains("kubernetes.io/")
            && !["foregroundDeletion", "orphan"].contains(&name.as_str())
    };
    let custom_finalizers = join_as_truncated_list(finalizers.iter().filter(is_third_party), ", ");
    Some(match seconds_overdue {
        Some(seconds) if seconds < -NORMAL_DELAY_SECONDS => step.mark_as_waiting(
            "The pod is being deleted. If a container ignores SIGTERM or has a slow preStop \
             hook, this can take all of terminationGracePeriodSeconds",
        ),
        Some(1..) if !custom_finalizers.is_empty() => step.failed(
            &format!("The deletion of the object waits for the finalizer {custom_finalizers}"),
            &format!(
                "Run the controller that removes this finalizer. If there is no such \
                 controller, remove the finalizer from metadata.finalizers: skiffctl edit {}",
                advice::command_arguments_for(object)
            ),
        ),
        _ if finalizers.is_empty() => step.mark_as_waiting("The object is being deleted"),
        _ => step.mark_as_waiting(&format!(
            "The object is being deleted, and waits for the finalizer {}",
            join_as_truncated_list(finalizers, ", ")
        )),
    })
}

/// Returns whether a StatefulSet's pod was created from an older pod template than its `owner` has
/// now.
pub(super) fn has_outdated_template(pod: &Object, owner: &Object) -> bool {
    let observed = pod.metadata.labels.get("controller-revision-hash");
    let desired = &owner.status.update_revision;
    !desired.is_empty() && observed.is_some_and(|observed| observed != desired)
}

/// Returns an entry for the `skiffctl trace` report if a Deployment's rollout is in progress or
/// stuck.
fn diagnose_deployment_rollout(scope: &Scope<'_>) -> Option<Step> {
    let root = scope.root;
    let revision = &scope.intermediate?.metadata.annotations.revision;
    let step = Step::new(Stage::Controller, root, "rollout");
    let old_pods = scope.pods_of_old_revisions();
    let ready_old_pods = old_pods.iter().filter(|pod| pod.has_true_condition("Ready")).count();
    let is_late = root
        .condition("Progressing")
        .is_some_and(|condition| condition.reason == reasons::PROGRESS_DEADLINE_EXCEEDED);
    let is_failing = scope.pods.iter().any(|pod| pod_status(pod).0 == State::Failed);
    if ready_old_pods > 0 && (is_late || is_failing) {
        return Some(step.warning(
            &format!(
                "The rollout of revision {revision} is stuck, with {} of an earlier revision \
                 still serving",
                count_with_noun(ready_old_pods, "pod")
            ),
            &format!(
                "Fix the new pods, or roll back: skiffctl rollout undo {}",
                advice::command_arguments_for(root)
            ),
        ));
    }
    (!old_pods.is_empty()).then(|| {
        step.mark_as_waiting(&format!(
            "Rolling out revision {revision}: {} to replace",
            count_with_noun(old_pods.len(), "pod")
        ))
    })
}

/// Returns an entry for the `skiffctl trace` report if some pods of a StatefulSet or DaemonSet
/// still use an old pod template. The entry is a warning if the update strategy keeps these pods
/// from being updated.
fn diagnose_pods_with_old_template(scope: &Scope<'_>) -> Option<Step> {
    let root = scope.root;
    let strategy = &scope.root.spec.update_strategy;
    let outdated_pods = match root.kind {
        Kind::DaemonSet => usize::try_from(
            root.status.current_number_scheduled - root.status.updated_number_scheduled,
        )
        .ok()?,
        _ => scope.pods.iter().filter(|pod| has_outdated_template(pod, root)).count(),
    };
    let step = Step::new(Stage::Controller, root, "rollout");
    let message = format!(
        "An earlier pod template is still used by {}",
        count_with_noun(outdated_pods, "pod")
    );
    Some(match strategy["rollingUpdate"]["partition"].as_i64() {
        _ if outdated_pods == 0 => return None,
        _ if strategy["type"] == "OnDelete" => step.warning(
            &format!("{message}, because the update strategy is OnDelete"),
            "Delete the outdated pods, or set updateStrategy.type to RollingUpdate.",
        ),
        Some(partition @ 1..) => step.warning(
            &format!("{message}, because the rolling update stops at partition {partition}"),
            "To update all pods, set updateStrategy.rollingUpdate.partition to 0.",
        ),
        _ => step.mark_as_waiting(&message),
    })
}

/// Finds a StatefulSet whose `serviceName` refers to the traced Service.
fn stateful_set_of_service<'a>(scope: &Scope<'a>) -> Option<&'a Object> {
    let mut stateful_sets = scope.cluster.list(Kind::StatefulSet, &scope.root.metadata.namespace);
    stateful_sets.find(|stateful_set| stateful_set.spec.service_name == scope.root.name())
}

/// Checks the headless Service that gives a StatefulSet's pods their DNS names. Returns a warning
/// if the Service is missing, is not headless, or does not select the pods.
fn governing_service_warning(scope: &Scope<'_>, stateful_set: &Object) -> Option<Step> {
    let cluster = scope.cluster;
    let name = &stateful_set.spec.service_name;
    let service =
        cluster.get_by_kind_and_name(Kind::Service, &stateful_set.metadata.namespace, name);
    let (fault, remedy) = match service {
        _ if name.is_empty() || !cluster.may_read(Kind::Service) => return None,
        None => ("does not exist", missing_governing_service_remedy(cluster, stateful_set)),
        Some(service) if service.cluster_ip().is_some() => (
            "is not headless",
            "To give each pod a name in DNS, create the Service again with clusterIP: None.".into(),
        ),
        Some(service) => {
            let pod = cluster.owned_objects(stateful_set, Kind::Pod).next()?;
            if service.selects_pod(pod) {
                return None;
            }
            let remedy = correct_service_selector(service, pod)
                .unwrap_or_else(|| "Set the Service's selector to the pods' labels.".into());
            ("does not select the StatefulSet's pods", remedy)
        }
    };
    let message =
        format!("Service {name}, the serviceName of {}, {fault}", stateful_set.kind_and_name());
    Some(
        Step::new(Stage::Endpoint, stateful_set, "")
            .attributed_to(service.unwrap_or(stateful_set))
            .warning(&message, &remedy),
    )
}

/// Returns advice for a StatefulSet whose `serviceName` refers to no Service.
fn missing_governing_service_remedy(cluster: &Cluster, stateful_set: &Object) -> String {
    let name = &stateful_set.spec.service_name;
    let services = cluster.list(Kind::Service, &stateful_set.metadata.namespace);
    // A Service that selects other pods belongs to another application.
    let is_suitable = |service: &&Object| {
        service.spec.cluster_ips == ["None"]
            && service.selector_labels().next().is_some()
            && template_matches_selector(stateful_set, service)
    };
    let suitable_names = services.filter(is_suitable).map(Object::name);
    let create =
        format!("Service {name} with clusterIP: None and the pods' labels as its selector");
    match Correction::find(name, suitable_names) {
        Some(correction) => format!(
            "{}, which requires creating the StatefulSet again. Or create {create}.",
            correction.advise("serviceName")
        ),
        None => format!("Create {create}."),
    }
}

/// Returns a `skiffctl trace` entry that lists the nodes excluded by a DaemonSet's pod template.
/// The DaemonSet runs no pod on these nodes.
fn describe_nodes_excluded_by_daemon_set(scope: &Scope<'_>) -> Option<Step> {
    let root = scope.root;
    let has_all_pods =
        usize::try_from(root.status.desired_number_scheduled) == Ok(scope.pods.len());
    let nodes_with_pod =
        std::collections::BTreeSet::from_iter(scope.pods.iter().map(|pod| &*pod.spec.node_name));
    let omitted =
        scope.cluster.list(Kind::Node, "").filter(|node| !nodes_with_pod.contains(node.name()));
    let with_reason = |node: &Object| match array_items(&node.spec.taints)
        .find_map(|taint| taint["key"].as_str())
    {
        Some(taint) => format!("{} (it has the taint {taint})", node.name()),
        None => node.name().to_owned(),
    };
    let nodes = join_as_truncated_list(omitted.map(with_reason), ", ");
    (has_all_pods
        && !nodes_with_pod.is_empty()
        && !nodes_with_pod.contains("")
        && !nodes.is_empty())
    .then(|| {
        let message =
            format!("The DaemonSet's nodeSelector, affinity and tolerations leave out {nodes}");
        Step::new(Stage::Controller, root, "nodes").done_with_message(&message)
    })
}

/// Warns if a CronJob is suspended, has too many unfinished Jobs, or has an Event about a problem.
fn cron_job_warning(scope: &Scope<'_>, answers: &Answers) -> Option<Step> {
    let root = scope.root;
    let events = scope.cluster.events_about(scope.root);
    let step = Step::new(Stage::Controller, root, "schedule");
    if root.spec.suspend {
        return Some(step.warning(
            "Suspended: the CronJob starts no new Jobs",
            "To start Jobs again, set spec.suspend to false.",
        ));
    }
    let active = scope
        .cluster
        .owned_objects(root, Kind::Job)
        .filter(|job| !job.has_true_condition("Complete") && !job.has_true_condition("Failed"))
        .count();
    let long_job_remedy = "Make the Job's program exit when it is done, or limit its run time with \
         activeDeadlineSeconds.";
    if active >= TOO_MANY_ACTIVE_JOBS && root.spec.concurrency_policy == "Allow" {
        return Some(step.warning(
            &format!("{active} Jobs of this CronJob have not finished"),
            long_job_remedy,
        ));
    }
    // Ignore an Event that is older than the last change of the CronJob's spec.
    let is_current = |event: &&&Object| {
        root.marks
            .spec_changes
            .last()
            .is_none_or(|change| change.mark.revision < event.marks.modified.revision)
    };
    let event = events.first().filter(is_current)?;
    let remedy = match event.reason.as_str() {
        reasons::JOB_ALREADY_ACTIVE if active > 0 => long_job_remedy,
        reasons::MISS_SCHEDULE => "Raise or remove startingDeadlineSeconds.",
        reasons::INVALID_SCHEDULE | reasons::UNPARSEABLE_SCHEDULE => {
            "Correct spec.schedule. Its five fields are minute, hour, day of the month, month \
             and day of the week."
        }
        // The controller reports `UnexpectedJob` if a user creates a Job from the CronJob by hand.
        // That is harmless, so the trace does not warn about it.
        reason
            if reason != reasons::UNEXPECTED_JOB
                && event.r#type == "Warning"
                && answers.was_written_recently(event) =>
        {
            ""
        }
        _ => return None,
    };
    Some(step.warning(&event.message, remedy))
}

/// Warns about a pod that its node has recently evicted, because the pod's replacement will
/// probably be evicted too.
fn evicted_pod_warning(scope: &Scope<'_>, answers: &Answers) -> Option<Step> {
    let pods = scope.cluster.owned_objects(scope.intermediate.unwrap_or(scope.root), Kind::Pod);
    let evicted = pods
        .filter(|pod| pod.status.reason == reasons::EVICTED && answers.was_written_recently(pod));
    let pod = evicted.max_by_key(|pod| pod.marks.created.revision)?;
    (!scope.pods_shown_in_trace().any(|shown| shown.status.reason == reasons::EVICTED)).then(|| {
        let message = format!("Evicted: {}", pod.status.message);
        Step::new(Stage::Node, pod, "").warning(&message, &advice::terminated_by_node_remedy(pod))
    })
}
