//! Builds the steps for claims whose only copy is on a node that is not ready or was deleted.
//!
//! The decision needs the claim's PersistentVolume and its Node. For a user who may not read both,
//! the trace draws its conclusion from the pods that use the claim.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use skiff_api::messages::HOW_TO_RESTORE;
use skiff_api::pod::is_terminal_phase;
use skiff_api::volume::{LOCAL_PROVISIONER, PROVISIONER, SHARED_PROVISIONER, home};

use super::{Scope, Stage, Step};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::lost_volume::LostVolume;
use crate::object::Object;

/// Returns one step for each lost claim that the traced object needs.
pub(super) fn steps(scope: &Scope<'_>) -> Vec<Step> {
    let cluster = scope.cluster;
    // A pod cannot finish terminating on a dead node, and a StatefulSet does not replace it. So a
    // terminating pod may be the only link from the workload to its claim.
    let terminating = scope.terminating_pods.iter().copied().take(scope.max_pods);
    let pods = scope.pods_shown_in_trace().chain(terminating);
    let unfinished = pods.filter(|pod| !is_terminal_phase(&pod.status.phase));
    let names: BTreeSet<&str> = match scope.root.kind {
        Kind::PersistentVolumeClaim => BTreeSet::from([scope.root.name()]),
        _ => unfinished.flat_map(Object::claim_names).collect(),
    };
    let claims = names.into_iter().filter_map(|name| {
        cluster.get_by_kind_and_name(Kind::PersistentVolumeClaim, scope.namespace(), name)
    });
    let bound = claims.filter(|claim| claim.status.phase == "Bound");
    bound.filter_map(|claim| diagnose_claim(cluster, claim)).collect()
}

fn diagnose_claim(cluster: &Cluster, claim: &Object) -> Option<Step> {
    let step = Step::new(Stage::Volume, claim, "lost");
    if !cluster.may_read(Kind::Node) || !cluster.may_list::<PersistentVolume>("") {
        return diagnose_from_pods(cluster, claim, step);
    }
    let volume: PersistentVolume = cluster.read("", &claim.spec.volume_name)?;
    // A volume names its node either by the Node's name or by the value of a label.
    let home_name = home(&volume)?;
    let candidates = cluster.list(Kind::Node, "").filter(|node| {
        node.name() == home_name || node.label_pairs().any(|(_, value)| value == home_name)
    });
    let nodes: Option<Vec<Node>> = candidates.map(|node| cluster.read("", node.name())).collect();
    let lost = LostVolume::find(&volume, &nodes?)?;
    Some(step.failed(&lost.message(), &lost.remedy()))
}

/// Looks for a pod that was running with the claim when its node failed. A local volume is always
/// on the node of such a pod. A shared volume may be on any node.
fn diagnose_from_pods(cluster: &Cluster, claim: &Object, step: Step) -> Option<Step> {
    let namespace = &claim.metadata.namespace;
    let uses_claim = |pod: &&Object| pod.claim_names().any(|name| name == claim.name());
    let mut users = cluster.list(Kind::Pod, namespace).filter(uses_claim);
    let node = &users.find(|pod| runs_on_unready_node(cluster, pod))?.spec.node_name;
    let subject = format!("claim {namespace}/{}", claim.name());

    let stored: PersistentVolumeClaim = cluster.read(namespace, claim.name())?;
    let annotations = stored.metadata.annotations?;
    match annotations.get(PROVISIONER)?.as_str() {
        LOCAL_PROVISIONER => {
            let lost = LostVolume { subject, node: node.clone(), is_node_deleted: false };
            Some(step.failed(&lost.message(), &lost.remedy()))
        }
        SHARED_PROVISIONER => Some(step.warning(
            &format!("Node {node} is not ready, and it may hold the only copy of {subject}"),
            &format!(
                "Ask an administrator, because the trace cannot see where the volume is. Files \
                 on the node return with the node. If the node is lost for good, {HOW_TO_RESTORE}."
            ),
        )),
        _ => None,
    }
}

fn runs_on_unready_node(cluster: &Cluster, pod: &Object) -> bool {
    if pod.status.phase != "Running" {
        return false;
    }
    if let Some(node) = cluster.get_by_kind_and_name(Kind::Node, "", &pod.spec.node_name) {
        return !node.has_true_condition("Ready");
    }
    // If a node fails, a controller sets only the condition `Ready` of its pods to `False`. An
    // agent would also give a reason.
    let is_marked = pod
        .condition("Ready")
        .is_some_and(|ready| ready.status == "False" && ready.reason.is_empty());
    is_marked && pod.has_true_condition("ContainersReady")
}
