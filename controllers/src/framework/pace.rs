//! Rate limit for the passes of one key.
//!
//! A successful pass needs no pause, so two clients that undo each other's writes
//! would keep each other busy for ever. A key may run a burst of passes, which
//! covers every ordinary change, and then 20 a second. A key that stays at the
//! limit for 10 seconds is logged.

use std::time::Duration;

use tokio::time::Instant;

/// Passes in a row without any pause.
const BURST: u32 = 100;
/// Time after which one more pass is allowed.
const INTERVAL: Duration = Duration::from_millis(50);
/// Time at the limit after which a warning is logged.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The passes that a key has used.
#[derive(Debug)]
pub(crate) struct Pace {
    /// Time at which the full burst is available again.
    earned: Instant,
    /// Time since which the key has been at the limit, and whether that was logged.
    held: Option<(Instant, bool)>,
}

impl Pace {
    /// No pass has run.
    pub(crate) fn new(now: Instant) -> Self {
        Self { earned: now, held: None }
    }

    /// Counts a pass that begins.
    pub(crate) fn begin(&mut self, now: Instant) {
        if self.earned <= now {
            self.held = None;
        }
        self.earned = skiff_clock::after(self.earned.max(now), INTERVAL);
        if self.ready_at() > now {
            self.held.get_or_insert((now, false));
        }
    }

    /// When the next pass may begin.
    pub(crate) fn ready_at(&self) -> Instant {
        self.earned.checked_sub(INTERVAL.saturating_mul(BURST - 1)).unwrap_or(self.earned)
    }

    /// Whether the full burst is available, so that this can be forgotten.
    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        self.earned <= now
    }

    /// Whether to log that passes repeat without end: once until the key rests.
    pub(crate) fn should_warn(&mut self, now: Instant) -> bool {
        match &mut self.held {
            Some((since, logged)) if !*logged && now.duration_since(*since) >= WARN_AFTER => {
                *logged = true;
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_free_and_then_passes_are_spaced() {
        let start = Instant::now();
        let mut pace = Pace::new(start);
        let mut now = start;
        let mut logged = 0;
        for _ in 0..BURST {
            assert!(pace.ready_at() <= now);
            pace.begin(now);
        }
        for _ in 0..1000 {
            assert_eq!(pace.ready_at(), now + INTERVAL);
            now = pace.ready_at();
            pace.begin(now);
            logged += u32::from(pace.should_warn(now));
        }
        assert_eq!(logged, 1, "one warning, however long it lasts");
        assert!(!pace.is_fresh(now));
        now += INTERVAL * BURST;
        assert!(pace.is_fresh(now));
        pace.begin(now);
        assert!(pace.ready_at() <= now, "a quiet time gives the burst back");
    }
}
