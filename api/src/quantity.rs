//! Parses, prints and adds Kubernetes quantities, which are numbers with a suffix, such as `500m`,
//! `1.5Gi` or `1e3`.
//!
//! A value is stored as a whole number of billionths, so that sums and comparisons are exact. A
//! billionth is also the smallest unit in Kubernetes. A value with more decimal places is rounded
//! away from zero. An absolute value above 2^63-1 is reduced to 2^63-1.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Add, AddAssign, Neg, Sub, SubAssign};
use std::str::FromStr;

/// A Kubernetes quantity, such as `500m` or `1Gi`. It remembers which kind of suffix it was written
/// with, so that it is printed in the same style.
#[derive(Debug, Clone, Copy)]
pub struct Quantity {
    nanos: i128,
    format: Format,
}

/// The kind of suffix that a quantity is written with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// A suffix for a power of ten: `n`, `u`, `m`, `k`, `M`, `G`, `T`, `P` or `E`, or no suffix.
    DecimalSi,
    /// A suffix for a power of 1024: `Ki`, `Mi`, `Gi`, `Ti`, `Pi` or `Ei`.
    BinarySi,
    /// A decimal exponent, such as `e3` or `E-2`.
    DecimalExponent,
}

/// Errors from parsing a quantity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The text is not a number with an optional suffix.
    #[error(
        "quantities must match the regular expression \
         '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
    )]
    Format,
    /// The number has an unknown suffix.
    #[error("unable to parse quantity's suffix")]
    Suffix,
}

const NANOS_PER_UNIT: i128 = 1_000_000_000;
const MAX_NANOS: i128 = (i64::MAX as i128) * NANOS_PER_UNIT;

/// The decimal suffixes, each with the power of ten that it stands for.
const DECIMAL_SUFFIXES: [(&str, i32); 10] = [
    ("n", -9),
    ("u", -6),
    ("m", -3),
    ("", 0),
    ("k", 3),
    ("M", 6),
    ("G", 9),
    ("T", 12),
    ("P", 15),
    ("E", 18),
];

/// The binary suffixes, each with the power of two that it stands for.
const BINARY_SUFFIXES: [(&str, u32); 6] =
    [("Ki", 10), ("Mi", 20), ("Gi", 30), ("Ti", 40), ("Pi", 50), ("Ei", 60)];

impl Quantity {
    /// The quantity zero.
    pub const ZERO: Quantity = Quantity { nanos: 0, format: Format::DecimalSi };

    /// Creates a quantity from a whole number. The quantity is printed with decimal suffixes.
    pub fn from_units(units: i64) -> Quantity {
        Quantity { nanos: i128::from(units) * NANOS_PER_UNIT, format: Format::DecimalSi }
    }

    /// Creates a quantity from a number of thousandths, such as CPU millicores.
    pub fn from_millis(millis: i64) -> Quantity {
        Quantity { nanos: i128::from(millis) * (NANOS_PER_UNIT / 1000), format: Format::DecimalSi }
    }

    /// Creates a quantity from a number of bytes. The quantity is printed with binary suffixes.
    pub fn from_bytes(bytes: i64) -> Quantity {
        Quantity { nanos: i128::from(bytes) * NANOS_PER_UNIT, format: Format::BinarySi }
    }

    /// Returns the quantity in whole units, such as CPU cores or bytes. A fraction is rounded away
    /// from zero, so `1500m` becomes 2.
    pub fn units(self) -> i64 {
        clamp_to_i64(divide_away_from_zero(self.nanos, NANOS_PER_UNIT))
    }

    /// The value in bytes. This is the same as [`Quantity::units`], but the name is clearer for
    /// amounts of memory.
    pub fn bytes(self) -> i64 {
        self.units()
    }

    /// The value in thousandths, rounded away from zero.
    pub fn millis(self) -> i64 {
        clamp_to_i64(divide_away_from_zero(self.nanos, NANOS_PER_UNIT / 1000))
    }

    /// The value as a floating-point number, for ratios.
    pub fn as_f64(self) -> f64 {
        self.nanos as f64 / NANOS_PER_UNIT as f64
    }

    /// The kind of suffix that the quantity is written with.
    pub fn format(self) -> Format {
        self.format
    }

    /// Whether the value is zero.
    pub fn is_zero(self) -> bool {
        self.nanos == 0
    }

