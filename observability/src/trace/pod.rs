//! Steps of one pod, from its creation to its readiness.

use skiff_api::scheduling::{Explanation, Verdict};
use skiff_api::{messages, reasons};

use super::foreign::{kubelet, runtime};
use super::references::Lookup;
use super::{
    Answers, PATIENCE_SECONDS, Scope, Stage, State, Step, advice, container, progress, workload,
};
use crate::kind::Kind;
use crate::marks::Milestone;
use crate::object::Object;

/// Greatest number of containers of a pod that get steps.
const MAX_CONTAINERS: usize = 32;
/// Warnings of nodes that no state of the pod shows.
const SILENT_WARNINGS: &[&str] =
    &[reasons::FAILED_KILL_POD, reasons::FAILED_UNMOUNT, kubelet::DNS_CONFIG_FORMING];
/// Failures of a pod's sandbox, and of its volumes.
const NO_SANDBOX: &[&str] =
    &[reasons::FAILED_CREATE_POD_SANDBOX, reasons::FAILED_CREATE_POD_CONTAINER];
const NO_VOLUME: &[&str] =
    &[reasons::FAILED_MOUNT, kubelet::FILESYSTEM_MISMATCH, kubelet::FAILED_MAP_VOLUME];

pub(super) fn steps(scope: &Scope<'_>, pod: &Object, answers: &Answers) -> Vec<Step> {
    let lookup = Lookup { cluster: scope.cluster, answers, user: pod };
    let mut steps = path(scope, lookup);
    if scope.cluster.owner(pod).is_some_and(|owner| progress::is_outdated(pod, owner)) {
        let remedy = format!(
            "The template has changed since, but a StatefulSet waits for a broken pod instead of replacing it: skiffctl delete {}",
            advice::target(pod)
        );
        let failed = steps
            .iter_mut()
            .filter(|step| step.state == State::Failed && step.stage != Stage::Node);
        failed.for_each(|step| step.advice = Some(remedy.clone()));
    }
    if !skiff_api::pod::is_terminal_phase(&pod.status.phase) {
        steps.extend(
            [unmounted_volume(pod), lingering_sidecar(pod, answers), node_warning(lookup)]
                .into_iter()
                .flatten(),
        );
    }
    steps
}

/// The reason why a workload's deleted pod stays. Only a StatefulSet waits for it.
pub(super) fn undeleted(scope: &Scope<'_>, answers: &Answers) -> Option<Step> {
    let is_awaited = scope.root.kind == Kind::StatefulSet;
    let owners = scope.cluster.children(scope.root, Kind::ReplicaSet).chain([scope.root]);
    let pods = owners.flat_map(|owner| scope.cluster.children(owner, Kind::Pod));
    let pod =
        pods.filter(|pod| pod.is_deleting()).min_by_key(|pod| pod.metadata.deletion_timestamp)?;
    let lookup = Lookup { cluster: scope.cluster, answers, user: pod };
    match node_obstacle(lookup, &[]).or_else(|| progress::deletion(pod, answers))? {
        step if is_awaited || scope.pods.is_empty() => Some(step),
        step => (step.state == State::Failed).then_some(Step { state: State::Warning, ..step }),
    }
}

/// The steps up to the first one that blocks.
fn path(scope: &Scope<'_>, lookup: Lookup<'_>) -> Vec<Step> {
    let pod = lookup.user;
    let why = lookup.answers.explanations.get(&pod.metadata.uid);
    let mut steps = Vec::from_iter((scope.root.kind != Kind::Pod).then(|| workload::creation(pod)));
    if pod.spec.node_name.is_empty() {
        steps.push(pending(lookup, why));
        return steps;
    }
    steps.push(scheduled(pod, why));
    let events = scope.cluster.events(pod);
    steps.extend(node_obstacle(lookup, &events));
    if pod.is_deleting() {
        return steps;
    }
    let inits = pod.spec.init_containers.len();
    for (index, spec) in pod.containers().enumerate().take(MAX_CONTAINERS) {
        // Init containers start one by one, the others together.
        if index <= inits && steps.iter().any(Step::blocks) {
            break;
        }
        let must_end = index < inits && spec.restart_policy != "Always";
        steps.extend(container::steps(lookup, spec, must_end, &events));
    }
    if !steps.iter().any(Step::blocks) && pod.status.phase != "Succeeded" {
        steps.push(readiness(pod));
    }
    // A time that is rounded to seconds must not put a step before its cause.
    let mut latest = pod.marks.created.time;
    for step in steps.iter_mut().filter(|step| step.state == State::Done) {
        latest = latest.max(step.time);
        if !step.exact {
            step.time = latest;
        }
    }
    steps
}

