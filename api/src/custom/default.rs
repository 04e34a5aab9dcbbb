//! Sets the default values that a schema defines for the missing fields of an object.
//!
//! Defaults can make an object very large. Each item of a list gets them, even if the list is
//! itself a default. Defaulting therefore stops when it has added more bytes than can be stored.
//! The write is then rejected because the object is too large.

use std::collections::HashMap;

use serde_json::{Map, Value};

use super::schema::{Schema, Type};

/// Maximum size of a stored object, in bytes of JSON.
pub const MAX_OBJECT_BYTES: usize = 4 << 20;

/// Gives each missing field its default, including the missing fields inside a default. A `null`
/// counts as a missing field, unless the schema allows `null`.
pub fn default(value: &mut Value, schema: &Schema) {
    Defaulter::default().set_defaults(value, schema);
}

/// Like [`default`], but for the result of a server-side apply: a `null` is kept if its field has a
/// type and no default.
pub(super) fn default_after_apply(value: &mut Value, schema: &Schema) {
    Defaulter { keeps_nulls: true, ..Defaulter::default() }.set_defaults(value, schema);
}

/// Sets the defaults of a schema in a value, and counts how many bytes they add.
#[derive(Default)]
pub(super) struct Defaulter {
    added_bytes: usize,
    keeps_nulls: bool,
    /// A cache with the indexes of each schema's properties that have a default. The key is a
    /// pointer to the schema. Without this cache, all properties of the schema would be scanned
    /// again for each item of a list.
    properties_with_defaults: HashMap<*const Schema, Vec<usize>>,
}

impl Defaulter {
    /// Whether defaulting has stopped because it has added more bytes than can be stored.
    pub(super) fn has_exceeded_size_limit(&self) -> bool {
        self.added_bytes > MAX_OBJECT_BYTES
    }

    pub(super) fn set_defaults(&mut self, value: &mut Value, schema: &Schema) {
        match value {
            _ if self.has_exceeded_size_limit() => {}
            Value::Object(map) => self.set_object_defaults(map, schema),
            Value::Array(items) => {
                let Some(item_schema) = schema.items.as_deref() else { return };
                items
                    .iter_mut()
                    .for_each(|value| self.replace_null_and_set_defaults(value, item_schema));
            }
            _ => {}
        }
    }

    fn set_object_defaults(&mut self, map: &mut Map<String, Value>, schema: &Schema) {
        // Remove each `null` field whose schema does not allow `null`. Keep such a field if it has
        // a default. The last loop of this function then replaces the `null` with that default.
        // With `keeps_nulls`, also keep the field if its schema declares a type.
        map.retain(|name, value| {
            !value.is_null()
                || schema.field(name).is_none_or(|field| {
                    field.nullable
                        || field.default.is_some()
                        || (self.keeps_nulls && field.kind != Type::Any)
                })
        });
        let properties = &schema.properties;
        let find_indexes = || {
            (0..properties.len()).filter(|index| properties[*index].1.default.is_some()).collect()
        };
        let cached_indexes = self.properties_with_defaults.entry(std::ptr::from_ref(schema));
        for index in cached_indexes.or_insert_with(find_indexes) {
            let (name, field) = &properties[*index];
            if let Some(default) = &field.default
                && !map.contains_key(&**name)
            {
                self.added_bytes += name.len() + KEY_PUNCTUATION_BYTES + least_bytes(default);
                map.insert(name.to_string(), (**default).clone());
            }
        }
        for (name, value) in map {
            if let Some(field) = schema.field(name) {
                self.replace_null_and_set_defaults(value, field);
            }
        }
    }

    /// If the value is a `null` that the schema does not allow, replaces it with the default. Then
    /// sets the defaults inside the value.
    fn replace_null_and_set_defaults(&mut self, value: &mut Value, schema: &Schema) {
        if value.is_null()
            && !schema.nullable
            && !self.has_exceeded_size_limit()
            && let Some(default) = &schema.default
        {
            self.added_bytes += least_bytes(default);
            *value = (**default).clone();
        }
        self.set_defaults(value, schema);
    }
}

/// The number of bytes that JSON adds to each key of an object: two quotes and a colon.
const KEY_PUNCTUATION_BYTES: usize = 3;

/// Returns a lower bound for the number of bytes that `value` needs when it is written as JSON.
pub fn least_bytes(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 2,
        Value::Array(items) => 1 + items.iter().map(|item| least_bytes(item) + 1).sum::<usize>(),
        Value::Object(map) => {
            let field_bytes = |(name, value): (&String, _)| {
                name.len() + KEY_PUNCTUATION_BYTES + least_bytes(value)
            };
            2 + map.iter().map(field_bytes).sum::<usize>()
        }
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_fields_and_nulls_get_defaults() {
        let schema = Schema::read(&json!({"type": "object", "properties": {"spec": {
            "type": "object",
            "default": {},
            "properties": {
                "size": {"type": "integer", "default": 1},
                "name": {"type": "string"},
                "may": {"type": "string", "nullable": true, "default": "x"},
                "zero": {"type": "boolean", "default": false},
                "ports": {"type": "array", "items": {"type": "object", "properties": {
                    "protocol": {"type": "string", "default": "TCP"}}}},
                "map": {"type": "object", "additionalProperties": {"type": "object", "properties": {
                    "n": {"type": "integer", "default": 7}}}},
            },
        }}}));
        let cases = [
            (json!({}), json!({"spec": {"size": 1, "may": "x", "zero": false}})),
            (
                json!({"spec": {"size": null, "name": null, "may": null, "zero": true}}),
                json!({"spec": {"size": 1, "may": null, "zero": true}}),
            ),
            (
                json!({"spec": {"size": 0, "may": "", "ports": [{}, {"protocol": "UDP"}], "map": {"a": {}}}}),
                json!({"spec": {"size": 0, "may": "", "zero": false,
                    "ports": [{"protocol": "TCP"}, {"protocol": "UDP"}], "map": {"a": {"n": 7}}}}),
            ),
        ];
        for (mut object, expected) in cases {
            default(&mut object, &schema);
            assert_eq!(object, expected);
            default(&mut object, &schema);
            assert_eq!(object, expected, "defaulting is idempotent");
        }
    }

    #[test]
    fn defaulting_stops_at_a_size_that_cannot_be_stored() {
        let text = json!({"type": "string", "default": "x".repeat(100_000)});
        let item = json!({"type": "object", "properties": {"text": text}});
        let schema = Schema::read(&json!({"type": "array", "items": item}));
        let mut list = json!(vec![json!({}); 100_000]);
        default(&mut list, &schema);
        let bytes = list.to_string().len();
        assert!((MAX_OBJECT_BYTES..2 * MAX_OBJECT_BYTES).contains(&bytes), "{bytes}");
    }
}
