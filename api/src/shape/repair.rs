//! Rewrites values that upstream's decoder accepts and `k8s-openapi` refuses.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Map, Value};

use super::{Field, Shape, Struct};

/// Go's zero time, which Go programs treat as unset.
const ZERO_TIME: &str = "0001-01-01T00:00:00";

/// Rewrites an object of the given shape as upstream's decoder reads it, and
/// returns whether anything changed:
///
/// - `null` as an item of a list or a value of a map becomes the zero value:
///   `labels: {a: null}` is an empty label;
/// - each spelling of bytes that [`skiff_json::bytes`] reads becomes plain base64;
/// - `apiVersion` and `kind` of a whole object in a list, such as a claim template, are ignored;
/// - a missing required time, as in conditions of some Go programs, becomes Go's
///   zero time, since typed clients refuse `null`.
pub fn repair(value: &mut Value, shape: Shape) -> bool {
    match (shape, value) {
        (Shape::Struct(shape) | Shape::Open(shape), Value::Object(map)) => {
            let mut changed = false;
            for (name, value) in map.iter_mut() {
                // A null field counts as missing, so it needs no repair.
                if let Some(field) = shape.field(name).filter(|_| !value.is_null()) {
                    changed |= repair(value, field.shape());
                }
            }
            changed |= fill_missing_required_times(map, shape);
            changed
        }
        (Shape::List(item), Value::Array(items)) => repair_elements(items.iter_mut(), item.shape()),
        (Shape::Map(item), Value::Object(map)) => repair_elements(map.values_mut(), item.shape()),
        (Shape::Bytes, value) => skiff_json::bytes(value).is_some_and(|bytes| {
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

fn repair_elements<'a>(values: impl Iterator<Item = &'a mut Value>, shape: Shape) -> bool {
    let mut changed = false;
    for value in values {
        if value.is_null() {
            *value = zero_value(shape);
            repair(value, shape);
            // For some shapes the zero value is `null` again, so nothing has changed.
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
    // Only a whole object has `metadata`. In other types, such as references, `kind` is data.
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
