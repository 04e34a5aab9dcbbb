//! Provides the JSON schemas of Kubernetes' built-in types.
//!
//! `k8s-openapi` needs 2 MB of code to generate these schemas, so the generated schemas are stored
//! in `schemas.txt` instead. `make schemas` checks that the file matches `k8s-openapi`, and
//! rewrites the file if `SKIFF_UPDATE_SCHEMAS` is set.

use std::collections::HashMap;
use std::sync::LazyLock;

use serde_json::{Map, Value};

/// A JSON schema refers to another type with `"$ref": "#/$defs/NAME"`. This is the start of that
/// string, up to the type's name.
const REFERENCE_PREFIX: &str = "\"#/$defs/";

static SCHEMA_TEXTS: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    let lines = include_str!("schemas.txt").lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(' ')).collect()
});

/// Returns the schema of a type such as `io.k8s.api.core.v1.Pod`. The schema's `$defs` contains all
/// types that it refers to. Panics if the type is not in [`TYPES`](crate::TYPES).
pub fn root(name: &str) -> Value {
    let mut schema = parse_schema(name);
    let definitions = definitions(referenced_type_names(name));
    if let Some(keywords) = schema.as_object_mut() {
        if !definitions.is_empty() {
            keywords.insert("$defs".into(), definitions.into());
        }
        keywords.insert("title".into(), name.into());
    }
    schema
}

/// Returns the schemas of the types in `names`, and of all types that these schemas refer to. The
/// keys of the result are the type names.
pub fn definitions<'a>(names: impl IntoIterator<Item = &'a str>) -> Map<String, Value> {
    let mut schemas = Map::new();
    let mut pending = Vec::from_iter(names);
    while let Some(name) = pending.pop() {
        if !schemas.contains_key(name) {
            schemas.insert(name.to_owned(), parse_schema(name));
            pending.extend(referenced_type_names(name));
        }
    }
    schemas
}

fn schema_text(name: &str) -> &'static str {
    SCHEMA_TEXTS.get(name).unwrap_or_else(|| {
        panic!(
            "there is no schema for the type {name}, because the type is missing in \
             api/codec/src/types.rs"
        )
    })
}

fn parse_schema(name: &str) -> Value {
    serde_json::from_str(schema_text(name))
        .expect("schemas.txt is generated, so each of its schemas is valid JSON")
}

fn referenced_type_names<'a>(name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    schema_text(name).split(REFERENCE_PREFIX).skip(1).filter_map(|rest| rest.split('"').next())
}

#[cfg(feature = "compare-schemas")]
#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Patch;

    use super::*;
    use crate::TYPES;

    const FILE_HEADER: &str = "\
# Generated from the crate k8s-openapi; see schemas.rs. Each line has a type and its schema.
# The descriptions are Copyright The Kubernetes Authors, under the Apache License 2.0.
";

    fn generate_all_schemas() -> impl Iterator<Item = Value> {
        // The type `Patch` has no decoder, so it is not in `TYPES` and must be added here.
        let patch = schemars::schema_for!(Patch);
        TYPES.iter().map(|api_type| (api_type.schema)()).chain([patch]).map(|mut schema| {
            schema.remove("$schema");
            schema.to_value()
        })
    }

    fn rewrite_schemas_file() {
        let mut all = Map::new();
        for mut schema in generate_all_schemas() {
            let fields = schema.as_object_mut().unwrap();
            if let Some(Value::Object(definitions)) = fields.remove("$defs") {
                all.extend(definitions);
            }
            let title = fields.remove("title").unwrap();
            all.insert(title.as_str().unwrap().to_owned(), schema);
        }
        let lines: String = all.iter().map(|(name, schema)| format!("{name} {schema}\n")).collect();
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/schemas.txt");
        std::fs::write(path, format!("{FILE_HEADER}{lines}")).unwrap();
    }

    #[test]
    fn the_file_agrees_with_the_generated_types() {
        if std::env::var_os("SKIFF_UPDATE_SCHEMAS").is_some() {
            return rewrite_schemas_file();
        }
        for schema in generate_all_schemas() {
            let name = schema["title"].as_str().unwrap();
            assert!(root(name) == schema, "{name} differs; run with SKIFF_UPDATE_SCHEMAS=1");
        }
    }
}
