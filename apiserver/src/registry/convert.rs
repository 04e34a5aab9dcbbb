//! Converts custom resources between the API versions of their kind.
//!
//! Every object passes through a converter after it is read from the store, and before it is
//! written to the store. A conversion may have to wait for a conversion webhook. Objects of
//! built-in kinds pass through unchanged, because each built-in kind is always stored in one fixed
//! version.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;
use skiff_api::catalogue::Resource;
use skiff_api::custom::Kind;
use skiff_store::{Compare, Draft, Entry, Revision};

use crate::error::ApiError;
use crate::extensions::conversion_webhook;
use crate::extensions::crds;
use crate::extensions::service_client::ServiceClient;
use crate::stored::object;

/// Converts the objects of one kind between the stored version and the version of a request.
/// Cloning is cheap.
#[derive(Clone)]
pub(crate) struct ApiVersionConverter {
    resource: &'static Resource,
    services: Arc<ServiceClient>,
}

impl ApiVersionConverter {
    /// Creates a converter for one kind. `resource` is the catalogue entry of the kind's stored
    /// version.
    pub(crate) fn new(resource: &'static Resource, services: &Arc<ServiceClient>) -> Self {
        Self { resource, services: Arc::clone(services) }
    }

    /// Returns a converter for another kind, which uses the same client for webhooks.
    pub(super) fn for_resource(&self, resource: &'static Resource) -> Self {
        Self::new(resource, &self.services)
    }

    /// Converts the bytes of a stored object to the API version of the request.
    pub(super) async fn convert_bytes(&self, bytes: Bytes) -> Result<Bytes, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else { return Ok(bytes) };
        if kind.serves_as_stored(&bytes) {
            return Ok(bytes);
        }
        let converted = self.to_request_version(&kind, vec![object::decode(&bytes)?]).await?;
        self.encode(converted.first().unwrap_or(&Value::Null))
    }

    /// Converts a list of stored objects to the API version of the request. If a webhook is needed,
    /// a single call converts all objects. Objects that cannot be decoded are left out, so that
    /// they do not make the whole list fail.
    pub(super) async fn convert_list_to_request_version(
        &self,
        mut list: Vec<Bytes>,
    ) -> Result<Vec<Bytes>, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else { return Ok(list) };
        let mut indexes = Vec::new();
        let mut objects = Vec::new();
        let mut damaged = Vec::new();
        for (index, bytes) in list.iter().enumerate() {
            if kind.serves_as_stored(bytes) {
                continue;
            }
            match object::decode(bytes) {
                Ok(object) => {
                    indexes.push(index);
                    objects.push(object);
                }
                Err(_) => damaged.push(index),
            }
        }
        if !objects.is_empty() {
            let converted = self.to_request_version(&kind, objects).await?;
            for (index, object) in indexes.into_iter().zip(&converted) {
                list[index] = self.encode(object)?;
            }
        }
        for index in damaged.into_iter().rev() {
            list.remove(index);
        }
        Ok(list)
    }

    /// Converts the object in a store entry to the API version of the request. An entry that cannot
    /// be decoded is returned unchanged.
    pub(super) async fn convert_entry(&self, entry: &Arc<Entry>) -> Result<Arc<Entry>, ApiError> {
        let is_damaged = || object::decode(&entry.value).is_err();
        let value = match self.convert_bytes(entry.value.clone()).await {
            Err(_) if is_damaged() => return Ok(entry.clone()),
            read => read?,
        };
        if value == entry.value {
            return Ok(entry.clone());
        }
        Ok(Arc::new(Entry { value, ..(**entry).clone() }))
    }

    /// Converts a parsed stored object to the API version of the request.
    pub(super) async fn convert_value(&self, object: Value) -> Result<Value, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else { return Ok(object) };
        let converted = self.to_request_version(&kind, vec![object]).await?;
        Ok(converted.into_iter().next().unwrap_or_default())
    }

    /// Converts an object to the storage version of its kind, and encodes it. The result is a
    /// `Draft`, which contains the bytes to store. The store still has to fill in the
    /// `resourceVersion`.
    pub(super) async fn encode_in_storage_version(
        &self,
        object: &Value,
    ) -> Result<Draft, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else {
            return object::encode_for_store(self.resource, object);
        };
        let version = kind.storage_version();
        if version == kind.api_version() {
            return object::encode_for_store_in_version(self.resource, &version, object);
        }
        let mut converted = Vec::new();
        if kind.definition().converts_by_webhook {
            converted = self.call_conversion_webhook(&kind, &version, vec![object.clone()]).await?;
        }
        let mut stored = kind.to_storage(converted.first().unwrap_or(object)).into_owned();
        // Apply the defaults now, because clients that read the storage version get the stored
        // bytes unchanged.
        kind.default_stored(&mut stored);
        object::encode_for_store_in_version(self.resource, &version, &stored)
    }

    async fn to_request_version(
        &self,
        kind: &Kind,
        mut objects: Vec<Value>,
    ) -> Result<Vec<Value>, ApiError> {
        for object in &mut objects {
            kind.default_stored(object);
        }
        if kind.definition().converts_by_webhook {
            objects = self.call_conversion_webhook(kind, &kind.api_version(), objects).await?;
        }
        for object in &mut objects {
            kind.take_version(object);
        }
        Ok(objects)
    }

    async fn call_conversion_webhook(
        &self,
        kind: &Kind,
        version: &str,
        objects: Vec<Value>,
    ) -> Result<Vec<Value>, ApiError> {
        let conversion = kind.definition().conversion();
        Box::pin(conversion_webhook::convert_objects(&self.services, conversion, version, objects))
            .await
    }

    fn encode(&self, object: &Value) -> Result<Bytes, ApiError> {
        Ok(object::encode(self.resource, object, object::meta(object, "resourceVersion"))?.0)
    }
}

/// Returns a transaction condition: the CRD of `kind` must be unchanged since an object was
/// validated against it.
pub(super) fn crd_unchanged_condition(kind: &Kind) -> Compare {
    let definition = kind.definition();
    Compare::Unchanged(crds::crd_store_key(&definition.name), Revision(definition.revision))
}
