//! Selects the pod to evict when the node is short of a resource, and builds the eviction message.
//! This module does no I/O.
//!
//! The order is the same as in the kubelet:
//!
//! 1. Pods that use more than they request come first.
//! 2. Then pods with a lower priority come first.
//! 3. Then pods whose usage exceeds their request by more come first.
//!
//! For inodes, every pod's request counts as zero. For process IDs, the first rule does not apply.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::{all_containers, is_critical, is_terminal, parse_quantity, requests, spec};
use skiff_api::quantity::Quantity;

use crate::node::{Kind, Shortage};

/// A pod's use of one resource.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct PodUse {
    /// The amount of the measured resource, such as memory or disk space, that each container uses.
    /// The key is the container's name.
    pub containers: BTreeMap<String, u64>,
    /// The usage of each volume, by volume name.
    pub volumes: BTreeMap<String, u64>,
    /// The usage of the files that belong to the pod as a whole, such as its `/etc/hosts`.
    pub files: u64,
}

impl PodUse {
    /// Returns the pod's total usage, over all containers, volumes and files.
    pub(crate) fn total(&self) -> u64 {
        self.containers.values().chain(self.volumes.values()).chain([&self.files]).sum()
    }
}

/// Selects the pod to evict when the resource `kind` is short. `uses` contains each pod's usage by
/// UID, and a pod without an entry counts as using nothing.
pub(crate) fn victim<'a, P: AsRef<Pod>>(
    kind: Kind,
    pods: &'a [P],
    uses: &BTreeMap<String, PodUse>,
) -> Option<&'a Pod> {
    // Terminating pods are candidates too. Otherwise, other pods would be evicted for the resources
    // that a terminating pod uses during its grace period.
    let candidates =
        pods.iter().map(AsRef::as_ref).filter(|pod| !is_critical(pod) && !is_terminal(pod));
    candidates.min_by_key(|pod| {
        let meta = &pod.metadata;
        let used = meta.uid.as_ref().and_then(|uid| uses.get(uid)).map_or(0, PodUse::total);
        let used = i64::try_from(used).unwrap_or(i64::MAX);
        let request = requested_amount(kind, pod);
        let is_within_request = kind != Kind::Pids && used <= request.unwrap_or(0);
        let excess = used - request.unwrap_or(0);
        // Ties are broken by name, so that the result is stable.
        (
            is_within_request,
            spec(pod).priority.unwrap_or(0),
            Reverse(excess),
            &meta.namespace,
            &meta.name,
        )
    })
}

/// Returns the amount of the resource `kind` that the pod requests, or `None` if pods cannot
/// request this resource.
fn requested_amount(kind: Kind, pod: &Pod) -> Option<i64> {
    match kind {
        Kind::Memory | Kind::Disk => {
            let all = requests(pod, pod.status.as_ref());
            Some(all.get(kind.resource()).map_or(0, |millis| millis / 1000))
        }
        Kind::Inodes | Kind::Pids => None,
    }
}

/// Returns the eviction message for the pod's status and Event, in the kubelet's wording.
pub(crate) fn message(shortage: &Shortage, pod: &Pod, used: &PodUse) -> String {
    let Shortage { signal, least, left, .. } = *shortage;
    let kind = Kind::of(signal);
    let resource = kind.resource();
    let amount = |amount: u64| match kind {
        Kind::Memory | Kind::Disk => format_bytes(amount),
        Kind::Inodes | Kind::Pids => amount.to_string(),
    };
    let mut text = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. ",
        amount(least),
        amount(left)
    );
    if requested_amount(kind, pod).is_none() {
        return text;
    }
    for container in all_containers(pod) {
        let container_requests =
            container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let request =
            container_requests.and_then(|requests| requests.get(resource)).and_then(parse_quantity);
        let used = used.containers.get(&container.name).copied().unwrap_or(0);
        if i64::try_from(used).unwrap_or(i64::MAX) > request.map_or(0, Quantity::bytes) {
            let asked = request.map_or_else(|| "0".to_owned(), |asked| asked.to_string());
            let _ = write!(
                text,
                "Container {} was using {}, request is {asked}, has larger consumption of \
                 {resource}. ",
                container.name,
                format_bytes(used)
            );
        }
    }
    text
}

