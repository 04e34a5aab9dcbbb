//! Warnings about deprecated node labels.

use serde_json::Value;

use super::{Warnings, address, items_with_paths};
use crate::untyped::text;

/// Returns Kubernetes' warning text for a deprecated node label, or `None` if the label is not
/// deprecated.
pub(super) fn deprecated_label_warning(label: &str) -> Option<&'static str> {
    Some(match label {
        "beta.kubernetes.io/arch" => r#"deprecated since v1.14; use "kubernetes.io/arch" instead"#,
        "beta.kubernetes.io/os" => r#"deprecated since v1.14; use "kubernetes.io/os" instead"#,
        "failure-domain.beta.kubernetes.io/region" => {
            r#"deprecated since v1.17; use "topology.kubernetes.io/region" instead"#
        }
        "failure-domain.beta.kubernetes.io/zone" => {
            r#"deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#
        }
        "beta.kubernetes.io/instance-type" => {
            r#"deprecated since v1.17; use "node.kubernetes.io/instance-type" instead"#
        }
        "app.kubernetes.io/created-by" => "deprecated since v1.9",
        "scheduler.alpha.kubernetes.io/preferAvoidPods" => {
            "deprecated since v1.22; use Taints and Tolerations instead"
        }
        "node-role.kubernetes.io/master" => {
            r#"use "node-role.kubernetes.io/control-plane" instead"#
        }
        _ => return None,
    })
}

/// Warns about each deprecated node label among the keys of a label map, such as `nodeSelector`.
pub(super) fn check_label_map(warnings: &mut Warnings, path: &str, labels: &Value) {
    for label in labels.as_object().into_iter().flat_map(|labels| labels.keys()) {
        if let Some(warning) = deprecated_label_warning(label) {
            warnings.add_for_field(&format!("{path}[{label}]"), warning);
        }
    }
}

/// Warns about each deprecated node label that a list of match expressions uses as a key.
pub(super) fn check_match_expressions(warnings: &mut Warnings, path: &str, list: &Value) {
    for (expression_path, expression) in items_with_paths(list, path) {
        let label = text(&expression["key"]);
        if let Some(warning) = deprecated_label_warning(label) {
            warnings
                .add_for_field(&format!("{expression_path}.key"), &format!("{label} is {warning}"));
        }
    }
}

/// Warns about deprecated node labels in the terms of a node selector.
pub(super) fn check_node_selector_terms(warnings: &mut Warnings, path: &str, list: &Value) {
    for (term_path, term) in items_with_paths(list, path) {
        check_match_expressions(
            warnings,
            &format!("{term_path}.matchExpressions"),
            &term["matchExpressions"],
        );
    }
}

/// Warns about deprecated node labels in a RuntimeClass's node selector.
pub(crate) fn runtime_class(class: &Value, warnings: &mut Warnings) {
    check_label_map(warnings, "scheduling.nodeSelector", &class["scheduling"]["nodeSelector"]);
}

/// Warns about deprecated node labels in a StorageClass's `allowedTopologies`.
pub(crate) fn storage_class(class: &Value, warnings: &mut Warnings) {
    for (topology_path, topology) in
        items_with_paths(&class["allowedTopologies"], "allowedTopologies")
    {
        let path = format!("{topology_path}.matchLabelExpressions");
        for (expression_path, expression) in
            items_with_paths(&topology["matchLabelExpressions"], &path)
        {
            if let Some(warning) = deprecated_label_warning(text(&expression["key"])) {
                warnings.add_for_field(&format!("{expression_path}.key"), warning);
            }
        }
    }
}

/// Warns about deprecated node labels in a CSIStorageCapacity's `nodeTopology`.
pub(crate) fn csi_storage_capacity(capacity: &Value, warnings: &mut Warnings) {
    let topology = &capacity["nodeTopology"];
    check_match_expressions(
        warnings,
        "nodeTopology.matchExpressions",
        &topology["matchExpressions"],
    );
    check_label_map(warnings, "nodeTopology.matchLabels", &topology["matchLabels"]);
}

/// Warns about deprecated fields and non-canonical pod CIDRs in a Node.
pub fn node(node: &Value, warnings: &mut Warnings) {
    if node["spec"].get("configSource").is_some() {
        warnings.add_for_field("spec.configSource", "the feature is removed");
    }
    if !text(&node["spec"]["externalID"]).is_empty() {
        let warning = "this field is deprecated, and is unused by Kubernetes";
        warnings.add_for_field("spec.externalID", warning);
    }
    for (cidr_path, cidr) in items_with_paths(&node["spec"]["podCIDRs"], "spec.podCIDRs") {
        address::check_cidr(warnings, &cidr_path, text(cidr));
    }
}
