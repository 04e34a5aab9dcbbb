//! Computes the times at which a cron schedule runs, using the local time of a time zone.
//!
//! Daylight saving time makes the clocks skip or repeat some local times. A schedule that runs in
//! every hour of the day keeps its regular interval. A schedule for particular hours runs once for
//! each of its local times. If the clocks skip that time, the run moves forward by the length of
//! the gap. If the time occurs twice, only the first occurrence counts.

use std::iter::successors;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, TimeZone};

use super::{Calendar, Schedule};

/// How many years ahead to search for the next run of a cron schedule. If the schedule has no run
/// in these years, it is assumed never to run. An example is a schedule for February 30.
const MAX_SEARCH_YEARS: i16 = 5;

/// The bit set of a schedule's hours when all 24 hours match.
const EVERY_HOUR: u64 = (1 << 24) - 1;

/// Computes the run times of a cron schedule that has been active since a given time.
#[derive(Debug, Clone, Copy)]
pub struct Times<'a> {
    /// The cron schedule whose run times are computed.
    pub schedule: &'a Schedule,
    /// The time zone in which the schedule's hours and dates are interpreted.
    pub zone: &'a TimeZone,
    /// The time at which the cron schedule became active. Only runs after this time are returned. A
    /// schedule such as `@every 1h` counts its intervals from this time.
    pub since: Timestamp,
}

impl<'a> Times<'a> {
    /// Returns the run times that are later than `after`, earliest first.
    pub fn after(self, after: Timestamp) -> Box<dyn Iterator<Item = Timestamp> + 'a> {
        let after = after.max(self.since);
        match self.schedule {
            Schedule::Every(period) => {
                let elapsed_periods = (after.as_second() - self.since.as_second()) / period;
                Box::new(
                    (elapsed_periods + 1..)
                        .map_while(move |nth| self.end_of_nth_period(nth, *period)),
                )
            }
            Schedule::Calendar(calendar) => {
                let first_date = after.to_zoned(self.zone.clone()).date();
                let last_year = first_date.year().saturating_add(MAX_SEARCH_YEARS);
                let dates = successors(Some(first_date), |date| date.tomorrow().ok());
                let dates = dates.take_while(move |date| date.year() <= last_year);
                let times = dates.flat_map(move |date| calendar.run_times_on(date, self.zone));
                Box::new(times.filter(move |time| *time > after))
            }
        }
    }

    /// Returns the most recent run time at or before `until`. Returns `None` if no run was due
    /// between `since` and `until`.
    pub fn last(self, until: Timestamp) -> Option<Timestamp> {
        if until <= self.since {
            return None;
        }
        match self.schedule {
            Schedule::Every(period) => {
                let elapsed_periods = (until.as_second() - self.since.as_second()) / period;
                self.end_of_nth_period(elapsed_periods, *period).filter(|_| elapsed_periods > 0)
            }
            Schedule::Calendar(calendar) => {
                let local_date = |time: Timestamp| time.to_zoned(self.zone.clone()).date();
                let first_date = local_date(self.since);
                successors(Some(local_date(until)), |date| date.yesterday().ok())
                    .take_while(|date| *date >= first_date)
                    .flat_map(|date| calendar.run_times_on(date, self.zone).into_iter().rev())
                    .find(|time| *time <= until)
                    .filter(|time| *time > self.since)
            }
        }
    }

    /// Returns the time that is `nth` times `period` seconds after `since`, or `None` if that time
    /// is out of range.
    fn end_of_nth_period(self, nth: i64, period: i64) -> Option<Timestamp> {
        let second = self.since.as_second().checked_add(nth.checked_mul(period)?)?;
        Timestamp::from_second(second).ok()
    }
}

impl Calendar {
    /// Returns the schedule's run times on the local date `date`, earliest first.
    fn run_times_on(&self, date: Date, zone: &TimeZone) -> Vec<Timestamp> {
        if !self.day_matches(date) {
            return Vec::new();
        }
        let mut times = Vec::new();
        for minute in self.matching_times_of_day() {
            let local_time = zone.to_ambiguous_timestamp(DateTime::from_parts(date, minute));
            match local_time.offset() {
                AmbiguousOffset::Gap { .. } if self.hours == EVERY_HOUR => {}
                AmbiguousOffset::Fold { .. } if self.hours == EVERY_HOUR => {
                    times.extend([local_time.earlier(), local_time.later()].into_iter().flatten());
                }
                _ => times.extend(local_time.compatible()),
            }
        }
        times.sort_unstable();
        times.dedup();
        times
    }

    fn day_matches(&self, date: Date) -> bool {
        let contains = |set: u64, value: i8| set & (1 << value) != 0;
        let day = contains(self.days, date.day());
        let weekday = contains(self.weekdays, date.weekday().to_sunday_zero_offset());
        // If both day fields are restricted, cron runs on the days that match either field.
        let matches_day_fields =
            if self.any_day || self.any_weekday { day && weekday } else { day || weekday };
        contains(self.months, date.month()) && matches_day_fields
    }

    fn matching_times_of_day(&self) -> impl Iterator<Item = Time> + '_ {
        let values_in = |set: u64, count: i8| (0..count).filter(move |bit| set & (1 << bit) != 0);
        values_in(self.hours, 24).flat_map(move |hour| {
            values_in(self.minutes, 60).map(move |minute| Time::constant(hour, minute, 0, 0))
        })
    }
}

#[cfg(test)]
mod tests {
    use jiff::Zoned;

