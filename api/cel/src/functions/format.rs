//! `'%s is %d'.format([name, count])`

use std::fmt::Write;

use super::conversions::plain_text;
use crate::run::{Fault, Run};
use crate::value::{Shared, Value};

/// Digits behind the point when the verb names none.
const DIGITS: usize = 6;
/// Most digits behind the point, so that a short template has a short result.
const MAX_DIGITS: usize = 100;

pub(super) fn format<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let [Value::Text(template), Value::List(list)] = args else {
        return Err(Fault::NoSuchOverload);
    };
    run.read(template, 1.0)?;
    run.allocate(template.len())?;
    let mut out = String::with_capacity(template.len());
    let mut rest = &**template;
    let mut next = 0;
    while let Some((plain, after)) = rest.split_once('%') {
        out.push_str(plain);
        if let Some(after) = after.strip_prefix('%') {
            out.push('%');
            rest = after;
            continue;
        }
        let (digits, after) = precision(after)?;
        let verb = after.chars().next();
        let verb = verb.ok_or_else(|| Fault::new("unexpected end of string"))?;
        rest = &after[verb.len_utf8()..];
        let value =
            list.get(next).ok_or_else(|| Fault::new(format!("index {next} out of range")))?;
        next += 1;
        let before = out.len();
        write_value(run, &mut out, &value, verb, digits)?;
        run.allocate(out.len() - before)?;
    }
    out.push_str(rest);
    Ok(Value::Text(Shared::Owned(out.into())))
}

/// The digits behind the point of a verb such as `%.2f`.
fn precision(text: &str) -> Result<(usize, &str), Fault> {
    let Some(text) = text.strip_prefix('.') else { return Ok((DIGITS, text)) };
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    match text[..end].parse() {
        Ok(digits) if digits <= MAX_DIGITS => Ok((digits, &text[end..])),
        _ => Err(Fault::new("error while converting precision to integer")),
    }
}

fn write_value(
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
        ('s', _) => return write_plain(run, out, value, false),
        ('d', Value::Int(value)) => write!(out, "{value}"),
        ('d', Value::Uint(value)) => write!(out, "{value}"),
        ('d', _) => return refuse("decimal clause can only be used on integers"),
        ('f' | 'e', _) => match number(value) {
            Some(number) if !number.is_finite() => write!(out, "{}", special(number)),
            Some(number) if verb == 'f' => {
                out.push_str(&grouped(&format!("{number:.digits$}")));
                Ok(())
            }
            Some(number) => {
                out.push_str(&scientific(number, digits));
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
        ('x' | 'X', _) => match hex(run, value)? {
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

/// A double, or the text of one that has no literal.
fn number(value: &Value<'_>) -> Option<f64> {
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

fn special(number: f64) -> &'static str {
    if number.is_nan() {
        "NaN"
    } else if number > 0.0 {
        "∞"
    } else {
        "-∞"
    }
}

fn hex(run: &mut Run, value: &Value<'_>) -> Result<Option<String>, Fault> {
    let bytes: &[u8] = match value {
        Value::Int(value) if *value < 0 => return Ok(Some(format!("-{:x}", value.unsigned_abs()))),
        Value::Int(value) => return Ok(Some(format!("{value:x}"))),
        Value::Uint(value) => return Ok(Some(format!("{value:x}"))),
        Value::Text(text) => text.as_bytes(),
        Value::Bytes(bytes) => bytes,
        _ => return Ok(None),
    };
    run.allocate(bytes.len() * 4)?;
    Ok(Some(bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut hex, byte| {
        let _ = write!(hex, "{byte:02x}");
        hex
    })))
}

/// Puts commas between thousands, as upstream's locale does.
fn grouped(number: &str) -> String {
    let digits = number.trim_start_matches('-');
    let (whole, fraction) = digits.split_once('.').map_or((digits, None), |(a, b)| (a, Some(b)));
    let mut out = String::from(if digits.len() < number.len() { "-" } else { "" });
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

/// `3.140000 × 10⁰⁰`
fn scientific(number: f64, digits: usize) -> String {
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

/// Text of a value. Inside lists and maps it is written as a literal.
fn write_plain(
    run: &mut Run,
    out: &mut String,
    value: &Value<'_>,
    literal: bool,
) -> Result<(), Fault> {
    run.work(20)?;
    let before = out.len();
    match value {
        Value::Null => out.push_str("null"),
        Value::Text(text) if literal => {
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
            let _ = if literal { write!(out, "b{text:?}") } else { write!(out, "{text}") };
        }
        Value::Type(name) => out.push_str(name),
        Value::Double(value) if literal => {
            let _ = write!(out, "{value:.6}");
        }
        Value::Timestamp(value) if literal => {
            let _ = write!(out, "timestamp(\"{value}\")");
        }
        Value::Duration(_) if literal => {
            let _ = write!(out, "duration(\"{}\")", plain_text(value).unwrap_or_default());
        }
        Value::List(list) => {
            run.allocate(2 + list.len() * 2)?;
            out.push('[');
            for (index, item) in list.iter().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                write_plain(run, out, &item, true)?;
            }
            out.push(']');
        }
        Value::Map(map) => {
            run.allocate(map.size() * 64)?;
            let mut entries = Vec::with_capacity(map.size());
            for (key, value) in map.entries() {
                let mut entry = String::new();
                write_plain(run, &mut entry, &key, true)?;
                entry.push(':');
                write_plain(run, &mut entry, &value, true)?;
                run.work(entry.len() / 4)?;
                entries.push(entry);
            }
            entries.sort();
            let _ = write!(out, "{{{}}}", entries.join(", "));
        }
        _ => match plain_text(value) {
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
        run.allocate(out.len() - before)?;
    }
    Ok(())
}
