//! Derives the parameters of a simulation run from its seed. They include the size of the group,
//! and the kinds and rates of faults.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// The parameters of one simulation run. Rates are given per second of simulated time.
#[derive(Debug, Clone)]
pub(super) struct SimulationPlan {
    pub(super) seed: u64,
    pub(super) member_count: u64,
    /// The length of the phase with faults, in milliseconds. After this phase, all faults are
    /// repaired.
    pub(super) fault_phase_millis: u64,
    pub(super) clients: usize,
    pub(super) watchers: usize,
    /// The probability that a message is lost.
    pub(super) loss_probability: f64,
    /// The probability that a message arrives twice.
    pub(super) duplicate_probability: f64,
    /// The maximum delay of a message, in milliseconds.
    pub(super) max_delay_millis: u64,
    pub(super) crash_rate: f64,
    pub(super) pause_rate: f64,
    pub(super) partition_rate: f64,
    pub(super) full_disk_rate: f64,
    pub(super) membership_change_rate: f64,
    /// The probability that the process crashes during a disk operation.
    pub(super) disk_crash_probability: f64,
    /// The probability that a member finds its disk damaged when it restarts after a crash.
    pub(super) damage_probability: f64,
    /// The probability that the sync after a write to the log takes seconds.
    pub(super) slow_sync_probability: f64,
    /// The duration of every sync in milliseconds, if this run has permanently slow disks. The
    /// disks stay slow after the phase with faults. Zero means that the disks are fast.
    pub(super) sync_millis: u64,
    /// The time in milliseconds that a network link needs to transmit one stored value. The links
    /// stay this slow even after the simulation has stopped its other faults. Zero means that the
    /// links are fast.
    pub(super) link_millis_per_value: u64,
    /// How often a member restarts with a different network address, per second of simulated time.
    pub(super) address_change_rate: f64,
    /// Whether most members are lost during this run, so that a surviving member must start a new
    /// group.
    pub(super) loses_majority: bool,
    /// Whether the first member loses its store during this run, and then bootstraps a separate
    /// group.
    pub(super) loses_first_store: bool,
    /// A member collects messages and requests, and then handles them together. This is the maximum
    /// time for collecting, in milliseconds.
    pub(super) max_batch_millis: u64,
    /// The number of log entries that a member applies between two saves of its state.
    pub(super) entries_per_save: u64,
    /// The number of bytes of past events that a member keeps for watches.
    pub(super) history_bytes: usize,
    /// The number of bytes of the log that a member keeps, so that slow members can catch up.
    pub(super) kept_log_bytes: u64,
}

impl SimulationPlan {
    pub(super) fn from_seed(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        // Each kind of fault is enabled in only some of the runs. This way, one kind of fault
        // cannot hide the effects of another.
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
        // Maybe enable address changes, the loss of most members, or the loss of the first member's
        // data. These faults assume that no other fault adds, removes or destroys members. So they
        // are enabled only in runs without membership changes and without damaged disks.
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
                // Every disk sync is slow in this run. Let each member collect requests briefly.
                // All requests that arrive during one sync then share the next sync, as in the real
                // store.
                plan.max_batch_millis = plan.max_batch_millis.max(2);
            }
            1 => plan.link_millis_per_value = rng.random_range(100..500),
            _ => {}
        }
        plan
    }

    /// Returns the factor for extending the timeouts of clients and checks. The factor is greater
    /// than 1 if the disks or the links are permanently slow.
    pub(super) fn timeout_factor(&self) -> u64 {
        if self.sync_millis + self.link_millis_per_value > 0 { 6 } else { 1 }
    }
}
