//! The open taps of a process. Without one, a request pays for one look at an empty list.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use skiff_observability::mesh::tap::{Event, Filter, Line};
use tokio::sync::Notify;

/// A tap sends at most one batch after each pause, which limits its rate.
pub(crate) const MAX_BATCH_EVENTS: usize = 100;
const BATCH_DELAY: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(crate) struct Taps(RwLock<Vec<Weak<Tap>>>);

/// Dropping the tap ends it.
pub(crate) struct Tap {
    filter: Filter,
    /// With the number of events that did not fit.
    batch: Mutex<(Vec<Line>, u64)>,
    has_events: Notify,
}

impl Taps {
    pub(crate) fn open(&self, filter: Filter) -> Arc<Tap> {
        let tap = Arc::new(Tap { filter, batch: Mutex::default(), has_events: Notify::new() });
        let mut taps = self.0.write();
        taps.retain(|tap| tap.strong_count() > 0);
        taps.push(Arc::downgrade(&tap));
        tap
    }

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

impl Tap {
    /// Waits for the next lines of JSON.
    pub(crate) async fn next_batch(&self) -> serde_json::Result<String> {
        self.has_events.notified().await;
        tokio::time::sleep(BATCH_DELAY).await;
        let (mut lines, skipped) = std::mem::take(&mut *self.batch.lock());
        if skipped > 0 {
            lines.push(Line::Warning(format!("{skipped} events were left out; narrow the tap")));
        }
        lines.iter().map(|line| Ok(serde_json::to_string(line)? + "\n")).collect()
    }
}
