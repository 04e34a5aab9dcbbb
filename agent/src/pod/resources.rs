//! Converts the resource requests and limits of pods to cgroup settings and out-of-memory scores.
//! The functions here have no side effects.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
pub(crate) use skiff_api::pod::qos_class;
use skiff_api::pod::{is_sidecar, parse_quantity, requests, spec};
use skiff_api::quantity::Quantity as Amount;

use crate::runtime::Limits;

/// The smallest memory limit that Docker accepts.
const MIN_MEMORY_BYTES: i64 = 6 << 20;
/// The smallest CPU quota that the kernel accepts, in microseconds.
const MIN_CPU_QUOTA_US: i64 = 1_000;
/// The smallest CPU weight. A container without a CPU request gets this weight.
const MIN_CPU_SHARES: i64 = 2;
/// The largest CPU weight that cgroup v1 allows.
const MAX_CPU_SHARES: i64 = 262_144;

/// Reads the amount of CPU from a map of `limits` or `requests`, in thousandths of a CPU.
fn cpu_milli_in(amounts: Option<&BTreeMap<String, Quantity>>) -> Option<i64> {
    amounts?.get("cpu").and_then(parse_quantity).map(Amount::millis)
}

/// Reads the amount of memory from a map of `limits` or `requests`, in bytes.
fn memory_bytes_in(amounts: Option<&BTreeMap<String, Quantity>>) -> Option<i64> {
    amounts?.get("memory").and_then(parse_quantity).map(Amount::bytes)
}

/// Computes the cgroup limits of a container from its requests and limits.
///
/// A container without its own limit gets the pod-level limit. The containers' own CPU requests may
/// leave a part of the pod-level request over. The containers without a CPU request share that part
/// equally. See [`pod_limits`] for the limits of the pod as a whole.
pub(crate) fn limits(spec: &PodSpec, container_resources: Option<&ResourceRequirements>) -> Limits {
    let container_limits = limits_in(container_resources);
    let pod_level_limits = limits_in(spec.resources.as_ref());

    let container_cpu_limit = cpu_milli_in(container_limits).filter(|milli| *milli > 0);
    let cpu_limit = container_cpu_limit.or_else(|| cpu_milli_in(pod_level_limits));
    let memory_limit = memory_limit_of(spec, container_resources);

    // The CPU weight follows from the CPU request. If the container has no request, its limit
    // counts as the request.
    let weight_milli = cpu_milli_in(requests_in(container_resources))
        .or_else(|| cpu_milli_in(container_limits))
        .or_else(|| share_of_pod_cpu_request(spec))
        .unwrap_or_default();
    to_cgroup_limits(weight_milli, cpu_limit, memory_limit)
}

/// Returns a container's memory limit in bytes. If the container has no memory limit of its own,
/// the pod-level limit applies.
pub(crate) fn memory_limit_of(
    spec: &PodSpec,
    container_resources: Option<&ResourceRequirements>,
) -> Option<i64> {
    let positive_limit = |resources: Option<&ResourceRequirements>| {
        memory_bytes_in(limits_in(resources)).filter(|bytes| *bytes > 0)
    };
    positive_limit(container_resources).or_else(|| positive_limit(spec.resources.as_ref()))
}

