//! Calculates with amounts of resources (such as CPU and memory), and finds the total request of a
//! pod.
//!
//! A pod requests the larger of two amounts. One is the sum of its containers' requests. The other
//! is the highest request at any time while its init containers run. A restartable init container
//! (a sidecar) keeps running, so its request is added to that of every container that starts later.
//! Finally, the pod's overhead is added. See "Sidecar containers" in the Kubernetes documentation,
//! in the section on resource sharing.
//!
//! While a container is being resized, the larger of its current and its requested resources
//! counts. A resize that is infeasible on the pod's node does not count. See "Resize CPU and Memory
//! Resources assigned to Containers" in the Kubernetes documentation, in the section on scheduling.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, ContainerStatus, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::conditions;
use skiff_api::quantity;

/// The CPU that scoring assumes for a container without a CPU request. Otherwise, a node with many
/// such containers would look empty. Kubernetes calls this value `DefaultMilliCPURequest`.
pub(crate) const UNREQUESTED_CPU_MILLI: i64 = 100;
/// The memory that scoring assumes for a container without a memory request. Kubernetes calls this
/// value `DefaultMemoryRequest`.
pub(crate) const UNREQUESTED_MEMORY_BYTES: i64 = 200 * 1024 * 1024;

/// An amount of each resource, such as the requests of a pod or the allocatable resources of a
/// node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resources {
    /// The amount of CPU, in thousandths of a core.
    pub cpu_milli: i64,
    /// Bytes of memory.
    pub memory_bytes: i64,
    /// The amount of ephemeral storage, in bytes.
    pub storage_bytes: i64,
    /// The amounts of all other resources by name. These are huge pages and extended resources,
    /// such as GPUs.
    pub extended: BTreeMap<String, i64>,
}

impl Resources {
    /// Converts a Kubernetes resource list, such as a container's `requests`. An invalid amount
    /// counts as zero. Such amounts are not expected, because the API server rejects them.
    pub(crate) fn from_list(list: &BTreeMap<String, Quantity>) -> Self {
        let mut resources = Self::default();
        for (name, amount) in list {
            match name.as_str() {
                "cpu" => resources.cpu_milli = parse_milli_units(amount),
                "memory" => resources.memory_bytes = parse_whole_units(amount),
                "ephemeral-storage" => resources.storage_bytes = parse_whole_units(amount),
                "pods" => {}
                _ => {
                    resources.extended.insert(name.clone(), parse_whole_units(amount));
                }
            }
        }
        resources
    }

    /// Returns the total requests of a pod with this `spec` and `status`. The status matters while
    /// the pod is being resized.
    pub(crate) fn requested_by(spec: &PodSpec, status: Option<&PodStatus>) -> Self {
        let allocated = AllocatedResources::from_pod_status(status);
        Self::total_for_pod(spec, |container| allocated.effective_requests(container))
    }

    /// Returns the CPU and memory requests that scoring uses for a pod. A container without a
    /// request counts with a default request.
    pub(crate) fn cpu_and_memory_requests_with_defaults(spec: &PodSpec) -> Self {
        Self::total_for_pod(spec, |container| {
            let request = |name: &str| container.resources.as_ref()?.requests.as_ref()?.get(name);
            Self {
                cpu_milli: request("cpu").map_or(UNREQUESTED_CPU_MILLI, parse_milli_units),
                memory_bytes: request("memory").map_or(UNREQUESTED_MEMORY_BYTES, parse_whole_units),
                ..Self::default()
            }
        })
    }

    /// Calculates the total resource requests of a pod. `requests_of` returns the requests of one
    /// container.
    ///
    /// The total is the sum over the pod's containers and sidecars. If the peak while the init
    /// containers run is higher, that peak is used instead. Pod-level requests replace this amount.
    /// Finally, the pod's overhead is added.
    fn total_for_pod(spec: &PodSpec, requests_of: impl Fn(&Container) -> Self) -> Self {
        let mut total = Self::default();
        for container in &spec.containers {
            total.add(&requests_of(container));
        }

        // Init containers start one after another. A sidecar keeps running, so each init container
        // runs at the same time as all earlier sidecars.
        let mut sidecars = Self::default();
        let mut init_peak = Self::default();
        for init_container in spec.init_containers.iter().flatten() {
            let mut requests = requests_of(init_container);
            let is_sidecar = init_container.restart_policy.as_deref() == Some("Always");
            if is_sidecar {
                sidecars.add(&requests);
                init_peak.raise_to_at_least(&sidecars);
            } else {
                requests.add(&sidecars);
                init_peak.raise_to_at_least(&requests);
            }
        }
        total.add(&sidecars);
        total.raise_to_at_least(&init_peak);

        let pod_level_requests =
            spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        total.override_with_pod_level(pod_level_requests);

        if let Some(overhead) = &spec.overhead {
            total.add(&Self::from_list(overhead));
        }
        total
    }

