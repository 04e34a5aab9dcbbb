//! Parses and formats durations in Go's notation, and parses timestamps and time zones.

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

/// Parses a duration such as `1h2m3.5s`, `-1ms` or `0` into nanoseconds. Returns `None` if the
/// duration is invalid or too long.
pub(crate) fn parse_duration(text: &str) -> Option<i64> {
    skiff_text::duration::go_nanos(text)?.try_into().ok()
}

/// Formats a number of nanoseconds as a duration in seconds, such as `3723.004s`.
pub(crate) fn format_duration(nanoseconds: i64) -> String {
    let seconds = nanoseconds / 1_000_000_000;
    let fraction = nanoseconds % 1_000_000_000;
    let sign = if nanoseconds < 0 { "-" } else { "" };
    let digits = format!("{:09}", fraction.unsigned_abs());
    let digits = digits.trim_end_matches('0');
    let point = if digits.is_empty() { "" } else { "." };
    format!("{sign}{}{point}{digits}s", seconds.unsigned_abs())
}

/// Parses an RFC 3339 timestamp, or a date such as `2006-01-02`. A date means midnight in UTC.
pub(crate) fn parse_timestamp(text: &str) -> Option<Timestamp> {
    if text.len() == "2006-01-02".len() {
        let date: Date = text.parse().ok()?;
        return Some(date.to_zoned(TimeZone::UTC).ok()?.timestamp());
    }
    // The parser of `jiff` accepts more than RFC 3339 timestamps, such as a space between the date
    // and the time. Reject these other notations first.
    if text.as_bytes().get(10) != Some(&b'T') || text.contains('[') {
        return None;
    }
    text.parse().ok()
}

/// Parses a time zone, which is either an offset such as `+01:00` or `02:30`, or a name such as
/// `Europe/Paris`.
pub(crate) fn parse_time_zone(name: &str) -> Option<TimeZone> {
    let Some((hours, minutes)) = name.split_once(':') else { return TimeZone::get(name).ok() };
    let negative = hours.starts_with('-');
    let hours: i32 = hours.trim_start_matches(['-', '+']).parse().ok()?;
    let minutes: i32 = minutes.parse().ok()?;
    let seconds = hours.checked_mul(3600)?.checked_add(minutes.checked_mul(60)?)?;
    let offset = jiff::tz::Offset::from_seconds(if negative { -seconds } else { seconds }).ok()?;
    Some(TimeZone::fixed(offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        let cases = [
            ("1h2m3s4ms", Some("3723.004s")),
            ("60s", Some("60s")),
            ("1.5h", Some("5400s")),
            ("-1ms", Some("-0.001s")),
            ("100ns", Some("0.0000001s")),
            (".5s", Some("0.5s")),
            ("0", Some("0s")),
            ("1", None),
            ("", None),
            ("-", None),
            ("1x", None),
            (".s", None),
            ("1d", None),
            ("300000000h", None),
            ("9223372036854775808ns", None),
            ("-9223372036854775808ns", Some("-9223372036.854775808s")),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_duration(text).map(format_duration).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn timestamps() {
        let cases = [
            ("2011-08-18T19:03:37.01+01:00", Some("2011-08-18T18:03:37.01Z")),
            ("2011-08-18", Some("2011-08-18T00:00:00Z")),
            ("2011-08-18 19:03:37Z", None),
            ("yesterday", None),
        ];
        for (text, expected) in cases {
            let parsed = parse_timestamp(text).map(|time| time.to_string());
            assert_eq!(parsed.as_deref(), expected, "{text}");
        }
    }
}
