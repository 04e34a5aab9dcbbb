//! The two edits that server-side apply makes to an object: merging a configuration into it, and
//! removing fields from it.

use std::collections::BTreeMap;

use serde_json::Value;

use super::tree::FieldGranularity;
use super::{Element, FieldSet, Type};

/// Merges a configuration into the object `live`, without removing any fields. List items keep
/// their order, unless the configuration orders them differently.
pub(super) fn merge_configuration(live: Value, config: &Value, object: Type<'_>) -> Value {
    merge_value(live, config, FieldGranularity::of_object(object))
}

pub(super) fn merge_value(live: Value, config: &Value, tree: FieldGranularity<'_>) -> Value {
    match (tree, live, config) {
        (
            FieldGranularity::Struct(_)
            | FieldGranularity::Schema(..)
            | FieldGranularity::Map(_)
            | FieldGranularity::Any,
            Value::Object(mut live),
            Value::Object(new),
        ) => {
            for (name, config) in new {
                let child_tree =
                    tree.find_member(name).map_or(FieldGranularity::Any, |member| member.tree);
                let merged = match live.remove(name) {
                    Some(live) => merge_value(live, config, child_tree),
                    None => config.clone(),
                };
                live.insert(name.clone(), merged);
            }
            Value::Object(live)
        }
        (
            FieldGranularity::Keyed(..) | FieldGranularity::Set | FieldGranularity::Items(_),
            Value::Array(live),
            Value::Array(new),
        ) => Value::Array(merge_list_items(live, new, tree)),
        // If a server-side apply sends `null` for an existing object that has fields, keep that
        // object unchanged.
        (
            FieldGranularity::Struct(_) | FieldGranularity::Schema(..) | FieldGranularity::Map(_),
            Value::Object(live),
            Value::Null,
        ) if !live.is_empty() => Value::Object(live),
        (
            FieldGranularity::Keyed(..) | FieldGranularity::Set | FieldGranularity::Items(_),
            Value::Array(live),
            Value::Null,
        ) if !live.is_empty() => Value::Array(live),
        (_, _, config) => config.clone(),
    }
}

/// Merges the list from a server-side apply (`config`) into the stored list (`live`), item by item.
///
/// The items of `config` keep the order that they have in `config`. Items that are only in `live`
/// are kept too. Each of them is placed before the next item of `live` that is also in `config`.
fn merge_list_items(live: Vec<Value>, config: &[Value], tree: FieldGranularity<'_>) -> Vec<Value> {
    let identify = |item: &Value| tree.identify_item(item).ok();
    let config_ids: Vec<Option<Element>> = config.iter().map(identify).collect();
    let live_ids: Vec<Option<Element>> = live.iter().map(identify).collect();
    let in_config: BTreeMap<&Element, ()> =
        config_ids.iter().flatten().map(|element| (element, ())).collect();
    let mut shared_items: BTreeMap<Element, Value> = BTreeMap::new();
    let mut live_only_items: Vec<Option<Value>> = Vec::with_capacity(live.len());
    for (element, item) in live_ids.iter().zip(live) {
        match element {
            // If several items of the stored list have the same key, only the first of them is
            // merged with the item from the request.
            Some(element) if in_config.contains_key(element) => {
                shared_items.entry(element.clone()).or_insert(item);
                live_only_items.push(None);
            }
            _ => live_only_items.push(Some(item)),
        }
    }
    let shared_ids: Vec<&Element> =
        config_ids.iter().flatten().filter(|element| shared_items.contains_key(element)).collect();
    let mut shared_ids = shared_ids.into_iter().peekable();
    let mut merged = Vec::with_capacity(live_only_items.len() + config.len());
    let mut live_index = 0;
    for (element, item) in config_ids.iter().zip(config) {
        // Advance through the stored list until the next item that is also in the request's list.
        // On the way, move the items that are only in the stored list into the result.
        while live_index < live_only_items.len()
            && (live_only_items[live_index].is_some()
                || live_ids[live_index].as_ref() != shared_ids.peek().copied())
        {
            merged.extend(live_only_items[live_index].take());
            live_index += 1;
        }
        let live = element.as_ref().and_then(|element| shared_items.remove(element));
        if element.is_some() && element.as_ref() == shared_ids.peek().copied() {
            if live_ids.get(live_index) == Some(element) {
                live_index += 1;
            }
            shared_ids.next();
        }
        merged.push(match live {
            Some(live) => merge_value(live, item, tree.list_item_granularity()),
            None => item.clone(),
        });
    }
    merged.extend(live_only_items.into_iter().skip(live_index).flatten());
    merged
}

/// Removes each field in `fields` from an object, together with everything below that field.
pub(super) fn remove_fields(value: &mut Value, fields: &FieldSet, object: Type<'_>) {
    remove_from_value(value, fields, FieldGranularity::of_object(object));
}

fn remove_from_value(value: &mut Value, fields: &FieldSet, tree: FieldGranularity<'_>) {
    match (tree, value) {
        (
            FieldGranularity::Struct(_)
            | FieldGranularity::Schema(..)
            | FieldGranularity::Map(_)
            | FieldGranularity::Any,
            Value::Object(map),
        ) => {
            for (element, fields) in &fields.children {
                let Element::Field(name) = element else { continue };
                if fields.is_member {
                    map.remove(&**name);
                } else if let Some(value) = map.get_mut(&**name) {
                    let child_tree = tree.child_granularity(element);
                    remove_from_value(value, fields, child_tree);
                    null_if_empty(value, child_tree);
                }
            }
        }
        (
            FieldGranularity::Keyed(..) | FieldGranularity::Set | FieldGranularity::Items(_),
            Value::Array(items),
        ) => items.retain_mut(|item| {
            let Ok(element) = tree.identify_item(item) else { return true };
            let Some(fields) = fields.child(&element) else { return true };
            if !fields.is_member {
                remove_from_value(item, fields, tree.list_item_granularity());
            }
            !fields.is_member
        }),
        _ => {}
    }
}

/// Sets a nullable field to `null` if all of its content has been removed. In this way, a `null` in
/// an applied configuration takes effect.
fn null_if_empty(value: &mut Value, tree: FieldGranularity<'_>) {
    let (FieldGranularity::Schema(schema, _) | FieldGranularity::Items(schema)) = tree else {
        return;
    };
    let is_empty = value.as_object().is_some_and(|map| map.is_empty())
        || value.as_array().is_some_and(Vec::is_empty);
    if schema.nullable && is_empty {
        *value = Value::Null;
    }
}
