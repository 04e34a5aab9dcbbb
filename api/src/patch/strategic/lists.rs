//! Merges the lists in a strategic merge patch.
//!
//! A list is merged either by a key field or as a set of values. The result is sorted into the
//! order that the patch requests.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::{
    FieldTypeInfo, malformed_patch_error, merge_map, strip_directives, strip_item_directives,
};
use crate::patch::order::{item_identity, sort_merged_items};
use crate::patch::{PatchError, directive};
use crate::shape::{Merge, Shape};

/// Maximum number of items in a patch's list that have the same merge key and contain a nested
/// list.
///
/// All these items are merged into the same item of the object, and each merge reads that item's
/// nested lists again. Without a limit, the time would grow with the square of the patch's size.
const MAX_ITEMS_PER_KEY: usize = 16;

/// Applies each `$setElementOrder/LIST` directive. The patch for that list is merged here too, so
/// that the result can be sorted.
pub(super) fn apply_list_order_directives(
    object: &mut Map<String, Value>,
    patch: &mut Map<String, Value>,
    fields: FieldTypeInfo,
) -> Result<(), PatchError> {
    let directives: Vec<String> =
        patch.keys().filter(|key| key.starts_with(directive::SET_ELEMENT_ORDER)).cloned().collect();
    for key in directives {
        let list = &key[directive::SET_ELEMENT_ORDER.len()..];
        let Some(Value::Array(order)) = patch.remove(&key) else {
            return Err(malformed_patch_error(format!("{key} must be a list")));
        };
        let (field, shape) = fields.field_and_shape(list);
        let merge = field.map_or(Merge::Replace, |field| field.merge);
        let merge_key = match merge {
            Merge::ByKey(key) => Some(key),
            Merge::Values => None,
            // A list that the patch replaces already has the order of the patch.
            Merge::Replace => continue,
        };
        let patched = match patch.remove(list) {
            None => Vec::new(),
            Some(Value::Array(items)) => items,
            Some(other) => {
                // The patch removes the list or replaces it with another type, so there is nothing
                // to sort.
                patch.insert(list.to_owned(), other);
                continue;
            }
        };
        check_items_are_in_order_list(&patched, &order, merge_key, &key)?;
        if let Some(values_to_delete) =
            patch.remove(&format!("{}{list}", directive::DELETE_FROM_LIST))
        {
            delete_from_list(object, list, &values_to_delete)?;
        }
        let old = match object.get_mut(list) {
            Some(Value::Array(items)) => std::mem::take(items),
            _ if patched.is_empty() => continue,
            _ => Vec::new(),
        };
        let old_order: Vec<String> =
            old.iter().map(|item| item_identity(item, merge_key)).collect();
        let mut merged = old;
        merge_list(&mut merged, patched, merge, list_item_type_info(shape))?;
        let arranged = sort_merged_items(merged, &order, &old_order, merge_key);
        object.insert(list.to_owned(), Value::Array(arranged));
    }
    Ok(())
}

/// Checks that the list's `$setElementOrder` directive contains each item that the patch writes.
fn check_items_are_in_order_list(
    patched: &[Value],
    order: &[Value],
    key: Option<&str>,
    name: &str,
) -> Result<(), PatchError> {
    let ordered_ids: HashSet<String> = order.iter().map(|item| item_identity(item, key)).collect();
    let is_directive = |item: &Value| item.get(directive::PATCH).is_some();
    for item in patched.iter().filter(|item| !is_directive(item)) {
        let id = item_identity(item, key);
        if !ordered_ids.contains(&id) {
            return Err(malformed_patch_error(format!(
                "the patch contains the item {id}, but that item is not in {name}"
            )));
        }
    }
    Ok(())
}

pub(super) fn delete_from_list(
    object: &mut Map<String, Value>,
    list: &str,
    values_to_delete: &Value,
) -> Result<(), PatchError> {
    let Value::Array(values_to_delete) = values_to_delete else {
        return Err(malformed_patch_error(format!(
            "{}{list} must be a list",
            directive::DELETE_FROM_LIST
        )));
    };
    if let Some(Value::Array(items)) = object.get_mut(list) {
        let values_to_delete: HashSet<String> =
            values_to_delete.iter().map(Value::to_string).collect();
        items.retain(|item| !values_to_delete.contains(&item.to_string()));
    }
    Ok(())
}

