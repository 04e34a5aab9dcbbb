//! Helpers for the code that must handle any JSON, such as the search for unknown fields and the
//! merging of statuses. Code that reads a known field uses the types in the module `resources`.

use serde_json::Value;
use skiff_api::untyped;

/// Accessors for JSON values that treat a missing field like an empty field.
pub(crate) trait Json {
    /// Returns the string, or `""` if the value is not a string.
    fn text(&self) -> &str;
    /// Returns the items of the array, or an empty slice if the value is not an array.
    fn list(&self) -> &[Value];
    /// Iterates over the fields of the object. Any other value has no fields.
    fn entries(&self) -> impl Iterator<Item = (&String, &Value)>;
}

impl Json for Value {
    fn text(&self) -> &str {
        untyped::text(self)
    }

    fn list(&self) -> &[Value] {
        untyped::items(self)
    }

    fn entries(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.as_object().into_iter().flatten()
    }
}

/// Returns whether `observed` has all fields of `desired`, with the same values. `observed` may
/// have additional fields.
pub(crate) fn has_desired_fields(observed: &Value, desired: &Value) -> bool {
    match desired {
        Value::Object(fields) => {
            fields.iter().all(|(key, value)| has_desired_fields(&observed[key], value))
        }
        Value::Array(items) => {
            observed.list().len() == items.len()
                && observed
                    .list()
                    .iter()
                    .zip(items)
                    .all(|(observed_item, item)| has_desired_fields(observed_item, item))
        }
        _ => observed == desired,
    }
}
