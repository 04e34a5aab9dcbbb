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
const SERIES_WINDOW: Duration = Duration::from_secs(600);
/// Number of distinct events, and of token buckets, that are remembered.
const MAX_REMEMBERED: usize = 4096;
/// Number of events of one object and reason in a burst, and the time until one more may follow.
const BURST_SIZE: u64 = 25;
const REFILL_INTERVAL: Duration = Duration::from_secs(300);
/// Greatest length of a note in bytes, which `events.k8s.io` enforces.
const MAX_NOTE_BYTES: usize = 1024;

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
        let mut writer = EventWriter {
            client,
            options,
            hasher: RandomState::new(),
            series: HashMap::new(),
            token_buckets: HashMap::new(),
        };
        let write = async move {
            while let Some((event, time)) = events_rx.recv().await {
                writer.write_unless_rate_limited(&event, time).await;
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
struct EventWriter {
    client: Client,
    options: RecorderOptions,
    hasher: RandomState,
    series: HashMap<u64, EventSeries>,
    token_buckets: HashMap<u64, TokenBucket>,
}

/// A written Event and its repeats.
struct EventSeries {
    name: String,
    count: i32,
    last_seen: Instant,
}

/// Token bucket of one object and reason.
struct TokenBucket {
    tokens: u64,
    refilled_at: Instant,
}

impl EventWriter {
    async fn write_unless_rate_limited(&mut self, event: &Event, time: Timestamp) {
        if self.options.is_rate_limited && !self.take_token(event) {
            return;
        }
        let Err(error) = self.create_or_update_event(event, time).await else { return };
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
        make_room_for_entry(&mut self.token_buckets, |bucket| {
            now - bucket.refilled_at < REFILL_INTERVAL
        });
        let ObjectReference { kind, namespace, name, uid, .. } = &event.regarding;
        let key = self.hasher.hash_one((kind, namespace, name, uid, &event.reason));
        let bucket = self
            .token_buckets
            .entry(key)
            .or_insert(TokenBucket { tokens: BURST_SIZE, refilled_at: now });
        let refills = (now - bucket.refilled_at).as_secs() / REFILL_INTERVAL.as_secs();
        if refills > 0 {
            *bucket =
                TokenBucket { tokens: (bucket.tokens + refills).min(BURST_SIZE), refilled_at: now };
        }
        if bucket.tokens == 0 {
            return false;
        }
        bucket.tokens -= 1;
        true
    }

    async fn create_or_update_event(&mut self, event: &Event, time: Timestamp) -> kube::Result<()> {
        let client = self.client.clone();
        let namespace = event.namespace();
        if event.action.is_some() {
            let api = Api::of_resource(client, "events.k8s.io", "v1", "events", namespace);
            let event = event.to_events_v1_json(time);
            return api.create_for_metadata(&PostParams::default(), &event).await.map(drop);
        }
        let api: Api<core::Event> = Api::namespaced(client, namespace);
        let is_recent = |series: &EventSeries| series.last_seen.elapsed() < SERIES_WINDOW;
        let key = event.series_key(&self.hasher);
        if let Some(series) = self.series.get_mut(&key).filter(|series| is_recent(series)) {
            series.count += 1;
            series.last_seen = Instant::now();
            let patch = Patch::Merge(json!({"count": series.count, "lastTimestamp": Time(time)}));
            match api.patch(&series.name, &PatchParams::default(), &patch).await {
                // It has expired or was deleted: create a new one.
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                patched => return patched.map(drop),
            }
        }
        let name = event.name_with_suffix(&event_name_suffix(time));
        let first = event.to_core_event(name.clone(), time, &self.options.host);
        api.create_for_metadata(&PostParams::default(), &first).await?;
        make_room_for_entry(&mut self.series, is_recent);
        self.series.insert(key, EventSeries { name, count: 1, last_seen: Instant::now() });
        Ok(())
    }
}

/// Makes room for one more entry: removes those without further use, or else all.
fn make_room_for_entry<V>(remembered: &mut HashMap<u64, V>, is_needed: impl Fn(&V) -> bool) {
    if remembered.len() >= MAX_REMEMBERED {
        remembered.retain(|_, entry| is_needed(entry));
    }
    if remembered.len() >= MAX_REMEMBERED {
        remembered.clear();
    }
}

/// The end of an Event's name, as upstream.
fn event_name_suffix(time: Timestamp) -> String {
    format!("{:x}", time.as_nanosecond())
}

impl Event {
    /// The object for a writer that reports a state and retries. Its name ends in `hash`, so the
    /// API server refuses a repeat, also by another process.
    pub fn unique(&self, hash: &str, time: Timestamp) -> Value {
        json!(self.to_core_event(self.name_with_suffix(hash), time, &None))
    }

    /// Equal for repeats, also if the object has another revision by then.
    fn series_key(&self, hasher: &RandomState) -> u64 {
        let ObjectReference { kind, namespace, name, uid, field_path, .. } = &self.regarding;
        let object = (kind, namespace, name, uid, field_path);
        hasher.hash_one((object, self.component, self.severity, &self.reason, &self.message))
    }

    /// Events about cluster-scoped objects live in `default`.
    fn namespace(&self) -> &str {
        self.regarding.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or("default")
    }

    /// The object's name and a suffix, in at most 253 characters.
    fn name_with_suffix(&self, suffix: &str) -> String {
        let object = format!("{:.230}", self.regarding.name.as_deref().unwrap_or_default());
        format!("{}.{suffix}", object.trim_end_matches(['.', '-']))
    }

    /// The first Event of a series in the core API.
    fn to_core_event(&self, name: String, time: Timestamp, host: &Option<String>) -> core::Event {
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
            first_timestamp: Some(Time(time)),
            last_timestamp: Some(Time(time)),
            source: Some(EventSource { component: component.clone(), host: host.clone() }),
            reporting_component: component,
            reporting_instance: host.clone(),
            ..core::Event::default()
        }
    }

    /// The Event in `events.k8s.io`.
    fn to_events_v1_json(&self, time: Timestamp) -> Value {
        let (action, related) = self.action.clone().unwrap_or_default();
        let name = self.name_with_suffix(&event_name_suffix(time));
        json!({
            "apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": name},
            "type": format!("{:?}", self.severity), "reason": self.reason, "action": action,
            "note": self.message[..self.message.floor_char_boundary(MAX_NOTE_BYTES)],
            "eventTime": MicroTime(time), "regarding": self.regarding, "related": related,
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
        let mut event = event.to_events_v1_json(Timestamp::now());
        event["metadata"]["namespace"] = json!("n");
        let kind = skiff_api::catalogue::find("events.k8s.io", "v1", "events").unwrap();
        assert_eq!(kind.behaviour.validate_create(&event), []);
    }
}
