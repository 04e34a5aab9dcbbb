//! Validates custom resources against their schema, with the same messages as Kubernetes.
//!
//! In an update, unchanged values are always accepted, because the schema may have become stricter
//! since they were written. Kubernetes calls this *ratcheting*.
//!
//! The work for one object is limited by a budget. Schemas and objects can both be large, and a
//! value is checked again for each branch of keywords such as `anyOf`. Without the budget, one
//! request could keep the API server busy for hours.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::default::least_bytes;
use super::keyed::{self, ListItemsBeforeUpdate};
use super::schema::{Bound, Limits, ListType, Schema, Type};
use crate::field::{FieldError, FieldReason};

/// Maximum number of validation errors that are reported for one object.
const MAX_REPORTED: usize = 100;

/// Maximum number of `enum` values that an error message lists.
const MAX_LISTED_VALUES: usize = 100;

/// Limits how long the validation of one object can take. Validation counts its work, roughly as
/// the number of bytes that it compares or matches. It stops with an error when the count reaches
/// this limit.
pub(super) const WORK_BUDGET: usize = 32 << 20;

/// Validation counts its work in bytes, and stops at [`WORK_BUDGET`]. Each visited value counts as
/// this many bytes, in addition to its own size.
const WORK_PER_VALUE: usize = 16;

/// Validation counts its work in bytes, and stops at [`WORK_BUDGET`]. Each error counts as this
/// many bytes, in addition to its own size.
const WORK_PER_ERROR: usize = 64;

/// Validates a value against its schema. In an update, `old` is the previous value. `path` is the
/// value's location in error messages, and is empty for a whole object.
pub fn validate(
    value: &Value,
    old: Option<&Value>,
    schema: &Schema,
    path: &str,
) -> Vec<FieldError> {
    let mut work_left = WORK_BUDGET;
    validate_with_budget(&mut work_left, value, old, schema, path)
}

/// Like [`validate`], but subtracts the work from `work_left`, so that several values can share one
/// budget.
pub(super) fn validate_with_budget(
    work_left: &mut usize,
    value: &Value,
    old: Option<&Value>,
    schema: &Schema,
    path: &str,
) -> Vec<FieldError> {
    let mut validator =
        SchemaValidator { errors: Vec::new(), path: path.to_owned(), work_left: *work_left };
    validator.validate_value(value, old, schema);
    *work_left = validator.work_left;
    if validator.work_left == 0 {
        let why = "takes too long to validate: the schema has too many alternatives or too large patterns for an object of this size";
        validator.errors.truncate(MAX_REPORTED);
        validator.errors.push(field_error(
            "<nil>",
            FieldReason::Invalid,
            json!(""),
            why.to_owned(),
        ));
    }
    validator.errors
}

/// Returns an error for each duplicate item in the lists whose list type is `set` or `map`.
pub fn duplicates(value: &Value, schema: &Schema, path: &str) -> Vec<FieldError> {
    let mut errors = Vec::new();
    collect_duplicates(value, schema, &mut path.to_owned(), &mut errors);
    errors
}

struct SchemaValidator {
    errors: Vec<FieldError>,
    path: String,
    work_left: usize,
}

fn field_error(field: &str, reason: FieldReason, value: Value, detail: String) -> FieldError {
    FieldError { field: field.to_owned(), reason, value, detail }
}

impl SchemaValidator {
    fn add_error(&mut self, reason: FieldReason, value: Value, rule: String) {
        let copied_bytes = WORK_PER_ERROR + self.path.len() + rule.len() + least_bytes(&value);
        if self.consume_validation_budget(copied_bytes) && self.errors.len() < MAX_REPORTED {
            let detail = match reason {
                FieldReason::Invalid | FieldReason::TypeInvalid => {
                    format!("{} in body {rule}", self.path)
                }
                _ => rule,
            };
            self.errors.push(field_error(&self.path, reason, value, detail));
        }
    }

