//! The back-off with which a pod worker retries its own failed steps.
//!
//! Steps such as a status write or a clean-up can fail while some component is restarting. An
//! immediate retry would only fail again, so the worker waits longer after each failure. The delays
//! are a tenth of the back-off for crashed containers: they grow from 1 to 30 seconds.

use jiff::{SignedDuration, Timestamp};

use crate::pod::model::{back_off, waits_until};

/// The back-off before a failed step of the worker is retried.
#[derive(Default)]
pub(in crate::pod) struct Retry {
    /// The time of the last failure, or `None` if the step has not failed since the last reset.
    failed_at: Option<Timestamp>,
    /// The number of times in a row that the step has failed.
    failure_count: u32,
}

impl Retry {
    /// Records that the step has failed at the time `now`, which starts a new back-off.
    pub(super) fn record_failure(&mut self, now: Timestamp) {
        self.failure_count += 1;
        self.failed_at = Some(now);
    }

    /// Forgets all failures, so that the step may run again at once.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Returns the end of the back-off, or `None` if the step may run now.
    pub(in crate::pod) fn waits_until(&self, now: Timestamp) -> Option<Timestamp> {
        let failed_at = self.failed_at?;
        // The delays are short, because most failures last only until a component has restarted.
        let seconds = back_off(self.failure_count).as_secs() / 10;
        waits_until(failed_at, SignedDuration::from_secs(seconds.max(1)), now)
    }

    /// Whether the step must still wait for the end of its back-off.
    pub(in crate::pod) fn is_waiting(&self, now: Timestamp) -> bool {
        self.waits_until(now).is_some()
    }
}
