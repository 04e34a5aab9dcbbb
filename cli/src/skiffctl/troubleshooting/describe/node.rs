//! The `describe` output for a Node: its state, its capacity, and how much of the capacity its pods
//! request.

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    Container, Node, NodeCondition, NodeSystemInfo, Pod, ResourceRequirements, Taint,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use skiff_api::pod::is_sidecar;
use skiff_api::quantity::Quantity;

use super::format::{Quantities, format_local_time, join_or_none, or_unset, quantity_of};
use super::page::{Page, put};
use super::related::{Filter, RelatedObjects};
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::duration::format_age;
use crate::skiffctl::shared::errors::format_error;
use crate::skiffctl::shared::typed::{self, items, non_empty, text};

/// The prefix of the labels that specify a node's roles. The role follows the prefix.
const ROLE_LABEL_PREFIX: &str = "node-role.kubernetes.io/";
/// The label whose value is one role of the node.
const ROLE_LABEL: &str = "kubernetes.io/role";

pub(super) async fn describe_node(page: &mut Page, node: Node, related: &RelatedObjects<'_>) {
    let metadata = node.metadata;
    let spec = node.spec.unwrap_or_default();
    let status = node.status.unwrap_or_default();
    let name = text(&metadata.name);
    page.write_name(&metadata);
    put!(page, 0, "Roles:\t{}", join_or_none(&roles_of(&metadata), ","));
    page.write_labels_and_annotations(&metadata);
    page.write_creation_time(&metadata);
    let taints: Vec<String> = items(&spec.taints).iter().map(format_taint).collect();
    page.write_list_or_none("", "Taints", &taints);
    put!(page, 0, "Unschedulable:\t{}", spec.unschedulable.unwrap_or(false));
    write_lease(page, name, related).await;
    write_conditions(page, status.conditions.unwrap_or_default());
    put!(page, 0, "Addresses:");
    for address in items(&status.addresses) {
        put!(page, 1, "{}:\t{}", address.type_, address.address);
    }
    page.write_resources(0, "Capacity", &status.capacity);
    page.write_resources(0, "Allocatable", &status.allocatable);
    write_system_info(page, &status.node_info.unwrap_or_default());
    if let Some(range) = &spec.pod_cidr {
        put!(page, 0, "PodCIDR:\t{range}");
        put!(page, 0, "PodCIDRs:\t{}", join_or_none(items(&spec.pod_cidrs), ","));
    }
    page.write_if_some(0, "ProviderID", spec.provider_id.as_ref());
    let selector = format!("spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed");
    match related.list::<Pod>(Filter::Fields(&selector)).await {
        Some(pods) => {
            write_pods(page, &status.allocatable, &pods);
            write_allocated_resources(page, &status.allocatable, &pods);
        }
        None => put!(page, 0, "Pods:\tnot authorized"),
    }
}

/// Returns the roles in a node's labels, in sorted order.
fn roles_of(node: &ObjectMeta) -> Vec<String> {
    let mut roles = Vec::new();
    for (key, value) in node.labels.iter().flatten() {
        match key.strip_prefix(ROLE_LABEL_PREFIX) {
            Some(role) if !role.is_empty() => roles.push(role.to_owned()),
            _ if key == ROLE_LABEL => roles.push(value.clone()),
            _ => {}
        }
    }
    roles.sort();
    roles
}

/// Formats a taint as `key=value:Effect`.
fn format_taint(taint: &Taint) -> String {
    match non_empty(&taint.value) {
        Some(value) => format!("{}={value}:{}", taint.key, taint.effect),
        None => format!("{}:{}", taint.key, taint.effect),
    }
}

async fn write_lease(page: &mut Page, node: &str, related: &RelatedObjects<'_>) {
    let path = format!(
        "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{}",
        percent_encode(node)
    );
    match related.session.get(&path).await.and_then(|lease| typed::decode::<Lease>(&lease)) {
        Ok(lease) => {
            let spec = lease.spec.unwrap_or_default();
            let acquired = spec.acquire_time.map(|time| Time(time.0));
            let renewed = spec.renew_time.map(|time| Time(time.0));
            put!(page, 0, "Lease:");
            put!(page, 1, "HolderIdentity:\t{}", or_unset(non_empty(&spec.holder_identity)));
            put!(page, 1, "AcquireTime:\t{}", format_local_time(&acquired));
            put!(page, 1, "RenewTime:\t{}", format_local_time(&renewed));
        }
        Err(error) => put!(page, 0, "Lease:\tFailed to get lease: {}", format_error(&error)),
    }
}

fn write_conditions(page: &mut Page, conditions: Vec<NodeCondition>) {
    let titles = ["Type", "Status", "LastHeartbeatTime", "LastTransitionTime", "Reason", "Message"];
    let rows = conditions.into_iter().map(|condition| {
        [
            condition.type_,
            condition.status,
            format_local_time(&condition.last_heartbeat_time),
            format_local_time(&condition.last_transition_time),
            condition.reason.unwrap_or_default(),
            condition.message.unwrap_or_default(),
        ]
    });
    page.write_conditions(titles, rows);
}

