//! Converts requests and limits to cgroup settings and out-of-memory scores. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
pub use skiff_api::pod::qos_class;
use skiff_api::pod::{is_sidecar, parse_quantity, requests, spec};
use skiff_api::quantity::Quantity as Amount;

use crate::runtime::Limits;

/// Minimum memory limit that Docker accepts.
const MIN_MEMORY_BYTES: i64 = 6 << 20;
/// The kernel's minimum CPU quota.
const MIN_CPU_QUOTA_US: i64 = 1_000;
/// Minimum CPU weight, for a container without a request.
const MIN_CPU_SHARES: i64 = 2;
/// Maximum CPU weight, from cgroup v1.
const MAX_CPU_SHARES: i64 = 262_144;

/// CPU in thousandths from `limits` or `requests`.
fn cpu_milli(amounts: Option<&BTreeMap<String, Quantity>>) -> Option<i64> {
    amounts?.get("cpu").and_then(parse_quantity).map(Amount::millis)
}

fn memory_bytes(amounts: Option<&BTreeMap<String, Quantity>>) -> Option<i64> {
    amounts?.get("memory").and_then(parse_quantity).map(Amount::bytes)
}

/// Limits of a container with these resources.
///
/// A container without its own limit gets the pod's. A container without a CPU request
/// gets an equal share of the pod's request that is left by the others. For limits of
/// the pod as a whole see [`pod_limits`].
pub fn limits(spec: &PodSpec, own: Option<&ResourceRequirements>) -> Limits {
    let whole = spec.resources.as_ref();
    let cpu_limit =
        cpu_milli(limited(own)).filter(|milli| *milli > 0).or_else(|| cpu_milli(limited(whole)));
    let memory_limit = memory_limit_of(spec, own);
    // Without a request, the limit counts as the request.
    let weight_milli = cpu_milli(requested(own))
        .or_else(|| cpu_milli(limited(own)))
        .or_else(|| unasked_cpu(spec))
        .unwrap_or_default();
    limits_of(weight_milli, cpu_limit, memory_limit)
}

/// The memory limit of a container with these resources, in bytes.
pub fn memory_limit_of(spec: &PodSpec, own: Option<&ResourceRequirements>) -> Option<i64> {
    let whole = spec.resources.as_ref();
    [own, whole].into_iter().filter_map(|one| memory_bytes(limited(one))).find(|bytes| *bytes > 0)
}

/// Limits for all containers of a pod together; `None` if the pod needs none. `pids` is
/// the node's limit of processes per pod. `node` are the node's resources: if it has
/// huge pages, a pod may use only those that it requests.
///
/// The limits include a CPU weight, because the weights of containers in a pod cgroup
/// apply only within it.
pub fn pod_limits(
    pod: &Pod,
    pids: Option<i64>,
    node: &BTreeMap<String, Quantity>,
) -> Option<Limits> {
    let whole = limited(spec(pod).resources.as_ref());
    let [cpu, memory] = [cpu_milli, memory_bytes].map(|amount| {
        let limit = amount(whole).filter(|limit| *limit > 0)?;
        Some(limit.saturating_add(amount(spec(pod).overhead.as_ref()).unwrap_or(0)))
    });
    let Limits { cpu_quota_us, memory_bytes, .. } = limits_of(0, cpu, memory);
    let asked = requests(pod, None);
    let asked = |name: &str| asked.get(name).copied().unwrap_or_default();
    let there =
        node.iter().filter(|(_, amount)| parse_quantity(amount).is_some_and(|one| one.bytes() > 0));
    let huge_pages: BTreeMap<_, _> = there
        .filter_map(|(name, _)| {
            let page =
                parse_quantity(&Quantity(name.strip_prefix("hugepages-")?.to_owned()))?.bytes();
            Some((page, asked(name) / 1000))
        })
        .collect();
    if (cpu_quota_us, memory_bytes, pids) == (None, None, None) && huge_pages.is_empty() {
        return None;
    }
    let weight = limits_of(asked("cpu"), None, None);
    Some(Limits { cpu_quota_us, memory_bytes, pids, huge_pages, ..weight })
}

