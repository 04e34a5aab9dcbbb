//! Selects the pods to evict so that a critical pod fits on this node. The functions here have no
//! side effects.
//!
//! A critical pod must always be able to run on its node. Static pods are critical, and so are the
//! pods of the priority classes `system-cluster-critical` and `system-node-critical`. See
//! "Guaranteed scheduling for critical add-on pods" in Kubernetes' documentation. Some critical
//! pods bypass the scheduler, so the node itself makes room by evicting the least important pods.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{is_critical, is_static, is_terminal, spec};

use super::super::resources::qos_class;
use super::fit::{Place, misfit, would_fit_with_more_resources};

/// Returns the pods to evict so that `pod` fits on the node. Returns `None` if `pod` is not
/// critical, or if evictions would not make it fit.
///
/// As few `Guaranteed` pods as possible are chosen, and then as few `Burstable` pods as possible.
/// Within a QoS class, the pods with the lowest priority are chosen first.
pub(crate) fn victims(pod: &Pod, place: &Place<'_>) -> Option<Vec<Arc<Pod>>> {
    if !is_critical(pod) {
        return None;
    }
    let is_candidate = |other: &Arc<Pod>| !is_terminal(other) && may_be_evicted_for(other, pod);
    let (mut candidates, mut kept_pods): (Vec<_>, Vec<_>) =
        place.others.iter().cloned().partition(is_candidate);
    let fits_beside = |others: &[Arc<Pod>]| misfit(pod, &Place { others, ..*place }).is_none();

    // Give up if the pod does not fit even after all candidates are evicted. Also give up if the
    // pod has a conflict that is not about resources, because preemption only frees resources.
    if !fits_beside(&kept_pods) || !would_fit_with_more_resources(pod, place) {
        return None;
    }

    // Start with all evictable pods left out. Put them back into `kept_pods` one by one, the most
    // important first. If the critical pod no longer fits after a pod is put back, that pod must be
    // evicted.
    candidates.sort_by_key(|other| importance_key(other));
    let mut victims = Vec::new();
    while let Some(candidate) = candidates.pop() {
        kept_pods.push(candidate);
        if !fits_beside(&kept_pods) {
            victims.extend(kept_pods.pop());
        }
    }
    Some(victims)
}

/// Whether `other` may be evicted to make room for the critical pod `pod`. A pod that is not
/// critical may always be evicted. A critical pod may be evicted only if it has a lower priority
/// and is not a static pod.
fn may_be_evicted_for(other: &Pod, pod: &Pod) -> bool {
    let priority = |pod: &Pod| spec(pod).priority.unwrap_or_default();
    !is_critical(other) || (!is_static(other) && priority(other) < priority(pod))
}

