//! Decodes objects into Rust types for the code that decides about access.
//!
//! Untyped JSON is dangerous for such checks. A misspelt field is null in both the old and the new
//! object, so a check would see the field as unchanged. With types, a misspelt field does not
//! compile. An object that cannot be decoded must never grant access.
//!
//! Prefer [`decode`] with a type of `k8s-openapi`. But that function copies the whole object, which
//! is too slow for code that runs for every pod. Such code uses [`view`] with a small struct of the
//! fields that it needs. The compiler cannot compare that struct with the API, so a test must use
//! each of its fields.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde::de::value::MapDeserializer;
use serde_json::Value;
use skiff_api::untyped::view;

/// Decodes an object, or a part of an object. JSON `null` gives `T::default()`.
pub(crate) fn decode<T: DeserializeOwned + Default>(object: &Value) -> serde_json::Result<T> {
    if object.is_null() { Ok(T::default()) } else { skiff_codec::decode(object) }
}

/// Decodes an object from the store. `managedFields` is skipped, because its timestamps are stored
/// exactly as a client sent them and may not be decodable.
pub(crate) fn decode_without_managed_fields<T: DeserializeOwned + Default>(
    mut object: Value,
) -> serde_json::Result<T> {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    decode(&object)
}

/// Decodes only the object's metadata, and skips `managedFields`.
pub(crate) fn decode_metadata(object: &Value) -> serde_json::Result<ObjectMeta> {
    let metadata = &object["metadata"];
    let Some(fields) = metadata.as_object() else { return decode(metadata) };
    let fields = fields.iter().map(|(name, value)| (name.as_str(), value));
    let fields = fields.filter(|(name, _)| *name != "managedFields");
    ObjectMeta::deserialize(MapDeserializer::<_, serde_json::Error>::new(fields))
}

/// Returns the object's `spec`, or JSON `null` if the object has no spec.
pub(crate) fn spec_of(object: &Value) -> &Value {
    &object["spec"]
}

/// Returns the object's `status`, or JSON `null` if the object has no status.
pub(crate) fn status_of(object: &Value) -> &Value {
    &object["status"]
}

/// An amount for each resource, such as the requests of a container.
pub(crate) type ResourceList = BTreeMap<String, Quantity>;

/// A view of the fields in a pod's spec that many requests need. The fields have the same meaning
/// as in `PodSpec`.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PodSettings<'a> {
    pub(crate) active_deadline_seconds: Option<i64>,
    pub(crate) node_name: Option<&'a str>,
    pub(crate) overhead: Option<ResourceList>,
    pub(crate) preemption_policy: Option<&'a str>,
    pub(crate) priority: Option<i32>,
    pub(crate) priority_class_name: Option<&'a str>,
    pub(crate) runtime_class_name: Option<&'a str>,
    pub(crate) service_account_name: Option<&'a str>,
}

impl<'a> PodSettings<'a> {
    pub(crate) fn of(pod: &'a Value) -> Option<Self> {
        view(spec_of(pod))
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodSpec;
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_settings_have_the_field_names_of_the_api() {
        let overhead = ResourceList::from([("cpu".to_owned(), Quantity("1".to_owned()))]);
        let spec = PodSpec {
            active_deadline_seconds: Some(1),
            node_name: Some("node".to_owned()),
            overhead: Some(overhead.clone()),
            preemption_policy: Some("Never".to_owned()),
            priority: Some(2),
            priority_class_name: Some("high".to_owned()),
            runtime_class_name: Some("sandbox".to_owned()),
            service_account_name: Some("bot".to_owned()),
            ..PodSpec::default()
        };
        let expected = PodSettings {
            active_deadline_seconds: Some(1),
            node_name: Some("node"),
            overhead: Some(overhead),
            preemption_policy: Some("Never"),
            priority: Some(2),
            priority_class_name: Some("high"),
            runtime_class_name: Some("sandbox"),
            service_account_name: Some("bot"),
        };
        let pod = json!({ "spec": spec });
        assert_eq!(PodSettings::of(&pod).unwrap(), expected);
    }
}
