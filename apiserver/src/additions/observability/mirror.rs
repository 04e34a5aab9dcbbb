//! Keeps one observer's `Cluster` equal to the store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skiff_observability::cluster::{Cluster, Key, Version};
use skiff_observability::kind::Kind;
use skiff_panics::{Work, spawn_blocking};
use skiff_store::{Entry, Event, KeyRange, Revision, StoreError, Watch};

use super::places::{self, Place};
use crate::error::{ApiError, internal};
use crate::registry::Registry;
use crate::stored::object_keys;

/// Number of recent revisions in which a trace looks for milestones.
pub(super) const REPLAYED: u64 = 20_000;
/// Least time for which changes are collected into one update.
const MIN_PAUSE: Duration = Duration::from_millis(25);
/// An observer pauses this many times as long as its last update took.
const PAUSE_FACTOR: u32 = 10;
/// Number of objects from which their memory is returned to the system.
const LARGE: usize = 500;

/// The objects that an observer may read.
pub(super) struct Selection {
    pub(super) kinds: Vec<Kind>,
    /// Empty for all namespaces.
    pub(super) namespace: String,
}

impl Selection {
    /// The weight of its mirror among the places.
    pub(super) fn weight(&self, registry: &Registry) -> usize {
        let snapshot = registry.store.snapshot();
        let entries = self.ranges().into_iter().flat_map(|range| snapshot.range(&range));
        places::weigh(&mut entries.map(|entry| entry.value.len()))
    }

    fn ranges(&self) -> Vec<KeyRange> {
        let ranges = self.kinds.iter().map(|kind| {
            let namespace = if kind.is_namespaced() { &self.namespace } else { "" };
            object_keys::range(kind.group(), kind.plural(), namespace)
        });
        ranges.collect()
    }
}

pub(super) struct Mirror {
    pub(super) cluster: Cluster,
    /// Objects that were added, changed or removed; the observer empties it.
    pub(super) changed: BTreeSet<Key>,
    selection: Selection,
    registry: Arc<Registry>,
    watch: Watch,
    /// Events that were received and are not applied yet.
    pending: Vec<Arc<Event>>,
    pause: Duration,
    /// Held here, because loading goes on if the client leaves.
    _place: Option<Place>,
}

impl Drop for Mirror {
    fn drop(&mut self) {
        if std::mem::take(&mut self.cluster).size() >= LARGE {
            skiff_malloc::trim();
        }
    }
}

impl Mirror {
    /// Reads the objects, with their versions in the last `replayed` revisions.
    pub(super) async fn open(
        registry: &Arc<Registry>,
        selection: Selection,
        replayed: u64,
        place: Option<Place>,
    ) -> Result<Self, ApiError> {
        let newest = registry.store.snapshot_latest().await?;
        let registry = Arc::clone(registry);
        let load = move || {
            let store = &registry.store;
            let start =
                Revision(newest.revision().0.saturating_sub(replayed)).max(store.stats().compacted);
            let past = store.watch(KeyRange::all(), start);
            let mut mirror = Self {
                cluster: Cluster::of(&selection.kinds),
                changed: BTreeSet::new(),
                watch: store.watch_ranges(selection.ranges(), newest.revision())?,
                selection,
                registry,
                pending: Vec::new(),
                pause: MIN_PAUSE,
                _place: place,
            };
            // The history may move on meanwhile. Then times come from the objects.
            if past.and_then(|past| mirror.replay(past, newest.revision())).is_err() {
                mirror.cluster = Cluster::of(&mirror.selection.kinds);
            }
            for range in mirror.selection.ranges() {
                newest.range(&range).for_each(|entry| mirror.put(entry));
            }
            Ok(mirror)
        };
        spawn_blocking(Work::Request, "a trace", load).await.map_err(internal)?
    }

    /// Waits for changes and applies them. Cancel-safe.
    pub(super) async fn advance(&mut self) -> Result<(), StoreError> {
        if self.pending.is_empty() {
            self.pending = self.watch.next().await?;
        }
        tokio::time::sleep(self.pause).await;
        let newest = self.registry.store.revision();
        while !self.pending.is_empty() {
            std::mem::take(&mut self.pending).iter().for_each(|event| self.apply(event));
            if self.watch.revision() < newest {
                self.pending = self.watch.try_next()?;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Limits the observer's share of a core, given the start of its last update.
    pub(super) fn pace(&mut self, began: Instant) {
        self.pause =
            began.elapsed().saturating_mul(PAUSE_FACTOR).clamp(MIN_PAUSE, super::COUNT_PERIOD / 2);
    }

    fn replay(&mut self, mut past: Watch, end: Revision) -> Result<(), StoreError> {
        while past.revision() < end {
            let events = past.try_next()?;
            if events.is_empty() {
                break;
            }
            events.iter().filter(|event| event.revision <= end).for_each(|event| self.apply(event));
        }
        Ok(())
    }

    fn apply(&mut self, event: &Event) {
        if let Some(entry) = &event.entry {
            event.previous.iter().chain([entry]).for_each(|version| self.put(version));
        } else if let Some(key) = self.key(event.key()) {
            self.cluster.remove(&key);
            self.changed.insert(key);
        }
    }

    fn put(&mut self, entry: &Entry) {
        let Some(key) = self.key(&entry.key) else { return };
        if self.cluster.revision(&key) >= Some(entry.modified.0) {
            return;
        }
        let marks = &self.registry.marks;
        let version = Version {
            json: &entry.value,
            created: marks.of(entry.created),
            modified: marks.of(entry.modified),
        };
        if let Err(error) = self.cluster.put(&key, version) {
            tracing::debug!(key = %entry.key, %error, "object is left out of traces");
        }
        self.changed.insert(key);
    }

    /// The key of an object in the selection.
    fn key(&self, stored: &str) -> Option<Key> {
        let (group, plural, namespace, name) = object_keys::split(stored)?;
        let Selection { kinds, namespace: wanted } = &self.selection;
        if !namespace.is_empty() && !wanted.is_empty() && wanted != namespace {
            return None;
        }
        let kind = Kind::of_resource(group, plural).filter(|kind| kinds.contains(kind))?;
        Some(Key::new(kind, namespace, name))
    }
}
