//! OpenAPI schemas of custom kinds.

use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use super::{Kind, nested};
use crate::untyped::Place as _;

/// The schemas of `apiVersion`, `kind` and `metadata`. They are the same for all kinds, so they are
/// copied from a built-in kind.
static COMMON_FIELDS: LazyLock<[(&str, Value); 3]> = LazyLock::new(|| {
    let built_in = skiff_codec::schemas::root("io.k8s.api.core.v1.ConfigMap");
    ["apiVersion", "kind", "metadata"].map(|name| (name, built_in["properties"][name].clone()))
});

/// Returns the OpenAPI schema of a custom kind, including `apiVersion`, `kind` and `metadata`. The
/// result has the same form as the generated schemas of built-in kinds.
pub(super) fn schema_of_kind(kind: &Kind) -> Value {
    let definition = kind.definition();
    let mut schema = match definition.raw_schema(&kind.version().name) {
        Some(schema @ Value::Object(_)) => schema,
        _ => json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
    };
    add_common_fields(&mut schema);
    add_common_fields_to_embedded_resources(&mut schema);
    let selectable = &kind.version().selectable_fields;
    if !selectable.is_empty() {
        let paths = selectable.iter().map(|field| field.json_path.trim_start_matches('.'));
        schema.put(
            &["x-kubernetes-selectable-fields"],
            paths.map(|path| json!({"fieldPath": path})).collect::<Value>(),
        );
    }
    schema.put(&["$defs"], json!({}));
    schema
}

/// Returns the name of a kind's OpenAPI schema, which begins with the reversed API group. For
/// example, a kind of the group `stable.example` has the name `example.stable.v1.CronTab`.
pub(crate) fn schema_name(group: &str, version: &str, kind: &str) -> String {
    let mut parts: Vec<&str> = group.split('.').rev().collect();
    parts.extend([version, kind]);
    parts.join(".")
}

fn add_common_fields(schema: &mut Value) {
    let Value::Object(schema) = schema else { return };
    let properties = schema.entry("properties").or_insert_with(|| json!({}));
    if !properties.is_object() {
        *properties = json!({});
    }
    for (name, schema) in &*COMMON_FIELDS {
        properties.put(&[name], schema.clone());
    }
}

/// Adds `apiVersion`, `kind` and `metadata` to the schema of each embedded resource.
fn add_common_fields_to_embedded_resources(schema: &mut Value) {
    let Value::Object(map) = schema else { return };
    nested::for_each_child_schema(map, add_common_fields_to_embedded_resources);
    if map.get("x-kubernetes-embedded-resource") == Some(&Value::Bool(true)) {
        add_common_fields(schema);
    }
}

/// Converts a schema to OpenAPI version 2. Where version 2 cannot describe a value, the result
/// allows every value. Otherwise old clients, which validate by this schema, would reject valid
/// objects.
pub(crate) fn convert_to_v2(schema: &mut Value) {
    if schema["x-kubernetes-preserve-unknown-fields"] == true {
        *schema = json!({"type": "object"});
    }
    convert_nested_schemas_to_v2(schema);
}

fn convert_nested_schemas_to_v2(schema: &mut Value) {
    let Value::Object(map) = schema else { return };
    let is_set = |map: &Map<String, Value>, name: &str| map.get(name) == Some(&Value::Bool(true));
    let is_inexpressible = is_set(map, "x-kubernetes-preserve-unknown-fields")
        || is_set(map, "nullable")
        || is_set(map, "x-kubernetes-int-or-string");
    if is_inexpressible {
        for name in ["type", "items", "properties", "additionalProperties"] {
            map.remove(name);
        }
    }
    for name in ["nullable", "default", "allOf", "anyOf", "oneOf", "not"] {
        map.remove(name);
    }
    nested::for_each_child_schema(map, convert_nested_schemas_to_v2);
}
