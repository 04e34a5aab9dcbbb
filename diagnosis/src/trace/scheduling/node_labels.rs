//! Finds the label in a `nodeSelector` or a node affinity that no node has.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};

use super::{HOSTNAME_LABEL, Placement, labels_of, view_of};
use crate::object::Object;
use crate::trace::advice::join_as_truncated_list;
use crate::trace::correction::Correction;

impl Placement<'_> {
    /// Returns advice if no node matches the pod's `nodeSelector` and required node affinity.
    pub(super) fn correct_node_labels(&self) -> Option<String> {
        if self.nodes.is_empty() || !self.selected_nodes().is_empty() {
            return None;
        }
        let correction = self.correct_node_selector().or_else(|| self.correct_node_affinity());
        Some(correction.unwrap_or_else(|| self.describe_conflicting_labels()))
    }

    fn correct_node_selector(&self) -> Option<String> {
        let is_on_some_node = |key: &String, value: &String| {
            self.nodes.iter().any(|node| node.metadata.labels.get(key) == Some(value))
        };
        let mut selector = self.spec.node_selector.iter().flatten();
        let (key, value) = selector.find(|(key, value)| !is_on_some_node(key, value))?;
        Some(correct_missing_label("the nodeSelector", key, value, &labels_of(&self.nodes, key)))
    }

    fn correct_node_affinity(&self) -> Option<String> {
        let affinity = self.spec.affinity.as_ref()?.node_affinity.as_ref()?;
        let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
        correct_node_selector_terms("the node affinity", required, &self.nodes)
    }

    /// Returns advice for a pod whose requirements are each met by some node, but never by the same
    /// node.
    fn describe_conflicting_labels(&self) -> String {
        let selector = self.spec.node_selector.iter().flatten();
        let mut requirements: Vec<String> =
            selector.map(|(key, value)| format!("{key}={value}")).collect();
        let affinity = self.spec.affinity.as_ref();
        if affinity.is_some_and(|affinity| affinity.node_affinity.is_some()) {
            requirements.push("each expression of the node affinity".into());
        }
        format!(
            "No single node meets all of these requirements: {}. Remove one of them. To accept \
             alternatives, list them as separate nodeSelectorTerms of a node affinity.",
            requirements.join(", ")
        )
    }
}

/// Returns advice if none of the `nodes` matches `selector`, because one of its requirements is met
/// by no node. `field` says where the selector is written.
pub(in crate::trace) fn correct_node_selector_terms(
    field: &str,
    selector: &NodeSelector,
    nodes: &[&Object],
) -> Option<String> {
    if nodes.is_empty() || nodes.iter().any(|node| view_of(node).matches(selector)) {
        return None;
    }
    let matches_no_node =
        |term: NodeSelectorTerm| !nodes.iter().any(|node| view_of(node).matches_term(&term));

    for term in &selector.node_selector_terms {
        for expression in term.match_expressions.iter().flatten() {
            let match_expressions = Some(vec![expression.clone()]);
            if matches_no_node(NodeSelectorTerm { match_expressions, match_fields: None }) {
                return Some(correct_expression(
                    field,
                    expression,
                    &labels_of(nodes, &expression.key),
                ));
            }
        }
        // The only field that a selector can test is the node's name.
        for expression in term.match_fields.iter().flatten() {
            let match_fields = Some(vec![expression.clone()]);
            if matches_no_node(NodeSelectorTerm { match_expressions: None, match_fields }) {
                let wrong = expression.values.as_ref()?.first()?;
                let correction = Correction::find(wrong, nodes.iter().map(|node| node.name()))?;
                return Some(correction.advise(&format!("the node's name in {field}")) + ".");
            }
        }
    }
    None
}

/// Returns advice for an `expression` that no node meets. `existing` are the labels of all nodes.
fn correct_expression(
    field: &str,
    expression: &NodeSelectorRequirement,
    existing: &[(&str, &str)],
) -> String {
    let NodeSelectorRequirement { key, operator, values } = expression;
    let values = values.as_deref().unwrap_or_default();
    if operator == "In" {
        // The expression may accept several values. Prefer a value that is only mistyped.
        let is_mistyped = |value: &&String| {
            Correction::find_label(key, value, existing).is_some_and(|found| found.is_similar)
        };
        let value = values.iter().find(is_mistyped).or(values.first());
        return correct_missing_label(field, key, value.map_or("", String::as_str), existing);
    }

    let with_key = existing.iter().filter(|(existing_key, _)| existing_key == key);
    let mut labels: Vec<String> = with_key.map(|(_, value)| format!("{key}={value}")).collect();
    labels.sort();
    labels.dedup();
    if !labels.is_empty() {
        let requirement = format!("{key} {operator} {}", values.join(","));
        return format!(
            "No node meets the requirement \"{}\", because the nodes have {}. Change or remove \
             this requirement in {field}.",
            requirement.trim_end(),
            join_as_truncated_list(labels, ", ")
        );
    }
    match Correction::find(key, existing.iter().map(|(existing_key, _)| *existing_key)) {
        Some(correction) => format!(
            "No node has the label {key}. {}.",
            correction.advise_or(&format!("the key in {field}"), "remove the requirement")
        ),
        None => format!("No node has the label {key}. Remove the requirement from {field}."),
    }
}

/// Returns advice for the label `key=value`, which is not among the `existing` labels of the nodes.
fn correct_missing_label(field: &str, key: &str, value: &str, existing: &[(&str, &str)]) -> String {
    let problem = format!("No node has the label {key}={value}.");
    // The nodes set these labels themselves, so advice must not suggest overwriting them.
    let is_set_by_node = matches!(key, "kubernetes.io/os" | "kubernetes.io/arch" | HOSTNAME_LABEL);
    let alternative =
        format!("If the pod needs a special node, label the node with {key}={value}.");

    match Correction::find_label(key, value, existing) {
        Some(correction) if correction.is_similar || is_set_by_node => {
            format!("{problem} {}.", correction.advise(field))
        }
        Some(correction) => format!("{problem} {}. {alternative}", correction.advise(field)),
        None => format!(
            "{problem} Remove this label from {field}, or use a label that a node has: {}. \
             {alternative}",
            list_labels_for_choosing_nodes(existing)
        ),
    }
}

/// Lists the labels that an administrator has added to the nodes, followed by their host names.
fn list_labels_for_choosing_nodes(existing: &[(&str, &str)]) -> String {
    let distinct = BTreeSet::from_iter(existing);
    let added = distinct.iter().filter(|(key, _)| !key.starts_with("kubernetes.io/"));
    let host_names = distinct.iter().filter(|(key, _)| *key == HOSTNAME_LABEL);
    let labels = added.chain(host_names).map(|(key, value)| format!("{key}={value}"));
    join_as_truncated_list(labels, ", ")
}
