//! Rules for the schemas of CustomResourceDefinitions, with upstream's messages.
//!
//! A structural schema gives every field one type, outside of `allOf`, `anyOf`,
//! `oneOf` and `not`. Only then is it clear which fields to prune and to default, and
//! how clients merge lists.

use std::collections::HashSet;

use serde_json::{Map, Value, json};
use skiff_cel::Pattern;

use super::default::Defaulter;
use super::prune::{META, prune_part};
use super::rules::check_schema;
use super::schema::Schema;
use super::validate;
use crate::field::{Errors, FieldError, Path};

/// Fields that a root schema may have beside a `status` subresource, as upstream's
/// message lists them.
const AT_ROOT: &[(&str, &str)] = &[
    ("description", "Description"),
    ("type", "Type"),
    ("format", "Format"),
    ("title", "Title"),
    ("maximum", "Maximum"),
    ("exclusiveMaximum", "ExclusiveMaximum"),
    ("minimum", "Minimum"),
    ("exclusiveMinimum", "ExclusiveMinimum"),
    ("maxLength", "MaxLength"),
    ("minLength", "MinLength"),
    ("pattern", "Pattern"),
    ("maxItems", "MaxItems"),
    ("minItems", "MinItems"),
    ("uniqueItems", "UniqueItems"),
    ("multipleOf", "MultipleOf"),
    ("required", "Required"),
    ("items", "Items"),
    ("properties", "Properties"),
    ("externalDocs", "ExternalDocs"),
    ("example", "Example"),
    ("x-kubernetes-preserve-unknown-fields", "XPreserveUnknownFields"),
    ("x-kubernetes-validations", "XValidations"),
];

/// Greatest number of reported errors.
const MAX_REPORTED: usize = 100;

/// Greatest size of all regular expressions in a schema.
const MAX_STATES: usize = 500_000;

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];

const BRANCHES: [&str; 3] = ["allOf", "anyOf", "oneOf"];

/// Checks an `openAPIV3Schema` at a path. `has_status` tells whether the version has
/// the subresource `status`.
pub(crate) fn check(schema: &Value, path: &Path<'_>, has_status: bool) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let Some(map) = schema.as_object() else { return Vec::new() };
    if has_status {
        root_beside_status(map, path, &mut errors);
    }
    if flag(map, "nullable") {
        errors.forbidden(&path.child("nullable"), "nullable cannot be true at the root");
    }
    let before = errors.len();
    structure(map, Level::Root, path, &mut errors);
    complete(map, Some(map), path, path, &mut errors);
    let is_structural = errors.len() == before;
    general(map, path, Place::ROOT, &mut errors);
    Patterns::default().check(map, path, &mut errors);
    let mut found = errors.into_vec();
    if is_structural && found.is_empty() {
        let compiled = Schema::read(schema);
        defaults(&compiled, &mut Defaulter::default(), &mut path.to_string(), &mut found);
    }
    if found.is_empty() {
        found = check_schema(schema, &path.to_string());
    }
    // Problems of the same field may come from two rules.
    let mut seen = HashSet::new();
    found.retain(|error| seen.insert((error.field.clone(), error.detail.clone())));
    found.truncate(MAX_REPORTED);
    found
}

fn flag(schema: &Map<String, Value>, name: &str) -> bool {
    schema.get(name).and_then(Value::as_bool).unwrap_or(false)
}

fn text<'a>(schema: &'a Map<String, Value>, name: &str) -> &'a str {
    schema.get(name).and_then(Value::as_str).unwrap_or_default()
}

fn object<'a>(schema: &'a Map<String, Value>, name: &str) -> Option<&'a Map<String, Value>> {
    schema.get(name).and_then(Value::as_object)
}

