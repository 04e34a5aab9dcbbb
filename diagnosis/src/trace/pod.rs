//! Builds the entries (steps) of the `skiffctl trace` report that describe one pod, from its
//! creation until it is ready.

use skiff_api::scheduling::{Explanation, Verdict};
use skiff_api::{messages, reasons};

use super::foreign::{kubelet, runtime};
use super::references::ReferenceLookup;
use super::{
    Answers, NORMAL_DELAY_SECONDS, Scope, Stage, State, Step, advice, container, progress,
    scheduling, workload,
};
use crate::kind::Kind;
use crate::marks::Milestone;
use crate::object::Object;

/// Maximum number of containers in one pod for which a trace shows steps.
const MAX_CONTAINERS: usize = 32;
/// A node reports some problems of a pod only in warning Events, not in the pod's status. These are
/// the values of `reason` in such Events.
const EVENT_ONLY_WARNING_REASONS: &[&str] =
    &[reasons::FAILED_KILL_POD, reasons::FAILED_UNMOUNT, kubelet::DNS_CONFIG_FORMING];
/// Reasons of the Events which report that a pod's sandbox could not be created.
const SANDBOX_FAILURE_REASONS: &[&str] =
    &[reasons::FAILED_CREATE_POD_SANDBOX, reasons::FAILED_CREATE_POD_CONTAINER];
/// Reasons of the Events which report that a pod's volume could not be mounted.
const VOLUME_FAILURE_REASONS: &[&str] =
    &[reasons::FAILED_MOUNT, kubelet::FILESYSTEM_MISMATCH, kubelet::FAILED_MAP_VOLUME];

/// Returns the entries of the `skiffctl trace` report for one pod: first the progress of its start,
/// and then any warnings about it.
pub(super) fn build_pod_trace_steps(
    scope: &Scope<'_>,
    pod: &Object,
    answers: &Answers,
) -> Vec<Step> {
    let lookup = ReferenceLookup { cluster: scope.cluster, answers, referrer: pod };
    let mut steps = diagnose_pod_startup(scope, lookup);
    if scope
        .cluster
        .controlling_owner(pod)
        .is_some_and(|owner| progress::has_outdated_template(pod, owner))
    {
        let remedy = format!(
            "The pod template has changed since this pod was created, but a StatefulSet waits \
             for a broken pod instead of replacing it. Delete the pod: skiffctl delete {}",
            advice::command_arguments_for(pod)
        );
        let failed = steps
            .iter_mut()
            .filter(|step| step.state == State::Failed && step.stage != Stage::Node);
        failed.for_each(|step| step.advice = Some(remedy.clone()));
    }
    if !skiff_api::pod::is_terminal_phase(&pod.status.phase) {
        steps.extend(
            [
                unmounted_volume_warning(pod),
                lingering_sidecar_warning(pod, answers),
                warn_about_pending_resize_or_pod_event(lookup),
            ]
            .into_iter()
            .flatten(),
        );
    }
    steps
}

/// Returns an entry for the `skiffctl trace` report that explains why a terminating pod of the
/// workload still exists.
///
/// A StatefulSet must wait for such a pod, so the entry is always returned for a StatefulSet. The
/// same applies to a workload that has no other pods. In all other cases, the entry is returned
/// only if it describes a failure, and this failure is downgraded to a warning.
pub(super) fn diagnose_terminating_pod(scope: &Scope<'_>, answers: &Answers) -> Option<Step> {
    let is_awaited = scope.root.kind == Kind::StatefulSet;
    let owners = scope.cluster.owned_objects(scope.root, Kind::ReplicaSet).chain([scope.root]);
    let pods = owners.flat_map(|owner| scope.cluster.owned_objects(owner, Kind::Pod));
    let pod = pods
        .filter(|pod| pod.is_terminating())
        .min_by_key(|pod| pod.metadata.deletion_timestamp)?;
    let lookup = ReferenceLookup { cluster: scope.cluster, answers, referrer: pod };
    let step =
        diagnose_node_problem(lookup, &[]).or_else(|| progress::deletion_step(pod, answers))?;
    if is_awaited || scope.pods.is_empty() {
        return Some(step);
    }
    (step.state == State::Failed).then_some(Step { state: State::Warning, ..step })
}

