//! OpenAPI schemas of custom kinds.

use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use super::{Kind, nested};
use crate::untyped::Place as _;

/// Schemas of `apiVersion`, `kind` and `metadata`, which are those of built-in kinds.
static COMMON_FIELDS: LazyLock<[(&str, Value); 3]> = LazyLock::new(|| {
    let built_in = skiff_codec::schemas::root("io.k8s.api.core.v1.ConfigMap");
    ["apiVersion", "kind", "metadata"].map(|name| (name, built_in["properties"][name].clone()))
});

/// The schema of a kind with the fields that every object has, in the form of the
/// generated schemas of built-in kinds.
pub(super) fn schema_of_kind(kind: &Kind) -> Value {
    let definition = kind.definition();
    let mut schema = match definition.raw_schema(&kind.version().name) {
        Some(schema @ Value::Object(_)) => schema,
        _ => json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
    };
    add_common_fields(&mut schema);
    add_common_fields_to_embedded(&mut schema);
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

/// The name of a kind's schema, with the group turned around: `example.stable.v1.CronTab`
/// of `stable.example`.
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

/// Adds metadata to the schemas of embedded objects.
fn add_common_fields_to_embedded(schema: &mut Value) {
    let Value::Object(map) = schema else { return };
    nested::for_each_child_schema(map, add_common_fields_to_embedded);
    if map.get("x-kubernetes-embedded-resource") == Some(&Value::Bool(true)) {
        add_common_fields(schema);
    }
}

/// Reduces a schema to OpenAPI version 2. Where that cannot express a value, the schema
/// allows everything: old clients refuse objects by it.
pub(crate) fn convert_to_v2(schema: &mut Value) {
    if schema["x-kubernetes-preserve-unknown-fields"] == true {
        *schema = json!({"type": "object"});
    }
    convert_field_to_v2(schema);
}

fn convert_field_to_v2(schema: &mut Value) {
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
    nested::for_each_child_schema(map, convert_field_to_v2);
}
