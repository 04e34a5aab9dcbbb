//! Steps of a workload as a whole: its rollout, its schedule and its deletion.

use skiff_api::reasons;

use super::advice::{self, listed};
use super::{Answers, PATIENCE_SECONDS, Scope, Stage, State, Step, count, pod_status};
use crate::kind::Kind;
use crate::object::{Object, items};

/// Number of a CronJob's running Jobs from which they pile up.
const PILE: usize = 3;

pub(super) fn steps(scope: &Scope<'_>, answers: &Answers) -> Vec<Step> {
    let own = match scope.root.kind {
        Kind::Deployment => [rollout(scope), None],
        Kind::StatefulSet => [held_update(scope), governing_service(scope, scope.root)],
        Kind::DaemonSet => [held_update(scope), omitted_nodes(scope)],
        Kind::CronJob => [schedule(scope, answers), None],
        Kind::Service => [governed_set(scope).and_then(|set| governing_service(scope, set)), None],
        _ => [None, None],
    };
    own.into_iter()
        .chain([deletion(scope.root, answers), replaced_pod(scope, answers)])
        .flatten()
        .collect()
}

/// An object that stays after its deletion.
pub(super) fn deletion(object: &Object, answers: &Answers) -> Option<Step> {
    // A pod's timestamp is the end of its grace period.
    let overdue = answers.seconds_since(Some(object.metadata.deletion_timestamp?));
    let step = Step::new(Stage::Controller, object, "deletion");
    let finalizers = &object.metadata.finalizers;
    let is_foreign = |name: &&String| {
        !name.contains("kubernetes.io/")
            && !["foregroundDeletion", "orphan"].contains(&name.as_str())
    };
    let foreign = listed(finalizers.iter().filter(is_foreign), ", ");
    Some(match overdue {
        Some(overdue) if overdue < -PATIENCE_SECONDS => step.waiting(
            "It is being deleted: containers that ignore SIGTERM, and preStop hooks, get all of terminationGracePeriodSeconds",
        ),
        Some(1..) if !foreign.is_empty() => step.failed(
            &format!("Its deletion waits for the finalizer {foreign}"),
            &format!("Run the controller that removes it. If there is none, remove it from metadata.finalizers: skiffctl edit {}", advice::target(object)),
        ),
        _ if finalizers.is_empty() => step.waiting("It is being deleted"),
        _ => step.waiting(&format!("It is being deleted, after the finalizer {}", listed(finalizers, ", "))),
    })
}

/// Whether a StatefulSet's pod has an earlier template than its owner.
pub(super) fn is_outdated(pod: &Object, owner: &Object) -> bool {
    let own = pod.metadata.labels.get("controller-revision-hash");
    let wanted = &owner.status.update_revision;
    !wanted.is_empty() && own.is_some_and(|own| own != wanted)
}

fn rollout(scope: &Scope<'_>) -> Option<Step> {
    let root = scope.root;
    let revision = &scope.intermediate?.metadata.annotations.revision;
    let step = Step::new(Stage::Controller, root, "rollout");
    let old = scope.earlier_pods();
    let ready = old.iter().filter(|pod| pod.is("Ready")).count();
    let is_late = root
        .condition("Progressing")
        .is_some_and(|one| one.reason == reasons::PROGRESS_DEADLINE_EXCEEDED);
    let is_failing = scope.pods.iter().any(|pod| pod_status(pod).0 == State::Failed);
    if ready > 0 && (is_late || is_failing) {
        return Some(step.warning(
            &format!("The rollout of revision {revision} is stuck, with {} of an earlier one still serving", count(ready, "pod")),
            &format!("Mend the new pods, or go back: skiffctl rollout undo {}", advice::target(root)),
        ));
    }
    (!old.is_empty()).then(|| {
        step.waiting(&format!(
            "Rolling out revision {revision}: {} to replace",
            count(old.len(), "pod")
        ))
    })
}

/// An update that the strategy keeps from pods.
fn held_update(scope: &Scope<'_>) -> Option<Step> {
    let root = scope.root;
    let strategy = &scope.root.spec.update_strategy;
    let old = match root.kind {
        Kind::DaemonSet => usize::try_from(
            root.status.current_number_scheduled - root.status.updated_number_scheduled,
        )
        .ok()?,
        _ => scope.pods.iter().filter(|pod| is_outdated(pod, root)).count(),
    };
    let step = Step::new(Stage::Controller, root, "rollout");
    let message = format!("An earlier template still runs in {}", count(old, "pod"));
    Some(match strategy["rollingUpdate"]["partition"].as_i64() {
        _ if old == 0 => return None,
        _ if strategy["type"] == "OnDelete" => step.warning(
            &format!("{message}: the strategy is OnDelete"),
            "Delete these pods, or set updateStrategy.type to RollingUpdate.",
        ),
        Some(partition @ 1..) => step.warning(
            &format!("{message}: the update stops at partition {partition}"),
            "To update all pods, set updateStrategy.rollingUpdate.partition to 0.",
        ),
        _ => step.waiting(&message),
    })
}