    /// Whether the value is below zero.
    pub fn is_negative(self) -> bool {
        self.nanos < 0
    }
}

impl FromStr for Quantity {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (negative, unsigned) = match text.as_bytes().first() {
            Some(b'-') => (true, &text[1..]),
            Some(b'+') => (false, &text[1..]),
            _ => (false, text),
        };
        let number_end =
            unsigned.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(unsigned.len());
        let (number, suffix) = unsigned.split_at(number_end);
        let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
        if fraction.contains('.') || integer.len() + fraction.len() == 0 {
            return Err(ParseError::Format);
        }
        let (power, format) = parse_suffix(suffix)?;
        let magnitude = decimal_to_nanos(integer, fraction, power);
        Ok(Quantity { nanos: if negative { -magnitude } else { magnitude }, format })
    }
}

enum SuffixMultiplier {
    Ten(i32),
    Two(u32),
}

fn parse_suffix(suffix: &str) -> Result<(SuffixMultiplier, Format), ParseError> {
    if let Some((_, power)) = DECIMAL_SUFFIXES.iter().find(|(name, _)| *name == suffix) {
        return Ok((SuffixMultiplier::Ten(*power), Format::DecimalSi));
    }
    if let Some((_, power)) = BINARY_SUFFIXES.iter().find(|(name, _)| *name == suffix) {
        return Ok((SuffixMultiplier::Two(*power), Format::BinarySi));
    }
    if let Some(exponent) = suffix.strip_prefix(['e', 'E']) {
        // Exponents beyond 1000 or -1000 are far outside the range of a quantity, so clamping them
        // does not change the result.
        let exponent: i64 = exponent.parse().map_err(|_| ParseError::Suffix)?;
        return Ok((
            SuffixMultiplier::Ten(exponent.clamp(-1000, 1000) as i32),
            Format::DecimalExponent,
        ));
    }
    let after_letters =
        suffix.trim_start_matches(|c| "eEinumkKMGTP".contains(c)).trim_start_matches(['+', '-']);
    let looks_like_suffix = after_letters.bytes().all(|b| b.is_ascii_digit());
    Err(if looks_like_suffix { ParseError::Suffix } else { ParseError::Format })
}

/// Multiplies the decimal number `integer.fraction` by `power`, and returns the result in
/// billionths. The result is rounded up, and is at most `MAX_NANOS`.
fn decimal_to_nanos(integer: &str, fraction: &str, power: SuffixMultiplier) -> i128 {
    // Read at most 28 significant digits into `mantissa`. A quantity is stored as a whole number of
    // billionths, and even the largest quantity has only 28 digits in that form. Further digits
    // only decide whether to round up. This keeps the parsing time linear in the length of the
    // text.
    const MANTISSA_LIMIT: i128 = 10_i128.pow(28);
    let mut mantissa = 0_i128;
    let mut exponent = 9_i32;
    let mut round_up = false;
    for (index, digit) in integer.bytes().chain(fraction.bytes()).enumerate() {
        let in_fraction = index >= integer.len();
        if mantissa < MANTISSA_LIMIT / 10 {
            mantissa = mantissa * 10 + i128::from(digit - b'0');
            exponent -= i32::from(in_fraction);
        } else {
            round_up |= digit != b'0';
            exponent = exponent.saturating_add(i32::from(!in_fraction));
        }
    }
    if mantissa == 0 {
        return 0;
    }
    match power {
        SuffixMultiplier::Ten(ten) => exponent = exponent.saturating_add(ten),
        SuffixMultiplier::Two(two) => match mantissa.checked_mul(1_i128 << two) {
            Some(product) => mantissa = product,
            None => {
                // Multiplying the parsed digits (`mantissa`) by the factor of a suffix such as `Gi`
                // would overflow. So first drop the digits after the decimal point, which are a
                // tiny fraction of the value.
                let shift = 10_i128.pow(u32::try_from((-exponent).clamp(0, 28)).unwrap_or(0));
                exponent += (-exponent).clamp(0, 28);
                round_up |= mantissa % shift != 0;
                match (mantissa / shift).checked_mul(1_i128 << two) {
                    Some(product) => mantissa = product,
                    None => return MAX_NANOS,
                }
            }
        },
    }
    let scale = 10_i128.checked_pow(exponent.unsigned_abs());
    let value = match (exponent >= 0, scale) {
        (true, Some(scale)) => mantissa.checked_mul(scale),
        (true, None) => None,
        (false, Some(scale)) => {
            round_up |= mantissa % scale != 0;
            Some(mantissa / scale)
        }
        (false, None) => {
            round_up = true;
            Some(0)
        }
    };
    value.map_or(MAX_NANOS, |value| (value + i128::from(round_up)).min(MAX_NANOS))
}

