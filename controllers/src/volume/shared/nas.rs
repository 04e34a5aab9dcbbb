//! Creates and deletes the directories of shared volumes on the user's NAS. Agents do the actual
//! work, because a master may have no NFS client, or the NAS may deny it access.

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::json;
use skiff_api::node::{is_hollow, is_quarantined, is_ready};
use skiff_api::shared_volume::NasDirectory;
use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};

use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::meta;

/// The annotation of a volume on a NAS that records which node created the volume's directory.
const CREATED_ON: &str = "skiff.dev/created-on";
/// The controller asks a node to create or delete a directory on the NAS, and asks the next node if
/// that fails. This is the maximum number of nodes that it tries in a row.
const MAX_NODES_TRIED: usize = 3;

/// A mistake in the parameters of a shared StorageClass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(in crate::volume) enum InvalidParameters {
    #[error(
        "the parameter server must be a host name or an address; create the StorageClass again"
    )]
    Server,
    #[error(
        "the parameter path must be absolute and must not contain `..`; create the StorageClass \
         again"
    )]
    Path,
    #[error(
        "the parameters must be either server and path, or enforceSize; create the StorageClass \
         again"
    )]
    Combination,
}

/// What an agent must do with a volume's directory on the NAS.
#[derive(PartialEq, Eq)]
enum DirectoryAction {
    Create,
    Delete,
}

/// Returns the NAS server and path that a shared StorageClass specifies, or `Ok(None)` if it
/// specifies no NAS. Unknown parameters are an error. Otherwise a misspelled parameter could put
/// data on a node instead of the NAS.
pub(in crate::volume) fn server_and_path_of_class(
    class: &StorageClass,
) -> Result<Option<(&str, &str)>, InvalidParameters> {
    let Some(parameters) = &class.parameters else { return Ok(None) };
    let is_host = |text: &str| {
        let is_plain =
            |character: char| character.is_ascii_alphanumeric() || ".-_:[]".contains(character);
        !text.is_empty() && !text.starts_with('-') && text.chars().all(is_plain)
    };
    match (parameters.get("server"), parameters.get("path")) {
        (None, None) if parameters.keys().all(|key| key == "enforceSize") => Ok(None),
        (Some(server), _) if !is_host(server) => Err(InvalidParameters::Server),
        (_, Some(path)) if !path.starts_with('/') || path.split('/').any(|part| part == "..") => {
            Err(InvalidParameters::Path)
        }
        (Some(server), Some(path)) if parameters.len() == 2 => {
            Ok(Some((server.as_str(), path.as_str())))
        }
        _ => Err(InvalidParameters::Combination),
    }
}

/// Returns true if Skiff provisioned this volume on a NAS.
pub(in crate::volume) fn is_on_nas(volume: &PersistentVolume) -> bool {
    meta::annotation(&volume.metadata, PROVISIONED_BY) == Some(SHARED_PROVISIONER)
        && meta::annotation(&volume.metadata, HOME).is_none()
}

/// Creates the directory on the NAS for a new volume, before its PersistentVolume is created. The
/// agent of some node does this work. `selected` may name the node that was chosen for the volume's
/// first pod. That node is then preferred.
pub(in crate::volume) async fn create_directory(
    context: &Context,
    volume: &mut PersistentVolume,
    selected: Option<&str>,
) -> Result<(), Error> {
    let node = ask_an_agent(context, volume, DirectoryAction::Create, selected).await?;
    volume.metadata.annotations.get_or_insert_default().insert(CREATED_ON.to_owned(), node);
    Ok(())
}

/// Deletes the volume's directory on the NAS.
pub(in crate::volume) async fn delete_directory(
    context: &Context,
    volume: &PersistentVolume,
) -> Result<(), Error> {
    let created_on = meta::annotation(&volume.metadata, CREATED_ON);
    ask_an_agent(context, volume, DirectoryAction::Delete, created_on).await.map(drop)
}

/// Tells an agent to create or delete the volume's directory on the NAS. Returns the name of the
/// node that did the work. If all nodes fail, returns the first node's error.
async fn ask_an_agent(
    context: &Context,
    volume: &PersistentVolume,
    action: DirectoryAction,
    preferred: Option<&str>,
) -> Result<String, Error> {
    let exists = action == DirectoryAction::Create;
    let mut nodes = context.caches.nodes.all();
    nodes.retain(|node| is_ready(node) && !is_hollow(node) && !is_quarantined(node));
    nodes.sort_by_key(|node| node.metadata.name.as_deref() != preferred);
    // If the directory is for a pod that already has a node, try only the first node in the list.
    // That is normally the pod's node. If that node cannot reach the NAS, the pod could not use the
    // volume anyway, so asking other nodes would not help.
    nodes.truncate(if exists && preferred.is_some() { 1 } else { MAX_NODES_TRIED });
    let desired = NasDirectory { volume: volume.clone(), exists };
    let mut failure = None;
    for node in &nodes {
        let node = meta::name(&node.metadata);
        match super::put_to_agent(&context.client, node, "nasDirectories", json!(desired)).await {
            Ok(_) => return Ok(node.to_owned()),
            Err(why) => failure = failure.or(Some(why.to_string())),
        }
    }
    Err(Error::Unfinished(failure.unwrap_or_else(|| {
        "no node is ready to reach the NAS; at least one node must be Ready, because a node \
         creates and deletes the volume's directory there"
            .into()
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_name_a_whole_nas_or_none() {
        let cases = [
            (json!(null), Some(None)),
            (json!({"enforceSize": "true"}), Some(None)),
            (json!({"server": "fd00::1", "path": "/a b"}), Some(Some(("fd00::1", "/a b")))),
            (json!({"server": "nas"}), None),
            (json!({"Server": "nas", "share": "/a"}), None),
            (json!({"server": "", "path": "/a"}), None),
            (json!({"server": "nas:/a", "path": "/a"}), None),
            (json!({"server": "nas", "path": "a"}), None),
            (json!({"server": "nas", "path": "/a/.."}), None),
            (json!({"server": "nas", "path": "/a", "enforceSize": "true"}), None),
        ];
        for (parameters, expected) in cases {
            let class = crate::testing::typed(json!({"provisioner": "", "parameters": parameters}));
            assert_eq!(server_and_path_of_class(&class).ok(), expected, "{parameters}");
        }
    }
}
