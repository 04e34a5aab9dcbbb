//! The provisioner `skiff.dev/shared`, which provides volumes that pods on several nodes can use at
//! the same time.
//!
//! A shared volume is first planned like a local volume. It may then stay on the chosen node, which
//! is its *home node*. Otherwise it becomes a directory on the NAS that its StorageClass specifies
//! (see `nas`). For the volumes with a home node, `plan` computes what each node must do, and
//! `assign` sends that assignment to the agents.

mod assign;
pub(super) mod nas;
mod plan;

use std::time::Duration;

use http::Request;
use k8s_openapi::api::core::v1::{NFSVolumeSource, PersistentVolume};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::Value;
use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};

use crate::framework::error::{chain, is_not_found};
use crate::framework::meta;
pub(crate) use assign::SharedVolumeController;
pub(super) use plan::{boot_id, is_same_disk};

/// The value of `spec.nfs.server` for a shared volume whose files are stored on a node of the
/// cluster. That field cannot be changed later, but the volume can move to another node, and the
/// node's address can change. So the field contains this placeholder name, which never resolves.
const PLACEHOLDER_SERVER: &str = "shared.skiff.invalid";
/// The time that an agent gets to respond. The agent may first have to start the NFS server or
/// mount a NAS.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Converts a local volume that was planned for `node` into a shared volume of the StorageClass
/// `class`.
pub(super) fn convert_to_shared_volume(
    volume: &mut PersistentVolume,
    class: &StorageClass,
    node: &str,
) {
    let nas = nas::server_and_path_of_class(class).ok().flatten();
    let (server, parent) = nas.unwrap_or((PLACEHOLDER_SERVER, ""));
    let path = format!("{}/{}", parent.trim_end_matches('/'), meta::name(&volume.metadata));
    let spec = volume.spec.get_or_insert_default();
    spec.local = None;
    spec.node_affinity = None;
    spec.nfs = Some(NFSVolumeSource { server: server.to_owned(), path, read_only: None });
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.insert(PROVISIONED_BY.to_owned(), SHARED_PROVISIONER.to_owned());
    if nas.is_none() {
        annotations.insert(HOME.to_owned(), node.to_owned());
    }
}

/// The failure of a request to an agent. The `String` in a variant is the name of the agent's node.
#[derive(Debug, thiserror::Error)]
pub(super) enum AgentError {
    #[error("cannot annotate node {}: {}", .0, chain(.1))]
    Annotation(String, kube::Error),
    #[error("the agent of node {0} does not support shared volumes; upgrade it")]
    Unsupported(String),
    #[error("node {}: {}", .0, chain(.1))]
    Request(String, kube::Error),
    #[error("node {0} does not respond; run `skiff check` on that node")]
    Silent(String),
    #[error(transparent)]
    Uri(http::Error),
    #[error("cannot parse the response of node {0}: {1}")]
    Report(String, serde_json::Error),
}

/// Sends `body` in a PUT request to a route of the node's agent, and returns the response body.
async fn put_to_agent(
    client: &kube::Client,
    node: &str,
    route: &str,
    body: Value,
) -> Result<String, AgentError> {
    let request = Request::put(format!("/api/v1/nodes/{node}/proxy/{route}"))
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(body.to_string().into_bytes())
        .map_err(AgentError::Uri)?;
    match tokio::time::timeout(AGENT_TIMEOUT, client.request_text(request)).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(error)) if is_not_found(&error) => Err(AgentError::Unsupported(node.into())),
        Ok(Err(error)) => Err(AgentError::Request(node.into(), error)),
        Err(_) => Err(AgentError::Silent(node.into())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_api::volume::home;

    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_volume_has_either_a_home_or_a_nas() {
        let cases = [
            (json!({}), Some("a"), PLACEHOLDER_SERVER, "/v"),
            (json!({"server": "nas", "path": "/k8s/"}), None, "nas", "/k8s/v"),
            (json!({"server": "nas", "path": "/"}), None, "nas", "/v"),
        ];
        for (parameters, node, server, path) in cases {
            let class = typed(json!({"provisioner": "", "parameters": parameters}));
            let spec = json!({"local": {"path": "/x"}, "nodeAffinity": {}});
            let mut volume = typed(json!({"metadata": {"name": "v"}, "spec": spec}));
            convert_to_shared_volume(&mut volume, &class, "a");
            assert_eq!((home(&volume), nas::is_on_nas(&volume)), (node, node.is_none()));
            assert_eq!(json!(volume.spec), json!({"nfs": {"server": server, "path": path}}));
        }
    }
}