    /// Validation may process only a limited number of bytes for one object. Subtracts `amount`
    /// from the number that is left, and returns `false` if nothing is left.
    fn consume_validation_budget(&mut self, amount: usize) -> bool {
        self.work_left = self.work_left.saturating_sub(amount);
        self.work_left > 0
    }

    fn validate_value(&mut self, value: &Value, old: Option<&Value>, schema: &Schema) {
        if !self.consume_validation_budget(WORK_PER_VALUE) || old == Some(value) {
            return;
        }
        if value.is_null() && schema.nullable {
            return;
        }
        if let Some(expected) = expected_type_on_mismatch(value, schema.kind) {
            let actual = json_type_name(value);
            let rule = format!("must be of type {expected}: {actual:?}");
            return self.add_error(FieldReason::TypeInvalid, json!(actual), rule);
        }
        if let Some(limits) = &schema.limits {
            let earlier_error_count = self.errors.len();
            self.check_limits(value, limits);
            if self.errors.len() > earlier_error_count
                && is_list_unchanged_except_order(value, old, schema)
            {
                self.errors.truncate(earlier_error_count);
            }
        }
        match value {
            Value::Object(map) => {
                self.consume_validation_budget(map.len());
                let old_fields = old.and_then(Value::as_object);
                for (name, value) in map {
                    let Some(field) = schema.field(name) else { continue };
                    let old_value = old_fields.and_then(|old| old.get(name));
                    self.with_field_path(name, |validator| {
                        validator.validate_value(value, old_value, field)
                    });
                }
            }
            Value::Array(items) => {
                let Some(item_schema) = schema.items.as_deref() else { return };
                let old_items = ListItemsBeforeUpdate::new(old, key_field_names_of_list(schema));
                for (index, value) in items.iter().enumerate() {
                    let path_length = self.path.len();
                    self.path.push_str(&format!("[{index}]"));
                    self.validate_value(value, old_items.find(value), item_schema);
                    self.path.truncate(path_length);
                }
            }
            _ => {}
        }
    }

    /// Calls `visit` while the field `name` is appended to the current path.
    fn with_field_path(&mut self, name: &str, visit: impl FnOnce(&mut Self)) {
        self.consume_validation_budget(name.len() / 8);
        let path_length = self.path.len();
        if path_length > 0 {
            self.path.push('.');
        }
        self.path.push_str(name);
        visit(self);
        self.path.truncate(path_length);
    }

    fn check_limits(&mut self, value: &Value, limits: &Limits) {
        match value {
            Value::String(text) => self.check_string_limits(text, limits),
            Value::Number(number) => {
                self.check_number_limits(value, number.as_f64().unwrap_or(0.0), limits)
            }
            Value::Array(items) => {
                let count = items.len() as u64;
                if let Some(max) = limits.max_items.filter(|max| count > *max) {
                    self.add_error(FieldReason::TooMany, json!(count), too_many_items_message(max));
                }
                if let Some(min) = limits.min_items.filter(|min| count < *min) {
                    let rule = format!("should have at least {min} items");
                    self.add_error(FieldReason::Invalid, json!(count), rule);
                }
            }
            Value::Object(map) => self.check_object_limits(map, limits),
            Value::Bool(_) | Value::Null => {}
        }
        if !limits.values.is_empty() && !self.is_allowed_by_enum(&limits.values, value) {
            let quote = |value: &Value| match value {
                Value::String(text) => format!("{text:?}"),
                // Like Kubernetes, show a value that is not a string as its JSON in quotes.
                other => format!("{:?}", other.to_string()),
            };
            let mut values: Vec<String> =
                limits.values.iter().take(MAX_LISTED_VALUES).map(quote).collect();
            if limits.values.len() > MAX_LISTED_VALUES {
                values.push(format!("and {} more", limits.values.len() - MAX_LISTED_VALUES));
            }
            let detail = format!("supported values: {}", values.join(", "));
            self.add_error(FieldReason::NotSupported, value.clone(), detail);
        }
        self.check_schema_combinators(value, limits);
    }

