//! Decides which container logs `skiffctl trace` reads, and adds the most relevant lines of these
//! logs to its report.
//!
//! Logs may be confidential. The report's entries ([`Step`]) are also exported to OpenTelemetry and
//! shown in the dashboard, so the log lines are stored apart from them. The lines come only from
//! [`Answers::logs`], which contains only the logs that the user may read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Answers, MAX_LOOKUPS, Scope, Stage, State, Step, Trace, excerpt};
use crate::object::{ContainerStatus, Object};

/// A trace together with excerpts of container logs. The API server sends this to clients.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// The report of `skiffctl trace`, without the container logs.
    #[serde(flatten)]
    pub trace: Trace,
    /// Excerpts of container logs. Each key is the ID of the entry in `trace.steps` whose problem
    /// the excerpt explains.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logs: BTreeMap<String, Excerpt>,
    /// If a failed call explains the trace's state, this is the ID of the step with the root cause.
    /// The steps after it lead back to the traced object.
    #[serde(default, rename = "rootCause", skip_serializing_if = "Option::is_none")]
    pub root_cause: Option<String>,
    /// The namespace of each step whose object is not in the traced namespace, by the step's ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub namespaces: BTreeMap<String, String>,
}

/// The lines of a container's log that best explain why the container failed or is waiting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Excerpt {
    /// The container's name.
    pub container: String,
    /// Whether the lines come from the container's previous run, before its last restart.
    pub previous: bool,
    /// The selected log lines, without control characters. An ellipsis replaces omitted lines.
    pub lines: Vec<String>,
}

/// Identifies the container run that each log is read from. The key is the pod name and the
/// container name. The value changes when that run exits, so the caller knows that it must read the
/// log again.
pub type LogSources = BTreeMap<(String, String), String>;

impl From<Trace> for Diagnosis {
    fn from(trace: Trace) -> Self {
        Self { trace, ..Self::default() }
    }
}

impl<'a> Scope<'a> {
    /// Computes the trace, and adds log excerpts for the containers that fail or that delay the
    /// start of their pod.
    pub fn diagnosis(&self, answers: &Answers) -> Diagnosis {
        let trace = self.trace(answers);
        let mut logs = BTreeMap::new();
        for (pod, status) in self.followed_containers() {
            let Some(log) = container_log(answers, pod, &status.name) else { continue };
            let Some(step) = find_trace_step_for_container_log(&trace, pod, status) else {
                continue;
            };
            let lines = excerpt::most_relevant_lines(log);
            if !lines.is_empty() {
                let container = status.name.clone();
                let previous = needs_previous_log(pod, status);
                logs.insert(step.id.clone(), Excerpt { container, previous, lines });
            }
        }
        Diagnosis { trace, logs, ..Diagnosis::default() }
    }

    /// For each container in the `skiffctl trace` report, identifies the run (the current or the
    /// previous one) whose log should be read. If the result changes, the caller must read that log
    /// again.
    pub fn log_sources(&self) -> LogSources {
        let sources = self.followed_containers().filter_map(|(pod, status)| {
            let state =
                if needs_previous_log(pod, status) { &status.last_state } else { &status.state };
            let run = state.terminated.as_ref().or(state.running.as_ref())?;
            let source = format!("{} {:?} {:?}", pod.metadata.uid, run.started_at, run.finished_at);
            Some(((pod.name().to_owned(), status.name.clone()), source))
        });
        sources.collect()
    }

    /// Returns the container logs that may show the cause of a problem. Each item contains the
    /// pod's name, the container's name, and whether to read the log of the container's previous
    /// run.
    pub(super) fn logs_to_read(&self) -> Vec<(String, String, bool)> {
        let with_useful_log =
            self.followed_containers().filter(|(pod, status)| match &status.state.terminated {
                Some(ended) => {
                    ended.exit_code != 0
                        || (pod.spec.restart_policy == "Always"
                            && !is_regular_init_container(pod, status))
                }
                None => status.state.running.is_some() || status.is_restarted(),
            });
        let mut containers = Vec::from_iter(with_useful_log);
        // The number of logs is limited, so the containers that are not ready come first.
        containers.sort_by_key(|(_, status)| status.ready);
        containers
            .into_iter()
            .take(MAX_LOOKUPS)
            .map(|(pod, status)| {
                (pod.name().to_owned(), status.name.clone(), needs_previous_log(pod, status))
            })
            .collect()
    }

    fn followed_containers(&self) -> impl Iterator<Item = (&'a Object, &'a ContainerStatus)> {
        self.pods_shown_in_trace()
            .flat_map(|pod| pod.all_container_statuses().map(move |status| (pod, status)))
    }
}

pub(super) fn container_log<'a>(
    answers: &'a Answers,
    pod: &Object,
    container: &str,
) -> Option<&'a str> {
    answers.logs.get(&(pod.name().to_owned(), container.to_owned())).map(String::as_str)
}

/// Returns whether the log of the container's previous run is more useful than the current log.
/// This is usually true after a restart. A running init container is the exception, because the pod
/// is waiting for its current run.
pub(super) fn needs_previous_log(pod: &Object, status: &ContainerStatus) -> bool {
    status.is_restarted()
        && !(status.state.running.is_some() && is_regular_init_container(pod, status))
}

/// Returns whether the container is a regular init container, not a sidecar. Such a container must
/// exit before the pod continues.
fn is_regular_init_container(pod: &Object, status: &ContainerStatus) -> bool {
    let mut init_containers = pod.spec.init_containers.iter();
    init_containers
        .any(|container| container.name == status.name && container.restart_policy != "Always")
}

/// Finds the entry of the `skiffctl trace` report for a container's log excerpt. This entry
/// describes a problem of the container run whose log was read.
fn find_trace_step_for_container_log<'a>(
    trace: &'a Trace,
    pod: &Object,
    status: &ContainerStatus,
) -> Option<&'a Step> {
    let is_running = status.state.running.is_some();
    let part = match is_running && needs_previous_log(pod, status) {
        true => format!("{}/earlier", status.name),
        false => status.name.clone(),
    };
    let ids = [Stage::Container, Stage::Probe].map(|stage| Step::new(stage, pod, &part).id);
    let minimum_state = if is_running && is_regular_init_container(pod, status) {
        State::Waiting
    } else {
        State::Warning
    };
    trace.steps.iter().rfind(|step| step.state >= minimum_state && ids.contains(&step.id))
}
