//! Lets the plug-ins read objects as Rust types. If an object cannot be decoded, the request is
//! rejected.
//!
//! The module `authz::typed` explains why, and when to use a view instead of a whole type. A
//! plug-in that changes an object still writes to the JSON, so that no other field changes.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skiff_api::quota::Usage;
use skiff_api::{account, meta, untyped};

use super::Attributes;
use crate::authz::typed::{self, PodSettings, ResourceList, spec_of};
use crate::error::ApiError;

impl<'a> Attributes<'a> {
    /// Returns the request's object as it was stored before this request. Returns JSON `null` if
    /// the request creates a new object.
    pub(super) fn old_object_or_null(&self) -> &'a Value {
        self.old.unwrap_or(&Value::Null)
    }

    /// Decodes an object, or a part of an object. JSON `null` gives `T::default()`.
    pub(super) fn decode<T: DeserializeOwned + Default>(
        &self,
        object: &Value,
    ) -> Result<T, ApiError> {
        typed::decode(object).map_err(|_| self.undecodable_error())
    }

    /// Decodes only the object's `spec`.
    pub(super) fn decode_spec<T: DeserializeOwned + Default>(
        &self,
        object: &Value,
    ) -> Result<T, ApiError> {
        self.decode(spec_of(object))
    }

    /// Decodes only the object's metadata, and skips `managedFields`.
    pub(super) fn decode_metadata(&self, object: &Value) -> Result<ObjectMeta, ApiError> {
        typed::decode_metadata(object).map_err(|_| self.undecodable_error())
    }

    /// Reads some fields into a struct that can borrow its strings from `object`.
    pub(super) fn view<'v, T: Deserialize<'v> + Default>(
        &self,
        object: &'v Value,
    ) -> Result<T, ApiError> {
        untyped::view(object).ok_or_else(|| self.undecodable_error())
    }

    /// Reads the fields of a pod's spec that several plug-ins need.
    pub(super) fn pod_settings<'v>(&self, pod: &'v Value) -> Result<PodSettings<'v>, ApiError> {
        PodSettings::of(pod).ok_or_else(|| self.undecodable_error())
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

    /// Reads all objects of a kind in `namespace` from the store, and decodes them.
    pub(super) fn decode_stored_objects<T: DeserializeOwned + Default>(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
    ) -> Result<Vec<T>, ApiError> {
        let objects = self.objects.list(group, resource, namespace);
        objects.into_iter().map(|object| self.decode_without_managed_fields(object)).collect()
    }

    /// Decodes an object that the caller has read from the store.
    pub(super) fn decode_without_managed_fields<T: DeserializeOwned + Default>(
        &self,
        object: Value,
    ) -> Result<T, ApiError> {
        typed::decode_without_managed_fields(object).map_err(|_| self.undecodable_error())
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

/// Parses the amounts in a list of resources. Malformed amounts are left out, but the API server
/// accepts no object that contains one.
pub(super) fn parse_amounts(resources: Option<&ResourceList>) -> Usage {
    let amounts = resources.into_iter().flatten();
    amounts.filter_map(|(name, amount)| Some((name.clone(), amount.0.parse().ok()?))).collect()
}
