//! Limits how often a controller reconciles the same object. One reconciliation is called a *pass*,
//! and a *key* identifies the object in the work queue.
//!
//! After a successful pass, the next pass for the same key may start at once. If two clients keep
//! undoing each other's writes, they would therefore keep each other busy forever.
//!
//! The rate limit works like a token bucket. A key may run a burst of 100 passes without a pause,
//! which is enough for every ordinary change. After the burst, the key gets 20 passes per second.
//! If a key stays at this limit for 10 seconds, the runner logs a warning.

use std::time::Duration;

use tokio::time::Instant;

/// The number of times in a row that a controller may reconcile the same object without a pause.
const BURST_PASSES: u32 = 100;
/// An object's token bucket gets one new token at this interval. Each reconciliation of the object
/// uses one token.
const REFILL_INTERVAL: Duration = Duration::from_millis(50);
/// A warning is logged if the reconciliations of one object have been rate limited for this long.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// A token bucket that limits how often a controller reconciles one object.
#[derive(Debug)]
pub(crate) struct ReconcileRateLimit {
    /// The time at which the token bucket is full again. Each reconciliation uses one token, which
    /// moves this time later by `REFILL_INTERVAL`. So no counter of tokens is needed.
    full_burst_at: Instant,
    /// The current period of rate limiting for the object's reconciliations, or `None` if they have
    /// not reached the limit. The period ends when the token bucket is full again.
    throttling: Option<ThrottlingPeriod>,
}

/// A period of rate limiting: a controller reconciles one object so often that the rate limit
/// delays it.
#[derive(Debug)]
struct ThrottlingPeriod {
    /// The time at which the object's reconciliations reached the rate limit.
    since: Instant,
    /// Whether a warning has been logged since the rate limit was reached.
    is_logged: bool,
}

impl ReconcileRateLimit {
    /// Creates the rate limit for an object that has not been reconciled yet. Its token bucket is
    /// full.
    pub(crate) fn new(now: Instant) -> Self {
        Self { full_burst_at: now, throttling: None }
    }

    /// Records that a reconciliation of the object begins at the time `now`. This uses one token of
    /// the rate limit.
    pub(crate) fn record_reconcile(&mut self, now: Instant) {
        // If the token bucket is full again, the object no longer counts as rate limited.
        if self.is_token_bucket_full(now) {
            self.throttling = None;
        }

        // Take one token from the token bucket. The bucket then needs one more `REFILL_INTERVAL` to
        // become full.
        let refill_start = self.full_burst_at.max(now);
        self.full_burst_at = skiff_util::clock::after(refill_start, REFILL_INTERVAL);

        // If the object's next reconciliation has to wait, record that the rate limit has been
        // reached.
        if self.next_pass_at() > now && self.throttling.is_none() {
            self.throttling = Some(ThrottlingPeriod { since: now, is_logged: false });
        }
    }

    /// Returns the earliest time at which the rate limit allows the object to be reconciled again.
    pub(crate) fn next_pass_at(&self) -> Instant {
        // One token is enough to continue. The token bucket gets its first token before it is full,
        // so subtract the time to refill all other tokens.
        let refill_time_of_others = REFILL_INTERVAL.saturating_mul(BURST_PASSES - 1);
        self.full_burst_at.checked_sub(refill_time_of_others).unwrap_or(self.full_burst_at)
    }

    /// Returns whether the token bucket is full. The work queue can then drop this rate limit,
    /// because a new one would behave in the same way.
    pub(crate) fn is_token_bucket_full(&self, now: Instant) -> bool {
        self.full_burst_at <= now
    }

    /// Returns whether the caller should now warn that the controller reconciles the object in an
    /// endless loop. The result is `true` only once while the object stays rate limited.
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
