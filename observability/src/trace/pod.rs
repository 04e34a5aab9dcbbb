//! Steps of one pod, from its creation to its readiness.

use skiff_api::scheduling::{Explanation, Verdict};

use super::{Scope, Stage, State, Step, advice, container, workload};
use crate::kind::Kind;
use crate::marks::Milestone;
use crate::object::Object;

/// Greatest number of containers of a pod that get steps.
const MAX_CONTAINERS: usize = 32;

pub(super) fn steps(scope: &Scope<'_>, pod: &Object, why: Option<&Explanation>) -> Vec<Step> {
    let mut steps = Vec::from_iter((scope.root.kind != Kind::Pod).then(|| workload::creation(pod)));
    if pod.spec.node_name.is_empty() {
        steps.push(pending(pod, why));
        return steps;
    }
    steps.push(scheduled(pod, why));
    let events = scope.cluster.events(pod);
    steps.extend(node_obstacle(scope, pod, &events));
    let inits = pod.spec.init_containers.len();
    for (index, spec) in pod.containers().enumerate().take(MAX_CONTAINERS) {
        // Init containers start one by one, the others together.
        if index <= inits && steps.iter().any(Step::blocks) {
            break;
        }
        let must_end = index < inits && spec.restart_policy != "Always";
        steps.extend(container::steps(pod, spec, must_end, &events));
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

fn pending(pod: &Object, why: Option<&Explanation>) -> Step {
    let step = Step::new(Stage::Scheduler, pod, "");
    match (why.map(|why| (why.verdict, why)), pod.condition("PodScheduled")) {
        (Some((Verdict::Unschedulable | Verdict::Gated, why)), _) => {
            let message = why.message.split(" preemption:").next().unwrap_or_default();
            step.failed(message, &advice::unschedulable(pod, why))
        }
        (Some((Verdict::Ignored, why)), _) if why.message.contains("schedulerName") => {
            step.failed(&why.message, "Run that scheduler, or remove spec.schedulerName.")
        }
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
fn node_obstacle(scope: &Scope<'_>, pod: &Object, events: &[&Object]) -> Option<Step> {
    let (step, status, name) = (Step::new(Stage::Node, pod, ""), &pod.status, &pod.spec.node_name);
    if status.phase == "Failed" && !status.reason.is_empty() {
        return Some(step.failed(
            &format!("{}: {}", status.reason, status.message),
            &advice::ended_by_node(pod),
        ));
    }
    if skiff_api::pod::is_terminal_phase(&status.phase) {
        return None;
    }
    match scope.cluster.find(Kind::Node, "", name) {
        Some(node) if !node.is("Ready") => {
            return Some(
                step.failed(&format!("Node {name} is not ready"), &advice::lost_node(pod)),
            );
        }
        None if scope.cluster.list(Kind::Node, "").next().is_some() => {
            return Some(step.failed(
                &format!("Node {name} does not exist"),
                "Correct or remove spec.nodeName.",
            ));
        }
        _ => {}
    }
    if pod.is_deleting() {
        return Some(step.waiting("The pod is being deleted"));
    }
    // After a reboot a running pod needs its volumes and its network again.
    let prepared = pod.condition("PodReadyToStartContainers");
    if prepared.map_or(status.phase == "Running", |condition| condition.status == "True") {
        return None;
    }
    failed_preparation(pod, events)
}

/// The reason why the pod lacks a volume or its network. The newest event is first.
fn failed_preparation(pod: &Object, events: &[&Object]) -> Option<Step> {
    // An event about a container shows that earlier failures are over.
    let recent = || events.iter().take_while(|event| event.involved_object.field_path.is_empty());
    let is_unattached = |event: &Object| {
        let volume = event.message.split('"').nth(1);
        let last = recent().find(|one| {
            one.reason.ends_with("AttachVolume") && one.message.split('"').nth(1) == volume
        });
        event.reason == "FailedAttachVolume" && last.is_some_and(|last| last.reason == event.reason)
    };
    // A missing attachment is the cause of a failed mount.
    let failure = recent().find(|event| is_unattached(event)).or_else(|| {
        let reasons = ["FailedMount", "FailedMapVolume", "FailedCreatePod"];
        recent().find(|event| reasons.iter().any(|reason| event.reason.starts_with(*reason)))
    })?;
    let (stage, advice) = if failure.reason.starts_with("FailedCreatePod") {
        let node = &pod.spec.node_name;
        let general = format!("Run `skiff check` on node {node}; the agent tries again.");
        (Stage::Node, advice::missing_reference(&failure.message, pod).unwrap_or(general))
    } else {
        (Stage::Volume, advice::volume(failure, pod))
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
        Some(ready) if ready.reason == "ReadinessGatesNotReady" => step.failed(
            &ready.message,
            "Run the controller that sets this condition, or remove spec.readinessGates.",
        ),
        _ => step.waiting("Not ready yet"),
    }
}