/// Returns the entries of the `skiffctl trace` report that describe a pod's start, from scheduling
/// to readiness. The list ends at the first phase that is still waiting or has failed.
fn diagnose_pod_startup(scope: &Scope<'_>, lookup: ReferenceLookup<'_>) -> Vec<Step> {
    let pod = lookup.referrer;
    let explanation = lookup.answers.explanations.get(&pod.metadata.uid);
    let mut steps = Vec::from_iter(
        (scope.root.kind != Kind::Pod).then(|| workload::describe_object_creation(pod)),
    );
    if pod.spec.node_name.is_empty() {
        steps.push(diagnose_unscheduled_pod(lookup, explanation));
        return steps;
    }
    steps.push(describe_node_assignment(pod, explanation));
    let events = scope.cluster.events_about(pod);
    steps.extend(diagnose_node_problem(lookup, &events));
    if pod.is_terminating() {
        return steps;
    }
    let init_count = pod.spec.init_containers.len();
    for (index, spec) in pod.all_containers().enumerate().take(MAX_CONTAINERS) {
        // Each init container, and the first regular container, can start only after everything
        // before it has succeeded. Stop here if something earlier is still waiting or has failed.
        // The regular containers start together, so they do not wait for each other.
        if index <= init_count && steps.iter().any(Step::is_waiting_or_failed) {
            break;
        }
        let is_regular_init = index < init_count && spec.restart_policy != "Always";
        steps.extend(container::build_container_trace_steps(
            lookup,
            spec,
            is_regular_init,
            &events,
        ));
    }
    if !steps.iter().any(Step::is_waiting_or_failed) && pod.status.phase != "Succeeded" {
        steps.push(readiness_step(pod));
    }
    // Timestamps in objects are rounded to seconds, so an entry of the report could appear to
    // happen before its cause. If an entry's time is not exact, raise it to the latest time of the
    // entries before it.
    let mut latest = pod.marks.created.time;
    for step in steps.iter_mut().filter(|step| step.state == State::Done) {
        latest = latest.max(step.time);
        if !step.exact {
            step.time = latest;
        }
    }
    steps
}

fn describe_node_assignment(pod: &Object, explanation: Option<&Explanation>) -> Step {
    let mut message = format!("Assigned to {}", pod.spec.node_name);
    match explanation.map(|explanation| (explanation, &explanation.ranking[..])) {
        Some((explanation, [first, second, ..])) => {
            message += &format!(
                ": {} of {} nodes were compared; this node scored {}, and {} scored {}",
                explanation.fitting, explanation.nodes, first.score, second.name, second.score
            );
        }
        Some((explanation, _))
            if explanation.fitting == 1 && explanation.verdict == Verdict::Scheduled =>
        {
            message += ": the only candidate"
        }
        _ => {}
    }
    let rounded_time =
        pod.condition("PodScheduled").and_then(|condition| condition.last_transition_time);
    Step::new(Stage::Scheduler, pod, "")
        .with_time(pod.marks.write_that_reached_milestone(&Milestone::Scheduled), rounded_time)
        .done_with_message(&message)
}

/// Returns the entry of the `skiffctl trace` report that explains why the scheduler has not
/// assigned the pod to a node yet.
fn diagnose_unscheduled_pod(
    lookup: ReferenceLookup<'_>,
    explanation: Option<&Explanation>,
) -> Step {
    let pod = lookup.referrer;
    let step = Step::new(Stage::Scheduler, pod, "");
    match (
        explanation.map(|explanation| (explanation.verdict, explanation)),
        pod.condition("PodScheduled"),
    ) {
        (Some((Verdict::Unschedulable | Verdict::Gated, explanation)), _) => {
            let message =
                explanation.message.split(messages::PREEMPTION).next().unwrap_or_default();
            step.failed(message, &scheduling::unschedulable_pod_remedy(lookup, explanation))
        }
        (Some((Verdict::Ignored, explanation)), _)
            if explanation.message.contains(messages::SCHEDULER_NAME_FIELD) =>
        {
            step.failed(
                &explanation.message,
                &scheduling::other_scheduler_remedy(lookup.cluster, pod),
            )
        }
        (Some((Verdict::Ignored, explanation)), _) if !explanation.changes.is_empty() => step
            .failed(
                &explanation.message,
                &scheduling::unschedulable_pod_remedy(lookup, explanation),
            ),
        // Another scheduler is responsible for the pod. Only the pod's `PodScheduled` condition
        // says why that scheduler has not placed the pod.
        (Some((Verdict::Ignored, _)), Some(refusal)) => step.failed(&refusal.message, ""),
        (Some((Verdict::Ignored, explanation)), None) => step.mark_as_waiting(&explanation.message),
        (Some((Verdict::Preempting, _)), _) => {
            step.mark_as_waiting("Other pods are being terminated to make room for this pod")
        }
        (Some((Verdict::Schedulable, explanation)), _) if explanation.node.is_some() => {
            step.mark_as_waiting(&explanation.message)
        }
        (None, Some(condition)) => step.failed(
            &condition.message,
            &format!(
                "See why each node rejects the pod: skiffctl why {}",
                advice::command_arguments_for(pod)
            ),
        ),
        _ => step.mark_as_waiting("Waiting for a node"),
    }
}

