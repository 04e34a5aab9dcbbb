//! The history window: the newest events in order. Watches read from this window.
//!
//! A store has many watches, and some of them are slow. A queue for each watch could use unlimited
//! memory. So one ring buffer contains each recent event once, and a watch is only a position in
//! that buffer. A slow watch therefore costs nothing. If its position has left the window, the
//! watch gets the error `Compacted` instead of silently losing events.
//!
//! The window is limited by age and by size. Old events are dropped only when new events arrive, so
//! an idle store drops nothing and needs no timer. The size limit takes precedence: a burst of
//! writes shortens the window instead of filling the memory. Of an event's two values, only the
//! replaced value counts towards the size, because only the window keeps it in memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::tails::OlderEventsByResource;
use crate::types::{Event, KeyRange, Revision, StoreError};

/// The approximate memory that an event and its entry need without their values. It counts towards
/// the history's size limit.
const EVENT_OVERHEAD_BYTES: usize = 320;

/// The number of events that are kept regardless of their age, so that watches in a quiet cluster
/// can always resume.
const MIN_EVENTS_KEPT: usize = 1000;

/// Besides the main watch history, a few older events are kept for each resource type. Their memory
/// limit is the main history's limit divided by this number.
const WINDOW_TO_TAILS_RATIO: usize = 32;

/// The history window. It contains all events after the revision `floor` up to the revision
/// `newest`, in order.
#[derive(Debug)]
pub(crate) struct WatchEventHistory {
    /// The recent events that watches read, oldest first.
    ring: VecDeque<TimedEvent>,
    /// A few older events for each resource type, which were already removed from `ring`.
    tails: OlderEventsByResource,
    /// The oldest revision that a watch can resume from. The watch history has all later events.
    floor: Revision,
    /// The watch history has all events up to this revision, which is its newest.
    newest: Revision,
    /// The memory that the events in `ring` use, in bytes.
    bytes: usize,
    max_age: Duration,
    max_bytes: usize,
}

/// An event in the history window, with the time at which it was added.
#[derive(Debug)]
struct TimedEvent {
    added_at: Duration,
    event: Arc<Event>,
}

/// The result of one read from the history: the next events for a watch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct EventPage {
    pub(crate) events: Vec<Arc<Event>>,
    /// All events up to this revision were examined. The watch continues after it.
    pub(crate) examined_through: Revision,
}

impl WatchEventHistory {
    /// Creates an empty watch history, which will record the events after `revision`.
    pub(crate) fn new(revision: Revision, max_age: Duration, max_bytes: usize) -> Self {
        Self {
            ring: VecDeque::new(),
            tails: OlderEventsByResource::new(revision),
            floor: revision,
            newest: revision,
            bytes: 0,
            max_age,
            max_bytes,
        }
    }

    /// Adds the events of one transaction at the time `now`. Drops the oldest events if the watch
    /// history exceeds its limits on age or size.
    pub(crate) fn push(&mut self, events: Vec<Arc<Event>>, now: Duration) {
        for event in events {
            debug_assert!(event.revision >= self.newest, "events arrive in order");
            self.newest = event.revision;
            self.bytes += event_bytes(&event);
            self.ring.push_back(TimedEvent { added_at: now, event });
        }
        self.enforce_limits(now);
    }

    /// Drops the events of the oldest revisions until the watch history is within its limits on age
    /// and size.
    fn enforce_limits(&mut self, now: Duration) {
        while let Some(oldest) = self.ring.front() {
            let revision = oldest.event.revision;
            let age = now.saturating_sub(oldest.added_at);
            let is_too_old = self.ring.len() > MIN_EVENTS_KEPT && age > self.max_age;
            let is_too_large = self.bytes > self.max_bytes;
            if !is_too_old && !is_too_large {
                break;
            }
            // Always keep the newest revision, even if it alone exceeds the size limit.
            if revision == self.newest {
                break;
            }

            // Remove all events of the oldest revision from the history together, so that no watch
            // sees only a part of a transaction.
            self.archive_events_up_to(revision);
        }
    }

    /// Drops all events up to and including `revision`. Also drops the extra older events that are
    /// kept for each resource type.
    pub(crate) fn drop_through(&mut self, revision: Revision) {
        self.archive_events_up_to(revision);
        self.tails = OlderEventsByResource::new(self.floor);
    }

