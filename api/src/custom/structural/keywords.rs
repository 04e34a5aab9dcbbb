//! Validates the keywords in the schema of a CRD. These checks apply whether or not the schema is
//! structural.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::{
    BRANCH_KEYWORDS, MAX_REPORTED, bool_keyword, object_keyword, objects_in_list, property_schemas,
    string_keyword,
};
use crate::custom::prune::COMMON_FIELD_NAMES;
use crate::field::{Errors, Path};

const SUPPORTED_TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];

/// The position of a nested schema within the root schema. Some checks depend on this position.
#[derive(Clone, Copy)]
pub(super) struct SchemaPosition {
    is_root: bool,
    /// Whether the schema describes an object's `apiVersion`, `kind` or `metadata`, or a part of
    /// them.
    in_common_field: bool,
    /// `Some` if the schema must not have a default at this position. The text completes the error
    /// message "must not be set ...", for example with "in top-level metadata".
    no_defaults_reason: Option<&'static str>,
}

impl SchemaPosition {
    pub(super) const ROOT: SchemaPosition =
        SchemaPosition { is_root: true, in_common_field: false, no_defaults_reason: None };
}

/// Checks that a schema and all of its nested schemas use only supported keywords and values.
pub(super) fn check_schema_keywords(
    schema: &Map<String, Value>,
    path: &Path<'_>,
    position: SchemaPosition,
    errors: &mut Errors,
) {
    if errors.len() > MAX_REPORTED {
        return;
    }
    let kind = string_keyword(schema, "type");
    if kind == "null" {
        let why = "type cannot be set to null, use nullable as an alternative";
        errors.forbidden(&path.child("type"), why);
    } else if !kind.is_empty() && !SUPPORTED_TYPES.contains(&kind) {
        errors.not_supported(&path.child("type"), kind, &SUPPORTED_TYPES);
    }
    if let Some(reason) = position.no_defaults_reason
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
    if !string_keyword(schema, "$schema").is_empty() {
        errors.forbidden(&path.child("$schema"), "$schema is not supported");
    }
    if schema.get("items").is_some_and(Value::is_array) {
        let why = "items must be a schema object and not an array";
        errors.forbidden(&path.child("items"), why);
    }
    if position.in_common_field && bool_keyword(schema, "x-kubernetes-embedded-resource") {
        let path = path.child("x-kubernetes-embedded-resource");
        errors.forbidden(&path, "must not be used inside of resource meta");
    }
    if bool_keyword(schema, "uniqueItems") {
        let why =
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.forbidden(&path.child("uniqueItems"), why);
    }
    let inner = SchemaPosition { is_root: false, ..position };
    let has_properties =
        object_keyword(schema, "properties").is_some_and(|fields| !fields.is_empty());
    let additional_path = path.child("additionalProperties");
    match schema.get("additionalProperties") {
        None | Some(Value::Null) => {}
        Some(value) => {
            if has_properties && *value != Value::Bool(true) {
                let why = "additionalProperties and properties are mutual exclusive";
                errors.forbidden(&additional_path, why);
            }
            if let Some(schema) = value.as_object() {
                let reason = "inside additionalProperties applying to object metadata";
                let no_defaults_reason = if position.in_common_field {
                    Some(reason)
                } else {
                    position.no_defaults_reason
                };
                check_schema_keywords(
                    schema,
                    &additional_path,
                    SchemaPosition { no_defaults_reason, ..inner },
                    errors,
                );
            }
        }
    }
    let is_resource = position.is_root || bool_keyword(schema, "x-kubernetes-embedded-resource");
    let field_path = path.child("properties");
    for (name, schema) in property_schemas(schema) {
        let mut inner = inner;
        if is_resource && COMMON_FIELD_NAMES.contains(&name.as_str()) {
            inner.in_common_field = true;
            if position.is_root {
                inner.no_defaults_reason = Some(match name.as_str() {
                    "apiVersion" => "in top-level apiVersion",
                    "kind" => "in top-level kind",
                    _ => "in top-level metadata",
                });
            }
        }
        check_schema_keywords(schema, &field_path.key(name), inner, errors);
    }
    for name in BRANCH_KEYWORDS {
        let branches = path.child(name);
        for (index, branch) in objects_in_list(schema, name) {
            check_schema_keywords(branch, &branches.index(index), inner, errors);
        }
    }
    for name in ["not", "items"] {
        if let Some(schema) = object_keyword(schema, name) {
            check_schema_keywords(schema, &path.child(name), inner, errors);
        }
    }
    if schema.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(false)) {
        let path = path.child("x-kubernetes-preserve-unknown-fields");
        errors.invalid(&path, false, "must be true or undefined");
    }
    check_map_and_list_types(schema, path, errors);
    check_cel_rule_fields(schema, path, errors);
}

