//! Checks the object that a client sends in a server-side apply. Its fields and their types must
//! match the definition of the object's kind.
//!
//! Server-side apply always runs this check, regardless of the parameter `fieldValidation`.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;

use super::Type;
use super::tree::FieldGranularity;
use crate::custom::schema::{self, Schema};
use crate::shape::{ListType, Shape, Struct, truncate_path};

/// Maximum number of problems that are reported. A request body can contain a million problems.
const MAX_REPORTED: usize = 100;

/// The ways in which an applied configuration differs from the definition of its kind. The message
/// is the same as in Kubernetes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub struct SchemaMismatch {
    /// One line for each field that has a problem. The list is never empty.
    problems: Vec<String>,
}

impl fmt::Display for SchemaMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.problems.as_slice() {
            [problem] => f.write_str(problem),
            many => write!(f, "errors:\n  {}", many.join("\n  ")),
        }
    }
}

/// Checks an applied configuration for unknown fields, values of the wrong type and duplicate list
/// items.
pub fn check<'a>(config: &Value, object: impl Into<Type<'a>>) -> Result<(), SchemaMismatch> {
    let mut problems = Vec::new();
    match object.into() {
        Type::BuiltIn(shape) => {
            check_built_in_value(
                config,
                Shape::Struct(shape),
                ListType::Default,
                "",
                &mut problems,
            );
        }
        Type::Custom(schema) => {
            check_value_against_crd_schema(config, schema, true, "", &mut problems)
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(SchemaMismatch { problems }) }
}

fn check_built_in_value(
    config: &Value,
    shape: Shape,
    list: ListType,
    path: &str,
    problems: &mut Vec<String>,
) {
    let path = truncate_path(path);
    let mut add_problem = |text: String| {
        if problems.len() < MAX_REPORTED {
            problems.push(format!("{path}: {text}").trim_start_matches(": ").to_owned());
        }
    };
    match (shape, config) {
        // In Kubernetes, fields such as the `items` of a CRD's schema have no type, so their
        // content is not checked.
        (Shape::Any | Shape::Open(_), _) | (_, Value::Null) => {}
        (Shape::Struct(shape), Value::Object(map)) => {
            for (name, config) in map {
                let path = format!("{path}.{name}");
                match shape.field(name) {
                    Some(field) => check_built_in_value(
                        config,
                        field.shape(),
                        field.list_type,
                        &path,
                        problems,
                    ),
                    None if problems.len() < MAX_REPORTED => {
                        problems.push(format!("{path}: field not declared in schema"));
                    }
                    None => {}
                }
            }
        }
        (Shape::Map(element), Value::Object(map)) => {
            for (name, config) in map {
                let path = format!("{path}.{name}");
                check_built_in_value(config, element.shape(), ListType::Default, &path, problems);
            }
        }
        (Shape::List(element), Value::Array(items)) => {
            let check_item = |item: &Value, path: &str, problems: &mut Vec<String>| {
                check_built_in_value(item, element.shape(), ListType::Default, path, problems);
            };
            check_list_items(
                items,
                FieldGranularity::of_built_in_type(shape, list),
                path,
                problems,
                check_item,
            );
        }
        (Shape::Struct(_) | Shape::Map(_), other) => {
            add_problem(format!("expected map, got {}", format_like_go(other)));
        }
        (Shape::List(_), other) => {
            add_problem(format!("expected list, got {}", format_like_go(other)))
        }
        (Shape::Bool, Value::Bool(_)) => {}
        (Shape::Bool, other) => {
            add_problem(format!("expected boolean, got {}", format_like_go(other)))
        }
        (Shape::Int32 | Shape::Int64 | Shape::Number, Value::Number(_)) => {}
        (Shape::Int32 | Shape::Int64 | Shape::Number, other) => {
            add_problem(format!("expected numeric (int or float), got {}", format_like_go(other)));
        }
        (Shape::Quantity | Shape::IntOrString, Value::Number(_)) => {}
        (_, Value::String(_)) => {}
        (_, other) => add_problem(format!("expected string, got {}", format_like_go(other))),
    }
}

/// Calls `check_item` for each item of a list. If the items must be unique, also checks that no two
/// items have the same key.
fn check_list_items(
    items: &[Value],
    tree: FieldGranularity<'_>,
    path: &str,
    problems: &mut Vec<String>,
    check_item: impl Fn(&Value, &str, &mut Vec<String>),
) {
    let has_distinct_items = matches!(
        tree,
        FieldGranularity::Keyed(..) | FieldGranularity::Set | FieldGranularity::Items(_)
    );
    let mut seen = BTreeSet::new();
    for (index, item) in items.iter().enumerate() {
        if problems.len() >= MAX_REPORTED {
            return;
        }
        let item_path = if has_distinct_items {
            match tree.identify_item(item) {
                Ok(element) => {
                    let key_text = element.to_string();
                    if !seen.insert(element) {
                        problems.push(format!("{path}: duplicate entries for key {key_text}"));
                    }
                    key_text
                }
                Err(why) => {
                    problems.push(format!("{path}: element {index}: {why}"));
                    continue;
                }
            }
        } else {
            format!("[{index}]")
        };
        check_item(item, &format!("{path}{item_path}"), problems);
    }
}

/// Like `check_built_in_value`, but for a custom resource or a part of it. `is_resource` is true if
/// the value is a complete object with its own metadata.
fn check_value_against_crd_schema(
    config: &Value,
    schema: &Schema,
    is_resource: bool,
    path: &str,
    problems: &mut Vec<String>,
) {
    use schema::Type::{Any, Array, Boolean, IntOrString, Integer, Number, Object, String};
    let path = truncate_path(path);
    let expected = match (schema.kind, config) {
        (_, Value::Null) | (Any, _) => return,
        (Object, Value::Object(map)) => {
            for (name, config) in map {
                let path = format!("{path}.{name}");
                // `apiVersion`, `kind` and `metadata` are the same in all kinds, so their
                // types can be taken from any built-in kind.
                let is_common_field =
                    is_resource && matches!(name.as_str(), "apiVersion" | "kind" | "metadata");
                let built_in = Struct::named("core.v1.ConfigMap").filter(|_| is_common_field);
                match (schema.field(name), built_in.and_then(|kind| kind.field(name))) {
                    (_, Some(field)) => {
                        check_built_in_value(
                            config,
                            field.shape(),
                            field.list_type,
                            &path,
                            problems,
                        );
                    }
                    (Some(field), _) => check_value_against_crd_schema(
                        config,
                        field,
                        field.embedded,
                        &path,
                        problems,
                    ),
                    (None, _) if schema.preserves_unknown => {}
                    (None, _) if problems.len() < MAX_REPORTED => {
                        problems.push(format!("{path}: field not declared in schema"));
                    }
                    (None, _) => {}
                }
            }
            return;
        }
        (Array, Value::Array(items)) => {
            let tree = match schema.list {
                schema::ListType::Atomic => FieldGranularity::Leaf,
                _ => FieldGranularity::Items(schema),
            };
            let Some(item_schema) = schema.items.as_deref() else { return };
            let check_item = |item: &Value, path: &str, problems: &mut Vec<std::string::String>| {
                check_value_against_crd_schema(
                    item,
                    item_schema,
                    item_schema.embedded,
                    path,
                    problems,
                );
            };
            return check_list_items(items, tree, path, problems, check_item);
        }
        (String | IntOrString, Value::String(_)) | (Boolean, Value::Bool(_)) => return,
        (Integer | Number | IntOrString, Value::Number(_)) => return,
        (Object, _) => "map",
        (Array, _) => "list",
        (Boolean, _) => "boolean",
        (Integer | Number, _) => "numeric (int or float)",
        (String | IntOrString, _) => "string",
    };
    if problems.len() < MAX_REPORTED {
        let text = format!("{path}: expected {expected}, got {}", format_like_go(config));
        problems.push(text.trim_start_matches(": ").to_owned());
    }
}

/// Formats a value in Go's syntax, as it appears in Kubernetes' error messages.
fn format_like_go(value: &Value) -> String {
    format!("&value.valueUnstructured{{Value:{value}}}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn type_errors_have_upstreams_messages() {
        let deployment = Struct::named("apps.v1.Deployment").unwrap();
        let pod = |spec: Value| json!({"spec": {"template": {"spec": spec}}});
        #[rustfmt::skip]
        let cases = [
            (json!({"spec": {"replicass": 1}}), ".spec.replicass: field not declared in schema"),
            (json!({"spec": {"replicas": "1"}}), ".spec.replicas: expected numeric (int or float), got &value.valueUnstructured{Value:\"1\"}"),
            (json!({"metadata": {"labels": {"a": true}}}), ".metadata.labels.a: expected string, got &value.valueUnstructured{Value:true}"),
            (json!({"spec": []}), ".spec: expected map, got &value.valueUnstructured{Value:[]}"),
            (json!([]), "expected map, got &value.valueUnstructured{Value:[]}"),
            (pod(json!({"containers": {}})), ".spec.template.spec.containers: expected list, got &value.valueUnstructured{Value:{}}"),
            (pod(json!({"hostNetwork": "no"})), ".spec.template.spec.hostNetwork: expected boolean, got &value.valueUnstructured{Value:\"no\"}"),
            (pod(json!({"containers": [{"name": "c", "env": [{"name": "X", "value": 1}]}]})),
                ".spec.template.spec.containers[name=\"c\"].env[name=\"X\"].value: expected \
                 string, got &value.valueUnstructured{Value:1}"),
            (pod(json!({"containers": [{"name": "c"}, {"name": "c"}]})), ".spec.template.spec.containers: duplicate entries for key [name=\"c\"]"),
            (pod(json!({"containers": [{"image": "c"}]})), ".spec.template.spec.containers: element 0: associative list with keys has an element that omits all key fields [\"name\"] (and doesn't have default values for any key fields)"),
            (pod(json!({"containers": [null]})), ".spec.template.spec.containers: element 0: associative list with keys may not have a null element"),
            (json!({"metadata": {"finalizers": [{}]}}), ".metadata.finalizers: element 0: associative list without keys has an element that's a map type"),
            (json!({"spec": {"a": 1}, "b": 2}), "errors:\n  .b: field not declared in schema\n  .spec.a: field not declared in schema"),
        ];
        for (config, expected) in cases {
            assert_eq!(check(&config, deployment).unwrap_err().to_string(), expected, "{config}");
        }
        let valid = json!({"apiVersion": "apps/v1", "metadata": {"labels": null, "creationTimestamp": null},
            "spec": {"strategy": {"rollingUpdate": {"maxSurge": 1}}, "template": {"spec": {"containers": [
                {"name": "c", "resources": {"limits": {"cpu": 1, "memory": "1Gi"}}, "args": ["a", "a"],
                 "ports": [{"containerPort": 53}, {"containerPort": 53, "protocol": "UDP"}]}]}}}});
        assert_eq!(check(&valid, deployment), Ok(()));
    }

    #[test]
    fn limits_in_a_definition_are_numbers() {
        let definitions =
            crate::catalogue::all().find(|resource| resource.kind == "CustomResourceDefinition");
        let schema = json!({"openAPIV3Schema": {"minimum": 1, "multipleOf": 0.5}});
        let config = json!({"spec": {"versions": [{"schema": schema}]}});
        assert_eq!(check(&config, definitions.unwrap().behaviour.shape().unwrap()), Ok(()));
    }

    /// Rules may repeat below `items`, because the HTTPRoute CRD of Gateway API 1.2 has a duplicate
    /// rule there.
    #[test]
    fn rules_may_repeat_within_items() {
        let schema = Struct::named("apiextensions.v1.JSONSchemaProps").unwrap();
        let twice = json!({"x-kubernetes-validations": [{"rule": "true"}, {"rule": "true"}]});
        assert!(check(&twice, schema).is_err());
        assert_eq!(check(&json!({"items": twice}), schema), Ok(()));
    }

    #[test]
    fn the_number_of_reported_problems_is_limited() {
        let labels: serde_json::Map<String, Value> =
            (0..10_000).map(|index| (index.to_string(), json!(index))).collect();
        let config = json!({"metadata": {"labels": labels}});
        let text = check(&config, Struct::named("core.v1.Pod").unwrap()).unwrap_err().to_string();
        assert_eq!(text.lines().count(), MAX_REPORTED + 1);
    }
}
