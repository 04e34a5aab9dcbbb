//! Derives a run's parameters from its seed: size of the group, kinds and rates
//! of faults.

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

/// Parameters of one run. Rates are per second of simulated time.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) members: u64,
    /// Milliseconds with faults; then they are all repaired.
    pub(super) duration: u64,
    pub(super) clients: usize,
    pub(super) watchers: usize,
    /// Shares of messages that are lost, and that arrive twice.
    pub(super) loss: f64,
    pub(super) repeat: f64,
    /// Maximum delay of a message, in milliseconds.
    pub(super) delay: u64,
    pub(super) crashes: f64,
    pub(super) pauses: f64,
    pub(super) partitions: f64,
    pub(super) full_disks: f64,
    pub(super) membership: f64,
    /// Share of disk operations during which the process crashes.
    pub(super) failpoint: f64,
    /// Share of restarts that find damage on the disk.
    pub(super) damage: f64,
    /// Share of log writes whose sync takes seconds.
    pub(super) slow_syncs: f64,
    /// Milliseconds of every sync, even after the faults; zero for fast disks.
    pub(super) sync_millis: u64,
    /// Milliseconds for which each value occupies a link, even after the faults; zero for wide
    /// links.
    pub(super) value_millis: u64,
    /// Restarts of one member with another address.
    pub(super) moves: f64,
    /// Most members are lost, and another one begins a new group.
    pub(super) new_group: bool,
    /// The store of the first member vanishes, and it begins a group of its own.
    pub(super) vanished: bool,
    /// Maximum time in milliseconds for which a member collects messages and
    /// requests before it handles them.
    pub(super) gather: u64,
    /// Log entries between two saves of the state.
    pub(super) save_every: u64,
    /// Bytes of history that a member keeps.
    pub(super) history_bytes: usize,
    /// Bytes of log that a member keeps for slow ones.
    pub(super) kept_log_bytes: u64,
}

impl Plan {
    pub(super) fn of(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        // Every kind of fault is absent from some runs, so that none hides
        // another.
        let mut rate = |often: f64, share: f64| {
            if rng.random_bool(share) { rng.random_range(0.0..often) } else { 0.0 }
        };
        let loss = rate(0.2, 0.6);
        let repeat = rate(0.2, 0.6);
        let crashes = rate(0.5, 0.7);
        let pauses = rate(0.4, 0.5);
        let partitions = rate(0.5, 0.6);
        let full_disks = rate(0.2, 0.3);
        let membership = rate(0.4, 0.4);
        let failpoint = rate(0.02, 0.6);
        let damage = rate(0.6, 0.4);
        let mut plan = Self {
            seed,
            members: *[1, 3, 3, 3, 5].get(rng.random_range(0..5)).unwrap_or(&3),
            duration: rng.random_range(6_000..16_000),
            clients: rng.random_range(1..6),
            watchers: rng.random_range(1..4),
            loss,
            repeat,
            delay: rng.random_range(1..150),
            crashes,
            pauses,
            partitions,
            full_disks,
            membership,
            failpoint,
            damage,
            slow_syncs: 0.0,
            sync_millis: 0,
            value_millis: 0,
            moves: 0.0,
            new_group: false,
            vanished: false,
            gather: if rng.random_bool(0.5) { 0 } else { rng.random_range(1..80) },
            save_every: rng.random_range(5..80),
            history_bytes: rng.random_range(4_000..60_000),
            kept_log_bytes: if rng.random_bool(0.5) { 0 } else { rng.random_range(0..8_000) },
        };
        if rng.random_bool(0.3) {
            plan.slow_syncs = rng.random_range(0.0..0.03);
        }
        // These faults decide who belongs to the group and may be lost, so nothing
        // else does.
        if membership == 0.0 && damage == 0.0 {
            plan.moves = if rng.random_bool(0.5) { rng.random_range(0.0..0.5) } else { 0.0 };
            match rng.random_range(0..4) {
                0 => plan.new_group = plan.members > 1,
                1 => plan.vanished = plan.members > 1,
                _ => {}
            }
        }
        match rng.random_range(0..32) {
            0 => {
                (plan.slow_syncs, plan.sync_millis) = (1.0, rng.random_range(500..2_500));
                // As in a real member, all that has arrived during a sync shares the next one.
                plan.gather = plan.gather.max(2);
            }
            1 => plan.value_millis = rng.random_range(100..500),
            _ => {}
        }
        plan
    }

    /// Factor for the times in which clients and checks expect an answer.
    pub(super) fn patience(&self) -> u64 {
        if self.sync_millis + self.value_millis > 0 { 6 } else { 1 }
    }
}
