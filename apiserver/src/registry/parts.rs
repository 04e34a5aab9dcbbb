//! Parses some top-level fields of a JSON object. Skipping the others, above all the
//! managed fields, is several times faster than building their values.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Fails wherever a full parser would, so that damaged objects stay out of all views.
pub(super) fn read(bytes: &[u8], is_wanted: &dyn Fn(&str) -> bool) -> serde_json::Result<Value> {
    let mut parser = serde_json::Deserializer::from_slice(bytes);
    let parts = parser.deserialize_map(Parts(is_wanted))?;
    parser.end().map(|()| Value::Object(parts))
}

struct Parts<'a>(&'a dyn Fn(&str) -> bool);

impl<'de> Visitor<'de> for Parts<'_> {
    type Value = Map<String, Value>;

    fn expecting(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        text.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut parts = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            if (self.0)(&name) {
                parts.insert(name, fields.next_value()?);
            } else {
                fields.next_value::<Skipped>()?;
            }
        }
        Ok(parts)
    }
}

/// Like `IgnoredAny`, but subject to the parser's limit of depth.
struct Skipped;

impl<'de> Deserialize<'de> for Skipped {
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

impl<'de> Visitor<'de> for Skipped {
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
        let read = |text: &str| read(text.as_bytes(), &|name| name == "a").ok();
        let all = r#"{"b": [null, true, -1, 1, 0.5, "\n", {"a": {}}], "a": {"b": 1}}"#;
        assert_eq!(read(all), Some(json!({"a": {"b": 1}})));
        assert_eq!(read(&format!(r#"{{"b": {}{}}}"#, "[".repeat(200), "]".repeat(200))), None);
        assert_eq!(read(r#"{"a": 1} x"#), None);
    }
}