fn schemas<'a>(
    schema: &'a Map<String, Value>,
    name: &str,
) -> impl Iterator<Item = (usize, &'a Map<String, Value>)> + use<'a> {
    let list = schema.get(name).and_then(Value::as_array);
    list.into_iter().flatten().enumerate().filter_map(|(at, one)| Some((at, one.as_object()?)))
}

fn properties(schema: &Map<String, Value>) -> impl Iterator<Item = (&String, &Map<String, Value>)> {
    let properties = object(schema, "properties").into_iter().flatten();
    properties.filter_map(|(name, schema)| Some((name, schema.as_object()?)))
}

fn root_beside_status(schema: &Map<String, Value>, path: &Path<'_>, errors: &mut Errors) {
    let kind = text(schema, "type");
    if !kind.is_empty() && kind != "object" {
        let why = r#"only "object" is allowed as the type at the root of the schema if the status subresource is enabled"#;
        errors.invalid(&path.child("type"), kind, why);
    }
    let allowed = |name: &String| AT_ROOT.iter().any(|(known, _)| known == name);
    let is_set = |value: &Value| !matches!(value, Value::Null | Value::Bool(false));
    if schema.iter().any(|(name, value)| is_set(value) && !allowed(name)) {
        let names: Vec<&str> = AT_ROOT.iter().map(|(_, name)| *name).collect();
        let why = format!(
            "only [{}] fields are allowed at the root of the schema if the status subresource is enabled",
            names.join(" ")
        );
        errors.invalid(path, Value::Null, why);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Checks that every value has one type, and that `x-kubernetes-` fields agree.
fn structure(schema: &Map<String, Value>, level: Level, path: &Path<'_>, errors: &mut Errors) {
    let kind = text(schema, "type");
    let (embedded, preserves, int_or_string) = (
        flag(schema, "x-kubernetes-embedded-resource"),
        flag(schema, "x-kubernetes-preserve-unknown-fields"),
        flag(schema, "x-kubernetes-int-or-string"),
    );
    let type_path = path.child("type");
    match object(schema, "items") {
        None if kind == "array" => errors.required(&path.child("items"), "must be specified"),
        items => {
            if let Some(items) = items {
                structure(items, Level::Item, &path.child("items"), errors);
            }
        }
    }
    let fields = path.child("properties");
    for (name, schema) in properties(schema) {
        structure(schema, Level::Field, &fields.key(name), errors);
    }
    if let Some(additional) = schema.get("additionalProperties").filter(|set| !set.is_null()) {
        let path = path.child("additionalProperties");
        if level == Level::Root {
            errors.forbidden(&path, "must not be used at the root");
        }
        if embedded {
            let why = "must not be used if x-kubernetes-embedded-resource is set";
            errors.forbidden(&path, why);
        }
        if let Some(additional) = additional.as_object() {
            structure(additional, Level::Field, &path, errors);
        }
    }
    for (set, name) in [
        (preserves, "x-kubernetes-preserve-unknown-fields"),
        (embedded, "x-kubernetes-embedded-resource"),
    ] {
        if int_or_string && set {
            let why = "must be false if x-kubernetes-int-or-string is true";
            errors.invalid(&path.child(name), true, why);
        }
    }
    let any_of = is_int_or_string(schema);
    let first = schemas(schema, "allOf").next().is_some_and(|(_, first)| is_int_or_string(first));
    value_rules(schema, any_of, first, path, errors);

    if embedded && kind != "object" {
        let why = "must be object if x-kubernetes-embedded-resource is true";
        match kind {
            "" => errors.required(&type_path, why),
            kind => errors.invalid(&type_path, kind, why),
        }
    } else if kind.is_empty() && !int_or_string && !preserves {
        errors.required(
            &type_path,
            match level {
                Level::Root => "must not be empty at the root",
                Level::Item => "must not be empty for specified array items",
                Level::Field => "must not be empty for specified object fields",
            },
        );
    }
    if level == Level::Root && !kind.is_empty() && kind != "object" {
        errors.invalid(&type_path, kind, "must be object at the root");
    }
    if level == Level::Root || embedded {
        for (name, wanted) in META.iter().zip(["string", "string", "object"]) {
            let Some(schema) = object(schema, "properties").and_then(|all| object(all, name))
            else {
                continue;
            };
            let field = fields.key(name);
            let kind = text(schema, "type");
            if kind != wanted {
                errors.invalid(&field.child("type"), kind, format!("must be {wanted}"));
            }
            if *name == "metadata" && level == Level::Root && restricts_metadata(schema) {
                let why = "must not specify anything other than name and generateName, but metadata is implicitly specified";
                errors.forbidden(&field, why);
            }
        }
    }
    if embedded && !preserves && object(schema, "properties").is_none_or(Map::is_empty) {
        let why = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.required(&fields, why);
    }
}

/// Whether the schema of `metadata` describes more than the two names.
fn restricts_metadata(schema: &Map<String, Value>) -> bool {
    schema.iter().any(|(name, value)| match (name.as_str(), value) {
        ("type" | "description" | "title" | "default", _) | (_, Value::Null) => false,
        ("properties", Value::Object(all)) => {
            all.keys().any(|name| !matches!(name.as_str(), "name" | "generateName"))
        }
        _ => true,
    })
}

/// Whether a schema has `anyOf: [{type: integer}, {type: string}]`.
fn is_int_or_string(schema: &Map<String, Value>) -> bool {
    schema.get("anyOf") == Some(&json!([{"type": "integer"}, {"type": "string"}]))
}

/// Checks `allOf`, `anyOf`, `oneOf` and `not`. The two flags except the
/// form of integers or strings, here and in the first of `allOf`.
fn value_rules(
    schema: &Map<String, Value>,
    skip_any_of: bool,
    skip_first: bool,
    path: &Path<'_>,
    errors: &mut Errors,
) {
    for name in BRANCHES {
        if name == "anyOf" && skip_any_of {
            continue;
        }
        let branches = path.child(name);
        for (at, branch) in schemas(schema, name) {
            let skip = skip_first && name == "allOf" && at == 0;
            nested(branch, skip, &branches.index(at), errors);
        }
    }
    if let Some(not) = object(schema, "not") {
        nested(not, false, &path.child("not"), errors);
    }
}

/// Regular expressions that are known to be valid, and the sum of their sizes. Generated
/// schemas have few distinct ones.
#[derive(Default)]
struct Patterns<'a> {
    valid: HashSet<&'a str>,
    states: usize,
}

impl<'a> Patterns<'a> {
    /// Checks the regular expressions of a schema.
    fn check(&mut self, schema: &'a Map<String, Value>, path: &Path<'_>, errors: &mut Errors) {
        let pattern = text(schema, "pattern");
        if !pattern.is_empty()
            && !self.valid.contains(pattern)
            && errors.len() <= MAX_REPORTED
            && let Err(why) = self.add(pattern)
        {
            let why = format!("must be a valid regular expression, but isn't: {why}");
            errors.invalid(&path.child("pattern"), pattern, why);
        }
        for name in BRANCHES {
            let branches = path.child(name);
            for (at, branch) in schemas(schema, name) {
                self.check(branch, &branches.index(at), errors);
            }
        }
        for name in ["not", "items", "additionalProperties"] {
            if let Some(inner) = object(schema, name) {
                self.check(inner, &path.child(name), errors);
            }
        }
        let fields = path.child("properties");
        for (name, schema) in properties(schema) {
            self.check(schema, &fields.key(name), errors);
        }
    }

    fn add(&mut self, pattern: &'a str) -> Result<(), String> {
        // Compiling takes time by the size.
        self.states += Pattern::sized(pattern)?.states();
        if self.states > MAX_STATES {
            return Err("all expressions of the schema together are too large".to_owned());
        }
        Pattern::new(pattern)?;
        self.valid.insert(pattern);
        Ok(())
    }
}

/// Checks a branch, which may only limit values.
fn nested(schema: &Map<String, Value>, skip_any_of: bool, path: &Path<'_>, errors: &mut Errors) {
    value_rules(schema, skip_any_of, false, path, errors);
    if let Some(items) = object(schema, "items") {
        nested(items, false, &path.child("items"), errors);
    }
    let fields = path.child("properties");
    for (name, schema) in properties(schema) {
        nested(schema, false, &fields.key(name), errors);
    }
    for (name, rule) in [
        ("type", "empty"),
        ("additionalProperties", "undefined"),
        ("default", "undefined"),
        ("title", "empty"),
        ("description", "empty"),
        ("nullable", "false"),
        ("x-kubernetes-preserve-unknown-fields", "false"),
        ("x-kubernetes-embedded-resource", "false"),
        ("x-kubernetes-int-or-string", "false"),
        ("x-kubernetes-list-map-keys", "empty"),
        ("x-kubernetes-list-type", "undefined"),
        ("x-kubernetes-map-type", "undefined"),
    ] {
        let is_set = |value: &Value| match value {
            Value::Null | Value::Bool(false) => false,
            Value::String(text) => !text.is_empty(),
            _ => true,
        };
        if schema.get(name).is_some_and(is_set) {
            errors.forbidden(&path.child(name), format!("must be {rule} to be structural"));
        }
    }
    if object(schema, "properties").is_some_and(|all| all.contains_key("metadata")) {
        errors.forbidden(&fields.key("metadata"), "must not be specified in a nested context");
    }
}

/// Checks that what branches describe is described outside of them too. `outer` is the
/// schema of the same value outside. As upstream, only the branches of the root count.
fn complete(
    schema: &Map<String, Value>,
    outer: Option<&Map<String, Value>>,
    path: &Path<'_>,
    outer_path: &Path<'_>,
    errors: &mut Errors,
) {
    let Some(outer) = outer else {
        return errors.required(outer_path, format!("because it is defined in {path}"));
    };
    for name in BRANCHES {
        let branches = path.child(name);
        for (at, branch) in schemas(schema, name) {
            complete(branch, Some(outer), &branches.index(at), outer_path, errors);
        }
    }
    if let Some(not) = object(schema, "not") {
        complete(not, Some(outer), &path.child("not"), outer_path, errors);
    }
    if std::ptr::eq(schema, outer) {
        return;
    }
    if let Some(items) = object(schema, "items") {
        let outer = object(outer, "items");
        complete(items, outer, &path.child("items"), &outer_path.child("items"), errors);
    }
    let (fields, outer_fields) = (path.child("properties"), outer_path.child("properties"));
    for (name, schema) in properties(schema) {
        let outer = object(outer, "properties").and_then(|all| object(all, name));
        complete(schema, outer, &fields.key(name), &outer_fields.key(name), errors);
    }
}

/// Position of a schema, on which some rules depend.
#[derive(Clone, Copy)]
struct Place {
    root: bool,
    /// Inside `apiVersion`, `kind` or `metadata` of an object.
    in_meta: bool,
    /// Reason for which defaults are forbidden.
    no_defaults: Option<&'static str>,
}

impl Place {
    const ROOT: Place = Place { root: true, in_meta: false, no_defaults: None };
}

/// Checks the rules that hold for every schema.
fn general(schema: &Map<String, Value>, path: &Path<'_>, place: Place, errors: &mut Errors) {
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
    let (type_path, keys_path) =
        (path.child("x-kubernetes-list-type"), path.child("x-kubernetes-list-map-keys"));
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
    let required = items.get("required").and_then(Value::as_array);
    for key in keys {
        if !seen.insert(key) {
            errors.invalid(keys_path, json!(keys), "must not contain duplicate entries");
        }
        let Some(schema) = object(items, "properties").and_then(|all| object(all, key)) else {
            errors.invalid(keys_path, json!(keys), "entries must all be names of item properties");
            continue;
        };
        let field = fields.key(key);
        if matches!(text(schema, "type"), "array" | "object") {
            let why = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.invalid(&field.child("type"), text(schema, "type"), why);
        }
        let is_required = required.is_some_and(|names| names.iter().any(|name| name == key));
        if !is_required && schema.get("default").is_none_or(Value::is_null) {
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

/// Checks that the defaults are valid values without unknown fields.
fn defaults(
    schema: &Schema,
    defaulter: &mut Defaulter,
    path: &mut String,
    found: &mut Vec<FieldError>,
) {
    if defaulter.is_full() {
        return;
    }
    let length = path.len();
    if let Some(default) = &schema.default {
        path.push_str(".default");
        let mut pruned = (**default).clone();
        if !prune_part(&mut pruned, schema).is_empty() {
            found.push(FieldError {
                field: path.clone(),
                reason: crate::field::FieldReason::Invalid,
                value: (**default).clone(),
                detail: "must not have unknown fields".to_owned(),
            });
        }
        defaulter.value(&mut pruned, schema);
        if defaulter.is_full() {
            found.push(FieldError {
                field: path.clone(),
                reason: crate::field::FieldReason::Forbidden,
                value: Value::Null,
                detail: "the defaults together are larger than an object may be".to_owned(),
            });
        } else {
            found.extend(validate::validate(&pruned, None, schema, path));
        }
        path.truncate(length);
    }
    if let Some(items) = &schema.items {
        path.push_str(".items");
        defaults(items, defaulter, path, found);
        path.truncate(length);
    }
    for (name, schema) in &schema.properties {
        path.push_str(&format!(".properties[{name}]"));
        defaults(schema, defaulter, path, found);
        path.truncate(length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(schema: Value) -> Vec<String> {
        let errors = check(&schema, &Path::root("s"), false);
        errors.into_iter().map(|error| format!("{}: {}", error.field, error.detail)).collect()
    }

    fn field(schema: Value) -> Value {
        json!({"type": "object", "properties": {"f": schema}})
    }

    #[test]
    fn schemas_in_use_are_accepted() {
        for schema in [
            json!({"type": "object"}),
            json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
            json!({"type": "object", "required": ["spec"], "properties": {
                "apiVersion": {"type": "string"}, "kind": {"type": "string"}, "metadata": {"type": "object"},
                "spec": {"type": "object", "oneOf": [{"required": ["a"]}, {"required": ["b"]}],
                    "properties": {"a": {"type": "string", "default": "x"}, "b": {"type": "integer", "nullable": true}}}}}),
            field(
                json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}], "pattern": "^a$"}),
            ),
            field(
                json!({"x-kubernetes-int-or-string": true, "allOf": [{"anyOf": [{"type": "integer"}, {"type": "string"}]}]}),
            ),
            field(
                json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["n"],
                "items": {"type": "object", "required": ["n"], "properties": {"n": {"type": "string"}}}}),
            ),
            field(
                json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true}),
            ),
            field(
                json!({"type": "object", "additionalProperties": {"type": "string", "anyOf": [{"minLength": 1}]}}),
            ),
            field(json!({"type": "object", "additionalProperties": true})),
            field(json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                "oneOf": [{"properties": {"a": {}}, "required": ["a"]}]})),
        ] {
            assert_eq!(found(schema.clone()), Vec::<String>::new(), "{schema}");
        }
    }

    #[test]
    fn messages_are_those_of_upstream() {
        #[rustfmt::skip]
        let cases = [
            (json!({}), "s.type: must not be empty at the root"),
            (json!({"type": "array", "items": {"type": "string"}}), "s.type: must be object at the root"),
            (field(json!({})), "s.properties[f].type: must not be empty for specified object fields"),
            (field(json!({"type": "array"})), "s.properties[f].items: must be specified"),
            (field(json!({"type": "array", "items": {}})), "s.properties[f].items.type: must not be empty for specified array items"),
            (field(json!({"type": "text"})), r#"s.properties[f].type: supported values: "array", "boolean", "integer", "number", "object", "string""#),
            (field(json!({"type": "string", "pattern": "("})), "s.properties[f].pattern: must be a valid regular expression, but isn't: error parsing regexp: unclosed group: `(`"),
            (json!({"type": "object", "anyOf": [{"properties": {"a": {"minLength": 1}}}]}), "s.properties[a]: because it is defined in s.anyOf[0].properties[a]"),
            (field(json!({"type": "string", "anyOf": [{"type": "string"}]})), "s.properties[f].anyOf[0].type: must be empty to be structural"),
            (field(json!({"type": "string", "$ref": "#/a"})), "s.properties[f].$ref: $ref is not supported"),
            (field(json!({"type": "array", "items": {"type": "string"}, "uniqueItems": true})), "s.properties[f].uniqueItems: uniqueItems cannot be set to true since the runtime complexity becomes quadratic"),
            (field(json!({"type": "integer", "default": "x"})), r#"s.properties[f].default: s.properties[f].default in body must be of type integer: "string""#),
            (field(json!({"type": "object", "default": {"a": 1}})), "s.properties[f].default: must not have unknown fields"),
            (field(json!({"type": "object", "additionalProperties": {"type": "string"}, "properties": {"a": {"type": "string"}}})), "s.properties[f].additionalProperties: additionalProperties and properties are mutual exclusive"),
            (json!({"type": "object", "properties": {"metadata": {"type": "object", "properties": {"labels": {"type": "object"}}}}}), "s.properties[metadata]: must not specify anything other than name and generateName, but metadata is implicitly specified"),
            (field(json!({"type": "array", "x-kubernetes-list-type": "map", "items": {"type": "object"}})), "s.properties[f].x-kubernetes-list-map-keys: must not be empty if x-kubernetes-list-type is map"),
            (field(json!({"type": "string", "x-kubernetes-validations": [{"rule": " "}]})), "s.properties[f].x-kubernetes-validations[0].rule: rule is not specified"),
        ];
        for (schema, expected) in cases {
            assert_eq!(found(schema.clone()), [expected], "{schema}");
        }
    }

    #[test]
    fn the_root_is_limited_beside_a_status() {
        let schema = json!({"type": "object", "x-kubernetes-map-type": "atomic"});
        let errors = check(&schema, &Path::root("s"), true);
        assert!(errors[0].detail.starts_with("only [Description Type "), "{errors:?}");
        assert_eq!(check(&schema, &Path::root("s"), false), []);
    }

    #[test]
    fn defaults_that_multiply_are_refused() {
        let mut schema = json!({"type": "string", "default": "x".repeat(1000)});
        for _ in 0..10 {
            let item = json!({"type": "object", "properties": {"a": schema}});
            schema = json!({"type": "array", "default": vec![json!({}); 10], "items": item});
        }
        let why = "s.properties[f].default: the defaults together are larger than an object may be";
        assert_eq!(found(field(schema)), [why]);
    }
}