fn limits_of(weight_milli: i64, cpu_milli: Option<i64>, memory_bytes: Option<i64>) -> Limits {
    Limits {
        cpu_shares: Some(
            (weight_milli.saturating_mul(1024) / 1000).clamp(MIN_CPU_SHARES, MAX_CPU_SHARES),
        ),
        // The period is 100 ms, so a thousandth of a CPU is 100 µs of it.
        cpu_quota_us: cpu_milli
            .filter(|milli| *milli > 0)
            .map(|milli| milli.saturating_mul(100).max(MIN_CPU_QUOTA_US)),
        memory_bytes: memory_bytes
            .filter(|bytes| *bytes > 0)
            .map(|bytes| bytes.max(MIN_MEMORY_BYTES)),
        ..Limits::default()
    }
}

/// Share of the pod's CPU request, in thousandths, of a container without its own.
fn unasked_cpu(spec: &PodSpec) -> Option<i64> {
    let whole = cpu_milli(requested(spec.resources.as_ref()))?;
    let asked: Vec<_> =
        spec.containers.iter().map(|one| cpu_milli(requested(one.resources.as_ref()))).collect();
    let silent = i64::try_from(asked.iter().filter(|asked| asked.is_none()).count()).ok()?;
    let left = asked.iter().flatten().fold(whole, |left, asked| left.saturating_sub(*asked));
    Some(left.max(0) / silent.max(1))
}

fn limited(resources: Option<&ResourceRequirements>) -> Option<&BTreeMap<String, Quantity>> {
    resources?.limits.as_ref()
}

fn requested(resources: Option<&ResourceRequirements>) -> Option<&BTreeMap<String, Quantity>> {
    resources?.requests.as_ref()
}

/// Out-of-memory score: Guaranteed pods are killed last, BestEffort pods first.
pub fn oom_score_adj(spec: &PodSpec, container: &Container, node_memory_bytes: u64) -> i64 {
    if spec.priority_class_name.as_deref() == Some("system-node-critical") {
        return -997;
    }
    match qos_class(spec) {
        "Guaranteed" => -997,
        "BestEffort" => 1000,
        _ => {
            let asked = protected_memory(spec, container);
            let node = i64::try_from(node_memory_bytes).unwrap_or(i64::MAX).max(1);
            (1000 - (1000i128 * i128::from(asked) / i128::from(node)) as i64).clamp(3, 999)
        }
    }
}

