//! Chooses which pods to delete when a ReplicaSet has too many pods.
//!
//! The deletion should disturb the application as little as possible, so the least useful pods are
//! deleted first. The rules are the same as in Kubernetes, and the first rule that distinguishes
//! two pods decides. A pod is deleted before another pod if:
//!
//! 1. it has no node, and the other pod has a node;
//! 2. it is pending, and the other pod is running;
//! 3. it is not ready, and the other pod is ready;
//! 4. it has a lower `controller.kubernetes.io/pod-deletion-cost`;
//! 5. its node has more pods of the same Deployment;
//! 6. it has been ready for a shorter time;
//! 7. its containers have restarted more often;
//! 8. it is younger.
//!
//! Times are compared only by their order of magnitude. Among pods of about the same age, the
//! random UID decides, so that the deletions are spread over these pods.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::framework::meta;
use crate::framework::pods;

/// Users influence the order of deletion with this annotation. Pods with a lower value are deleted
/// first.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Chooses the `count` least useful pods among `pods`. `related` contains the pods of all
/// ReplicaSets of the same Deployment. Nodes with many active related pods lose pods first.
pub(crate) fn choose_pods_to_delete(
    pods: Vec<Arc<Pod>>,
    related: &[Arc<Pod>],
    count: usize,
    now: Timestamp,
) -> Vec<Arc<Pod>> {
    if count >= pods.len() {
        return pods;
    }

    // For each node, count the active pods that belong to the same Deployment.
    let mut related_by_node: HashMap<&str, usize> = HashMap::new();
    for pod in related.iter().filter(|pod| pods::is_active(pod)) {
        *related_by_node.entry(pods::node_name(pod)).or_default() += 1;
    }

    // Compute the rank of each pod once, before the pods are sorted.
    let mut ranked: Vec<(DeletionRank, Arc<Pod>)> = Vec::with_capacity(pods.len());
    for pod in pods {
        let related_on_node = related_by_node.get(pods::node_name(&pod)).copied().unwrap_or(0);
        let rank = DeletionRank::for_pod(&pod, related_on_node, now);
        ranked.push((rank, pod));
    }

    // Sort the pods so that the least useful pods come first, and take the first `count` of them.
    ranked.sort_by(|(left, _), (right, _)| left.cmp(right));
    ranked.into_iter().take(count).map(|(_, pod)| pod).collect()
}

/// The sort key for the deletion of pods. The pod with the lowest rank is deleted first.
///
/// The derived `Ord` compares the fields from top to bottom, and `false` is lower than `true`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DeletionRank {
    /// True if the scheduler has assigned the pod to a node.
    has_node: bool,
    /// The pod's phase as a number: 0 for `Pending`, 1 for `Unknown` and 2 for any other phase.
    phase: u8,
    is_ready: bool,
    /// The value of the annotation [`DELETION_COST`], or 0 if the pod has no valid value.
    deletion_cost: i32,
    /// The number of active pods of the same Deployment on the pod's node.
    related_on_node: Reverse<usize>,
    /// Roughly how long the pod has been ready. The value grows by one whenever that time doubles,
    /// so that similar times compare as equal.
    ready_magnitude: u32,
    /// Two restart counts: first the highest among the pod's main containers, then the highest
    /// among its sidecars.
    restarts: Reverse<[i32; 2]>,
    /// The order of magnitude of the pod's age.
    age_magnitude: u32,
    /// The pod's UID. It is the tie-breaker between two pods whose other fields are all equal.
    uid: String,
}

impl DeletionRank {
    fn for_pod(pod: &Pod, related_on_node: usize, now: Timestamp) -> Self {
        let phase = match pods::phase(pod) {
            "Pending" => 0,
            "Unknown" => 1,
            _ => 2,
        };
        let cost_annotation = meta::annotation(&pod.metadata, DELETION_COST);
        let deletion_cost = cost_annotation.and_then(|cost| cost.parse().ok()).unwrap_or(0);

        // If a timestamp is missing, use the current time. The pod then counts as just created or
        // just ready, which makes it more likely to be deleted.
        let ready_since = pods::ready_since(pod).unwrap_or(now);
        let created = pod.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);

