//! Reads and writes untyped JSON without panics.
//!
//! `value["spec"]["replicas"] = …` panics if `spec` is a string, and clients
//! send such objects. [`Place`] writes to the same paths and never panics.

use serde::Deserialize;
use serde_json::{Map, Value};

/// Reads some fields of a JSON object into a struct, which can borrow its strings from `object`.
/// JSON `null` gives `T::default()`. Returns `None` if the value or a field has the wrong type.
pub fn view<'a, T: Deserialize<'a> + Default>(object: &'a Value) -> Option<T> {
    match object {
        Value::Null => Some(T::default()),
        Value::Object(_) => T::deserialize(object).ok(),
        // Without this case, serde would fill the struct's fields with the items of a list.
        _ => None,
    }
}

/// Reads the object's `spec` with [`view`].
pub fn view_spec<'a, T: Deserialize<'a> + Default>(object: &'a Value) -> Option<T> {
    view(object.get("spec").unwrap_or(&Value::Null))
}

/// Returns the content of a JSON string, or `""` if the value is missing or is not a string.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a JSON array, or an empty slice if the value is missing or is not an array.
pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Methods that write to a nested field of a JSON value, and that never panic.
pub trait Place {
    /// Returns the nested field at `path` for writing. Missing objects on the path are created. A
    /// value on the path that is not an object is replaced by an object.
    fn place(&mut self, path: &[&str]) -> &mut Value;

    /// Sets the nested field at `path` to `value`, and creates the objects on the path if
    /// necessary.
    fn put(&mut self, path: &[&str], value: impl Into<Value>) {
        *self.place(path) = value.into();
    }
}

impl Place for Value {
    fn place(&mut self, path: &[&str]) -> &mut Value {
        let Some((key, rest)) = path.split_first() else { return self };
        if !self.is_object() {
            *self = Value::Object(Map::new());
        }
        match self {
            Value::Object(map) => map.entry(*key).or_insert(Value::Null).place(rest),
            other => other,
        }
    }
}

/// Reads a boolean query parameter as Kubernetes does: everything except `0`
/// and `false` in any letter case is true. Python clients send `True`.
pub fn truthy(value: &str) -> bool {
    !value.eq_ignore_ascii_case("false") && value != "0"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn writes_replace_values_that_are_no_objects() {
        for value in [json!({}), json!(null), json!([]), json!("x"), json!(1), json!({"a": "x"})] {
            let mut written = value.clone();
            written.put(&["a", "b"], 7);
            assert_eq!(written, json!({"a": {"b": 7}}), "{value}");
        }
        let mut kept = json!({"a": {"c": 1}, "d": 2});
        kept.put(&["a", "b"], "x");
        assert_eq!(kept, json!({"a": {"b": "x", "c": 1}, "d": 2}));
        assert_eq!(*kept.place(&["e"]), Value::Null);
    }

    #[test]
    fn query_booleans_are_true_unless_0_or_false() {
        for yes in ["", "1", "true", "True", "yes"] {
            assert!(truthy(yes), "{yes:?}");
        }
        for no in ["0", "false", "False", "FALSE"] {
            assert!(!truthy(no), "{no:?}");
        }
    }
}
