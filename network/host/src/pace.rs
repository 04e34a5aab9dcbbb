//! Back-off for repairs that another program keeps undoing.
//!
//! Missing objects are restored at once. If they are removed again within seconds,
//! another program removes them on purpose. Then the delays between repairs grow, and
//! one log message reports the conflict.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

/// Number of consecutive repairs without delay, because removals come in bursts.
const IMMEDIATE_REPAIRS: u32 = 4;

/// First delay; doubled for each further repair.
const FIRST_DELAY: Duration = Duration::from_millis(250);

/// Maximum delay, after which an isolated cluster works again.
const MAX_DELAY: Duration = Duration::from_secs(30);

/// A repair that lasts longer than this ends the back-off.
const BACK_OFF_RESET_TIME: Duration = Duration::from_secs(10);

/// Back-off state of one repaired object.
#[derive(Debug)]
pub struct Pace {
    description: &'static str,
    /// Number of recent repairs that did not last, and the time of the newest.
    consecutive_repairs: u32,
    last_repair: Option<Instant>,
}

impl Pace {
    /// Back-off for repairs of `description`, which the log message names.
    pub fn new(description: &'static str) -> Self {
        Self { description, consecutive_repairs: 0, last_repair: None }
    }

    /// Time at which an object that is missing at `now` may be restored.
    pub fn next(&self, now: Instant) -> Instant {
        self.last_repair.map_or(now, |last| now.max(last + self.current_delay()))
    }

    /// Records a repair at `now`.
    pub fn repaired(&mut self, now: Instant) {
        let last_repair_lasted = self
            .last_repair
            .is_none_or(|last| now - last > BACK_OFF_RESET_TIME + 2 * self.current_delay());
        self.consecutive_repairs =
            if last_repair_lasted { 1 } else { self.consecutive_repairs.saturating_add(1) };
        self.last_repair = Some(now);
        if self.consecutive_repairs == IMMEDIATE_REPAIRS + 3 {
            warn!(
                "another program keeps removing {}; it is put back less and less often, at last every {} s",
                self.description,
                MAX_DELAY.as_secs()
            );
        }
    }

    fn current_delay(&self) -> Duration {
        match self.consecutive_repairs.checked_sub(IMMEDIATE_REPAIRS) {
            None => Duration::ZERO,
            Some(doublings) => (FIRST_DELAY * 2_u32.pow(doublings.min(10))).min(MAX_DELAY),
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