/// A StatefulSet that has the traced Service as its `serviceName`.
fn governed_set<'a>(scope: &Scope<'a>) -> Option<&'a Object> {
    let mut sets = scope.cluster.list(Kind::StatefulSet, &scope.root.metadata.namespace);
    sets.find(|set| set.spec.service_name == scope.root.name())
}

/// The headless Service that gives a StatefulSet's pods their names.
fn governing_service(scope: &Scope<'_>, set: &Object) -> Option<Step> {
    let cluster = scope.cluster;
    let name = &set.spec.service_name;
    let service = cluster.find(Kind::Service, &set.metadata.namespace, name);
    let (fault, remedy) = match service {
        _ if name.is_empty() || !cluster.may_read(Kind::Service) => return None,
        None => (
            "does not exist",
            "Create that Service with clusterIP: None and the pods' labels as its selector.",
        ),
        Some(service) if service.cluster_ip().is_some() => (
            "is not headless",
            "For a name in DNS for each pod, create it again with clusterIP: None.",
        ),
        Some(service) if !service.selects(cluster.children(set, Kind::Pod).next()?) => {
            ("does not select its pods", "Set the Service's selector to the pods' labels.")
        }
        Some(_) => return None,
    };
    let message = format!("Service {name}, the serviceName of {}, {fault}", set.title());
    Some(
        Step::new(Stage::Endpoint, set, "").about(service.unwrap_or(set)).warning(&message, remedy),
    )
}

/// The nodes on which a DaemonSet wants no pod.
fn omitted_nodes(scope: &Scope<'_>) -> Option<Step> {
    let root = scope.root;
    let is_complete = usize::try_from(root.status.desired_number_scheduled) == Ok(scope.pods.len());
    let hosts =
        std::collections::BTreeSet::from_iter(scope.pods.iter().map(|pod| &*pod.spec.node_name));
    let omitted = scope.cluster.list(Kind::Node, "").filter(|node| !hosts.contains(node.name()));
    let with_reason =
        |node: &Object| match items(&node.spec.taints).find_map(|taint| taint["key"].as_str()) {
            Some(taint) => format!("{} (it has the taint {taint})", node.name()),
            None => node.name().to_owned(),
        };
    let nodes = listed(omitted.map(with_reason), ", ");
    (is_complete && !hosts.is_empty() && !hosts.contains("") && !nodes.is_empty()).then(|| {
        let message = format!("Its nodeSelector, affinity and tolerations leave out {nodes}");
        Step::new(Stage::Controller, root, "nodes").done(&message)
    })
}

fn schedule(scope: &Scope<'_>, answers: &Answers) -> Option<Step> {
    let root = scope.root;
    let events = scope.cluster.events(scope.root);
    let step = Step::new(Stage::Controller, root, "schedule");
    if root.spec.suspend {
        return Some(step.warning("Suspended", "To start Jobs again, set spec.suspend to false."));
    }
    let active = scope
        .cluster
        .children(root, Kind::Job)
        .filter(|job| !job.is("Complete") && !job.is("Failed"))
        .count();
    let limit = "Make the program end, or limit its time with activeDeadlineSeconds.";
    if active >= PILE && root.spec.concurrency_policy == "Allow" {
        return Some(step.warning(&format!("{active} of its Jobs have not ended"), limit));
    }
    let is_current = |event: &&&Object| {
        root.marks
            .changes
            .last()
            .is_none_or(|change| change.mark.revision < event.marks.modified.revision)
    };
    let event = events.first().filter(is_current)?;
    let remedy = match event.reason.as_str() {
        reasons::JOB_ALREADY_ACTIVE if active > 0 => limit,
        reasons::MISS_SCHEDULE => "Raise or remove startingDeadlineSeconds.",
        reasons::INVALID_SCHEDULE | reasons::UNPARSEABLE_SCHEDULE => {
            "Correct spec.schedule: minute, hour, day of the month, month, day of the week."
        }
        // A Job that is created by hand from the CronJob is unexpected, and harmless.
        reason
            if reason != reasons::UNEXPECTED_JOB
                && event.r#type == "Warning"
                && answers.is_recent(event) =>
        {
            ""
        }
        _ => return None,
    };
    Some(step.warning(&event.message, remedy))
}

/// A pod that its node has ended lately. Its successor probably meets the same end.
fn replaced_pod(scope: &Scope<'_>, answers: &Answers) -> Option<Step> {
    let pods = scope.cluster.children(scope.intermediate.unwrap_or(scope.root), Kind::Pod);
    let evicted =
        pods.filter(|pod| pod.status.reason == reasons::EVICTED && answers.is_recent(pod));
    let pod = evicted.max_by_key(|pod| pod.marks.created.revision)?;
    (!scope.shown().any(|shown| shown.status.reason == reasons::EVICTED)).then(|| {
        let message = format!("Evicted: {}", pod.status.message);
        Step::new(Stage::Node, pod, "").warning(&message, &advice::ended_by_node(pod))
    })
}
