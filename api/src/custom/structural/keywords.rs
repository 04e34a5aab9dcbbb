//! Rules for the keywords of every schema, structural or not.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::{BRANCHES, MAX_REPORTED, flag, object, properties, schemas, text};
use crate::custom::prune::META;
use crate::field::{Errors, Path};

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];

/// Position of a schema, on which some rules depend.
#[derive(Clone, Copy)]
pub(super) struct Place {
    root: bool,
    /// Inside `apiVersion`, `kind` or `metadata` of an object.
    in_meta: bool,
    /// Reason for which defaults are forbidden.
    no_defaults: Option<&'static str>,
}

impl Place {
    pub(super) const ROOT: Place = Place { root: true, in_meta: false, no_defaults: None };
}

/// Checks the rules that hold for every schema.
pub(super) fn general(
    schema: &Map<String, Value>,
    path: &Path<'_>,
    place: Place,
    errors: &mut Errors,
) {
    if errors.len() > MAX_REPORTED {
        return;
    }
    let kind = text(schema, "type");
    if kind == "null" {
        let why = "type cannot be set to null, use nullable as an alternative";
        errors.forbidden(&path.child("type"), why);
    } else if !kind.is_empty() && !TYPES.contains(&kind) {
        errors.not_supported(&path.child("type"), kind, &TYPES);
    }
    if let Some(reason) = place.no_defaults
        && schema.get("default").is_some_and(|value| !value.is_null())
    {
        errors.forbidden(&path.child("default"), format!("must not be set {reason}"));
    }
    for name in
        ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"]
    {
        if schema.get(name).is_some_and(|value| !value.is_null()) {
            errors.forbidden(&path.child(name), format!("{name} is not supported"));
        }
    }
    if !text(schema, "$schema").is_empty() {
        errors.forbidden(&path.child("$schema"), "$schema is not supported");
    }
    if schema.get("items").is_some_and(Value::is_array) {
        let why = "items must be a schema object and not an array";
        errors.forbidden(&path.child("items"), why);
    }
    if place.in_meta && flag(schema, "x-kubernetes-embedded-resource") {
        let path = path.child("x-kubernetes-embedded-resource");
        errors.forbidden(&path, "must not be used inside of resource meta");
    }
    if flag(schema, "uniqueItems") {
        let why =
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.forbidden(&path.child("uniqueItems"), why);
    }
    let inner = Place { root: false, ..place };
    let fields = object(schema, "properties").is_some_and(|fields| !fields.is_empty());
    let additional = path.child("additionalProperties");
    match schema.get("additionalProperties") {
        None | Some(Value::Null) => {}
        Some(value) => {
            if fields && *value != Value::Bool(true) {
                let why = "additionalProperties and properties are mutual exclusive";
                errors.forbidden(&additional, why);
            }
            if let Some(schema) = value.as_object() {
                let reason = "inside additionalProperties applying to object metadata";
                let no_defaults = if place.in_meta { Some(reason) } else { place.no_defaults };
                general(schema, &additional, Place { no_defaults, ..inner }, errors);
            }
        }
    }
    let whole = place.root || flag(schema, "x-kubernetes-embedded-resource");
    let field_path = path.child("properties");
    for (name, schema) in properties(schema) {
        let mut inner = inner;
        if whole && META.contains(&name.as_str()) {
            inner.in_meta = true;
            if place.root {
                inner.no_defaults = Some(match name.as_str() {
                    "apiVersion" => "in top-level apiVersion",
                    "kind" => "in top-level kind",
                    _ => "in top-level metadata",
                });
            }
        }
        general(schema, &field_path.key(name), inner, errors);
    }
    for name in BRANCHES {
        let branches = path.child(name);
        for (at, branch) in schemas(schema, name) {
            general(branch, &branches.index(at), inner, errors);
        }
    }
    for name in ["not", "items"] {
        if let Some(schema) = object(schema, name) {
            general(schema, &path.child(name), inner, errors);
        }
    }
    if schema.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(false)) {
        let path = path.child("x-kubernetes-preserve-unknown-fields");
        errors.invalid(&path, false, "must be true or undefined");
    }
    ownership(schema, path, errors);
    rules(schema, path, errors);
}

