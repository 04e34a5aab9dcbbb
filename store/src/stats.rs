//! Statistics of a running store, for metrics and status commands.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::members::Contact;
use crate::types::Revision;

/// Upper bounds of the sync latency buckets, in microseconds. The last bucket
/// is unbounded.
pub const SYNC_BUCKETS_MICROS: [u64; 10] =
    [100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 100_000, 1_000_000];

/// Duration from which a sync is slow: half of the default election time-out.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(500);

/// Least time between two warnings of slow syncs.
const MIN_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Statistics of the store at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stats {
    /// This member's id in the group.
    pub member: u64,
    /// The Raft term.
    pub term: u64,
    /// The member that leads; zero if none is known.
    pub leader: u64,
    /// Voters and learners.
    pub members: u64,
    /// Log entries by which the slowest other member is behind, as a leader
    /// sees it.
    pub lag: u64,
    /// Index of the newest log entry.
    pub last_index: u64,
    /// Index of the newest applied log entry.
    pub applied_index: u64,
    /// Index up to which a durable snapshot replaces the log.
    pub snapshot_index: u64,
    /// Applied index of the state loaded at the start; later entries were
    /// replayed from the log.
    pub loaded_index: u64,
    /// The newest revision.
    pub revision: Revision,
    /// The oldest revision from which a watch may resume.
    pub compacted: Revision,
    /// A digest over all live entries: equal on members with equal
    /// `applied_index`.
    pub digest: u128,
    /// Live keys.
    pub keys: u64,
    /// Bytes of live keys and values.
    pub key_value_bytes: u64,
    /// Events in the history window.
    pub history_events: u64,
    /// Bytes that the history window keeps in memory.
    pub history_bytes: u64,
    /// Bytes of the log on disk.
    pub log_bytes: u64,
    /// Bytes of the state tree and of snapshots on disk, as last measured.
    pub state_bytes: u64,
    /// Durable writes to the log.
    pub syncs: u64,
    /// Total time of these writes.
    pub sync_time: Duration,
    /// Number of writes by duration, in buckets of [`SYNC_BUCKETS_MICROS`]; an
    /// additional last bucket holds the rest. Not cumulative.
    pub sync_histogram: [u64; SYNC_BUCKETS_MICROS.len() + 1],
    /// Transactions committed or refused by a compare.
    pub transactions: u64,
}

/// Status of a member, as another one knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its id.
    pub id: u64,
    /// Its address and name.
    pub contact: Contact,
    /// Whether it has a vote.
    pub voter: bool,
    /// Whether it leads.
    pub leader: bool,
    /// Newest log entry that it is known to hold. Only the leader knows.
    pub matched_index: Option<u64>,
    /// Whether it was active recently. Only the leader knows.
    pub active: Option<bool>,
}

/// Another member, as the leader sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Follower {
    pub(crate) id: u64,
    /// Newest log entry that it is known to hold.
    pub(crate) matched: u64,
    pub(crate) is_alive: bool,
}

/// A durable write to the log that took half a second or more.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct SlowSync {
    /// Its duration.
    pub took: Duration,
    /// Its end.
    pub ended: Instant,
    /// Time of the last warning in the log.
    last_warning_at: Instant,
}

/// Counters that the driver updates.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) member: AtomicU64,
    pub(crate) last_index: AtomicU64,
    pub(crate) last_term: AtomicU64,
    pub(crate) snapshot_index: AtomicU64,
    pub(crate) loaded_index: AtomicU64,
    pub(crate) log_bytes: AtomicU64,
    pub(crate) state_bytes: AtomicU64,
    pub(crate) transactions: AtomicU64,
    /// The current election time-out; zero on etcd.
    pub(crate) election_ticks: AtomicU64,
    syncs: AtomicU64,
    sync_micros: AtomicU64,
    sync_buckets: [AtomicU64; SYNC_BUCKETS_MICROS.len() + 1],
    pub(crate) slow_sync: Mutex<Option<SlowSync>>,
}

impl Counters {
    /// Counts one durable write.
    pub(crate) fn record_sync(&self, took: Duration) {
        let micros = took.as_micros() as u64;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.sync_micros.fetch_add(micros, Ordering::Relaxed);
        let bucket = SYNC_BUCKETS_MICROS.partition_point(|bound| *bound < micros);
        self.sync_buckets[bucket].fetch_add(1, Ordering::Relaxed);
        if took >= SLOW_SYNC_THRESHOLD {
            let mut last_slow_sync = self.slow_sync.lock();
            let now = Instant::now();
            let recent_warning_at = last_slow_sync
                .map(|slow_sync| slow_sync.last_warning_at)
                .filter(|warned_at| warned_at.elapsed() < MIN_WARNING_INTERVAL);
            if recent_warning_at.is_none() {
                tracing::warn!(?took, "the store's disk is slow, and each write waits for it");
            }
            let last_warning_at = recent_warning_at.unwrap_or(now);
            *last_slow_sync = Some(SlowSync { took, ended: now, last_warning_at });
        }
    }

    /// Copies the counters into `stats`.
    pub(crate) fn copy_into(&self, stats: &mut Stats) {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        stats.member = load(&self.member);
        stats.last_index = load(&self.last_index);
        stats.snapshot_index = load(&self.snapshot_index);
        stats.loaded_index = load(&self.loaded_index);
        stats.log_bytes = load(&self.log_bytes);
        stats.state_bytes = load(&self.state_bytes);
        stats.transactions = load(&self.transactions);
        stats.syncs = load(&self.syncs);
        stats.sync_time = Duration::from_micros(load(&self.sync_micros));
        stats.sync_histogram = std::array::from_fn(|bucket| load(&self.sync_buckets[bucket]));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_times_fall_into_their_buckets() {
        let counters = Counters::default();
        for micros in [0, 100, 101, 1_000_000, 1_000_001] {
            counters.record_sync(Duration::from_micros(micros));
        }
        let mut stats = Stats::default();
        counters.copy_into(&mut stats);
        assert_eq!(stats.sync_histogram, [2, 1, 0, 0, 0, 0, 0, 0, 0, 1, 1]);
        assert_eq!(stats.syncs, 5);
        counters.record_sync(Duration::from_millis(499));
        assert_eq!(counters.slow_sync.lock().unwrap().took, Duration::from_micros(1_000_001));
    }
}