pub(super) fn merge_list(
    old: &mut Vec<Value>,
    new: Vec<Value>,
    merge: Merge,
    item_type: FieldTypeInfo,
) -> Result<(), PatchError> {
    match merge {
        Merge::Replace => *old = new.into_iter().filter_map(strip_item_directives).collect(),
        Merge::Values => {
            let old_order: Vec<String> = old.iter().map(Value::to_string).collect();
            let mut seen: HashSet<String> = old_order.iter().cloned().collect();
            let added: Vec<Value> =
                new.iter().filter(|value| seen.insert(value.to_string())).cloned().collect();
            old.extend(added);
            *old = sort_merged_items(std::mem::take(old), &new, &old_order, None);
        }
        Merge::ByKey(key) => merge_list_by_key(old, new, key, item_type)?,
    }
    Ok(())
}

/// Merges a list of objects by their merge key.
fn merge_list_by_key(
    old: &mut Vec<Value>,
    mut new: Vec<Value>,
    key: &str,
    item_type: FieldTypeInfo,
) -> Result<(), PatchError> {
    let patch_type_of = |item: &Value| item.get(directive::PATCH).cloned();
    if new.iter().any(|item| patch_type_of(item).is_some_and(|patch_type| patch_type == "replace"))
    {
        new.retain(|item| patch_type_of(item).is_none());
        *old = new.into_iter().filter_map(strip_item_directives).collect();
        return Ok(());
    }
    let mut deleted_ids = HashSet::new();
    for item in &new {
        match patch_type_of(item) {
            Some(patch_type) if patch_type == "delete" => {
                _ = deleted_ids.insert(required_merge_key_value(item, key)?)
            }
            Some(patch_type) => {
                return Err(malformed_patch_error(format!(
                    "unknown patch type found in a list: {patch_type}"
                )));
            }
            None => {}
        }
    }
    old.retain(|item| !deleted_ids.contains(&item_identity(item, Some(key))));
    new.retain(|item| patch_type_of(item).is_none());

    let old_order: Vec<String> = old.iter().map(|item| item_identity(item, Some(key))).collect();
    let mut positions = HashMap::new();
    for (position, id) in old_order.iter().enumerate() {
        positions.entry(id.clone()).or_insert(position);
    }
    let order: Vec<Value> = new.clone();
    let mut repeats: HashMap<String, usize> = HashMap::new();
    for patch in new {
        let id = required_merge_key_value(&patch, key)?;
        let seen = repeats.entry(id.clone()).or_default();
        *seen += usize::from(contains_a_list(&patch));
        if *seen > MAX_ITEMS_PER_KEY {
            return Err(PatchError::TooLarge(format!(
                "the patch has more than {MAX_ITEMS_PER_KEY} items with the {key} {id}; combine \
                 them into one item"
            )));
        }
        match (positions.get(&id).and_then(|position| old.get_mut(*position)), patch) {
            (Some(Value::Object(existing)), Value::Object(patch)) => {
                merge_map(existing, patch, item_type)?
            }
            (_, patch) => {
                positions.insert(id, old.len());
                old.push(strip_directives(patch));
            }
        }
    }
    *old = sort_merged_items(std::mem::take(old), &order, &old_order, Some(key));
    Ok(())
}

fn contains_a_list(value: &Value) -> bool {
    value.is_array() || value.as_object().is_some_and(|map| map.values().any(contains_a_list))
}

fn required_merge_key_value(item: &Value, key: &str) -> Result<String, PatchError> {
    match item.get(key) {
        Some(Value::Null) | None => Err(malformed_patch_error(format!(
            "map: {item} does not contain declared merge key: {key}"
        ))),
        Some(value) => Ok(value.to_string()),
    }
}

pub(super) fn list_item_type_info(shape: Shape) -> FieldTypeInfo {
    match shape {
        Shape::List(item) => FieldTypeInfo::of_value_type(item.shape()),
        _ => FieldTypeInfo::Unknown,
    }
}
