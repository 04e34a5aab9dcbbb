//! Retries after a panic, which usually repeats until its object changes.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::guard::guard;
use crate::report::Work;

const FIRST_DELAY: Duration = Duration::from_millis(500);
const LONGEST_DELAY: Duration = Duration::from_secs(60);

/// Exponential back-off, which starts anew after a time without panics.
#[derive(Debug, Default)]
pub struct Backoff {
    /// The time of the last panic, and the pause after it.
    last_panic: Option<(Instant, Duration)>,
}

impl Backoff {
    /// Notes a panic, and returns the pause before the next attempt.
    pub fn failed(&mut self) -> Duration {
        let recent = self.last_panic.filter(|_| self.is_recent());
        let pause = recent.map_or(FIRST_DELAY, |(_, pause)| (pause * 2).min(LONGEST_DELAY));
        self.last_panic = Some((Instant::now(), pause));
        pause
    }

    /// Whether the last panic still lengthens the next pause.
    pub fn is_recent(&self) -> bool {
        self.last_panic.is_some_and(|(panicked_at, _)| panicked_at.elapsed() < LONGEST_DELAY * 5)
    }
}

/// Runs a controller that builds its state from the API, and starts it anew after a panic.
pub async fn keep_running<F: Future>(name: &str, mut start: impl FnMut() -> F) -> F::Output {
    let mut backoff = Backoff::default();
    loop {
        if let Ok(output) = guard(Work::Controller, || name.to_owned(), start()).await {
            return output;
        }
        sleep(backoff.failed()).await;
    }
}
