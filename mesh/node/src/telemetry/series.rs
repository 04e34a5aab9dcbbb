//! Counts the mesh's traffic. Each combination of labels has its own *series* of counters.
//!
//! A series has totals for Prometheus. It also has counts for the last minute, which are used to
//! compute rates. The last minute is divided into time slots.
//!
//! This module needs no timer. New traffic starts a new time slot when necessary. Series that have
//! been idle for a long time are removed when the counters are read, or when a series is added.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use skiff_diagnosis::mesh::{Counts, Labels, MAX_WINDOW_SECONDS, Series, Totals};
use skiff_gateway_dataplane::telemetry::observer;

use crate::telemetry::sighting::{SeriesKey, TrafficOutcome};

/// The upper bounds of the buckets of the latency histogram, in seconds.
pub(crate) const LATENCY_BUCKET_BOUNDS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0];
/// The maximum number of metric time series. A series is a combination of labels with its own
/// traffic counters. One namespace may use at most half of this number.
pub(crate) const MAX_SERIES: usize = 4000;
/// One combination of metric labels has separate counts for at most this many HTTP and gRPC status
/// codes. Responses with further codes are counted under status 0.
const MAX_STATUSES: usize = 24;
pub(crate) const RETENTION: Duration = Duration::from_secs(3600);
const SLOT_DURATION: Duration = Duration::from_secs(5);

/// The HTTP status of a response, and its gRPC status if it has one.
type ResponseStatus = (u16, Option<u8>);

#[derive(Default)]
pub(crate) struct SeriesTable(Mutex<SeriesEntries>);

#[derive(Default)]
struct SeriesEntries {
    /// All series, by a randomly seeded hash of their key. The map uses the hash instead of the
    /// key, so that counting a request copies no strings.
    by_hash: HashMap<u64, Box<TrafficMetricSeries>, foldhash::quality::RandomState>,
    count_by_namespace: HashMap<String, usize>,
    last_pruned: Option<Instant>,
}

struct TrafficMetricSeries {
    labels: Arc<Labels>,
    counters: Counters,
    /// The numbers of requests, connections and errors in recent five-second intervals, newest
    /// first. Each interval is stored with its start time, which is the time of its first traffic.
    slots: VecDeque<(Instant, Counts)>,
    last_used: Instant,
    /// The byte counters. Each open connection owns a clone of this `Arc`, so the reference count
    /// tells how many connections are open.
    bytes: Arc<observer::Totals>,
}

#[derive(Clone, Default)]
pub(crate) struct Counters {
    pub(crate) statuses: BTreeMap<ResponseStatus, u64>,
    pub(crate) failures: u64,
    pub(crate) refusals: u64,
    pub(crate) buckets: [u64; LATENCY_BUCKET_BOUNDS.len() + 1],
    pub(crate) latency_sum_seconds: f64,
    connections: u64,
}

impl SeriesTable {
    pub(crate) fn record_request(
        &self,
        key: &SeriesKey<'_>,
        status: ResponseStatus,
        verdict: TrafficOutcome,
        latency: Duration,
        now: Instant,
    ) {
        let mut entry = self.lock_entry(key, now);
        entry.record_traffic_outcome(verdict, now).record(latency);
        let Counters { statuses, buckets, latency_sum_seconds, .. } = &mut entry.counters;
        let has_room = statuses.len() < MAX_STATUSES || statuses.contains_key(&status);
        *statuses.entry(if has_room { status } else { (0, None) }).or_default() += 1;
        buckets[LATENCY_BUCKET_BOUNDS.partition_point(|&bound| bound < latency.as_secs_f64())] += 1;
        *latency_sum_seconds += latency.as_secs_f64();
    }

    /// Counts a connection that is not HTTP, and returns its byte counters. The connection counts
    /// as open until the caller drops the counters.
    pub(crate) fn record_connection(
        &self,
        key: &SeriesKey<'_>,
        is_refused: bool,
        now: Instant,
    ) -> Arc<observer::Totals> {
        let mut entry = self.lock_entry(key, now);
        let verdict = if is_refused { TrafficOutcome::Refusal } else { TrafficOutcome::Success };
        entry.record_traffic_outcome(verdict, now).connections += u32::from(!is_refused);
        entry.counters.connections += u64::from(!is_refused);
        entry.bytes.clone()
    }

    /// Returns the traffic statistics for each pair of client and server, if at least one of the
    /// two is in `namespace`. The statistics include the counts for the most recent period of
    /// length `window`.
    pub(crate) fn recent_traffic_statistics(
        &self,
        namespace: &str,
        window: Duration,
        now: Instant,
    ) -> Vec<Series> {
        let mut entries = self.0.lock();
        entries.remove_idle_series(now);
        let wanted = entries.by_hash.values().filter(|entry| entry.labels.touches(namespace));
        wanted.map(|entry| entry.statistics_for_recent_period(window, now)).collect()
    }

