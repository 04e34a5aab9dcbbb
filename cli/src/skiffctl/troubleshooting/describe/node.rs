//! The `describe` output for a Node: its state, its capacity, and how much of the capacity its pods
//! request.

use serde_json::Value;
use skiff_api::quantity::Quantity;
use skiff_api::untyped::items;

use super::page::{
    Page, format_age, format_local_time, join_array_or_none, join_or_none, put, sorted_fields,
    value_text, value_text_or,
};
use super::related::RelatedObjects;
use crate::skiffctl::shared::discover::percent_encode;

/// The prefix of the labels that specify a node's roles. The role follows the prefix.
const ROLE_LABEL_PREFIX: &str = "node-role.kubernetes.io/";
/// The label whose value is one role of the node.
const ROLE_LABEL: &str = "kubernetes.io/role";

pub(super) async fn describe_node(page: &mut Page, node: &Value, related: &RelatedObjects<'_>) {
    let metadata = &node["metadata"];
    let spec = &node["spec"];
    let status = &node["status"];
    page.write_name_and_namespace(node);
    let mut roles: Vec<String> = sorted_fields(&metadata["labels"])
        .into_iter()
        .filter_map(|(key, value)| match key.strip_prefix(ROLE_LABEL_PREFIX) {
            Some(role) if !role.is_empty() => Some(role.to_owned()),
            _ => (key == ROLE_LABEL).then(|| value_text(value)),
        })
        .collect();
    roles.sort();
    put!(page, 0, "Roles:\t{}", join_or_none(&roles, ","));
    page.write_labels_and_annotations(node);
    page.write_creation_time(node);
    let taints: Vec<String> = items(&spec["taints"]).iter().map(format_taint).collect();
    page.write_list_or_none("", "Taints", &taints);
    put!(page, 0, "Unschedulable:\t{}", spec["unschedulable"] == true);
    write_node_lease(page, node, related).await;
    let columns =
        ["type", "status", "lastHeartbeatTime", "lastTransitionTime", "reason", "message"];
    page.write_conditions(node, &columns);
    put!(page, 0, "Addresses:");
    for address in items(&status["addresses"]) {
        put!(page, 1, "{}:\t{}", value_text(&address["type"]), value_text(&address["address"]));
    }
    page.write_resources(0, "Capacity", &status["capacity"]);
    page.write_resources(0, "Allocatable", &status["allocatable"]);
    put!(page, 0, "System Info:");
    let info = [
        ("Machine ID", "machineID"),
        ("System UUID", "systemUUID"),
        ("Boot ID", "bootID"),
        ("Kernel Version", "kernelVersion"),
        ("OS Image", "osImage"),
        ("Operating System", "operatingSystem"),
        ("Architecture", "architecture"),
        ("Container Runtime Version", "containerRuntimeVersion"),
        ("Kubelet Version", "kubeletVersion"),
        ("Kube-Proxy Version", "kubeProxyVersion"),
    ];
    for (title, field) in info {
        put!(page, 1, "{title}:\t{}", value_text(&status["nodeInfo"][field]));
    }
    if let Some(range) = spec["podCIDR"].as_str() {
        put!(page, 0, "PodCIDR:\t{range}");
        put!(page, 0, "PodCIDRs:\t{}", join_array_or_none(&spec["podCIDRs"], ","));
    }
    page.write_if_some(0, "ProviderID", spec["providerID"].as_str());
    let selector = format!(
        "spec.nodeName={},status.phase!=Succeeded,status.phase!=Failed",
        value_text(&metadata["name"])
    );
    match related.list("pods", &format!("?fieldSelector={}", percent_encode(&selector))).await {
        Some(pods) => write_pods_and_allocated_resources(page, node, &pods),
        None => put!(page, 0, "Pods:\tnot authorized"),
    }
}

/// Formats a taint as `key=value:Effect`.
pub(super) fn format_taint(taint: &Value) -> String {
    let value = value_text(&taint["value"]);
    let value = if value.is_empty() { value } else { format!("={value}") };
    format!("{}{value}:{}", value_text(&taint["key"]), value_text(&taint["effect"]))
}

async fn write_node_lease(page: &mut Page, node: &Value, related: &RelatedObjects<'_>) {
    let name = value_text(&node["metadata"]["name"]);
    let path = format!(
        "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{}",
        percent_encode(&name)
    );
    match related.session.get(&path).await {
        Ok(lease) => {
            put!(page, 0, "Lease:");
            let spec = &lease["spec"];
            put!(page, 1, "HolderIdentity:\t{}", value_text_or(&spec["holderIdentity"], "<unset>"));
            put!(page, 1, "AcquireTime:\t{}", format_local_time(&spec["acquireTime"]));
            put!(page, 1, "RenewTime:\t{}", format_local_time(&spec["renewTime"]));
        }
        Err(error) => {
            let reason = crate::skiffctl::shared::errors::format_error(&error);
            put!(page, 0, "Lease:\tFailed to get lease: {reason}");
        }
    }
}

