//! Conversion of custom resources between the versions of their kind.
//!
//! Everything between the store and a client passes here: stored objects before they are
//! shown or changed, and objects before they are stored. All of these may wait for a
//! webhook. Built-in kinds are stored in the version of their entry, and pass at once.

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

/// Converts the objects of one kind. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Converter {
    resource: &'static Resource,
    services: Arc<ServiceClient>,
}

impl Converter {
    /// For the catalogue's entry of the stored version.
    pub(crate) fn new(resource: &'static Resource, services: &Arc<ServiceClient>) -> Self {
        Self { resource, services: Arc::clone(services) }
    }

    /// The converter of another kind.
    pub(super) fn for_resource(&self, resource: &'static Resource) -> Self {
        Self::new(resource, &self.services)
    }

    /// Stored bytes in the version of the request.
    pub(super) async fn convert_bytes(&self, bytes: Bytes) -> Result<Bytes, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else { return Ok(bytes) };
        if kind.serves_as_stored(&bytes) {
            return Ok(bytes);
        }
        let converted = self.to_request_version(&kind, vec![object::decode(&bytes)?]).await?;
        self.encode(converted.first().unwrap_or(&Value::Null))
    }

    /// As [`Converter::read`], for a list. One request to a webhook converts all objects.
    /// Objects that cannot be read are left out, so that they do not block access to all
    /// others.
    pub(super) async fn convert_list(&self, mut list: Vec<Bytes>) -> Result<Vec<Bytes>, ApiError> {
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

    /// As [`Converter::read`], for an entry of the store. A damaged one stays as it is.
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

    /// A parsed stored object in the version of the request.
    pub(super) async fn convert_value(&self, object: Value) -> Result<Value, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else { return Ok(object) };
        let converted = self.to_request_version(&kind, vec![object]).await?;
        Ok(converted.into_iter().next().unwrap_or_default())
    }

    /// The object as it is stored.
    pub(super) async fn to_storage_draft(&self, object: &Value) -> Result<Draft, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else {
            return object::encode_draft(self.resource, object);
        };
        let version = kind.storage_version();
        if version == kind.api_version() {
            return object::encode_draft_in_version(self.resource, &version, object);
        }
        let mut converted = Vec::new();
        if kind.definition().converts_by_webhook {
            converted = self.call_conversion_webhook(&kind, &version, vec![object.clone()]).await?;
        }
        let mut stored = kind.to_storage(converted.first().unwrap_or(object)).into_owned();
        // Readers of the storage version get these bytes as they are.
        kind.default_stored(&mut stored);
        object::encode_draft_in_version(self.resource, &version, &stored)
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

/// The condition that a definition has not changed since an object was checked by it.
pub(super) fn crd_unchanged_condition(kind: &Kind) -> Compare {
    let definition = kind.definition();
    Compare::Unchanged(crds::crd_store_key(&definition.name), Revision(definition.revision))
}