/// Returns a sort key that is larger for more important pods. The QoS class counts first, and then
/// the priority. The namespace and name break ties, so that the order is always the same.
fn importance_key(pod: &Pod) -> (u8, i32, Option<String>, Option<String>) {
    let qos_rank = match qos_class(spec(pod)) {
        "Guaranteed" => 2,
        "Burstable" => 1,
        _ => 0,
    };
    let meta = &pod.metadata;
    (qos_rank, spec(pod).priority.unwrap_or_default(), meta.namespace.clone(), meta.name.clone())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
    use serde_json::{Value, json};

    use super::super::super::testing::pod;
    use super::*;
    use crate::node::NodeFacts;

    const CRITICAL: i32 = 2_000_000_000;

    /// Builds a pod that requests `cpu` thousandths of a CPU. The fields of `more` are added to its
    /// spec.
    fn pod_requesting(name: &str, cpu: u32, more: Value) -> Pod {
        let cpu = json!({"cpu": format!("{cpu}m")});
        let resources = if cpu["cpu"] == "0m" { json!({}) } else { json!({"requests": cpu}) };
        let mut spec = json!({"containers": [{"name": "a", "resources": resources}]});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let mut pod = pod(spec);
        pod.metadata.name = Some(name.to_owned());
        pod
    }

    /// A test case: its name, the new pod, the existing pods, and the names of the pods that must
    /// be evicted.
    type PreemptionCase = (&'static str, Pod, Vec<Pod>, Option<&'static [&'static str]>);

    fn guaranteed_pod(name: &str, cpu: &str) -> Pod {
        let amounts = json!({"cpu": cpu, "memory": "1Mi"});
        let resources = json!({"requests": amounts, "limits": amounts});
        pod_requesting(name, 0, json!({"containers": [{"name": "a", "resources": resources}]}))
    }

    #[test]
    fn only_critical_pods_preempt_and_as_few_as_possible() {
        let plain = |name: &str, cpu| pod_requesting(name, cpu, json!({}));
        let with_priority = |name: &str, cpu, priority: i32| {
            pod_requesting(name, cpu, json!({"priority": priority}))
        };
        let port = json!({"containers": [{"name": "a", "ports": [{"containerPort": 80, "hostPort": 80}],
            "resources": {"requests": {"cpu": "1"}}}]});
        let with_port = |name: &str, priority: i32| {
            let mut more = port.clone();
            more["priority"] = json!(priority);
            pod_requesting(name, 0, more)
        };
        let critical = |cpu| with_priority("critical", cpu, CRITICAL);
        let mut from_file = with_priority("from-file", 1500, CRITICAL);
        from_file.metadata.annotations =
            Some([("kubernetes.io/config.source".to_owned(), "file".to_owned())].into());
        let mut ended = plain("ended", 2000);
        ended.status = Some(serde_json::from_value(json!({"phase": "Succeeded"})).unwrap());
        let cases: [PreemptionCase; 12] = [
            (
                "it is not critical",
                with_priority("p", 1000, CRITICAL - 1),
                vec![plain("a", 2000)],
                None,
            ),
            (
                "one suffices",
                critical(1000),
                vec![plain("a", 1000), plain("b", 1000)],
                Some(&["a"]),
            ),
            (
                "the less important one",
                critical(1000),
                vec![with_priority("a", 1000, 5), with_priority("b", 1000, 1)],
                Some(&["b"]),
            ),
            (
                "who was promised less, though it is more important",
                critical(1000),
                vec![guaranteed_pod("a", "1"), with_priority("b", 1000, 9)],
                Some(&["b"]),
            ),
            (
                "both, where one leaves too little",
                critical(1500),
                vec![guaranteed_pod("a", "1"), plain("b", 1000)],
                Some(&["a", "b"]),
            ),
            (
                "who takes nothing stays",
                critical(2000),
                vec![plain("none", 0), plain("a", 2000)],
                Some(&["a"]),
            ),
            (
                "a less critical one",
                with_priority("p", 1000, CRITICAL + 1),
                vec![with_priority("a", 2000, CRITICAL)],
                Some(&["a"]),
            ),
            ("one as critical", critical(1000), vec![with_priority("a", 2000, CRITICAL)], None),
            ("one from a file", with_priority("p", 1000, CRITICAL + 1), vec![from_file], None),
            ("more than there is", critical(5000), vec![plain("a", 1000)], None),
            (
                "a port is not room",
                with_port("p", CRITICAL),
                vec![with_port("a", 0), plain("b", 1000)],
                None,
            ),
            (
                "who has ended takes nothing",
                critical(2000),
                vec![ended, plain("a", 1)],
                Some(&["a"]),
            ),
        ];
        let amounts = [("cpu", "2"), ("memory", "1Gi"), ("pods", "9")];
        let allocatable =
            amounts.map(|(name, amount)| (name.into(), Quantity(amount.into()))).into();
        for (name, pod, others, expected) in cases {
            let others: Vec<_> = others.into_iter().map(Arc::new).collect();
            let node = NodeFacts::default();
            let place =
                Place { name: "n1", node: &node, allocatable: &allocatable, others: &others };
            let evicted = victims(&pod, &place);
            let evicted_names: Option<Vec<_>> = evicted.as_ref().map(|pods| {
                pods.iter().map(|victim| victim.metadata.name.as_deref().unwrap()).collect()
            });
            assert_eq!(evicted_names.as_deref(), expected, "{name}");
        }
    }
}
