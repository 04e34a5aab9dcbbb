//! Decodes objects into Rust types for the plug-ins that decide about access.
//!
//! Untyped JSON is dangerous for such checks. A misspelt field is null in both the old and the new
//! object, so a check would see the field as unchanged. With types, a misspelt field does not
//! compile. If an object cannot be decoded, the request is rejected.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde::de::value::MapDeserializer;
use serde_json::Value;
use skiff_api::{account, meta};

use super::Attributes;
use crate::error::ApiError;

impl<'a> Attributes<'a> {
    /// Returns the request's object as it was stored before this request. Returns JSON `null` if
    /// the request creates a new object.
    pub(super) fn old_object_or_null(&self) -> &'a Value {
        self.old.unwrap_or(&Value::Null)
    }

    /// Decodes a whole object into the type `T`. JSON `null` gives `T::default()`.
    pub(super) fn decode<T: DeserializeOwned + Default>(
        &self,
        object: &Value,
    ) -> Result<T, ApiError> {
        if object.is_null() {
            return Ok(T::default());
        }
        skiff_codec::decode(object).map_err(|_| self.undecodable_error())
    }

    /// Decodes only the object's `spec`. Each new type `T` adds a decoder to the binary, so use
    /// this method only for small types.
    pub(super) fn decode_spec<T: DeserializeOwned + Default>(
        &self,
        object: &Value,
    ) -> Result<T, ApiError> {
        self.decode(&object["spec"])
    }

    /// Decodes only the object's metadata. `managedFields` is skipped, because it makes up most of
    /// the metadata.
    pub(super) fn decode_metadata(&self, object: &Value) -> Result<ObjectMeta, ApiError> {
        let metadata = &object["metadata"];
        let Some(fields) = metadata.as_object() else { return self.decode(metadata) };
        let fields = fields.iter().map(|(name, value)| (name.as_str(), value));
        let fields = fields.filter(|(name, _)| *name != "managedFields");
        ObjectMeta::deserialize(MapDeserializer::new(fields))
            .map_err(|_: serde_json::Error| self.undecodable_error())
    }

    /// Reads another object from the store and decodes it. Returns `None` if the object does not
    /// exist.
    pub(super) fn decode_stored_object<T: DeserializeOwned + Default>(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<T>, ApiError> {
        let object = self.objects.get(group, resource, namespace, name);
        object.map(|object| self.decode_without_managed_fields(object)).transpose()
    }

    /// Decodes a stored object. `managedFields` is skipped, because its timestamps are stored
    /// exactly as a client sent them and may not be decodable.
    pub(super) fn decode_without_managed_fields<T: DeserializeOwned + Default>(
        &self,
        mut object: Value,
    ) -> Result<T, ApiError> {
        if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("managedFields");
        }
        self.decode(&object)
    }

    /// Whether the request's namespace belongs to an account of `skiff user`.
    pub(super) fn is_in_account(&self) -> bool {
        let namespace = self.objects.get_shared("", "namespaces", "", &self.info.namespace);
        namespace.is_some_and(|namespace| meta::label(&namespace, account::LABEL).is_some())
    }

    /// Builds the error for an object that cannot be decoded. The error leaves out the decoder's
    /// message. That message may quote an object that the user is not allowed to read.
    fn undecodable_error(&self) -> ApiError {
        self.forbidden(
            "cannot decode an object that is needed to decide whether this request is allowed",
        )
    }
}

/// Returns the value of the label `key`, or `None` if the object does not have this label.
pub(super) fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}