/// Checks the type of a map or list for server-side apply.
fn ownership(schema: &Map<String, Value>, path: &Path<'_>, errors: &mut Errors) {
    let kind = text(schema, "type");
    for (name, wanted, values) in [
        ("x-kubernetes-map-type", "object", &["atomic", "granular"][..]),
        ("x-kubernetes-list-type", "array", &["atomic", "set", "map"][..]),
    ] {
        let Some(value) = schema.get(name).and_then(Value::as_str) else { continue };
        if kind != wanted {
            let why = format!("must be {wanted} if {name} is specified");
            match kind {
                "" => errors.required(&path.child("type"), why),
                kind => errors.invalid(&path.child("type"), kind, why),
            }
        }
        errors.one_of(&path.child(name), Some(value), values);
    }
    let list_type = schema.get("x-kubernetes-list-type").and_then(Value::as_str);
    let keys: Vec<&str> = (schema.get("x-kubernetes-list-map-keys").and_then(Value::as_array))
        .map(|keys| keys.iter().filter_map(Value::as_str).collect())
        .unwrap_or_default();
    let type_path = path.child("x-kubernetes-list-type");
    let keys_path = path.child("x-kubernetes-list-map-keys");
    if !keys.is_empty() && list_type != Some("map") {
        let why = "must be map if x-kubernetes-list-map-keys is non-empty";
        match list_type {
            None => errors.required(&type_path, why),
            Some(other) => errors.invalid(&type_path, other, why),
        }
    }
    let items_path = path.child("items");
    let items = object(schema, "items");
    if let (Some("set" | "map"), Some(items)) = (list_type, items)
        && flag(items, "nullable")
    {
        let why = format!(
            "cannot be nullable when x-kubernetes-list-type is {}",
            list_type.unwrap_or("")
        );
        errors.forbidden(&items_path.child("nullable"), why);
    }
    match (list_type, items) {
        (Some("set"), Some(items)) => {
            let (name, is_atomic) = match text(items, "type") {
                "array" => {
                    let name = "x-kubernetes-list-type";
                    (name, matches!(text(items, name), "" | "atomic"))
                }
                "object" => {
                    let name = "x-kubernetes-map-type";
                    (name, text(items, name) == "atomic")
                }
                _ => return,
            };
            if !is_atomic {
                let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
                let value = items.get(name).cloned().unwrap_or_default();
                errors.invalid(&items_path.child(name), value, why);
            }
        }
        (Some("map"), items) => {
            if keys.is_empty() {
                let why = "must not be empty if x-kubernetes-list-type is map";
                errors.required(&keys_path, why);
            }
            let Some(items) = items else {
                let why = "must have a schema if x-kubernetes-list-type is map";
                return errors.required(&items_path, why);
            };
            list_of_maps(items, &keys, &items_path, &keys_path, errors);
        }
        _ => {}
    }
}

fn list_of_maps(
    items: &Map<String, Value>,
    keys: &[&str],
    path: &Path<'_>,
    keys_path: &Path<'_>,
    errors: &mut Errors,
) {
    if text(items, "type") != "object" {
        let why = "must be object if parent array's x-kubernetes-list-type is map";
        return errors.invalid(&path.child("type"), text(items, "type"), why);
    }
    let mut seen = HashSet::new();
    let fields = path.child("properties");
    let required = items.get("required").and_then(Value::as_array).into_iter().flatten();
    let required: HashSet<&str> = required.filter_map(Value::as_str).collect();
    for key in keys {
        // These two errors quote all keys, so there is only one.
        if !seen.insert(key) {
            return errors.invalid(keys_path, json!(keys), "must not contain duplicate entries");
        }
        let Some(schema) = object(items, "properties").and_then(|all| object(all, key)) else {
            let why = "entries must all be names of item properties";
            return errors.invalid(keys_path, json!(keys), why);
        };
        let field = fields.key(key);
        if matches!(text(schema, "type"), "array" | "object") {
            let why = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.invalid(&field.child("type"), text(schema, "type"), why);
        }
        if !required.contains(key) && schema.get("default").is_none_or(Value::is_null) {
            let why = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.required(&field.child("default"), why);
        }
        if flag(schema, "nullable") {
            let why = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.forbidden(&field.child("nullable"), why);
        }
    }
}

/// Checks the fields of CEL rules, apart from the expressions.
fn rules(schema: &Map<String, Value>, path: &Path<'_>, errors: &mut Errors) {
    const REASONS: [&str; 4] =
        ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
    let has_breaks = |text: &str| text.contains(['\n', '\r']);
    let all = path.child("x-kubernetes-validations");
    for (at, rule) in schemas(schema, "x-kubernetes-validations") {
        let path = all.index(at);
        let (text, message) = (text(rule, "rule"), text(rule, "message"));
        let message_path = path.child("message");
        if text.trim().is_empty() {
            errors.required(&path.child("rule"), "rule is not specified");
        } else if !message.is_empty() && message.trim().is_empty() {
            errors.invalid(&message_path, message, "message must be non-empty if specified");
        } else if has_breaks(message.trim()) {
            errors.invalid(&message_path, message, "message must not contain line breaks");
        } else if has_breaks(text.trim()) && message.trim().is_empty() {
            let why = "message must be specified if rule contains line breaks";
            errors.required(&message_path, why);
        }
        for name in ["messageExpression", "fieldPath"] {
            let Some(value) = rule.get(name).and_then(Value::as_str) else { continue };
            if !value.is_empty() && value.trim().is_empty() {
                let why = format!("{name} must be non-empty if specified");
                errors.invalid(&path.child(name), value, why);
            } else if name == "fieldPath" && has_breaks(value) {
                errors.invalid(&path.child(name), value, "fieldPath must not contain line breaks");
            }
        }
        let reason = rule.get("reason").and_then(Value::as_str);
        errors.one_of(&path.child("reason"), reason, &REASONS);
    }
}
