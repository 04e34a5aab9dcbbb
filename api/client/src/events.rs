//! Event recorder: writes the Events that `kubectl describe` shows.
//!
//! Recording never blocks. It puts the event into a bounded queue, and one task sends the queued
//! events to the API server. If an event repeats within ten minutes, the count of the first Event
//! is incremented. So a crash loop produces only one Event. An event is lost if the queue is full
//! or the server rejects it. Such a loss is only logged, because Events only inform people.
//!
//! The rate limit has the same values as in client-go, but applies separately to each reason of an
//! object. Otherwise a burst of `SuccessfulCreate` could hide the `FailedCreate` that follows.
//!
//! Unlike client-go, the recorder does not retry, and does not combine events with different
//! messages.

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

/// If an event repeats within this time, the count of the existing Event is incremented. A later
/// repeat creates a new Event.
const SERIES_WINDOW: Duration = Duration::from_secs(600);
/// The maximum number of distinct events that the recorder remembers. The same limit applies to the
/// token buckets of the rate limit.
const MAX_REMEMBERED: usize = 4096;
/// The burst size of the rate limit. It counts events with the same object and reason.
const BURST_SIZE: u64 = 25;
/// After a burst, the rate limit allows one more event per interval of this length.
const REFILL_INTERVAL: Duration = Duration::from_secs(300);
/// The maximum length of an Event's `note` in bytes. The API `events.k8s.io` enforces this limit.
const MAX_NOTE_BYTES: usize = 1024;

/// The severity of an event, which becomes the field `type` of the Event object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Severity {
    /// The event reports ordinary progress.
    Normal,
    /// The event reports a problem that a person should look at.
    Warning,
}

/// Something that happened to an object.
pub struct Event {
    /// The reporting component, such as `kubelet`.
    pub component: &'static str,
    /// The Kubernetes object that the event is about, such as the pod that failed to start.
    pub regarding: ObjectReference,
    /// Whether the event is normal or a warning.
    pub severity: Severity,
    /// A machine-readable reason of one word, such as `FailedCreate`.
    pub reason: Cow<'static, str>,
    /// The explanation for human readers.
    pub message: String,
    /// The action that the component took, and optionally a second object that the action concerns.
    /// An event with an action is written to the API `events.k8s.io`, like the scheduler's events.
    /// Repeats of such an event are not merged into one Event with a count.
    pub action: Option<(&'static str, Option<Box<ObjectReference>>)>,
}

/// Settings of a [`Recorder`].
pub struct RecorderOptions {
    /// The maximum number of events that may wait to be written. Further events are dropped.
    pub queue: usize,
    /// The node that reports the events.
    pub host: Option<String>,
    /// Whether to rate-limit the events of each object and reason. The limit keeps a fast loop from
    /// flooding the store.
    pub is_rate_limited: bool,
    /// Whether to log a warning if an Event cannot be written to the API server. If this is false,
    /// the failure is logged only at the debug level.
    pub warns: bool,
}

impl Default for RecorderOptions {
    fn default() -> Self {
        Self { queue: 1024, host: None, is_rate_limited: false, warns: false }
    }
}

/// Records events by putting them into a queue, so that the caller never waits. A recorder is cheap
/// to clone.
#[derive(Clone)]
pub struct Recorder(mpsc::Sender<(Event, Timestamp)>);

impl Recorder {
    /// Returns a recorder, and the task that writes its events to the API server. The caller must
    /// run that task.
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
        // Box the future to save build time. Rust compiles an unboxed future again in each crate
        // that runs it. A boxed future is compiled only here.
        (Self(events_tx), write.boxed())
    }

    /// Returns a recorder for tests, which drops all events.
    pub fn silent() -> Self {
        Self(mpsc::channel(1).0)
    }

    /// Records a Kubernetes Event about the object `regarding`. The Event's optional field `action`
    /// stays empty; use `send` to set it.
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
            debug!(
                reason = &*reason,
                namespace, name, "the event was dropped because the event queue is full or closed"
            );
        }
    }
}

/// Writes queued events to the API server. It remembers earlier events and objects only by their
/// hashes, because their full texts would take most of an agent's memory.
struct EventWriter {
    client: Client,
    options: RecorderOptions,
    hasher: RandomState,
    series: HashMap<u64, EventSeries>,
    token_buckets: HashMap<u64, TokenBucket>,
}

/// An Event that was written to the API server, with the number of its occurrences so far.
struct EventSeries {
    name: String,
    count: i32,
    last_seen: Instant,
}

/// The token bucket that limits the rate of events with the same object and reason.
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

    /// Takes a token from the bucket for the event's object and reason. Returns false if the bucket
    /// is empty, in which case the event must be dropped.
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
                // The Event has expired or was deleted, so create a new Event below.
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

/// If the map is full, makes room for one more entry. It first removes the entries that are no
/// longer needed. If the map is still full, it removes all entries.
fn make_room_for_entry<V>(remembered: &mut HashMap<u64, V>, is_needed: impl Fn(&V) -> bool) {
    if remembered.len() >= MAX_REMEMBERED {
        remembered.retain(|_, entry| is_needed(entry));
    }
    if remembered.len() >= MAX_REMEMBERED {
        remembered.clear();
    }
}

/// Returns the suffix for an Event's name. As in Kubernetes, the suffix is the time in nanoseconds,
/// in hexadecimal.
fn event_name_suffix(time: Timestamp) -> String {
    format!("{:x}", time.as_nanosecond())
}

impl Event {
    /// Builds an Event object whose name ends in `hash`. This is for a caller that writes the Event
    /// itself and may retry. The fixed name makes the API server reject a duplicate, even if
    /// another process sends it.
    pub fn unique(&self, hash: &str, time: Timestamp) -> Value {
        json!(self.to_core_event(self.name_with_suffix(hash), time, &None))
    }

    /// Returns a hash that is the same for all repeats of an event. Changes of the object's
    /// `resourceVersion` do not affect it.
    fn series_key(&self, hasher: &RandomState) -> u64 {
        let ObjectReference { kind, namespace, name, uid, field_path, .. } = &self.regarding;
        let object = (kind, namespace, name, uid, field_path);
        hasher.hash_one((object, self.component, self.severity, &self.reason, &self.message))
    }

    /// Returns the namespace for storing the Event. Events about cluster-scoped objects are stored
    /// in `default`.
    fn namespace(&self) -> &str {
        self.regarding.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or("default")
    }

    /// Builds the Event's name from the name of the affected object and `suffix`. The object's name
    /// is shortened, so that the result has at most 253 characters.
    fn name_with_suffix(&self, suffix: &str) -> String {
        let object = format!("{:.230}", self.regarding.name.as_deref().unwrap_or_default());
        format!("{}.{suffix}", object.trim_end_matches(['.', '-']))
    }

    /// Builds an Event of the core API (`v1`) for the first occurrence of this event, with a count
    /// of 1.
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

    /// Builds an Event of the API `events.k8s.io/v1`, which includes the action.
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
