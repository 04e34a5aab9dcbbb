//! Slows down the retries of a clone whose source is in use.
//!
//! Each attempt copies the whole source, and may pause the source's pods. The work queue alone would
//! repeat a failed attempt a dozen times at once, and then every minute.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::framework::error::{Error, chain};

/// The delay after the first failure. Each further failure multiplies it by [`DELAY_FACTOR`].
const FIRST_DELAY: Duration = Duration::from_secs(15);
const DELAY_FACTOR: u32 = 4;
const MAX_DELAY: Duration = Duration::from_hours(6);

/// The latest failure of each clone, by the name of the clone's volume.
#[derive(Default)]
pub(super) struct FailedClones {
    by_volume: Mutex<HashMap<String, Failure>>,
}

struct Failure {
    failed_at: Instant,
    delay: Duration,
    /// The limit that the pause had. Another limit may let the next attempt succeed.
    pause_limit: Duration,
    message: String,
}

impl FailedClones {
    /// Repeats the error of the latest attempt, unless its delay is over or the user has changed
    /// the limit of the pause.
    pub(super) fn check_retry_allowed(
        &self,
        volume: &str,
        pause_limit: Duration,
    ) -> Result<(), Error> {
        let failures = self.by_volume.lock();
        let Some(failure) = failures.get(volume) else { return Ok(()) };
        if failure.pause_limit == pause_limit && failure.failed_at.elapsed() < failure.delay {
            return Err(Error::Unfinished(failure.message.clone()));
        }
        Ok(())
    }

    /// Records a failed attempt, and returns the error for the user.
    pub(super) fn record(&self, volume: &str, pause_limit: Duration, error: &Error) -> Error {
        let mut failures = self.by_volume.lock();
        // A clone that has not failed for this long is finished or deleted.
        failures.retain(|_, failure| failure.failed_at.elapsed() < MAX_DELAY.saturating_mul(2));

        let last_delay = failures.get(volume).map(|failure| failure.delay);
        let longer_delay = last_delay.map(|delay| delay.saturating_mul(DELAY_FACTOR));
        let delay = longer_delay.unwrap_or(FIRST_DELAY).min(MAX_DELAY);
        let message = format!(
            "{}; each attempt may pause the source's pods, so the next attempt waits {delay:?}, \
             unless you recreate this claim",
            chain(error)
        );
        let failure =
            Failure { failed_at: Instant::now(), delay, pause_limit, message: message.clone() };
        failures.insert(volume.to_owned(), failure);
        Error::Unfinished(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_clone_that_keeps_failing_pauses_its_source_less_and_less() {
        let clones = FailedClones::default();
        let limit = Duration::from_secs(5);
        let error = Error::Unfinished("the disk is full".to_owned());
        let mut attempts = 0;
        for _minute in 0..60 {
            tokio::time::advance(Duration::from_secs(60)).await;
            if clones.check_retry_allowed("v", limit).is_ok() {
                attempts += 1;
                clones.record("v", limit, &error);
            }
        }
        assert_eq!(attempts, 5);

        let repeated = clones.check_retry_allowed("v", limit).unwrap_err();
        assert!(repeated.to_string().contains("the disk is full"), "{repeated}");
        assert!(clones.check_retry_allowed("v", Duration::from_secs(30)).is_ok());
        assert!(clones.check_retry_allowed("other", limit).is_ok());
    }
}
