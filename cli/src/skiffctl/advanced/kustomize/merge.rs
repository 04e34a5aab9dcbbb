//! Implements the strategic merge patch in the same way as Kustomize.
//!
//! It differs from the API server's strategic merge in four ways:
//! - `$patch` also works in custom resources.
//! - Deleting a mapping does not leave an empty mapping behind.
//! - Ports with different protocols are different list items.
//! - Patched items move to the front of their list.

use anyhow::{Context, bail};
use serde_json::{Map, Value};
use skiff_api::shape::{Field, ListType, Merge, Shape, Struct};

/// Merges `patch` into the mapping `old`, whose type is described by `shape`. Returns `null` if the
/// patch deletes the mapping.
pub(super) fn strategic_merge(
    old: Value,
    patch: &Value,
    shape: Option<&'static Struct>,
) -> anyhow::Result<Value> {
    let Value::Object(changes) = patch else { return Ok(patch.clone()) };
    let mut fields = match value_to_merge_patch_into(old, patch)? {
        None => return Ok(Value::Null),
        Some(Value::Object(fields)) => fields,
        Some(Value::Null) => Map::new(),
        Some(_) => bail!(
            "cannot merge the patch into the object, because the patch has a mapping where the \
             object has another type, such as a list or a string"
        ),
    };
    for (key, change) in changes.iter().filter(|(key, _)| *key != "$patch") {
        if shape.is_some() && key.starts_with('$') && key != "$ref" && key != "$schema" {
            bail!("the directive {key} is not supported; use $patch, or null to remove a field");
        }
        let field = shape.and_then(|shape| shape.field(key));
        let old = fields.remove(key).unwrap_or_default();
        let merged = match change {
            Value::Array(changes) => merge_list(old, changes, field),
            _ => strategic_merge(
                old,
                change,
                field.map(Field::shape).and_then(struct_or_item_struct),
            ),
        };
        let merged = merged.with_context(|| key.clone())?;
        if !merged.is_null() {
            fields.insert(key.clone(), merged);
        }
    }
    Ok(fields.into())
}

/// Returns the base value for merging `patch`. It depends on the `$patch` directive: `old` for
/// `merge`, and `null` for `replace`. Returns `None` for `delete`.
fn value_to_merge_patch_into(old: Value, patch: &Value) -> anyhow::Result<Option<Value>> {
    match patch["$patch"].as_str() {
        None | Some("merge") => Ok(Some(old)),
        Some("replace") => Ok(Some(Value::Null)),
        Some("delete") => Ok(None),
        Some(other) => {
            bail!("$patch: {other} is not a valid directive; use merge, replace or delete")
        }
    }
}

fn struct_or_item_struct(shape: Shape) -> Option<&'static Struct> {
    match shape {
        Shape::Struct(shape) => Some(shape),
        Shape::List(item) => struct_or_item_struct(item.shape()),
        _ => None,
    }
}

fn merge_list(old: Value, changes: &[Value], field: Option<&Field>) -> anyhow::Result<Value> {
    let (directives, changes): (Vec<&Value>, Vec<&Value>) = changes
        .iter()
        .partition(|item| item.as_object().is_some_and(|fields| fields.keys().eq(["$patch"])));
    let mut old = match value_to_merge_patch_into(
        old,
        directives.first().copied().unwrap_or(&Value::Null),
    )? {
        None => return Ok(Value::Null),
        Some(Value::Array(old)) => old,
        Some(_) => Vec::new(),
    };
    match field.map(|field| (field, field.merge)) {
        Some((field, Merge::ByKey(key))) => return merge_list_by_key(old, &changes, field, key),
        Some((_, Merge::Values)) => old.retain(|item| !changes.contains(&item)),
        _ => old.clear(),
    }
    Ok(changes.into_iter().cloned().chain(old).collect())
}

fn merge_list_by_key(
    mut old: Vec<Value>,
    changes: &[&Value],
    field: &Field,
    key: &str,
) -> anyhow::Result<Value> {
    // Some lists have a second key, such as the protocol of a port. Compare the second key only if
    // at least one item sets it.
    let keys = if let ListType::Map(keys) = field.list_type { keys } else { key };
    let second_key = keys.split(',').find(|other| {
        *other != key
            && old.iter().chain(changes.iter().copied()).any(|item| !item[*other].is_null())
    });
    let second_key_value =
        |item: &Value| second_key.map(|key| item[key].as_str().unwrap_or("TCP").to_owned());
    let mut front_items = Vec::new();
    for change in changes {
        if change[key].is_null() {
            bail!(
                "a list item in the patch has no field {key}; add this field, because it \
                 identifies the item"
            );
        }
        let has_key = |item: &Value| item[key] == change[key];
        let mut indexes: Vec<_> = (0..old.len())
            .filter(|index| {
                has_key(&old[*index]) && second_key_value(&old[*index]) == second_key_value(change)
            })
            .collect();
        if indexes.is_empty() && second_key.is_some_and(|second_key| change[second_key].is_null()) {
            indexes.extend(old.iter().position(has_key));
        }
        // If several items have the same key, replace them all with one item. Otherwise a later
        // duplicate, such as an environment variable, would override the patched item.
        let before = indexes.iter().fold(Value::Null, |_, index| old[*index].take());
        let merged = strategic_merge(before, change, struct_or_item_struct(field.shape()))?;
        match (indexes.pop(), second_key) {
            // Some lists identify their items by two fields, such as the port number and the
            // protocol. In such a list, a patched item keeps its position.
            (Some(index), Some(_)) => old[index] = merged,
            _ => front_items.push(merged),
        }
    }
    Ok(front_items.into_iter().chain(old).filter(|item| !item.is_null()).collect())
}
