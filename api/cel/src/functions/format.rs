//! Implements CEL's `format` function for strings, as in `'%s is %d'.format([name, count])`.

use std::fmt::Write;

use super::conversions::scalar_to_string;
use crate::run::{Fault, Run};
use crate::value::{Shared, Value};

/// The number of digits after the decimal point if a placeholder such as `%f` specifies no
/// precision.
const DEFAULT_PRECISION: usize = 6;
/// The maximum number of digits after the decimal point. This limit keeps a short template from
/// producing a very long result.
const MAX_PRECISION: usize = 100;

pub(super) fn format_template<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::Text(template), Value::List(list)] = args else {
        return Err(Fault::NoSuchOverload);
    };
    run.read(template, 1.0)?;
    run.allocate(template.len())?;
    let mut out = String::with_capacity(template.len());
    let mut rest = &**template;
    let mut next_argument = 0;
    while let Some((plain, after)) = rest.split_once('%') {
        out.push_str(plain);
        if let Some(after) = after.strip_prefix('%') {
            out.push('%');
            rest = after;
            continue;
        }
        let (digits, after) = parse_precision(after)?;
        let verb = after.chars().next();
        let verb = verb.ok_or_else(|| Fault::new("unexpected end of string"))?;
        rest = &after[verb.len_utf8()..];
        let value = list
            .get(next_argument)
            .ok_or_else(|| Fault::new(format!("index {next_argument} out of range")))?;
        next_argument += 1;
        let length_before = out.len();
        write_formatted_value(run, &mut out, &value, verb, digits)?;
        run.allocate(out.len() - length_before)?;
    }
    out.push_str(rest);
    Ok(Value::Text(Shared::Owned(out.into())))
}

/// Parses the precision of a placeholder, such as the `.2` in `%.2f`. Returns the number of digits
/// after the decimal point, and the rest of `text`.
fn parse_precision(text: &str) -> Result<(usize, &str), Fault> {
    let Some(text) = text.strip_prefix('.') else { return Ok((DEFAULT_PRECISION, text)) };
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    match text[..end].parse() {
        Ok(digits) if digits <= MAX_PRECISION => Ok((digits, &text[end..])),
        _ => Err(Fault::new("error while converting precision to integer")),
    }
}

/// Appends `value` to `out`, in the format that the placeholder's letter `verb` selects.
fn write_formatted_value(
    run: &mut Run,
    out: &mut String,
    value: &Value<'_>,
    verb: char,
    digits: usize,
) -> Result<(), Fault> {
    let refuse = |wanted: &str| {
        let name = value.type_name();
        Err(Fault::new(format!("error during formatting: {wanted}, was given {name}")))
    };
    // Writing to a string cannot fail.
    let _ = match (verb, value) {
        ('s', _) => return write_value_as_string(run, out, value, Spelling::Plain),
        ('d', Value::Int(value)) => write!(out, "{value}"),
        ('d', Value::Uint(value)) => write!(out, "{value}"),
        ('d', _) => return refuse("decimal clause can only be used on integers"),
        ('f' | 'e', _) => match value_as_double(value) {
            Some(number) if !number.is_finite() => write!(out, "{}", non_finite_symbol(number)),
            Some(number) if verb == 'f' => {
                out.push_str(&add_thousands_separators(&format!("{number:.digits$}")));
                Ok(())
            }
            Some(number) => {
                out.push_str(&format_scientific(number, digits));
                Ok(())
            }
            None => return refuse("this clause can only be used on doubles"),
        },
        ('b', Value::Int(value)) if *value < 0 => write!(out, "-{:b}", value.unsigned_abs()),
        ('b', Value::Int(value)) => write!(out, "{value:b}"),
        ('b', Value::Uint(value)) => write!(out, "{value:b}"),
        ('b', Value::Bool(value)) => write!(out, "{}", u8::from(*value)),
        ('b', _) => return refuse("only integers and bools can be formatted as binary"),
        ('o', Value::Int(value)) if *value < 0 => write!(out, "-{:o}", value.unsigned_abs()),
        ('o', Value::Int(value)) => write!(out, "{value:o}"),
        ('o', Value::Uint(value)) => write!(out, "{value:o}"),
        ('o', _) => return refuse("octal clause can only be used on integers"),
        ('x' | 'X', _) => match format_as_hex(run, value)? {
            Some(hex) if verb == 'X' => write!(out, "{}", hex.to_uppercase()),
            Some(hex) => write!(out, "{hex}"),
            None => {
                return refuse("only integers, byte buffers, and strings can be formatted as hex");
            }
        },
        _ => return Err(Fault::new(format!("unrecognized formatting clause \"{verb}\""))),
    };
    Ok(())
}

/// Returns the value as a double, or `None` if it is not a double. CEL has no literals for NaN and
/// infinity, so the strings `NaN`, `Infinity` and `-Infinity` are accepted too.
fn value_as_double(value: &Value<'_>) -> Option<f64> {
    match value {
        Value::Double(value) => Some(*value),
        Value::Text(text) => match &**text {
            "NaN" => Some(f64::NAN),
            "Infinity" => Some(f64::INFINITY),
            "-Infinity" => Some(f64::NEG_INFINITY),
            _ => None,
        },
        _ => None,
    }
}

