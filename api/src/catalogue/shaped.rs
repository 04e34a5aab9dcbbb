//! Checks and normalizes objects by their shape instead of a Rust type. A shape describes an
//! object's fields.
//!
//! This is used for kinds that have no Rust type. It is also used where decoding into the Rust type
//! would be too slow to be worthwhile.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use skiff_codec::{decode, encode};

use super::DecodeError;
use crate::shape::{self, Shape, Struct};

/// Checks an object against `shape`, which lists the names and types of the kind's fields. Removes
/// unknown fields, and returns their paths. See [`super::Behaviour::normalize`].
pub(crate) fn normalize(
    object: &mut Value,
    shape: &'static Struct,
) -> Result<Vec<String>, DecodeError> {
    shape::repair(object, Shape::Struct(shape));
    if let Some(field) = shape::wrong_type(object, shape) {
        let kind = shape.name.rsplit('.').next().unwrap_or_default();
        return Err(DecodeError::WrongType { owner: kind.to_owned(), field });
    }
    let unknown = shape::unknown_fields(object, shape);
    if !unknown.is_empty() {
        remove_unknown_fields(object, Shape::Struct(shape));
    }
    let Value::Object(map) = object else {
        return Err(DecodeError::NotAnObject);
    };
    // Decode the metadata with its Rust type, because the API server writes into the metadata and
    // relies on the types of its fields.
    let metadata = map.remove("metadata").unwrap_or_else(|| json!({}));
    let metadata = decode::<ObjectMeta>(&metadata)?;
    let metadata = encode(&metadata)?;
    map.insert("metadata".to_owned(), metadata);
    shape::canonicalize(object, shape)?;
    Ok(unknown)
}

/// Recursively removes the fields of `value` that `shape` does not define.
fn remove_unknown_fields(value: &mut Value, shape: Shape) {
    match (shape, value) {
        (Shape::Struct(shape) | Shape::Open(shape), Value::Object(map)) => {
            map.retain(|name, _| shape.field(name).is_some());
            for (name, value) in map {
                if let Some(field) = shape.field(name) {
                    remove_unknown_fields(value, field.shape());
                }
            }
        }
        (Shape::List(item), Value::Array(items)) => {
            items.iter_mut().for_each(|value| remove_unknown_fields(value, item.shape()));
        }
        (Shape::Map(item), Value::Object(map)) => {
            map.values_mut().for_each(|value| remove_unknown_fields(value, item.shape()));
        }
        _ => {}
    }
}
