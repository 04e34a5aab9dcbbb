//! The functions that templates can call, and Go's rules for comparing and printing values.

use std::borrow::Cow;
use std::cmp::Ordering;

use anyhow::{Context, bail};
use serde_json::{Number, Value};

pub(super) fn call_function(name: &str, arguments: &[Value]) -> anyhow::Result<Value> {
    let text = || -> String { arguments.iter().map(format_like_go).collect() };
    Ok(match (name, arguments) {
        ("and" | "or", [.., last]) => last.clone(),
        ("not", [value]) => (!is_truthy(value)).into(),
        ("len", [value]) => match value {
            Value::Array(items) => items.len().into(),
            Value::Object(fields) => fields.len().into(),
            Value::String(text) => text.len().into(),
            _ => bail!("template: len of {}", format_result(value)),
        },
        ("index", [value, keys @ ..]) => {
            let mut value = value;
            for key in keys {
                value = match (value, key) {
                    (Value::Object(fields), Value::String(key)) => {
                        fields.get(key).unwrap_or(&Value::Null)
                    }
                    (Value::Array(items), key) => key
                        .as_u64()
                        .and_then(|index| items.get(usize::try_from(index).ok()?))
                        .with_context(|| format!("template: index out of range: {key}"))?,
                    _ => bail!("template: can't index {}", format_result(value)),
                };
            }
            value.clone()
        }
        ("slice", [Value::String(text), range @ ..]) => {
            let (from, to) = slice_bounds(range, text.len());
            text.get(from..to).context("template: slice out of range")?.into()
        }
        ("slice", [Value::Array(items), range @ ..]) => {
            let (from, to) = slice_bounds(range, items.len());
            items.get(from..to).context("template: slice out of range")?.to_vec().into()
        }
        ("exists", [value, keys @ ..]) => {
            let mut value = Some(value);
            for key in keys {
                value = match (value, key) {
                    (Some(Value::Object(fields)), Value::String(key)) => fields.get(key),
                    (Some(Value::Array(items)), key) => {
                        key.as_u64().and_then(|index| items.get(usize::try_from(index).ok()?))
                    }
                    _ => None,
                };
            }
            value.is_some().into()
        }
        ("eq", [first, others @ ..]) if !others.is_empty() => {
            others.iter().any(|other| compare_values(first, other) == Some(Ordering::Equal)).into()
        }
        ("ne", [left, right]) => (compare_values(left, right) != Some(Ordering::Equal)).into(),
        ("lt" | "le" | "gt" | "ge", [left, right]) => {
            let ordering = compare_values(left, right)
                .context("template: incompatible types for comparison")?;
            match name {
                "lt" => ordering.is_lt(),
                "le" => ordering.is_le(),
                "gt" => ordering.is_gt(),
                _ => ordering.is_ge(),
            }
            .into()
        }
        ("print", values) => join_operands(values).into(),
        ("println", values) => {
            let operands: Vec<_> = values.iter().map(format_like_go).collect();
            (operands.join(" ") + "\n").into()
        }
        ("printf", [Value::String(format), values @ ..]) => printf(format, values).into(),
        ("html", _) => text()
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
            .replace('"', "&#34;")
            .replace('\'', "&#39;")
            .into(),
        ("js", _) => {
            let quoted = Value::from(text()).to_string();
            quoted[1..quoted.len() - 1].replace('<', "\\u003C").replace('>', "\\u003E").into()
        }
        ("urlquery", _) => {
            form_urlencoded::byte_serialize(text().as_bytes()).collect::<String>().into()
        }
        ("base64decode", [Value::String(text)]) => {
            let bytes = crate::skiffctl::shared::output::from_base64(text)
                .context("template: the argument of base64decode is not valid base64")?;
            String::from_utf8(bytes)
                .context(
                    "template: the decoded value is binary data, not text; print it with -o \
                     jsonpath, and pipe it to `base64 -d`",
                )?
                .into()
        }
        (
            "and" | "or" | "not" | "len" | "index" | "slice" | "exists" | "eq" | "ne" | "lt" | "le"
            | "gt" | "ge" | "printf" | "base64decode",
            _,
        ) => bail!("template: wrong arguments for {name}"),
        _ => bail!("template: function {name:?} not defined"),
    })
}

