//! Durations as `kubectl` takes them: `90s`, `5m`, `1h30m`, `1.5s`; and days: `7d`.

use std::time::Duration;

use anyhow::Context;

/// Limit for waiting without one: a week, as in `kubectl`.
pub(crate) const FOREVER: Duration = Duration::from_secs(7 * 24 * 3600);

/// Parses a duration. A bare `0` is allowed.
pub(crate) fn parse(text: &str) -> anyhow::Result<Duration> {
    skiff_duration::parse(text)
        .with_context(|| format!("{text:?} is not a duration such as 30s, 5m or 1h30m"))
}

/// The same, rounded up to whole seconds.
pub(crate) fn parse_seconds(text: &str) -> anyhow::Result<u64> {
    let duration = parse(text)?;
    Ok(duration.as_secs().saturating_add(u64::from(duration.subsec_nanos() > 0)))
}

/// The time-out of a command that waits: 0 looks once, a negative one waits for a
/// week.
pub(crate) fn parse_timeout(text: &str) -> anyhow::Result<Duration> {
    if text.starts_with('-') { Ok(FOREVER) } else { parse(text) }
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
