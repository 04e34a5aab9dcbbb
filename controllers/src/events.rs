//! Event recorder: writes the Events that `kubectl describe` shows.
//!
//! Recording never blocks a pass: it puts the event into a bounded queue, which one
//! task per process sends. An event that repeats within ten minutes increments the
//! count of the first one. Events only inform people, so one that is lost because the
//! queue is full or the server refuses it is only logged.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Client;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use skiff_client::Api;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::error::{chain, is_not_found};
use crate::meta;

/// Capacity of the queue of unsent events. When it is full, further ones are dropped:
/// nobody reads a burst of that size.
const QUEUE_CAPACITY: usize = 1024;
/// Number of distinct events remembered for counting repeats.
const REMEMBERED: usize = 512;
/// Time within which a repeat increments the count; a later one is a new event.
const REPEAT_WINDOW: Duration = Duration::from_secs(600);

/// Type of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Severity {
    /// Ordinary progress.
    Normal,
    /// A problem that a person should look at.
    Warning,
}

impl Severity {
    fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// An event that a plan asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Notice {
    /// Its type.
    pub(crate) severity: Severity,
    /// The reason for programs, one word.
    pub(crate) reason: &'static str,
    /// The reason for people.
    pub(crate) message: String,
}

impl Notice {
    /// An event with this reason and message.
    pub(crate) fn new(severity: Severity, reason: &'static str, message: String) -> Self {
        Self { severity, reason, message }
    }
}

/// Identity of an event: equal ones are repeats.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct EventKey {
    namespace: String,
    kind: String,
    name: String,
    uid: String,
    component: &'static str,
    severity: Severity,
    reason: &'static str,
    message: String,
}

struct Note {
    regarding: ObjectReference,
    key: EventKey,
    at: Timestamp,
}

/// Queues events and returns at once.
#[derive(Clone)]
pub(crate) struct Recorder {
    notes_tx: mpsc::Sender<Note>,
}

/// Sends the queued events.
pub(crate) struct Sender {
    client: Client,
    notes_rx: mpsc::Receiver<Note>,
    recent: HashMap<EventKey, Recent>,
    order: VecDeque<EventKey>,
}

struct Recent {
    name: String,
    count: i32,
    at: Timestamp,
}

/// A recorder and the sender of its events.
pub(crate) fn channel(client: Client) -> (Recorder, Sender) {
    let (notes_tx, notes_rx) = mpsc::channel(QUEUE_CAPACITY);
    (
        Recorder { notes_tx },
        Sender { client, notes_rx, recent: HashMap::new(), order: VecDeque::new() },
    )
}

impl Recorder {
    /// Records an event that a plan asked for.
    pub(crate) fn report(
        &self,
        component: &'static str,
        regarding: &ObjectReference,
        notice: Notice,
    ) {
        self.record(component, regarding, notice.severity, notice.reason, notice.message);
    }

    /// Records an event about `regarding` in the name of `component`.
    pub(crate) fn record(
        &self,
        component: &'static str,
        regarding: &ObjectReference,
        severity: Severity,
        reason: &'static str,
        message: String,
    ) {
        let key = EventKey {
            // Events about cluster-scoped objects live in `default`.
            namespace: regarding
                .namespace
                .clone()
                .filter(|ns| !ns.is_empty())
                .unwrap_or_else(|| "default".into()),
            kind: regarding.kind.clone().unwrap_or_default(),
            name: regarding.name.clone().unwrap_or_default(),
            uid: regarding.uid.clone().unwrap_or_default(),
            component,
            severity,
            reason,
            message,
        };
        let note = Note { regarding: regarding.clone(), key, at: meta::now() };
        if let Err(err) = self.notes_tx.try_send(note) {
            debug!(reason, error = %err, "event dropped");
        }
    }
}

impl Sender {
    /// Sends events until cancelled.
    pub(crate) async fn run(mut self, cancel: CancellationToken) {
        loop {
            let note = tokio::select! {
                () = cancel.cancelled() => return,
                note = self.notes_rx.recv() => note,
            };
            let Some(note) = note else { return };
            if let Err(err) = self.send(&note).await {
                // A namespace that is being deleted refuses new events.
                if crate::error::is_namespace_terminating(&err) || is_not_found(&err) {
                    debug!(reason = note.key.reason, error = chain(&err), "event refused");
                } else {
                    warn!(reason = note.key.reason, error = chain(&err), "cannot record event");
                }
            }
        }
    }

    async fn send(&mut self, note: &Note) -> Result<(), kube::Error> {
        let api: Api<Event> = Api::namespaced(self.client.clone(), &note.key.namespace);
        if let Some(recent) = self.recent.get_mut(&note.key)
            && skiff_clock::elapsed(recent.at, note.at) < REPEAT_WINDOW
        {
            let patch = json!({ "count": recent.count + 1, "lastTimestamp": meta::time(note.at) });
            match api.patch(&recent.name, &PatchParams::default(), &Patch::Merge(&patch)).await {
                Ok(_) => {
                    recent.count += 1;
                    recent.at = note.at;
                    return Ok(());
                }
                // It has expired or was deleted: create a new one.
                Err(err) if is_not_found(&err) => {}
                Err(err) => return Err(err),
            }
        }
        let event = new_event(note);
        let name = meta::name(&event.metadata).to_owned();
        api.create(&PostParams::default(), &event).await?;
        self.remember(note, name);
        Ok(())
    }

    fn remember(&mut self, note: &Note, name: String) {
        let recent = Recent { name, count: 1, at: note.at };
        if self.recent.insert(note.key.clone(), recent).is_none() {
            self.order.push_back(note.key.clone());
            if self.order.len() > REMEMBERED
                && let Some(oldest) = self.order.pop_front()
            {
                self.recent.remove(&oldest);
            }
        }
    }
}

fn new_event(note: &Note) -> Event {
    let key = &note.key;
    // Unique per object: the time in nanoseconds, as upstream names them.
    let name = format!("{}.{:x}", key.name, Timestamp::now().as_nanosecond());
    Event {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: Some(key.namespace.clone()),
            ..ObjectMeta::default()
        },
        involved_object: note.regarding.clone(),
        type_: Some(key.severity.as_str().to_owned()),
        reason: Some(key.reason.to_owned()),
        message: Some(key.message.clone()),
        count: Some(1),
        first_timestamp: Some(meta::time(note.at)),
        last_timestamp: Some(meta::time(note.at)),
        source: Some(EventSource { component: Some(key.component.to_owned()), host: None }),
        reporting_component: Some(key.component.to_owned()),
        ..Event::default()
    }
}
