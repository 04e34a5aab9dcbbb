//! Typed objects for the plug-ins that decide access.
//!
//! In untyped JSON a misspelt field is null in the old and the new object, and so passes as
//! unchanged. Here it does not compile, and an object that cannot be decoded refuses the request.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde::de::value::MapDeserializer;
use serde_json::Value;

use super::Attributes;
use crate::error::ApiError;

impl<'a> Attributes<'a> {
    /// The stored object, or null for a creation.
    pub(super) fn old_or_null(&self) -> &'a Value {
        self.old.unwrap_or(&Value::Null)
    }

    /// Decodes a whole object. Null is an empty one.
    pub(super) fn decode<T: DeserializeOwned + Default>(
        &self,
        object: &Value,
    ) -> Result<T, ApiError> {
        if object.is_null() {
            return Ok(T::default());
        }
        skiff_codec::decode(object).map_err(|_| self.undecodable_error())
    }

    /// Decodes only the spec. Each `T` adds a decoder to the program, so use it for small types.
    pub(super) fn decode_spec<T: DeserializeOwned + Default>(
        &self,
        object: &Value,
    ) -> Result<T, ApiError> {
        self.decode(&object["spec"])
    }

    /// Decodes only the metadata, without the managed fields, which are most of it.
    pub(super) fn decode_metadata(&self, object: &Value) -> Result<ObjectMeta, ApiError> {
        let metadata = &object["metadata"];
        let Some(fields) = metadata.as_object() else { return self.decode(metadata) };
        let fields = fields.iter().map(|(name, value)| (name.as_str(), value));
        let fields = fields.filter(|(name, _)| *name != "managedFields");
        ObjectMeta::deserialize(MapDeserializer::new(fields))
            .map_err(|_: serde_json::Error| self.undecodable_error())
    }

    /// Looks up another object and decodes it without the managed fields, whose times are
    /// stored as a client sent them.
    pub(super) fn decode_stored_object<T: DeserializeOwned + Default>(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<T>, ApiError> {
        let Some(mut object) = self.objects.get(group, resource, namespace, name) else {
            return Ok(None);
        };
        if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("managedFields");
        }
        self.decode(&object).map(Some)
    }

    /// Leaves out the decoder's message, which may quote an object that the user cannot read.
    fn undecodable_error(&self) -> ApiError {
        self.forbidden("an object that decides on this request cannot be decoded")
    }
}

/// The value of a label.
pub(super) fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}