fn scheduled(pod: &Object, why: Option<&Explanation>) -> Step {
    let mut message = format!("Assigned to {}", pod.spec.node_name);
    match why.map(|why| (why, &why.ranking[..])) {
        Some((why, [first, second, ..])) => {
            message += &format!(
                ": {} of {} nodes were compared; it scored {}, {} scored {}",
                why.fitting, why.nodes, first.score, second.name, second.score
            );
        }
        Some((why, _)) if why.fitting == 1 && why.verdict == Verdict::Scheduled => {
            message += ": the only candidate"
        }
        _ => {}
    }
    let rounded = pod.condition("PodScheduled").and_then(|one| one.last_transition_time);
    Step::new(Stage::Scheduler, pod, "")
        .at(pod.marks.of(&Milestone::Scheduled), rounded)
        .done(&message)
}

fn pending(lookup: Lookup<'_>, why: Option<&Explanation>) -> Step {
    let pod = lookup.user;
    let step = Step::new(Stage::Scheduler, pod, "");
    match (why.map(|why| (why.verdict, why)), pod.condition("PodScheduled")) {
        (Some((Verdict::Unschedulable | Verdict::Gated, why)), _) => {
            let message = why.message.split(messages::PREEMPTION).next().unwrap_or_default();
            step.failed(message, &advice::unschedulable(lookup, why))
        }
        (Some((Verdict::Ignored, why)), _)
            if why.message.contains(messages::SCHEDULER_NAME_FIELD) =>
        {
            step.failed(&why.message, "Run that scheduler, or remove spec.schedulerName.")
        }
        (Some((Verdict::Ignored, why)), _) if !why.changes.is_empty() => {
            step.failed(&why.message, &advice::unschedulable(lookup, why))
        }
        // Another program schedules, and only the pod has its reasons.
        (Some((Verdict::Ignored, _)), Some(refusal)) => step.failed(&refusal.message, ""),
        (Some((Verdict::Ignored, why)), None) => step.waiting(&why.message),
        (Some((Verdict::Preempting, _)), _) => step.waiting("Other pods are ending to make room"),
        (Some((Verdict::Schedulable, why)), _) if why.node.is_some() => step.waiting(&why.message),
        (None, Some(condition)) => step.failed(
            &condition.message,
            &format!("See the reasons of each node: skiffctl why {}", advice::target(pod)),
        ),
        _ => step.waiting("Waiting for a node"),
    }
}

/// The reason why the node runs no containers of the pod.
fn node_obstacle(lookup: Lookup<'_>, events: &[&Object]) -> Option<Step> {
    let Lookup { cluster, user: pod, .. } = lookup;
    let step = Step::new(Stage::Node, pod, "");
    let status = &pod.status;
    let name = &pod.spec.node_name;
    if status.phase == "Failed" && !status.reason.is_empty() {
        return Some(step.failed(
            &format!("{}: {}", status.reason, status.message),
            &advice::ended_by_node(pod),
        ));
    }
    if skiff_api::pod::is_terminal_phase(&status.phase) {
        return None;
    }
    match cluster.find(Kind::Node, "", name) {
        Some(node) if !node.is("Ready") => {
            return Some(
                step.failed(&format!("Node {name} is not ready"), &advice::lost_node(pod)),
            );
        }
        None if cluster.list(Kind::Node, "").next().is_some() => {
            return Some(step.failed(
                &format!("Node {name} does not exist"),
                "Correct or remove spec.nodeName.",
            ));
        }
        _ => {}
    }
    if pod.is_deleting() {
        return None;
    }
    // After a reboot a running pod needs its volumes and its network again.
    let prepared = pod.condition("PodReadyToStartContainers");
    if prepared.map_or(status.phase == "Running", |condition| condition.status == "True") {
        return None;
    }
    failed_preparation(lookup, events)
}

