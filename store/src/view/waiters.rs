//! Wakes only the watches that a write concerns, at a cost that the others do not raise.
//!
//! A watch sleeps at a place: its one key, or the narrowest directory that holds its range. A
//! write looks up its key and the few directories above it. Watches of one place and tag share a
//! channel. Until it tells of an event, they have missed nothing up to the newest revision, so
//! they stay within the history window while they sleep.

use std::collections::HashMap;
use std::iter::once;

use tokio::sync::watch;

use super::history::History;
use super::tag::{self, Tag};
use crate::types::{Event, Key, KeyRange, Revision};

/// Tells the revision before the first event that concerns a sleeping watch.
pub(super) type Woken = watch::Receiver<Option<Revision>>;
type Wake = watch::Sender<Option<Revision>>;

/// Channels that may be added before the first search for those of ended watches.
const SPARE: usize = 256;

/// The watches that have seen all events up to `revision`, and wait for more.
pub(crate) struct Waiters {
    revision: Revision,
    places: HashMap<Key, Place>,
    /// Channels that may be added before the next search.
    room: usize,
}

#[derive(Default)]
struct Place {
    untagged: Option<Wake>,
    /// By the two parts of the tag.
    tagged: HashMap<String, HashMap<Vec<u8>, Wake>>,
}

impl Waiters {
    pub(crate) fn new(history: &History) -> Self {
        Self { revision: history.newest(), places: HashMap::new(), room: SPARE }
    }

    /// The revision that a watch has reached while nothing wakes it.
    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    /// Adds a watch that has reached [`Self::revision`].
    pub(super) fn join(&mut self, place: &Key, tag: Option<&Tag>) -> Woken {
        if self.room == 0 {
            self.forget_ended();
        }
        let new = || {
            self.room -= 1;
            Wake::new(None)
        };
        let place = self.places.entry(place.clone()).or_default();
        let Some(Tag { lead, value }) = tag.cloned() else {
            return place.untagged.get_or_insert_with(new).subscribe();
        };
        place.tagged.entry(lead).or_default().entry(value).or_insert_with(new).subscribe()
    }

    fn forget_ended(&mut self) {
        self.places.retain(|_, place| {
            place.untagged.take_if(|wake_tx| wake_tx.is_closed());
            for values in place.tagged.values_mut() {
                values.retain(|_, wake_tx| !wake_tx.is_closed());
            }
            place.channels().next().is_some()
        });
        self.room = SPARE + self.places.values().flat_map(Place::channels).count();
    }

    /// Wakes the watches of the new events in `history`, and moves the others past them.
    pub(crate) fn wake(&mut self, history: &History) {
        let before = std::mem::replace(&mut self.revision, history.newest());
        let wake = |wake_tx: &Wake| _ = wake_tx.send_replace(Some(before));
        if history.check(before).is_err() {
            // The missing events may concern any place.
            return std::mem::take(&mut self.places)
                .values()
                .flat_map(Place::channels)
                .for_each(wake);
        }
        for event in history.after(before) {
            for name in places_of(event.key()) {
                if let Some(place) = self.places.get_mut(name) {
                    place.take_concerned(event, wake);
                }
            }
        }
    }
}

impl Place {
    fn channels(&self) -> impl Iterator<Item = &Wake> {
        self.untagged.iter().chain(self.tagged.values().flat_map(HashMap::values))
    }

    fn take_concerned(&mut self, event: &Event, wake: impl Fn(&Wake)) {
        self.untagged.take().inspect(&wake);
        for (lead, values) in &mut self.tagged {
            for value in tag::values_on(lead, event) {
                values.remove(value).inspect(&wake);
            }
        }
    }
}

/// The place at which a watch of `range` sleeps.
pub(super) fn place_of(range: &KeyRange) -> Key {
    if *range == KeyRange::one(&range.start) {
        return range.start.clone();
    }
    let holds_range = |place: &&str| {
        place.ends_with('/') && range.end.is_some() && range.end <= KeyRange::prefix(place).end
    };
    places_of(&range.start).filter(holds_range).last().unwrap_or_default().into()
}

