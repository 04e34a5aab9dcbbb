//! The table columns that `kubectl get pods` shows.
//!
//! The `Status` column shows the most useful detail. This is the reason why a container is waiting
//! or has terminated, or else the pod's phase.

use serde_json::Value;

use crate::meta::is_deleting;
use crate::table::{self, AGE, Column, NAME, NONE, Printer};
use crate::untyped::items;

pub(super) static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Ready", "Containers that are ready, of all that run along."),
        Column::text("Status", "What the pod is doing, or what keeps it from that."),
        Column::text("Restarts", "How often containers were restarted, and when last."),
        AGE,
        Column::text_for_wide_output("IP", "Address of the pod."),
        Column::text_for_wide_output("Node", "Node that runs the pod."),
        Column::text_for_wide_output(
            "Nominated Node",
            "Node on which room is being made for the pod.",
        ),
        Column::text_for_wide_output("Readiness Gates", "Readiness gates that are open, of all."),
    ],
    row: |pod, now| {
        let summary = summarize_pod(pod);
        let restarts = match summary.last_restart {
            Some(last) if summary.restarts > 0 => {
                format!(
                    "{} ({} ago)",
                    summary.restarts,
                    table::format_time_since(&Value::from(last), now)
                )
            }
            _ => summary.restarts.to_string(),
        };
        let ip =
            pod["status"]["podIPs"].get(0).map_or(&pod["status"]["podIP"], |first| &first["ip"]);
        vec![
            table::name(pod),
            format!("{}/{}", summary.ready_containers, summary.total_containers).into(),
            summary.reason.into(),
            restarts.into(),
            table::age(pod, now),
            table::text_or(ip, NONE).into(),
            table::text_or(&pod["spec"]["nodeName"], NONE).into(),
            table::text_or(&pod["status"]["nominatedNodeName"], NONE).into(),
            format_readiness_gates(pod).into(),
        ]
    },
};

#[derive(Default)]
struct PodSummary<'a> {
    total_containers: usize,
    ready_containers: usize,
    restarts: i64,
    last_restart: Option<&'a str>,
    reason: String,
}

impl<'a> PodSummary<'a> {
    fn count_restarts(&mut self, status: &'a Value) {
        self.restarts += table::integer_or_zero(&status["restartCount"]);
        // These timestamps all have the same format and time zone, so comparing them as strings
        // finds the latest.
        let finished = status["lastState"]["terminated"]["finishedAt"].as_str();
        self.last_restart = self.last_restart.max(finished);
    }
}

fn summarize_pod(pod: &Value) -> PodSummary<'_> {
    let spec = &pod["spec"];
    let status = &pod["status"];
    let sidecars = items(&spec["initContainers"]).iter().filter(|container| is_sidecar(container));
    let phase = table::text_or(&status["phase"], "Unknown");
    let mut summary = PodSummary {
        total_containers: items(&spec["containers"]).len() + sidecars.count(),
        reason: table::text_or(&status["reason"], phase).to_owned(),
        ..PodSummary::default()
    };
    if table::condition(pod, "PodScheduled")
        .is_some_and(|condition| condition["reason"] == "SchedulingGated")
    {
        summary.reason = "SchedulingGated".to_owned();
    }
    let initializing = summarize_init_containers(pod, &mut summary);
    if !initializing || table::is_condition_true(pod, "Initialized") {
        summarize_main_containers(pod, &mut summary);
    }
    if is_deleting(pod) {
        if status["reason"] == "NodeLost" {
            summary.reason = "Unknown".to_owned();
        } else if status["phase"] != "Succeeded" && status["phase"] != "Failed" {
            summary.reason = "Terminating".to_owned();
        }
    }
    summary
}

/// Whether an init container is a sidecar, which runs beside the other containers.
fn is_sidecar(container: &Value) -> bool {
    container["restartPolicy"] == "Always"
}

/// Adds the init containers to `summary`, and stops at the first unfinished container. Returns
/// `true` if there is such a container. The pod is then still initializing.
fn summarize_init_containers<'a>(pod: &'a Value, summary: &mut PodSummary<'a>) -> bool {
    let specs = items(&pod["spec"]["initContainers"]);
    for (index, status) in items(&pod["status"]["initContainerStatuses"]).iter().enumerate() {
        summary.count_restarts(status);
        let sidecar = specs.iter().any(|spec| spec["name"] == status["name"] && is_sidecar(spec));
        let terminated = &status["state"]["terminated"];
        let waiting = &status["state"]["waiting"];
        if !terminated.is_null() && table::integer_or_zero(&terminated["exitCode"]) == 0 {
            continue;
        }
        if sidecar && status["started"] == true {
            summary.ready_containers += usize::from(status["ready"] == true);
            continue;
        }
        let waiting_reason = table::text_or(&waiting["reason"], "PodInitializing");
        summary.reason = if !terminated.is_null() {
            format!("Init:{}", termination_reason(terminated))
        } else if waiting_reason != "PodInitializing" {
            format!("Init:{waiting_reason}")
        } else {
            format!("Init:{index}/{}", specs.len())
        };
        return true;
    }
    false
}

fn summarize_main_containers<'a>(pod: &'a Value, summary: &mut PodSummary<'a>) {
    // Count the restarts again. Restarts of completed init containers no longer matter, but
    // restarts of sidecars do.
    summary.restarts = 0;
    summary.last_restart = None;
    let specs = items(&pod["spec"]["initContainers"]);
    for status in items(&pod["status"]["initContainerStatuses"]) {
        if specs.iter().any(|spec| spec["name"] == status["name"] && is_sidecar(spec)) {
            summary.count_restarts(status);
        }
    }
    let mut any_running = false;
    // Iterate backwards. Each container can overwrite the reason, and the first container's reason
    // must win.
    for status in items(&pod["status"]["containerStatuses"]).iter().rev() {
        summary.count_restarts(status);
        let terminated = &status["state"]["terminated"];
        let waiting = &status["state"]["waiting"];
        if let Some(reason) = waiting["reason"].as_str().filter(|reason| !reason.is_empty()) {
            summary.reason = reason.to_owned();
        } else if !terminated.is_null() {
            summary.reason = termination_reason(terminated);
        } else if status["ready"] == true && !status["state"]["running"].is_null() {
            any_running = true;
            summary.ready_containers += 1;
        }
    }
    if summary.reason == "Completed" && any_running {
        summary.reason =
            if table::is_condition_true(pod, "Ready") { "Running" } else { "NotReady" }.to_owned();
    }
}

/// Describes why a container terminated. Returns the reported reason, or else the signal, or else
/// the exit code.
fn termination_reason(terminated: &Value) -> String {
    match (table::text_or(&terminated["reason"], ""), table::integer_or_zero(&terminated["signal"]))
    {
        ("", 0) => format!("ExitCode:{}", table::integer_or_zero(&terminated["exitCode"])),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_owned(),
    }
}

fn format_readiness_gates(pod: &Value) -> String {
    let gates = items(&pod["spec"]["readinessGates"]);
    let passed = gates
        .iter()
        .filter(|gate| table::is_condition_true(pod, gate["conditionType"].as_str().unwrap_or("")))
        .count();
    if gates.is_empty() { NONE.to_owned() } else { format!("{passed}/{}", gates.len()) }
}