/// Formats a number of bytes as a Kubernetes quantity, such as `100Mi`.
pub(super) fn format_bytes(amount: u64) -> String {
    Quantity::from_bytes(i64::try_from(amount).unwrap_or(i64::MAX)).to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skiff_api::pod::{SYSTEM_CRITICAL, is_evictable};

    use super::*;
    use crate::config::thresholds::Signal;
    use crate::pod::testing::named_pod;

    fn pod(name: &str, priority: i32, memory: &str) -> Pod {
        named_pod(
            name,
            json!({"priority": priority, "containers":
            [{"name": "c", "resources": {"requests": {"memory": memory}}}]}),
        )
    }

    fn usage_by_pod(all: &[(&str, u64)]) -> BTreeMap<String, PodUse> {
        let pod_use =
            |used| PodUse { containers: [("c".into(), used)].into(), ..PodUse::default() };
        all.iter().map(|(name, used)| ((*name).to_owned(), pod_use(*used))).collect()
    }

    #[test]
    fn pods_are_evicted_in_the_kubelets_order() {
        const MI: u64 = 1 << 20;
        let cases = [
            (
                "beyond its request before all others",
                Kind::Memory,
                vec![pod("within", -10, "100Mi"), pod("beyond", 100, "10Mi")],
                usage_by_pod(&[("within", 90 * MI), ("beyond", 11 * MI)]),
                Some("beyond"),
            ),
            (
                "then the less important",
                Kind::Memory,
                vec![pod("high", 100, "10Mi"), pod("low", 1, "10Mi")],
                usage_by_pod(&[("high", 900 * MI), ("low", 11 * MI)]),
                Some("low"),
            ),
            (
                "then the one that is furthest beyond",
                Kind::Memory,
                vec![pod("large", 0, "800Mi"), pod("small", 0, "10Mi")],
                usage_by_pod(&[("large", 850 * MI), ("small", 100 * MI)]),
                Some("small"),
            ),
            (
                "or nearest to its request",
                Kind::Memory,
                vec![pod("far", 0, "800Mi"), pod("near", 0, "100Mi")],
                usage_by_pod(&[("far", 100 * MI), ("near", 90 * MI)]),
                Some("near"),
            ),
            (
                "who has not been measured uses nothing",
                Kind::Memory,
                vec![pod("unknown", 0, "0"), pod("known", 0, "0")],
                usage_by_pod(&[("known", 1)]),
                Some("known"),
            ),
            (
                "processes cannot be asked for",
                Kind::Pids,
                vec![pod("many", 0, "0"), pod("few", 0, "0"), pod("high", 5, "0")],
                usage_by_pod(&[("many", 900), ("few", 2), ("high", 9000)]),
                Some("many"),
            ),
            (
                "critical pods stay",
                Kind::Memory,
                vec![pod("critical", SYSTEM_CRITICAL, "0")],
                usage_by_pod(&[("critical", MI)]),
                None,
            ),
            (
                "who has no files frees none",
                Kind::Inodes,
                vec![pod("none", 0, "0"), pod("some", 5, "0")],
                usage_by_pod(&[("some", 9)]),
                Some("some"),
            ),
            ("nobody is there", Kind::Disk, vec![], BTreeMap::new(), None),
        ];
        for (name, kind, pods, uses, expected) in cases {
            let pods: Vec<_> = pods.into_iter().map(std::sync::Arc::new).collect();
            let found = victim(kind, &pods, &uses).and_then(|pod| pod.metadata.name.as_deref());
            assert_eq!(found, expected, "{name}");
        }
    }

    #[test]
    fn ended_static_and_deleted_pods_are_not_evictable() {
        let plain = || pod("p", 0, "0");
        assert!(is_evictable(&plain()));
        let phase = |phase: &str| {
            let mut pod = plain();
            pod.status.get_or_insert_default().phase = Some(phase.into());
            pod
        };
        assert!(is_evictable(&phase("Running")));
        assert!(!is_evictable(&phase("Failed")) && !is_evictable(&phase("Succeeded")));
        let mut going = plain();
        going.metadata.deletion_timestamp =
            Some(crate::time::to_api_time(jiff::Timestamp::UNIX_EPOCH));
        assert!(!is_evictable(&going));
        let mut of_file = plain();
        let source = ("kubernetes.io/config.source".to_owned(), "file".to_owned());
        of_file.metadata.annotations = Some([source].into());
        assert!(!is_evictable(&of_file));
    }

    #[test]
    fn the_message_names_containers_above_their_requests() {
        let pod = named_pod(
            "p",
            json!({"containers": [
                {"name": "a", "resources": {"requests": {"memory": "1Gi"}}},
                {"name": "b", "resources": {"requests": {"memory": "10Mi"}}},
                {"name": "c"},
            ]}),
        );
        let short = |signal, least, left| Shortage { signal, least, left, is_hard: true };
        let memory = short(Signal::Memory, 100 << 20, 43 << 20);
        let used = [("a".into(), 500 << 20), ("b".into(), 20 << 20), ("c".into(), 4096)];
        let used = PodUse { containers: used.into(), ..PodUse::default() };
        assert_eq!(
            message(&memory, &pod, &used),
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 43Mi. \
             Container b was using 20Mi, request is 10Mi, has larger consumption of memory. \
             Container c was using 4Ki, request is 0, has larger consumption of memory. "
        );
        let pids = short(Signal::Pids, 1638, 40);
        assert_eq!(
            message(&pids, &pod, &used),
            "The node was low on resource: pids. Threshold quantity: 1638, available: 40. "
        );
    }
}
