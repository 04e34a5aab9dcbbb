//! Adapts the election timeout to slow disks and slow networks.
//!
//! With a short timeout, a dead leader is replaced quickly. But if votes and heartbeats take longer
//! than the timeout, the group elects no leader, or replaces every new leader. So the configured
//! timeout is only a minimum, and each member increases its own timeout in two ways:
//!
//! - The timeout is three times the longest recent delay. A delay is the duration of a disk sync of
//!   this member's log, or the time without messages from a peer that later turned out to be alive.
//!   A dead peer causes no such delay, so one failover does not slow down the next failover.
//! - The timeout doubles with each election that has failed since the last successful election.
//!
//! The members do not need to use the same timeout, because Raft's safety does not depend on
//! timeouts.

use std::time::Duration;

use super::TICK;

/// The default for the minimum election timeout.
pub(crate) const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The election timeout is at least this factor times the longest recent delay of a disk sync or a
/// peer's message.
const DELAY_TO_TIMEOUT_FACTOR: u64 = 3;

/// The election timeout never grows beyond this multiple of the configured timeout.
const MAX_TIMEOUT_FACTOR: u64 = 10;

/// A slow disk sync or a late message raises the election timeout, but the effect fades. The
/// recorded delay shrinks by one tick whenever this many ticks have passed.
const DELAY_DECAY_TICKS: u64 = 30;

/// Converts a duration to a number of ticks, rounded down.
pub(crate) const fn ticks_of(time: Duration) -> u64 {
    (time.as_millis() / TICK.as_millis()) as u64
}

/// Client requests get more time when the election timeout is long. Up to this election timeout (in
/// ticks of 100 ms), the configured request timeout is used. Above it, the request timeout grows in
/// proportion to the election timeout.
const REQUEST_SCALING_THRESHOLD_TICKS: u64 = 25;

/// Returns the timeout for a client's request. The timeout is `configured`, but it is scaled up if
/// the election timeout is long. A long election timeout can mean slow disks, and a write through a
/// follower can wait for a dozen disk syncs.
pub(crate) fn request_timeout(configured: u64, election_timeout: u64) -> u64 {
    configured.saturating_mul(election_timeout.max(REQUEST_SCALING_THRESHOLD_TICKS))
        / REQUEST_SCALING_THRESHOLD_TICKS
}

/// The data for computing a member's election timeout. All times are in ticks.
#[derive(Debug)]
pub(super) struct AdaptiveElectionTimeout {
    configured_timeout: u64,
    /// The longest recent delay: either the duration of a disk sync, or the lateness of a peer's
    /// message.
    longest_delay: u64,
    /// The tick at which `longest_delay` ended.
    delay_ended_at: u64,
    /// The time that disk syncs have taken since the member's timer last fired, in units of 100 ms.
    /// The timer cannot fire during a sync, so this time is counted separately.
    ticks_in_syncs: u64,
}

impl AdaptiveElectionTimeout {
    pub(super) fn new(election_timeout: Duration) -> Self {
        let configured_timeout = ticks_of(election_timeout.max(DEFAULT_ELECTION_TIMEOUT));
        Self { configured_timeout, longest_delay: 0, delay_ended_at: 0, ticks_in_syncs: 0 }
    }

    /// Returns the election timeout at tick `now`, if `failed_elections` elections have failed in a
    /// row.
    pub(super) fn timeout(&self, now: u64, failed_elections: u64) -> u64 {
        let timeout_for_delay = DELAY_TO_TIMEOUT_FACTOR * self.longest_recent_delay(now);
        let base_timeout = self.configured_timeout.max(timeout_for_delay);
        // Each failed election doubles the timeout.
        let doublings = failed_elections.min(MAX_TIMEOUT_FACTOR);
        let max_timeout = MAX_TIMEOUT_FACTOR * self.configured_timeout;
        (base_timeout << doublings).min(max_timeout)
    }

    /// Records a delay of a disk sync or a peer. The delay ended at tick `now`.
    pub(super) fn record_disk_or_peer_delay(&mut self, now: u64, delay: u64) {
        // Count a slow sync or a late message as at most one election timeout. Then a single long
        // pause, for example of a suspended machine, can at most triple the election timeout.
        let max_delay = MAX_TIMEOUT_FACTOR * self.configured_timeout / DELAY_TO_TIMEOUT_FACTOR;
        let delay = delay.min(self.timeout(now, 0)).min(max_delay);
        if delay > self.longest_recent_delay(now) {
            self.longest_delay = delay;
            self.delay_ended_at = now;
        }
    }

    /// Records a disk sync that lasted `took` ticks and ended at tick `now`.
    pub(super) fn note_sync(&mut self, now: u64, took: u64) {
        self.record_disk_or_peer_delay(now, took);
        self.ticks_in_syncs = (self.ticks_in_syncs + took).min(self.timeout(now, 0));
    }

    /// Returns how much time has passed since the member's timer last fired, in units of 100 ms.
    /// The result is normally 1. Slow disk syncs block the timer, and then the result is their
    /// duration. Time during which the machine was suspended does not count.
    pub(super) fn take_elapsed(&mut self) -> u64 {
        std::mem::take(&mut self.ticks_in_syncs).max(1)
    }

    fn longest_recent_delay(&self, now: u64) -> u64 {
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
            let mut timing = AdaptiveElectionTimeout::new(Duration::from_secs(seconds));
            delays.iter().for_each(|delay| timing.record_disk_or_peer_delay(0, *delay));
            assert_eq!(timing.timeout(now, failed_elections), expected, "{name}");
        }
    }
}
