//! Validates the schema in a CustomResourceDefinition (CRD), with the same messages as Kubernetes.
//!
//! The schema must be *structural*: it must declare one type for every field, outside of `allOf`,
//! `anyOf`, `oneOf` and `not`. Only then is it clear which fields are pruned, which fields get
//! defaults, and how clients merge lists.

mod defaults;
mod keywords;
mod patterns;

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use self::defaults::check_schema_default_values;
use self::keywords::{SchemaPosition, check_schema_keywords};
use self::patterns::PatternValidator;
use super::default::Defaulter;
use super::prune::COMMON_FIELD_NAMES;
use super::rules::check_schema;
use super::schema::Schema;
use crate::field::{Errors, FieldError, Path};

/// The keywords that a root schema may have if the `status` subresource is enabled. Each keyword is
/// paired with its name in Kubernetes' error message.
const ROOT_KEYWORDS_WITH_STATUS: &[(&str, &str)] = &[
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

/// Maximum number of errors that are reported for one schema.
const MAX_REPORTED: usize = 100;

const BRANCH_KEYWORDS: [&str; 3] = ["allOf", "anyOf", "oneOf"];

/// Validates an `openAPIV3Schema` that is located at `path` in a CRD. `has_status` is true if the
/// schema's version enables the `status` subresource.
pub(crate) fn validate_crd_schema(
    schema: &Value,
    path: &Path<'_>,
    has_status: bool,
) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let Some(map) = schema.as_object() else { return Vec::new() };
    if has_status {
        check_root_with_status_subresource(map, path, &mut errors);
    }
    if bool_keyword(map, "nullable") {
        errors.forbidden(&path.child("nullable"), "nullable cannot be true at the root");
    }
    let earlier_error_count = errors.len();
    check_schema_is_structural(map, SchemaLevel::Root, path, &mut errors);
    check_subschema_fields_are_declared(map, Some(map), path, path, &mut errors);
    let is_structural = errors.len() == earlier_error_count;
    check_schema_keywords(map, path, SchemaPosition::ROOT, &mut errors);
    PatternValidator::default().check_regexes_in_schema(map, path, &mut errors);
    let mut all_errors = errors.into_vec();
    if is_structural && all_errors.is_empty() {
        let compiled = Schema::read(schema);
        let mut defaulter = Defaulter::default();
        let mut work_left = super::validate::WORK_BUDGET;
        check_schema_default_values(
            &compiled,
            &mut defaulter,
            &mut work_left,
            &mut path.to_string(),
            &mut all_errors,
        );
    }
    if all_errors.is_empty() {
        all_errors = check_schema(schema, &path.to_string());
    }
    // Remove duplicates, because two checks can report the same problem for the same field.
    let mut seen = HashSet::new();
    all_errors.retain(|error| seen.insert((error.field.clone(), error.detail.clone())));
    all_errors.truncate(MAX_REPORTED);
    all_errors
}

fn bool_keyword(schema: &Map<String, Value>, name: &str) -> bool {
    schema.get(name).and_then(Value::as_bool).unwrap_or(false)
}

fn string_keyword<'a>(schema: &'a Map<String, Value>, name: &str) -> &'a str {
    schema.get(name).and_then(Value::as_str).unwrap_or_default()
}

fn object_keyword<'a>(
    schema: &'a Map<String, Value>,
    name: &str,
) -> Option<&'a Map<String, Value>> {
    schema.get(name).and_then(Value::as_object)
}

/// Iterates over the objects in the list `name`, such as the branches of `allOf`, with their
/// indexes.
fn objects_in_list<'a>(
    schema: &'a Map<String, Value>,
    name: &str,
) -> impl Iterator<Item = (usize, &'a Map<String, Value>)> + use<'a> {
    let list = schema.get(name).and_then(Value::as_array);
    list.into_iter()
        .flatten()
        .enumerate()
        .filter_map(|(index, item)| Some((index, item.as_object()?)))
}

fn property_schemas(
    schema: &Map<String, Value>,
) -> impl Iterator<Item = (&String, &Map<String, Value>)> {
    let properties = object_keyword(schema, "properties").into_iter().flatten();
    properties.filter_map(|(name, schema)| Some((name, schema.as_object()?)))
}

fn check_root_with_status_subresource(
    schema: &Map<String, Value>,
    path: &Path<'_>,
    errors: &mut Errors,
) {
    let kind = string_keyword(schema, "type");
    if !kind.is_empty() && kind != "object" {
        let why = r#"only "object" is allowed as the type at the root of the schema if the status subresource is enabled"#;
        errors.invalid(&path.child("type"), kind, why);
    }
    let is_allowed =
        |name: &String| ROOT_KEYWORDS_WITH_STATUS.iter().any(|(keyword, _)| keyword == name);
    let is_set = |value: &Value| !matches!(value, Value::Null | Value::Bool(false));
    if schema.iter().any(|(name, value)| is_set(value) && !is_allowed(name)) {
        let names: Vec<&str> = ROOT_KEYWORDS_WITH_STATUS.iter().map(|(_, name)| *name).collect();
        let why = format!(
            "only [{}] fields are allowed at the root of the schema if the status subresource is \
             enabled",
            names.join(" ")
        );
        errors.invalid(path, Value::Null, why);
    }
}

/// Whether a schema describes the whole object, the items of a list, or a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SchemaLevel {
    Root,
    Item,
    Field,
}

