//! Back-off for repairs of routes and rules that another process keeps removing.
//!
//! A missing route or rule is normally restored at once. If it is removed again within seconds,
//! another process is probably removing it on purpose. The delay between repairs then grows, and
//! a warning reports the conflict.

use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

/// Skiff restores its routes and nftables rules when another process removes them. This is how many
/// times in a row it does so without a delay. Several times are allowed, because removals often
/// come in bursts.
const IMMEDIATE_REPAIRS: u32 = 4;

/// If another process keeps removing a route or rule, Skiff waits before it restores it again. This
/// is the first delay, and each further delay is twice as long.
const FIRST_DELAY: Duration = Duration::from_millis(250);

/// The maximum delay before Skiff restores a route or rule that another program keeps removing.
/// When the removals stop, the cluster's network works again within this time.
const MAX_DELAY: Duration = Duration::from_secs(30);

/// The back-off is reset when a restored route or rule stays in place for long enough. The required
/// time is `BACK_OFF_RESET_TIME + 2 * current_delay`.
const BACK_OFF_RESET_TIME: Duration = Duration::from_secs(10);

/// The number of repairs in a row after which Skiff first warns about the other process.
const REPAIRS_BEFORE_WARNING: u32 = IMMEDIATE_REPAIRS + 3;

/// Events are deleted after an hour, so Skiff repeats the warning after this many further repairs.
/// At the maximum delay, these repairs take 30 minutes.
const REPAIRS_BETWEEN_WARNINGS: u32 = 60;

/// The back-off state for the repairs of one thing, such as a route or an nftables table.
#[derive(Debug)]
pub struct Pace {
    description: &'static str,
    /// How many times in a row the route or table had to be restored, each time soon after the
    /// previous time.
    consecutive_repairs: u32,
    last_repair: Option<Instant>,
}

impl Pace {
    /// Creates the back-off state. `description` says what is repaired, for the warning.
    pub fn new(description: &'static str) -> Self {
        Self { description, consecutive_repairs: 0, last_repair: None }
    }

    /// Returns the earliest time when the back-off allows the next repair of the removed route or
    /// table. The result is never before `now`.
    pub fn next(&self, now: Instant) -> Instant {
        self.last_repair.map_or(now, |last| now.max(last + self.current_delay()))
    }

    /// Records that the removed route or table was restored at `now`, and updates the back-off.
    pub fn repaired(&mut self, now: Instant) {
        let last_repair_lasted = self
            .last_repair
            .is_none_or(|last| now - last > BACK_OFF_RESET_TIME + 2 * self.current_delay());
        self.consecutive_repairs =
            if last_repair_lasted { 1 } else { self.consecutive_repairs.saturating_add(1) };
        self.last_repair = Some(now);
        if let Some(warning) = self.conflict_warning() {
            warn!("{warning}");
        }
    }

    /// Returns the warning that the last call of [`repaired`](Self::repaired) has logged, if any.
    /// The caller can then also report the warning as an Event.
    pub fn conflict_warning(&self) -> Option<String> {
        if self.consecutive_repairs % REPAIRS_BETWEEN_WARNINGS != REPAIRS_BEFORE_WARNING {
            return None;
        }
        Some(format!(
            "another program keeps removing {}; Skiff restores what is missing with a growing \
             delay of up to {} s. To find that program, run `sudo nft monitor` or \
             `ip monitor route` on this machine",
            self.description,
            MAX_DELAY.as_secs()
        ))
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

    #[test]
    fn a_lasting_conflict_is_reported_again() {
        let mut pace = Pace::new("a test's route");
        let mut now = Instant::now();
        let mut repairs_with_warning = Vec::new();
        for repair in 1..=130 {
            now = pace.next(now);
            pace.repaired(now);
            if pace.conflict_warning().is_some() {
                repairs_with_warning.push(repair);
            }
        }
        assert_eq!(repairs_with_warning, [7, 67, 127]);
    }
}
