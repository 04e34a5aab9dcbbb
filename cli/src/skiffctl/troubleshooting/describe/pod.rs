//! The page of a pod.

use serde_json::Value;
use skiff_api::untyped::items;

use super::page::{Page, put, text, time};
use super::pod_spec::{containers, reason, seccomp, spread, tolerations, volumes};

pub(super) fn pod(page: &mut Page, pod: &Value) {
    let metadata = &pod["metadata"];
    let spec = &pod["spec"];
    let status = &pod["status"];
    page.name(pod);
    let optional = [
        ("Priority", "priority"),
        ("Priority Class Name", "priorityClassName"),
        ("Runtime Class Name", "runtimeClassName"),
        ("Service Account", "serviceAccountName"),
    ];
    for (title, field) in optional {
        page.unless_null(0, title, &spec[field]);
    }
    match spec["nodeName"].as_str() {
        Some(node) => put!(page, 0, "Node:\t{node}/{}", text(&status["hostIP"])),
        None => put!(page, 0, "Node:\t<none>"),
    }
    if !status["startTime"].is_null() {
        put!(page, 0, "Start Time:\t{}", time(&status["startTime"]));
    }
    page.metadata(pod);
    page.status(pod);
    if !metadata["deletionTimestamp"].is_null() {
        let grace = text(&metadata["deletionGracePeriodSeconds"]);
        put!(page, 0, "Termination Grace Period:\t{grace}s");
    }
    reason(page, 0, status);
    seccomp(page, 0, &spec["securityContext"]);
    put!(page, 0, "IP:\t{}", text(&status["podIP"]));
    let addresses = items(&status["podIPs"]);
    put!(page, 0, "IPs:{}", if addresses.is_empty() { "\t<none>" } else { "" });
    for address in addresses {
        put!(page, 1, "IP:\t{}", text(&address["ip"]));
    }
    page.controller(pod);
    if let Some(node) = status["nominatedNodeName"].as_str().filter(|node| !node.is_empty()) {
        put!(page, 0, "NominatedNodeName:\t{node}");
    }
    page.resources(0, "Limits", &spec["resources"]["limits"]);
    page.resources(0, "Requests", &spec["resources"]["requests"]);
    if !items(&spec["initContainers"]).is_empty() {
        let states = Some((pod, "initContainerStatuses"));
        containers(page, "", "Init Containers", &spec["initContainers"], states);
    }
    containers(page, "", "Containers", &spec["containers"], Some((pod, "containerStatuses")));
    if !items(&spec["ephemeralContainers"]).is_empty() {
        let states = Some((pod, "ephemeralContainerStatuses"));
        containers(page, "", "Ephemeral Containers", &spec["ephemeralContainers"], states);
    }
    conditions(page, pod);
    volumes(page, "", spec);
    put!(page, 0, "QoS Class:\t{}", text(&status["qosClass"]));
    page.labels("", "Node-Selectors", &spec["nodeSelector"]);
    tolerations(page, "", spec);
    spread(page, "", spec);
}

fn conditions(page: &mut Page, pod: &Value) {
    let conditions = items(&pod["status"]["conditions"]);
    let gates = items(&pod["spec"]["readinessGates"]);
    if !gates.is_empty() {
        put!(page, 0, "Readiness Gates:");
        put!(page, 1, "Type\tStatus");
        for gate in gates {
            let kind = &gate["conditionType"];
            let condition = conditions.iter().find(|condition| condition["type"] == *kind);
            let status = condition.map_or("<none>".into(), |condition| text(&condition["status"]));
            put!(page, 1, "{} \t{status} ", text(kind));
        }
    }
    if !conditions.is_empty() {
        put!(page, 0, "Conditions:");
        put!(page, 1, "Type\tStatus");
        for condition in conditions {
            put!(page, 1, "{} \t{} ", text(&condition["type"]), text(&condition["status"]));
        }
    }
}
