//! JSON schemas of the built-in types.
//!
//! `k8s-openapi` builds them with 2 MB of code; `schemas.txt` holds its results instead.
//! `make schemas` compares the two, and rewrites the file when `SKIFF_UPDATE_SCHEMAS` is set.

use std::collections::HashMap;
use std::sync::LazyLock;

use serde_json::{Map, Value};

const REFERENCE: &str = "\"#/$defs/";

static TEXTS: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    let lines = include_str!("schemas.txt").lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(' ')).collect()
});

/// Returns the schema of a type such as `io.k8s.api.core.v1.Pod`, with the types that it
/// refers to in `$defs`. Panics if the type is not one of [`TYPES`](crate::TYPES).
pub fn root(name: &str) -> Value {
    let mut schema = parse(name);
    let definitions = definitions(references(name));
    if let Some(keywords) = schema.as_object_mut() {
        if !definitions.is_empty() {
            keywords.insert("$defs".into(), definitions.into());
        }
        keywords.insert("title".into(), name.into());
    }
    schema
}

/// Returns the schemas of these types and of all that they refer to, by name.
pub fn definitions<'a>(names: impl IntoIterator<Item = &'a str>) -> Map<String, Value> {
    let mut found = Map::new();
    let mut wanted = Vec::from_iter(names);
    while let Some(name) = wanted.pop() {
        if !found.contains_key(name) {
            found.insert(name.to_owned(), parse(name));
            wanted.extend(references(name));
        }
    }
    found
}

fn text(name: &str) -> &'static str {
    TEXTS.get(name).unwrap_or_else(|| panic!("{name} is missing in api/codec/src/types.rs"))
}

fn parse(name: &str) -> Value {
    serde_json::from_str(text(name)).expect("the file is generated JSON")
}

fn references<'a>(name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    text(name).split(REFERENCE).skip(1).filter_map(|rest| rest.split('"').next())
}

#[cfg(feature = "compare-schemas")]
#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Patch;

    use super::*;
    use crate::TYPES;

    const HEAD: &str = "\
# Generated from the crate k8s-openapi; see schemas.rs. Each line has a type and its schema.
# The descriptions are Copyright The Kubernetes Authors, under the Apache License 2.0.
";

    fn generated() -> impl Iterator<Item = Value> {
        // `Patch` has no decoder, so it is not among the types.
        let patch = schemars::schema_for!(Patch);
        TYPES.iter().map(|of| (of.schema)()).chain([patch]).map(|mut schema| {
            schema.remove("$schema");
            schema.to_value()
        })
    }

    fn update() {
        let mut all = Map::new();
        for mut schema in generated() {
            let fields = schema.as_object_mut().unwrap();
            if let Some(Value::Object(definitions)) = fields.remove("$defs") {
                all.extend(definitions);
            }
            let title = fields.remove("title").unwrap();
            all.insert(title.as_str().unwrap().to_owned(), schema);
        }
        let lines: String = all.iter().map(|(name, schema)| format!("{name} {schema}\n")).collect();
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/schemas.txt");
        std::fs::write(path, format!("{HEAD}{lines}")).unwrap();
    }

    #[test]
    fn the_file_agrees_with_the_generated_types() {
        if std::env::var_os("SKIFF_UPDATE_SCHEMAS").is_some() {
            return update();
        }
        for schema in generated() {
            let name = schema["title"].as_str().unwrap();
            assert!(root(name) == schema, "{name} differs; run with SKIFF_UPDATE_SCHEMAS=1");
        }
    }
}
