//! Adds and subtracts times without overflowing (saturating arithmetic).
//!
//! The operator `+` on a time panics on overflow. API objects may contain any number as a grace
//! period, deadline or period. So the functions here return the latest or earliest possible time
//! instead of panicking. Wherever numbers come from objects or requests, the lint
//! `clippy::arithmetic_side_effects` rejects the plain operators.

use std::ops::Add;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

/// A wait of thirty years, which means "never". It is needed because the monotonic clock has no
/// maximum value.
const LONGEST_WAIT: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);

/// Adds `wait` to the timestamp `at`. On overflow, returns the latest or earliest possible time.
pub fn later(at: Timestamp, wait: impl TryInto<SignedDuration>) -> Timestamp {
    let wait = wait.try_into().unwrap_or(SignedDuration::MAX);
    let limit = if wait.is_negative() { Timestamp::MIN } else { Timestamp::MAX };
    at.checked_add(wait).unwrap_or(limit)
}

/// Subtracts `time` from the timestamp `at`. On overflow, returns the earliest or latest possible
/// time.
pub fn earlier(at: Timestamp, time: impl TryInto<SignedDuration>) -> Timestamp {
    let time = time.try_into().unwrap_or(SignedDuration::MAX);
    let limit = if time.is_negative() { Timestamp::MAX } else { Timestamp::MIN };
    at.checked_sub(time).unwrap_or(limit)
}

/// Adds `wait` to an instant of the monotonic clock. The wait is limited to thirty years, so that
/// the sum cannot overflow.
pub fn after<Instant: Add<Duration, Output = Instant>>(from: Instant, wait: Duration) -> Instant {
    from + wait.min(LONGEST_WAIT)
}

/// Converts `wait` to a signed duration. If it is too long, returns the longest signed duration.
pub fn signed(wait: Duration) -> SignedDuration {
    SignedDuration::try_from(wait).unwrap_or(SignedDuration::MAX)
}

/// Returns the time that is left until `due`, or zero if `due` is in the past.
pub fn left(due: Timestamp, now: Timestamp) -> Duration {
    Duration::try_from(due.duration_since(now)).unwrap_or_default()
}

/// Returns the time that has passed since `since`, or zero if `since` is in the future.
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