/// Returns a failure for the `skiffctl trace` report if the node cannot run the pod's containers.
/// For example, the node may not be ready, or may be unable to mount a volume.
fn diagnose_node_problem(lookup: ReferenceLookup<'_>, events: &[&Object]) -> Option<Step> {
    let ReferenceLookup { cluster, referrer: pod, .. } = lookup;
    let step = Step::new(Stage::Node, pod, "");
    let status = &pod.status;
    let name = &pod.spec.node_name;
    if status.phase == "Failed" && !status.reason.is_empty() {
        return Some(step.failed(
            &format!("{}: {}", status.reason, status.message),
            &advice::terminated_by_node_remedy(pod),
        ));
    }
    if skiff_api::pod::is_terminal_phase(&status.phase) {
        return None;
    }
    match cluster.get_by_kind_and_name(Kind::Node, "", name) {
        Some(node) if !node.has_true_condition("Ready") => {
            return Some(
                step.failed(
                    &format!("Node {name} is not ready"),
                    &advice::unready_node_remedy(pod),
                ),
            );
        }
        None if cluster.list(Kind::Node, "").next().is_some() => {
            return Some(step.failed(
                &format!("Node {name} does not exist"),
                &scheduling::missing_node_remedy(cluster, pod),
            ));
        }
        _ => {}
    }
    if pod.is_terminating() {
        return None;
    }
    // The phase `Running` does not prove that the pod has its volumes and network, because the node
    // must set them up again after a reboot. Prefer the condition if the pod has it.
    let is_prepared = match pod.condition("PodReadyToStartContainers") {
        Some(condition) => condition.status == "True",
        None => status.phase == "Running",
    };
    if is_prepared {
        return None;
    }
    diagnose_volume_or_sandbox_failure(lookup, events)
}

/// Returns a failure for the `skiffctl trace` report if the node could not set up the pod's volumes
/// or its sandbox. The pod's `events` must be sorted newest first.
fn diagnose_volume_or_sandbox_failure(
    lookup: ReferenceLookup<'_>,
    events: &[&Object],
) -> Option<Step> {
    let pod = lookup.referrer;
    // Ignore the Events before the newest Event about a container. That Event proves that the
    // earlier setup failures are resolved.
    let recent = || events.iter().take_while(|event| event.involved_object.field_path.is_empty());
    let is_current_attach_failure = |event: &Object| {
        let volume = messages::volume_in(&event.message);
        let last_attempt = recent().find(|attempt| {
            matches!(
                &*attempt.reason,
                reasons::FAILED_ATTACH_VOLUME | reasons::SUCCESSFUL_ATTACH_VOLUME
            ) && messages::volume_in(&attempt.message) == volume
        });
        event.reason == reasons::FAILED_ATTACH_VOLUME
            && last_attempt.is_some_and(|attempt| attempt.reason == event.reason)
    };
    // Prefer a failure to attach a volume, because it also causes the mount to fail.
    let failure = recent().find(|event| is_current_attach_failure(event)).or_else(|| {
        recent().find(|event| {
            VOLUME_FAILURE_REASONS
                .iter()
                .chain(SANDBOX_FAILURE_REASONS)
                .any(|reason| event.reason == *reason)
        })
    })?;
    let (stage, advice) = if SANDBOX_FAILURE_REASONS.contains(&failure.reason.as_str()) {
        let node = &pod.spec.node_name;
        let message_has = |parts: &[&str]| advice::contains_any_phrase(&failure.message, parts);
        let fallback_advice = if message_has(&[messages::RUNTIME_CLASS])
            || message_has(runtime::NO_HANDLER)
        {
            format!(
                "Remove runtimeClassName from the pod, or configure the RuntimeClass's handler as \
                 a runtime of Docker on node {node}."
            )
        } else if message_has(runtime::SYSCTL) {
            "Correct securityContext.sysctls.".into()
        } else {
            format!(
                "Run `skiff check` on node {node} to find the cause. The agent retries \
                 automatically."
            )
        };
        (
            Stage::Node,
            lookup.advice_for_missing_object_or_key(&failure.message).unwrap_or(fallback_advice),
        )
    } else {
        (Stage::Volume, advice::volume_failure_remedy(failure, lookup))
    };
    Some(Step::new(stage, pod, "").with_creation_time_of(failure).failed(&failure.message, &advice))
}

