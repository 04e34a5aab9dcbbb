//! The `describe` output for a Pod.

use serde_json::Value;
use skiff_api::untyped::items;

use super::page::{Page, format_local_time, put, value_text};
use super::pod_spec::{
    write_containers, write_reason_and_message, write_seccomp_profile, write_tolerations,
    write_topology_spread, write_volumes,
};

pub(super) fn describe_pod(page: &mut Page, pod: &Value) {
    let metadata = &pod["metadata"];
    let spec = &pod["spec"];
    let status = &pod["status"];
    page.write_name_and_namespace(pod);
    let optional = [
        ("Priority", "priority"),
        ("Priority Class Name", "priorityClassName"),
        ("Runtime Class Name", "runtimeClassName"),
        ("Service Account", "serviceAccountName"),
    ];
    for (title, field) in optional {
        page.write_unless_null(0, title, &spec[field]);
    }
    match spec["nodeName"].as_str() {
        Some(node) => put!(page, 0, "Node:\t{node}/{}", value_text(&status["hostIP"])),
        None => put!(page, 0, "Node:\t<none>"),
    }
    if !status["startTime"].is_null() {
        put!(page, 0, "Start Time:\t{}", format_local_time(&status["startTime"]));
    }
    page.write_labels_and_annotations(pod);
    page.write_status(pod);
    if !metadata["deletionTimestamp"].is_null() {
        let grace = value_text(&metadata["deletionGracePeriodSeconds"]);
        put!(page, 0, "Termination Grace Period:\t{grace}s");
    }
    write_reason_and_message(page, 0, status);
    write_seccomp_profile(page, 0, &spec["securityContext"]);
    put!(page, 0, "IP:\t{}", value_text(&status["podIP"]));
    let addresses = items(&status["podIPs"]);
    put!(page, 0, "IPs:{}", if addresses.is_empty() { "\t<none>" } else { "" });
    for address in addresses {
        put!(page, 1, "IP:\t{}", value_text(&address["ip"]));
    }
    page.write_controlling_owner(pod);
    if let Some(node) = status["nominatedNodeName"].as_str().filter(|node| !node.is_empty()) {
        put!(page, 0, "NominatedNodeName:\t{node}");
    }
    page.write_resources(0, "Limits", &spec["resources"]["limits"]);
    page.write_resources(0, "Requests", &spec["resources"]["requests"]);
    if !items(&spec["initContainers"]).is_empty() {
        let states = Some((pod, "initContainerStatuses"));
        write_containers(page, "", "Init Containers", &spec["initContainers"], states);
    }
    write_containers(page, "", "Containers", &spec["containers"], Some((pod, "containerStatuses")));
    if !items(&spec["ephemeralContainers"]).is_empty() {
        let states = Some((pod, "ephemeralContainerStatuses"));
        write_containers(page, "", "Ephemeral Containers", &spec["ephemeralContainers"], states);
    }
    write_readiness_gates_and_conditions(page, pod);
    write_volumes(page, "", spec);
    put!(page, 0, "QoS Class:\t{}", value_text(&status["qosClass"]));
    page.write_labels("", "Node-Selectors", &spec["nodeSelector"]);
    write_tolerations(page, "", spec);
    write_topology_spread(page, "", spec);
}

fn write_readiness_gates_and_conditions(page: &mut Page, pod: &Value) {
    let conditions = items(&pod["status"]["conditions"]);
    let gates = items(&pod["spec"]["readinessGates"]);
    if !gates.is_empty() {
        put!(page, 0, "Readiness Gates:");
        put!(page, 1, "Type\tStatus");
        for gate in gates {
            let kind = &gate["conditionType"];
            let condition = conditions.iter().find(|condition| condition["type"] == *kind);
            let status =
                condition.map_or("<none>".into(), |condition| value_text(&condition["status"]));
            put!(page, 1, "{} \t{status} ", value_text(kind));
        }
    }
    if !conditions.is_empty() {
        put!(page, 0, "Conditions:");
        put!(page, 1, "Type\tStatus");
        for condition in conditions {
            put!(
                page,
                1,
                "{} \t{} ",
                value_text(&condition["type"]),
                value_text(&condition["status"])
            );
        }
    }
}