fn write_system_info(page: &mut Page, info: &NodeSystemInfo) {
    put!(page, 0, "System Info:");
    put!(page, 1, "Machine ID:\t{}", info.machine_id);
    put!(page, 1, "System UUID:\t{}", info.system_uuid);
    put!(page, 1, "Boot ID:\t{}", info.boot_id);
    put!(page, 1, "Kernel Version:\t{}", info.kernel_version);
    put!(page, 1, "OS Image:\t{}", info.os_image);
    put!(page, 1, "Operating System:\t{}", info.operating_system);
    put!(page, 1, "Architecture:\t{}", info.architecture);
    put!(page, 1, "Container Runtime Version:\t{}", info.container_runtime_version);
    put!(page, 1, "Kubelet Version:\t{}", info.kubelet_version);
    put!(page, 1, "Kube-Proxy Version:\t{}", info.kube_proxy_version);
}

fn write_pods(page: &mut Page, allocatable: &Quantities, pods: &[Pod]) {
    put!(page, 0, "Non-terminated Pods:\t({} in total)", pods.len());
    page.write_table_header(
        1,
        "Namespace\tName\t\tCPU Requests\tCPU Limits\tMemory Requests\tMemory Limits\tAge",
    );
    for pod in pods {
        let metadata = &pod.metadata;
        let namespace = text(&metadata.namespace).to_owned();
        let name = text(&metadata.name).to_owned();
        let mut cells = vec![namespace, name, String::new()];
        for resource in ["cpu", "memory"] {
            for bound in [Bound::Request, Bound::Limit] {
                let amount = pod_resource_total(pod, bound, resource);
                cells.push(format_share(amount, allocatable, resource));
            }
        }
        cells.push(format_age(metadata.creation_timestamp.as_ref().map(|time| time.0)));
        put!(page, 1, "{}", cells.join("\t"));
    }
}

fn write_allocated_resources(page: &mut Page, allocatable: &Quantities, pods: &[Pod]) {
    put!(page, 0, "Allocated resources:");
    put!(page, 1, "(Total limits may be over 100 percent, i.e., overcommitted.)");
    page.write_table_header(1, "Resource\tRequests\tLimits");
    let always = ["cpu", "memory", "ephemeral-storage"];
    let others = allocatable.iter().flatten().map(|(name, _)| name.as_str());
    let others = others.filter(|name| !always.contains(name) && *name != "pods");
    for resource in always.into_iter().chain(others) {
        let total = |bound: Bound| {
            let amounts = pods.iter().map(|pod| pod_resource_total(pod, bound, resource));
            amounts.fold(Quantity::ZERO, |sum, amount| sum + amount)
        };
        let requests = total(Bound::Request);
        let limits = total(Bound::Limit);
        if always.contains(&resource) || resource.starts_with("hugepages-") {
            let requests = format_share(requests, allocatable, resource);
            let limits = format_share(limits, allocatable, resource);
            put!(page, 1, "{resource}\t{requests}\t{limits}");
        } else {
            put!(page, 1, "{resource}\t{requests}\t{limits}");
        }
    }
}

/// Formats an amount of a resource with its share of the node's allocatable amount, such as
/// `500m (25%)`.
fn format_share(amount: Quantity, allocatable: &Quantities, resource: &str) -> String {
    let whole = amount_of(allocatable, resource).unwrap_or(Quantity::ZERO).as_f64();
    let percent = if whole > 0.0 { amount.as_f64() / whole * 100.0 } else { 0.0 };
    format!("{amount} ({:.0}%)", percent.trunc())
}

/// One of the two amounts that a pod or container specifies for a resource.
#[derive(Clone, Copy)]
enum Bound {
    Request,
    Limit,
}

impl Bound {
    fn amount_in(
        self,
        resources: &Option<ResourceRequirements>,
        resource: &str,
    ) -> Option<Quantity> {
        let resources = resources.as_ref()?;
        match self {
            Self::Request => amount_of(&resources.requests, resource),
            Self::Limit => amount_of(&resources.limits, resource),
        }
    }
}

/// Returns a pod's total request or limit for one resource.
///
/// Init containers run before the regular containers, so the result is the larger of the amounts
/// for these two phases. A sidecar counts in both phases, because it keeps running after it has
/// started.
fn pod_resource_total(pod: &Pod, bound: Bound, resource: &str) -> Quantity {
    let spec = skiff_api::pod::spec(pod);
    if let Some(pod_level) = bound.amount_in(&spec.resources, resource) {
        return pod_level;
    }
    let container_amount = |container: &Container| {
        bound.amount_in(&container.resources, resource).unwrap_or(Quantity::ZERO)
    };
    let mut running = spec
        .containers
        .iter()
        .map(container_amount)
        .fold(Quantity::ZERO, |sum, amount| sum + amount);
    let mut sidecars = Quantity::ZERO;
    let mut starting = Quantity::ZERO;
    for container in items(&spec.init_containers) {
        if is_sidecar(container) {
            sidecars += container_amount(container);
            starting = starting.max(sidecars);
        } else {
            starting = starting.max(sidecars + container_amount(container));
        }
    }
    running += sidecars;
    running.max(starting) + amount_of(&spec.overhead, resource).unwrap_or(Quantity::ZERO)
}

fn amount_of(quantities: &Quantities, resource: &str) -> Option<Quantity> {
    quantity_of(quantities, resource)?.parse().ok()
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
            let pod: Pod = typed::decode(&json!({"spec": spec})).unwrap();
            assert_eq!(pod_resource_total(&pod, Bound::Request, "cpu").to_string(), expected);
        }
    }
}
