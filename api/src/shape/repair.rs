//! Rewrites values that Kubernetes' JSON decoder accepts but `k8s-openapi` rejects, so that Skiff
//! accepts them too.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Map, Value};

use super::{Field, Shape, Struct};

/// The zero value of Go's time type. Go clients treat this time as "not set".
const ZERO_TIME: &str = "0001-01-01T00:00:00";

/// Rewrites a value of the given shape in the way that Kubernetes' decoder would read it. Returns
/// whether anything changed.
///
/// - A `null` item of a list or value of a map becomes the zero value. For example,
///   `labels: {a: null}` is a label with an empty value.
/// - Bytes in any spelling that [`skiff_text::json::bytes`] accepts become plain base64.
/// - `apiVersion` and `kind` are removed from a whole object inside a list, such as a claim
///   template.
/// - A missing required time becomes Go's zero time, because typed clients reject `null`. Some Go
///   clients omit the time in conditions.
pub(crate) fn repair(value: &mut Value, shape: Shape) -> bool {
    match (shape, value) {
        (Shape::Struct(shape) | Shape::Open(shape), Value::Object(map)) => {
            let mut changed = false;
            for (name, value) in map.iter_mut() {
                // Skip a field whose value is `null`. It counts as missing, so there is no value to
                // rewrite for decoding.
                if let Some(field) = shape.field(name).filter(|_| !value.is_null()) {
                    changed |= repair(value, field.shape());
                }
            }
            changed |= fill_missing_required_times(map, shape);
            changed
        }
        (Shape::List(item), Value::Array(items)) => {
            make_list_or_map_values_decodable(items.iter_mut(), item.shape())
        }
        (Shape::Map(item), Value::Object(map)) => {
            make_list_or_map_values_decodable(map.values_mut(), item.shape())
        }
        (Shape::Bytes, value) => skiff_text::json::bytes(value).is_some_and(|bytes| {
            let before = std::mem::replace(value, BASE64_STANDARD.encode(bytes).into());
            before != *value
        }),
        _ => false,
    }
}

fn fill_missing_required_times(object: &mut Map<String, Value>, shape: &Struct) -> bool {
    let is_time = |field: &&Field| matches!(field.shape(), Shape::Time | Shape::MicroTime);
    let mut changed = false;
    for field in shape.fields.iter().filter(|field| field.required).filter(is_time) {
        let value = object.entry(field.name).or_insert(Value::Null);
        if value.is_null() {
            let fraction = if matches!(field.shape(), Shape::MicroTime) { ".000000" } else { "" };
            *value = format!("{ZERO_TIME}{fraction}Z").into();
            changed = true;
        }
    }
    changed
}

fn make_list_or_map_values_decodable<'a>(
    values: impl Iterator<Item = &'a mut Value>,
    shape: Shape,
) -> bool {
    let mut changed = false;
    for value in values {
        if value.is_null() {
            *value = zero_value(shape);
            repair(value, shape);
            // The `null` was replaced by the zero value of its type. For some types, such as
            // timestamps, that zero value is also `null`, which is no change.
            changed |= !value.is_null();
        } else {
            changed |= repair(value, shape);
            changed |= remove_api_version_and_kind(value, shape);
        }
    }
    changed
}

fn remove_api_version_and_kind(item: &mut Value, shape: Shape) -> bool {
    let Shape::Struct(shape) = shape else { return false };
    let Value::Object(item) = item else { return false };
    // Remove `apiVersion` and `kind` only from a whole API object, which is recognized by its field
    // `metadata`. Other types must keep them. For example, the `kind` of a reference says what the
    // reference points to.
    if shape.field("metadata").is_none() {
        return false;
    }
    let had_api_version = item.remove("apiVersion").is_some();
    let had_kind = item.remove("kind").is_some();
    had_api_version || had_kind
}

fn zero_value(shape: Shape) -> Value {
    match shape {
        Shape::String | Shape::Bytes => "".into(),
        Shape::Quantity => "0".into(),
        Shape::Bool => false.into(),
        Shape::Int32 | Shape::Int64 | Shape::Number | Shape::IntOrString => 0.into(),
        Shape::Struct(_) | Shape::Open(_) | Shape::Map(_) => Value::Object(Map::new()),
        Shape::List(_) => Value::Array(Vec::new()),
        Shape::Time | Shape::MicroTime | Shape::Any => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nulls_and_wrapped_base64_are_repaired() {
        let secret = Shape::Struct(Struct::named("core.v1.Secret").unwrap());
        let mut object = json!({"metadata": {"labels": {"a": null}, "name": null},
            "data": {"x": "aGVs\r\nbG8=\n", "y": null, "l": [104, 105], "t": "aGl="}, "stringData": {"z": "a\nb"}});
        assert!(repair(&mut object, secret));
        let expected = json!({"metadata": {"labels": {"a": ""}, "name": null},
            "data": {"x": "aGVsbG8=", "y": "", "l": "aGk=", "t": "aGk="}, "stringData": {"z": "a\nb"}});
        assert_eq!(object, expected);
        assert!(!repair(&mut object, secret), "nothing is left to repair");
    }

    #[test]
    fn a_missing_condition_time_becomes_the_zero_time() {
        let service = Struct::named("core.v1.Service").unwrap();
        for condition in [json!({"type": "A"}), json!({"type": "A", "lastTransitionTime": null})] {
            let mut object = json!({"status": {"conditions": [condition]}});
            assert!(repair(&mut object, Shape::Struct(service)));
            let expected = json!([{"type": "A", "lastTransitionTime": "0001-01-01T00:00:00Z"}]);
            assert_eq!(object["status"]["conditions"], expected);
            serde_json::from_value::<k8s_openapi::api::core::v1::Service>(object).unwrap();
        }
    }
}