impl fmt::Display for Quantity {
    /// Writes the quantity in canonical form: a whole number with the largest suffix that needs no
    /// fraction. Only a negative number has a sign.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nanos == 0 {
            return f.write_str("0");
        }
        // As in Kubernetes, a binary suffix is used only if no precision is lost. So 0.1Gi is
        // written as 107374182400m.
        let fits_binary_suffix =
            self.nanos.abs() >= 1024 * NANOS_PER_UNIT && self.nanos % NANOS_PER_UNIT == 0;
        match self.format {
            Format::BinarySi if fits_binary_suffix => {
                let mut value = self.nanos / NANOS_PER_UNIT;
                let mut suffix = "";
                for (name, _) in BINARY_SUFFIXES {
                    if value % 1024 != 0 {
                        break;
                    }
                    value /= 1024;
                    suffix = name;
                }
                write!(f, "{value}{suffix}")
            }
            Format::BinarySi | Format::DecimalSi => {
                let (value, exponent) = split_into_number_and_exponent(self.nanos, 18);
                let suffix = DECIMAL_SUFFIXES
                    .iter()
                    .find(|(_, power)| *power == exponent)
                    .map_or("", |(name, _)| name);
                write!(f, "{value}{suffix}")
            }
            Format::DecimalExponent => match split_into_number_and_exponent(self.nanos, i32::MAX) {
                (value, 0) => write!(f, "{value}"),
                (value, exponent) => write!(f, "{value}e{exponent}"),
            },
        }
    }
}

/// Rewrites a quantity for printing, as `number * 10^exponent`. `nanos` is the quantity's value
/// multiplied by 10^9. The exponent is the highest multiple of 3, up to `limit`, that keeps the
/// number whole. For example, the value 1.5 becomes `(1500, -3)`.
fn split_into_number_and_exponent(nanos: i128, limit: i32) -> (i128, i32) {
    let mut value = nanos;
    let mut exponent = -9;
    while value % 1000 == 0 && exponent < limit {
        value /= 1000;
        exponent += 3;
    }
    (value, exponent)
}

/// Divides and rounds away from zero.
fn divide_away_from_zero(value: i128, by: i128) -> i128 {
    value / by + if value % by == 0 { 0 } else { value.signum() }
}

fn clamp_to_i64(value: i128) -> i64 {
    i64::try_from(value).unwrap_or(if value < 0 { i64::MIN } else { i64::MAX })
}

// Quantities are compared only by value, so `1Ki` equals `1024`.
impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl Default for Quantity {
    fn default() -> Self {
        Self::ZERO
    }
}

impl Add for Quantity {
    type Output = Quantity;

    /// Adds two quantities. The sum has the suffix format of the left operand, unless that operand
    /// is zero.
    fn add(self, other: Quantity) -> Quantity {
        let format = if self.nanos == 0 { other.format } else { self.format };
        Quantity { nanos: (self.nanos + other.nanos).clamp(-MAX_NANOS, MAX_NANOS), format }
    }
}

impl AddAssign for Quantity {
    fn add_assign(&mut self, other: Quantity) {
        *self = *self + other;
    }
}

impl Neg for Quantity {
    type Output = Quantity;

    fn neg(self) -> Quantity {
        Quantity { nanos: -self.nanos, format: self.format }
    }
}

impl Sub for Quantity {
    type Output = Quantity;

    fn sub(self, other: Quantity) -> Quantity {
        self + -other
    }
}

impl SubAssign for Quantity {
    fn sub_assign(&mut self, other: Quantity) {
        *self = *self - other;
    }
}

