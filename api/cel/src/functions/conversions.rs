//! CEL's functions that convert between types, such as `int()` and `string()`, and the functions
//! `size()` and `type()`.

use std::rc::Rc;

use super::Sig::{A, Bool, Bytes, Double, Duration, Dyn, Int, Text, Timestamp, Type, Uint};
use super::{Function, Sig, global, method};
use crate::estimate::{
    CHARACTER_COST, estimate_bytes_to_text_cost, estimate_text_to_bytes_cost, scale_rounding_up,
};
use crate::run::{Fault, Run};
use crate::value::{Shared, Value, time};

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "size",
        overloads: &[
            global(&[Text], Int),
            global(&[Bytes], Int),
            global(&[Sig::List(&A)], Int),
            global(&[Sig::Map(&A, &Sig::B)], Int),
            method(&[Text], Int),
            method(&[Bytes], Int),
            method(&[Sig::List(&A)], Int),
            method(&[Sig::Map(&A, &Sig::B)], Int),
        ],
        body: size_of_value,
    },
    Function { name: "type", overloads: &[global(&[A], Type)], body: type_of },
    Function {
        name: "bool",
        overloads: &[global(&[Bool], Bool), global(&[Text], Bool)],
        body: to_bool,
    },
    Function {
        name: "int",
        overloads: &[
            global(&[Int], Int),
            global(&[Uint], Int),
            global(&[Double], Int),
            global(&[Text], Int),
            global(&[Timestamp], Int),
            global(&[Duration], Int),
        ],
        body: to_int,
    },
    Function {
        name: "uint",
        overloads: &[
            global(&[Uint], Uint),
            global(&[Int], Uint),
            global(&[Double], Uint),
            global(&[Text], Uint),
        ],
        body: to_uint,
    },
    Function {
        name: "double",
        overloads: &[
            global(&[Double], Double),
            global(&[Int], Double),
            global(&[Uint], Double),
            global(&[Text], Double),
        ],
        body: to_double,
    },
    Function {
        name: "string",
        overloads: &[
            global(&[Text], Text),
            global(&[Bool], Text),
            global(&[Int], Text),
            global(&[Uint], Text),
            global(&[Double], Text),
            global(&[Bytes], Text).costs(estimate_bytes_to_text_cost),
            global(&[Timestamp], Text),
            global(&[Duration], Text),
        ],
        body: to_text,
    },
    Function {
        name: "bytes",
        overloads: &[
            global(&[Bytes], Bytes),
            global(&[Text], Bytes).costs(estimate_text_to_bytes_cost),
        ],
        body: text_to_bytes,
    },
    Function {
        name: "duration",
        overloads: &[global(&[Duration], Duration), global(&[Text], Duration)],
        body: to_duration,
    },
    Function {
        name: "timestamp",
        overloads: &[
            global(&[Timestamp], Timestamp),
            global(&[Int], Timestamp),
            global(&[Text], Timestamp),
        ],
        body: to_timestamp,
    },
    Function { name: "dyn", overloads: &[global(&[A], Dyn)], body: to_dyn },
];

fn size_of_value<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [value @ (Value::Text(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_))] => {
            Ok(Value::Int(value.size(run)? as i64))
        }
        _ => Err(Fault::NoSuchOverload),
    }
}

fn type_of<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    let [value] = args else { return Err(Fault::NoSuchOverload) };
    run.allocate(value.type_name().len())?;
    Ok(Value::Type(Shared::Owned(value.type_name().into())))
}

fn to_dyn<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    args.first().cloned().ok_or(Fault::NoSuchOverload)
}

fn conversion_error(value: &Value<'_>, target_type: &str) -> Fault {
    let text = value.as_str().unwrap_or_default();
    let start: String = text.chars().take(100).collect();
    Fault::new(format!("type conversion error from '{start}' to '{target_type}'"))
}

fn to_bool<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Bool(value)] => Ok(Value::Bool(*value)),
        [value @ Value::Text(text)] => match &**text {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Value::Bool(true)),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Value::Bool(false)),
            _ => Err(conversion_error(value, "bool")),
        },
        _ => Err(Fault::NoSuchOverload),
    }
}

fn to_int<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    let overflow = || Fault::new("integer overflow");
    match args {
        [Value::Int(value)] | [Value::Duration(value)] => Ok(Value::Int(*value)),
        [Value::Uint(value)] => i64::try_from(*value).map(Value::Int).map_err(|_| overflow()),
        // The bounds -2^63 and 2^63 can be represented exactly as doubles, so these comparisons
        // have no rounding error.
        [Value::Double(value)] if *value > i64::MIN as f64 && *value < -(i64::MIN as f64) => {
            Ok(Value::Int(*value as i64))
        }
        [Value::Double(_)] => Err(overflow()),
        [value @ Value::Text(text)] => {
            run.work(text.len())?;
            text.parse().map(Value::Int).map_err(|_| conversion_error(value, "int"))
        }
        [Value::Timestamp(time)] => Ok(Value::Int(time.as_second())),
        _ => Err(Fault::NoSuchOverload),
    }
}