        Self {
            has_node: !pods::node_name(pod).is_empty(),
            phase,
            is_ready: pods::is_ready(pod),
            deletion_cost,
            related_on_node: Reverse(related_on_node),
            ready_magnitude: elapsed_seconds_on_log2_scale(ready_since, now),
            restarts: Reverse(pods::max_restart_counts(pod)),
            age_magnitude: elapsed_seconds_on_log2_scale(created, now),
            uid: meta::uid(&pod.metadata).to_owned(),
        }
    }
}

/// Returns the order of magnitude of the time between `since` and `now`. This is the number of
/// binary digits in the number of seconds. For example, all times from 64 to 127 seconds give 7.
fn elapsed_seconds_on_log2_scale(since: Timestamp, now: Timestamp) -> u32 {
    let seconds = skiff_util::clock::elapsed(since, now).as_secs();
    u64::BITS - seconds.leading_zeros()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{ContainerStatus, PodSpec};

    use super::*;
    use crate::testing;
    use crate::testing::at;

    const NOW: i64 = 100_000;

    fn long_ready_pod(name: &str) -> Pod {
        testing::ready_pod(name, at(NOW - 5_000))
    }

    fn assigned_to_node(mut pod: Pod, node: &str) -> Pod {
        pod.spec = Some(PodSpec { node_name: Some(node.into()), ..PodSpec::default() });
        pod
    }

    #[test]
    fn pods_that_serve_least_are_deleted_first() {
        let mut running_unready = long_ready_pod("b");
        running_unready.status.as_mut().unwrap().conditions = None;
        let in_phase = |name, phase: &str| {
            let mut pod = assigned_to_node(testing::pod(name), "node-1");
            pod.status.as_mut().unwrap().phase = Some(phase.into());
            pod
        };
        let mut cheap = long_ready_pod("b");
        cheap.metadata.annotations = testing::labels(&[(DELETION_COST, "-5")]);
        let mut restarted = long_ready_pod("b");
        restarted.status.as_mut().unwrap().container_statuses =
            Some(vec![ContainerStatus { restart_count: 3, ..ContainerStatus::default() }]);
        let mut younger = long_ready_pod("b");
        younger.metadata.creation_timestamp = Some(meta::time(at(NOW - 6_000)));
        let cases = [
            ("unassigned before assigned", long_ready_pod("a"), testing::pod("b")),
            (
                "pending before running",
                long_ready_pod("a"),
                assigned_to_node(testing::pod("b"), "node-1"),
            ),
            ("pending before unknown", in_phase("a", "Unknown"), in_phase("b", "Pending")),
            ("unknown before running", in_phase("a", "Running"), in_phase("b", "Unknown")),
            ("unready before ready", long_ready_pod("a"), running_unready),
            ("lower deletion cost", long_ready_pod("a"), cheap),
            ("crowded node", assigned_to_node(long_ready_pod("a"), "node-2"), long_ready_pod("b")),
            ("shorter ready", long_ready_pod("a"), testing::ready_pod("b", at(NOW - 10))),
            ("more restarts", long_ready_pod("a"), restarted),
            ("younger", long_ready_pod("a"), younger),
        ];
        for (name, survivor, victim) in cases {
            let pods = vec![Arc::new(survivor), Arc::new(victim)];
            let related: Vec<_> = if name == "crowded node" {
                pods.iter().cloned().chain([Arc::new(long_ready_pod("related"))]).collect()
            } else {
                pods.clone()
            };
            for pods in [pods.clone(), pods.into_iter().rev().collect()] {
                let victims = choose_pods_to_delete(pods, &related, 1, at(NOW));
                assert_eq!(meta::name(&victims[0].metadata), "b", "{name}");
            }
        }
    }
}
