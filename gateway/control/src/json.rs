//! Reads fields of objects that the API server has validated and defaulted.

use serde_json::Value;
use skiff_api::untyped;

/// Accessors for which a missing field is an empty one.
pub(crate) trait Json {
    fn text(&self) -> &str;
    fn list(&self) -> &[Value];
    fn entries(&self) -> impl Iterator<Item = (&String, &Value)>;
    fn texts(&self) -> Vec<String>;
    fn number<T: TryFrom<u64>>(&self) -> Option<T>;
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

    fn texts(&self) -> Vec<String> {
        self.list().iter().map(|item| item.text().to_owned()).collect()
    }

    fn number<T: TryFrom<u64>>(&self) -> Option<T> {
        self.as_u64()?.try_into().ok()
    }
}

/// Whether `observed` has all fields of `desired`.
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
