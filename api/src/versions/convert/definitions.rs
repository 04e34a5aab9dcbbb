//! Converts CustomResourceDefinitions between `apiextensions.k8s.io/v1beta1` and `v1`.
//!
//! In `v1beta1`, a field may appear once, directly in `spec`, if all versions of the CRD share it.
//! `v1beta1` also preserves unknown fields of custom resources by default.

use serde_json::{Map, Value, json};

use crate::field::FieldError;
use crate::untyped::Place as _;

/// The fields that `v1beta1` allows directly in `spec`, but `v1` only inside each version. Each
/// pair has the name in `spec` and the name inside a version.
const SHARED_FIELDS: [(&str, &str); 3] = [
    ("validation", "schema"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
];

pub(crate) fn to_v1(definition: &mut Value) {
    let Some(spec) = definition.get_mut("spec").and_then(Value::as_object_mut) else { return };
    let is_set = |value: Option<&Value>| value.is_some_and(|value| !value.is_null());
    let single_version = spec.remove("version").filter(|name| name.is_string());
    if let Some(name) = single_version
        && spec.get("versions").and_then(Value::as_array).is_none()
    {
        let versions = json!([{"name": name, "served": true, "storage": true}]);
        spec.insert("versions".into(), versions);
    }
    if !is_set(spec.get("scope")) {
        spec.insert("scope".into(), json!("Namespaced"));
    }
    // `preserveUnknownFields` defaults to true in v1beta1, and to false in v1.
    if matches!(spec.get("preserveUnknownFields"), Some(Value::Bool(false))) {
        spec.remove("preserveUnknownFields");
    } else {
        spec.insert("preserveUnknownFields".into(), json!(true));
    }
    for (old, new) in SHARED_FIELDS {
        let Some(shared) = spec.remove(old).filter(|shared| !shared.is_null()) else { continue };
        for version in versions_mut(spec) {
            if !is_set(version.get(new)) {
                version.insert(new.into(), shared.clone());
            }
        }
    }
    for version in versions_mut(spec) {
        rename_field_in_columns(version, "JSONPath", "jsonPath");
    }
    let Some(Value::Object(conversion)) = spec.get_mut("conversion") else { return };
    let config = conversion.remove("webhookClientConfig").filter(|config| !config.is_null());
    let review_versions = conversion.remove("conversionReviewVersions");
    let by_webhook = conversion.get("strategy") == Some(&json!("Webhook"));
    if by_webhook || config.is_some() || review_versions.is_some() {
        let review_versions =
            review_versions.filter(Value::is_array).unwrap_or_else(|| json!(["v1beta1"]));
        let mut webhook = json!({"conversionReviewVersions": review_versions});
        if let Some(config) = config {
            webhook.put(&["clientConfig"], config);
        }
        conversion.insert("webhook".into(), webhook);
    }
}

pub(crate) fn from_v1(definition: &mut Value) {
    let Some(spec) = definition.get_mut("spec").and_then(Value::as_object_mut) else { return };
    spec.entry("preserveUnknownFields").or_insert(json!(false));
    for version in versions_mut(spec) {
        rename_field_in_columns(version, "jsonPath", "JSONPath");
    }
    for (old, new) in SHARED_FIELDS {
        let values: Vec<Option<Value>> =
            versions_mut(spec).map(|version| version.get(new).cloned()).collect();
        let [Some(first), others @ ..] = values.as_slice() else { continue };
        if others.iter().all(|value| value.as_ref() == Some(first)) {
            versions_mut(spec).for_each(|version| _ = version.remove(new));
            spec.insert(old.into(), first.clone());
        }
    }
    let first_version_name =
        versions_mut(spec).next().and_then(|version| version.get("name")).cloned();
    if let Some(name) = first_version_name {
        spec.insert("version".into(), name);
    }
    let Some(Value::Object(conversion)) = spec.get_mut("conversion") else { return };
    if let Some(Value::Object(mut webhook)) = conversion.remove("webhook") {
        let moved = [
            ("clientConfig", "webhookClientConfig"),
            ("conversionReviewVersions", "conversionReviewVersions"),
        ];
        for (new, old) in moved {
            conversion.extend(webhook.remove(new).map(|value| (old.to_owned(), value)));
        }
    }
}

/// Returns whether `v1beta1` accepts a CRD with this validation error. `v1beta1` allows
/// `spec.preserveUnknownFields: true`, which `v1` rejects.
pub(crate) fn is_allowed_in_v1beta1(error: &FieldError) -> bool {
    error.field == "spec.preserveUnknownFields"
}

fn versions_mut(spec: &mut Map<String, Value>) -> impl Iterator<Item = &mut Map<String, Value>> {
    let versions = spec.get_mut("versions").and_then(Value::as_array_mut);
    versions.into_iter().flatten().filter_map(Value::as_object_mut)
}

fn rename_field_in_columns(version: &mut Map<String, Value>, from: &str, to: &str) {
    let columns = version.get_mut("additionalPrinterColumns").and_then(Value::as_array_mut);
    for column in columns.into_iter().flatten().filter_map(Value::as_object_mut) {
        if let Some(path) = column.remove(from) {
            column.insert(to.to_owned(), path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_fields_move_between_spec_and_versions() {
        let old = json!({"spec": {
            "group": "a.example", "version": "v1", "scope": "Namespaced", "preserveUnknownFields": true,
            "names": {"plural": "widgets", "kind": "Widget"},
            "validation": {"openAPIV3Schema": {"properties": {"spec": {}}}},
            "subresources": {"status": {}},
            "additionalPrinterColumns": [{"name": "A", "type": "string", "JSONPath": ".spec.a"}],
            "versions": [{"name": "v1", "served": true, "storage": true}],
        }});
        let new = json!({"spec": {
            "group": "a.example", "scope": "Namespaced", "preserveUnknownFields": true,
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"properties": {"spec": {}}}},
                "subresources": {"status": {}},
                "additionalPrinterColumns": [{"name": "A", "type": "string", "jsonPath": ".spec.a"}]}],
        }});
        let mut object = old.clone();
        to_v1(&mut object);
        assert_eq!(object, new);
        from_v1(&mut object);
        assert_eq!(object, old);
        let mut short = old.clone();
        for field in ["versions", "scope", "preserveUnknownFields"] {
            short["spec"].as_object_mut().unwrap().remove(field);
        }
        to_v1(&mut short);
        assert_eq!(short, new);
    }
}
