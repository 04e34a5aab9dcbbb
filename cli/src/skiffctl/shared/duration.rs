//! Parses the durations in flags. It accepts kubectl's forms, such as `90s`, `5m`, `1h30m` and
//! `1.5s`, and also days, such as `7d`. Also formats the ages of objects.

use std::time::Duration;

use anyhow::Context;
use jiff::Timestamp;
use skiff_api::table::human_duration;

/// The timeout that is used when the user asks to wait without a limit. As in kubectl, it is one
/// week.
pub(crate) const FOREVER: Duration = Duration::from_secs(7 * 24 * 3600);

/// Parses a duration. Zero may be written as `0`, without a unit.
pub(crate) fn parse(text: &str) -> anyhow::Result<Duration> {
    skiff_text::duration::parse(text)
        .with_context(|| format!("{text:?} is not a duration such as 30s, 5m or 1h30m"))
}

/// Parses a duration, and rounds it up to whole seconds.
pub(crate) fn parse_seconds(text: &str) -> anyhow::Result<u64> {
    let duration = parse(text)?;
    Ok(duration.as_secs().saturating_add(u64::from(duration.subsec_nanos() > 0)))
}

/// Parses the timeout of a command that waits. A negative timeout means one week. With a timeout of
/// 0, the command checks only once.
pub(crate) fn parse_timeout(text: &str) -> anyhow::Result<Duration> {
    if text.starts_with('-') { Ok(FOREVER) } else { parse(text) }
}

/// Formats the time that has passed since `time`, such as `5m`.
pub(crate) fn format_age(time: Option<Timestamp>) -> String {
    match time {
        Some(time) => human_duration(Timestamp::now().duration_since(time).as_secs()),
        None => "<unknown>".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        let cases = [
            ("30s", 30),
            ("5m", 300),
            ("1h30m", 5400),
            ("1500ms", 2),
            ("0s", 0),
            ("1.5s", 2),
            ("0", 0),
            ("7d", 604_800),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_seconds(text).unwrap(), expected, "{text}");
        }
        for text in ["", "5", "m", "-1s", "1w", "99999999999999999999999h"] {
            assert!(parse_seconds(text).is_err(), "{text}");
        }
        assert_eq!(parse_timeout("-1s").unwrap(), FOREVER);
    }
}
