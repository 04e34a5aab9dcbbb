//! Decides whether a scalar is null, a boolean, a number or a text, by YAML 1.2.

use serde_json::{Number, Value};

/// The value of a scalar. Local tags are ignored; unknown global ones make a text.
pub(super) fn value(text: &str, plain: bool, tag: Option<&str>) -> Result<Value, String> {
    let Some(tag) = tag.filter(|tag| !tag.starts_with('!')) else {
        return if plain { infer(text) } else { Ok(text.into()) };
    };
    let fits: fn(&Value) -> bool = match tag.strip_prefix("tag:yaml.org,2002:") {
        Some("null") => Value::is_null,
        Some("bool") => Value::is_boolean,
        Some("int") => |value| value.is_i64() || value.is_u64(),
        Some("float") => Value::is_number,
        _ => return Ok(text.into()),
    };
    Some(infer(text)?).filter(fits).ok_or_else(|| format!("the value does not fit {tag}"))
}

fn infer(text: &str) -> Result<Value, String> {
    Ok(match (text, unsigned(text)) {
        ("" | "~" | "null" | "Null" | "NULL", _) => Value::Null,
        ("true" | "True" | "TRUE", _) => true.into(),
        ("false" | "False" | "FALSE", _) => false.into(),
        (".nan" | ".NaN" | ".NAN", _) | (_, ".inf" | ".Inf" | ".INF") => {
            return Err(format!("{text} is not a JSON number"));
        }
        _ => number(text).map_or_else(|| text.into(), Value::Number),
    })
}

fn unsigned(text: &str) -> &str {
    text.strip_prefix(['+', '-']).unwrap_or(text)
}

/// A number that JSON can hold. Digits after a leading zero are text.
fn number(text: &str) -> Option<Number> {
    let (radix, digits) = match unsigned(text).split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ => (10, unsigned(text)),
    };
    let float = || Number::from_f64(text.parse().ok()?);
    if !digits.chars().all(|digit| digit.is_digit(radix)) {
        return float();
    }
    if radix == 10 && digits.len() > 1 && digits.starts_with('0') {
        return None;
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let size = i128::from_str_radix(digits, radix).ok();
    size.and_then(|size| Number::from_i128(sign * size)).or_else(float)
}
