//! Visits the schemas that are nested in a schema, which is given as uncompiled JSON.

use serde_json::{Map, Value};

/// Iterates over `root` and the schemas of all fields and list items below it. Only these schemas
/// declare a type. Schemas inside keywords such as `allOf` are not visited.
pub(crate) fn all_schemas(root: &Value) -> impl Iterator<Item = &Value> {
    let mut pending = vec![root];
    std::iter::from_fn(move || {
        let schema = pending.pop()?;
        pending.extend(["items", "additionalProperties"].iter().filter_map(|key| schema.get(key)));
        pending.extend(schema["properties"].as_object().into_iter().flat_map(|map| map.values()));
        Some(schema)
    })
}

/// Calls `visit` with the schemas directly below `schema`.
pub(crate) fn for_each_child_schema(schema: &mut Map<String, Value>, visit: fn(&mut Value)) {
    for (key, value) in schema {
        match (key.as_str(), value) {
            ("properties", Value::Object(properties)) => properties.values_mut().for_each(visit),
            ("items" | "additionalProperties", value) => visit(value),
            _ => {}
        }
    }
}
