//! Traces and their steps, as the API server sends them.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::marks::Mark;
use crate::object::Object;

/// Greatest number of characters in a message or an advice.
const MAX_TEXT_CHARACTERS: usize = 600;

/// The steps from a request to packets.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trace {
    /// The traced object, such as `deployment/web`.
    pub object: String,
    /// Its UID; empty if it does not exist.
    pub uid: String,
    /// The worst state of any step, except for warnings about the object's neighbours.
    #[serde(flatten, with = "super::wire::trace_state")]
    pub state: State,
    /// The result in one sentence.
    pub summary: String,
    /// Finished steps in the order of time, then the others. The cause of a failure is last.
    pub steps: Vec<Step>,
}

/// One step.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Step {
    /// Identifies the step among all versions of a trace.
    pub id: String,
    /// Its place on the path.
    #[serde(flatten, with = "super::wire::stage")]
    pub stage: Stage,
    /// Its state.
    #[serde(flatten, with = "super::wire::step_state")]
    pub state: State,
    /// The object concerned, such as `pod/web-0`.
    pub object: String,
    /// The event, or the reason for its absence.
    pub message: String,
    /// A change that would help.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
    /// Its time, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
    /// Whether `time` is finer than a second.
    pub exact: bool,
    /// Time since the last request before it, if both times are exact.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub elapsed_millis: Option<i64>,
    /// The revision that recorded it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A place on the path from a request to packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// The API server stores a write.
    #[default]
    Request,
    /// A controller creates or scales an object.
    Controller,
    /// The scheduler chooses a node.
    Scheduler,
    /// The node admits the pod and connects it.
    Node,
    /// The node mounts volumes.
    Volume,
    /// The node finds or pulls an image.
    Image,
    /// A container starts.
    Container,
    /// Probes pass.
    Probe,
    /// A Service gets an endpoint.
    Endpoint,
    /// Pods listen on a Service's target port.
    Socket,
    /// A node loads a Service's rules.
    Rule,
    /// A route leads to a Service.
    Route,
    /// Packets pass the rules.
    Packets,
}

/// State of a step, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum State {
    /// Finished.
    #[default]
    Done,
    /// Not checked: the facts are missing. Later steps go on.
    Unchecked,
    /// In progress.
    Waiting,
    /// Probably wrong, but later steps go on.
    Warning,
    /// Stopped until something changes.
    Failed,
}

impl Step {
    /// Whether the step only lacks traffic to judge by. That leaves a trace's state as it is.
    pub fn is_idle(&self) -> bool {
        (self.stage, self.state) == (Stage::Packets, State::Unchecked)
    }

    /// Begins a step. `part` tells apart the steps of one object and stage.
    pub(super) fn new(stage: Stage, object: &Object, part: &str) -> Self {
        let id = format!("{}/{stage:?}/{part}", object.metadata.uid);
        Self { id, stage, object: object.kind_and_name(), ..Self::default() }
    }

    /// Moves the step to the object that must be changed.
    pub(super) fn attributed_to(self, object: &Object) -> Self {
        Self { object: object.kind_and_name(), ..self }
    }

    /// Sets the time from a mark, or else from a timestamp in an object.
    pub(super) fn with_time(self, mark: Option<&Mark>, rounded: Option<Timestamp>) -> Self {
        let time = mark.and_then(|mark| mark.time);
        let revision = mark.map(|mark| mark.revision);
        Self { time: time.or(rounded), exact: time.is_some(), revision, ..self }
    }

    pub(super) fn with_creation_time_of(self, object: &Object) -> Self {
        self.with_time(Some(&object.marks.created), object.metadata.creation_timestamp)
    }

    pub(super) fn done(self, message: &str) -> Self {
        Self { message: truncate_long_text(message), ..self }
    }

    pub(super) fn unchecked(self, message: &str) -> Self {
        Self { state: State::Unchecked, ..self.done(message) }
    }

    pub(super) fn waiting(self, message: &str) -> Self {
        Self { state: State::Waiting, ..self.done(message) }
    }

    pub(super) fn warning(self, message: &str, advice: &str) -> Self {
        Self { state: State::Warning, ..self.failed(message, advice) }
    }

    /// An empty `advice` stands for none: no remedy is known to fit.
    pub(super) fn failed(self, message: &str, advice: &str) -> Self {
        let advice = (!advice.is_empty()).then(|| truncate_long_text(advice));
        Self { state: State::Failed, advice, ..self.done(message) }
    }

    /// Whether later steps wait for this one.
    pub(super) fn blocks_later_steps(&self) -> bool {
        matches!(self.state, State::Waiting | State::Failed)
    }
}

fn truncate_long_text(text: &str) -> String {
    match text.char_indices().nth(MAX_TEXT_CHARACTERS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.trim_end().to_owned(),
    }
}