    /// Applies the pod-level requests (`spec.resources`). Each replaces the containers' total
    /// request for the same resource.
    fn override_with_pod_level(&mut self, requests: Option<&BTreeMap<String, Quantity>>) {
        for (name, amount) in requests.into_iter().flatten() {
            match name.as_str() {
                "cpu" => self.cpu_milli = parse_milli_units(amount),
                "memory" => self.memory_bytes = parse_whole_units(amount),
                _ => {
                    self.extended.insert(name.clone(), parse_whole_units(amount));
                }
            }
        }
    }

    /// Adds each amount in `other` to the amount of the same resource in `self`.
    pub fn add(&mut self, other: &Self) {
        self.cpu_milli = self.cpu_milli.saturating_add(other.cpu_milli);
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
        self.storage_bytes = self.storage_bytes.saturating_add(other.storage_bytes);
        for (name, amount) in &other.extended {
            let current = self.extended.entry(name.clone()).or_default();
            *current = current.saturating_add(*amount);
        }
    }

    /// Subtracts each amount in `other` from the amount of the same resource in `self`.
    pub(crate) fn subtract(&mut self, other: &Self) {
        self.cpu_milli -= other.cpu_milli;
        self.memory_bytes -= other.memory_bytes;
        self.storage_bytes -= other.storage_bytes;
        for (name, amount) in &other.extended {
            *self.extended.entry(name.clone()).or_default() -= amount;
        }
    }

    /// Sets the amount of each resource to the larger of its amounts in `self` and in `other`.
    fn raise_to_at_least(&mut self, other: &Self) {
        self.cpu_milli = self.cpu_milli.max(other.cpu_milli);
        self.memory_bytes = self.memory_bytes.max(other.memory_bytes);
        self.storage_bytes = self.storage_bytes.max(other.storage_bytes);
        for (name, amount) in &other.extended {
            let current = self.extended.entry(name.clone()).or_default();
            *current = (*current).max(*amount);
        }
    }
}

/// Reads from a pod's status which resources the node has allocated to the pod's containers.
struct AllocatedResources<'a> {
    status: Option<&'a PodStatus>,
    /// Whether the pod has a pending resize that the node can never provide (reason `Infeasible`).
    is_resize_infeasible: bool,
}

impl<'a> AllocatedResources<'a> {
    fn from_pod_status(status: Option<&'a PodStatus>) -> Self {
        let pod_conditions =
            status.into_iter().flat_map(|status| status.conditions.iter().flatten());
        let resize_pending = conditions::find(pod_conditions, "PodResizePending");
        let is_resize_infeasible = resize_pending
            .is_some_and(|condition| condition.reason.as_deref() == Some("Infeasible"));
        Self { status, is_resize_infeasible }
    }

    fn container_status(&self, name: &str) -> Option<&'a ContainerStatus> {
        let status = self.status?;
        let lists = [&status.container_statuses, &status.init_container_statuses];
        let mut statuses = lists.into_iter().flatten().flatten();
        statuses.find(|container_status| container_status.name == name)
    }

    /// Returns the resources that `container` occupies on its node. During a resize, this is the
    /// larger of the desired and the current amount, unless the resize is infeasible.
    fn effective_requests(&self, container: &Container) -> Resources {
        let spec_requests =
            container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let desired = spec_requests.map(Resources::from_list).unwrap_or_default();

        // If the container's status does not show resource requests yet, return the requests from
        // the container's spec.
        let Some(status) = self.container_status(&container.name) else { return desired };
        let status_requests =
            status.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let Some(status_requests) = status_requests else { return desired };

        let mut occupied = Resources::from_list(status_requests);
        if let Some(allocated) = &status.allocated_resources {
            occupied.raise_to_at_least(&Resources::from_list(allocated));
        }

        if self.is_resize_infeasible {
            // The container keeps its current CPU and memory. Other resources cannot be resized, so
            // their amounts in the spec are still correct.
            let Resources { cpu_milli, memory_bytes, .. } = occupied;
            return Resources { cpu_milli, memory_bytes, ..desired };
        }
        occupied.raise_to_at_least(&desired);
        occupied
    }
}

/// Converts a quantity into thousandths of a unit. An invalid quantity counts as zero.
fn parse_milli_units(amount: &Quantity) -> i64 {
    amount.0.parse::<quantity::Quantity>().map_or(0, quantity::Quantity::millis)
}