/// Checks that a schema is structural: each value has one type, and the `x-kubernetes-*` keywords
/// do not contradict each other.
fn check_schema_is_structural(
    schema: &Map<String, Value>,
    level: SchemaLevel,
    path: &Path<'_>,
    errors: &mut Errors,
) {
    let kind = string_keyword(schema, "type");
    let embedded = bool_keyword(schema, "x-kubernetes-embedded-resource");
    let preserves = bool_keyword(schema, "x-kubernetes-preserve-unknown-fields");
    let int_or_string = bool_keyword(schema, "x-kubernetes-int-or-string");
    let type_path = path.child("type");
    match object_keyword(schema, "items") {
        Some(items) => {
            check_schema_is_structural(items, SchemaLevel::Item, &path.child("items"), errors)
        }
        None if kind == "array" => errors.required(&path.child("items"), "must be specified"),
        None => {}
    }
    let fields = path.child("properties");
    for (name, schema) in property_schemas(schema) {
        check_schema_is_structural(schema, SchemaLevel::Field, &fields.key(name), errors);
    }
    if let Some(additional) = schema.get("additionalProperties").filter(|value| !value.is_null()) {
        let path = path.child("additionalProperties");
        if level == SchemaLevel::Root {
            errors.forbidden(&path, "must not be used at the root");
        }
        if embedded {
            let why = "must not be used if x-kubernetes-embedded-resource is set";
            errors.forbidden(&path, why);
        }
        if let Some(additional) = additional.as_object() {
            check_schema_is_structural(additional, SchemaLevel::Field, &path, errors);
        }
    }
    for (is_set, name) in [
        (preserves, "x-kubernetes-preserve-unknown-fields"),
        (embedded, "x-kubernetes-embedded-resource"),
    ] {
        if int_or_string && is_set {
            let why = "must be false if x-kubernetes-int-or-string is true";
            errors.invalid(&path.child(name), true, why);
        }
    }
    let skip_any_of = has_int_or_string_any_of(schema);
    let skip_first_all_of = objects_in_list(schema, "allOf")
        .next()
        .is_some_and(|(_, first)| has_int_or_string_any_of(first));
    check_all_combinator_subschemas(schema, skip_any_of, skip_first_all_of, path, errors);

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
                SchemaLevel::Root => "must not be empty at the root",
                SchemaLevel::Item => "must not be empty for specified array items",
                SchemaLevel::Field => "must not be empty for specified object fields",
            },
        );
    }
    if level == SchemaLevel::Root && !kind.is_empty() && kind != "object" {
        errors.invalid(&type_path, kind, "must be object at the root");
    }
    if level == SchemaLevel::Root || embedded {
        for (name, wanted) in COMMON_FIELD_NAMES.iter().zip(["string", "string", "object"]) {
            let Some(schema) = object_keyword(schema, "properties")
                .and_then(|properties| object_keyword(properties, name))
            else {
                continue;
            };
            let field = fields.key(name);
            let kind = string_keyword(schema, "type");
            if kind != wanted {
                errors.invalid(&field.child("type"), kind, format!("must be {wanted}"));
            }
            if *name == "metadata" && level == SchemaLevel::Root && restricts_metadata(schema) {
                let why = "must not specify anything other than name and generateName, but metadata is implicitly specified";
                errors.forbidden(&field, why);
            }
        }
    }
    if embedded && !preserves && object_keyword(schema, "properties").is_none_or(Map::is_empty) {
        let why = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.required(&fields, why);
    }
}

/// Whether the schema of `metadata` specifies anything other than `name` and `generateName`.
fn restricts_metadata(schema: &Map<String, Value>) -> bool {
    schema.iter().any(|(name, value)| match (name.as_str(), value) {
        ("type" | "description" | "title" | "default", _) | (_, Value::Null) => false,
        ("properties", Value::Object(properties)) => {
            properties.keys().any(|name| !matches!(name.as_str(), "name" | "generateName"))
        }
        _ => true,
    })
}