/// Computes the limits of the pod's cgroup, which apply to all of its containers together. Returns
/// `None` if the pod needs no such limits.
///
/// `pids` is the node's limit on the number of processes per pod. `node` contains the node's
/// resources. If the node has huge pages, a pod may use only as many as it requests.
///
/// The result includes a CPU weight for the whole pod, because the weights of its containers count
/// only inside the pod's cgroup.
pub(crate) fn pod_limits(
    pod: &Pod,
    pids: Option<i64>,
    node: &BTreeMap<String, Quantity>,
) -> Option<Limits> {
    // The pod's overhead is added to its pod-level limits for CPU and memory.
    let pod_level_limits = limits_in(spec(pod).resources.as_ref());
    let overhead = spec(pod).overhead.as_ref();
    let add_overhead = |limit: Option<i64>, extra: Option<i64>| {
        let limit = limit.filter(|limit| *limit > 0)?;
        Some(limit.saturating_add(extra.unwrap_or(0)))
    };
    let cpu_limit = add_overhead(cpu_milli_in(pod_level_limits), cpu_milli_in(overhead));
    let memory_limit = add_overhead(memory_bytes_in(pod_level_limits), memory_bytes_in(overhead));
    let Limits { cpu_quota_us, memory_bytes, .. } = to_cgroup_limits(0, cpu_limit, memory_limit);

    // For each size of huge pages that the node has, the pod's request is also its limit.
    let pod_requests = requests(pod, None);
    let requested_milli = |name: &str| pod_requests.get(name).copied().unwrap_or_default();
    let available_resources = node
        .iter()
        .filter(|(_, quantity)| parse_quantity(quantity).is_some_and(|amount| amount.bytes() > 0));
    let huge_pages: BTreeMap<_, _> = available_resources
        .filter_map(|(name, _)| {
            let page_size = Quantity(name.strip_prefix("hugepages-")?.to_owned());
            let page_bytes = parse_quantity(&page_size)?.bytes();
            let limit_bytes = requested_milli(name) / 1000;
            Some((page_bytes, limit_bytes))
        })
        .collect();

    if cpu_quota_us.is_none() && memory_bytes.is_none() && pids.is_none() && huge_pages.is_empty() {
        return None;
    }
    let weight_only = to_cgroup_limits(requested_milli("cpu"), None, None);
    Some(Limits { cpu_quota_us, memory_bytes, pids, huge_pages, ..weight_only })
}

/// Converts a CPU request, a CPU limit and a memory limit to cgroup settings. Values that the
/// kernel or Docker would reject are moved into the allowed range.
fn to_cgroup_limits(
    weight_milli: i64,
    cpu_milli: Option<i64>,
    memory_bytes: Option<i64>,
) -> Limits {
    // A request of one whole CPU corresponds to a weight of 1024 shares.
    let shares = weight_milli.saturating_mul(1024) / 1000;
    let cpu_shares = Some(shares.clamp(MIN_CPU_SHARES, MAX_CPU_SHARES));

    // The quota is the CPU time per period of 100 ms, so a thousandth of a CPU is 100 µs.
    let cpu_quota_us = cpu_milli
        .filter(|milli| *milli > 0)
        .map(|milli| milli.saturating_mul(100).max(MIN_CPU_QUOTA_US));

    let memory_bytes =
        memory_bytes.filter(|bytes| *bytes > 0).map(|bytes| bytes.max(MIN_MEMORY_BYTES));

    Limits { cpu_shares, cpu_quota_us, memory_bytes, ..Limits::default() }
}

/// Returns one container's share of the pod-level CPU request, in thousandths of a CPU. Each
/// container without its own CPU request gets this share. Returns `None` if the pod has no
/// pod-level CPU request.
fn share_of_pod_cpu_request(spec: &PodSpec) -> Option<i64> {
    let pod_request = cpu_milli_in(requests_in(spec.resources.as_ref()))?;
    let request_of =
        |container: &Container| cpu_milli_in(requests_in(container.resources.as_ref()));
    let container_requests: Vec<_> = spec.containers.iter().map(request_of).collect();

    let count_without_request =
        container_requests.iter().filter(|request| request.is_none()).count();
    let count_without_request = i64::try_from(count_without_request).ok()?;
    let unclaimed = container_requests.into_iter().flatten().fold(pod_request, i64::saturating_sub);
    Some(unclaimed.max(0) / count_without_request.max(1))
}

fn limits_in(resources: Option<&ResourceRequirements>) -> Option<&BTreeMap<String, Quantity>> {
    resources?.limits.as_ref()
}

fn requests_in(resources: Option<&ResourceRequirements>) -> Option<&BTreeMap<String, Quantity>> {
    resources?.requests.as_ref()
}