fn to_uint<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    let overflow = || Fault::new("unsigned integer overflow");
    match args {
        [Value::Uint(value)] => Ok(Value::Uint(*value)),
        [Value::Int(value)] => u64::try_from(*value).map(Value::Uint).map_err(|_| overflow()),
        [Value::Double(value)] if *value >= 0.0 && *value < u64::MAX as f64 => {
            Ok(Value::Uint(*value as u64))
        }
        [Value::Double(_)] => Err(overflow()),
        [value @ Value::Text(text)] => {
            run.work(text.len())?;
            text.parse().map(Value::Uint).map_err(|_| conversion_error(value, "uint"))
        }
        _ => Err(Fault::NoSuchOverload),
    }
}

fn to_double<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Double(value)] => Ok(Value::Double(*value)),
        [Value::Int(value)] => Ok(Value::Double(*value as f64)),
        [Value::Uint(value)] => Ok(Value::Double(*value as f64)),
        [value @ Value::Text(text)] => {
            run.work(text.len() * 2)?;
            text.parse().map(Value::Double).map_err(|_| conversion_error(value, "double"))
        }
        _ => Err(Fault::NoSuchOverload),
    }
}

fn to_text<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    match args {
        [Value::Bytes(bytes)] => {
            run.charge(scale_rounding_up(bytes.len() as u64, CHARACTER_COST))?;
            run.allocate(bytes.len())?;
            match std::str::from_utf8(bytes) {
                Ok(text) => Ok(Value::Text(Shared::Owned(text.into()))),
                Err(_) => Err(Fault::new("invalid UTF-8 in bytes, cannot convert to string")),
            }
        }
        [text @ Value::Text(_)] => {
            run.charge(1)?;
            Ok(text.clone())
        }
        [value] => {
            run.charge(1)?;
            let text = scalar_to_string(value).ok_or(Fault::NoSuchOverload)?;
            Value::new_text(run, &text)
        }
        _ => Err(Fault::NoSuchOverload),
    }
}

/// Formats a boolean, a number, a timestamp or a duration as a string. Returns `None` for other
/// values.
pub(crate) fn scalar_to_string(value: &Value<'_>) -> Option<String> {
    Some(match value {
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Uint(value) => value.to_string(),
        Value::Double(value) => format_double_like_go(*value),
        Value::Timestamp(value) => value.to_string(),
        Value::Duration(value) => time::format_duration(*value),
        _ => return None,
    })
}

/// Formats a double with the fewest digits that parse back to the same number. As in Go, very large
/// and very small numbers get an exponent of at least two digits, such as `1e+06`.
fn format_double_like_go(value: f64) -> String {
    if value.is_nan() {
        return "NaN".into();
    }
    if value.is_infinite() {
        return if value > 0.0 { "+Inf".into() } else { "-Inf".into() };
    }
    let scientific = format!("{value:e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    if !(-4..6).contains(&exponent) {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{mantissa}e{sign}{:02}", exponent.abs());
    }
    value.to_string()
}

fn text_to_bytes<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    match args {
        [bytes @ Value::Bytes(_)] => {
            run.charge(1)?;
            Ok(bytes.clone())
        }
        [Value::Text(text)] => {
            run.read(text, 1.0)?;
            run.allocate(text.len())?;
            Ok(Value::Bytes(Shared::Owned(Rc::from(text.as_bytes()))))
        }
        _ => Err(Fault::NoSuchOverload),
    }
}

fn to_duration<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Duration(value)] => Ok(Value::Duration(*value)),
        [value @ Value::Text(text)] => {
            run.work(text.len() * 20)?;
            time::parse_duration(text)
                .map(Value::Duration)
                .ok_or_else(|| conversion_error(value, "google.protobuf.Duration"))
        }
        _ => Err(Fault::NoSuchOverload),
    }
}

fn to_timestamp<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    match args {
        [Value::Timestamp(value)] => Ok(Value::Timestamp(*value)),
        [Value::Int(seconds)] => jiff::Timestamp::from_second(*seconds)
            .map(Value::Timestamp)
            .map_err(|_| Fault::new("timestamp overflow")),
        [value @ Value::Text(text)] => {
            // Reject a date without a time, such as `2006-01-02`. Such a date is valid only in
            // input data with the schema format `date`.
            let has_valid_length = text.len() > 10 && text.len() < 100;
            if has_valid_length && let Some(timestamp) = time::parse_timestamp(text) {
                return Ok(Value::Timestamp(timestamp));
            }
            Err(conversion_error(value, "google.protobuf.Timestamp"))
        }
        _ => Err(Fault::NoSuchOverload),
    }
}
