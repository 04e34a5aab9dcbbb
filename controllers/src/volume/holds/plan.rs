//! After a restore from a backup, pods that the API no longer knows may still use a volume. This
//! file finds the nodes where that may be the case. The volume stays blocked until no such node is
//! left. This file does no I/O.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use skiff_api::node::is_ready;
use skiff_api::placement::NodeView;
use skiff_api::restore::Holders;
use skiff_api::volume::{is_home, is_shared};

use crate::framework::meta;
use crate::volume::shared::is_same_disk;

/// A pod that is still running on its node, although the restore has removed it from the API.
pub(super) struct RemovedPod {
    pub(super) name: String,
    /// The name of the volume for each of the pod's claims. An entry is `None` if the API has no
    /// volume for that claim. The whole field is `None` if the node does not have the pod's spec.
    pub(super) volumes: Option<Vec<Option<String>>>,
}

/// A node, and the pods that still run on it although a restore has removed them from the API. The
/// list of pods is `None` if the node did not respond.
pub(super) type NodeResponse = (Arc<Node>, Option<Vec<RemovedPod>>);

/// A restore may have removed running pods from the API. Returns the nodes where such a pod may
/// still use `volume`. Each node comes with the name of that pod, if it is known.
///
/// If `volume` has no name, pods that use any volume are considered.
pub(super) fn plan_holders(volume: &PersistentVolume, responses: &[NodeResponse]) -> Holders {
    let home = responses.iter().map(|response| &response.0).find(|node| is_home(volume, node));
    let before = Holders::of(volume).unwrap_or_default().0;
    // A node that does not respond normally keeps the volume blocked. There is an exception for a
    // shared volume, which one node serves to the others over NFS. An unready client node is
    // ignored when it fails to respond for the second time. The serving node then ends that
    // client's access.
    let is_cut_off = |node: &Node| {
        is_shared(volume)
            && !is_ready(node)
            && !home.is_some_and(|home| is_same_disk(home, node))
            && !before.is_empty()
            && before.get(meta::name(&node.metadata)).is_none_or(Option::is_none)
    };
    let mut holders = Holders::default();
    for (node, removed) in responses.iter().filter(|(node, _)| node_can_reach_volume(node, volume))
    {
        let user = removed.iter().flatten().find(|pod| pod_may_use_volume(pod, volume));
        if user.is_some() || removed.is_none() && !is_cut_off(node) {
            let name = meta::name(&node.metadata).to_owned();
            holders.0.insert(name, user.map(|pod| pod.name.clone()));
        }
    }
    holders
}

fn node_can_reach_volume(node: &Node, volume: &PersistentVolume) -> bool {
    let view = NodeView { name: meta::name(&node.metadata), labels: meta::labels(&node.metadata) };
    let required =
        volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    required.is_none_or(|required| view.matches(required))
}

fn pod_may_use_volume(pod: &RemovedPod, volume: &PersistentVolume) -> bool {
    let Some(used) = &pod.volumes else { return true };
    let is_this =
        |name: &String| volume.metadata.name.as_ref().is_none_or(|volume_name| volume_name == name);
    // The API was restored from a backup, so it knows no volume for a claim that is newer than the
    // backup (`None`). Such a claim may have been bound to any volume, so assume that it uses this
    // one.
    used.iter().any(|name| name.as_ref().is_none_or(is_this))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skiff_api::restore::HELD_BY;
    use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};

    use super::*;
    use crate::testing::typed;

    #[test]
    fn a_volume_waits_for_each_node_that_may_write() {
        let volume = |annotations: Value, spec: Value| -> PersistentVolume {
            typed(json!({"metadata": {"name": "v", "annotations": annotations}, "spec": spec}))
        };
        let marked = |home, mark| {
            volume(
                json!({PROVISIONED_BY: SHARED_PROVISIONER, HOME: home, HELD_BY: mark}),
                json!({}),
            )
        };
        let shared = |home| marked(home, "a");
        let plain = |spec| volume(json!({}), spec);
        let nas = plain(json!({}));
        let term = json!({"matchExpressions": [{"key": "zone", "operator": "Exists"}]});
        let zoned = plain(json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}));
        let pod = |volumes| Some(vec![RemovedPod { name: "ns/p".into(), volumes }]);
        let with = |name: Option<&str>| pod(Some(vec![name.map(str::to_owned)]));
        for (case, volume, ready, answer, expected) in [
            ("no pod", &nas, "True", Some(vec![]), ""),
            ("its pod", &nas, "False", with(Some("v")), "a=ns/p"),
            ("another's pod", &nas, "True", with(Some("w")), ""),
            ("an unknown spec", &nas, "True", pod(None), "a=ns/p"),
            ("a newer claim", &nas, "True", with(None), "a=ns/p"),
            ("a lost node", &nas, "Unknown", None, "a"),
            ("a lost node elsewhere", &zoned, "Unknown", None, ""),
            ("a late client", &shared("b"), "True", None, "a"),
            ("a lost client", &shared("b"), "Unknown", None, ""),
            ("a first silence", &marked("b", ""), "Unknown", None, "a"),
            ("a client that falls silent", &marked("b", "a=ns/p"), "Unknown", None, "a"),
            ("a lost home", &shared("a"), "Unknown", None, "a"),
        ] {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            let node = Arc::new(typed(json!({"metadata": {"name": "a"}, "status": status})));
            assert_eq!(plan_holders(volume, &[(node, answer)]).to_string(), expected, "{case}");
        }
    }
}
