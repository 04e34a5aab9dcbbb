//! Parses durations such as `1h30m` or `1.5s`.
//!
//! The grammar is the same as in Go's `time.ParseDuration`. A duration starts with an optional
//! sign. After the sign comes either `0`, or a sequence of decimal numbers that each have a unit.
//! Kubernetes' fields follow this grammar exactly ([`go_nanos`]). Skiff's own flags and settings
//! also accept the unit `d` for days ([`parse`]).

use std::time::Duration;

/// The number of nanoseconds in a second.
pub const SECOND: i128 = 1_000_000_000;

/// Parses a duration in Go's syntax into nanoseconds, or returns `None` if the syntax is invalid. A
/// very large result saturates, whereas Go rejects a duration that does not fit into an `i64`.
pub fn go_nanos(text: &str) -> Option<i128> {
    parse_nanos(text, nanos_per_go_unit)
}

/// Parses a duration, or returns `None` if it is invalid or negative. Besides Go's units, the text
/// may use the unit `d` for 24 hours, as in `7d` or `1d12h`.
pub fn parse(text: &str) -> Option<Duration> {
    let unit =
        |name: &str| if name == "d" { Some(86_400 * SECOND) } else { nanos_per_go_unit(name) };
    let nanos = parse_nanos(text, unit).filter(|nanos| *nanos >= 0)?;
    Some(Duration::new(u64::try_from(nanos / SECOND).ok()?, (nanos % SECOND) as u32))
}

/// Like [`parse`], but also accepts units as words (`5 min`) and the ISO 8601 format (`PT5M`).
pub fn parse_lenient(text: &str) -> Option<Duration> {
    parse(text).or_else(|| text.parse::<jiff::SignedDuration>().ok()?.try_into().ok())
}

fn nanos_per_go_unit(name: &str) -> Option<i128> {
    Some(match name {
        "ns" => 1,
        // Microseconds may be written with `u`, with the micro sign or with the Greek letter mu.
        "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
        "ms" => 1_000_000,
        "s" => SECOND,
        "m" => 60 * SECOND,
        "h" => 3600 * SECOND,
        _ => return None,
    })
}

fn parse_nanos(text: &str, nanos_per_unit: fn(&str) -> Option<i128>) -> Option<i128> {
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(0);
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut total: i128 = 0;
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (name, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        total = total.saturating_add(multiply_by_decimal(number, nanos_per_unit(name)?)?);
        if after.is_empty() {
            return Some(if text.starts_with('-') { -total } else { total });
        }
        rest = after;
    }
}

/// Multiplies `unit` by a number such as `5`, `5.`, `.5` or `5.5`, and rounds as Go does.
fn multiply_by_decimal(number: &str, unit: i128) -> Option<i128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
        return None;
    }
    let append_digit =
        |sum: i128, digit: u8| sum.saturating_mul(10).saturating_add((digit - b'0').into());
    // Use the digits of the fraction only while they fit into 63 bits, and ignore further digits.
    let mut numerator = 0;
    let mut denominator = 1.0;
    for digit in fraction.bytes() {
        if append_digit(numerator, digit) > 1 << 63 {
            break;
        }
        numerator = append_digit(numerator, digit);
        denominator *= 10.0;
    }
    let fraction_nanos = (numerator as f64 * (unit as f64 / denominator)) as i128;
    Some(whole.bytes().fold(0, append_digit).saturating_mul(unit).saturating_add(fraction_nanos))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are the results of Go's `time.ParseDuration`.
    #[test]
    fn the_grammar_is_that_of_go() {
        let cases = [
            ("0", 0),
            ("-0", 0),
            ("+5s", 5 * SECOND),
            ("5.s", 5 * SECOND),
            (".5s", SECOND / 2),
            ("1.004s", 1_004_000_000),
            ("1us1\u{b5}s1\u{3bc}s", 3000),
            ("10.5s4m", 250_500_000_000),
            ("-2m3.4s", -123_400_000_000),
            ("1h2m3s4ms5us6ns", 3_723_004_005_006),
            ("0.3333333333333333333h", 1200 * SECOND),
            ("0.100000000000000000000h", 360 * SECOND),
            ("0.830103483285477580700h", 2_988_372_539_827),
            ("9007199254740993ns", (1 << 53) + 1),
            ("9223372036854775.807us", i64::MAX.into()),
            ("-2562047h47m16.854775808s", i64::MIN.into()),
        ];
        for (text, expected) in cases {
            assert_eq!(go_nanos(text), Some(expected), "{text}");
        }
        for text in "|3|00|-|s|.|.s|+.s|--1s|1s-1s|1s2|1.2.3s|1e3s|1d|1S|1 s| 1s|1hm".split('|') {
            assert_eq!(go_nanos(text), None, "{text}");
        }
        assert_eq!(go_nanos(&format!("{}h1s", "9".repeat(50))), Some(i128::MAX));
    }

    #[test]
    fn settings_have_days_and_are_not_negative() {
        let cases = [
            ("7d", Some(604_800)),
            ("1.5d1h30m", Some(135_000)),
            ("18446744073709551615s", Some(u64::MAX)),
            ("18446744073709551616s", None),
            ("-1ns", None),
            ("-5 min", None),
        ];
        for (text, seconds) in cases {
            assert_eq!(parse(text), seconds.map(Duration::from_secs), "{text}");
            assert_eq!(parse_lenient(text), parse(text), "{text}");
        }
        for text in ["5 min", "PT5M"] {
            assert_eq!((parse(text), parse_lenient(text)), (None, Some(Duration::from_secs(300))));
        }
    }
}
