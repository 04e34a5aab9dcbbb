//! Saturating arithmetic on times.
//!
//! `+` on a time panics on overflow, and objects may hold any number as a grace period,
//! deadline or period. These functions return the last possible time instead. The lint
//! `clippy::arithmetic_side_effects` rejects the bare operators wherever numbers come from
//! objects or requests.

use std::ops::Add;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

/// Stands for "never" on the monotonic clock, which has no maximum value.
const LONGEST_WAIT: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);

/// `at` plus `wait`, saturating.
pub fn later(at: Timestamp, wait: impl TryInto<SignedDuration>) -> Timestamp {
    let wait = wait.try_into().unwrap_or(SignedDuration::MAX);
    let limit = if wait.is_negative() { Timestamp::MIN } else { Timestamp::MAX };
    at.checked_add(wait).unwrap_or(limit)
}

/// `at` minus `time`, saturating.
pub fn earlier(at: Timestamp, time: impl TryInto<SignedDuration>) -> Timestamp {
    let time = time.try_into().unwrap_or(SignedDuration::MAX);
    let limit = if time.is_negative() { Timestamp::MAX } else { Timestamp::MIN };
    at.checked_sub(time).unwrap_or(limit)
}

/// `from` plus `wait` on the monotonic clock, at most thirty years ahead.
pub fn after<Instant: Add<Duration, Output = Instant>>(from: Instant, wait: Duration) -> Instant {
    from + wait.min(LONGEST_WAIT)
}

/// Converts to a signed duration, saturating.
pub fn signed(wait: Duration) -> SignedDuration {
    SignedDuration::try_from(wait).unwrap_or(SignedDuration::MAX)
}

/// Time left until `due`; zero when it is past.
pub fn left(due: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(due.duration_since(now)).unwrap_or_default()
}

/// Time since `since`; zero when it is in the future.
pub fn elapsed(since: Timestamp, now: Timestamp) -> Duration {
    left(now, since)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_saturate() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let seconds = SignedDuration::from_secs;
        assert_eq!(later(at(100), seconds(30)), at(130));
        assert_eq!(later(at(100), seconds(-30)), at(70));
        assert_eq!(later(at(100), signed(Duration::MAX)), Timestamp::MAX);
        assert_eq!(later(at(100), Duration::MAX), Timestamp::MAX);
        assert_eq!(later(at(100), SignedDuration::MIN), Timestamp::MIN);
        assert_eq!(earlier(at(100), seconds(30)), at(70));
        assert_eq!(earlier(at(100), SignedDuration::MAX), Timestamp::MIN);
        let now = std::time::Instant::now();
        assert_eq!(after(now, Duration::from_secs(30)), now + Duration::from_secs(30));
        assert_eq!(after(now, Duration::MAX), now + LONGEST_WAIT);
        assert_eq!(left(at(130), at(100)), Duration::from_secs(30));
        assert_eq!(left(at(100), at(130)), Duration::ZERO);
    }
}
