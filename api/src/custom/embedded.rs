//! Decodes and validates `apiVersion`, `kind` and `metadata`, which no schema describes.
//!
//! These fields are at the top of each custom resource. They are also in each *embedded resource*,
//! which is a complete object inside another object (`x-kubernetes-embedded-resource`).

use std::collections::HashSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value, json};

use super::prune::{COMMON_FIELD_NAMES, MAX_REPORTED};
use super::schema::Schema;
use crate::catalogue::DecodeError;
use crate::field::{Errors, FieldError, Path, fill_text, text};
use crate::shape::{self, Shape, Struct};
use crate::validation::{MetaRules, generic_create, names};

/// Decodes an object's `metadata` as `ObjectMeta` and writes it back, because the API server relies
/// on that type. Returns the paths of the unknown fields in the metadata.
pub(super) fn normalize_metadata(
    object: &mut Map<String, Value>,
    path: &str,
) -> Result<Vec<String>, DecodeError> {
    let metadata = object.remove("metadata").unwrap_or_default();
    let mut metadata = if metadata.is_null() { json!({}) } else { metadata };
    let Some(shape) = Struct::named("meta.v1.ObjectMeta") else { return Ok(Vec::new()) };
    shape::repair(&mut metadata, Shape::Struct(shape));
    let typed = skiff_codec::decode::<ObjectMeta>(&metadata).map_err(|error| {
        DecodeError::explain(error, &format!("ObjectMeta.{path}metadata"), &metadata, Some(shape))
    })?;
    let unknown = shape::unknown_fields(&metadata, shape);
    let mut metadata = skiff_codec::encode(&typed)?;
    shape::canonicalize(&mut metadata, shape)?;
    object.insert("metadata".to_owned(), metadata);
    Ok(unknown
        .into_iter()
        .take(MAX_REPORTED)
        .map(|field| format!("{path}metadata.{field}"))
        .collect())
}

/// Decodes the `metadata` of each embedded resource as `ObjectMeta` and writes it back. Adds the
/// paths of unknown metadata fields to `unknown`. Fails if an `apiVersion` or `kind` is no string.
pub(super) fn normalize_resources(
    value: &mut Value,
    schema: &Schema,
    path: &mut String,
    unknown: &mut Vec<String>,
) -> Result<(), DecodeError> {
    let path_length = path.len();
    match value {
        Value::Object(map) => {
            if path_length > 0 {
                path.push('.');
            }
            for name in ["apiVersion", "kind"].into_iter().filter(|_| schema.embedded) {
                if let Some(value) = map.get(name).filter(|value| !value.is_string()) {
                    let path = format!("{path}{name}");
                    return Err(DecodeError::NotAString { path, value: value.clone() });
                }
            }
            if schema.embedded && map.contains_key("metadata") {
                let reported_path = if unknown.len() < MAX_REPORTED { &**path } else { "" };
                unknown.extend(normalize_metadata(map, reported_path)?);
                unknown.truncate(MAX_REPORTED);
            }
            let prefix_length = path.len();
            for (name, value) in map {
                let Some(field) = schema.field(name) else { continue };
                path.push_str(name);
                normalize_resources(value, field, path, unknown)?;
                path.truncate(prefix_length);
            }
        }
        Value::Array(items) => {
            let Some(item_schema) = schema.items.as_deref() else { return Ok(()) };
            for (index, value) in items.iter_mut().enumerate() {
                path.push_str(&format!("[{index}]"));
                normalize_resources(value, item_schema, path, unknown)?;
                path.truncate(path_length);
            }
        }
        _ => {}
    }
    path.truncate(path_length);
    Ok(())
}

/// Validates `apiVersion`, `kind` and `metadata` of each embedded resource, which is a complete
/// Kubernetes object inside a field of `object`.
///
/// For an update, `old` is the stored object. If an embedded resource in `old` already has the same
/// values in these three fields, the values are not validated again.
pub(super) fn validate_resources(
    object: &Value,
    old: Option<&Value>,
    schema: &Schema,
) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if !schema.any(&|schema| schema.embedded) {
        return errors;
    }
    let mut stored = HashSet::new();
    if let Some(old) = old {
        for_each_embedded_resource(old, schema, None, &mut |inner, _| {
            _ = stored.insert(COMMON_FIELD_NAMES.map(|name| inner.get(name)))
        });
    }
    for_each_embedded_resource(object, schema, None, &mut |inner, path| {
        if errors.len() < MAX_REPORTED
            && !stored.contains(&COMMON_FIELD_NAMES.map(|name| inner.get(name)))
        {
            let with_full_path = |error: FieldError| FieldError {
                field: format!("{path}.{}", error.field),
                ..error
            };
            errors.extend(
                validate_type_and_metadata(inner)
                    .into_iter()
                    .take(MAX_REPORTED)
                    .map(with_full_path),
            );
        }
    });
    errors
}

