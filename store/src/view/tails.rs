//! Keeps each collection's newest events after they have left the history window.
//!
//! Clients without bookmarks resume a watch at their last event. With only the shared window,
//! the renewals of Leases would expire the watch of a quiet kind within an hour.
//! A collection is the keys below `/GROUP/RESOURCE/`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::history::event_bytes;
use crate::types::{Event, KeyRange, Revision};

/// Events for each collection: the smallest size of Kubernetes' watch cache.
const KEPT: usize = 100;

#[derive(Debug)]
pub(super) struct Tails {
    collections: BTreeMap<String, Tail>,
    /// Nothing is known of the events up to this revision.
    floor: Revision,
    bytes: usize,
}

/// All events of a collection between `floor` and the window.
#[derive(Debug)]
struct Tail {
    events: VecDeque<Arc<Event>>,
    floor: Revision,
    bytes: usize,
}

impl Tails {
    pub(super) fn new(floor: Revision) -> Self {
        Self { collections: BTreeMap::new(), floor, bytes: 0 }
    }

    /// Takes an event that leaves the window. The largest tail shrinks to fit `max_bytes`.
    pub(super) fn push(&mut self, event: Arc<Event>, max_bytes: usize) {
        let Some(name) = collection(event.key()) else { return };
        let tail = match self.collections.get_mut(name) {
            Some(tail) => tail,
            None => {
                let empty = Tail { events: VecDeque::new(), floor: self.floor, bytes: 0 };
                self.collections.entry(name.to_owned()).or_insert(empty)
            }
        };
        tail.bytes += event_bytes(&event);
        self.bytes += event_bytes(&event);
        tail.events.push_back(event);
        if tail.events.len() > KEPT {
            self.bytes -= tail.pop();
        }
        while self.bytes > max_bytes
            && let Some(largest) = self.collections.values_mut().max_by_key(|tail| tail.bytes)
        {
            self.bytes -= largest.pop();
        }
    }

    /// The events of `range` between `revision` and the window. `None` if some may be missing.
    pub(super) fn after(&self, range: &KeyRange, revision: Revision) -> Option<Vec<Arc<Event>>> {
        let name = collection(&range.start)?;
        let tail = self.collections.get(name);
        let is_inside = *range.end.as_ref()? <= KeyRange::prefix(name).end?;
        let is_complete = is_inside && revision >= tail.map_or(self.floor, |tail| tail.floor);
        let events = tail.into_iter().flat_map(|tail| &tail.events);
        let events = events.filter(|it| it.revision > revision && range.contains(it.key()));
        is_complete.then(|| events.cloned().collect())
    }
}

impl Tail {
    /// Drops the oldest event, and returns its size.
    fn pop(&mut self) -> usize {
        let Some(event) = self.events.pop_front() else { return 0 };
        self.floor = event.revision;
        self.bytes -= event_bytes(&event);
        event_bytes(&event)
    }
}

fn collection(key: &str) -> Option<&str> {
    key.get(..=key.match_indices('/').nth(2)?.0)
}