    fn is_allowed_by_enum(&mut self, values: &[Value], value: &Value) -> bool {
        let bytes = least_bytes(value);
        self.consume_validation_budget(bytes / 8 + values.len() * (1 + bytes / 64))
            && values.iter().any(|allowed| values_are_equal(allowed, value))
    }

    fn check_string_limits(&mut self, text: &str, limits: &Limits) {
        // Count this check towards the limit on validation work. Counting characters is much
        // cheaper than matching a pattern, so only an eighth of the text's length is counted.
        self.consume_validation_budget(text.len() / 8);
        let length = text.chars().count() as u64;
        if let Some(max) = limits.max_length.filter(|max| length > *max) {
            let detail = format!("may not be more than {max} bytes");
            self.add_error(FieldReason::TooLong, Value::Null, detail);
        }
        if let Some(min) = limits.min_length.filter(|min| length < *min) {
            let rule = format!("should be at least {min} chars long");
            self.add_error(FieldReason::Invalid, json!(text), rule);
        }
        if let Some(pattern) = &limits.pattern
            && self.consume_validation_budget(
                text.len().max(pattern.visits(text) / 64) + pattern.setup_work() / 32,
            )
            && !pattern.is_match(text)
        {
            let rule = format!("should match '{}'", pattern.source());
            self.add_error(FieldReason::Invalid, json!(text), rule);
        }
        if let Some(format) = limits.format
            && self.consume_validation_budget(text.len())
            && !format.accepts(text)
        {
            let rule = format!("must be of type {}: {text:?}", format.name());
            self.add_error(FieldReason::TypeInvalid, json!(text), rule);
        }
    }

    fn check_number_limits(&mut self, value: &Value, number: f64, limits: &Limits) {
        if let Some(Bound { at, exclusive }) = limits.maximum
            && (number > at || (exclusive && number >= at))
        {
            let comparison = if exclusive { "less than" } else { "less than or equal to" };
            self.add_error(
                FieldReason::Invalid,
                value.clone(),
                format!("should be {comparison} {at}"),
            );
        }
        if let Some(Bound { at, exclusive }) = limits.minimum
            && (number < at || (exclusive && number <= at))
        {
            let comparison = if exclusive { "greater than" } else { "greater than or equal to" };
            self.add_error(
                FieldReason::Invalid,
                value.clone(),
                format!("should be {comparison} {at}"),
            );
        }
        if let Some(factor) = limits.multiple_of
            && factor > 0.0
            && !is_multiple(number, factor)
        {
            let rule = format!("should be a multiple of {factor}");
            self.add_error(FieldReason::Invalid, value.clone(), rule);
        }
    }

    fn check_object_limits(&mut self, map: &Map<String, Value>, limits: &Limits) {
        let count = map.len() as u64;
        if let Some(max) = limits.max_properties.filter(|max| count > *max) {
            self.add_error(FieldReason::TooMany, json!(count), too_many_items_message(max));
        }
        if let Some(min) = limits.min_properties.filter(|min| count < *min) {
            let rule = format!("should have at least {min} properties");
            self.add_error(FieldReason::Invalid, json!(min), rule);
        }
        for name in &limits.required {
            if self.consume_validation_budget(1 + name.len() / 64) && !map.contains_key(&**name) {
                self.with_field_path(name, |validator| {
                    validator.add_error(FieldReason::Required, Value::Null, String::new());
                });
            }
        }
    }