/// Whether a schema has `anyOf: [{type: integer}, {type: string}]`.
fn has_int_or_string_any_of(schema: &Map<String, Value>) -> bool {
    schema.get("anyOf") == Some(&json!([{"type": "integer"}, {"type": "string"}]))
}

/// Checks the branches of `allOf`, `anyOf`, `oneOf` and `not`.
///
/// A branch must not declare a type, except in `anyOf: [{type: integer}, {type: string}]`.
/// `skip_any_of` is true if `schema` has this special `anyOf`. `skip_first_all_of` is true if the
/// first branch of its `allOf` has it.
fn check_all_combinator_subschemas(
    schema: &Map<String, Value>,
    skip_any_of: bool,
    skip_first_all_of: bool,
    path: &Path<'_>,
    errors: &mut Errors,
) {
    for name in BRANCH_KEYWORDS {
        if name == "anyOf" && skip_any_of {
            continue;
        }
        let branches = path.child(name);
        for (index, branch) in objects_in_list(schema, name) {
            let skip = skip_first_all_of && name == "allOf" && index == 0;
            check_combinator_subschema(branch, skip, &branches.index(index), errors);
        }
    }
    if let Some(not) = object_keyword(schema, "not") {
        check_combinator_subschema(not, false, &path.child("not"), errors);
    }
}

/// Checks one branch of a keyword such as `anyOf`. A branch may only restrict values, so it must
/// not declare types, defaults or descriptions.
fn check_combinator_subschema(
    schema: &Map<String, Value>,
    skip_any_of: bool,
    path: &Path<'_>,
    errors: &mut Errors,
) {
    check_all_combinator_subschemas(schema, skip_any_of, false, path, errors);
    if let Some(items) = object_keyword(schema, "items") {
        check_combinator_subschema(items, false, &path.child("items"), errors);
    }
    let fields = path.child("properties");
    for (name, schema) in property_schemas(schema) {
        check_combinator_subschema(schema, false, &fields.key(name), errors);
    }
    for (name, expected) in [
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
            errors.forbidden(&path.child(name), format!("must be {expected} to be structural"));
        }
    }
    if object_keyword(schema, "properties")
        .is_some_and(|properties| properties.contains_key("metadata"))
    {
        errors.forbidden(&fields.key("metadata"), "must not be specified in a nested context");
    }
}

