//! Compares a pod's tolerations with the taints that keep the pod away from the nodes.

use k8s_openapi::api::core::v1::{Taint, Toleration};
use skiff_api::placement::{is_tolerated, tolerates};

use super::Placement;
use crate::names::nearest;
use crate::object::Object;

/// Kubernetes gives taints with this prefix to nodes that are cordoned or unhealthy. The remedy for
/// such a taint is to repair the node, not to tolerate the taint.
const NODE_CONDITION_PREFIX: &str = "node.kubernetes.io/";

impl Placement<'_> {
    /// Returns advice if every node that the pod selects has a taint that the pod does not
    /// tolerate.
    pub(super) fn tolerate_taints(&self) -> Option<String> {
        let nodes = self.selected_nodes();
        if nodes.iter().any(|node| self.blocking_taints(node).is_empty()) {
            return None;
        }
        if let Some(correction) = self.correct_toleration() {
            return Some(correction);
        }

        let node = nodes.iter().min_by_key(|node| self.blocking_taints(node).len())?;
        let tolerations: Vec<String> =
            self.blocking_taints(node).iter().map(format_toleration_for).collect();
        Some(format!(
            "Add {} to the pod's tolerations, so that the pod may run on node {}. If that node is \
             reserved for other pods, let the pod select a node without this taint.",
            tolerations.join(" and "),
            node.name()
        ))
    }

    /// Returns advice for a toleration that matches no taint, but is similar to a taint that keeps
    /// the pod away from a node.
    pub(super) fn correct_toleration(&self) -> Option<String> {
        let all_taints: Vec<Taint> = self.nodes.iter().flat_map(|node| taints_of(node)).collect();
        let is_useless =
            |toleration: &&Toleration| !all_taints.iter().any(|taint| tolerates(toleration, taint));
        let useless_tolerations: Vec<&Toleration> =
            self.tolerations().iter().filter(is_useless).collect();

        for node in self.selected_nodes() {
            for taint in self.blocking_taints(node) {
                let meant = useless_tolerations.iter().find(|found| is_meant_for(found, &taint));
                if let Some(toleration) = meant {
                    return Some(format!(
                        "Node {} has the taint {}. In the pod's toleration, change {}.",
                        node.name(),
                        format_taint(&taint),
                        differences(toleration, &taint).join(", and ")
                    ));
                }
            }
        }
        None
    }

    /// Returns whether the pod may run on `node`, as far as taints are concerned.
    pub(super) fn tolerates_node(&self, node: &Object) -> bool {
        self.untolerated_taints(node).is_empty()
    }

    /// Returns the taints that an administrator gave to `node`, and that keep the pod away.
    fn blocking_taints(&self, node: &Object) -> Vec<Taint> {
        let mut taints = self.untolerated_taints(node);
        taints.retain(|taint| !taint.key.starts_with(NODE_CONDITION_PREFIX));
        taints
    }

    fn untolerated_taints(&self, node: &Object) -> Vec<Taint> {
        let mut taints = taints_of(node);
        taints.retain(|taint| {
            taint.effect != "PreferNoSchedule" && !is_tolerated(self.tolerations(), taint)
        });
        taints
    }

    fn tolerations(&self) -> &[Toleration] {
        self.spec.tolerations.as_deref().unwrap_or_default()
    }
}

fn taints_of(node: &Object) -> Vec<Taint> {
    skiff_codec::decode(&node.spec.taints).unwrap_or_default()
}

/// Returns whether the author of `toleration` probably wanted to tolerate `taint`.
fn is_meant_for(toleration: &Toleration, taint: &Taint) -> bool {
    let key = toleration.key.as_deref().unwrap_or_default();
    let value = toleration.value.as_deref().unwrap_or_default();
    let taint_value = taint.value.as_deref().unwrap_or_default();
    // Every pod gets tolerations for unhealthy nodes. The user has not written them.
    if key.starts_with(NODE_CONDITION_PREFIX) {
        return false;
    }

    let has_similar_key = key == taint.key || nearest(key, [taint.key.as_str()]).is_some();
    let has_same_value = !value.is_empty() && value == taint_value;
    let uses_value_as_key = key == taint_value;
    // The taint of control plane nodes was renamed, and many manifests still have the old name.
    let is_role = |key: &str| key.starts_with("node-role.kubernetes.io/");
    has_similar_key || has_same_value || uses_value_as_key || (is_role(key) && is_role(&taint.key))
}

/// Lists the changes after which `toleration` matches `taint`, such as `value from a to b`.
fn differences(toleration: &Toleration, taint: &Taint) -> Vec<String> {
    let key = toleration.key.as_deref().unwrap_or_default();
    let value = toleration.value.as_deref().unwrap_or_default();
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let taint_value = taint.value.as_deref().unwrap_or_default();
    let accepts_any_value = toleration.operator.as_deref() == Some("Exists");

    let mut changes = Vec::new();
    if !key.is_empty() && key != taint.key {
        changes.push(format!("the key from {key} to {}", taint.key));
    }
    if !accepts_any_value && value != taint_value {
        changes.push(format!("the value from {value:?} to {taint_value:?}"));
    }
    if !effect.is_empty() && effect != taint.effect {
        changes.push(format!("the effect from {effect} to {}", taint.effect));
    }
    changes
}

/// Formats a taint as `kubectl taint` expects it, such as `team=red:NoSchedule`.
fn format_taint(Taint { key, value, effect, .. }: &Taint) -> String {
    match value.as_deref() {
        None | Some("") => format!("{key}:{effect}"),
        Some(value) => format!("{key}={value}:{effect}"),
    }
}

/// Formats the toleration that matches a taint, as YAML.
fn format_toleration_for(Taint { key, value, effect, .. }: &Taint) -> String {
    match value.as_deref() {
        None | Some("") => format!("{{key: {key}, operator: Exists, effect: {effect}}}"),
        Some(value) => format!("{{key: {key}, value: {value:?}, effect: {effect}}}"),
    }
}