/// Checks `x-kubernetes-map-type`, `x-kubernetes-list-type` and the keys of a list. These keywords
/// control how server-side apply merges a value.
fn check_map_and_list_types(schema: &Map<String, Value>, path: &Path<'_>, errors: &mut Errors) {
    let kind = string_keyword(schema, "type");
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
    let items = object_keyword(schema, "items");
    if matches!(list_type, Some("set" | "map"))
        && let Some(items) = items
        && bool_keyword(items, "nullable")
    {
        let why = format!(
            "cannot be nullable when x-kubernetes-list-type is {}",
            list_type.unwrap_or("")
        );
        errors.forbidden(&items_path.child("nullable"), why);
    }
    match (list_type, items) {
        (Some("set"), Some(items)) => {
            let (name, is_atomic) = match string_keyword(items, "type") {
                "array" => {
                    let name = "x-kubernetes-list-type";
                    (name, matches!(string_keyword(items, name), "" | "atomic"))
                }
                "object" => {
                    let name = "x-kubernetes-map-type";
                    (name, string_keyword(items, name) == "atomic")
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
            check_list_map_keys(items, &keys, &items_path, &keys_path, errors);
        }
        _ => {}
    }
}

fn check_list_map_keys(
    items: &Map<String, Value>,
    keys: &[&str],
    path: &Path<'_>,
    keys_path: &Path<'_>,
    errors: &mut Errors,
) {
    if string_keyword(items, "type") != "object" {
        let why = "must be object if parent array's x-kubernetes-list-type is map";
        return errors.invalid(&path.child("type"), string_keyword(items, "type"), why);
    }
    let mut seen = HashSet::new();
    let fields = path.child("properties");
    let required = items.get("required").and_then(Value::as_array).into_iter().flatten();
    let required: HashSet<&str> = required.filter_map(Value::as_str).collect();
    for key in keys {
        // Check that each name in `x-kubernetes-list-map-keys` is unique and is a declared
        // property. The error for a violation quotes the whole list of names, so return after the
        // first violation.
        if !seen.insert(key) {
            return errors.invalid(keys_path, json!(keys), "must not contain duplicate entries");
        }
        let Some(schema) = object_keyword(items, "properties")
            .and_then(|properties| object_keyword(properties, key))
        else {
            let why = "entries must all be names of item properties";
            return errors.invalid(keys_path, json!(keys), why);
        };
        let field = fields.key(key);
        if matches!(string_keyword(schema, "type"), "array" | "object") {
            let why = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.invalid(&field.child("type"), string_keyword(schema, "type"), why);
        }
        if !required.contains(key) && schema.get("default").is_none_or(Value::is_null) {
            let why = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.required(&field.child("default"), why);
        }
        if bool_keyword(schema, "nullable") {
            let why = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.forbidden(&field.child("nullable"), why);
        }
    }
}

/// Checks the fields of each CEL validation rule, such as `message`. This does not compile the
/// expressions.
fn check_cel_rule_fields(schema: &Map<String, Value>, path: &Path<'_>, errors: &mut Errors) {
    const REASONS: [&str; 4] =
        ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
    let has_line_breaks = |text: &str| text.contains(['\n', '\r']);
    let rules_path = path.child("x-kubernetes-validations");
    for (index, rule) in objects_in_list(schema, "x-kubernetes-validations") {
        let path = rules_path.index(index);
        let expression = string_keyword(rule, "rule");
        let message = string_keyword(rule, "message");
        let message_path = path.child("message");
        if expression.trim().is_empty() {
            errors.required(&path.child("rule"), "rule is not specified");
        } else if !message.is_empty() && message.trim().is_empty() {
            errors.invalid(&message_path, message, "message must be non-empty if specified");
        } else if has_line_breaks(message.trim()) {
            errors.invalid(&message_path, message, "message must not contain line breaks");
        } else if has_line_breaks(expression.trim()) && message.trim().is_empty() {
            let why = "message must be specified if rule contains line breaks";
            errors.required(&message_path, why);
        }
        for name in ["messageExpression", "fieldPath"] {
            let Some(value) = rule.get(name).and_then(Value::as_str) else { continue };
            if !value.is_empty() && value.trim().is_empty() {
                let why = format!("{name} must be non-empty if specified");
                errors.invalid(&path.child(name), value, why);
            } else if name == "fieldPath" && has_line_breaks(value) {
                errors.invalid(&path.child(name), value, "fieldPath must not contain line breaks");
            }
        }
        let reason = rule.get("reason").and_then(Value::as_str);
        errors.one_of(&path.child("reason"), reason, &REASONS);
    }
}