    /// Checks a value against the schemas in the keywords `allOf`, `anyOf`, `oneOf` and `not`.
    fn check_schema_combinators(&mut self, value: &Value, limits: &Limits) {
        let add_summary_error = |validator: &mut Self, rule: String| {
            if validator.consume_validation_budget(WORK_PER_ERROR + validator.path.len())
                && validator.errors.len() < MAX_REPORTED
            {
                let detail = format!("{:?} {rule}", validator.path);
                validator.errors.push(field_error(
                    "<nil>",
                    FieldReason::Invalid,
                    json!(""),
                    detail,
                ));
            }
        };
        let branch_errors = self.validate_against_each_schema(value, &limits.all_of);
        if branch_errors.iter().any(|errors| !errors.is_empty()) {
            let suffix = if branch_errors.iter().all(|errors| !errors.is_empty()) {
                ". None validated"
            } else {
                ""
            };
            add_summary_error(self, format!("must validate all the schemas (allOf){suffix}"));
            self.errors.extend(branch_errors.into_iter().flatten());
        }
        if !limits.any_of.is_empty() {
            let branch_errors = self.validate_against_each_schema(value, &limits.any_of);
            if let Some(best) = errors_of_best_matching_schema(branch_errors) {
                add_summary_error(self, "must validate at least one schema (anyOf)".into());
                self.errors.extend(best);
            }
        }
        if !limits.one_of.is_empty() {
            let branch_errors = self.validate_against_each_schema(value, &limits.one_of);
            let valid = branch_errors.iter().filter(|errors| errors.is_empty()).count();
            let rule = "must validate one and only one schema (oneOf)";
            if valid > 1 {
                add_summary_error(self, format!("{rule}. Found {valid} valid alternatives"));
            } else if let Some(best) = errors_of_best_matching_schema(branch_errors) {
                add_summary_error(self, format!("{rule}. Found none valid"));
                self.errors.extend(best);
            }
        }
        if let Some(not) = &limits.not
            && self
                .validate_against_each_schema(value, std::slice::from_ref(not))
                .concat()
                .is_empty()
        {
            add_summary_error(self, "must not validate the schema (not)".into());
        }
        self.errors.truncate(MAX_REPORTED);
    }

    /// Validates a value against each of the schemas, and returns one list of errors per schema.
    ///
    /// The value from before the update is not passed to the validation. Validation accepts
    /// unchanged fields without checking them. So an unchanged field would seem to satisfy every
    /// schema.
    fn validate_against_each_schema(
        &mut self,
        value: &Value,
        schemas: &[Schema],
    ) -> Vec<Vec<FieldError>> {
        let earlier_errors = std::mem::take(&mut self.errors);
        let mut branch_errors = Vec::with_capacity(schemas.len());
        for schema in schemas {
            self.validate_value(value, None, schema);
            branch_errors.push(std::mem::take(&mut self.errors));
        }
        self.errors = earlier_errors;
        branch_errors
    }
}

/// Returns the errors of the branch that has the fewest errors. Returns `None` if some branch has
/// no errors, which means that the value matches it.
fn errors_of_best_matching_schema(branch_errors: Vec<Vec<FieldError>>) -> Option<Vec<FieldError>> {
    let best = branch_errors.into_iter().min_by_key(Vec::len)?;
    (!best.is_empty()).then_some(best)
}

fn too_many_items_message(max: u64) -> String {
    format!("must have at most {max} items")
}

/// Returns the name of the expected type if `value` has a different type, and otherwise `None`.
fn expected_type_on_mismatch(value: &Value, kind: Type) -> Option<&'static str> {
    let is_whole = || value.as_f64().is_some_and(|number| number.fract() == 0.0);
    let (fits, name) = match kind {
        Type::Any => (!value.is_null(), "object"),
        Type::Object => (value.is_object(), "object"),
        Type::Array => (value.is_array(), "array"),
        Type::String => (value.is_string(), "string"),
        Type::Boolean => (value.is_boolean(), "boolean"),
        Type::Number => (value.is_number(), "number"),
        Type::Integer => (value.is_number() && is_whole(), "integer"),
        Type::IntOrString => {
            (value.is_string() || (value.is_number() && is_whole()), "integer,string")
        }
    };
    // If the schema specifies no type, every value is valid.
    (!fits && kind != Type::Any).then_some(name)
}

fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Whether two values are equal. Numbers are compared by value, so 1 equals 1.0.
fn values_are_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) => {
            left == right || left.as_f64() == right.as_f64()
        }
        _ => left == right,
    }
}

fn is_multiple(number: f64, factor: f64) -> bool {
    let quotient = number / factor;
    (quotient - quotient.round()).abs() < 1e-9 * quotient.abs().max(1.0)
}

fn key_field_names_of_list(schema: &Schema) -> &[Box<str>] {
    if let ListType::Map(keys) = &schema.list { keys } else { &[] }
}

/// Whether a list with key fields has the same items as before the update, in any order.
fn is_list_unchanged_except_order(value: &Value, old: Option<&Value>, schema: &Schema) -> bool {
    let Value::Array(items) = value else { return false };
    let Some(Value::Array(old_items)) = old else { return false };
    let by_key = ListItemsBeforeUpdate::new(old, key_field_names_of_list(schema));
    items.len() == old_items.len() && items.iter().all(|item| by_key.find(item) == Some(item))
}

/// Returns an object that contains only the key fields of a list item.
fn key_fields(item: &Value, keys: &[Box<str>]) -> Value {
    let field = |key: &str| Some((key.to_owned(), item.get(key)?.clone()));
    Value::Object(keys.iter().filter_map(|key| field(key)).collect())
}

