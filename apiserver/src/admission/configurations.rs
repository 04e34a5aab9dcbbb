//! Reads the objects that configure admission: webhook configurations, admission policies and the
//! bindings of policies.
//!
//! Each object is parsed once, during the first request after the object has changed. If an object
//! cannot be decoded, nobody knows which requests it would reject. So all requests that depend on
//! its kind are rejected. The object can still be repaired, because a request for a webhook
//! configuration skips webhooks, and a request for a policy or a binding skips policies.

use std::sync::Arc;

use serde_json::Value;
use skiff_api::meta;
use skiff_store::Snapshot;

use crate::error::ApiError;
use crate::stored::parsed::ParsedObjects;

/// The API group of webhook configurations and admission policies.
pub(super) const GROUP: &str = "admissionregistration.k8s.io";

/// The parsed form of an object that configures admission.
pub(super) trait Configuration: Sized {
    fn parse(object: &Value) -> serde_json::Result<Self>;
}

/// A cache of all objects of one kind in their parsed form `T`, sorted by name.
pub(super) struct Configurations<T> {
    plural: &'static str,
    objects: ParsedObjects<Result<Arc<T>, UndecodableObject>>,
}

struct UndecodableObject {
    name: String,
}

impl<T: Configuration> Configurations<T> {
    pub(super) fn new(plural: &'static str) -> Self {
        Self { plural, objects: ParsedObjects::new(GROUP, plural, parse_or_log::<T>) }
    }

    /// Returns the objects in `snapshot`. Fails if one of them cannot be decoded.
    pub(super) fn read(&self, snapshot: &Snapshot) -> Result<Vec<Arc<T>>, ApiError> {
        let mut configurations = Vec::new();
        for parsed in self.objects.read(snapshot) {
            match &*parsed {
                Ok(configuration) => configurations.push(Arc::clone(configuration)),
                Err(UndecodableObject { name }) => {
                    let plural = self.plural;
                    let why = format!(
                        "admission cannot decode {plural}/{name}; correct or delete this object"
                    );
                    return Err(ApiError::forbidden("", "", "", &why));
                }
            }
        }
        Ok(configurations)
    }
}

fn parse_or_log<T: Configuration>(object: &Value) -> Result<Arc<T>, UndecodableObject> {
    T::parse(object).map(Arc::new).map_err(|error| {
        let name = meta::name(object);
        tracing::error!(object = name, %error, "cannot decode an object that configures admission");
        UndecodableObject { name: name.to_owned() }
    })
}
