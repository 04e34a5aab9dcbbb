//! Finds the subresource `scale` of an object by a reference, for autoscalers and
//! disruption budgets.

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

/// The reason why a target's scale cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScaleError {
    #[error("group {:?}: {}", .0, chain(.1))]
    Discovery(String, kube::Error),
    #[error("no matches for kind {kind:?} in group {group:?}")]
    UnknownKind { kind: String, group: String },
    #[error("invalid resource name {0:?}")]
    InvalidName(String),
    #[error("{}", chain(.0))]
    Request(kube::Error),
}

/// Reads and writes the subresource `scale` of any kind that has one.
pub(crate) struct ScaleClient {
    client: Client,
    /// Resources by group and kind, as discovered.
    discovered: Mutex<HashMap<(String, String), ApiResource>>,
}

impl ScaleClient {
    /// Nothing is discovered yet.
    pub(crate) fn new(client: Client) -> Self {
        Self { client, discovered: Mutex::default() }
    }

    /// The resource of a kind, in the most stable version that has it.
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

    pub(crate) async fn get_scale(
        &self,
        namespace: &str,
        target: &CrossVersionObjectReference,
    ) -> Result<Scale, ScaleError> {
        let api = self.api_for_target(namespace, target).await?;
        let result = api.get_scale(&target.name).await;
        result.map_err(|error| {
            // A custom kind may have come back under another name.
            self.discovered.lock().clear();
            ScaleError::Request(error)
        })
    }

    /// Sets the number of the target's replicas.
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
