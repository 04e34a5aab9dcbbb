//! Applies strategic merge patches. Such a patch is like a JSON merge patch, but it uses the
//! object's type to merge lists. For example, a list of containers is merged by container name
//! instead of being replaced.
//!
//! A patch can contain special keys, which are called directives:
//!
//! ```yaml
//! spec:
//!   $retainKeys: [type]                 # drop the other keys of this object
//!   $setElementOrder/ports: [{port: 2}, {port: 1}]
//!   $deleteFromPrimitiveList/finalizers: [a]
//!   ports:
//!   - {port: 1, $patch: delete}         # drop the item with this merge key
//!   - {$patch: replace}                 # replace the list by this one
//!   selector: {$patch: replace, a: b}   # replace the object by this one
//! ```

mod lists;
#[cfg(test)]
mod tests;

use std::collections::HashSet;

use serde_json::{Map, Value};

use self::lists::{apply_list_order_directives, delete_from_list, list_item_type_info, merge_list};
use super::{PatchError, directive};
use crate::shape::{Element, Field, Merge, Shape, Struct};

/// Applies a strategic merge patch to an object of the given type. After an error, the object may
/// be partly patched, so the caller must discard it.
pub fn apply_strategic(
    object: &mut Value,
    patch: &Value,
    shape: &'static Struct,
) -> Result<(), PatchError> {
    let not_an_object = || malformed_patch_error("a strategic merge patch must be an object");
    let Value::Object(object) = object else { return Err(not_an_object()) };
    let Value::Object(patch) = patch else { return Err(not_an_object()) };
    merge_map(object, patch.clone(), FieldTypeInfo::Struct(shape))
}

/// Type information for the fields of an object.
#[derive(Clone, Copy)]
enum FieldTypeInfo {
    /// The object is a built-in struct with declared fields.
    Struct(&'static Struct),
    /// The object is a map whose values all have the same type.
    Map(Element),
    /// The object's type is unknown, so its lists are replaced instead of merged.
    Unknown,
}

impl FieldTypeInfo {
    fn field_and_shape(self, name: &str) -> (Option<&'static Field>, Shape) {
        match self {
            FieldTypeInfo::Struct(shape) => {
                let field = shape.field(name);
                (field, field.map_or(Shape::Any, Field::shape))
            }
            FieldTypeInfo::Map(element) => (None, element.shape()),
            FieldTypeInfo::Unknown => (None, Shape::Any),
        }
    }

    fn of_value_type(shape: Shape) -> FieldTypeInfo {
        match shape {
            Shape::Struct(shape) => FieldTypeInfo::Struct(shape),
            Shape::Map(element) => FieldTypeInfo::Map(element),
            _ => FieldTypeInfo::Unknown,
        }
    }
}

fn merge_map(
    object: &mut Map<String, Value>,
    mut patch: Map<String, Value>,
    fields: FieldTypeInfo,
) -> Result<(), PatchError> {
    if let Some(patch_type) = patch.remove(directive::PATCH) {
        match patch_type.as_str() {
            Some("replace") => *object = without_directives(patch),
            Some("delete") => object.clear(),
            _ => {
                return Err(malformed_patch_error(format!(
                    "unknown patch type found: {patch_type}"
                )));
            }
        }
        return Ok(());
    }
    apply_retain_keys(object, &mut patch)?;
    apply_list_order_directives(object, &mut patch, fields)?;
    for (key, value) in patch {
        if let Some(list) = key.strip_prefix(directive::DELETE_FROM_LIST) {
            delete_from_list(object, list, &value)?;
            continue;
        }
        if value.is_null() {
            object.remove(&key);
            continue;
        }
        let (field, shape) = fields.field_and_shape(&key);
        match (object.get_mut(&key), value) {
            (Some(Value::Object(_)), Value::Object(new))
                if field.is_some_and(|field| field.replace) =>
            {
                object.insert(key, Value::Object(without_directives(new)));
            }
            (Some(Value::Object(old)), Value::Object(new)) => {
                merge_map(old, new, FieldTypeInfo::of_value_type(shape))?
            }
            (Some(Value::Array(old)), Value::Array(new)) => {
                let merge = field.map_or(Merge::Replace, |field| field.merge);
                merge_list(old, new, merge, list_item_type_info(shape))?;
            }
            // The patch deletes a field that does not exist, so there is nothing to do.
            (None, new) if has_delete_directive(&new) => {}
            (_, new) => {
                object.insert(key, strip_directives(new));
            }
        }
    }
    Ok(())
}

/// If the patch has the directive `$retainKeys`, removes all keys of the object that it does not
/// list.
fn apply_retain_keys(
    object: &mut Map<String, Value>,
    patch: &mut Map<String, Value>,
) -> Result<(), PatchError> {
    let Some(keys) = patch.remove(directive::RETAIN_KEYS) else { return Ok(()) };
    let Value::Array(keys) = keys else {
        return Err(malformed_patch_error("$retainKeys must be a list"));
    };
    let keys: HashSet<&str> = keys.iter().filter_map(Value::as_str).collect();
    for (key, value) in patch.iter() {
        if !key.starts_with('$') && !value.is_null() && !keys.contains(key.as_str()) {
            return Err(malformed_patch_error(format!(
                "the patch sets the field {key}, but that field is not in $retainKeys"
            )));
        }
    }
    object.retain(|key, _| keys.contains(key.as_str()));
    Ok(())
}

/// Prepares a value that a strategic merge patch adds to the object. Removes all `null` fields and
/// all directives from the value. Directives are special keys such as `$patch`. Neither would have
/// any effect, because there is no old value to change.
fn strip_directives(value: Value) -> Value {
    match value {
        Value::Object(map) => Value::Object(without_directives(map)),
        Value::Array(items) => {
            Value::Array(items.into_iter().filter_map(strip_item_directives).collect())
        }
        scalar => scalar,
    }
}

/// Like `strip_directives`, but for a list item. Returns `None` if the item is only a directive.
fn strip_item_directives(item: Value) -> Option<Value> {
    match item.get(directive::PATCH).and_then(Value::as_str) {
        Some("delete") => None,
        // An item that contains only `$patch: replace` is a directive for the list, and not a real
        // item.
        Some("replace") if item.as_object().is_some_and(|map| map.len() == 1) => None,
        _ => Some(strip_directives(item)),
    }
}

/// Whether a value in the patch has the directive `$patch: delete`.
fn has_delete_directive(value: &Value) -> bool {
    value.get(directive::PATCH).is_some_and(|patch_type| patch_type == "delete")
}

fn without_directives(map: Map<String, Value>) -> Map<String, Value> {
    let is_directive = |key: &str| {
        key == directive::PATCH
            || key == directive::RETAIN_KEYS
            || key.starts_with(directive::SET_ELEMENT_ORDER)
            || key.starts_with(directive::DELETE_FROM_LIST)
    };
    let remaining = map.into_iter().filter(|(key, value)| {
        !value.is_null() && !is_directive(key) && !has_delete_directive(value)
    });
    remaining.map(|(key, value)| (key, strip_directives(value))).collect()
}

fn malformed_patch_error(message: impl Into<String>) -> PatchError {
    PatchError::Malformed(message.into())
}
