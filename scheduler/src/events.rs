//! Records the scheduler's Events, one at a time and behind the bindings.
//!
//! An Event costs the API server as much as the binding that it reports. So in a burst
//! the pods get their nodes first, and the Events follow with their own times.

use jiff::Timestamp;
use kube::Client;
use kube::api::PostParams;
use serde_json::{Value, json};
use skiff_api::meta::rfc3339_micro;
use skiff_client::{Api, chain};
use tokio::sync::mpsc;
use tracing::debug;

use crate::SCHEDULER_NAME;
use crate::cluster::PodInfo;

/// Number of Events that may wait. Further ones are dropped.
const QUEUE: usize = 16_384;
/// Greatest length of a note in bytes, which the API enforces.
const MAX_NOTE: usize = 1024;

/// The occasion of an Event.
#[derive(Clone, Copy)]
pub(crate) enum Reason {
    Scheduled,
    FailedScheduling,
    Preempted,
}

/// Queues Events. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Recorder(mpsc::Sender<Event>);

struct Event {
    reason: Reason,
    time: Timestamp,
    pod: Reference,
    related: Option<Reference>,
    note: String,
}

struct Reference {
    namespace: String,
    name: String,
    uid: String,
}

impl Recorder {
    /// Returns the recorder, and the task that writes its Events.
    pub(crate) fn new(client: Client) -> (Self, impl Future<Output = ()>) {
        let (events_tx, mut events_rx) = mpsc::channel::<Event>(QUEUE);
        let write = async move {
            while let Some(event) = events_rx.recv().await {
                let Reference { namespace, name, .. } = &event.pod;
                let api =
                    Api::of_resource(client.clone(), "events.k8s.io", "v1", "events", namespace);
                if let Err(error) = api.create(&PostParams::default(), &event.object()).await {
                    debug!(pod = %name, %namespace, error = chain(&error), "event not recorded");
                }
            }
        };
        (Self(events_tx), write)
    }

    pub(crate) fn record(
        &self,
        reason: Reason,
        pod: &PodInfo,
        related: Option<&PodInfo>,
        note: String,
    ) {
        let (time, related) = (Timestamp::now(), related.map(Reference::to));
        if self.0.try_send(Event { reason, time, pod: Reference::to(pod), related, note }).is_err()
        {
            debug!(pod = %pod.name, namespace = %pod.namespace, "event dropped");
        }
    }
}

impl Event {
    fn object(&self) -> Value {
        let (of_type, reason, action) = match self.reason {
            Reason::Scheduled => ("Normal", "Scheduled", "Binding"),
            Reason::FailedScheduling => ("Warning", "FailedScheduling", "Scheduling"),
            Reason::Preempted => ("Normal", "Preempted", "Preempting"),
        };
        // A name has at most 253 characters.
        let pod = format!("{:.230}", self.pod.name);
        let name = format!("{}.{:x}", pod.trim_end_matches(['.', '-']), self.time.as_nanosecond());
        json!({
            "apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": name},
            "type": of_type, "reason": reason, "action": action,
            "note": self.note[..self.note.floor_char_boundary(MAX_NOTE)],
            "eventTime": rfc3339_micro(self.time),
            "regarding": self.pod.object(), "related": self.related.as_ref().map(Reference::object),
            "reportingController": SCHEDULER_NAME, "reportingInstance": SCHEDULER_NAME,
        })
    }
}

impl Reference {
    fn to(pod: &PodInfo) -> Self {
        Self { namespace: pod.namespace.clone(), name: pod.name.clone(), uid: pod.uid.clone() }
    }

    fn object(&self) -> Value {
        let Self { namespace, name, uid } = self;
        json!({"apiVersion": "v1", "kind": "Pod", "namespace": namespace, "name": name, "uid": uid})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_valid_with_the_longest_name_and_note() {
        let pod = Reference { namespace: "n".into(), name: "p".repeat(253), uid: "u".into() };
        let (time, note) = (Timestamp::now(), "é".repeat(5000));
        let mut event =
            Event { reason: Reason::FailedScheduling, time, pod, related: None, note }.object();
        event["metadata"]["namespace"] = json!("n");
        let kind = skiff_api::catalogue::find("events.k8s.io", "v1", "events").unwrap();
        assert_eq!(kind.behaviour.validate_create(&event), []);
    }
}
