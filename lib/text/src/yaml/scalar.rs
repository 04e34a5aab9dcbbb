//! Determines the type of a YAML scalar by the rules of go-yaml.
//!
//! These are the rules of YAML 1.1, with two differences. Dates and numbers in base 60 (`12:30`)
//! remain strings, and `0o17` and `1e3` are numbers.

use serde_json::Number;

use crate::yaml::Error;

/// The prefix that `!!` stands for in a YAML tag such as `!!int`.
pub(crate) const STANDARD_TAG_PREFIX: &str = "tag:yaml.org,2002:";

/// The type and value of a YAML scalar.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Scalar {
    /// The null value, which is written as `null`, `~` or nothing.
    Null,
    /// A boolean, which is written as `true`, `yes`, `on` or `y`, or as `false`, `no`, `off` or
    /// `n`.
    Bool(bool),
    /// An integer within the range of `i64` or `u64`.
    Int(i128),
    /// A floating-point number, including `.inf` and `.nan`. An integer that is too large for `i64`
    /// or `u64` is also stored here.
    Float(f64),
    /// A string. Its value is the scalar's text.
    Text,
}

impl Scalar {
    /// Interprets an unquoted YAML value as null, a boolean, a number or a string. For example,
    /// `yes` is a boolean. The value must not have a type tag such as `!!int`.
    pub fn of(text: &str) -> Self {
        match text {
            "" | "~" | "null" | "Null" | "NULL" => Self::Null,
            "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" => Self::Bool(true),
            "on" | "On" | "ON" | "y" | "Y" => Self::Bool(true),
            "false" | "False" | "FALSE" | "no" | "No" | "NO" => Self::Bool(false),
            "off" | "Off" | "OFF" | "n" | "N" => Self::Bool(false),
            ".nan" | ".NaN" | ".NAN" => Self::Float(f64::NAN),
            ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Self::Float(f64::INFINITY),
            "-.inf" | "-.Inf" | "-.INF" => Self::Float(f64::NEG_INFINITY),
            _ => parse_number(text).unwrap_or(Self::Text),
        }
    }

    /// Determines the type and value of a scalar that has a tag, such as `!!int`. A scalar with an
    /// unknown tag is a string. For the tag `!!binary`, `text` is replaced by its base64-decoded
    /// content.
    pub(crate) fn parse_with_yaml_type_tag(
        text: &mut String,
        tag: &str,
        line: usize,
    ) -> Result<Self, Error> {
        match (tag.strip_prefix(STANDARD_TAG_PREFIX).unwrap_or_default(), Self::of(text)) {
            ("null", scalar @ Self::Null)
            | ("bool", scalar @ Self::Bool(_))
            | ("int", scalar @ Self::Int(_))
            | ("float", scalar @ Self::Float(_)) => Ok(scalar),
            ("float", Self::Int(int)) => Ok(Self::Float(int as f64)),
            ("null" | "bool" | "int" | "float", _) => {
                Err(Error::new(line, format!("the value does not have the type of its tag {tag}")))
            }
            ("binary", _) => {
                let invalid = || Error::new(line, "!!binary value contains invalid base64 data");
                *text = decode_binary_scalar(text).ok_or_else(invalid)?;
                Ok(Self::Text)
            }
            _ => Ok(Self::Text),
        }
    }

    /// Converts the scalar to the string that is used as a key in JSON. Returns `None` for null,
    /// which cannot be a key.
    pub(crate) fn to_json_key(self, text: &str) -> Option<String> {
        Some(match self {
            Self::Null => return None,
            Self::Bool(key) => key.to_string(),
            Self::Int(key) => key.to_string(),
            Self::Float(key) => format_float_key(key as f32),
            Self::Text => text.to_owned(),
        })
    }
}

/// Returns true if an unquoted scalar is a string in YAML 1.2. A number with a leading zero, such
/// as `0440`, counts as a string.
pub(crate) fn is_string_in_yaml_1_2(text: &str) -> bool {
    match Scalar::of(text) {
        Scalar::Null => false,
        Scalar::Bool(value) => !text.eq_ignore_ascii_case(&value.to_string()),
        Scalar::Int(_) | Scalar::Float(_) => match text.trim_start_matches(['+', '-']).as_bytes() {
            [b'0', b'X' | b'O' | b'B', ..] | [b'0', b'b', b'+' | b'-', ..] => true,
            [b'0', rest @ ..] if rest.iter().all(u8::is_ascii_digit) => !rest.is_empty(),
            _ => text.contains('_'),
        },
        Scalar::Text => true,
    }
}

/// Converts a float to a JSON number, or returns `None` if it is infinite or NaN. Go writes a whole
/// number without a fraction, so `1.0` becomes the integer 1, and `replicas: 1.0` is valid.
pub(crate) fn float_to_json_number(float: f64) -> Option<Number> {
    let whole = (float.abs() < 1e21).then(|| float.to_string().parse().ok()).flatten();
    whole.and_then(Number::from_i128).or_else(|| Number::from_f64(float))
}

fn parse_number(text: &str) -> Option<Scalar> {
    let is_digit = |side: Option<char>| side.is_some_and(|side| side.is_ascii_digit());
    let is_between_digits = |(offset, _): (usize, &str)| {
        is_digit(text[..offset].chars().next_back()) && is_digit(text[offset + 1..].chars().next())
    };
    match text.chars().next()? {
        '0'..='9' | '+' | '-' => {}
        '.' if text.match_indices('_').all(is_between_digits) => {}
        _ => return None,
    }
    let text = text.replace('_', "");
    let float = || text.parse().ok().filter(|float: &f64| float.is_finite());
    parse_integer(&text).map(Scalar::Int).or_else(|| float().map(Scalar::Float))
}

fn parse_integer(text: &str) -> Option<i128> {
    // Only in a binary number may the sign come after the prefix, as in `0b-101`.
    if let Some(signed) = text.strip_prefix("0b").filter(|rest| rest.starts_with(['+', '-'])) {
        return i64::from_str_radix(signed, 2).ok().map(i128::from);
    }
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x" | "0X", digits)) => (16, digits),
        Some(("0o" | "0O", digits)) => (8, digits),
        Some(("0b" | "0B", digits)) => (2, digits),
        _ if unsigned.starts_with('0') => (8, unsigned),
        _ => (10, unsigned),
    };
    let magnitude = u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
    let int = if text.starts_with('-') { -i128::from(magnitude) } else { i128::from(magnitude) };
    // An integer with a sign must fit into an `i64`.
    let has_sign = unsigned.len() != text.len();
    (!has_sign || i64::try_from(int).is_ok()).then_some(int)
}

/// Decodes base64 into a string. Each byte that is not valid UTF-8 becomes U+FFFD, as in Go's JSON
/// encoder.
fn decode_binary_scalar(text: &str) -> Option<String> {
    Some(crate::json::lossy(&crate::json::base64(text)?).into_owned())
}

/// Formats a float that is used as a key, in the same way as Go's format `%g`.
fn format_float_key(float: f32) -> String {
    let scientific = format!("{float:e}");
    let digits_and_power = scientific
        .split_once('e')
        .and_then(|(digits, power)| Some((digits, power.parse::<i32>().ok()?)));
    match digits_and_power {
        Some((_, -4..6_i32)) => float.to_string(),
        Some((digits, power)) => format!("{digits}e{power:+03}"),
        None if float.is_nan() => ".nan".to_owned(),
        None => scientific.replace("inf", ".inf"),
    }
}
