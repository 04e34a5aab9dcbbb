//! The time at which a diagnosis is made.
//!
//! Some findings depend on the time. For example, a container that is not ready is normal at first,
//! and a problem after ten seconds. The checks read the time only through a [`Clock`], and the
//! clock remembers when the first of its answers will change. Until then, the same objects and the
//! same answers of the nodes give the same diagnosis, so the API server need not repeat it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use jiff::Timestamp;

/// The time of one diagnosis. Clones share their record of what was asked. The default clock does
/// not know the time.
#[derive(Debug, Clone, Default)]
pub struct Clock(Option<Arc<Reading>>);

#[derive(Debug)]
struct Reading {
    now: Timestamp,
    /// The first Unix second in which a question to the clock would get a different answer.
    expiry_second: AtomicI64,
}

impl Clock {
    /// Creates a clock that stands still at the time `now`.
    pub fn at(now: Timestamp) -> Self {
        Self(Some(Arc::new(Reading { now, expiry_second: AtomicI64::new(i64::MAX) })))
    }

    /// Returns whether a diagnosis that has used this clock could have another result at `time`.
    pub fn has_expired_at(&self, time: Timestamp) -> bool {
        let Some(reading) = &self.0 else { return false };
        time < reading.now || time.as_second() >= reading.expiry_second.load(Ordering::Relaxed)
    }

    /// Returns whether the passing of time alone can change a diagnosis that has used this clock.
    pub fn will_expire(&self) -> bool {
        self.has_expired_at(Timestamp::MAX)
    }

    /// Returns whether at least `seconds` have passed since `start`. Returns false if either time
    /// is unknown.
    pub(super) fn has_passed(&self, seconds: i64, start: Option<Timestamp>) -> bool {
        self.is_period_over(seconds, start) == Some(true)
    }

    /// Returns whether fewer than `seconds` have passed since `start`. Returns false if either time
    /// is unknown.
    pub(super) fn is_within(&self, seconds: i64, start: Option<Timestamp>) -> bool {
        self.is_period_over(seconds, start) == Some(false)
    }

    /// Returns the exact time. The clock cannot know what the caller does with it, so the diagnosis
    /// expires at once. Prefer [`Self::has_passed`] and [`Self::is_within`].
    pub(super) fn now(&self) -> Option<Timestamp> {
        let reading = self.0.as_ref()?;
        reading.expiry_second.store(i64::MIN, Ordering::Relaxed);
        Some(reading.now)
    }

    /// Returns the number of seconds since `start`, or `None` if either time is unknown. As with
    /// [`Self::now`], the diagnosis expires at once.
    pub(super) fn seconds_since(&self, start: Option<Timestamp>) -> Option<i64> {
        let start_second = start?.as_second();
        Some(self.now()?.as_second() - start_second)
    }

    fn is_period_over(&self, seconds: i64, start: Option<Timestamp>) -> Option<bool> {
        let reading = self.0.as_ref()?;
        let end_second = start?.as_second().saturating_add(seconds);
        let is_over = reading.now.as_second() >= end_second;
        if !is_over {
            reading.expiry_second.fetch_min(end_second, Ordering::Relaxed);
        }
        Some(is_over)
    }
}

#[cfg(test)]
impl Clock {
    pub(crate) fn at_second(second: i64) -> Self {
        Self::at(Timestamp::from_second(second).unwrap())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn a_clock_expires_when_its_first_answer_changes() {
        let clock = Clock::at_second(100);
        assert!(clock.has_passed(10, Some(time(90))));
        assert!(!clock.has_passed(10, None) && !clock.is_within(10, None));
        assert!(!clock.has_expired_at(time(1_000_000)));
        assert!(!clock.will_expire());

        assert!(clock.is_within(300, Some(time(90))));
        assert!(!clock.clone().has_passed(10, Some(time(95))));
        assert!(clock.will_expire());
        assert!(!clock.has_expired_at(time(104)));
        assert!(clock.has_expired_at(time(105)));
    }

    #[test]
    fn a_clock_expires_at_once_after_an_exact_reading_or_a_step_back() {
        let clock = Clock::at_second(100);
        assert!(clock.has_expired_at(time(99)));
        assert_eq!(clock.seconds_since(Some(time(90))), Some(10));
        assert!(clock.has_expired_at(time(100)));
    }
}