fn non_finite_symbol(number: f64) -> &'static str {
    if number.is_nan() {
        "NaN"
    } else if number > 0.0 {
        "∞"
    } else {
        "-∞"
    }
}

fn format_as_hex(run: &mut Run, value: &Value<'_>) -> Result<Option<String>, Fault> {
    let bytes: &[u8] = match value {
        Value::Int(value) if *value < 0 => return Ok(Some(format!("-{:x}", value.unsigned_abs()))),
        Value::Int(value) => return Ok(Some(format!("{value:x}"))),
        Value::Uint(value) => return Ok(Some(format!("{value:x}"))),
        Value::Text(text) => text.as_bytes(),
        Value::Bytes(bytes) => bytes,
        _ => return Ok(None),
    };
    run.allocate(bytes.len() * 4)?;
    let mut hex = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        let _ = write!(hex, "{byte:02x}");
    }
    Ok(Some(hex))
}

/// Inserts commas between groups of three digits, as in `1,234.50`. Kubernetes formats numbers in
/// the same way.
fn add_thousands_separators(number: &str) -> String {
    let digits = number.trim_start_matches('-');
    let is_negative = digits.len() < number.len();
    let (whole, fraction) = match digits.split_once('.') {
        Some((whole, fraction)) => (whole, Some(fraction)),
        None => (digits, None),
    };
    let mut out = String::from(if is_negative { "-" } else { "" });
    for (index, digit) in whole.chars().enumerate() {
        if index > 0 && (whole.len() - index) % 3 == 0 {
            out.push(',');
        }
        out.push(digit);
    }
    if let Some(fraction) = fraction {
        out.push('.');
        out.push_str(fraction);
    }
    out
}

/// Formats a number in scientific notation with a superscript exponent, such as `3.140000 × 10⁰⁰`.
fn format_scientific(number: f64, digits: usize) -> String {
    let text = format!("{number:.digits$e}");
    let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let superscript = |c: char| match c {
        '1' => '¹',
        '2' => '²',
        '3' => '³',
        '0'..='9' => char::from_u32('⁰' as u32 + c as u32 - '0' as u32).unwrap_or(c),
        _ => '⁻',
    };
    let sign = if exponent < 0 { "-" } else { "" };
    let exponent = format!("{sign}{:02}", exponent.abs());
    format!("{mantissa} × 10{}", exponent.chars().map(superscript).collect::<String>())
}

/// How the placeholder `%s` writes a value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Spelling {
    /// As plain text. This is for the argument itself.
    Plain,
    /// As a CEL literal, so that a string gets quotes. This is for the values in lists and maps.
    Literal,
}

/// Appends `value` to `out`, as the placeholder `%s` formats it.
fn write_value_as_string(
    run: &mut Run,
    out: &mut String,
    value: &Value<'_>,
    spelling: Spelling,
) -> Result<(), Fault> {
    let as_literal = spelling == Spelling::Literal;
    run.work(20)?;
    let length_before = out.len();
    match value {
        Value::Null => out.push_str("null"),
        Value::Text(text) if as_literal => {
            run.allocate(text.len() * 2)?;
            let _ = write!(out, "{:?}", &**text);
        }
        Value::Text(text) => {
            run.allocate(text.len())?;
            out.push_str(text);
        }
        Value::Bytes(bytes) => {
            run.allocate(bytes.len())?;
            let text = String::from_utf8_lossy(bytes);
            let _ = if as_literal { write!(out, "b{text:?}") } else { write!(out, "{text}") };
        }
        Value::Type(name) => out.push_str(name),
        Value::Double(value) if as_literal => {
            let _ = write!(out, "{value:.6}");
        }
        Value::Timestamp(value) if as_literal => {
            let _ = write!(out, "timestamp(\"{value}\")");
        }
        Value::Duration(_) if as_literal => {
            let _ = write!(out, "duration(\"{}\")", scalar_to_string(value).unwrap_or_default());
        }
        Value::List(list) => {
            run.allocate(2 + list.len() * 2)?;
            out.push('[');
            for (index, item) in list.iter().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                write_value_as_string(run, out, &item, Spelling::Literal)?;
            }
            out.push(']');
        }
        Value::Map(map) => {
            run.allocate(map.size() * 64)?;
            let mut entries = Vec::with_capacity(map.size());
            for (key, value) in map.entries() {
                let mut entry = String::new();
                write_value_as_string(run, &mut entry, &key, Spelling::Literal)?;
                entry.push(':');
                write_value_as_string(run, &mut entry, &value, Spelling::Literal)?;
                run.work(entry.len() / 4)?;
                entries.push(entry);
            }
            entries.sort();
            let _ = write!(out, "{{{}}}", entries.join(", "));
        }
        _ => match scalar_to_string(value) {
            Some(text) => out.push_str(&text),
            None => {
                let name = value.type_name();
                return Err(Fault::new(format!(
                    "error during formatting: string clause can only be used on strings, bools, \
                     bytes, ints, doubles, maps, lists, types, durations, and timestamps, was \
                     given {name}"
                )));
            }
        },
    }
    if value.is_scalar() || matches!(value, Value::Type(_)) {
        run.allocate(out.len() - length_before)?;
    }
    Ok(())
}
