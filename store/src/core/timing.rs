//! The election time-out, which follows slow disks and links.
//!
//! A short time-out replaces a dead leader quickly. But a group whose votes and heartbeats take
//! longer than that elects no leader, or deposes each one. So the configured time-out is only
//! the least one, and each member lengthens its own in two ways:
//!
//! - It is three times the longest recent delay: a sync of this member's log, or a silence of a
//!   peer that turned out to be alive. A dead peer causes no such delay, so one failover does
//!   not slow down the next.
//! - It doubles with each election that has failed since the last successful one.
//!
//! Members need not agree on it. Raft's safety depends on no time-out.

use std::time::Duration;

use super::TICK;

/// The least election time-out, unless another is configured.
pub(crate) const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Factor between a delay and the time-out that tolerates it.
const DELAY_TO_TIMEOUT_FACTOR: u64 = 3;

/// Greatest factor between the time-out and the configured one.
const MAX_TIMEOUT_FACTOR: u64 = 10;

/// Ticks in which a remembered delay shrinks by one tick.
const DELAY_DECAY_TICKS: u64 = 30;

/// Converts a time to ticks, rounded down.
pub(crate) const fn ticks_of(time: Duration) -> u64 {
    (time.as_millis() / TICK.as_millis()) as u64
}

/// Election time-out in ticks up to which requests keep their configured time-out.
const REQUEST_SCALING_THRESHOLD_TICKS: u64 = 25;

/// The time-out of a request, in any unit, at this election time-out. It grows because a write
/// through a follower can wait for a dozen slow syncs.
pub(crate) fn request_timeout(configured: u64, election_timeout: u64) -> u64 {
    configured.saturating_mul(election_timeout.max(REQUEST_SCALING_THRESHOLD_TICKS))
        / REQUEST_SCALING_THRESHOLD_TICKS
}

/// One member's election time-out. All numbers are ticks.
#[derive(Debug)]
pub(super) struct Timing {
    configured_timeout: u64,
    /// The longest recent delay, and the tick at which it ended.
    longest_delay: u64,
    delay_ended_at: u64,
    /// Time in syncs since the last tick, during which no ticks arrive.
    ticks_in_syncs: u64,
}

impl Timing {
    pub(super) fn new(election_timeout: Duration) -> Self {
        let configured_timeout = ticks_of(election_timeout.max(DEFAULT_ELECTION_TIMEOUT));
        Self { configured_timeout, longest_delay: 0, delay_ended_at: 0, ticks_in_syncs: 0 }
    }

    /// The time-out at tick `now`, after this number of failed elections.
    pub(super) fn timeout(&self, now: u64, failed_elections: u64) -> u64 {
        let timeout_for_delay = DELAY_TO_TIMEOUT_FACTOR * self.decayed_delay(now);
        let base_timeout = self.configured_timeout.max(timeout_for_delay);
        // Each failed election doubles the timeout.
        let doublings = failed_elections.min(MAX_TIMEOUT_FACTOR);
        let max_timeout = MAX_TIMEOUT_FACTOR * self.configured_timeout;
        (base_timeout << doublings).min(max_timeout)
    }

    /// Notes a delay that has ended at tick `now`.
    pub(super) fn record_delay(&mut self, now: u64, delay: u64) {
        // A single long pause, such as a suspended machine's, only triples the time-out.
        let max_delay = MAX_TIMEOUT_FACTOR * self.configured_timeout / DELAY_TO_TIMEOUT_FACTOR;
        let delay = delay.min(self.timeout(now, 0)).min(max_delay);
        if delay > self.decayed_delay(now) {
            self.longest_delay = delay;
            self.delay_ended_at = now;
        }
    }

    /// Notes a sync that has ended at tick `now`.
    pub(super) fn note_sync(&mut self, now: u64, took: u64) {
        self.record_delay(now, took);
        self.ticks_in_syncs = (self.ticks_in_syncs + took).min(self.timeout(now, 0));
    }

    /// The time that a new tick stands for: itself and the syncs before it, but no suspension.
    pub(super) fn take_elapsed(&mut self) -> u64 {
        std::mem::take(&mut self.ticks_in_syncs).max(1)
    }

    fn decayed_delay(&self, now: u64) -> u64 {
        self.longest_delay.saturating_sub((now - self.delay_ended_at) / DELAY_DECAY_TICKS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_grows_with_delays_and_failures_and_shrinks_again() {
        let cases = [
            ("fast", 1, &[0, 3][..], 0, 0, 10),
            ("one long pause", 1, &[600], 0, 0, 30),
            ("a disk that stays slow", 1, &[15, 15, 2], 0, 0, 45),
            ("half a minute later", 1, &[15, 15], 300, 0, 15),
            ("a minute later", 1, &[15, 15], 600, 0, 10),
            ("two failed elections", 1, &[], 0, 2, 40),
            ("the limit", 1, &[900, 900, 900], 0, u64::MAX, 100),
            ("configured", 5, &[15], 0, 0, 50),
            ("configured too short", 0, &[], 0, 0, 10),
        ];
        for (name, seconds, delays, now, failed_elections, expected) in cases {
            let mut timing = Timing::new(Duration::from_secs(seconds));
            delays.iter().for_each(|delay| timing.record_delay(0, *delay));
            assert_eq!(timing.timeout(now, failed_elections), expected, "{name}");
        }
    }
}
