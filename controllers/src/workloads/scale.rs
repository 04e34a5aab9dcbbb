//! Reads and writes the `scale` subresource of the object that a reference points to. The
//! autoscaler controller and the disruption controller use this module.

use std::collections::HashMap;

use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::CrossVersionObjectReference;
use kube::api::{Patch, PatchParams};
use kube::core::{ApiResource, DynamicObject};
use kube::{Api, Client, discovery};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::meta::split_api_version;

use crate::framework::error::chain;
use crate::framework::meta;

/// The reason why the `scale` subresource of an object cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScaleError {
    #[error("cannot discover the API group {:?}: {}", .0, chain(.1))]
    Discovery(String, kube::Error),
    #[error("no matches for kind {kind:?} in group {group:?}")]
    UnknownKind { kind: String, group: String },
    #[error("invalid resource name {0:?}")]
    InvalidName(String),
    #[error("{}", chain(.0))]
    Request(kube::Error),
}

/// A client that reads and writes the `scale` subresource of any kind that has this subresource.
pub(crate) struct ScaleClient {
    client: Client,
    /// The resources that API discovery has found so far. The key is the group and the kind.
    discovered: Mutex<HashMap<(String, String), ApiResource>>,
}

impl ScaleClient {
    /// Creates a client that has not discovered any resources yet.
    pub(crate) fn new(client: Client) -> Self {
        Self { client, discovered: Mutex::default() }
    }

    /// Finds the resource of `kind` through API discovery, and caches the result. Uses the most
    /// stable version of the group that serves this kind.
    pub(crate) async fn discover_resource(
        &self,
        api_version: &str,
        kind: &str,
    ) -> Result<ApiResource, ScaleError> {
        let (group, _) = split_api_version(api_version);
        let key = (group.to_owned(), kind.to_owned());
        let cached = self.discovered.lock().get(&key).cloned();
        if let Some(resource) = cached {
            return Ok(resource);
        }
        let api_group = discovery::group(&self.client, group)
            .await
            .map_err(|error| ScaleError::Discovery(group.into(), error))?;
        let mut resources =
            api_group.versions().flat_map(|version| api_group.versioned_resources(version));
        let Some((resource, _)) = resources.find(|(resource, _)| resource.kind == kind) else {
            return Err(ScaleError::UnknownKind { kind: key.1, group: key.0 });
        };
        self.discovered.lock().insert(key, resource.clone());
        Ok(resource)
    }

    async fn api_for_target(
        &self,
        namespace: &str,
        target: &CrossVersionObjectReference,
    ) -> Result<Api<DynamicObject>, ScaleError> {
        if !meta::is_path_segment(&target.name) {
            return Err(ScaleError::InvalidName(target.name.clone()));
        }
        let api_version = target.api_version.as_deref().unwrap_or_default();
        let resource = self.discover_resource(api_version, &target.kind).await?;
        Ok(Api::namespaced_with(self.client.clone(), namespace, &resource))
    }

    /// Reads the `scale` subresource of `target` from the API server.
    pub(crate) async fn get_scale(
        &self,
        namespace: &str,
        target: &CrossVersionObjectReference,
    ) -> Result<Scale, ScaleError> {
        let api = self.api_for_target(namespace, target).await?;
        let result = api.get_scale(&target.name).await;
        result.map_err(|error| {
            // Forget the discovered resources, because a CRD may have been created again with
            // another resource name.
            self.discovered.lock().clear();
            ScaleError::Request(error)
        })
    }

    /// Sets `spec.replicas` in the `scale` subresource of `target`.
    pub(crate) async fn set_replicas(
        &self,
        namespace: &str,
        target: &CrossVersionObjectReference,
        replicas: i32,
    ) -> Result<(), ScaleError> {
        let patch = Patch::Merge(json!({ "spec": { "replicas": replicas } }));
        let api = self.api_for_target(namespace, target).await?;
        let result = api.patch_scale(&target.name, &PatchParams::default(), &patch).await;
        result.map(drop).map_err(ScaleError::Request)
    }
}
