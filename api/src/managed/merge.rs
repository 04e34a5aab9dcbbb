//! Merges a configuration into an object, and removes fields from one.

use std::collections::BTreeMap;

use serde_json::Value;

use super::tree::Tree;
use super::{Element, FieldSet, Type};

/// Merges a configuration into an object without removing anything. Lists keep
/// the object's order unless the configuration has another one.
pub(super) fn merge(live: Value, config: &Value, object: Type<'_>) -> Value {
    walk(live, config, Tree::of_object(object))
}

pub(super) fn walk(live: Value, config: &Value, tree: Tree<'_>) -> Value {
    match (tree, live, config) {
        (
            Tree::Struct(_) | Tree::Schema(..) | Tree::Map(_) | Tree::Any,
            Value::Object(mut live),
            Value::Object(new),
        ) => {
            for (name, config) in new {
                let below = tree.member(name).map_or(Tree::Any, |member| member.tree);
                let merged = match live.remove(name) {
                    Some(live) => walk(live, config, below),
                    None => config.clone(),
                };
                live.insert(name.clone(), merged);
            }
            Value::Object(live)
        }
        (Tree::Keyed(..) | Tree::Set | Tree::Items(_), Value::Array(live), Value::Array(new)) => {
            Value::Array(items(live, new, tree))
        }
        // A null for a non-empty object leaves the object as it is.
        (Tree::Struct(_) | Tree::Schema(..) | Tree::Map(_), Value::Object(live), Value::Null)
            if !live.is_empty() =>
        {
            Value::Object(live)
        }
        (Tree::Keyed(..) | Tree::Set | Tree::Items(_), Value::Array(live), Value::Null)
            if !live.is_empty() =>
        {
            Value::Array(live)
        }
        (_, _, config) => config.clone(),
    }
}

/// Merges lists by item. The configuration orders its own items. Items that
/// only the object has keep their place before the next common item.
fn items(live: Vec<Value>, config: &[Value], tree: Tree<'_>) -> Vec<Value> {
    let identify = |item: &Value| tree.identify(item).ok();
    let wanted: Vec<Option<Element>> = config.iter().map(identify).collect();
    let order: Vec<Option<Element>> = live.iter().map(identify).collect();
    let has: BTreeMap<&Element, ()> = wanted.iter().flatten().map(|e| (e, ())).collect();
    let mut held: BTreeMap<Element, Value> = BTreeMap::new();
    let mut rest: Vec<Option<Value>> = Vec::with_capacity(live.len());
    for (element, item) in order.iter().zip(live) {
        match element {
            // The first of several items with the same key is merged.
            Some(element) if has.contains_key(element) => {
                held.entry(element.clone()).or_insert(item);
                rest.push(None);
            }
            _ => rest.push(Some(item)),
        }
    }
    let shared: Vec<&Element> =
        wanted.iter().flatten().filter(|element| held.contains_key(element)).collect();
    let mut shared = shared.into_iter().peekable();
    let mut merged = Vec::with_capacity(rest.len() + config.len());
    let mut at = 0;
    for (element, item) in wanted.iter().zip(config) {
        // Copies the object's items up to the next common one.
        while at < rest.len()
            && (rest[at].is_some() || order[at].as_ref() != shared.peek().copied())
        {
            merged.extend(rest[at].take());
            at += 1;
        }
        let live = element.as_ref().and_then(|element| held.remove(element));
        if element.is_some() && element.as_ref() == shared.peek().copied() {
            if order.get(at) == Some(element) {
                at += 1;
            }
            shared.next();
        }
        merged.push(match live {
            Some(live) => walk(live, item, tree.item()),
            None => item.clone(),
        });
    }
    merged.extend(rest.into_iter().skip(at).flatten());
    merged
}

/// Removes the fields of the set from the object, each with everything below
/// it.
pub(super) fn remove(value: &mut Value, gone: &FieldSet, object: Type<'_>) {
    take_out(value, gone, Tree::of_object(object));
}

fn take_out(value: &mut Value, gone: &FieldSet, tree: Tree<'_>) {
    match (tree, value) {
        (Tree::Struct(_) | Tree::Schema(..) | Tree::Map(_) | Tree::Any, Value::Object(map)) => {
            for (element, gone) in &gone.children {
                let Element::Field(name) = element else { continue };
                if gone.member {
                    map.remove(&**name);
                } else if let Some(value) = map.get_mut(&**name) {
                    let below = tree.below(element);
                    take_out(value, gone, below);
                    null_if_empty(value, below);
                }
            }
        }
        (Tree::Keyed(..) | Tree::Set | Tree::Items(_), Value::Array(items)) => {
            items.retain_mut(|item| {
                let Ok(element) = tree.identify(item) else { return true };
                let Some(gone) = gone.child(&element) else { return true };
                if !gone.member {
                    take_out(item, gone, tree.item());
                }
                !gone.member
            })
        }
        _ => {}
    }
}

/// A nullable field that has lost all its content becomes `null`. That is how an applier's
/// `null` takes effect.
fn null_if_empty(value: &mut Value, tree: Tree<'_>) {
    let (Tree::Schema(schema, _) | Tree::Items(schema)) = tree else { return };
    let is_empty = value.as_object().is_some_and(|map| map.is_empty())
        || value.as_array().is_some_and(Vec::is_empty);
    if schema.nullable && is_empty {
        *value = Value::Null;
    }
}