fn slice_bounds(range: &[Value], length: usize) -> (usize, usize) {
    let bound = |position: usize| {
        range.get(position).and_then(Value::as_u64).and_then(|index| usize::try_from(index).ok())
    };
    (bound(0).unwrap_or(0), bound(1).unwrap_or(length))
}

/// Joins values as Go's `print` does: two neighbours are separated by a space only if neither is a
/// string.
fn join_operands(values: &[Value]) -> String {
    let mut text = String::new();
    for (index, value) in values.iter().enumerate() {
        if index > 0 && !value.is_string() && !values[index - 1].is_string() {
            text.push(' ');
        }
        text.push_str(&format_like_go(value));
    }
    text
}

/// Formats values as Go's `Sprintf` does. Supports `%s %v %d %q %f %t %x %%`, with a width and a
/// precision.
fn printf(format: &str, values: &[Value]) -> String {
    let mut text = String::new();
    let mut values = values.iter();
    let mut rest = format;
    while let Some((before, after)) = rest.split_once('%') {
        text.push_str(before);
        let end = after.find(|c: char| !"-+ #0123456789.".contains(c)).unwrap_or(after.len());
        let options = &after[..end];
        let verb = after[end..].chars().next();
        let Some(verb) = verb else {
            text.push_str("%!(NOVERB)");
            return text;
        };
        rest = &after[end + verb.len_utf8()..];
        if verb == '%' {
            text.push('%');
            continue;
        }
        let Some(value) = values.next() else {
            text.push_str(&format!("%!{verb}(MISSING)"));
            continue;
        };
        let (width, precision) = options.split_once('.').unwrap_or((options, ""));
        let precision: Option<usize> = precision.parse().ok();
        let shown = match (verb, value.as_f64()) {
            ('f', Some(number)) => format!("{number:.*}", precision.unwrap_or(6).min(100)),
            ('d', Some(number)) => format!("{number:.0}"),
            ('x', Some(number)) => format!("{:x}", number as i64),
            ('q', _) => Value::from(format_like_go(value)).to_string(),
            _ => {
                let shown = format_like_go(value).into_owned();
                precision.map_or(shown.clone(), |length| shown.chars().take(length).collect())
            }
        };
        let digits = width.trim_start_matches(['-', '+', ' ', '#', '0']);
        // Limit the width. A width far beyond that of any terminal must be a mistake.
        let width = digits.parse::<usize>().unwrap_or(0).min(10_000);
        let padded = if options.starts_with('-') {
            format!("{shown:<width$}")
        } else if options.starts_with('0') && value.is_number() {
            format!("{shown:0>width$}")
        } else {
            format!("{shown:>width$}")
        };
        text.push_str(&padded);
    }
    text.push_str(rest);
    text
}

fn compare_values(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::Number(_), Value::Number(_)) => left.as_f64()?.partial_cmp(&right.as_f64()?),
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        _ => (left == right).then_some(Ordering::Equal),
    }
}

pub(super) fn is_truthy(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

/// Formats the result of an action as Go prints it.
pub(super) fn format_result(value: &Value) -> Cow<'_, str> {
    if value.is_null() { "<no value>".into() } else { format_like_go(value) }
}

/// Formats an operand, or an item of a list or map, as Go prints it.
fn format_like_go(value: &Value) -> Cow<'_, str> {
    match value {
        Value::String(text) => text.into(),
        Value::Null => "<nil>".into(),
        Value::Bool(value) => value.to_string().into(),
        Value::Number(number) => format_go_number(number).into(),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(format_like_go).collect();
            format!("[{}]", items.join(" ")).into()
        }
        Value::Object(fields) => {
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_key(|(key, _)| *key);
            let fields: Vec<_> = fields
                .iter()
                .map(|(key, value)| format!("{key}:{}", format_like_go(value)))
                .collect();
            format!("map[{}]", fields.join(" ")).into()
        }
    }
}

/// Formats a number. Very large and very small numbers get an exponent in Go's notation, such as
/// `1e+21` or `1e-05`.
fn format_go_number(number: &Number) -> String {
    match number.as_f64() {
        Some(float) if float.abs() >= 1e21 || (float != 0.0 && float.abs() < 1e-4) => {
            let text = format!("{float:e}");
            let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
            let exponent: i32 = exponent.parse().unwrap_or(0);
            let sign = if exponent < 0 { '-' } else { '+' };
            format!("{digits}e{sign}{:02}", exponent.abs())
        }
        _ => number.to_string(),
    }
}