/// The reason why the pod lacks a volume or its network. The newest event is first.
fn failed_preparation(lookup: Lookup<'_>, events: &[&Object]) -> Option<Step> {
    let pod = lookup.user;
    // An event about a container shows that earlier failures are over.
    let recent = || events.iter().take_while(|event| event.involved_object.field_path.is_empty());
    let is_unattached = |event: &Object| {
        let volume = messages::volume_in(&event.message);
        let last = recent().find(|one| {
            matches!(
                &*one.reason,
                reasons::FAILED_ATTACH_VOLUME | reasons::SUCCESSFUL_ATTACH_VOLUME
            ) && messages::volume_in(&one.message) == volume
        });
        event.reason == reasons::FAILED_ATTACH_VOLUME
            && last.is_some_and(|last| last.reason == event.reason)
    };
    // A missing attachment is the cause of a failed mount.
    let failure = recent().find(|event| is_unattached(event)).or_else(|| {
        recent().find(|event| NO_VOLUME.iter().chain(NO_SANDBOX).any(|it| event.reason == *it))
    })?;
    let (stage, advice) = if NO_SANDBOX.contains(&failure.reason.as_str()) {
        let node = &pod.spec.node_name;
        let has = |parts: &[&str]| advice::has_any(&failure.message, parts);
        let general = if has(&[messages::RUNTIME_CLASS]) || has(runtime::NO_HANDLER) {
            format!(
                "Install the RuntimeClass's handler in the Docker of node {node}, or remove runtimeClassName."
            )
        } else if has(runtime::SYSCTL) {
            "Correct securityContext.sysctls.".into()
        } else {
            format!("Run `skiff check` on node {node}; the agent tries again.")
        };
        (Stage::Node, lookup.remedy(&failure.message).unwrap_or(general))
    } else {
        (Stage::Volume, advice::volume(failure, lookup))
    };
    Some(Step::new(stage, pod, "").at_creation(failure).failed(&failure.message, &advice))
}

fn readiness(pod: &Object) -> Step {
    let step = Step::new(Stage::Probe, pod, "");
    match pod.condition("Ready") {
        Some(ready) if ready.status == "True" => {
            let is_probed = pod.containers().any(|one| one.readiness_probe.is_some());
            let message = if is_probed {
                "Ready: the readiness probe passed"
            } else {
                "Ready: it has no readiness probe"
            };
            step.at(pod.marks.of(&Milestone::Ready), ready.last_transition_time).done(message)
        }
        Some(ready) if ready.reason == reasons::READINESS_GATES_NOT_READY => step.failed(
            &ready.message,
            "Run the controller that sets this condition, or remove spec.readinessGates.",
        ),
        _ => step.waiting("Not ready yet"),
    }
}

fn unmounted_volume(pod: &Object) -> Option<Step> {
    let mounts =
        || pod.containers().flat_map(|one| one.volume_mounts.iter().chain(&one.volume_devices));
    let volume = pod.spec.volumes.iter().find(|volume| {
        let sources = [&volume.persistent_volume_claim, &volume.config_map, &volume.secret];
        sources.into_iter().flatten().any(|source| !source.optional)
            && !mounts().any(|mount| mount.name == volume.name)
    })?;
    Some(Step::new(Stage::Volume, pod, "unmounted").warning(
        &format!("No container mounts volume {}", volume.name),
        "Add it to a container's volumeMounts, or remove it.",
    ))
}

/// A container that keeps a Job's pod running after another one has done the work.
fn lingering_sidecar(pod: &Object, answers: &Answers) -> Option<Step> {
    pod.controller().filter(|owner| owner.kind == "Job")?;
    let statuses = &pod.status.container_statuses;
    let running = &statuses.iter().find(|one| one.state.running.is_some())?.name;
    let done = statuses.iter().find(|one| {
        let ended = one.state.terminated.as_ref().filter(|ended| ended.exit_code == 0);
        ended.and_then(|ended| answers.seconds_since(ended.finished_at)) >= Some(PATIENCE_SECONDS)
    })?;
    Some(Step::new(Stage::Container, pod, "").warning(
        &format!("Container {} has completed, but {running} keeps the Job from ending", done.name),
        &format!(
            "If {running} is a sidecar, move it to initContainers with restartPolicy: Always."
        ),
    ))
}

fn node_warning(Lookup { cluster, answers, user: pod }: Lookup<'_>) -> Option<Step> {
    let step = Step::new(Stage::Node, pod, "warning");
    if let Some(resize) = pod.condition("PodResizePending") {
        return Some(step.warning(&format!("The resize waits: {}", resize.message), ""));
    }
    let mut events = cluster.events(pod).into_iter().filter(|event| answers.is_recent(event));
    let event = events.find(|event| SILENT_WARNINGS.contains(&event.reason.as_str()))?;
    Some(step.warning(&event.message, ""))
}