    /// Returns a copy of all counters. With a copy, requests do not have to wait for the lock while
    /// the metrics page is rendered.
    pub(crate) fn copy_counters(&self, now: Instant) -> Vec<(Arc<Labels>, Counters, Totals)> {
        let mut entries = self.0.lock();
        entries.remove_idle_series(now);
        entries
            .by_hash
            .values()
            .map(|entry| (entry.labels.clone(), entry.counters.clone(), entry.totals()))
            .collect()
    }

    /// Locks the traffic metrics, and returns the counters for the labels in `key`. The counters
    /// are created if necessary. If there are already too many label combinations, returns the
    /// namespace's shared counters for "other" traffic instead.
    fn lock_entry(
        &self,
        key: &SeriesKey<'_>,
        now: Instant,
    ) -> MappedMutexGuard<'_, TrafficMetricSeries> {
        MutexGuard::map(self.0.lock(), |entries| {
            let mut hash = entries.by_hash.hasher().hash_one(key);
            let mut key = *key;
            if !entries.by_hash.contains_key(&hash)
                && !entries.admit_new_label_combination(key.measured_pod_namespace(), now)
            {
                key = key.overflow_key();
                hash = entries.by_hash.hasher().hash_one(key);
            }
            &mut **entries.by_hash.entry(hash).or_insert_with(|| {
                Box::new(TrafficMetricSeries {
                    labels: key.labels().into(),
                    counters: Counters::default(),
                    slots: VecDeque::new(),
                    last_used: now,
                    bytes: Arc::default(),
                })
            })
        })
    }
}

impl SeriesEntries {
    /// Records that `namespace` wants traffic counters for a new combination of metric labels.
    /// Returns `false` if this exceeds the namespace's limit or the overall limit.
    fn admit_new_label_combination(&mut self, namespace: &str, now: Instant) -> bool {
        self.remove_idle_series(now);
        let namespace_count = self.count_by_namespace.entry(namespace.to_owned()).or_default();
        *namespace_count += 1;
        *namespace_count <= MAX_SERIES / 2 && self.by_hash.len() < MAX_SERIES
    }

    fn remove_idle_series(&mut self, now: Instant) {
        if self.last_pruned.is_some_and(|pruned| (now - pruned).as_secs() < MAX_WINDOW_SECONDS) {
            return;
        }
        self.last_pruned = Some(now);
        self.count_by_namespace.clear();
        self.by_hash.retain(|_, entry| {
            if Arc::strong_count(&entry.bytes) > 1 {
                entry.last_used = now;
            }
            now - entry.last_used < RETENTION
        });
        for entry in self.by_hash.values() {
            *self.count_by_namespace.entry(entry.labels.own().namespace.clone()).or_default() += 1;
        }
    }
}

impl TrafficMetricSeries {
    /// Counts a failure or a refusal if `verdict` is one. Returns the counts of the current time
    /// slot, and starts a new slot if necessary.
    fn record_traffic_outcome(&mut self, verdict: TrafficOutcome, now: Instant) -> &mut Counts {
        self.last_used = now;
        if self.slots.front().is_none_or(|(start, _)| now - *start >= SLOT_DURATION) {
            self.slots.retain(|(start, _)| {
                (now - (*start + SLOT_DURATION)).as_secs() < MAX_WINDOW_SECONDS
            });
            self.slots.push_front((now, Counts::default()));
        }
        let slot = &mut self.slots[0].1;
        let counters = &mut self.counters;
        slot.failures += u32::from(verdict == TrafficOutcome::Failure);
        slot.refusals += u32::from(verdict == TrafficOutcome::Refusal);
        counters.failures += u64::from(verdict == TrafficOutcome::Failure);
        counters.refusals += u64::from(verdict == TrafficOutcome::Refusal);
        slot
    }

    fn statistics_for_recent_period(&self, window: Duration, now: Instant) -> Series {
        let mut recent = Counts::default();
        let mut covered_seconds = 0.0;
        let mut earlier_requests = 0.0;
        for (start, counts) in &self.slots {
            let age = now - *start;
            if age <= window {
                recent.add(counts);
                covered_seconds = age.as_secs_f64();
            } else if age < window + SLOT_DURATION && covered_seconds > 0.0 {
                // Requests are counted in five-second intervals. This interval lies only partly
                // inside the requested period, so count a matching share of its requests. The
                // intervals of different metrics begin at different times. With this correction,
                // all their rates cover the same period and can be added up.
                let share = (window + SLOT_DURATION - age).div_duration_f64(SLOT_DURATION);
                earlier_requests = share * counts.requests() as f64;
                covered_seconds = window.as_secs_f64();
            }
        }
        let labels = (*self.labels).clone();
        let idle_seconds = (now - self.last_used).as_secs_f64();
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
