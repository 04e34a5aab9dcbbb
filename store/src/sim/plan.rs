//! Derives a run's parameters from its seed: size of the group, kinds and rates
//! of faults.

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

/// Parameters of one run. Rates are per second of simulated time.
#[derive(Debug, Clone)]
pub(super) struct SimulationPlan {
    pub(super) seed: u64,
    pub(super) member_count: u64,
    /// Milliseconds with faults; then they are all repaired.
    pub(super) fault_phase_millis: u64,
    pub(super) clients: usize,
    pub(super) watchers: usize,
    /// Shares of messages that are lost, and that arrive twice.
    pub(super) loss_probability: f64,
    pub(super) duplicate_probability: f64,
    /// Maximum delay of a message, in milliseconds.
    pub(super) max_delay_millis: u64,
    pub(super) crash_rate: f64,
    pub(super) pause_rate: f64,
    pub(super) partition_rate: f64,
    pub(super) full_disk_rate: f64,
    pub(super) membership_change_rate: f64,
    /// Share of disk operations during which the process crashes.
    pub(super) disk_crash_probability: f64,
    /// Share of restarts that find damage on the disk.
    pub(super) damage_probability: f64,
    /// Share of log writes whose sync takes seconds.
    pub(super) slow_sync_probability: f64,
    /// Milliseconds of every sync, even after the faults; zero for fast disks.
    pub(super) sync_millis: u64,
    /// Milliseconds for which each value occupies a link, even after the faults; zero for wide
    /// links.
    pub(super) link_millis_per_value: u64,
    /// Restarts of one member with another address.
    pub(super) address_change_rate: f64,
    /// Most members are lost, and another one begins a new group.
    pub(super) loses_majority: bool,
    /// The store of the first member vanishes, and it begins a group of its own.
    pub(super) loses_first_store: bool,
    /// Maximum time in milliseconds for which a member collects messages and
    /// requests before it handles them.
    pub(super) max_batch_millis: u64,
    /// Log entries between two saves of the state.
    pub(super) entries_per_save: u64,
    /// Bytes of history that a member keeps.
    pub(super) history_bytes: usize,
    /// Bytes of log that a member keeps for slow ones.
    pub(super) kept_log_bytes: u64,
}

impl SimulationPlan {
    pub(super) fn from_seed(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        // Every kind of fault is absent from some runs, so that none hides
        // another.
        let mut random_rate = |max_rate: f64, share_of_runs: f64| {
            if rng.random_bool(share_of_runs) { rng.random_range(0.0..max_rate) } else { 0.0 }
        };
        let loss_probability = random_rate(0.2, 0.6);
        let duplicate_probability = random_rate(0.2, 0.6);
        let crash_rate = random_rate(0.5, 0.7);
        let pause_rate = random_rate(0.4, 0.5);
        let partition_rate = random_rate(0.5, 0.6);
        let full_disk_rate = random_rate(0.2, 0.3);
        let membership_change_rate = random_rate(0.4, 0.4);
        let disk_crash_probability = random_rate(0.02, 0.6);
        let damage_probability = random_rate(0.6, 0.4);
        let mut plan = Self {
            seed,
            member_count: *[1, 3, 3, 3, 5].get(rng.random_range(0..5)).unwrap_or(&3),
            fault_phase_millis: rng.random_range(6_000..16_000),
            clients: rng.random_range(1..6),
            watchers: rng.random_range(1..4),
            loss_probability,
            duplicate_probability,
            max_delay_millis: rng.random_range(1..150),
            crash_rate,
            pause_rate,
            partition_rate,
            full_disk_rate,
            membership_change_rate,
            disk_crash_probability,
            damage_probability,
            slow_sync_probability: 0.0,
            sync_millis: 0,
            link_millis_per_value: 0,
            address_change_rate: 0.0,
            loses_majority: false,
            loses_first_store: false,
            max_batch_millis: if rng.random_bool(0.5) { 0 } else { rng.random_range(1..80) },
            entries_per_save: rng.random_range(5..80),
            history_bytes: rng.random_range(4_000..60_000),
            kept_log_bytes: if rng.random_bool(0.5) { 0 } else { rng.random_range(0..8_000) },
        };
        if rng.random_bool(0.3) {
            plan.slow_sync_probability = rng.random_range(0.0..0.03);
        }
        // These faults decide who belongs to the group and may be lost, so nothing
        // else does.
        if membership_change_rate == 0.0 && damage_probability == 0.0 {
            plan.address_change_rate =
                if rng.random_bool(0.5) { rng.random_range(0.0..0.5) } else { 0.0 };
            match rng.random_range(0..4) {
                0 => plan.loses_majority = plan.member_count > 1,
                1 => plan.loses_first_store = plan.member_count > 1,
                _ => {}
            }
        }
        match rng.random_range(0..32) {
            0 => {
                plan.slow_sync_probability = 1.0;
                plan.sync_millis = rng.random_range(500..2_500);
                // As in a real member, all that has arrived during a sync shares the next one.
                plan.max_batch_millis = plan.max_batch_millis.max(2);
            }
            1 => plan.link_millis_per_value = rng.random_range(100..500),
            _ => {}
        }
        plan
    }

    /// Factor for the times in which clients and checks expect an answer.
    pub(super) fn timeout_factor(&self) -> u64 {
        if self.sync_millis + self.link_millis_per_value > 0 { 6 } else { 1 }
    }
}