fn collect_duplicates(
    value: &Value,
    schema: &Schema,
    path: &mut String,
    errors: &mut Vec<FieldError>,
) {
    if errors.len() >= MAX_REPORTED {
        return;
    }
    let path_length = path.len();
    match value {
        Value::Object(map) => {
            for (name, value) in map {
                let Some(field) = schema.field(name) else { continue };
                if path_length > 0 {
                    path.push('.');
                }
                path.push_str(name);
                collect_duplicates(value, field, path, errors);
                path.truncate(path_length);
            }
        }
        Value::Array(items) => {
            let mut seen = HashSet::new();
            for (index, item) in items.iter().enumerate() {
                let key = match &schema.list {
                    _ if errors.len() >= MAX_REPORTED => return,
                    ListType::Atomic => break,
                    ListType::Set => item.clone(),
                    ListType::Map(_) if !item.is_object() && !item.is_null() => {
                        let why = "must be an object for an array of list-type map".to_owned();
                        let path = format!("{path}[{index}]");
                        errors.push(field_error(&path, FieldReason::Invalid, item.clone(), why));
                        return;
                    }
                    ListType::Map(keys) if keyed::values_of_key_fields(item, keys).is_none() => {
                        continue;
                    }
                    ListType::Map(keys) => key_fields(item, keys),
                };
                if !seen.insert(key.to_string()) {
                    let path = format!("{path}[{index}]");
                    errors.push(field_error(&path, FieldReason::Duplicate, key, String::new()));
                }
            }
            let Some(schema) = schema.items.as_deref() else { return };
            for (index, item) in items.iter().enumerate() {
                path.push_str(&format!("[{index}]"));
                collect_duplicates(item, schema, path, errors);
                path.truncate(path_length);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use skiff_test_needs::bounded;

    use super::*;

    fn error_lines(errors: &[FieldError]) -> Vec<String> {
        errors
            .iter()
            .map(|e| format!("{} {:?} {} {}", e.field, e.reason, e.value, e.detail))
            .collect()
    }

    #[test]
    fn messages_are_those_of_upstream() {
        let spec = |schema: Value| json!({"type": "object", "properties": {"f": schema}});
        #[rustfmt::skip]
        let cases = [
            (json!({"type": "integer"}), json!("x"), r#"f TypeInvalid "string" f in body must be of type integer: "string""#),
            (json!({"type": "integer"}), json!(1.5), r#"f TypeInvalid "number" f in body must be of type integer: "number""#),
            (json!({"type": "string"}), json!(null), r#"f TypeInvalid "null" f in body must be of type string: "null""#),
            (json!({"type": "string", "enum": ["a", "b"]}), json!("c"), r#"f NotSupported "c" supported values: "a", "b""#),
            (json!({"type": "string", "pattern": "^a$"}), json!("b"), r#"f Invalid "b" f in body should match '^a$'"#),
            (json!({"type": "string", "minLength": 2}), json!("b"), r#"f Invalid "b" f in body should be at least 2 chars long"#),
            (json!({"type": "string", "maxLength": 2}), json!("bcd"), r#"f TooLong null may not be more than 2 bytes"#),
            (json!({"type": "string", "format": "ipv4"}), json!("b"), r#"f TypeInvalid "b" f in body must be of type ipv4: "b""#),
            (json!({"type": "integer", "minimum": 1}), json!(0), "f Invalid 0 f in body should be greater than or equal to 1"),
            (json!({"type": "integer", "maximum": 5, "exclusiveMaximum": true}), json!(5), "f Invalid 5 f in body should be less than 5"),
            (json!({"type": "number", "multipleOf": 0.5}), json!(0.7), "f Invalid 0.7 f in body should be a multiple of 0.5"),
            (json!({"type": "array", "minItems": 1, "items": {}}), json!([]), "f Invalid 0 f in body should have at least 1 items"),
            (json!({"type": "array", "maxItems": 1, "items": {}}), json!([1, 2]), "f TooMany 2 must have at most 1 items"),
            (json!({"type": "object", "required": ["a"]}), json!({}), "f.a Required null "),
            (json!({"type": "array", "items": {"type": "string"}}), json!(["a", 1]), r#"f[1] TypeInvalid "integer" f[1] in body must be of type string: "integer""#),
        ];
        for (schema, value, expected) in cases {
            let schema = Schema::read(&spec(schema));
            let errors = validate(&json!({"f": value}), None, &schema, "");
            assert_eq!(error_lines(&errors), [expected], "{value}");
        }
    }

    #[test]
    fn valid_values_have_no_errors() {
        let cases = [
            (json!({"type": "number"}), json!(1)),
            (json!({"type": "integer"}), json!(2.0)),
            (json!({"type": "string", "nullable": true, "enum": ["a"]}), json!(null)),
            (
                json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]}),
                json!("25%"),
            ),
            (json!({"x-kubernetes-int-or-string": true}), json!(25)),
            (json!({"type": "number", "multipleOf": 0.1}), json!(0.3)),
            (json!({"x-kubernetes-preserve-unknown-fields": true}), json!([{"a": 1}])),
            (json!({"type": "integer", "enum": [1, 2]}), json!(2.0)),
        ];
        for (schema, value) in cases {
            assert_eq!(validate(&value, None, &Schema::read(&schema), "f"), [], "{schema} {value}");
        }
    }

    #[test]
    fn branches_report_the_closest_one() {
        let schema = Schema::read(&json!({"type": "object",
            "oneOf": [{"required": ["a"]}, {"required": ["b"]}],
            "properties": {"a": {"type": "string"}, "b": {"type": "string"}}}));
        let check = |value: Value| error_lines(&validate(&value, None, &schema, "spec"));
        assert_eq!(check(json!({"a": "x"})), Vec::<String>::new());
        assert_eq!(
            check(json!({"a": "x", "b": "y"})),
            [
                r#"<nil> Invalid "" "spec" must validate one and only one schema (oneOf). Found 2 valid alternatives"#
            ]
        );
        assert_eq!(
            check(json!({})),
            [
                r#"<nil> Invalid "" "spec" must validate one and only one schema (oneOf). Found none valid"#,
                "spec.a Required null "
            ]
        );
    }

    #[test]
    fn unchanged_values_pass_stricter_schemas() {
        let schema = Schema::read(&json!({"type": "object", "properties": {
            "a": {"type": "string", "maxLength": 1},
            "l": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["n"],
                "items": {"type": "object", "properties": {"n": {"type": "string"}, "v": {"type": "integer", "maximum": 1}}}},
        }}));
        let old = json!({"a": "long", "l": [{"n": "x", "v": 5}, {"n": "y", "v": 1}]});
        let mut new = old.clone();
        new["b"] = json!(1);
        new["l"] = json!([{"n": "y", "v": 1}, {"n": "x", "v": 5, "w": 1}]);
        assert_eq!(validate(&new, Some(&old), &schema, ""), []);
        new["l"][0]["v"] = json!(5);
        new["a"] = json!("other");
        let fields: Vec<String> =
            validate(&new, Some(&old), &schema, "").into_iter().map(|e| e.field).collect();
        assert_eq!(fields, ["a", "l[0].v"]);
    }

    #[test]
    fn an_update_keeps_its_alternative() {
        let mode = |name: &str| json!({"properties": {"mode": {"enum": [name]}}});
        let schema = Schema::read(&json!({"oneOf": [mode("a"), mode("b")], "not": mode("c")}));
        let old = json!({"mode": "a", "size": 1});
        let new = json!({"mode": "a", "size": 2});
        assert!(validate(&new, Some(&old), &schema, "").is_empty());
    }

    #[test]
    fn a_reordered_list_with_keys_is_unchanged() {
        let schema = Schema::read(&json!({"type": "array", "maxItems": 1,
            "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]}));
        let errors = |new| validate(&new, Some(&json!([{"k": 1}, {"k": 2}])), &schema, "").len();
        assert_eq!(errors(json!([{"k": 2}, {"k": 1}])), 0);
        assert_eq!(errors(json!([{"k": 2}, {"k": 3}])), 1);
    }

    #[test]
    fn items_of_sets_and_maps_are_unique() {
        let schema = Schema::read(&json!({"type": "object", "properties": {
            "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
            "map": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["n"],
                "items": {"type": "object"}},
        }}));
        let value = json!({"set": ["a", "b", "a"], "map": [{"n": 1, "v": 1}, {"n": 2}, {"n": 1}]});
        assert_eq!(
            error_lines(&duplicates(&value, &schema, "spec")),
            [r#"spec.map[2] Duplicate {"n":1} "#, r#"spec.set[2] Duplicate "a" "#]
        );
    }

    #[test]
    fn work_is_limited() {
        let branch = json!({"items": {"pattern": "^(a+)+$"}});
        let schema =
            json!({"type": "array", "items": {"type": "string"}, "allOf": vec![branch; 5_000]});
        let value = json!(vec!["a"; 50_000]);
        let errors = bounded("branches", || validate(&value, None, &Schema::read(&schema), "f"));
        assert!(errors.last().unwrap().detail.contains("too long to validate"));

        let values: Vec<Value> = (0..1_000_000).map(Value::from).collect();
        let schema = Schema::read(&json!({"type": "integer", "enum": values}));
        assert_eq!(validate(&json!(999_999), None, &schema, "f"), []);
        let errors = validate(&json!(-1), None, &schema, "f");
        assert!(errors[0].detail.ends_with("and 999900 more"));
    }

    #[test]
    fn patterns_beyond_the_limits_reject_the_value() {
        for (pattern, length, why) in [
            ("[ab]*a[ab]{1000}c", 1 << 20, "too long to validate"),
            ("a|(b{1000}){1000}", 1, "should match"),
        ] {
            let schema = Schema::read(&json!({"type": "string", "pattern": pattern}));
            let errors = validate(&json!("a".repeat(length)), None, &schema, "f");
            assert!(errors[0].detail.contains(why), "{pattern}");
        }
    }

    #[test]
    fn copies_for_errors_count_as_work() {
        let branches = vec![json!({"minLength": 2_000_000}); 20_000];
        let schema = Schema::read(&json!({"type": "string", "anyOf": branches}));
        let errors = validate(&json!("x".repeat(1 << 20)), None, &schema, "text");
        assert!(errors.last().unwrap().detail.starts_with("takes too long to validate"));
    }
}