    use super::*;
    use crate::validation::cron::time_zone;

    /// Returns the first `count` run times after `after`, formatted as local times with their UTC
    /// offset.
    fn formatted_run_times(schedule: &str, after: &str, count: usize) -> Vec<String> {
        let schedule = Schedule::parse(schedule).unwrap();
        let (time, zone) = after.trim_end_matches(']').split_once('[').unwrap();
        let after = time_zone(zone).unwrap().to_zoned(time.parse().unwrap()).unwrap();
        let zone = after.time_zone();
        let since = after.timestamp();
        let times = Times { schedule: &schedule, zone, since };
        let times: Vec<Timestamp> = times.after(since).take(count).collect();
        let format_time =
            |time: &Timestamp| time.to_zoned(zone.clone()).strftime("%d %H:%M%:z").to_string();
        times.iter().map(format_time).collect()
    }

    #[test]
    fn times_follow_the_schedule() {
        let after = "2026-01-31T10:07:30[UTC]";
        let cases = [
            ("*/5 * * * *", "2026-01-31T10:10:00Z"),
            ("7 10 * * *", "2026-02-01T10:07:00Z"),
            ("0 0 * * *", "2026-02-01T00:00:00Z"),
            ("0 12 31 * *", "2026-01-31T12:00:00Z"),
            ("0 9 31 * *", "2026-03-31T09:00:00Z"),
            ("0 0 29 2 *", "2028-02-29T00:00:00Z"),
            ("0 0 * * mon", "2026-02-02T00:00:00Z"),
            // If both the day of the month and the weekday are given, a date needs to match only
            // one of them.
            ("0 0 15 * 1", "2026-02-02T00:00:00Z"),
            ("30 8-10 * jan,Mar *", "2026-01-31T10:30:00Z"),
            ("1/20 * * * *", "2026-01-31T10:21:00Z"),
            ("@hourly", "2026-01-31T11:00:00Z"),
            ("@weekly", "2026-02-01T00:00:00Z"),
            ("@yearly", "2027-01-01T00:00:00Z"),
            ("@every 1h30m", "2026-01-31T11:37:30Z"),
        ];
        for (text, expected) in cases {
            let after: Zoned = after.parse().unwrap();
            let schedule = Schedule::parse(text).unwrap();
            let since = after.timestamp();
            let times = Times { schedule: &schedule, zone: after.time_zone(), since };
            let next = times.after(since).next().unwrap();
            assert_eq!(next.to_string(), expected, "{text}");
            // Until one second before the second run, `last` must return the first run.
            let second = times.after(next).next().unwrap();
            let before = Timestamp::from_second(second.as_second() - 1).unwrap();
            assert_eq!(times.last(before), Some(next), "{text}");
            assert_eq!(times.last(Timestamp::from_second(next.as_second() - 1).unwrap()), None);
        }
    }

    #[test]
    fn impossible_days_never_come() {
        assert!(formatted_run_times("0 0 30 2 *", "2026-01-31T10:07:30[UTC]", 1).is_empty());
    }

    #[test]
    fn clocks_that_change_neither_skip_nor_repeat_a_run() {
        let spring = "2026-03-29T00:40[Europe/Berlin]";
        let autumn = "2026-10-25T00:40[Europe/Berlin]";
        let cases = [
            // In spring, the clocks skip the hour from 02:00 to 03:00.
            (
                "daily at a skipped time",
                "30 2 * * *",
                spring,
                vec!["29 03:30+02:00", "30 02:30+02:00"],
            ),
            ("daily, twice", "30 2,3 * * *", spring, vec!["29 03:30+02:00", "30 02:30+02:00"]),
            (
                "hourly",
                "0 * * * *",
                spring,
                vec!["29 01:00+01:00", "29 03:00+02:00", "29 04:00+02:00"],
            ),
            // In autumn, the hour from 02:00 to 03:00 occurs twice.
            (
                "daily at a repeated time",
                "30 2 * * *",
                autumn,
                vec!["25 02:30+02:00", "26 02:30+01:00"],
            ),
            (
                "hourly",
                "0 * * * *",
                autumn,
                vec!["25 01:00+02:00", "25 02:00+02:00", "25 02:00+01:00", "25 03:00+01:00"],
            ),
            // On Lord Howe Island, daylight saving time moves the clocks by only half an hour.
            (
                "moved between others",
                "15,40 2 * * *",
                "2026-10-04T00:00[Australia/Lord_Howe]",
                vec!["04 02:40+11:00", "04 02:45+11:00", "05 02:15+11:00"],
            ),
        ];
        for (name, schedule, after, expected) in cases {
            assert_eq!(
                formatted_run_times(schedule, after, expected.len()),
                expected,
                "{name}: {schedule}"
            );
        }
    }

    #[test]
    fn last_agrees_with_iterating_forwards() {
        let zone = time_zone("Europe/Berlin").unwrap();
        let since = "2026-03-27T12:00:00Z".parse().unwrap();
        let until = "2026-03-30T01:10:00Z".parse().unwrap();
        for text in
            ["*/7 * * * *", "30 2 * * *", "0 4 * * 6", "0 0 1 1 *", "@every 7h", "@every 90h"]
        {
            let schedule = Schedule::parse(text).unwrap();
            let times = Times { schedule: &schedule, zone: &zone, since };
            let last = times.after(since).take_while(|time| *time <= until).last();
            assert_eq!(times.last(until), last, "{text}");
        }
    }
}
