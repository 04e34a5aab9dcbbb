//! The types of a trace and its steps, as the API server sends them to clients.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::marks::Mark;
use crate::object::Object;

/// Maximum number of characters in one message or piece of advice of a `skiffctl trace` report. A
/// longer text is truncated.
const MAX_TEXT_CHARACTERS: usize = 600;

/// The trace of an object. Its steps begin with the API request that created the object, and end
/// with the packets that reach its pods.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trace {
    /// The traced object, such as `deployment/web`.
    pub object: String,
    /// The UID of the traced object. It is empty if the object does not exist.
    pub uid: String,
    /// The overall result of the report: the worst state in `steps`. Warnings about related
    /// objects, such as a Deployment's Service, do not count.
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
    /// The ID of this entry in the `skiffctl trace` report. It stays the same when the report is
    /// computed again.
    pub id: String,
    /// The stage of the trace to which this step belongs, such as `Scheduler` or `Image`.
    #[serde(flatten, with = "super::wire::stage")]
    pub stage: Stage,
    /// Says whether this step is done, is waiting or has failed.
    #[serde(flatten, with = "super::wire::step_state")]
    pub state: State,
    /// The API object that this entry of the `skiffctl trace` report is about, such as `pod/web-0`.
    pub object: String,
    /// The text that `skiffctl trace` shows for this entry. It says what happened to the object, or
    /// what is keeping it from happening.
    pub message: String,
    /// A suggested fix, if this entry of the `skiffctl trace` report describes a problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
    /// The time of this report entry's event, such as a container's start, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
    /// Whether `time` is exact. Otherwise it comes from a timestamp that is rounded to seconds.
    pub exact: bool,
    /// The milliseconds between the last API request (such as `kubectl apply`) and this report
    /// entry's event. It is set only if both times are known exactly.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub elapsed_millis: Option<i64>,
    /// The store revision of the write that recorded this report entry's event.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A stage of a trace. The stages lead from the API request to the packets that reach a pod.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// The API server stores the object that a client has created or changed.
    #[default]
    Request,
    /// The stage in which a controller creates or scales an object, as when a ReplicaSet creates a
    /// pod.
    Controller,
    /// The scheduler chooses a node.
    Scheduler,
    /// The node admits the pod and sets up its network.
    Node,
    /// The node mounts the volumes of a starting pod.
    Volume,
    /// The node finds or pulls a container image for a starting pod.
    Image,
    /// A container starts.
    Container,
    /// The containers' probes succeed, and the pod becomes ready.
    Probe,
    /// The stage in which a pod is added to the endpoints of a Service.
    Endpoint,
    /// Pods listen on a Service's target port.
    Socket,
    /// The stage in which the nodes install the nftables rules that forward a Service's traffic to
    /// its pods.
    Rule,
    /// An Ingress or route forwards requests to a Service.
    Route,
    /// Packets or requests reach the pods.
    Packets,
}

/// The state of a step in a trace. The variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum State {
    /// The operation that the report entry describes, such as an image pull, has finished
    /// successfully.
    #[default]
    Done,
    /// `skiffctl trace` could not check this entry, because some information is missing, such as a
    /// node's report. The later entries are still checked.
    Unchecked,
    /// The operation that the report entry describes, such as an image pull, is still in progress.
    Waiting,
    /// Something is probably wrong, but the problem does not block later steps.
    Warning,
    /// The operation that the report entry describes, such as an image pull, has failed. The
    /// operations after it cannot happen until something changes.
    Failed,
}

impl Step {
    /// The ID of a step about a call begins with this text.
    pub(super) const CALL_ID_PREFIX: &str = "call/";

    /// Returns whether this step is about a call that a pod makes to another application.
    pub fn is_call(&self) -> bool {
        self.id.starts_with(Self::CALL_ID_PREFIX)
    }

    /// Returns whether this `skiffctl trace` entry is unchecked only because there is no traffic to
    /// examine. Such an entry does not affect the report's overall result.
    pub fn is_idle(&self) -> bool {
        (self.stage, self.state) == (Stage::Packets, State::Unchecked)
    }

    /// Creates an entry of the `skiffctl trace` report about `object`, without a message yet.
    /// `stage` is the entry's category, such as scheduling or image pull. The text `part` makes the
    /// entry's ID unique if the object has several entries in the same category.
    pub(super) fn new(stage: Stage, object: &Object, part: &str) -> Self {
        let id = format!("{}/{stage:?}/{part}", object.metadata.uid);
        Self { id, stage, object: object.kind_and_name(), ..Self::default() }
    }

    /// Changes the object that this report entry names. Use this method if the user must change
    /// another object to fix the problem.
    pub(super) fn attributed_to(self, object: &Object) -> Self {
        Self { object: object.kind_and_name(), ..self }
    }

    /// Sets the time of this report entry. It uses the exact time of the store write that `mark`
    /// describes. If that time is unknown, it uses `rounded`, a timestamp from an API object that
    /// is rounded to seconds.
    pub(super) fn with_time(self, mark: Option<&Mark>, rounded: Option<Timestamp>) -> Self {
        let time = mark.and_then(|mark| mark.time);
        let revision = mark.map(|mark| mark.revision);
        Self { time: time.or(rounded), exact: time.is_some(), revision, ..self }
    }

    pub(super) fn with_creation_time_of(self, object: &Object) -> Self {
        self.with_time(Some(&object.marks.created), object.metadata.creation_timestamp)
    }

    /// Sets the message of a `skiffctl trace` report entry that describes a success. The state is
    /// not changed, because a new entry is already `Done`.
    pub(super) fn done_with_message(self, message: &str) -> Self {
        Self { message: truncate_long_text(message), ..self }
    }

    /// Marks this entry of the `skiffctl trace` report as "could not be checked", and sets its
    /// message.
    pub(super) fn mark_as_unchecked(self, message: &str) -> Self {
        Self { state: State::Unchecked, ..self.done_with_message(message) }
    }

    /// Marks this entry of the `skiffctl trace` report as still in progress, and sets its message.
    pub(super) fn mark_as_waiting(self, message: &str) -> Self {
        Self { state: State::Waiting, ..self.done_with_message(message) }
    }

    /// Marks this entry of the `skiffctl trace` report as a warning, and sets its message and
    /// advice.
    pub(super) fn warning(self, message: &str, advice: &str) -> Self {
        Self { state: State::Warning, ..self.failed(message, advice) }
    }

    /// Marks this entry of the `skiffctl trace` report as failed, and sets its message and advice.
    /// Pass an empty `advice` if no fix is known.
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
