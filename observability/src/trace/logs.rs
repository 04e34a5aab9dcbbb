//! The logs that a trace reads, and the excerpts that it shows beside its steps.
//!
//! Excerpts are no part of a [`Step`], so spans and cards, which are made from steps, cannot
//! contain them. They come only from [`Answers::logs`], which has what the user may read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Answers, MAX_LOOKUPS, Scope, Stage, State, Step, Trace, excerpt};
use crate::object::{ContainerStatus, Object};

/// A trace with excerpts of logs, as the API server sends it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Diagnosis {
    /// The steps.
    #[serde(flatten)]
    pub trace: Trace,
    /// The excerpts by the id of their step.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logs: BTreeMap<String, Excerpt>,
}

/// The lines of a container's log that tell why it failed or waits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Excerpt {
    /// The container's name.
    pub container: String,
    /// Whether they are from the instance before the last restart.
    pub previous: bool,
    /// The lines, without control characters. An ellipsis marks a gap.
    pub lines: Vec<String>,
}

/// The instance behind each log, by pod and container. The text changes when the instance ends.
pub type LogSources = BTreeMap<(String, String), String>;

impl From<Trace> for Diagnosis {
    fn from(trace: Trace) -> Self {
        Self { trace, logs: BTreeMap::new() }
    }
}

impl<'a> Scope<'a> {
    /// Computes the trace, with excerpts for the containers that fail or hold up their pod.
    pub fn diagnosis(&self, answers: &Answers) -> Diagnosis {
        let trace = self.trace(answers);
        let mut logs = BTreeMap::new();
        for (pod, status) in self.followed_containers() {
            let Some(log) = container_log(answers, pod, &status.name) else { continue };
            let Some(step) = step_explained_by_log(&trace, pod, status) else { continue };
            let lines = excerpt::most_relevant_lines(log);
            if !lines.is_empty() {
                let container = status.name.clone();
                let previous = needs_previous_log(pod, status);
                logs.insert(step.id.clone(), Excerpt { container, previous, lines });
            }
        }
        Diagnosis { trace, logs }
    }

    /// Identifies the instances whose logs the trace would read now.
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

    /// The logs that may show a cause: pod, container, and whether of its previous instance.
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
        self.followed_pods()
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

/// Whether the previous instance has the telling log. A pod waits for the running instance of an
/// init container, whatever happened before.
pub(super) fn needs_previous_log(pod: &Object, status: &ContainerStatus) -> bool {
    status.is_restarted()
        && !(status.state.running.is_some() && is_regular_init_container(pod, status))
}

/// Whether it is an init container other than a sidecar.
fn is_regular_init_container(pod: &Object, status: &ContainerStatus) -> bool {
    let mut init_containers = pod.spec.init_containers.iter();
    init_containers
        .any(|container| container.name == status.name && container.restart_policy != "Always")
}

/// The step that reports trouble of the instance whose log was read.
fn step_explained_by_log<'a>(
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
