//! The `describe` output for a Pod.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus};
use skiff_api::pod::ephemeral_as_container;

use super::container::{ContainerParent, write_containers, write_seccomp_profile};
use super::format::format_local_time;
use super::page::{Page, put};
use super::pod_spec::{write_tolerations, write_topology_spread};
use super::volume::write_volumes;
use crate::skiffctl::shared::typed::{items, non_empty, text};

pub(super) fn describe_pod(page: &mut Page, pod: Pod) {
    let metadata = &pod.metadata;
    let spec = skiff_api::pod::spec(&pod);
    let status = pod.status.clone().unwrap_or_default();
    page.write_name_and_namespace(metadata);
    page.write_if_some(0, "Priority", spec.priority);
    page.write_if_some(0, "Priority Class Name", spec.priority_class_name.as_ref());
    page.write_if_some(0, "Runtime Class Name", spec.runtime_class_name.as_ref());
    page.write_if_some(0, "Service Account", spec.service_account_name.as_ref());
    match &spec.node_name {
        Some(node) => put!(page, 0, "Node:\t{node}/{}", text(&status.host_ip)),
        None => put!(page, 0, "Node:\t<none>"),
    }
    if status.start_time.is_some() {
        put!(page, 0, "Start Time:\t{}", format_local_time(&status.start_time));
    }
    page.write_labels_and_annotations(metadata);
    page.write_status(metadata, text(&status.phase));
    if metadata.deletion_timestamp.is_some() {
        let grace = metadata.deletion_grace_period_seconds.map(|seconds| seconds.to_string());
        put!(page, 0, "Termination Grace Period:\t{}s", text(&grace));
    }
    page.write_reason_and_message(0, &status.reason, &status.message);
    if let Some(context) = &spec.security_context {
        write_seccomp_profile(page, 0, &context.seccomp_profile);
    }
    put!(page, 0, "IP:\t{}", text(&status.pod_ip));
    let addresses = items(&status.pod_ips);
    put!(page, 0, "IPs:{}", if addresses.is_empty() { "\t<none>" } else { "" });
    for address in addresses {
        put!(page, 1, "IP:\t{}", address.ip);
    }
    page.write_controlling_owner(metadata);
    page.write_if_some(0, "NominatedNodeName", non_empty(&status.nominated_node_name));
    if let Some(resources) = &spec.resources {
        page.write_resources(0, "Limits", &resources.limits);
        page.write_resources(0, "Requests", &resources.requests);
    }
    write_all_containers(page, &pod, &status);
    write_readiness_gates_and_conditions(page, spec, &status);
    write_volumes(page, "", spec);
    put!(page, 0, "QoS Class:\t{}", text(&status.qos_class));
    page.write_labels("", "Node-Selectors", &spec.node_selector);
    write_tolerations(page, "", spec);
    write_topology_spread(page, "", spec);
}

fn write_all_containers(page: &mut Page, pod: &Pod, status: &PodStatus) {
    let spec = skiff_api::pod::spec(pod);
    let init_containers = items(&spec.init_containers);
    if !init_containers.is_empty() {
        let parent = ContainerParent::Pod { pod, statuses: items(&status.init_container_statuses) };
        write_containers(page, "Init Containers", init_containers, parent);
    }

    let parent = ContainerParent::Pod { pod, statuses: items(&status.container_statuses) };
    write_containers(page, "Containers", &spec.containers, parent);

    let ephemeral_containers: Vec<Container> =
        items(&spec.ephemeral_containers).iter().map(ephemeral_as_container).collect();
    if !ephemeral_containers.is_empty() {
        let statuses = items(&status.ephemeral_container_statuses);
        let parent = ContainerParent::Pod { pod, statuses };
        write_containers(page, "Ephemeral Containers", &ephemeral_containers, parent);
    }
}

fn write_readiness_gates_and_conditions(page: &mut Page, spec: &PodSpec, status: &PodStatus) {
    let conditions = items(&status.conditions);
    let gates = items(&spec.readiness_gates);
    if !gates.is_empty() {
        put!(page, 0, "Readiness Gates:");
        put!(page, 1, "Type\tStatus");
        for gate in gates {
            let kind = &gate.condition_type;
            let condition = conditions.iter().find(|condition| condition.type_ == *kind);
            let status = condition.map_or("<none>", |condition| condition.status.as_str());
            put!(page, 1, "{kind} \t{status} ");
        }
    }
    if !conditions.is_empty() {
        put!(page, 0, "Conditions:");
        put!(page, 1, "Type\tStatus");
        for condition in conditions {
            put!(page, 1, "{} \t{} ", condition.type_, condition.status);
        }
    }
}
