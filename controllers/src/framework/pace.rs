//! A rate limit for the passes of one key.
//!
//! After a successful pass, the next pass for the same key may start at once. If two clients keep
//! undoing each other's writes, they would therefore keep each other busy forever.
//!
//! The rate limit works like a token bucket. A key may run a burst of 100 passes without a pause,
//! which is enough for every ordinary change. After the burst, the key gets 20 passes per second.
//! If a key stays at this limit for 10 seconds, the runner logs a warning.

use std::time::Duration;

use tokio::time::Instant;

/// The number of passes that a key may run in a row without a pause.
const BURST_PASSES: u32 = 100;
/// The time in which a key regains the allowance for one pass.
const REFILL_INTERVAL: Duration = Duration::from_millis(50);
/// The time that a key must stay at the rate limit before a warning is logged.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The state of the rate limit for one key.
#[derive(Debug)]
pub(crate) struct ReconcileRateLimit {
    /// The time at which the key may run a full burst again. Each pass moves this time later by
    /// `REFILL_INTERVAL`, so no counter of passes is needed.
    full_burst_at: Instant,
    /// The period during which the key is being slowed down, or `None` if the key has not reached
    /// the limit. The period ends when the key has regained its full burst.
    throttling: Option<ThrottlingPeriod>,
}

/// A period during which the rate limit slows a key down.
#[derive(Debug)]
struct ThrottlingPeriod {
    /// The time at which the key reached the rate limit.
    since: Instant,
    /// Whether a warning about this period has been logged.
    is_logged: bool,
}

impl ReconcileRateLimit {
    /// Creates the rate limit for a key that has not run any pass yet.
    pub(crate) fn new(now: Instant) -> Self {
        Self { full_burst_at: now, throttling: None }
    }

    /// Counts a pass that begins at the time `now`.
    pub(crate) fn record_reconcile(&mut self, now: Instant) {
        // A key that has regained its full burst is no longer throttled.
        if self.is_token_bucket_full(now) {
            self.throttling = None;
        }

        // Use up the allowance for one pass.
        let refill_start = self.full_burst_at.max(now);
        self.full_burst_at = skiff_clock::after(refill_start, REFILL_INTERVAL);

        // If the next pass has to wait, the key has reached the limit.
        if self.next_pass_at() > now && self.throttling.is_none() {
            self.throttling = Some(ThrottlingPeriod { since: now, is_logged: false });
        }
    }

    /// Returns the earliest time at which the key's next pass may begin.
    pub(crate) fn next_pass_at(&self) -> Instant {
        // One pass is allowed as soon as only the other passes of the burst remain to be refilled.
        let refill_time_of_others = REFILL_INTERVAL.saturating_mul(BURST_PASSES - 1);
        self.full_burst_at.checked_sub(refill_time_of_others).unwrap_or(self.full_burst_at)
    }

    /// Returns whether the key may run a full burst. The queue can then drop this state, because a
    /// new rate limit would behave in the same way.
    pub(crate) fn is_token_bucket_full(&self, now: Instant) -> bool {
        self.full_burst_at <= now
    }

    /// Returns whether the caller should now warn that the key's passes repeat without end. The
    /// result is `true` only once in each period of throttling.
    pub(crate) fn should_warn(&mut self, now: Instant) -> bool {
        let Some(throttling) = &mut self.throttling else { return false };
        if throttling.is_logged || now.duration_since(throttling.since) < WARN_AFTER {
            return false;
        }
        throttling.is_logged = true;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_free_and_then_passes_are_spaced() {
        let start = Instant::now();
        let mut rate_limit = ReconcileRateLimit::new(start);
        let mut now = start;
        let mut warnings = 0;
        for _ in 0..BURST_PASSES {
            assert!(rate_limit.next_pass_at() <= now);
            rate_limit.record_reconcile(now);
        }
        for _ in 0..1000 {
            assert_eq!(rate_limit.next_pass_at(), now + REFILL_INTERVAL);
            now = rate_limit.next_pass_at();
            rate_limit.record_reconcile(now);
            warnings += u32::from(rate_limit.should_warn(now));
        }
        assert_eq!(warnings, 1, "one warning, however long it lasts");
        assert!(!rate_limit.is_token_bucket_full(now));
        now += REFILL_INTERVAL * BURST_PASSES;
        assert!(rate_limit.is_token_bucket_full(now));
        rate_limit.record_reconcile(now);
        assert!(rate_limit.next_pass_at() <= now, "a quiet time gives the burst back");
    }
}
