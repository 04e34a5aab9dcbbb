//! Event recorder: writes the Events that `kubectl describe` shows.
//!
//! Recording never blocks: it puts the event into a bounded queue, which one task sends.
//! An event that repeats within ten minutes increments the count of the first one, so a
//! crash loop is one Event. Events only inform people, so one that is lost because the queue
//! is full or the server refuses it is only logged.
//!
//! The rate limit is client-go's, but applies to each reason of an object: a burst of
//! `SuccessfulCreate` must not hide the `FailedCreate` that follows.
//!
//! Left out: client-go's retries, and its combination of events with different messages.

use std::borrow::Cow;
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use futures::FutureExt;
use k8s_openapi::api::core::v1::{self as core, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::{Api, chain, is_namespace_terminating};

/// Time within which a repeat increments the count; a later one is a new Event.
const SERIES: Duration = Duration::from_secs(600);
/// Number of distinct events, and of token buckets, that are remembered.
const REMEMBERED: usize = 4096;
/// Number of events of one object and reason in a burst, and the time until one more may follow.
const BURST: u64 = 25;
const REFILL: Duration = Duration::from_secs(300);
/// Greatest length of a note in bytes, which `events.k8s.io` enforces.
const MAX_NOTE: usize = 1024;

/// Type of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Severity {
    /// Ordinary progress.
    Normal,
    /// A problem that a person should look at.
    Warning,
}

/// Something that happened to an object.
pub struct Event {
    /// The reporting component, such as `kubelet`.
    pub component: &'static str,
    /// The object.
    pub regarding: ObjectReference,
    /// The event's type.
    pub severity: Severity,
    /// The reason for programs, one word.
    pub reason: Cow<'static, str>,
    /// The reason for people.
    pub message: String,
    /// The component's action, and a second object that it concerns. An event with one is
    /// written to `events.k8s.io`, as the scheduler's are, and its repeats are not counted.
    pub action: Option<(&'static str, Option<Box<ObjectReference>>)>,
}

/// Settings of a [`Recorder`].
pub struct RecorderOptions {
    /// Number of events that may wait. Further ones are dropped.
    pub queue: usize,
    /// The node that reports the events.
    pub host: Option<String>,
    /// Whether events are limited for each object and reason, so that no loop floods the store.
    pub is_rate_limited: bool,
    /// Whether a failed write is logged as a warning.
    pub warns: bool,
}

impl Default for RecorderOptions {
    fn default() -> Self {
        Self { queue: 1024, host: None, is_rate_limited: false, warns: false }
    }
}

/// Queues events and returns at once. Cheap to clone.
#[derive(Clone)]
pub struct Recorder(mpsc::Sender<(Event, Timestamp)>);

impl Recorder {
    /// A recorder, and the task that writes its events.
    pub fn new(client: Client, options: RecorderOptions) -> (Self, impl Future<Output = ()>) {
        let (events_tx, mut events_rx) = mpsc::channel(options.queue);
        let (hasher, series, budgets) = Default::default();
        let mut writer = Writer { client, options, hasher, series, budgets };
        let write = async move {
            while let Some((event, at)) = events_rx.recv().await {
                writer.take(&event, at).await;
            }
        };
        // Boxed, or each crate that runs it would compile it again.
        (Self(events_tx), write.boxed())
    }

    /// A recorder that drops its events; for tests.
    pub fn silent() -> Self {
        Self(mpsc::channel(1).0)
    }

    /// Records an event without an action.
    pub fn record(
        &self,
        component: &'static str,
        regarding: &ObjectReference,
        severity: Severity,
        reason: impl Into<Cow<'static, str>>,
        message: String,
    ) {
        let regarding = regarding.clone();
        let reason = reason.into();
        self.send(Event { component, regarding, severity, reason, message, action: None });
    }

    /// Records an event.
    pub fn send(&self, event: Event) {
        if let Err(error) = self.0.try_send((event, Timestamp::now())) {
            let Event { reason, regarding: ObjectReference { namespace, name, .. }, .. } =
                error.into_inner().0;
            debug!(reason = &*reason, namespace, name, "event dropped");
        }
    }
}

/// Remembers events and objects by their hashes: the texts would take most of an agent's
/// memory.
struct Writer {
    client: Client,
    options: RecorderOptions,
    hasher: RandomState,
    series: HashMap<u64, Series>,
    budgets: HashMap<u64, Budget>,
}

/// A written Event and its repeats.
struct Series {
    name: String,
    count: i32,
    last: Instant,
}

/// Token bucket of one object and reason.
struct Budget {
    tokens: u64,
    refilled: Instant,
}

impl Writer {
    async fn take(&mut self, event: &Event, at: Timestamp) {
        if self.options.is_rate_limited && !self.take_token(event) {
            return;
        }
        let Err(error) = self.write(event, at).await else { return };
        let is_expected = is_namespace_terminating(&error)
            || matches!(&error, kube::Error::Api(status) if status.code == 404);
        let reason = &*event.reason;
        let ObjectReference { namespace, name, .. } = &event.regarding;
        if self.options.warns && !is_expected {
            warn!(reason, namespace, name, error = chain(&error), "cannot record event");
        } else {
            debug!(reason, namespace, name, error = chain(&error), "cannot record event");
        }
    }