/// Converts a quantity into whole units, such as bytes. An invalid quantity counts as zero.
fn parse_whole_units(amount: &Quantity) -> i64 {
    amount.0.parse::<quantity::Quantity>().map_or(0, quantity::Quantity::units)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::from_json;

    #[test]
    fn init_containers_and_containers_do_not_add_up() {
        let cpu =
            |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
        let sidecar = |name: &str, amount: &str| {
            let mut container = cpu(name, amount);
            container["restartPolicy"] = json!("Always");
            container
        };
        let cases = [
            ("sum of containers", json!([]), json!([cpu("a", "1"), cpu("b", "500m")]), 1500),
            ("a large init container", json!([cpu("i", "3")]), json!([cpu("a", "1")]), 3000),
            ("a sidecar adds to the run", json!([sidecar("s", "1")]), json!([cpu("a", "1")]), 2000),
            (
                "an init beside an earlier sidecar",
                json!([sidecar("s", "1"), cpu("i", "2")]),
                json!([cpu("a", "1")]),
                3000,
            ),
            (
                "an init before a sidecar",
                json!([cpu("i", "2"), sidecar("s", "1")]),
                json!([cpu("a", "500m")]),
                2000,
            ),
        ];
        for (name, inits, containers, expected) in cases {
            let spec: PodSpec =
                from_json(json!({"initContainers": inits, "containers": containers}));
            assert_eq!(Resources::requested_by(&spec, None).cpu_milli, expected, "{name}");
        }
    }

    #[test]
    fn a_resize_counts_with_the_larger_amount_if_feasible() {
        let cases = [
            ("nothing is known", "1", json!({}), 1000),
            (
                "nothing is given yet",
                "1",
                json!({"containerStatuses": [container_status(json!(null), "1")]}),
                1000,
            ),
            (
                "it is to grow",
                "3",
                json!({"containerStatuses": [container_status(json!("1"), "1")]}),
                3000,
            ),
            (
                "it is to shrink",
                "1",
                json!({"containerStatuses": [container_status(json!("3"), "1")]}),
                3000,
            ),
            (
                "more was allocated",
                "1",
                json!({"containerStatuses": [container_status(json!("1"), "2")]}),
                2000,
            ),
            (
                "it can never grow",
                "3",
                json!({"containerStatuses": [container_status(json!("1"), "1")], "conditions": [
                    {"type": "PodResizePending", "status": "True", "reason": "Infeasible"}]}),
                1000,
            ),
            (
                "it waits for room",
                "3",
                json!({"containerStatuses": [container_status(json!("1"), "1")], "conditions": [
                    {"type": "PodResizePending", "status": "True", "reason": "Deferred"}]}),
                3000,
            ),
        ];
        for (name, desired_cpu, status, expected) in cases {
            let spec = json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": desired_cpu}}}]});
            let spec: PodSpec = from_json(spec);
            let status: PodStatus = from_json(status);
            let requests = Resources::requested_by(&spec, Some(&status));
            assert_eq!(requests.cpu_milli, expected, "{name}");
        }
    }

    /// Returns the status of the container `a`, with its current CPU request and its allocated CPU.
    fn container_status(current: serde_json::Value, allocated: &str) -> serde_json::Value {
        let mut status = json!({"name": "a", "image": "", "imageID": "", "ready": true,
            "restartCount": 0, "allocatedResources": {"cpu": allocated}});
        if !current.is_null() {
            status["resources"] = json!({"requests": {"cpu": current}});
        }
        status
    }

    #[test]
    fn pod_level_requests_take_precedence() {
        let spec: PodSpec = from_json(json!({
            "overhead": {"cpu": "10m"},
            "resources": {"requests": {"cpu": "2", "hugepages-2Mi": "4Mi"}},
            "containers": [{"name": "a", "resources": {"requests": {"cpu": "1", "memory": "1Mi"}}}]
        }));
        let requests = Resources::requested_by(&spec, None);
        let amounts =
            (requests.cpu_milli, requests.memory_bytes, requests.extended["hugepages-2Mi"]);
        assert_eq!(amounts, (2010, 1 << 20, 4 << 20));
    }

    #[test]
    fn overhead_and_extended_resources_count() {
        let spec: PodSpec = from_json(json!({
            "overhead": {"memory": "1Mi"},
            "containers": [{"name": "a", "resources": {"requests": {"memory": "1Mi", "example.com/gpu": "2"}}}]
        }));
        let requests = Resources::requested_by(&spec, None);
        assert_eq!((requests.memory_bytes, requests.extended["example.com/gpu"]), (2 << 20, 2));
    }
}