/// The keywords `allOf`, `anyOf`, `oneOf` and `not` contain subschemas. Each field or item in such
/// a subschema must also be declared in the main schema, outside these keywords. This function
/// checks that.
///
/// `outer` is the part of the main schema that describes the same value as `schema`. As in
/// Kubernetes, only the subschemas of the root schema are checked.
fn check_subschema_fields_are_declared(
    schema: &Map<String, Value>,
    outer: Option<&Map<String, Value>>,
    path: &Path<'_>,
    outer_path: &Path<'_>,
    errors: &mut Errors,
) {
    let Some(outer) = outer else {
        return errors.required(outer_path, format!("because it is defined in {path}"));
    };
    for name in BRANCH_KEYWORDS {
        let branches = path.child(name);
        for (index, branch) in objects_in_list(schema, name) {
            check_subschema_fields_are_declared(
                branch,
                Some(outer),
                &branches.index(index),
                outer_path,
                errors,
            );
        }
    }
    if let Some(not) = object_keyword(schema, "not") {
        check_subschema_fields_are_declared(
            not,
            Some(outer),
            &path.child("not"),
            outer_path,
            errors,
        );
    }
    if std::ptr::eq(schema, outer) {
        return;
    }
    if let Some(items) = object_keyword(schema, "items") {
        let outer = object_keyword(outer, "items");
        check_subschema_fields_are_declared(
            items,
            outer,
            &path.child("items"),
            &outer_path.child("items"),
            errors,
        );
    }
    let fields = path.child("properties");
    let outer_fields = outer_path.child("properties");
    for (name, schema) in property_schemas(schema) {
        let outer = object_keyword(outer, "properties")
            .and_then(|properties| object_keyword(properties, name));
        check_subschema_fields_are_declared(
            schema,
            outer,
            &fields.key(name),
            &outer_fields.key(name),
            errors,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_lines(schema: Value) -> Vec<String> {
        let errors = validate_crd_schema(&schema, &Path::root("s"), false);
        errors.into_iter().map(|error| format!("{}: {}", error.field, error.detail)).collect()
    }

    fn schema_with_field(schema: Value) -> Value {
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
            schema_with_field(
                json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}], "pattern": "^a$"}),
            ),
            schema_with_field(
                json!({"x-kubernetes-int-or-string": true, "allOf": [{"anyOf": [{"type": "integer"}, {"type": "string"}]}]}),
            ),
            schema_with_field(
                json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["n"],
                "items": {"type": "object", "required": ["n"], "properties": {"n": {"type": "string"}}}}),
            ),
            schema_with_field(
                json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true}),
            ),
            schema_with_field(
                json!({"type": "object", "additionalProperties": {"type": "string", "anyOf": [{"minLength": 1}]}}),
            ),
            schema_with_field(json!({"type": "object", "additionalProperties": true})),
            schema_with_field(
                json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                "oneOf": [{"properties": {"a": {}}, "required": ["a"]}]}),
            ),
        ] {
            assert_eq!(error_lines(schema.clone()), Vec::<String>::new(), "{schema}");
        }
    }

    #[test]
    fn messages_are_those_of_upstream() {
        #[rustfmt::skip]
        let cases = [
            (json!({}), "s.type: must not be empty at the root"),
            (json!({"type": "array", "items": {"type": "string"}}), "s.type: must be object at the root"),
            (schema_with_field(json!({})), "s.properties[f].type: must not be empty for specified object fields"),
            (schema_with_field(json!({"type": "array"})), "s.properties[f].items: must be specified"),
            (schema_with_field(json!({"type": "array", "items": {}})), "s.properties[f].items.type: must not be empty for specified array items"),
            (schema_with_field(json!({"type": "text"})), r#"s.properties[f].type: supported values: "array", "boolean", "integer", "number", "object", "string""#),
            (schema_with_field(json!({"type": "string", "pattern": "("})), "s.properties[f].pattern: must be a valid regular expression, but isn't: error parsing regexp: unclosed group: `(`"),
            (json!({"type": "object", "anyOf": [{"properties": {"a": {"minLength": 1}}}]}), "s.properties[a]: because it is defined in s.anyOf[0].properties[a]"),
            (schema_with_field(json!({"type": "string", "anyOf": [{"type": "string"}]})), "s.properties[f].anyOf[0].type: must be empty to be structural"),
            (schema_with_field(json!({"type": "string", "$ref": "#/a"})), "s.properties[f].$ref: $ref is not supported"),
            (schema_with_field(json!({"type": "array", "items": {"type": "string"}, "uniqueItems": true})), "s.properties[f].uniqueItems: uniqueItems cannot be set to true since the runtime complexity becomes quadratic"),
            (schema_with_field(json!({"type": "integer", "default": "x"})), r#"s.properties[f].default: s.properties[f].default in body must be of type integer: "string""#),
            (schema_with_field(json!({"type": "object", "default": {"a": 1}})), "s.properties[f].default: must not have unknown fields"),
            (schema_with_field(json!({"type": "object", "additionalProperties": {"type": "string"}, "properties": {"a": {"type": "string"}}})), "s.properties[f].additionalProperties: additionalProperties and properties are mutual exclusive"),
            (json!({"type": "object", "properties": {"metadata": {"type": "object", "properties": {"labels": {"type": "object"}}}}}), "s.properties[metadata]: must not specify anything other than name and generateName, but metadata is implicitly specified"),
            (schema_with_field(json!({"type": "array", "x-kubernetes-list-type": "map", "items": {"type": "object"}})), "s.properties[f].x-kubernetes-list-map-keys: must not be empty if x-kubernetes-list-type is map"),
            (schema_with_field(json!({"type": "string", "x-kubernetes-validations": [{"rule": " "}]})), "s.properties[f].x-kubernetes-validations[0].rule: rule is not specified"),
        ];
        for (schema, expected) in cases {
            assert_eq!(error_lines(schema.clone()), [expected], "{schema}");
        }
    }

    #[test]
    fn the_status_subresource_restricts_root_keywords() {
        let schema = json!({"type": "object", "x-kubernetes-map-type": "atomic"});
        let errors = validate_crd_schema(&schema, &Path::root("s"), true);
        assert!(errors[0].detail.starts_with("only [Description Type "), "{errors:?}");
        assert_eq!(validate_crd_schema(&schema, &Path::root("s"), false), []);
    }

    #[test]
    fn defaults_that_multiply_are_refused() {
        let mut schema = json!({"type": "string", "default": "x".repeat(1000)});
        for _ in 0..10 {
            let item = json!({"type": "object", "properties": {"a": schema}});
            schema = json!({"type": "array", "default": vec![json!({}); 10], "items": item});
        }
        let why = "s.properties[f].default: the defaults together are larger than the maximum size of \
             an object";
        assert_eq!(error_lines(schema_with_field(schema)), [why]);
    }
}
