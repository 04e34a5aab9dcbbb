//! Keeps a copy of the store's objects up to date for one observer, such as a trace or an open
//! dashboard.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skiff_diagnosis::cluster::{Cluster, Key, Version};
use skiff_diagnosis::kind::Kind;
use skiff_diagnosis::reader::ObjectReader;
use skiff_store::{Entry, Event, KeyRange, Revision, StoreError, Watch};
use skiff_util::panics::{Work, spawn_blocking};

use super::places::{self, TraceOrDashboardPermit};
use crate::error::{ApiError, internal};
use crate::registry::ObjectRegistry;
use crate::stored::object_keys;

/// To find out when each step of a rollout happened, `skiffctl trace` needs earlier versions of the
/// objects. The server reads this many of the most recent revisions from the store's history.
pub(super) const REPLAYED_REVISIONS: u64 = 20_000;
/// The minimum time during which changes are collected before they are applied as one update.
const MIN_PAUSE: Duration = Duration::from_millis(25);
/// Limits the CPU time of a trace that a client is watching. The server pauses after each update of
/// the trace. The pause is the update's duration multiplied by this factor.
const PAUSE_FACTOR: u32 = 10;
/// Dropping a cache returns its memory to the operating system if the cache has at least this many
/// objects.
const MIN_OBJECTS_FOR_TRIM: usize = 500;

/// The kinds and the namespace of the objects that one trace or dashboard may read.
pub(super) struct ObjectSelection {
    pub(super) kinds: Vec<Kind>,
    /// The selected namespace. An empty string selects all namespaces.
    pub(super) namespace: String,
}

impl ObjectSelection {
    /// Estimates how much memory a cache of these objects needs, in MiB. The estimate has an upper
    /// limit. The server uses it to limit how many traces and dashboards are open at the same time.
    pub(super) fn estimate_cache_size_mib(&self, registry: &ObjectRegistry) -> usize {
        let snapshot = registry.store.snapshot();
        let entries = self.store_key_ranges().into_iter().flat_map(|range| snapshot.range(&range));
        places::weight_of_objects(&mut entries.map(|entry| entry.value.len()))
    }

    fn store_key_ranges(&self) -> Vec<KeyRange> {
        let ranges = self.kinds.iter().map(|kind| {
            let namespace = if kind.is_namespaced() { &self.namespace } else { "" };
            object_keys::range(kind.group(), kind.plural(), namespace)
        });
        ranges.collect()
    }
}

/// A cache of the API objects that one trace or dashboard needs. A watch on the store keeps the
/// cache up to date.
pub(super) struct WatchedObjectCache {
    pub(super) cluster: Cluster,
    /// The objects that were added, changed or removed. The trace or dashboard that uses this cache
    /// empties the set when it has handled them.
    pub(super) changed: BTreeSet<Key>,
    /// Whether the watch has reported a write since [`Self::forget_changes`]. This includes writes
    /// to objects that are not in the cache, but that the cluster's reader can read.
    has_seen_write: bool,
    selection: ObjectSelection,
    registry: Arc<ObjectRegistry>,
    watch: Watch,
    /// The watch events that were received but are not yet applied.
    pending: Vec<Arc<Event>>,
    pause: Duration,
    /// The permit that counts this cache against the limit on open traces and dashboards. The cache
    /// owns the permit, because loading the objects continues even if the client disconnects.
    _permit: Option<TraceOrDashboardPermit>,
}

impl Drop for WatchedObjectCache {
    fn drop(&mut self) {
        let size = std::mem::take(&mut self.cluster).size();
        self.registry.observed_objects.forget_unused();
        if size >= MIN_OBJECTS_FOR_TRIM {
            skiff_util::malloc::trim();
        }
    }
}

impl WatchedObjectCache {
    /// Creates a cache, and fills it with the store's objects that match `selection`. It also reads
    /// the earlier versions of these objects from the last `replayed_revisions` revisions.
    pub(super) async fn load(
        registry: &Arc<ObjectRegistry>,
        selection: ObjectSelection,
        replayed_revisions: u64,
        permit: Option<TraceOrDashboardPermit>,
    ) -> Result<Self, ApiError> {
        let newest = registry.store.snapshot_latest().await?;
        let registry = Arc::clone(registry);
        let load_objects = move || {
            let store = &registry.store;
            let start = Revision(newest.revision().0.saturating_sub(replayed_revisions))
                .max(store.stats().compacted);
            let history = store.watch(KeyRange::all(), start);
            let mut mirror = Self {
                cluster: Cluster::of(&selection.kinds),
                changed: BTreeSet::new(),
                has_seen_write: false,
                watch: store.watch_ranges(selection.store_key_ranges(), newest.revision())?,
                selection,
                registry,
                pending: Vec::new(),
                pause: MIN_PAUSE,
                _permit: permit,
            };
            // Read the earlier versions of the objects from the store's history. This fails if the
            // store discards those old revisions in the meantime. In that case, start again with an
            // empty cache. The trace then uses the timestamps in the objects instead.
            if history
                .and_then(|history| mirror.replay_history(history, newest.revision()))
                .is_err()
            {
                mirror.cluster = Cluster::of(&mirror.selection.kinds);
            }
            for range in mirror.selection.store_key_ranges() {
                newest.range(&range).for_each(|entry| mirror.put_entry(entry));
            }
            Ok(mirror)
        };
        spawn_blocking(Work::Request, "a trace", load_objects).await.map_err(internal)?
    }

