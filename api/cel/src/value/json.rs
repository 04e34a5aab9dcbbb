//! Converts JSON data into CEL values, and CEL values back into JSON.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Number, Value as Json};

use super::built::{MAX_DEPTH, nesting_limit_error};
use super::{Key, List, Map, Shared, Value, time};
use crate::run::{Fault, record_uncounted_work};
use crate::types::{Decl, DeclKind};

/// The maximum memory that a value may take after its conversion to JSON, in bytes. The largest
/// objects of real clusters fit within this limit.
const JSON_MEMORY_LIMIT: usize = 32 << 20;

/// The approximate base memory of a JSON object, in bytes. The object's first entry allocates a
/// whole node of a B-tree.
const OBJECT_BYTES: usize = 600;

impl<'a> Value<'a> {
    /// Converts JSON into a value of the type that `decl` declares. If the JSON does not match the
    /// declaration, the value keeps its natural JSON type.
    pub fn json(json: &'a Json, decl: &'a Decl) -> Value<'a> {
        match json {
            Json::Null => Value::Null,
            Json::Bool(value) => Value::Bool(*value),
            Json::Number(number) => value_from_json_number(number, decl),
            Json::String(text) => value_from_json_string(text, decl),
            Json::Array(items) => Value::List(List::Json(items, decl)),
            Json::Object(map) => Value::Map(Map::Json(map, decl)),
        }
    }

    /// Converts the value to JSON. Fails if JSON cannot represent the value's type, or if the value
    /// is too large or too deep.
    pub fn to_json(&self) -> Result<Json, Fault> {
        self.check_json_size(MAX_DEPTH, &mut 0)?;
        self.to_json_unchecked()
    }

    /// Adds the value's memory as JSON to `bytes`. Fails if the total is too large, or if the value
    /// is nested deeper than `levels`. A shared part counts every time it appears, because the
    /// conversion copies it each time.
    fn check_json_size(&self, levels: usize, bytes: &mut usize) -> Result<(), Fault> {
        let levels = levels.checked_sub(1).ok_or_else(nesting_limit_error)?;
        *bytes += size_of::<Json>();
        match self {
            Value::Text(text) => *bytes += text.len(),
            Value::Bytes(raw) => *bytes += raw.len() * 2,
            Value::Optional(Some(value)) => value.check_json_size(levels, bytes)?,
            Value::List(list) => {
                for item in list.iter() {
                    item.check_json_size(levels, bytes)?;
                }
            }
            Value::Map(map) => {
                *bytes += OBJECT_BYTES;
                for part in map.entries().flat_map(<[_; 2]>::from) {
                    part.check_json_size(levels, bytes)?;
                }
            }
            _ => {}
        }
        if *bytes > JSON_MEMORY_LIMIT { Err(Fault::CostLimit) } else { Ok(()) }
    }

    fn to_json_unchecked(&self) -> Result<Json, Fault> {
        Ok(match self {
            Value::Null => Json::Null,
            Value::Bool(value) => Json::Bool(*value),
            Value::Int(value) => (*value).into(),
            Value::Uint(value) => (*value).into(),
            // If a floating-point number is a whole number, write it to JSON as an integer (`2`
            // instead of `2.0`). Go does the same.
            Value::Double(value) if value.fract() == 0.0 && value.abs() < 1e15 => {
                (*value as i64).into()
            }
            Value::Double(value) => Number::from_f64(*value)
                .map(Json::Number)
                .ok_or_else(|| Fault::new(format!("unsupported value: {value}")))?,
            Value::Text(text) => Json::String((**text).to_owned()),
            Value::Pattern(pattern) => Json::String(pattern.source().to_owned()),
            Value::Bytes(bytes) => Json::String(STANDARD.encode(&**bytes)),
            Value::Duration(value) => Json::String(time::format_duration(*value)),
            Value::Timestamp(value) => Json::String(value.to_string()),
            Value::List(List::Json(items, _)) => Json::Array(items.to_vec()),
            Value::List(list) => {
                let mut items = Vec::with_capacity(list.len());
                for item in list.iter() {
                    items.push(item.to_json_unchecked()?);
                }
                Json::Array(items)
            }
            Value::Map(Map::Json(map, _)) => Json::Object((*map).clone()),
            Value::Map(map) => {
                let mut object = serde_json::Map::new();
                for (key, value) in map.entries() {
                    let Some(Key::Text(key)) = Key::new(&key) else {
                        return Err(Fault::new("keys of JSON objects must be strings"));
                    };
                    object.insert(key.to_string(), value.to_json_unchecked()?);
                }
                Json::Object(object)
            }
            Value::Optional(Some(value)) => value.to_json_unchecked()?,
            Value::Optional(None) => Json::Null,
            Value::Type(_) | Value::Opaque(_) => {
                let name = self.type_name();
                return Err(Fault::new(format!(
                    "a value of type {name} cannot be converted to JSON"
                )));
            }
        })
    }
}

fn value_from_json_number<'a>(number: &Number, decl: &Decl) -> Value<'a> {
    match (number.as_i64(), &decl.kind) {
        (Some(integer), DeclKind::Double) => Value::Double(integer as f64),
        (Some(integer), _) => Value::Int(integer),
        (None, DeclKind::Int) => match number.as_f64() {
            Some(double) if double.fract() == 0.0 => Value::Int(double as i64),
            double => Value::Double(double.unwrap_or_default()),
        },
        (None, _) => Value::Double(number.as_f64().unwrap_or_default()),
    }
}

fn value_from_json_string<'a>(text: &'a str, decl: &Decl) -> Value<'a> {
    let converted = match decl.kind {
        DeclKind::Bytes => {
            skiff_text::json::base64(text).map(|bytes| Value::Bytes(Shared::Owned(bytes.into())))
        }
        DeclKind::Duration => time::parse_duration(text).map(Value::Duration),
        DeclKind::Timestamp => time::parse_timestamp(text).map(Value::Timestamp),
        _ => return Value::text(text),
    };
    let decoding_work =
        if matches!(decl.kind, DeclKind::Duration) { text.len() * 16 } else { text.len() / 2 };
    record_uncounted_work(decoding_work);
    converted.unwrap_or(Value::text(text))
}
