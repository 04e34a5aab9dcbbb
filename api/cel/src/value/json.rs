//! Conversions between JSON and values.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Number, Value as Json};

use super::built::{MAX_DEPTH, too_deep};
use super::{Key, List, Map, Shared, Value, time};
use crate::run::{Fault, owe};
use crate::types::{Decl, DeclKind};

/// Memory of a value as JSON. The largest objects of real clusters fit.
const JSON_LIMIT: usize = 32 << 20;

/// Memory of a JSON object's first entry: a node of a B-tree.
const OBJECT_BYTES: usize = 600;

impl<'a> Value<'a> {
    /// JSON as the value of its declared type. What does not fit the declaration keeps
    /// the type that JSON gives it.
    pub fn json(json: &'a Json, decl: &'a Decl) -> Value<'a> {
        match json {
            Json::Null => Value::Null,
            Json::Bool(value) => Value::Bool(*value),
            Json::Number(number) => from_number(number, decl),
            Json::String(text) => from_text(text, decl),
            Json::Array(items) => Value::List(List::Json(items, decl)),
            Json::Object(map) => Value::Map(Map::Json(map, decl)),
        }
    }

    /// The value as JSON. Fails for types that JSON does not have, and for values that are
    /// too large or too deep.
    pub fn to_json(&self) -> Result<Json, Fault> {
        self.measure(MAX_DEPTH, &mut 0)?;
        self.expand()
    }

    /// Adds the value's memory as JSON to `bytes`. A part that the value shares counts each
    /// time, as it is copied each time.
    fn measure(&self, levels: usize, bytes: &mut usize) -> Result<(), Fault> {
        let levels = levels.checked_sub(1).ok_or_else(too_deep)?;
        *bytes += size_of::<Json>();
        match self {
            Value::Text(text) => *bytes += text.len(),
            Value::Bytes(raw) => *bytes += raw.len() * 2,
            Value::Optional(Some(value)) => value.measure(levels, bytes)?,
            Value::List(list) => {
                for item in list.iter() {
                    item.measure(levels, bytes)?;
                }
            }
            Value::Map(map) => {
                *bytes += OBJECT_BYTES;
                for part in map.entries().flat_map(<[_; 2]>::from) {
                    part.measure(levels, bytes)?;
                }
            }
            _ => {}
        }
        if *bytes > JSON_LIMIT { Err(Fault::CostLimit) } else { Ok(()) }
    }

    fn expand(&self) -> Result<Json, Fault> {
        Ok(match self {
            Value::Null => Json::Null,
            Value::Bool(value) => Json::Bool(*value),
            Value::Int(value) => (*value).into(),
            Value::Uint(value) => (*value).into(),
            // Whole numbers are written without a fraction, as Go does.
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
                    items.push(item.expand()?);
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
                    object.insert(key.to_string(), value.expand()?);
                }
                Json::Object(object)
            }
            Value::Optional(Some(value)) => value.expand()?,
            Value::Optional(None) => Json::Null,
            Value::Type(_) | Value::Opaque(_) => {
                let name = self.type_name();
                return Err(Fault::new(format!("a value of type {name} has no JSON form")));
            }
        })
    }
}

fn from_number<'a>(number: &Number, decl: &Decl) -> Value<'a> {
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

fn from_text<'a>(text: &'a str, decl: &Decl) -> Value<'a> {
    let converted = match decl.kind {
        DeclKind::Bytes => {
            skiff_json::base64(text).map(|bytes| Value::Bytes(Shared::Owned(bytes.into())))
        }
        DeclKind::Duration => time::parse_duration(text).map(Value::Duration),
        DeclKind::Timestamp => time::parse_timestamp(text).map(Value::Timestamp),
        _ => return Value::text(text),
    };
    owe(if matches!(decl.kind, DeclKind::Duration) { text.len() * 16 } else { text.len() / 2 });
    converted.unwrap_or(Value::text(text))
}