    fn take_token(&mut self, event: &Event) -> bool {
        let now = Instant::now();
        make_room(&mut self.budgets, |budget| now - budget.refilled < REFILL);
        let ObjectReference { kind, namespace, name, uid, .. } = &event.regarding;
        let key = self.hasher.hash_one((kind, namespace, name, uid, &event.reason));
        let budget = self.budgets.entry(key).or_insert(Budget { tokens: BURST, refilled: now });
        let refills = (now - budget.refilled).as_secs() / REFILL.as_secs();
        if refills > 0 {
            *budget = Budget { tokens: (budget.tokens + refills).min(BURST), refilled: now };
        }
        budget.tokens.checked_sub(1).map(|left| budget.tokens = left).is_some()
    }

    async fn write(&mut self, event: &Event, at: Timestamp) -> kube::Result<()> {
        let client = self.client.clone();
        let namespace = event.namespace();
        if event.action.is_some() {
            let api = Api::of_resource(client, "events.k8s.io", "v1", "events", namespace);
            let event = event.with_action(at);
            return api.create_for_metadata(&PostParams::default(), &event).await.map(drop);
        }
        let api: Api<core::Event> = Api::namespaced(client, namespace);
        let is_open = |series: &Series| series.last.elapsed() < SERIES;
        let key = event.hash(&self.hasher);
        if let Some(series) = self.series.get_mut(&key).filter(|series| is_open(series)) {
            (series.count, series.last) = (series.count + 1, Instant::now());
            let patch = Patch::Merge(json!({"count": series.count, "lastTimestamp": Time(at)}));
            match api.patch(&series.name, &PatchParams::default(), &patch).await {
                // It has expired or was deleted: create a new one.
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                patched => return patched.map(drop),
            }
        }
        let name = event.name(&stamp(at));
        let first = event.counted(name.clone(), at, &self.options.host);
        api.create_for_metadata(&PostParams::default(), &first).await?;
        make_room(&mut self.series, is_open);
        self.series.insert(key, Series { name, count: 1, last: Instant::now() });
        Ok(())
    }
}

/// Makes room for one more entry: removes those without further use, or else all.
fn make_room<V>(remembered: &mut HashMap<u64, V>, is_of_use: impl Fn(&V) -> bool) {
    if remembered.len() >= REMEMBERED {
        remembered.retain(|_, one| is_of_use(one));
    }
    if remembered.len() >= REMEMBERED {
        remembered.clear();
    }
}

/// The end of an Event's name, as upstream.
fn stamp(at: Timestamp) -> String {
    format!("{:x}", at.as_nanosecond())
}

impl Event {
    /// The object for a writer that reports a state and retries. Its name ends in `hash`, so the
    /// API server refuses a repeat, also by another process.
    pub fn unique(&self, hash: &str, at: Timestamp) -> Value {
        json!(self.counted(self.name(hash), at, &None))
    }

    /// Equal for repeats, also if the object has another revision by then.
    fn hash(&self, hasher: &RandomState) -> u64 {
        let ObjectReference { kind, namespace, name, uid, field_path, .. } = &self.regarding;
        let object = (kind, namespace, name, uid, field_path);
        hasher.hash_one((object, self.component, self.severity, &self.reason, &self.message))
    }

    /// Events about cluster-scoped objects live in `default`.
    fn namespace(&self) -> &str {
        self.regarding.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or("default")
    }

    /// The object's name and a suffix, in at most 253 characters.
    fn name(&self, suffix: &str) -> String {
        let object = format!("{:.230}", self.regarding.name.as_deref().unwrap_or_default());
        format!("{}.{suffix}", object.trim_end_matches(['.', '-']))
    }

    /// The first Event of a series in the core API.
    fn counted(&self, name: String, at: Timestamp, host: &Option<String>) -> core::Event {
        let name = Some(name);
        let namespace = Some(self.namespace().to_owned());
        let component = Some(self.component.to_owned());
        core::Event {
            metadata: ObjectMeta { name, namespace, ..ObjectMeta::default() },
            involved_object: self.regarding.clone(),
            type_: Some(format!("{:?}", self.severity)),
            reason: Some(self.reason.to_string()),
            message: Some(self.message.clone()),
            count: Some(1),
            first_timestamp: Some(Time(at)),
            last_timestamp: Some(Time(at)),
            source: Some(EventSource { component: component.clone(), host: host.clone() }),
            reporting_component: component,
            reporting_instance: host.clone(),
            ..core::Event::default()
        }
    }

    /// The Event in `events.k8s.io`.
    fn with_action(&self, at: Timestamp) -> Value {
        let (action, related) = self.action.clone().unwrap_or_default();
        json!({
            "apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": self.name(&stamp(at))},
            "type": format!("{:?}", self.severity), "reason": self.reason, "action": action,
            "note": self.message[..self.message.floor_char_boundary(MAX_NOTE)],
            "eventTime": MicroTime(at), "regarding": self.regarding, "related": related,
            "reportingController": self.component, "reportingInstance": self.component,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_valid_with_the_longest_name_and_note() {
        let pod = json!({"kind": "Pod", "namespace": "n", "name": "p".repeat(253), "uid": "u"});
        let event = Event {
            component: "default-scheduler",
            regarding: serde_json::from_value(pod).unwrap(),
            severity: Severity::Warning,
            reason: "FailedScheduling".into(),
            message: "é".repeat(5000),
            action: Some(("Scheduling", None)),
        };
        let mut event = event.with_action(Timestamp::now());
        event["metadata"]["namespace"] = json!("n");
        let kind = skiff_api::catalogue::find("events.k8s.io", "v1", "events").unwrap();
        assert_eq!(kind.behaviour.validate_create(&event), []);
    }
}
