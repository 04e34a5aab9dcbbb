//! The `describe` output for the pod template of a workload, and for the scheduling rules that pods
//! and pod templates share.

use k8s_openapi::api::core::v1::{PodSpec, PodTemplateSpec, Toleration};

use super::container::{ContainerParent, write_containers};
use super::format::format_selector;
use super::page::{Page, put};
use super::volume::write_volumes;
use crate::skiffctl::shared::typed::{items, text};

/// Writes the pod template of a workload.
pub(super) fn write_pod_template(page: &mut Page, template: PodTemplateSpec) {
    let metadata = template.metadata.unwrap_or_default();
    let spec = template.spec.unwrap_or_default();
    put!(page, 0, "Pod Template:");
    page.write_labels("  ", "Labels", &metadata.labels);
    if metadata.annotations.as_ref().is_some_and(|annotations| !annotations.is_empty()) {
        page.write_annotations("  ", &metadata.annotations);
    }
    page.write_if_some(1, "Service Account", spec.service_account_name.as_ref());
    let init_containers = items(&spec.init_containers);
    if !init_containers.is_empty() {
        write_containers(page, "Init Containers", init_containers, ContainerParent::Template);
    }
    write_containers(page, "Containers", &spec.containers, ContainerParent::Template);
    write_volumes(page, "  ", &spec);
    write_topology_spread(page, "  ", &spec);
    page.write_if_some(1, "Priority Class Name", spec.priority_class_name.as_ref());
    page.write_labels("  ", "Node-Selectors", &spec.node_selector);
    write_tolerations(page, "  ", &spec);
}

/// Writes the topology spread constraints of a pod spec, if it has any.
pub(super) fn write_topology_spread(page: &mut Page, indent: &str, spec: &PodSpec) {
    let mut lines = Vec::new();
    for rule in items(&spec.topology_spread_constraints) {
        let key = &rule.topology_key;
        let unsatisfiable = &rule.when_unsatisfiable;
        let skew = rule.max_skew;
        let selector = format_selector(rule.label_selector.as_ref());
        lines.push(format!(
            "{key}:{unsatisfiable} when max skew {skew} is exceeded for selector {selector}"
        ));
    }
    page.write_list(indent, "Topology Spread Constraints", &lines);
}

/// Writes the tolerations of a pod spec, with one toleration on each line.
pub(super) fn write_tolerations(page: &mut Page, indent: &str, spec: &PodSpec) {
    let mut tolerations: Vec<&Toleration> = items(&spec.tolerations).iter().collect();
    tolerations.sort_by_key(|toleration| toleration.key.as_deref());
    let lines: Vec<String> = tolerations.into_iter().map(format_toleration).collect();
    page.write_list_or_none(indent, "Tolerations", &lines);
}

fn format_toleration(toleration: &Toleration) -> String {
    let mut line = text(&toleration.key).to_owned();
    let value = text(&toleration.value);
    if !value.is_empty() {
        line.push_str(&format!("={value}"));
    }
    if let Some(effect) = &toleration.effect {
        line.push_str(&format!(":{effect}"));
    }
    if text(&toleration.operator) == "Exists" && value.is_empty() {
        line.push_str(if line.is_empty() { "op=Exists" } else { " op=Exists" });
    }
    if let Some(seconds) = toleration.toleration_seconds {
        line.push_str(&format!(" for {seconds}s"));
    }
    line
}
