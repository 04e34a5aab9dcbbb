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
    pub(super) fn of(&self, resource: &'static Resource) -> Self {
        Self::new(resource, &self.services)
    }

    /// Stored bytes in the version of the request.
    pub(super) async fn read(&self, bytes: Bytes) -> Result<Bytes, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else { return Ok(bytes) };
        if kind.serves_as_stored(&bytes) {
            return Ok(bytes);
        }
        let converted = self.to_version(&kind, vec![object::decode(&bytes)?]).await?;
        self.encode(converted.first().unwrap_or(&Value::Null))
    }

    /// As [`Converter::read`], for a list. One request to a webhook converts all objects.
    /// Objects that cannot be read are left out, so that they do not block access to all
    /// others.
    pub(super) async fn read_all(&self, mut list: Vec<Bytes>) -> Result<Vec<Bytes>, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else { return Ok(list) };
        let mut places = Vec::new();
        let mut objects = Vec::new();
        let mut damaged = Vec::new();
        for (place, bytes) in list.iter().enumerate() {
            if kind.serves_as_stored(bytes) {
                continue;
            }
            match object::decode(bytes) {
                Ok(object) => {
                    places.push(place);
                    objects.push(object);
                }
                Err(_) => damaged.push(place),
            }
        }
        if !objects.is_empty() {
            let converted = self.to_version(&kind, objects).await?;
            for (place, object) in places.into_iter().zip(&converted) {
                list[place] = self.encode(object)?;
            }
        }
        for place in damaged.into_iter().rev() {
            list.remove(place);
        }
        Ok(list)
    }

    /// As [`Converter::read`], for an entry of the store. A damaged one stays as it is.
    pub(super) async fn entry(&self, entry: &Arc<Entry>) -> Result<Arc<Entry>, ApiError> {
        let damaged = || object::decode(&entry.value).is_err();
        let value = match self.read(entry.value.clone()).await {
            Err(_) if damaged() => return Ok(entry.clone()),
            read => read?,
        };
        if value == entry.value {
            return Ok(entry.clone());
        }
        Ok(Arc::new(Entry { value, ..(**entry).clone() }))
    }

    /// A parsed stored object in the version of the request.
    pub(super) async fn value(&self, object: Value) -> Result<Value, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else { return Ok(object) };
        let converted = self.to_version(&kind, vec![object]).await?;
        Ok(converted.into_iter().next().unwrap_or_default())
    }

    /// The object as it is stored.
    pub(super) async fn draft(&self, object: &Value) -> Result<Draft, ApiError> {
        let Some(kind) = self.resource.behaviour.custom() else {
            return object::draft(self.resource, object);
        };
        let version = kind.storage_version();
        if version == kind.api_version() {
            return object::draft_in(self.resource, &version, object);
        }
        let mut converted = Vec::new();
        if kind.definition().converts_by_webhook {
            converted = self.ask_webhook(&kind, &version, vec![object.clone()]).await?;
        }
        let mut stored = kind.to_storage(converted.first().unwrap_or(object)).into_owned();
        // Readers of the storage version get these bytes as they are.
        kind.default_stored(&mut stored);
        object::draft_in(self.resource, &version, &stored)
    }

    async fn to_version(
        &self,
        kind: &Kind,
        mut objects: Vec<Value>,
    ) -> Result<Vec<Value>, ApiError> {
        for object in &mut objects {
            kind.default_stored(object);
        }
        if kind.definition().converts_by_webhook {
            objects = self.ask_webhook(kind, &kind.api_version(), objects).await?;
        }
        for object in &mut objects {
            kind.take_version(object);
        }
        Ok(objects)
    }

    async fn ask_webhook(
        &self,
        kind: &Kind,
        version: &str,
        objects: Vec<Value>,
    ) -> Result<Vec<Value>, ApiError> {
        let conversion = kind.definition().conversion();
        Box::pin(conversion_webhook::convert(&self.services, conversion, version, objects)).await
    }

    fn encode(&self, object: &Value) -> Result<Bytes, ApiError> {
        Ok(object::encode(self.resource, object, object::meta(object, "resourceVersion"))?.0)
    }
}

/// The condition that a definition has not changed since an object was checked by it.
pub(super) fn unchanged(kind: &Kind) -> Compare {
    let definition = kind.definition();
    Compare::Unchanged(crds::key(&definition.name), Revision(definition.revision))
}