/// The root, each directory above a key, and the key.
fn places_of(key: &str) -> impl Iterator<Item = &str> {
    let directories = memchr::memchr_iter(b'/', key.as_bytes()).map(|at| &key[..=at]);
    once("").chain(directories).chain(once(key))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::types::Entry;

    /// Commits one change of `key` from the first value to the second.
    fn write(waiters: &mut Waiters, history: &mut History, key: &str, values: [Option<&str>; 2]) {
        let revision = Revision(history.newest().0 + 1);
        let [previous, entry] = values.map(|value| {
            let key = key.into();
            let value = value?.to_owned().into();
            let entry =
                Entry { key, value, created: revision, modified: revision, encrypted: false };
            Some(Arc::new(entry))
        });
        history.push(vec![Arc::new(Event { revision, entry, previous })], Duration::ZERO);
        waiters.wake(history);
    }

    #[test]
    fn a_range_sleeps_at_the_narrowest_place_that_holds_it() {
        let between = |start: &str, end: Option<&str>| KeyRange {
            start: start.into(),
            end: end.map(Key::from),
        };
        let cases = [
            (KeyRange::all(), ""),
            (KeyRange::one("/a/b"), "/a/b"),
            (KeyRange::prefix("/a/b/"), "/a/b/"),
            (KeyRange::prefix("/a/b"), "/a/"),
            (KeyRange::prefix("a"), ""),
            (between("/a/b/c", Some("/a/b/d")), "/a/b/"),
            (between("/a/b/", Some("/a/c")), "/a/"),
            (between("/a/b/", None), ""),
        ];
        for (range, place) in cases {
            assert_eq!(&*place_of(&range), place, "{range:?}");
        }
    }

    #[test]
    fn a_watch_sleeps_until_its_own_event_or_a_gap() {
        let mut history = History::new(Revision(0), Duration::MAX, usize::MAX);
        let mut waiters = Waiters::new(&history);
        let watches = [
            ("/nodes/", None, Some(0)),
            ("/nodes/a", None, Some(1)),
            ("/nodes/b", None, None),
            ("/pods/", Some("a"), Some(3)),
            ("/pods/", Some("b"), Some(4)),
            ("/pods/", Some("c"), None),
            ("/pods/other/", Some("a"), None),
        ];
        let woken = watches.map(|(place, node, _)| {
            waiters.join(&place.into(), node.and_then(|node| Tag::new("node", node)).as_ref())
        });
        let on_a = Some(r#"{"node":"a"}"#);
        let on_b = Some(r#"{"node":"b"}"#);
        write(&mut waiters, &mut history, "/nodes/ab", [None, on_a]);
        write(&mut waiters, &mut history, "/nodes/a", [None, on_a]);
        write(&mut waiters, &mut history, "/pods/default/1", [None, Some("{}")]);
        write(&mut waiters, &mut history, "/pods/default/1", [Some("{}"), on_a]);
        write(&mut waiters, &mut history, "/pods/default/2", [on_b, None]);
        let reached = || woken.each_ref().map(|woken_rx| woken_rx.borrow().map(|it| it.0));
        assert_eq!(reached(), watches.map(|(.., expected)| expected));

        history.drop_through(Revision(9));
        waiters.wake(&history);
        assert_eq!(reached(), watches.map(|(.., expected)| expected.or(Some(5))));
    }

    #[test]
    fn ended_watches_are_forgotten_without_a_write() {
        let mut waiters = Waiters::new(&History::new(Revision(0), Duration::MAX, usize::MAX));
        let alive = waiters.join(&"/alive".into(), None);
        for number in 0..10 * SPARE {
            waiters.join(&format!("/{number}").into(), None);
            waiters.join(&"/".into(), Tag::new("n", &number.to_string()).as_ref());
        }
        assert!(waiters.places.values().flat_map(Place::channels).count() < 2 * SPARE);
        assert!(waiters.places.len() < 2 * SPARE && alive.has_changed().is_ok());
    }
}