    /// Lets traces read further objects through `reader`. A write in one of the reader's
    /// `other_ranges` then counts as a change, because it may change a trace.
    pub(super) fn set_reader(
        &mut self,
        reader: Box<dyn ObjectReader>,
        other_ranges: Vec<KeyRange>,
    ) -> Result<(), StoreError> {
        let mut ranges = self.selection.store_key_ranges();
        ranges.extend(other_ranges);
        self.watch = self.registry.store.watch_ranges(ranges, self.watch.revision())?;
        self.cluster.set_reader(reader);
        Ok(())
    }

    /// Forgets which objects have changed. Returns whether there were any since the last call.
    pub(super) fn forget_changes(&mut self) -> bool {
        self.changed.clear();
        std::mem::take(&mut self.has_seen_write)
    }

    /// Waits for changes in the store, and applies them to this cache of objects. This method is
    /// cancel-safe.
    pub(super) async fn apply_next_changes(&mut self) -> Result<(), StoreError> {
        if self.pending.is_empty() {
            self.pending = self.watch.next().await?;
        }
        tokio::time::sleep(self.pause).await;
        let newest = self.registry.store.revision();
        while !self.pending.is_empty() {
            std::mem::take(&mut self.pending).iter().for_each(|event| self.apply_event(event));
            if self.watch.revision() < newest {
                self.pending = self.watch.try_next()?;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Applies the changes that the store already has, without waiting for more. This is for a cache
    /// whose changes do not wake up its owner. Returns whether there were any changes.
    pub(super) fn apply_waiting_changes(&mut self) -> Result<bool, StoreError> {
        let newest = self.registry.store.revision();
        while self.watch.revision() < newest {
            let events = self.watch.try_next()?;
            if events.is_empty() {
                break;
            }
            events.iter().for_each(|event| self.apply_event(event));
        }
        Ok(self.forget_changes())
    }

    /// Sets how long this cache waits before it applies the next changes. The wait grows with the
    /// time that the caller needed to compute its last result. One client thus uses only a limited
    /// share of a CPU core. `began` is the start time of that computation.
    pub(super) fn adjust_pause_between_cache_updates(&mut self, began: Instant) {
        self.pause = began
            .elapsed()
            .saturating_mul(PAUSE_FACTOR)
            .clamp(MIN_PAUSE, super::PACKET_POLL_PERIOD / 2);
    }

    fn replay_history(&mut self, mut history: Watch, end: Revision) -> Result<(), StoreError> {
        while history.revision() < end {
            let events = history.try_next()?;
            if events.is_empty() {
                break;
            }
            events
                .iter()
                .filter(|event| event.revision <= end)
                .for_each(|event| self.apply_event(event));
        }
        Ok(())
    }

    fn apply_event(&mut self, event: &Event) {
        self.has_seen_write = true;
        if let Some(entry) = &event.entry {
            event.previous.iter().chain([entry]).for_each(|version| self.put_entry(version));
        } else if let Some(key) = self.selected_object_key(event.key()) {
            self.cluster.remove(&key);
            self.registry.observed_objects.forget(&key);
            self.changed.insert(key);
        }
    }

    fn put_entry(&mut self, entry: &Entry) {
        let Some(key) = self.selected_object_key(&entry.key) else { return };
        if self.cluster.revision(&key) >= Some(entry.modified.0) {
            return;
        }
        let marks = &self.registry.marks;
        let version = Version {
            json: &entry.value,
            created: marks.look_up_revision(entry.created),
            modified: marks.look_up_revision(entry.modified),
        };
        if let Err(error) = self.registry.observed_objects.put(&mut self.cluster, &key, version) {
            tracing::debug!(key = %entry.key, %error, "leaving an unreadable object out of traces");
        }
        self.changed.insert(key);
    }

    /// Converts a store key into the key of an object in this cache. Returns `None` if the cache
    /// does not cover the object's kind or namespace.
    fn selected_object_key(&self, store_key: &str) -> Option<Key> {
        let (group, plural, namespace, name) = object_keys::split(store_key)?;
        let ObjectSelection { kinds, namespace: wanted } = &self.selection;
        if !namespace.is_empty() && !wanted.is_empty() && wanted != namespace {
            return None;
        }
        let kind = Kind::of_resource(group, plural).filter(|kind| kinds.contains(kind))?;
        Some(Key::new(kind, namespace, name))
    }
}
