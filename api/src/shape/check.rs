//! Compares a JSON object with the description of its built-in type, to find unknown fields and
//! values of the wrong type.
//!
//! Deserializing into a Rust type reports neither the path of a wrong value nor the fields that it
//! ignores. Getting that information from serde would need additional deserializers. The
//! deserialization code of every type would then be compiled three times. The check in this file
//! needs only one page of code for all types.

use std::fmt::Write as _;

use serde_json::Value;

use super::{Element, Shape, Struct};

/// The maximum number of unknown fields that are reported. A limit is needed because a request body
/// can have a million unknown fields.
const MAX_REPORTED_FIELDS: usize = 100;

/// Describes a field whose value has the wrong type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrongType {
    /// Path of the field, such as `spec.containers[0].image`.
    pub path: String,
    /// The value's actual type, in the words of Go's JSON decoder.
    pub got: &'static str,
    /// The expected type, in the words of Go's JSON decoder.
    pub wanted: String,
}

/// A timestamp that does not have the layout that Kubernetes requires.
#[derive(Debug, thiserror::Error)]
#[error("{path}: parsing time {text:?} as \"2006-01-02T15:04:05{fraction}Z07:00\"")]
pub struct InvalidTime {
    path: String,
    text: String,
    /// The layout of the fraction of a second. It is empty if the field has whole seconds.
    fraction: &'static str,
}

/// Returns the paths of the object's unknown fields, in their order in the object. At most 100
/// paths are returned.
pub fn unknown_fields(object: &Value, shape: &'static Struct) -> Vec<String> {
    let mut checker = JsonTypeChecker::default();
    checker.find_type_errors_and_unknown_fields(object, Shape::Struct(shape));
    checker.unknown
}

/// Returns the paths of unknown fields like [`unknown_fields`]. Returns an error if a timestamp has
/// a format that the Rust types accept but Kubernetes rejects.
pub(crate) fn find_unknown_fields_and_check_timestamps(
    object: &Value,
    shape: &'static Struct,
) -> Result<Vec<String>, InvalidTime> {
    let mut checker = JsonTypeChecker::default();
    checker.find_type_errors_and_unknown_fields(object, Shape::Struct(shape));
    checker.bad_time.map_or(Ok(checker.unknown), Err)
}

/// Returns the first field of the object whose value has the wrong type, if there is any.
pub fn wrong_type(object: &Value, shape: &'static Struct) -> Option<WrongType> {
    let mut checker = JsonTypeChecker::default();
    checker.find_type_errors_and_unknown_fields(object, Shape::Struct(shape));
    checker.wrong
}

/// Shortens a field path to at most 1,024 bytes. Every nested value copies the path of its parent.
/// Without a limit, checking an object with one very long key would take quadratic time.
pub(crate) fn truncate_path(path: &str) -> &str {
    &path[..path.floor_char_boundary(1024)]
}

#[derive(Default)]
struct JsonTypeChecker {
    /// Path of the current value.
    path: String,
    bad_time: Option<InvalidTime>,
    unknown: Vec<String>,
    wrong: Option<WrongType>,
}

impl JsonTypeChecker {
    fn find_type_errors_and_unknown_fields(&mut self, value: &Value, shape: Shape) {
        let parent = truncate_path(&self.path).len();
        self.path.truncate(parent);
        match (shape, value) {
            // Null counts as a missing value, and `Any` allows every value.
            (_, Value::Null) | (Shape::Any, _) => {}
            (Shape::Struct(shape) | Shape::Open(shape), Value::Object(map)) => {
                for (name, value) in map {
                    self.enter_field(parent, name);
                    match shape.field(name) {
                        Some(field) => {
                            self.find_type_errors_and_unknown_fields(value, field.shape())
                        }
                        None if self.unknown.len() < MAX_REPORTED_FIELDS => {
                            self.unknown.push(self.path.clone())
                        }
                        None => {}
                    }
                }
            }
            (Shape::List(item), Value::Array(items)) => {
                for (index, value) in items.iter().enumerate() {
                    self.path.truncate(parent);
                    let _ = write!(self.path, "[{index}]");
                    self.find_type_errors_and_unknown_fields(value, item.shape());
                }
            }
            (Shape::Map(item), Value::Object(map)) => {
                for (key, value) in map {
                    self.enter_field(parent, key);
                    self.find_type_errors_and_unknown_fields(value, item.shape());
                }
            }
            (Shape::Time | Shape::MicroTime, Value::String(text)) => {
                let fraction = if matches!(shape, Shape::MicroTime) { ".000000" } else { "" };
                if self.bad_time.is_none() && !has_rfc3339_layout(text, fraction) {
                    let path = self.path.clone();
                    self.bad_time = Some(InvalidTime { path, text: text.clone(), fraction });
                }
            }
            (shape, value) if value_fits_shape(shape, value) => {}
            (shape, value) => {
                self.wrong.get_or_insert_with(|| WrongType {
                    path: self.path.clone(),
                    got: go_name_of_json_type(value),
                    wanted: go_type_name(shape),
                });
            }
        }
    }

    /// Sets the current path to the field `name` of a parent object. `parent` is the length of the
    /// parent's path in bytes.
    fn enter_field(&mut self, parent: usize, name: &str) {
        self.path.truncate(parent);
        if parent > 0 {
            self.path.push('.');
        }
        self.path.push_str(name);
    }
}

