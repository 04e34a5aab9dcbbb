//! Walks a schema as JSON.

use serde_json::Value;

/// A schema and those of all its fields and items, which are the ones that have types.
pub(crate) fn schemas(root: &Value) -> impl Iterator<Item = &Value> {
    let mut open = vec![root];
    std::iter::from_fn(move || {
        let schema = open.pop()?;
        open.extend(["items", "additionalProperties"].iter().filter_map(|key| schema.get(key)));
        open.extend(schema["properties"].as_object().into_iter().flat_map(|map| map.values()));
        Some(schema)
    })
}
