//! Back-off for repairs that another program keeps undoing.
//!
//! Missing objects are restored at once. If they are removed again within seconds,
//! another program removes them on purpose. Then the delays between repairs grow, and
//! one log message reports the conflict.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

/// Number of consecutive repairs without delay, because removals come in bursts.
const AT_ONCE: u32 = 4;

/// First delay; doubled for each further repair.
const FIRST_PAUSE: Duration = Duration::from_millis(250);

/// Maximum delay, after which an isolated cluster works again.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// A repair that lasts longer than this ends the back-off.
const CALM: Duration = Duration::from_secs(10);

/// Back-off state of one repaired object.
#[derive(Debug)]
pub struct Pace {
    what: &'static str,
    /// Number of recent repairs that did not last, and the time of the newest.
    in_a_row: u32,
    last: Option<Instant>,
}

impl Pace {
    /// Back-off for repairs of `what`, which the log message names.
    pub fn new(what: &'static str) -> Self {
        Self { what, in_a_row: 0, last: None }
    }

    /// Time at which an object that is missing at `now` may be restored.
    pub fn next(&self, now: Instant) -> Instant {
        self.last.map_or(now, |last| now.max(last + self.pause()))
    }

    /// Records a repair at `now`.
    pub fn repaired(&mut self, now: Instant) {
        let lasted = self.last.is_none_or(|last| now - last > CALM + 2 * self.pause());
        self.in_a_row = if lasted { 1 } else { self.in_a_row.saturating_add(1) };
        self.last = Some(now);
        if self.in_a_row == AT_ONCE + 3 {
            warn!(
                "another program keeps removing {}; it is put back less and less often, at last every {} s",
                self.what,
                LONGEST_PAUSE.as_secs()
            );
        }
    }

    fn pause(&self) -> Duration {
        match self.in_a_row.checked_sub(AT_ONCE) {
            None => Duration::ZERO,
            Some(more) => (FIRST_PAUSE * 2_u32.pow(more.min(10))).min(LONGEST_PAUSE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_while_repairs_do_not_last() {
        let mut pace = Pace::new("a test's route");
        let start = Instant::now();
        let mut now = start;
        let mut pauses = Vec::new();
        for _ in 0..20 {
            let next = pace.next(now);
            pauses.push((next - now).as_millis());
            now = next;
            pace.repaired(now);
        }
        assert_eq!(pauses[..7], [0, 0, 0, 0, 250, 500, 1000]);
        assert_eq!(pauses[19], 30_000, "never longer");
        let calm = now + Duration::from_secs(120);
        assert_eq!(pace.next(calm), calm);
        pace.repaired(calm);
        assert_eq!(pace.next(calm), calm, "it lasted, so it starts over");
    }
}
