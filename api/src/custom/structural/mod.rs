//! Rules for the schemas of CustomResourceDefinitions, with upstream's messages.
//!
//! A structural schema gives every field one type, outside of `allOf`, `anyOf`,
//! `oneOf` and `not`. Only then is it clear which fields to prune and to default, and
//! how clients merge lists.

mod defaults;
mod keywords;
mod patterns;

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use self::defaults::defaults;
use self::keywords::{Place, general};
use self::patterns::Patterns;
use super::default::Defaulter;
use super::prune::META;
use super::rules::check_schema;
use super::schema::Schema;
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
        let mut defaulter = Defaulter::default();
        let mut work = super::validate::WORK;
        defaults(&compiled, &mut defaulter, &mut work, &mut path.to_string(), &mut found);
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
    let embedded = flag(schema, "x-kubernetes-embedded-resource");
    let preserves = flag(schema, "x-kubernetes-preserve-unknown-fields");
    let int_or_string = flag(schema, "x-kubernetes-int-or-string");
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
    let fields = path.child("properties");
    let outer_fields = outer_path.child("properties");
    for (name, schema) in properties(schema) {
        let outer = object(outer, "properties").and_then(|all| object(all, name));
        complete(schema, outer, &fields.key(name), &outer_fields.key(name), errors);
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
