//! Decides whether a volume's files are out of reach because of its node, and words that result.
//!
//! A local or shared volume has its only copy on one node. `skiffctl why`, `skiffctl trace` and
//! `skiff check` all ask this module what the failure of that node means for the volume.

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use skiff_api::messages::HOW_TO_RESTORE;
use skiff_api::node::is_ready;
use skiff_api::volume::{home, is_home};
use skiff_api::volume_transfer::Transfer;

use crate::reader::name_in;

/// A volume whose only copy is on a node that is not ready, or whose Node was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostVolume {
    /// The volume as a message names it: `claim NAMESPACE/NAME`, or `volume NAME` if it has no
    /// claim.
    pub subject: String,
    /// The name of the node that has the files.
    pub node: String,
    /// Whether the Node was deleted. Otherwise it exists, but is not ready.
    pub is_node_deleted: bool,
}

impl LostVolume {
    /// Returns the loss of `volume`, or `None` if no files are out of reach. If the volume's Node
    /// exists, `nodes` must contain it.
    pub fn find(volume: &PersistentVolume, nodes: &[Node]) -> Option<Self> {
        let home_name = home(volume).filter(|_| has_wanted_files(volume))?;
        let node = nodes.iter().find(|node| is_home(volume, node));
        if node.is_some_and(is_ready) {
            return None;
        }
        let subject = match claim_of(volume) {
            Some((namespace, name)) => format!("claim {namespace}/{name}"),
            None => format!("volume {}", name_in(&volume.metadata)),
        };
        let node_name = node.map_or(home_name, |node| name_in(&node.metadata));
        Some(Self { subject, node: node_name.to_owned(), is_node_deleted: node.is_none() })
    }

    /// Says what has happened.
    pub fn message(&self) -> String {
        let state = if self.is_node_deleted { "was deleted" } else { "is not ready" };
        format!("Node {} {state}, and it holds the only copy of {}", self.node, self.subject)
    }

    /// Says how the files come back without a backup. The text begins in lower case, so that it can
    /// continue a sentence.
    pub fn how_to_bring_node_back(&self) -> String {
        let node = &self.node;
        match self.is_node_deleted {
            true => format!("let {node} join the cluster again"),
            false => format!("start {node} and Skiff on it"),
        }
    }

    /// Says what the user can do. This advice is for commands that do not know the backups.
    pub fn remedy(&self) -> String {
        format!(
            "The files return with the node, so {}. If the node is lost for good, \
             {HOW_TO_RESTORE}.",
            self.how_to_bring_node_back()
        )
    }
}

/// Returns whether the volume should have files that somebody still needs. This is false if the
/// volume is about to be erased, or if it still waits for the files of a backup or a clone.
pub fn has_wanted_files(volume: &PersistentVolume) -> bool {
    let spec = volume.spec.as_ref();
    let policy = spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let is_discarded = claim_of(volume).is_none() && policy == Some("Delete");
    let awaits_files =
        matches!(Transfer::of(volume), Some(Transfer::Restore | Transfer::Clone { .. }));
    !is_discarded && !awaits_files
}

/// Returns the namespace and the name of the volume's claim, unless that claim was deleted.
fn claim_of(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let is_released = matches!(phase, Some("Released" | "Failed"));
    let claim = volume.spec.as_ref()?.claim_ref.as_ref().filter(|_| !is_released)?;
    Some((claim.namespace.as_deref()?, claim.name.as_deref()?))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};
    use skiff_api::volume::{HOME, LOCAL_PROVISIONER, PROVISIONED_BY, SHARED_PROVISIONER};
    use skiff_api::volume_transfer::TRANSFER;

    use super::*;

    fn node(name: &str, ready: &str) -> Node {
        let labels = json!({"kubernetes.io/hostname": format!("{name}-host")});
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        from_value(json!({"metadata": {"name": name, "labels": labels}, "status": status})).unwrap()
    }

    /// Returns a shared volume on the node `down`, after the merge patch `change`.
    fn volume(change: &Value) -> PersistentVolume {
        let annotations = json!({PROVISIONED_BY: SHARED_PROVISIONER, HOME: "down"});
        let mut volume = json!({
            "metadata": {"name": "v", "annotations": annotations},
            "spec": {
                "claimRef": {"namespace": "shop", "name": "data"},
                "persistentVolumeReclaimPolicy": "Delete",
            },
        });
        skiff_api::patch::apply_merge(&mut volume, change);
        from_value(volume).unwrap()
    }

    #[test]
    fn only_wanted_files_on_an_absent_node_are_lost() {
        let annotated = |annotations: Value| json!({"metadata": {"annotations": annotations}});
        let rule =
            json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["down-host"]});
        let local = json!({
            "metadata": {"annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}},
            "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}},
        });
        let retained = json!({
            "spec": {"persistentVolumeReclaimPolicy": "Retain"},
            "status": {"phase": "Released"},
        });
        let not_ready = "Node down is not ready, and it holds the only copy of claim shop/data";
        let cases = [
            ("shared", json!({}), Some(not_ready)),
            ("local", local, Some(not_ready)),
            (
                "deleted Node",
                annotated(json!({HOME: "gone"})),
                Some("Node gone was deleted, and it holds the only copy of claim shop/data"),
            ),
            (
                "retained",
                retained,
                Some("Node down is not ready, and it holds the only copy of volume v"),
            ),
            ("interrupted move", annotated(json!({TRANSFER: "move:up:1"})), Some(not_ready)),
            ("ready node", annotated(json!({HOME: "up"})), None),
            ("NAS", annotated(json!({HOME: null})), None),
            ("CSI", annotated(json!({PROVISIONED_BY: "csi.example.com"})), None),
            ("discarded", json!({"status": {"phase": "Released"}}), None),
            ("waits for a backup", annotated(json!({TRANSFER: "restore"})), None),
        ];
        let nodes = [node("up", "True"), node("down", "Unknown")];
        for (name, change, expected) in cases {
            let message = LostVolume::find(&volume(&change), &nodes).map(|lost| lost.message());
            assert_eq!(message.as_deref(), expected, "{name}");
        }
    }
}
