//! The open taps of a mesh proxy. A tap streams events about requests and connections to a reader.
//!
//! If no tap is open, the only cost for a request is one check of an empty list.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use skiff_diagnosis::mesh::tap::{Event, Filter, Line};
use tokio::sync::Notify;

/// The maximum number of events in one batch of a live stream of requests. There is a delay before
/// each batch, so this number limits the stream's rate.
pub(crate) const MAX_BATCH_EVENTS: usize = 100;
const BATCH_DELAY: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(crate) struct TrafficSubscriptions(RwLock<Vec<Weak<TrafficSubscription>>>);

/// One user's subscription to a live stream of events about requests and connections in the mesh.
/// Dropping this value cancels the subscription.
pub(crate) struct TrafficSubscription {
    filter: Filter,
    /// The lines that wait to be sent, and the number of events that were dropped because the batch
    /// was full.
    batch: Mutex<(Vec<Line>, u64)>,
    has_events: Notify,
}

impl TrafficSubscriptions {
    pub(crate) fn open(&self, filter: Filter) -> Arc<TrafficSubscription> {
        let tap = Arc::new(TrafficSubscription {
            filter,
            batch: Mutex::default(),
            has_events: Notify::new(),
        });
        let mut taps = self.0.write();
        taps.retain(|tap| tap.strong_count() > 0);
        taps.push(Arc::downgrade(&tap));
        tap
    }

    /// Whether any user is currently watching the live requests of pods in `namespace`.
    pub(crate) fn any_covers_namespace(&self, namespace: &str) -> bool {
        self.0.read().iter().filter_map(Weak::upgrade).any(|tap| tap.filter.covers(namespace))
    }

    pub(crate) fn publish(&self, event: &Event) {
        let taps = self.0.read();
        for tap in taps.iter().filter_map(Weak::upgrade).filter(|tap| tap.filter.matches(event)) {
            let (lines, skipped) = &mut *tap.batch.lock();
            if lines.is_empty() {
                tap.has_events.notify_one();
            }
            if lines.len() < MAX_BATCH_EVENTS {
                lines.push(Line::Event(event.clone().into()));
            } else {
                *skipped += 1;
            }
        }
    }
}

impl TrafficSubscription {
    /// Waits for the next batch of events, and returns it as lines of JSON.
    pub(crate) async fn next_batch(&self) -> serde_json::Result<String> {
        self.has_events.notified().await;
        tokio::time::sleep(BATCH_DELAY).await;
        let (mut lines, skipped) = std::mem::take(&mut *self.batch.lock());
        if skipped > 0 {
            lines.push(Line::Warning(format!(
                "{skipped} events were left out because there were too many; narrow the tap \
                 with a filter"
            )));
        }
        lines.iter().map(|line| Ok(serde_json::to_string(line)? + "\n")).collect()
    }
}