    /// Removes all events up to and including `revision` from the main watch history. Passes them
    /// to `self.tails`, which keeps a few older events for each resource type.
    fn archive_events_up_to(&mut self, revision: Revision) {
        let max_tail_bytes = self.max_bytes / WINDOW_TO_TAILS_RATIO;
        while let Some(oldest) = self.ring.pop_front_if(|oldest| oldest.event.revision <= revision)
        {
            self.bytes -= event_bytes(&oldest.event);
            self.tails.push(oldest.event, max_tail_bytes);
        }
        self.floor = self.floor.max(revision);
        self.newest = self.newest.max(revision);
    }

    /// Records that the store has reached `revision` without any new events.
    pub(crate) fn advance_without_events(&mut self, revision: Revision) {
        self.newest = self.newest.max(revision);
    }

    /// Drops the oldest event, but still lets watches resume from before it. This is a deliberate
    /// bug, which the simulation must detect.
    #[cfg(test)]
    pub(crate) fn silently_drop_oldest_event(&mut self) {
        if let Some(oldest) = self.ring.pop_front() {
            self.bytes -= event_bytes(&oldest.event);
        }
    }

    /// Returns the newest revision of the watch history. The history has all events up to that
    /// revision.
    pub(crate) fn newest_revision(&self) -> Revision {
        self.newest
    }

    /// Returns the oldest revision that a watch can resume from.
    pub(crate) fn oldest_resumable_revision(&self) -> Revision {
        self.floor
    }

    /// Returns the oldest revision that a watch could resume from if the watch history were limited
    /// to `max_bytes`.
    pub(crate) fn oldest_revision_within_size(&self, max_bytes: usize) -> Revision {
        let mut bytes = 0;
        for TimedEvent { event, .. } in self.ring.iter().rev() {
            bytes += event_bytes(event);
            // This event exceeds `max_bytes`. The events of one revision cannot be split, so only
            // the later revisions fit within the limit.
            if bytes > max_bytes {
                return event.revision;
            }
        }
        self.floor
    }

    /// Returns the number of bytes that the watch history's recent events take in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of recent events in the watch history.
    pub(crate) fn len(&self) -> usize {
        self.ring.len()
    }

    /// Checks that the watch history contains all events after `revision`. Fails if the revision is
    /// too old, or if the store has not reached it yet.
    pub(crate) fn check_can_resume_from(&self, revision: Revision) -> Result<(), StoreError> {
        if revision < self.floor {
            return Err(StoreError::Compacted { wanted: revision, oldest: self.floor });
        }
        if revision > self.newest {
            return Err(StoreError::Future { wanted: revision, newest: self.newest });
        }
        Ok(())
    }

    /// Returns the next events after the revision `after` whose keys are in `ranges`. Stops after
    /// examining about `max_examined` events, but never in the middle of a revision.
    pub(crate) fn read_page(
        &self,
        ranges: &[KeyRange],
        after: Revision,
        max_examined: usize,
    ) -> Result<EventPage, StoreError> {
        // The requested revision may be older than the main history. If the watch covers only one
        // resource type, try the few older events that are kept for that type.
        if after < self.floor
            && let [range] = ranges
            && let Some(events) = self.tails.events_after(range, after)
        {
            return Ok(EventPage { events, examined_through: self.floor });
        }
        self.check_can_resume_from(after)?;

        let mut page = EventPage { events: Vec::new(), examined_through: after };
        for (examined_count, event) in self.events_after(after).enumerate() {
            let starts_new_revision = event.revision != page.examined_through;
            if examined_count >= max_examined && starts_new_revision {
                return Ok(page);
            }
            if ranges.iter().any(|range| range.contains(event.key())) {
                page.events.push(event.clone());
            }
            page.examined_through = event.revision;
        }

        // All events are examined, so the watch has reached the newest revision.
        page.examined_through = self.newest;
        Ok(page)
    }

    /// Returns the events after `oldest` up to and including `newest`, in reverse order. Stops
    /// after about `max_events` events, but never in the middle of a revision.
    pub(crate) fn events_newest_first(
        &self,
        newest: Revision,
        oldest: Revision,
        max_events: usize,
    ) -> Result<Vec<Arc<Event>>, StoreError> {
        self.check_can_resume_from(oldest)?;
        let end = self.ring.partition_point(|timed| timed.event.revision <= newest);

        let mut events: Vec<Arc<Event>> = Vec::new();
        for TimedEvent { event, .. } in self.ring.range(..end).rev() {
            if event.revision <= oldest {
                break;
            }
            let starts_new_revision =
                events.last().is_none_or(|last| last.revision != event.revision);
            if events.len() >= max_events && starts_new_revision {
                break;
            }
            events.push(event.clone());
        }
        Ok(events)
    }