fn readiness_step(pod: &Object) -> Step {
    let step = Step::new(Stage::Probe, pod, "");
    match pod.condition("Ready") {
        Some(ready) if ready.status == "True" => {
            let is_probed =
                pod.all_containers().any(|container| container.readiness_probe.is_some());
            let message = if is_probed {
                "Ready: the readiness probe passed"
            } else {
                "Ready: the pod has no readiness probe"
            };
            step.with_time(
                pod.marks.write_that_reached_milestone(&Milestone::Ready),
                ready.last_transition_time,
            )
            .done_with_message(message)
        }
        Some(ready) if ready.reason == reasons::READINESS_GATES_NOT_READY => step.failed(
            &ready.message,
            "Remove spec.readinessGates, or run the controller that sets this condition.",
        ),
        _ => step.mark_as_waiting("The pod is not ready yet"),
    }
}

/// Warns about a required PersistentVolumeClaim, ConfigMap or Secret volume that no container
/// mounts.
fn unmounted_volume_warning(pod: &Object) -> Option<Step> {
    let mounts = || {
        pod.all_containers()
            .flat_map(|container| container.volume_mounts.iter().chain(&container.volume_devices))
    };
    let volume = pod.spec.volumes.iter().find(|volume| {
        let sources = [&volume.persistent_volume_claim, &volume.config_map, &volume.secret];
        sources.into_iter().flatten().any(|source| !source.optional)
            && !mounts().any(|mount| mount.name == volume.name)
    })?;
    Some(Step::new(Stage::Volume, pod, "unmounted").warning(
        &format!("No container mounts volume {}", volume.name),
        "Add the volume to a container's volumeMounts, or remove the volume.",
    ))
}

/// Warns if a container keeps a Job's pod running after another container has completed its work.
fn lingering_sidecar_warning(pod: &Object, answers: &Answers) -> Option<Step> {
    pod.controller_reference().filter(|owner| owner.kind == "Job")?;
    let statuses = &pod.status.container_statuses;
    let running = &statuses.iter().find(|status| status.state.running.is_some())?.name;
    let completed = statuses.iter().find(|status| {
        let ended = status.state.terminated.as_ref().filter(|ended| ended.exit_code == 0);
        answers.clock.has_passed(NORMAL_DELAY_SECONDS, ended.and_then(|ended| ended.finished_at))
    })?;
    Some(Step::new(Stage::Container, pod, "").warning(
        &format!(
            "Container {} has completed, but {running} keeps the Job from ending",
            completed.name
        ),
        &format!(
            "If {running} is a sidecar, move it to initContainers with restartPolicy: Always."
        ),
    ))
}

/// Warns about a pending resize, or about a recent Event in which the node reports a problem that
/// the pod's status does not show.
fn warn_about_pending_resize_or_pod_event(
    ReferenceLookup { cluster, answers, referrer: pod }: ReferenceLookup<'_>,
) -> Option<Step> {
    let step = Step::new(Stage::Node, pod, "warning");
    if let Some(resize) = pod.condition("PodResizePending") {
        return Some(
            step.warning(&format!("The resize of the pod is pending: {}", resize.message), ""),
        );
    }
    let mut events =
        cluster.events_about(pod).into_iter().filter(|event| answers.was_written_recently(event));
    let event = events.find(|event| EVENT_ONLY_WARNING_REASONS.contains(&event.reason.as_str()))?;
    Some(step.warning(&event.message, ""))
}
