//! Validation of updates to a Pod that has scheduling gates.
//!
//! Such a pod is not scheduled yet, so an update may further restrict which nodes the pod can run
//! on. Queueing controllers make such updates before they remove their gate.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{
    Affinity, NodeAffinity, NodeSelectorRequirement, NodeSelectorTerm, PodSpec,
};

use crate::field::{Errors, Path, json, list};

const ONLY_ADDITIONS: &str = "only additions are allowed (no mutations or deletions)";

/// Rejects an update that adds a scheduling gate. An update may only remove gates.
pub(super) fn reject_added_scheduling_gates(
    errors: &mut Errors,
    new: &PodSpec,
    old: &PodSpec,
    path: &Path<'_>,
) {
    let old_names: HashSet<&str> =
        list(&old.scheduling_gates).iter().map(|gate| gate.name.as_str()).collect();
    for (index, gate) in list(&new.scheduling_gates).iter().enumerate() {
        if !old_names.contains(gate.name.as_str()) {
            let detail =
                format!("only deletion is allowed, but found new scheduling gate '{}'", gate.name);
            errors.forbidden(&path.child("schedulingGates").index(index).child("name"), detail);
        }
    }
}

/// Checks an update of a pod that has scheduling gates. The update may change the node selector and
/// the node affinity, but only so that no additional nodes match.
///
/// `reverted` is a copy of the new spec. The caller later compares this copy with `old` to find
/// forbidden changes. The two fields checked here must not appear in that comparison. So this
/// function resets them to their old values in the copy.
pub(super) fn check_then_undo_node_selection_change(
    errors: &mut Errors,
    reverted: &mut PodSpec,
    old: &PodSpec,
    path: &Path<'_>,
) {
    if reverted.node_selector != old.node_selector {
        let new_selector = reverted.node_selector.as_ref();
        let keeps_old_labels = old.node_selector.iter().flatten().all(|(key, value)| {
            new_selector.is_some_and(|new_selector| new_selector.get(key) == Some(value))
        });
        if !keeps_old_labels {
            errors.invalid(&path.child("nodeSelector"), json(&new_selector), ONLY_ADDITIONS);
        }
        reverted.node_selector.clone_from(&old.node_selector);
    }
    let new_affinity = node_affinity(reverted).cloned();
    let old_affinity = node_affinity(old);
    if new_affinity.as_ref() != old_affinity {
        if old_affinity.is_some() {
            let path = path.child("affinity.nodeAffinity");
            let new_terms = required_selector_terms(new_affinity.as_ref());
            let old_terms = required_selector_terms(old_affinity);
            validate_terms_only_narrow(errors, new_terms, old_terms, &path);
        }
        let affinity = reverted.affinity.get_or_insert_default();
        affinity.node_affinity = old_affinity.cloned();
        if *affinity == Affinity::default() && old.affinity.is_none() {
            reverted.affinity = None;
        }
    }
}

fn node_affinity(spec: &PodSpec) -> Option<&NodeAffinity> {
    spec.affinity.as_ref()?.node_affinity.as_ref()
}

fn required_selector_terms(affinity: Option<&NodeAffinity>) -> &[NodeSelectorTerm] {
    affinity
        .and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref())
        .map_or(&[], |selector| &selector.node_selector_terms)
}

/// Checks that an update of node selector terms allows no additional nodes.
///
/// A node needs to match only one term, so an added term would allow more nodes. A requirement that
/// is added to a term allows fewer nodes.
fn validate_terms_only_narrow(
    errors: &mut Errors,
    new: &[NodeSelectorTerm],
    old: &[NodeSelectorTerm],
    path: &Path<'_>,
) {
    let path = path.child("requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms");
    if !old.is_empty() && old.len() != new.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        errors.invalid(&path, json(new), detail);
        return;
    }
    for (index, (new, old)) in new.iter().zip(old).enumerate() {
        if !only_adds_requirements(new, old) {
            errors.invalid(&path.index(index), json(new), ONLY_ADDITIONS);
        }
    }
}

fn only_adds_requirements(new: &NodeSelectorTerm, old: &NodeSelectorTerm) -> bool {
    let starts_with_old =
        |new: &Option<Vec<NodeSelectorRequirement>>, old| list(new).starts_with(list(old));
    // An empty term matches no node, so adding a requirement to an empty term would allow more
    // nodes.
    let matches_nothing =
        list(&old.match_expressions).is_empty() && list(&old.match_fields).is_empty();
    if matches_nothing {
        return new == old;
    }
    starts_with_old(&new.match_expressions, &old.match_expressions)
        && starts_with_old(&new.match_fields, &old.match_fields)
}
