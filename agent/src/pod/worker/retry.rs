//! The back-off for retrying a pod worker's own failed steps.
//!
//! Steps such as a status write or a clean-up can fail while some component is restarting. An
//! immediate retry would only fail again, so the worker waits longer after each failure. The delays
//! are a tenth of the back-off for crashed containers: they grow from 1 to 30 seconds.

use jiff::{SignedDuration, Timestamp};

use crate::pod::model::{back_off, waits_until};

/// Tracks how long a pod worker must wait before it retries a failed operation, such as a status
/// write.
#[derive(Default)]
pub(super) struct Retry {
    /// The time at which the retried operation last failed. It is `None` if the operation has never
    /// failed, or if `reset` has cleared the failures.
    failed_at: Option<Timestamp>,
    /// The number of times in a row that the retried operation has failed.
    failure_count: u32,
}

impl Retry {
    /// Records a failure at the time `now`, which starts a new back-off.
    pub(super) fn record_failure(&mut self, now: Timestamp) {
        self.failure_count += 1;
        self.failed_at = Some(now);
    }

    /// Forgets all failures, so that the next try needs no back-off.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Returns the time at which the back-off ends, or `None` if a retry is allowed now.
    pub(super) fn waits_until(&self, now: Timestamp) -> Option<Timestamp> {
        let failed_at = self.failed_at?;
        // Wait only a tenth of a crashed container's back-off. Operations such as status writes
        // usually fail only until some component has restarted.
        let seconds = back_off(self.failure_count).as_secs() / 10;
        waits_until(failed_at, SignedDuration::from_secs(seconds.max(1)), now)
    }

    /// Whether the back-off after the last failure is still running at the time `now`.
    pub(super) fn is_waiting(&self, now: Timestamp) -> bool {
        self.waits_until(now).is_some()
    }
}
