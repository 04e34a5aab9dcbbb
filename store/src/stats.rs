//! Statistics of a running store, for metrics and status commands.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::members::Contact;
use crate::types::Revision;

/// The upper bounds of the histogram buckets for the duration of disk syncs, in microseconds. The
/// histogram has one more bucket, which has no upper bound.
pub const SYNC_BUCKETS_MICROS: [u64; 10] =
    [100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 100_000, 1_000_000];

/// A disk sync that takes at least this long counts as slow. The value is half of the default
/// election timeout.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(500);

/// The minimum time between two warnings about slow disk syncs.
const MIN_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Statistics of the store at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stats {
    /// This member's id in the group.
    pub member: u64,
    /// The Raft term.
    pub term: u64,
    /// The id of the leader, or zero if no leader is known.
    pub leader: u64,
    /// The number of members, including both voters and learners.
    pub members: u64,
    /// The slowest follower is this many log entries behind the leader. Only the leader knows this
    /// number.
    pub lag: u64,
    /// Index of the newest log entry.
    pub last_index: u64,
    /// The term of the newest log entry.
    pub last_term: u64,
    /// Index of the newest applied log entry.
    pub applied_index: u64,
    /// The index of the last log entry that is included in a snapshot on disk.
    pub snapshot_index: u64,
    /// The index of the last log entry that was included in the state loaded at startup. Later
    /// entries were replayed from the log.
    pub loaded_index: u64,
    /// The newest revision.
    pub revision: Revision,
    /// The oldest revision that a watch may resume from.
    pub compacted: Revision,
    /// A hash of all live entries. Members with the same `applied_index` have the same hash.
    pub digest: u128,
    /// The number of keys that currently exist.
    pub keys: u64,
    /// The total size of all current keys and values, in bytes.
    pub key_value_bytes: u64,
    /// The number of events that are kept so that watches can resume.
    pub history_events: u64,
    /// The memory that the watch history takes, in bytes.
    pub history_bytes: u64,
    /// Bytes of the log on disk.
    pub log_bytes: u64,
    /// The disk space that the store's `sled` database and snapshot files take, in bytes, as last
    /// measured.
    pub state_bytes: u64,
    /// The number of writes to the log that were synced to disk.
    pub syncs: u64,
    /// The total time that the synced writes to the log have taken.
    pub sync_time: Duration,
    /// The number of synced log writes in each duration bucket of [`SYNC_BUCKETS_MICROS`]. An
    /// additional last bucket counts all slower writes. The counts are not cumulative.
    pub sync_histogram: [u64; SYNC_BUCKETS_MICROS.len() + 1],
    /// The number of transactions that were committed, or rejected because a condition was not met.
    pub transactions: u64,
}

/// The status of one member, as far as the reporting member knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's id.
    pub id: u64,
    /// The member's address and name.
    pub contact: Contact,
    /// Whether the member is a voter, and not a learner.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// The index of the newest log entry that the member is known to have. It is `None` unless the
    /// leader reports the status.
    pub matched_index: Option<u64>,
    /// Whether the member has responded recently. It is `None` unless the leader reports the
    /// status.
    pub active: Option<bool>,
}

/// The leader's information about one of the other members.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Follower {
    pub(crate) id: u64,
    /// The index of the newest log entry that the follower is known to have.
    pub(crate) matched: u64,
    pub(crate) is_alive: bool,
}

/// A durable write to the log that took half a second or more.
#[derive(Debug, Clone, Copy)]
pub struct SlowSync {
    /// How long it took to write to the Raft log and sync it to disk.
    pub took: Duration,
    /// The moment at which this slow write to the Raft log finished.
    pub ended: Instant,
    /// The moment at which the last warning about a slow disk was logged.
    last_warning_at: Instant,
}

/// The counters behind the store's statistics, such as the log's size and the number of
/// transactions and disk syncs.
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
    /// The current election timeout in ticks. It is zero if the store runs on etcd.
    pub(crate) election_ticks: AtomicU64,
    syncs: AtomicU64,
    sync_micros: AtomicU64,
    sync_buckets: [AtomicU64; SYNC_BUCKETS_MICROS.len() + 1],
    pub(crate) slow_sync: Mutex<Option<SlowSync>>,
}

impl Counters {
    /// Records the duration of one synced write to the log, and logs a warning if the disk is slow.
    pub(crate) fn record_disk_sync_duration(&self, took: Duration) {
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
                tracing::warn!(?took, "the store's disk is slow, which delays every write");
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
        stats.last_term = load(&self.last_term);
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
            counters.record_disk_sync_duration(Duration::from_micros(micros));
        }
        let mut stats = Stats::default();
        counters.copy_into(&mut stats);
        assert_eq!(stats.sync_histogram, [2, 1, 0, 0, 0, 0, 0, 0, 0, 1, 1]);
        assert_eq!(stats.syncs, 5);
        counters.record_disk_sync_duration(Duration::from_millis(499));
        assert_eq!(counters.slow_sync.lock().unwrap().took, Duration::from_micros(1_000_001));
    }
}
