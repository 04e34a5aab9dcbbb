//! Wakes only the watches that a write affects.
//!
//! A cluster has many watches, and most writes are relevant to only a few of them. If each write
//! woke every watch, writes would become slower as the cluster grows.
//!
//! So a waiting watch registers under a *path*. The path is the watch's only key, or else the
//! narrowest directory that contains the watch's range, such as `/pods/default/`. A write looks up
//! only its own key and the few directories above it. A watch may also have a *tag*, which is a
//! filter on one JSON field. Watches with the same path and the same tag share one channel.
//!
//! As long as its channel is silent, a watch has missed no event up to the newest revision. So a
//! waiting watch never fails because its revision has become too old.

use std::collections::HashMap;
use std::iter::once;

use tokio::sync::watch;

use super::history::WatchEventHistory;
use super::tag::{self, Tag};
use crate::types::{Event, Key, KeyRange, Revision};

/// A watch waits for new events on this channel. Its value is `None` until an event affects the
/// watch. The value then becomes a revision, and the watch must continue to read after that
/// revision.
pub(super) type WakeReceiver = watch::Receiver<Option<Revision>>;
type WakeSender = watch::Sender<Option<Revision>>;

/// Each waiting watch has a channel that wakes it, and the channels of dropped watches are removed
/// from time to time. At least this many channels are created between two such clean-ups.
const MIN_CHANNELS_BETWEEN_CLEANUPS: usize = 256;

/// A registry of the watches that are idle. They have no unread events up to `revision`, and must
/// be woken when one of their keys changes.
pub(crate) struct WaitingWatches {
    revision: Revision,
    /// The channels of the waiting watches, by the key or directory that they watch.
    channels_by_path: HashMap<Key, WatchWakeChannels>,
    /// The number of new wake-up channels that may still be created before the unused channels are
    /// removed.
    channels_until_cleanup: usize,
}

/// The channels of the watches that wait for changes of one key or directory.
#[derive(Default)]
struct WatchWakeChannels {
    /// The channel that wakes the watches without a filter on a JSON field.
    untagged: Option<WakeSender>,
    /// The channels that wake the watches with a filter on a JSON field. The outer key identifies
    /// the field, and the inner key is the required value.
    tagged: HashMap<String, HashMap<Vec<u8>, WakeSender>>,
}

impl WaitingWatches {
    pub(crate) fn new(history: &WatchEventHistory) -> Self {
        Self {
            revision: history.newest_revision(),
            channels_by_path: HashMap::new(),
            channels_until_cleanup: MIN_CHANNELS_BETWEEN_CLEANUPS,
        }
    }

    /// Returns the newest revision whose events were compared with the waiting watches. A watch
    /// that is still waiting has no unread event up to this revision.
    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    /// Registers a watch as waiting, and returns the channel that will wake it. The watch must
    /// already have read all events up to [`Self::revision`].
    pub(super) fn register_watch(&mut self, path: &Key, tag: Option<&Tag>) -> WakeReceiver {
        if self.channels_until_cleanup == 0 {
            self.remove_unused_channels();
        }

        // Watches with the same path and the same JSON field filter (`tag`) are woken through one
        // shared channel. Find that channel, or create it.
        let new_channel = || {
            self.channels_until_cleanup -= 1;
            WakeSender::new(None)
        };
        let channels = self.channels_by_path.entry(path.clone()).or_default();
        let wake_tx = match tag {
            None => channels.untagged.get_or_insert_with(new_channel),
            Some(tag) => {
                let channels_by_value = channels.tagged.entry(tag.prefix.clone()).or_default();
                channels_by_value.entry(tag.value.clone()).or_insert_with(new_channel)
            }
        };
        wake_tx.subscribe()
    }

    /// Removes the channels that no longer have a waiting watch, and schedules the next clean-up.
    fn remove_unused_channels(&mut self) {
        self.channels_by_path.retain(|_, channels| {
            channels.untagged.take_if(|wake_tx| wake_tx.is_closed());
            for channels_by_value in channels.tagged.values_mut() {
                channels_by_value.retain(|_, wake_tx| !wake_tx.is_closed());
            }
            channels.all_wake_up_senders().next().is_some()
        });

        // Schedule the next clean-up. A clean-up takes longer if many channels of waiting watches
        // remain, so it then runs less often.
        let remaining =
            self.channels_by_path.values().flat_map(WatchWakeChannels::all_wake_up_senders).count();
        self.channels_until_cleanup = MIN_CHANNELS_BETWEEN_CLEANUPS + remaining;
    }

    /// Wakes the watches that the new events in `history` affect. All other waiting watches advance
    /// to the newest revision without being woken.
    pub(crate) fn wake_affected_watches(&mut self, history: &WatchEventHistory) {
        let previous_revision = self.revision;
        self.revision = history.newest_revision();

        // The history may already have dropped some of the events since the last call. It is
        // unknown which watches those events affect, so wake all watches.
        if history.check_can_resume_from(previous_revision).is_err() {
            let all_channels = std::mem::take(&mut self.channels_by_path);
            for wake_tx in all_channels.values().flat_map(WatchWakeChannels::all_wake_up_senders) {
                wake_tx.send_replace(Some(previous_revision));
            }
            return;
        }

        // For each new event, wake the watches of its key and of the key's prefixes. For the key
        // `/a/b`, these prefixes are the empty prefix, `/` and `/a/`.
        for event in history.events_after(previous_revision) {
            for path in paths_containing(event.key()) {
                if let Some(channels) = self.channels_by_path.get_mut(path) {
                    channels.wake_watches_matching_event(event, previous_revision);
                }
            }
        }
    }
}