/// Returns the container's out-of-memory score adjustment. When memory runs out, the kernel kills
/// processes with a higher score first. So `BestEffort` pods are killed first, and `Guaranteed`
/// pods last.
pub(crate) fn oom_score_adj(spec: &PodSpec, container: &Container, node_memory_bytes: u64) -> i64 {
    if spec.priority_class_name.as_deref() == Some("system-node-critical") {
        return -997;
    }
    match qos_class(spec) {
        "Guaranteed" => -997,
        "BestEffort" => 1000,
        // In a `Burstable` pod, a container that requests more of the node's memory gets a lower
        // `oom_score_adj`. The kernel is then less likely to kill it when memory runs out.
        _ => {
            let request_bytes = memory_request_for_oom_score(spec, container);
            let node_bytes = i64::try_from(node_memory_bytes).unwrap_or(i64::MAX).max(1);
            let request_per_mille = 1000i128 * i128::from(request_bytes) / i128::from(node_bytes);
            (1000 - request_per_mille as i64).clamp(3, 999)
        }
    }
}

/// Returns the memory request in bytes that determines a container's out-of-memory score. It is the
/// container's own request, plus an equal share of the unclaimed part of the pod-level request.
fn memory_request_for_oom_score(spec: &PodSpec, container: &Container) -> i64 {
    let request_of = |container: &Container| {
        memory_bytes_in(requests_in(container.resources.as_ref())).unwrap_or(0)
    };
    let init_containers = spec.init_containers.as_deref().unwrap_or_default();
    let sidecars = || init_containers.iter().filter(|init| is_sidecar(init));

    // For the out-of-memory score, treat a sidecar as if it requested at least as much memory as
    // the smallest main container. The kernel then does not kill the sidecar before that container.
    let container_is_sidecar = sidecars().any(|sidecar| sidecar.name == container.name);
    let minimum_request = if container_is_sidecar {
        spec.containers.iter().map(request_of).min().unwrap_or(0)
    } else {
        0
    };
    let container_request = request_of(container).max(minimum_request);

    // Subtract the containers' own memory requests from the pod-level request, and divide the rest
    // equally among all containers.
    let pod_request = memory_bytes_in(requests_in(spec.resources.as_ref())).unwrap_or(0);
    let claimed_requests = sidecars().chain(&spec.containers).map(request_of);
    let unclaimed = claimed_requests.fold(pod_request, i64::saturating_sub);
    let container_count = init_containers.len() + spec.containers.len();
    let container_count = i64::try_from(container_count).unwrap_or(i64::MAX);
    let share = unclaimed.max(0) / container_count.max(1);

    container_request.saturating_add(share)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_api::pod::memory_limit;

    use super::*;
    use crate::pod::testing::from_json;

    #[test]
    fn requests_and_limits_become_weights_and_quotas() {
        let limits_for = |value| limits(&PodSpec::default(), Some(&from_json(value)));
        let cases = [
            (json!({}), Limits { cpu_shares: Some(2), ..Limits::default() }),
            (
                json!({"requests": {"cpu": "250m"}, "limits": {"cpu": "500m", "memory": "64Mi"}}),
                Limits {
                    cpu_shares: Some(256),
                    cpu_quota_us: Some(50_000),
                    memory_bytes: Some(64 << 20),
                    ..Limits::default()
                },
            ),
            (
                json!({"limits": {"cpu": "1m", "memory": "1Mi"}}),
                Limits {
                    cpu_shares: Some(2),
                    cpu_quota_us: Some(1_000),
                    memory_bytes: Some(6 << 20),
                    ..Limits::default()
                },
            ),
        ];
        for (resources, expected) in cases {
            assert_eq!(limits_for(resources.clone()), expected, "{resources}");
        }
    }

    #[test]
    fn only_pod_level_limits_need_a_cgroup() {
        let pod = |spec| -> Pod { from_json(json!({"spec": spec})) };
        let containers = json!([{"name": "a", "resources": {"requests": {"cpu": "1"},
            "limits": {"cpu": "1", "memory": "1Gi"}}}]);
        let pod_limits = |pod: &Pod, pids| pod_limits(pod, pids, &BTreeMap::new());
        assert_eq!(pod_limits(&pod(json!({"containers": containers})), None), None);
        let with_pod_request =
            json!({"containers": containers, "resources": {"requests": {"cpu": "2"}}});
        assert_eq!(pod_limits(&pod(with_pod_request), None), None, "a request is no limit");
        let actual = pod_limits(&pod(json!({"containers": containers})), Some(7));
        let expected = Limits { cpu_shares: Some(1024), pids: Some(7), ..Limits::default() };
        assert_eq!(actual, Some(expected), "its weight is that of its containers");
        let actual = pod_limits(&pod(json!({"containers": [{"name": "a"}]})), Some(7));
        assert_eq!(actual.and_then(|limits| limits.cpu_shares), Some(2));
    }

    #[test]
    fn pods_may_use_only_requested_huge_pages() {
        let quantity = |amount: &str| Quantity(amount.into());
        let node = BTreeMap::from([
            ("memory".into(), quantity("1Gi")),
            ("hugepages-2Mi".into(), quantity("64Mi")),
            ("hugepages-1Gi".into(), quantity("0")),
        ]);
        let requesting = |amount: &str| json!({"requests": {"hugepages-2Mi": amount}});
        let pod = |spec| -> Pod { from_json(json!({"spec": spec})) };
        let containers = json!([{"name": "a", "resources": requesting("4Mi")}, {"name": "b", "resources": requesting("2Mi")}]);
        let pages = |spec, node| pod_limits(&pod(spec), None, node).map(|limits| limits.huge_pages);
        let two_mib_pages = |bytes: i64| Some(BTreeMap::from([(2 << 20, bytes)]));
        assert_eq!(pages(json!({"containers": containers}), &node), two_mib_pages(6 << 20));
        assert_eq!(pages(json!({"containers": [{"name": "a"}]}), &node), two_mib_pages(0));
        assert_eq!(pages(json!({"containers": [{"name": "a"}]}), &BTreeMap::new()), None);
    }

    #[test]
    fn pod_level_resources_take_precedence() {
        let pod: Pod = from_json(json!({"spec": {
            "overhead": {"cpu": "10m"},
            "resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "3", "memory": "64Mi"}},
            "containers": [
                {"name": "a", "resources": {"requests": {"cpu": "500m", "memory": "8Mi"},
                                            "limits": {"memory": "16Mi"}}},
                {"name": "b"},
                {"name": "c"},
            ],
        }}));
        let expected_requests =
            BTreeMap::from([("cpu".into(), 2010), ("memory".into(), 1000 * (8 << 20))]);
        assert_eq!(requests(&pod, None), expected_requests);
        assert_eq!(memory_limit(&pod), Some(64 << 20));
        let spec = pod.spec.clone().unwrap();
        let container_limits =
            |index: usize| limits(&spec, spec.containers[index].resources.as_ref());
        let expected_limits = |milli: i64, memory_bytes| Limits {
            cpu_shares: Some(milli * 1024 / 1000),
            cpu_quota_us: Some(300_000),
            memory_bytes: Some(memory_bytes),
            ..Limits::default()
        };
        assert_eq!(container_limits(0), expected_limits(500, 16 << 20), "what it has of its own");
        assert_eq!(container_limits(1), expected_limits(750, 64 << 20), "half of what is left");
        assert_eq!(container_limits(1), container_limits(2));
        let together = Limits {
            cpu_shares: Some(2058),
            cpu_quota_us: Some(301_000),
            ..expected_limits(0, 64 << 20)
        };
        let pod_limits = |pids| pod_limits(&pod, pids, &BTreeMap::new());
        assert_eq!(pod_limits(None), Some(together.clone()));
        assert_eq!(pod_limits(Some(9)), Some(Limits { pids: Some(9), ..together }));
    }

    #[test]
    fn out_of_memory_scores_follow_requests() {
        let cases = [
            (json!({}), 900),
            (json!({"resources": {"requests": {"memory": "500"}}}), 700),
            (
                json!({"priorityClassName": "system-cluster-critical", "priority": 2_000_000_000}),
                900,
            ),
            (json!({"priorityClassName": "system-node-critical"}), -997),
        ];
        for (mut spec, expected) in cases {
            let sidecar = json!({"name": "s", "restartPolicy": "Always"});
            let main = json!({"name": "a", "resources": {"requests": {"memory": "100"}}});
            spec["initContainers"] = json!([sidecar]);
            spec["containers"] = json!([main]);
            let score =
                |container| oom_score_adj(&from_json(spec.clone()), &from_json(container), 1000);
            assert_eq!([sidecar, main].map(score), [expected; 2], "{spec}");
        }
    }
}
