//! The types of a trace and its steps, as the API server sends them to clients.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::marks::Mark;
use crate::object::Object;

/// Maximum number of characters in a step's message or advice. A longer text is truncated.
const MAX_TEXT_CHARACTERS: usize = 600;

/// The trace of an object: the steps from the API request that created the object to the packets
/// that reach its pods.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trace {
    /// The traced object, such as `deployment/web`.
    pub object: String,
    /// The UID of the traced object. It is empty if the object does not exist.
    pub uid: String,
    /// The worst state of any step. Warnings about neighbouring objects, such as the Service in
    /// front of a Deployment, do not count.
    #[serde(flatten, with = "super::wire::trace_state")]
    pub state: State,
    /// A short summary of the trace, such as `2 of 3 pods ready.`
    pub summary: String,
    /// The finished steps in chronological order, followed by the unfinished steps. If the trace
    /// has failed, the last step is the cause.
    pub steps: Vec<Step>,
}

/// One step of a trace, such as "the scheduler assigned the pod to a node".
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Step {
    /// An ID that identifies this step. It stays the same when the trace is computed again.
    pub id: String,
    /// The stage of the trace to which this step belongs, such as `Scheduler` or `Image`.
    #[serde(flatten, with = "super::wire::stage")]
    pub stage: Stage,
    /// Says whether this step is done, is waiting or has failed.
    #[serde(flatten, with = "super::wire::step_state")]
    pub state: State,
    /// The object that this step is about, such as `pod/web-0`.
    pub object: String,
    /// A description of what happened in this step, or of why it has not happened.
    pub message: String,
    /// A suggested change that would fix the problem of this step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
    /// The time at which this step happened, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
    /// Whether `time` is exact. Otherwise it comes from a timestamp that is rounded to seconds.
    pub exact: bool,
    /// The time from the last API request before this step until this step. It is set only if both
    /// times are exact.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub elapsed_millis: Option<i64>,
    /// The store's revision of the write that recorded this step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A stage of a trace. The stages lead from the API request to the packets that reach a pod.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// The API server stores the object that a client has created or changed.
    #[default]
    Request,
    /// A controller creates or scales an object.
    Controller,
    /// The scheduler chooses a node.
    Scheduler,
    /// The node admits the pod and sets up its network.
    Node,
    /// The node mounts volumes.
    Volume,
    /// The node finds or pulls an image.
    Image,
    /// A container starts.
    Container,
    /// The containers' probes succeed, and the pod becomes ready.
    Probe,
    /// A Service gets an endpoint.
    Endpoint,
    /// Pods listen on a Service's target port.
    Socket,
    /// A node loads the packet rules that forward a Service's traffic.
    Rule,
    /// An Ingress or route forwards requests to a Service.
    Route,
    /// Packets or requests reach the pods.
    Packets,
}

/// The state of a step in a trace. The variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum State {
    /// The step has finished successfully.
    #[default]
    Done,
    /// The step could not be checked, because some facts are missing. It does not block later
    /// steps.
    Unchecked,
    /// The step is still in progress.
    Waiting,
    /// Something is probably wrong, but the problem does not block later steps.
    Warning,
    /// The step has failed, and blocks later steps until something changes.
    Failed,
}

impl Step {
    /// Returns whether the step is unchecked only because there is no traffic to examine. Such a
    /// step does not affect the state of the trace.
    pub fn is_idle(&self) -> bool {
        (self.stage, self.state) == (Stage::Packets, State::Unchecked)
    }

    /// Creates a step about `object`, without a message yet. The text `part` makes the step's ID
    /// unique if the object has several steps in the same stage.
    pub(super) fn new(stage: Stage, object: &Object, part: &str) -> Self {
        let id = format!("{}/{stage:?}/{part}", object.metadata.uid);
        Self { id, stage, object: object.kind_and_name(), ..Self::default() }
    }

    /// Attributes the step to another object, which is the object that the user must change.
    pub(super) fn attributed_to(self, object: &Object) -> Self {
        Self { object: object.kind_and_name(), ..self }
    }

    /// Sets the step's time to the exact time of the write `mark`. If that time is unknown, the
    /// step gets the `rounded` timestamp from an object instead.
    pub(super) fn with_time(self, mark: Option<&Mark>, rounded: Option<Timestamp>) -> Self {
        let time = mark.and_then(|mark| mark.time);
        let revision = mark.map(|mark| mark.revision);
        Self { time: time.or(rounded), exact: time.is_some(), revision, ..self }
    }

    pub(super) fn with_creation_time_of(self, object: &Object) -> Self {
        self.with_time(Some(&object.marks.created), object.metadata.creation_timestamp)
    }

    /// Sets the message of a step that has finished successfully.
    pub(super) fn done_with_message(self, message: &str) -> Self {
        Self { message: truncate_long_text(message), ..self }
    }

    /// Marks the step as not checked, and sets its message.
    pub(super) fn mark_as_unchecked(self, message: &str) -> Self {
        Self { state: State::Unchecked, ..self.done_with_message(message) }
    }

    /// Marks the step as still in progress, and sets its message.
    pub(super) fn mark_as_waiting(self, message: &str) -> Self {
        Self { state: State::Waiting, ..self.done_with_message(message) }
    }

    /// Marks the step as a warning, and sets its message and advice.
    pub(super) fn warning(self, message: &str, advice: &str) -> Self {
        Self { state: State::Warning, ..self.failed(message, advice) }
    }

    /// Marks the step as failed, and sets its message and advice. Pass an empty `advice` if no fix
    /// is known.
    pub(super) fn failed(self, message: &str, advice: &str) -> Self {
        let advice = (!advice.is_empty()).then(|| truncate_long_text(advice));
        Self { state: State::Failed, advice, ..self.done_with_message(message) }
    }

    /// Returns whether later steps must wait, because this step is in progress or has failed.
    pub(super) fn is_waiting_or_failed(&self) -> bool {
        matches!(self.state, State::Waiting | State::Failed)
    }
}

fn truncate_long_text(text: &str) -> String {
    match text.char_indices().nth(MAX_TEXT_CHARACTERS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.trim_end().to_owned(),
    }
}