impl std::iter::Sum for Quantity {
    fn sum<I: Iterator<Item = Quantity>>(iter: I) -> Quantity {
        iter.fold(Quantity::ZERO, Add::add)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn quantity(text: &str) -> Quantity {
        text.parse().unwrap_or_else(|err| panic!("{text}: {err}"))
    }

    #[test]
    fn canonical_forms() {
        let cases = [
            ("0", "0"),
            ("-0", "0"),
            ("0Mi", "0"),
            ("1000m", "1"),
            ("1500m", "1500m"),
            ("1.5", "1500m"),
            (".5", "500m"),
            ("5.", "5"),
            ("+3", "3"),
            ("-1.5", "-1500m"),
            ("1000", "1k"),
            ("1234567", "1234567"),
            ("1.5Gi", "1536Mi"),
            ("1024Ki", "1Mi"),
            ("1023Ki", "1023Ki"),
            ("512", "512"),
            ("0.5Ki", "512"),
            ("0.1Ki", "102400m"),
            ("0.1Gi", "107374182400m"),
            ("1e3", "1e3"),
            ("1E3", "1e3"),
            ("10e-3", "10e-3"),
            ("100e2", "10e3"),
            ("1E", "1E"),
            ("0.0000000001", "1n"),
            ("-0.0000000001", "-1n"),
            ("1.0000000001", "1000000001n"),
            ("99999999999999999999", "9223372036854775807"),
            ("-99999999999999999999", "-9223372036854775807"),
            ("100Ei", "9223372036854775807"),
            ("1e1000000", "9223372036854775807"),
            ("1e-1000000", "1e-9"),
            ("000000000000000000000000000000000000000001", "1"),
            ("1.00000000000000000000000000000000000000Gi", "1Gi"),
            ("200u", "200u"),
        ];
        for (text, canonical) in cases {
            assert_eq!(quantity(text).to_string(), canonical, "{text}");
        }
    }

    #[test]
    fn refusals() {
        let cases = [
            ("", ParseError::Format),
            ("-", ParseError::Format),
            (".", ParseError::Format),
            ("1.2.3", ParseError::Format),
            ("abc", ParseError::Format),
            ("1 Gi", ParseError::Format),
            ("1x", ParseError::Format),
            ("١", ParseError::Format),
            ("1mi", ParseError::Suffix),
            ("1KiB", ParseError::Format),
            ("1K", ParseError::Suffix),
            ("1e", ParseError::Suffix),
            ("1mm", ParseError::Suffix),
        ];
        for (text, err) in cases {
            assert_eq!(text.parse::<Quantity>(), Err(err), "{text}");
        }
    }

    #[test]
    fn accessors_round_up() {
        assert_eq!(quantity("1500m").units(), 2);
        assert_eq!(quantity("-1500m").units(), -2);
        assert_eq!(quantity("1u").millis(), 1);
        assert_eq!(quantity("2").millis(), 2000);
        assert_eq!(quantity("64Mi").bytes(), 64 << 20);
        assert_eq!(quantity("9E").millis(), i64::MAX);
    }

    #[test]
    fn arithmetic_keeps_suffixes() {
        assert_eq!((quantity("1Gi") + quantity("1Gi")).to_string(), "2Gi");
        assert_eq!((Quantity::ZERO + quantity("1Gi")).to_string(), "1Gi");
        assert_eq!((quantity("1") - quantity("100m")).to_string(), "900m");
        assert_eq!(quantity("1Ki"), quantity("1024"));
        assert!(quantity("1Mi") > quantity("1M"));
    }

    proptest! {
        #[test]
        fn canonical_form_is_a_fixed_point(
            mantissa in -1_000_000_000_000_i64..1_000_000_000_000,
            fraction in "(\\.[0-9]{0,12})?",
            suffix in "(|n|u|m|k|M|G|T|P|E|Ki|Mi|Gi|Ti|Pi|Ei|e[0-9]|e-[0-9])",
        ) {
            let first = quantity(&format!("{mantissa}{fraction}{suffix}"));
            let second = quantity(&first.to_string());
            prop_assert_eq!(first.to_string(), second.to_string());
            prop_assert_eq!(second.nanos, first.nanos);
        }

        #[test]
        fn reading_never_panics(text in "[-+]?[0-9.eEinumkKMGTPi]{0,60}") {
            let _ = text.parse::<Quantity>();
        }

        #[test]
        fn sums_agree_with_integers(a in -1_000_000_i64..1_000_000, b in -1_000_000_i64..1_000_000) {
            let sum = Quantity::from_millis(a) + Quantity::from_millis(b);
            prop_assert_eq!(sum.millis(), a + b);
            prop_assert_eq!(Quantity::from_millis(a).cmp(&Quantity::from_millis(b)), a.cmp(&b));
        }
    }
}
