//! Longer time-outs for a slow machine, such as an emulated one: `TEST_SLOWDOWN=FACTOR`.

use std::time::Duration;

/// A time-out for this machine.
pub(crate) fn stretched(limit: Duration) -> Duration {
    let factor = std::env::var("TEST_SLOWDOWN").map_or(Ok(1), |factor| factor.parse());
    limit * factor.expect("TEST_SLOWDOWN is a whole number")
}

/// An argument of `kubectl`, stretched if it is a time-out such as `--timeout=60s`.
pub(crate) fn stretched_flag(word: &str) -> String {
    let timeout = word.split_once("-timeout=").and_then(|(flag, value)| {
        let limit = Duration::from_secs(value.strip_suffix('s')?.parse().ok()?);
        Some(format!("{flag}-timeout={}s", stretched(limit).as_secs()))
    });
    timeout.unwrap_or_else(|| word.to_owned())
}
