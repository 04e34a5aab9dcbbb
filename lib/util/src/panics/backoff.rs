//! Retries work after a panic, with a growing delay. The delay is needed because a panic usually
//! repeats until the object that causes it changes.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::panics::guard::guard;
use crate::panics::report::Work;

const FIRST_DELAY: Duration = Duration::from_millis(500);
const LONGEST_DELAY: Duration = Duration::from_secs(60);

/// An exponential back-off for retries after a panic. The delay is reset after five minutes without
/// a panic.
#[derive(Debug, Default)]
pub struct Backoff {
    /// The time of the last panic, and the delay that followed it.
    last_panic: Option<(Instant, Duration)>,
}

impl Backoff {
    /// Records a panic, and returns how long to wait before the next attempt.
    pub fn failed(&mut self) -> Duration {
        let recent = self.last_panic.filter(|_| self.is_recent());
        let pause = recent.map_or(FIRST_DELAY, |(_, pause)| (pause * 2).min(LONGEST_DELAY));
        self.last_panic = Some((Instant::now(), pause));
        pause
    }

    /// Returns true if the last panic happened less than five minutes ago. During that time, each
    /// further panic doubles the delay before the next retry, up to a limit.
    pub fn is_recent(&self) -> bool {
        self.last_panic.is_some_and(|(panicked_at, _)| panicked_at.elapsed() < LONGEST_DELAY * 5)
    }
}

/// Runs a controller, and restarts it with a back-off after each panic. The controller must be able
/// to rebuild its state from the API.
pub async fn keep_running<F: Future>(name: &str, mut start: impl FnMut() -> F) -> F::Output {
    let mut backoff = Backoff::default();
    loop {
        if let Ok(output) = guard(Work::Controller, || name.to_owned(), start()).await {
            return output;
        }
        sleep(backoff.failed()).await;
    }
}