/// Whether `value` has the JSON type that `shape` requires. The caller has already handled objects,
/// lists and maps that match their shape.
fn value_fits_shape(shape: Shape, value: &Value) -> bool {
    match shape {
        Shape::String | Shape::Bytes | Shape::Time | Shape::MicroTime => value.is_string(),
        Shape::Bool => value.is_boolean(),
        Shape::Int32 => value.as_i64().is_some_and(|number| i32::try_from(number).is_ok()),
        Shape::Int64 => value.is_i64(),
        Shape::Number => value.is_number(),
        Shape::Quantity => value.is_string() || value.is_number(),
        Shape::IntOrString => value.is_string() || value_fits_shape(Shape::Int32, value),
        Shape::Open(_) => value.is_boolean() || value.is_array(),
        Shape::Any => true,
        Shape::Struct(_) | Shape::List(_) | Shape::Map(_) => false,
    }
}

/// Whether `text` has the layout of an RFC 3339 timestamp. If `fraction` is not empty, the
/// timestamp's fraction of a second must have the same length as `fraction`.
fn has_rfc3339_layout(text: &str, fraction: &str) -> bool {
    let layout = text.replace(|character: char| character.is_ascii_digit(), "0");
    let Some(rest) = layout.strip_prefix("0000-00-00T00:00:00") else { return false };
    let zone = rest.trim_start_matches(['.', ',', '0']);
    matches!(zone, "Z" | "+00:00" | "-00:00")
        && (fraction.is_empty() || rest.len() == fraction.len() + zone.len())
}

fn go_name_of_json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn go_type_name(shape: Shape) -> String {
    let element = |element: Element| go_type_name(element.shape());
    match shape {
        Shape::String => "string".into(),
        Shape::Bytes => "[]uint8".into(),
        Shape::Bool => "bool".into(),
        Shape::Int32 => "int32".into(),
        Shape::Int64 => "int64".into(),
        Shape::Number => "float64".into(),
        Shape::Quantity => "resource.Quantity".into(),
        Shape::Time => "v1.Time".into(),
        Shape::MicroTime => "v1.MicroTime".into(),
        Shape::IntOrString => "intstr.IntOrString".into(),
        Shape::Any => "interface {}".into(),
        // `core.v1.PodSpec` is `v1.PodSpec` in Go.
        Shape::Struct(shape) | Shape::Open(shape) => {
            shape.name.split_once('.').map_or(shape.name, |(_, name)| name).into()
        }
        Shape::List(item) => format!("[]{}", element(item)),
        Shape::Map(item) => format!("map[string]{}", element(item)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod_shape() -> &'static Struct {
        Struct::named("core.v1.Pod").unwrap()
    }

    #[test]
    fn unknown_fields_are_named_by_path() {
        let object = json!({"kind": "Pod", "spce": {}, "metadata": {"labels": {"any": "key"}}, "spec": {
            "containers": [{"name": "c"}, {"imag": "x", "ports": [{"port": 1}]}], "nodeSelector": {"a": "b"}}});
        assert_eq!(
            unknown_fields(&object, pod_shape()),
            ["spce", "spec.containers[1].imag", "spec.containers[1].ports[0].port"]
        );
    }

    #[test]
    fn wrong_types_are_named_in_gos_words() {
        let cases = [
            (json!({"spec": {"hostNetwork": "yes"}}), "spec.hostNetwork", "string", "bool"),
            (
                json!({"spec": {"containers": [{"image": 1}]}}),
                "spec.containers[0].image",
                "number",
                "string",
            ),
            (json!({"spec": {"containers": {}}}), "spec.containers", "object", "[]v1.Container"),
            (json!({"spec": []}), "spec", "array", "v1.PodSpec"),
            (
                json!({"spec": {"nodeSelector": {"a": true}}}),
                "spec.nodeSelector.a",
                "bool",
                "string",
            ),
            (
                json!({"metadata": {"labels": "x"}}),
                "metadata.labels",
                "string",
                "map[string]string",
            ),
            (json!({"spec": {"priority": 3_000_000_000_i64}}), "spec.priority", "number", "int32"),
            (json!({"spec": {"priority": 1.5}}), "spec.priority", "number", "int32"),
        ];
        for (object, path, got, wanted) in cases {
            let expected = WrongType { path: path.into(), got, wanted: wanted.into() };
            assert_eq!(wrong_type(&object, pod_shape()), Some(expected));
        }
        let right = json!({"spec": {"containers": [{"resources": {"limits": {"cpu": 1}},
            "livenessProbe": {"httpGet": {"port": "web"}}, "image": null}]}});
        assert_eq!(wrong_type(&right, pod_shape()), None);
    }

    #[test]
    fn times_have_gos_layouts() {
        for (end, time, micro) in [
            ("T00:00:00Z", true, false),
            ("T00:00:00.123456+02:00", true, true),
            ("T00:00:00.123Z", true, false),
            (" 00:00:00Z", false, false),
            ("T00:00Z", false, false),
            ("T00:00:00+0200", false, false),
        ] {
            let text = format!("2020-01-01{end}");
            assert_eq!(
                (has_rfc3339_layout(&text, ""), has_rfc3339_layout(&text, ".000000")),
                (time, micro),
                "{text}"
            );
        }
    }
}
