//! Accessors for the metadata of objects in JSON.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::{Map, Value, json};

/// Group, version and kind of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Gvk<'a> {
    /// API group; empty for the core group.
    pub group: &'a str,
    /// Version.
    pub version: &'a str,
    /// Kind.
    pub kind: &'a str,
}

/// Reads `apiVersion` and `kind`; `None` if either is missing.
pub fn gvk(object: &Value) -> Option<Gvk<'_>> {
    let (group, version) = split_api_version(object.get("apiVersion")?.as_str()?);
    let kind = object.get("kind")?.as_str()?;
    (!version.is_empty() && !kind.is_empty()).then_some(Gvk { group, version, kind })
}

/// Splits `apps/v1` into group and version; `v1` has the empty group.
pub fn split_api_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// Returns a string field of the object's `metadata`, or `""` if the field is missing.
pub fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    crate::untyped::text(&object["metadata"][field])
}

/// Returns the object's `metadata.name`, or `""` if it is missing.
pub fn name(object: &Value) -> &str {
    text(object, "name")
}

/// Returns the object's `metadata.namespace`, or `""` for a cluster-scoped object.
pub fn namespace(object: &Value) -> &str {
    text(object, "namespace")
}

/// Returns the object's `metadata.uid`, or `""` if it is missing.
pub fn uid(object: &Value) -> &str {
    text(object, "uid")
}

/// Returns the object's `metadata.resourceVersion`, or `""` if it is missing.
pub fn resource_version(object: &Value) -> &str {
    text(object, "resourceVersion")
}

/// Returns the value of the object's label `key`, or `None` if the object has no such label.
pub fn label<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object.get("metadata")?.get("labels")?.get(key)?.as_str()
}

/// Returns the value of the object's annotation `key`, or `None` if the object has no such
/// annotation.
pub fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object.get("metadata")?.get("annotations")?.get(key)?.as_str()
}

/// Returns the object's `metadata` for writing. If `metadata` is missing or is not a JSON object,
/// it first becomes an empty object.
pub(crate) fn metadata_mut(object: &mut Map<String, Value>) -> &mut Map<String, Value> {
    let metadata = object.entry("metadata").or_insert_with(|| json!({}));
    if !metadata.is_object() {
        *metadata = json!({});
    }
    match metadata {
        Value::Object(metadata) => metadata,
        _ => unreachable!("made an object above"),
    }
}

/// Whether the object is terminating, which means that it has a `deletionTimestamp`.
pub fn is_deleting(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// Returns the names in the object's `metadata.finalizers`.
pub fn finalizers(object: &Value) -> impl Iterator<Item = &str> {
    crate::untyped::items(&object["metadata"]["finalizers"]).iter().filter_map(Value::as_str)
}

/// The owner that manages the object (`controller: true`).
pub fn controller_of(owners: &[OwnerReference]) -> Option<&OwnerReference> {
    owners.iter().find(|owner| owner.controller == Some(true))
}

/// Formats a time like the timestamps in `metadata`: RFC 3339 in UTC, with whole seconds.
pub fn rfc3339(time: jiff::Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Formats a time as RFC 3339 with microseconds, which is the format in Leases and Events.
pub fn rfc3339_micro(time: jiff::Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

/// Parses an RFC 3339 time, with or without a fraction of a second. Returns `None` if the text is
/// not a valid time.
pub fn parse_time(text: &str) -> Option<jiff::Timestamp> {
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_of_objects() {
        let cases = [
            (json!({"apiVersion": "v1", "kind": "Pod"}), Some(("", "v1", "Pod"))),
            (
                json!({"apiVersion": "apps/v1", "kind": "Deployment"}),
                Some(("apps", "v1", "Deployment")),
            ),
            (json!({"apiVersion": "apps/v1"}), None),
            (json!({"apiVersion": 1, "kind": "Pod"}), None),
            (json!({"apiVersion": "", "kind": "Pod"}), None),
            (json!([]), None),
        ];
        for (object, expected) in cases {
            assert_eq!(gvk(&object).map(|g| (g.group, g.version, g.kind)), expected, "{object}");
        }
    }

    #[test]
    fn times() {
        let time = parse_time("2026-01-02T03:04:05.123456789Z").unwrap();
        assert_eq!(rfc3339(time), "2026-01-02T03:04:05Z");
        assert_eq!(rfc3339_micro(time), "2026-01-02T03:04:05.123456Z");
        assert_eq!(
            parse_time("2026-01-02T05:04:05+02:00").map(rfc3339).as_deref(),
            Some("2026-01-02T03:04:05Z")
        );
        assert_eq!(parse_time("yesterday"), None);
    }

    #[test]
    fn deletion() {
        assert!(is_deleting(&json!({"metadata": {"deletionTimestamp": "2026-01-02T03:04:05Z"}})));
        assert!(!is_deleting(&json!({"metadata": {"deletionTimestamp": null}})));
        let object = json!({"metadata": {"finalizers": ["a", "b"]}});
        assert_eq!(finalizers(&object).collect::<Vec<_>>(), ["a", "b"]);
    }
}