impl WatchWakeChannels {
    fn all_wake_up_senders(&self) -> impl Iterator<Item = &WakeSender> {
        self.untagged.iter().chain(self.tagged.values().flat_map(HashMap::values))
    }

    /// Wakes the watches that have no JSON field filter, and the watches whose filter matches
    /// `event`. Removes their channels, because each channel is used only once.
    fn wake_watches_matching_event(&mut self, event: &Event, resume_after: Revision) {
        if let Some(wake_tx) = self.untagged.take() {
            wake_tx.send_replace(Some(resume_after));
        }
        for (prefix, channels_by_value) in &mut self.tagged {
            for value in tag::field_values_in_event(prefix, event) {
                if let Some(wake_tx) = channels_by_value.remove(value) {
                    wake_tx.send_replace(Some(resume_after));
                }
            }
        }
    }
}

/// Returns the key or key prefix for looking up a waiting watch of `range`. If the range has only
/// one key, this is that key. Otherwise, it is the longest prefix that ends with `/` and covers the
/// whole range.
pub(super) fn watch_path_for_range(range: &KeyRange) -> Key {
    if *range == KeyRange::one(&range.start) {
        return range.start.clone();
    }

    // Try the prefixes of the range's first key from short to long, and keep the longest that
    // covers the whole range. The empty prefix covers every range.
    let mut narrowest = "";
    for path in paths_containing(&range.start) {
        let is_directory = path.ends_with('/');
        if is_directory && range.end.is_some() && range.end <= KeyRange::prefix(path).end {
            narrowest = path;
        }
    }
    Key::from(narrowest)
}

/// Returns the root, each directory above `key`, and `key` itself. For `/a/b`, these are the empty
/// path, `/`, `/a/` and `/a/b`.
fn paths_containing(key: &str) -> impl Iterator<Item = &str> {
    let directories = memchr::memchr_iter(b'/', key.as_bytes()).map(|slash| &key[..=slash]);
    once("").chain(directories).chain(once(key))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::types::Entry;

    /// Commits one change of `key`, and wakes the affected watches. `values` contains the old and
    /// the new value.
    fn commit_change(
        waiters: &mut WaitingWatches,
        history: &mut WatchEventHistory,
        key: &str,
        values: [Option<&str>; 2],
    ) {
        let revision = Revision(history.newest_revision().0 + 1);
        let [previous, entry] = values.map(|value| {
            let key = key.into();
            let value = value?.to_owned().into();
            let entry =
                Entry { key, value, created: revision, modified: revision, encrypted: false };
            Some(Arc::new(entry))
        });
        history.push(vec![Arc::new(Event { revision, entry, previous })], Duration::ZERO);
        waiters.wake_affected_watches(history);
    }

    #[test]
    fn a_watch_waits_under_the_narrowest_path_that_contains_its_range() {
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
        for (range, path) in cases {
            assert_eq!(&*watch_path_for_range(&range), path, "{range:?}");
        }
    }

    #[test]
    fn a_watch_sleeps_until_its_own_event_or_a_gap() {
        let mut history = WatchEventHistory::new(Revision(0), Duration::MAX, usize::MAX);
        let mut waiters = WaitingWatches::new(&history);
        let watches = [
            ("/nodes/", None, Some(0)),
            ("/nodes/a", None, Some(1)),
            ("/nodes/b", None, None),
            ("/pods/", Some("a"), Some(3)),
            ("/pods/", Some("b"), Some(4)),
            ("/pods/", Some("c"), None),
            ("/pods/other/", Some("a"), None),
        ];
        let woken = watches.map(|(path, node, _)| {
            waiters
                .register_watch(&path.into(), node.and_then(|node| Tag::new("node", node)).as_ref())
        });
        let on_a = Some(r#"{"node":"a"}"#);
        let on_b = Some(r#"{"node":"b"}"#);
        commit_change(&mut waiters, &mut history, "/nodes/ab", [None, on_a]);
        commit_change(&mut waiters, &mut history, "/nodes/a", [None, on_a]);
        commit_change(&mut waiters, &mut history, "/pods/default/1", [None, Some("{}")]);
        commit_change(&mut waiters, &mut history, "/pods/default/1", [Some("{}"), on_a]);
        commit_change(&mut waiters, &mut history, "/pods/default/2", [on_b, None]);
        let reached =
            || woken.each_ref().map(|woken_rx| woken_rx.borrow().map(|revision| revision.0));
        assert_eq!(reached(), watches.map(|(.., expected)| expected));

        history.drop_through(Revision(9));
        waiters.wake_affected_watches(&history);
        assert_eq!(reached(), watches.map(|(.., expected)| expected.or(Some(5))));
    }

    #[test]
    fn ended_watches_are_forgotten_without_a_write() {
        let mut waiters =
            WaitingWatches::new(&WatchEventHistory::new(Revision(0), Duration::MAX, usize::MAX));
        let alive = waiters.register_watch(&"/alive".into(), None);
        for number in 0..10 * MIN_CHANNELS_BETWEEN_CLEANUPS {
            waiters.register_watch(&format!("/{number}").into(), None);
            waiters.register_watch(&"/".into(), Tag::new("n", &number.to_string()).as_ref());
        }
        assert!(
            waiters
                .channels_by_path
                .values()
                .flat_map(WatchWakeChannels::all_wake_up_senders)
                .count()
                < 2 * MIN_CHANNELS_BETWEEN_CLEANUPS
        );
        assert!(
            waiters.channels_by_path.len() < 2 * MIN_CHANNELS_BETWEEN_CLEANUPS
                && alive.has_changed().is_ok()
        );
    }
}