/// Calls `visit` with each embedded resource in `value`, and with its path. `path` is `None` for
/// the top-level object, which does not count as an embedded resource.
fn for_each_embedded_resource<'v>(
    value: &'v Value,
    schema: &Schema,
    path: Option<&Path<'_>>,
    visit: &mut impl FnMut(&'v Value, &Path<'_>),
) {
    if let Some(path) = path.filter(|_| schema.embedded && value.is_object()) {
        visit(value, path);
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        let Some(field) = schema.field(name) else { continue };
        let path = match path {
            Some(path) if schema.property(name).is_some() => path.child(name),
            Some(path) => path.key(name),
            None => Path::root(name),
        };
        for_each_embedded_resource(value, field, Some(&path), visit);
    }
    if let Value::Array(items) = value
        && let Some(item) = &schema.items
        && let Some(path) = path
    {
        for (index, value) in items.iter().enumerate() {
            for_each_embedded_resource(value, item, Some(&path.index(index)), visit);
        }
    }
}

fn validate_type_and_metadata(object: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    for name in ["apiVersion", "kind"] {
        let path = Path::root(name);
        match object[name].as_str() {
            None => errors.required(&path, ""),
            Some("") => errors.invalid(&path, "", "must not be empty"),
            Some(kind) if name == "kind" => {
                let why = names::dns1035_label(&kind.to_lowercase()).join(",");
                if !why.is_empty() {
                    let why = format!("may have mixed case, but should otherwise match: {why}");
                    errors.invalid(&path, kind, why);
                }
            }
            Some(version) if version.matches('/').count() > 1 => {
                errors.invalid(
                    &path,
                    version,
                    format!("unexpected GroupVersion string: {version}"),
                );
            }
            Some(_) => {}
        }
    }
    let mut errors = errors.into_vec();
    if let Some(Ok(mut meta)) = object.get("metadata").map(skiff_codec::decode::<ObjectMeta>) {
        // An object that is embedded in a custom resource can be a template, so its name is
        // optional. Validate it with a placeholder name if it has none.
        fill_text(&mut meta.name, "unnamed");
        let namespaced = !text(&meta.namespace).is_empty();
        errors.extend(generic_create(
            &meta,
            MetaRules { namespaced, name: names::path_segment_name },
        ));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_and_metadata_are_checked_unless_they_are_stored() {
        let list = json!({"items": {"x-kubernetes-embedded-resource": true}});
        let schema = Schema::read(&json!({"properties": {"e": list}}));
        let with_metadata =
            |metadata| json!({"apiVersion": "v1", "kind": "A", "metadata": metadata});
        let cases = [
            (json!({}), "e[0].apiVersion Required, e[0].kind Required"),
            (json!({"apiVersion": "", "kind": "A"}), "e[0].apiVersion Invalid"),
            (
                json!({"apiVersion": "a/b/c", "kind": "a_b"}),
                "e[0].apiVersion Invalid, e[0].kind Invalid",
            ),
            (with_metadata(json!({})), ""),
            (with_metadata(json!({"name": "A:b", "namespace": "n"})), ""),
            (with_metadata(json!({"name": "a/b"})), "e[0].metadata.name Invalid"),
            (with_metadata(json!({"labels": {"a": "?"}})), "e[0].metadata.labels Invalid"),
        ];
        for (inner, expected) in cases {
            let object = json!({"e": [inner]});
            let errors = validate_resources(&object, None, &schema);
            let summaries =
                Vec::from_iter(errors.iter().map(|e| format!("{} {:?}", e.field, e.reason)));
            assert_eq!(summaries.join(", "), expected);
            assert_eq!(
                validate_resources(
                    &json!({"e": [with_metadata(json!({})), inner]}),
                    Some(&object),
                    &schema
                ),
                []
            );
        }
        let read = normalize_resources(
            &mut json!({"e": [{"kind": 1}]}),
            &schema,
            &mut String::new(),
            &mut vec![],
        );
        assert_eq!(read.unwrap_err().to_string(), "e[0].kind: Invalid value: 1: must be a string");
    }
}
