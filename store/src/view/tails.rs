//! Keeps the newest events of each collection after they have left the history window.
//!
//! A *collection* consists of all keys below one `/GROUP/RESOURCE/`. All collections share the
//! history window, so busy collections push the events of quiet collections out of it. A client
//! without bookmarks resumes its watch at the last event that it has received. For a quiet
//! collection, the renewals of Leases alone would make that revision too old within an hour. So
//! each collection has a *tail* of older events, which lets such a watch resume.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::history::event_bytes;
use crate::types::{Event, KeyRange, Revision};

/// The number of older events that are kept for each resource type, after the main watch history
/// has dropped them. It equals the minimum size of Kubernetes' watch cache.
const MAX_EVENTS_PER_TAIL: usize = 100;

/// For each resource type, the last few events that the main watch history has dropped. They let
/// watches of rarely changing resources resume.
#[derive(Debug)]
pub(super) struct OlderEventsByResource {
    collections: BTreeMap<String, OlderEventsOfOneResource>,
    /// These older events were recorded after this revision. The events up to and including it are
    /// unknown.
    floor: Revision,
    /// The memory that the kept events of all resource types use, in bytes.
    bytes: usize,
}

/// The older events of one resource type, which the main watch history has dropped. The list has
/// all such events after the revision `floor`.
#[derive(Debug)]
struct OlderEventsOfOneResource {
    events: VecDeque<Arc<Event>>,
    floor: Revision,
    bytes: usize,
}

impl OlderEventsByResource {
    pub(super) fn new(floor: Revision) -> Self {
        Self { collections: BTreeMap::new(), floor, bytes: 0 }
    }

    /// Keeps an event that the main watch history has dropped. If all kept events then exceed
    /// `max_bytes`, the resource types that use the most memory lose their oldest events.
    pub(super) fn push(&mut self, event: Arc<Event>, max_bytes: usize) {
        // Find or create the list of events for the event's resource type. The lookup comes first,
        // so that the type's name is copied only for a new list.
        let Some(name) = collection_prefix(event.key()) else { return };
        let tail = match self.collections.get_mut(name) {
            Some(tail) => tail,
            None => {
                let empty = OlderEventsOfOneResource {
                    events: VecDeque::new(),
                    floor: self.floor,
                    bytes: 0,
                };
                self.collections.entry(name.to_owned()).or_insert(empty)
            }
        };

        // Append the event.
        let bytes = event_bytes(&event);
        tail.bytes += bytes;
        self.bytes += bytes;
        tail.events.push_back(event);

        // Drop old events if this resource type has too many, or if the events of all types
        // together use too much memory.
        if tail.events.len() > MAX_EVENTS_PER_TAIL {
            self.bytes -= tail.drop_oldest_event();
        }
        while self.bytes > max_bytes
            && let Some(largest) = self.collections.values_mut().max_by_key(|tail| tail.bytes)
        {
            self.bytes -= largest.drop_oldest_event();
        }
    }

    /// Returns the events in `range` after `revision` that are too old for the main watch history.
    /// Returns `None` if some of those events may be missing.
    pub(super) fn events_after(
        &self,
        range: &KeyRange,
        revision: Revision,
    ) -> Option<Vec<Arc<Event>>> {
        // Events are kept for each resource type separately, so the range must lie within one
        // prefix `/GROUP/RESOURCE/`.
        let name = collection_prefix(&range.start)?;
        let range_end = range.end.as_ref()?;
        let collection_end = KeyRange::prefix(name).end?;
        if *range_end > collection_end {
            return None;
        }

        // If this resource type has no list, none of its events was dropped since the revision
        // `self.floor`. For an earlier revision, that is unknown.
        let Some(tail) = self.collections.get(name) else {
            return if revision >= self.floor { Some(Vec::new()) } else { None };
        };
        if revision < tail.floor {
            return None;
        }

        let mut events = Vec::new();
        for event in &tail.events {
            if event.revision > revision && range.contains(event.key()) {
                events.push(event.clone());
            }
        }
        Some(events)
    }
}

impl OlderEventsOfOneResource {
    /// Drops the oldest kept event of this resource type, and returns the number of bytes that this
    /// frees.
    fn drop_oldest_event(&mut self) -> usize {
        let Some(event) = self.events.pop_front() else { return 0 };
        self.floor = event.revision;
        let freed_bytes = event_bytes(&event);
        self.bytes -= freed_bytes;
        freed_bytes
    }
}

/// Returns the part `/GROUP/RESOURCE/` of a key, or `None` if the key has fewer than three slashes.
fn collection_prefix(key: &str) -> Option<&str> {
    let (third_slash, _) = key.match_indices('/').nth(2)?;
    key.get(..=third_slash)
}