/// The request behind a container's out-of-memory score: its own, and an equal share of
/// what the containers leave of the pod's. A sidecar outlasts the smallest main container.
fn protected_memory(spec: &PodSpec, container: &Container) -> i64 {
    let asked = |one: &Container| memory_bytes(requested(one.resources.as_ref())).unwrap_or(0);
    let inits = spec.init_containers.as_deref().unwrap_or_default();
    let sidecars = || inits.iter().filter(|one| is_sidecar(one));
    let least = spec.containers.iter().map(asked).min();
    let least = least.filter(|_| sidecars().any(|one| one.name == container.name)).unwrap_or(0);
    let whole = memory_bytes(requested(spec.resources.as_ref())).unwrap_or(0);
    let left = sidecars().chain(&spec.containers).map(asked).fold(whole, i64::saturating_sub);
    let count = i64::try_from(inits.len() + spec.containers.len()).unwrap_or(i64::MAX);
    asked(container).max(least).saturating_add(left.max(0) / count.max(1))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_api::pod::memory_limit;

    use super::*;
    use crate::pod::testing::typed;

    #[test]
    fn requests_and_limits_become_weights_and_quotas() {
        let of = |value| limits(&PodSpec::default(), Some(&typed(value)));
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
            assert_eq!(of(resources.clone()), expected, "{resources}");
        }
    }

    #[test]
    fn only_pod_level_limits_need_a_cgroup() {
        let pod = |spec| -> Pod { typed(json!({"spec": spec})) };
        let own = json!([{"name": "a", "resources": {"requests": {"cpu": "1"},
            "limits": {"cpu": "1", "memory": "1Gi"}}}]);
        let pod_limits = |pod: &Pod, pids| pod_limits(pod, pids, &BTreeMap::new());
        assert_eq!(pod_limits(&pod(json!({"containers": own})), None), None);
        let asks = json!({"containers": own, "resources": {"requests": {"cpu": "2"}}});
        assert_eq!(pod_limits(&pod(asks), None), None, "a request is no limit");
        let found = pod_limits(&pod(json!({"containers": own})), Some(7));
        let expected = Limits { cpu_shares: Some(1024), pids: Some(7), ..Limits::default() };
        assert_eq!(found, Some(expected), "its weight is that of its containers");
        let found = pod_limits(&pod(json!({"containers": [{"name": "a"}]})), Some(7));
        assert_eq!(found.and_then(|found| found.cpu_shares), Some(2));
    }

    #[test]
    fn pods_may_use_only_requested_huge_pages() {
        let quantity = |amount: &str| Quantity(amount.into());
        let node = BTreeMap::from([
            ("memory".into(), quantity("1Gi")),
            ("hugepages-2Mi".into(), quantity("64Mi")),
            ("hugepages-1Gi".into(), quantity("0")),
        ]);
        let asks = |amount: &str| json!({"requests": {"hugepages-2Mi": amount}});
        let pod = |spec| -> Pod { typed(json!({"spec": spec})) };
        let own = json!([{"name": "a", "resources": asks("4Mi")}, {"name": "b", "resources": asks("2Mi")}]);
        let pages = |spec, node| pod_limits(&pod(spec), None, node).map(|limits| limits.huge_pages);
        let two = |bytes: i64| Some(BTreeMap::from([(2 << 20, bytes)]));
        assert_eq!(pages(json!({"containers": own}), &node), two(6 << 20));
        assert_eq!(pages(json!({"containers": [{"name": "a"}]}), &node), two(0));
        assert_eq!(pages(json!({"containers": [{"name": "a"}]}), &BTreeMap::new()), None);
    }

    #[test]
    fn pod_level_resources_take_precedence() {
        let pod: Pod = typed(json!({"spec": {
            "overhead": {"cpu": "10m"},
            "resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "3", "memory": "64Mi"}},
            "containers": [
                {"name": "a", "resources": {"requests": {"cpu": "500m", "memory": "8Mi"},
                                            "limits": {"memory": "16Mi"}}},
                {"name": "b"},
                {"name": "c"},
            ],
        }}));
        let asked = BTreeMap::from([("cpu".into(), 2010), ("memory".into(), 1000 * (8 << 20))]);
        assert_eq!(requests(&pod, None), asked);
        assert_eq!(memory_limit(&pod), Some(64 << 20));
        let spec = pod.spec.clone().unwrap();
        let of = |index: usize| limits(&spec, spec.containers[index].resources.as_ref());
        let all = |milli: i64, memory_bytes| Limits {
            cpu_shares: Some(milli * 1024 / 1000),
            cpu_quota_us: Some(300_000),
            memory_bytes: Some(memory_bytes),
            ..Limits::default()
        };
        assert_eq!(of(0), all(500, 16 << 20), "what it has of its own");
        assert_eq!(of(1), all(750, 64 << 20), "half of what is left");
        assert_eq!(of(1), of(2));
        let together =
            Limits { cpu_shares: Some(2058), cpu_quota_us: Some(301_000), ..all(0, 64 << 20) };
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
            (spec["initContainers"], spec["containers"]) = (json!([sidecar]), json!([main]));
            let score = |one| oom_score_adj(&typed(spec.clone()), &typed(one), 1000);
            assert_eq!([sidecar, main].map(score), [expected; 2], "{spec}");
        }
    }
}