    /// Returns the events after `revision`, oldest first. The caller must have checked that the
    /// watch history reaches back to that revision.
    pub(crate) fn events_after(&self, revision: Revision) -> impl Iterator<Item = &Arc<Event>> {
        let start = self.ring.partition_point(|timed| timed.event.revision <= revision);
        self.ring.range(start..).map(|timed| &timed.event)
    }
}

/// Returns the memory that is needed to keep `event` in the history.
pub(super) fn event_bytes(event: &Event) -> usize {
    let replaced_value_bytes = match &event.previous {
        Some(previous) => previous.value.len(),
        None => 0,
    };
    EVENT_OVERHEAD_BYTES + replaced_value_bytes
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::{Entry, Key};

    const SECOND: Duration = Duration::from_secs(1);

    fn event(revision: u64, key: &str, replaced_bytes: usize) -> Arc<Event> {
        let entry = |len: usize, modified: u64| {
            Arc::new(Entry {
                key: Key::from(key),
                value: Bytes::from(vec![0; len]),
                created: Revision(1),
                modified: Revision(modified),
                encrypted: false,
            })
        };
        let previous = (replaced_bytes > 0).then(|| entry(replaced_bytes, revision - 1));
        Arc::new(Event { revision: Revision(revision), entry: Some(entry(1, revision)), previous })
    }

    fn event_revisions(page: &EventPage) -> Vec<u64> {
        page.events.iter().map(|event| event.revision.0).collect()
    }

    #[test]
    fn pages_are_whole_revisions_in_order() {
        let mut history = WatchEventHistory::new(Revision(10), SECOND, 1 << 20);
        for revision in 11..=20 {
            // Each revision has three events. One of them is outside the watched range.
            let events = vec![
                event(revision, "a/1", 0),
                event(revision, "b/1", 0),
                event(revision, "a/2", 0),
            ];
            history.push(events, Duration::ZERO);
        }
        let watched_ranges = [KeyRange::prefix("a/")];
        let cases = [
            (
                "from the floor, in one go",
                10,
                100,
                Ok((20, (11..=20).flat_map(|r| [r, r]).collect())),
            ),
            ("at most four looked at: two revisions", 10, 4, Ok((12, vec![11, 11, 12, 12]))),
            ("at most one looked at: still a whole one", 17, 1, Ok((18, vec![18, 18]))),
            ("the end", 20, 100, Ok((20, vec![]))),
            (
                "before the floor",
                9,
                100,
                Err("revision 9 has been compacted, the oldest one kept is 10"),
            ),
            ("the future", 21, 100, Err("revision 21 has not been reached, the newest one is 20")),
        ];
        for (name, after, max, expected) in cases {
            let observed = history.read_page(&watched_ranges, Revision(after), max);
            let observed = observed
                .as_ref()
                .map(|page| (page.examined_through.0, event_revisions(page)))
                .map_err(ToString::to_string);
            assert_eq!(observed, expected.map_err(str::to_string), "{name}");
        }
    }

    #[test]
    fn paging_through_sees_each_event_once() {
        let mut history = WatchEventHistory::new(Revision(0), SECOND, 1 << 20);
        for revision in 1..=50 {
            history.push(
                (0..revision % 4 + 1).map(|n| event(revision, &format!("k{n}"), 0)).collect(),
                SECOND,
            );
        }
        for max in [1, 2, 3, 7, 1000] {
            let mut seen = Revision(0);
            let mut all = Vec::new();
            while seen < Revision(50) {
                let page = history.read_page(&[KeyRange::all()], seen, max).unwrap();
                assert!(page.examined_through > seen);
                seen = page.examined_through;
                all.extend(page.events);
            }
            let expected: Vec<_> = history.events_after(Revision(0)).cloned().collect();
            assert_eq!(all, expected, "pages of {max}");
        }
    }

    #[test]
    fn age_shortens_the_window_but_keeps_the_newest_thousand() {
        let mut history = WatchEventHistory::new(Revision(0), 10 * SECOND, 1 << 30);
        for revision in 1..=1500 {
            history.push(vec![event(revision, "a", 0)], Duration::ZERO);
        }
        assert_eq!(
            (history.len(), history.oldest_resumable_revision()),
            (1500, Revision(0)),
            "young"
        );
        history.push(vec![event(1501, "a", 0)], 10 * SECOND);
        assert_eq!(history.len(), 1501, "just in time");
        history.push(vec![event(1502, "a", 0)], 11 * SECOND);
        assert_eq!(
            (history.len(), history.oldest_resumable_revision()),
            (1000, Revision(502)),
            "old"
        );
    }

    #[test]
    fn bytes_shorten_the_window_by_whole_revisions() {
        let mut history = WatchEventHistory::new(Revision(0), SECOND, 10_000);
        assert_eq!(history.oldest_revision_within_size(0), Revision(0), "empty");
        for revision in 1..=100 {
            history
                .push(vec![event(revision, "a", 500), event(revision, "b", 500)], Duration::ZERO);
            assert!(history.bytes() <= 10_000);
        }
        assert_eq!(history.len() % 2, 0);
        assert_eq!(
            history.events_after(history.oldest_resumable_revision()).next().unwrap().revision,
            Revision(history.oldest_resumable_revision().0 + 1)
        );
        let newest = 2 * (500 + EVENT_OVERHEAD_BYTES);
        assert_eq!(history.oldest_revision_within_size(newest), Revision(99), "one revision fits");
        assert_eq!(
            history.oldest_revision_within_size(newest - 1),
            Revision(100),
            "a part of one does not"
        );
        assert_eq!(
            history.oldest_revision_within_size(1 << 20),
            history.oldest_resumable_revision(),
            "everything fits"
        );
        // A single change larger than the window is kept.
        history.push(vec![event(101, "a", 50_000)], Duration::ZERO);
        assert_eq!((history.len(), history.oldest_resumable_revision()), (1, Revision(100)));
    }

    #[test]
    fn a_quiet_collection_outlasts_the_window() {
        let mut history = WatchEventHistory::new(Revision(1), SECOND, 8 << 20);
        for revision in 2..=3000 {
            let (key, replaced_bytes) = match revision {
                2 | 3 => ("/g/quiet/a/x", 0),
                4 => ("/g/quiet/b/x", 0),
                5 => ("/g/large/x", 1 << 20),
                _ => ("/g/busy/x", 0),
            };
            history.push(vec![event(revision, key, replaced_bytes)], Duration::from_secs(revision));
        }
        let resume = |history: &WatchEventHistory, prefix, after| {
            let page = history.read_page(&[KeyRange::prefix(prefix)], Revision(after), 1).ok()?;
            assert_eq!(page.examined_through, Revision(2000));
            Some(event_revisions(&page))
        };
        let cases = [
            ("/g/quiet/", 4, Some(vec![])),
            ("/g/quiet/", 2, Some(vec![3, 4])),
            ("/g/quiet/a/", 1, Some(vec![2, 3])),
            ("/g/quiet/", 0, None),
            ("/g/unused/", 1, Some(vec![])),
            ("/g/unused/", 0, None),
            ("/g/large/", 5, Some(vec![])),
            ("/g/large/", 4, None),
            ("/g/busy/", 1900, Some((1901..=2000).collect())),
            ("/g/busy/", 1899, None),
            ("/g/", 1999, None),
        ];
        for (prefix, after, expected) in cases {
            assert_eq!(resume(&history, prefix, after), expected, "{prefix} after {after}");
        }
        // Installing a snapshot skips events, so the tails can no longer be used.
        history.drop_through(Revision(4000));
        assert_eq!(resume(&history, "/g/unused/", 3000), None);
    }

    #[test]
    fn walking_back_gives_whole_revisions_newest_first() {
        let mut history = WatchEventHistory::new(Revision(0), SECOND, 1 << 20);
        for revision in 1..=5 {
            history.push(vec![event(revision, "a", 0), event(revision, "b", 0)], SECOND);
        }
        let step = |newest, oldest, max| -> Vec<u64> {
            let step =
                history.events_newest_first(Revision(newest), Revision(oldest), max).unwrap();
            step.iter().map(|event| event.revision.0).collect()
        };
        assert_eq!(step(5, 3, 100), [5, 5, 4, 4]);
        assert_eq!(step(5, 0, 3), [5, 5, 4, 4]);
        assert_eq!(step(3, 3, 100), [0u64; 0]);
    }
}
