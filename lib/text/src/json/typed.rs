//! Handles repeated JSON keys in objects of built-in kinds.
//!
//! A key may occur twice, each time with an object as its value. Go then merges the two objects: it
//! decodes the second into the struct or map that already contains the first.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// A JSON value that is parsed with Go's handling of duplicate keys. For example,
/// `{"a": {"x": 1}, "a": {"y": 2}}` becomes `{"a": {"x": 1, "y": 2}}`.
pub(crate) struct MergedValue(pub(crate) Value);

impl<'de> Deserialize<'de> for MergedValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(MergeDuplicateKeysVisitor).map(Self)
    }
}

fn insert_or_merge(map: &mut Map<String, Value>, key: String, value: Value) {
    match (map.entry(key).or_insert(Value::Null), value) {
        (Value::Object(first), Value::Object(second)) => {
            second.into_iter().for_each(|(key, value)| insert_or_merge(first, key, value));
        }
        (first, second) => *first = second,
    }
}

struct MergeDuplicateKeysVisitor;

impl<'de> Visitor<'de> for MergeDuplicateKeysVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some((key, MergedValue(value))) = entries.next_entry()? {
            insert_or_merge(&mut map, key, value);
        }
        Ok(Value::Object(map))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(MergedValue(item)) = items.next_element()? {
            list.push(item);
        }
        Ok(Value::Array(list))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        // `serde_json` reads the integer `-0` as a float, so convert it back to an integer.
        Ok(if value == 0.0 && value.is_sign_negative() { 0.into() } else { value.into() })
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
}