/// Returns a pod's total request or limit for one resource. `list_name` is `requests` or `limits`.
///
/// Init containers run before the regular containers, so the result is the larger of the amounts
/// for these two phases. A sidecar counts in both phases, because it keeps running after it has
/// started.
fn pod_resource_total(pod: &Value, list_name: &str, resource: &str) -> Quantity {
    let spec = &pod["spec"];
    let amount_of =
        |container: &Value| quantity_or_zero(&container["resources"][list_name][resource]);
    if let Some(pod_level) = spec["resources"][list_name].get(resource) {
        return quantity_or_zero(pod_level);
    }
    let mut running: Quantity = items(&spec["containers"])
        .iter()
        .map(amount_of)
        .fold(Quantity::ZERO, |sum, amount| sum + amount);
    let mut sidecars = Quantity::ZERO;
    let mut starting = Quantity::ZERO;
    for container in items(&spec["initContainers"]) {
        if container["restartPolicy"] == "Always" {
            sidecars += amount_of(container);
            starting = starting.max(sidecars);
        } else {
            starting = starting.max(sidecars + amount_of(container));
        }
    }
    running += sidecars;
    running.max(starting) + quantity_or_zero(&spec["overhead"][resource])
}

fn quantity_or_zero(value: &Value) -> Quantity {
    value_text(value).parse().unwrap_or(Quantity::ZERO)
}

fn write_pods_and_allocated_resources(page: &mut Page, node: &Value, pods: &[Value]) {
    let allocatable = &node["status"]["allocatable"];
    let with_percentage = |amount: Quantity, resource: &str| {
        let whole = quantity_or_zero(&allocatable[resource]).as_f64();
        let percent = if whole > 0.0 { amount.as_f64() / whole * 100.0 } else { 0.0 };
        format!("{amount} ({percent:.0}%)", percent = percent.trunc())
    };
    put!(page, 0, "Non-terminated Pods:\t({} in total)", pods.len());
    page.write_table_header(
        1,
        "Namespace\tName\t\tCPU Requests\tCPU Limits\tMemory Requests\tMemory Limits\tAge",
    );
    for pod in pods {
        let metadata = &pod["metadata"];
        let mut cells =
            vec![value_text(&metadata["namespace"]), value_text(&metadata["name"]), String::new()];
        for resource in ["cpu", "memory"] {
            for list in ["requests", "limits"] {
                cells.push(with_percentage(pod_resource_total(pod, list, resource), resource));
            }
        }
        cells.push(format_age(&metadata["creationTimestamp"]));
        put!(page, 1, "{}", cells.join("\t"));
    }
    put!(page, 0, "Allocated resources:");
    put!(page, 1, "(Total limits may be over 100 percent, i.e., overcommitted.)");
    page.write_table_header(1, "Resource\tRequests\tLimits");
    let always = ["cpu", "memory", "ephemeral-storage"];
    let others = sorted_fields(allocatable).into_iter().map(|(name, _)| name.as_str());
    let others = others.filter(|name| !always.contains(name) && *name != "pods");
    for resource in always.into_iter().chain(others) {
        let sum = |list: &str| {
            pods.iter()
                .map(|pod| pod_resource_total(pod, list, resource))
                .fold(Quantity::ZERO, |sum, amount| sum + amount)
        };
        let requests = sum("requests");
        let limits = sum("limits");
        if always.contains(&resource) || resource.starts_with("hugepages-") {
            put!(
                page,
                1,
                "{resource}\t{}\t{}",
                with_percentage(requests, resource),
                with_percentage(limits, resource)
            );
        } else {
            put!(page, 1, "{resource}\t{requests}\t{limits}");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_larger_of_both_phases_counts() {
        let container = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let sidecar = |cpu: &str| {
            let mut sidecar = container(cpu);
            sidecar["restartPolicy"] = "Always".into();
            sidecar
        };
        let cases = [
            (json!({"containers": [container("100m"), container("1")]}), "1100m"),
            (json!({"containers": [container("1")], "initContainers": [container("3")]}), "3"),
            (
                json!({"containers": [container("1")], "initContainers": [sidecar("500m"), container("2")]}),
                "2500m",
            ),
            (json!({"containers": [container("1")], "overhead": {"cpu": "250m"}}), "1250m"),
        ];
        for (spec, expected) in cases {
            assert_eq!(
                pod_resource_total(&json!({"spec": spec}), "requests", "cpu").to_string(),
                expected
            );
        }
    }
}
