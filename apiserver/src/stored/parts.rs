//! Parses only selected top-level fields of a JSON object. Skipping the other fields, especially
//! `managedFields`, is several times faster than building their values.

use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Specifies how much of a top-level field's value must be parsed.
#[derive(Clone, Copy)]
pub(crate) enum FieldParseMode {
    Nothing,
    /// Parse everything except lists, which become null. This is enough for field selectors, which
    /// never look inside a list.
    WithoutLists,
    Everything,
}

/// Parses a JSON object only partly. The callback `wanted` gets the name of each top-level field.
/// It says whether to parse the field completely, without its lists, or not at all.
///
/// Fails on the same input as a full parser, so that a damaged object is treated as damaged
/// everywhere.
pub(super) fn parse_selected_fields(
    bytes: &[u8],
    wanted: &dyn Fn(&str) -> FieldParseMode,
) -> serde_json::Result<Value> {
    let mut parser = serde_json::Deserializer::from_str(validate_utf8(bytes)?);
    let parts = parser.deserialize_map(SelectedFieldsVisitor(wanted))?;
    parser.end().map(|()| Value::Object(parts))
}

/// Validates all bytes as UTF-8 in one pass. This is faster than parsing from bytes, which
/// validates each key and each string separately.
pub(super) fn validate_utf8(bytes: &[u8]) -> serde_json::Result<&str> {
    std::str::from_utf8(bytes).map_err(serde::de::Error::custom)
}

struct SelectedFieldsVisitor<'a>(&'a dyn Fn(&str) -> FieldParseMode);

impl<'de> Visitor<'de> for SelectedFieldsVisitor<'_> {
    type Value = Map<String, Value>;

    fn expecting(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        text.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut parts = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            match (self.0)(&name) {
                FieldParseMode::Nothing => _ = fields.next_value::<SkippedValue>()?,
                FieldParseMode::WithoutLists => {
                    _ = parts.insert(name, fields.next_value_seed(ListSkippingVisitor)?)
                }
                FieldParseMode::Everything => _ = parts.insert(name, fields.next_value()?),
            }
        }
        Ok(parts)
    }
}

struct ListSkippingVisitor;

impl<'de> DeserializeSeed<'de> for ListSkippingVisitor {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! values {
    ($($visit:ident($type:ty)),+) => {$(
        fn $visit<E>(self, value: $type) -> Result<Value, E> {
            Ok(value.into())
        }
    )+};
}

impl<'de> Visitor<'de> for ListSkippingVisitor {
    type Value = Value;

    fn expecting(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        text.write_str("any value")
    }

    values!(visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Value, A::Error> {
        SkippedValue.visit_seq(items).map(|_| Value::Null)
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Value, A::Error> {
        SelectedFieldsVisitor(&|_| FieldParseMode::WithoutLists)
            .visit_map(fields)
            .map(Value::Object)
    }
}

/// A JSON value that is parsed and then discarded. Unlike serde's `IgnoredAny`, it is subject to
/// the parser's depth limit.
struct SkippedValue;

impl<'de> Deserialize<'de> for SkippedValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

macro_rules! scalars {
    ($($visit:ident($($type:ty)?)),+) => {$(
        fn $visit<E>(self $(, _: $type)?) -> Result<Self, E> {
            Ok(self)
        }
    )+};
}

impl<'de> Visitor<'de> for SkippedValue {
    type Value = Self;

    fn expecting(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        text.write_str("any value")
    }

    scalars!(
        visit_unit(),
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_str(&str)
    );

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
        while fields.next_entry::<Self, Self>()?.is_some() {}
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn other_fields_are_skipped_unless_they_are_damaged() {
        let wanted = |name: &str| match name {
            "a" => FieldParseMode::Everything,
            "flat" => FieldParseMode::WithoutLists,
            _ => FieldParseMode::Nothing,
        };
        let read = |text: &str| parse_selected_fields(text.as_bytes(), &wanted).ok();
        let flat =
            serde_json::json!({"flat": {"list": null, "map": {"n": -1, "t": "\n"}, "on": true}});
        let text = r#"{"flat": {"list": [{"x": 1}], "map": {"n": -1, "t": "\n"}, "on": true}}"#;
        assert_eq!(read(text), Some(flat));
        let all = r#"{"b": [null, true, -1, 1, 0.5, "\n", {"a": {}}], "a": {"b": 1}}"#;
        assert_eq!(read(all), Some(json!({"a": {"b": 1}})));
        assert_eq!(read(&format!(r#"{{"b": {}{}}}"#, "[".repeat(200), "]".repeat(200))), None);
        assert_eq!(read(r#"{"a": 1} x"#), None);
        assert!(super::parse_selected_fields(b"{\"b\": \"\xff\"}", &wanted).is_err());
    }
}
