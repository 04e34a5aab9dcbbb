//! Counters for each set of labels: totals for Prometheus, and the last minute for rates.
//!
//! No timer runs. Traffic starts a new slot of the minute when it needs one, and readers and new
//! series remove the series that have long been idle.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use skiff_gateway::telemetry::observer;
use skiff_observability::mesh::{Counts, Labels, MAX_WINDOW_SECONDS, Series, Totals};

use crate::sighting::{Key, Verdict};

/// Upper bounds of Prometheus' buckets, in seconds.
pub(crate) const BOUNDS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0];
/// One namespace may take half of these.
pub(crate) const MAX_SERIES: usize = 4000;
/// Further statuses of a series count as status 0.
const MAX_STATUSES: usize = 24;
pub(crate) const RETENTION: Duration = Duration::from_secs(3600);
const SLOT: Duration = Duration::from_secs(5);

/// The HTTP status and the gRPC status.
type Status = (u16, Option<u8>);

#[derive(Default)]
pub(crate) struct Table(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    /// By a randomly seeded hash of the key, so that a request copies no names.
    all: HashMap<u64, Box<Entry>, foldhash::quality::RandomState>,
    by_namespace: HashMap<String, usize>,
    pruned: Option<Instant>,
}

struct Entry {
    labels: Arc<Labels>,
    counters: Counters,
    /// Each with the time of its first traffic.
    slots: VecDeque<(Instant, Counts)>,
    used: Instant,
    /// Each open connection holds a clone.
    bytes: Arc<observer::Totals>,
}

#[derive(Clone, Default)]
pub(crate) struct Counters {
    pub(crate) statuses: BTreeMap<Status, u64>,
    pub(crate) failures: u64,
    pub(crate) refusals: u64,
    pub(crate) buckets: [u64; BOUNDS.len() + 1],
    pub(crate) seconds: f64,
    connections: u64,
}

impl Table {
    pub(crate) fn request(
        &self,
        key: &Key<'_>,
        status: Status,
        verdict: Verdict,
        latency: Duration,
        now: Instant,
    ) {
        let mut entry = self.entry(key, now);
        entry.count(verdict, now).record(latency);
        let Counters { statuses, buckets, seconds, .. } = &mut entry.counters;
        let fits = statuses.len() < MAX_STATUSES || statuses.contains_key(&status);
        *statuses.entry(if fits { status } else { (0, None) }).or_default() += 1;
        buckets[BOUNDS.partition_point(|&bound| bound < latency.as_secs_f64())] += 1;
        *seconds += latency.as_secs_f64();
    }

    pub(crate) fn stream(
        &self,
        key: &Key<'_>,
        is_refused: bool,
        now: Instant,
    ) -> Arc<observer::Totals> {
        let mut entry = self.entry(key, now);
        let verdict = if is_refused { Verdict::Refusal } else { Verdict::Success };
        entry.count(verdict, now).connections += u32::from(!is_refused);
        entry.counters.connections += u64::from(!is_refused);
        entry.bytes.clone()
    }

    /// The series with an end in `namespace`.
    pub(crate) fn recent(&self, namespace: &str, window: Duration, now: Instant) -> Vec<Series> {
        let mut entries = self.0.lock();
        entries.prune(now);
        let wanted = entries.all.values().filter(|entry| entry.labels.touches(namespace));
        wanted.map(|entry| entry.series(window, now)).collect()
    }

    /// A copy, so that requests do not wait while a page is written.
    pub(crate) fn counters(&self, now: Instant) -> Vec<(Arc<Labels>, Counters, Totals)> {
        let mut entries = self.0.lock();
        entries.prune(now);
        entries
            .all
            .values()
            .map(|it| (it.labels.clone(), it.counters.clone(), it.totals()))
            .collect()
    }

    fn entry(&self, key: &Key<'_>, now: Instant) -> MappedMutexGuard<'_, Entry> {
        MutexGuard::map(self.0.lock(), |entries| {
            let (mut key, mut hash) = (*key, entries.all.hasher().hash_one(key));
            if !entries.all.contains_key(&hash) && !entries.admit(key.namespace(), now) {
                key = key.overflow();
                hash = entries.all.hasher().hash_one(key);
            }
            &mut **entries.all.entry(hash).or_insert_with(|| {
                let (counters, slots, bytes) = Default::default();
                Box::new(Entry { labels: key.labels().into(), counters, slots, used: now, bytes })
            })
        })
    }
}

impl Entries {
    fn admit(&mut self, namespace: &str, now: Instant) -> bool {
        self.prune(now);
        let own = self.by_namespace.entry(namespace.to_owned()).or_default();
        *own += 1;
        *own <= MAX_SERIES / 2 && self.all.len() < MAX_SERIES
    }

    fn prune(&mut self, now: Instant) {
        if self.pruned.is_some_and(|pruned| (now - pruned).as_secs() < MAX_WINDOW_SECONDS) {
            return;
        }
        self.pruned = Some(now);
        self.by_namespace.clear();
        self.all.retain(|_, entry| {
            if Arc::strong_count(&entry.bytes) > 1 {
                entry.used = now;
            }
            now - entry.used < RETENTION
        });
        for entry in self.all.values() {
            *self.by_namespace.entry(entry.labels.own().namespace.clone()).or_default() += 1;
        }
    }
}

impl Entry {
    /// Counts a verdict, and returns the current slot.
    fn count(&mut self, verdict: Verdict, now: Instant) -> &mut Counts {
        self.used = now;
        if self.slots.front().is_none_or(|(start, _)| now - *start >= SLOT) {
            self.slots.retain(|(start, _)| (now - (*start + SLOT)).as_secs() < MAX_WINDOW_SECONDS);
            self.slots.push_front((now, Counts::default()));
        }
        let slot = &mut self.slots[0].1;
        let counters = &mut self.counters;
        slot.failures += u32::from(verdict == Verdict::Failure);
        slot.refusals += u32::from(verdict == Verdict::Refusal);
        counters.failures += u64::from(verdict == Verdict::Failure);
        counters.refusals += u64::from(verdict == Verdict::Refusal);
        slot
    }

    fn series(&self, window: Duration, now: Instant) -> Series {
        let mut recent = Counts::default();
        let mut covered_seconds = 0.0;
        let mut earlier_requests = 0.0;
        for (start, counts) in &self.slots {
            let age = now - *start;
            if age <= window {
                recent.add(counts);
                covered_seconds = age.as_secs_f64();
            } else if age < window + SLOT && covered_seconds > 0.0 {
                // Slots of different series begin at different times, but rates must add up.
                let share = (window + SLOT - age).div_duration_f64(SLOT);
                earlier_requests = share * counts.requests() as f64;
                covered_seconds = window.as_secs_f64();
            }
        }
        let labels = (*self.labels).clone();
        let idle_seconds = (now - self.used).as_secs_f64();
        Series {
            labels,
            recent,
            earlier_requests,
            covered_seconds,
            idle_seconds,
            totals: self.totals(),
        }
    }

    fn totals(&self) -> Totals {
        Totals {
            requests: self.counters.buckets.iter().sum(),
            connections: self.counters.connections,
            open_connections: Arc::strong_count(&self.bytes) as u64 - 1,
            received_bytes: self.bytes.received.load(Relaxed),
            sent_bytes: self.bytes.sent.load(Relaxed),
        }
    }
}
