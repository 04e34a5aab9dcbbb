//! Ranks pods for deletion when there are too many.
//!
//! The order is upstream's: unassigned before assigned; pending before running; not
//! ready before ready; lower `controller.kubernetes.io/pod-deletion-cost` first;
//! from the node with more related pods first; ready for a shorter time first; more
//! restarts first; younger first. Ages are compared by their order of magnitude,
//! so among pods of about the same age the uid decides and the victims are spread.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::framework::meta;
use crate::framework::pods;

/// Annotation by which users rank pods: lower values go first.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Picks `count` of `pods` to delete. `related` are the live pods of all
/// ReplicaSets of the same Deployment; nodes with many of them lose pods first.
pub(crate) fn plan_victims(
    pods: Vec<Arc<Pod>>,
    related: &[Arc<Pod>],
    count: usize,
    now: Timestamp,
) -> Vec<Arc<Pod>> {
    if count >= pods.len() {
        return pods;
    }
    let mut on_node: HashMap<&str, usize> = HashMap::new();
    for pod in related.iter().filter(|pod| pods::is_active(pod)) {
        *on_node.entry(pods::node_name(pod)).or_default() += 1;
    }
    let mut ranked: Vec<(Rank, Arc<Pod>)> = pods
        .into_iter()
        .map(|pod| {
            (Rank::of(&pod, on_node.get(pods::node_name(&pod)).copied().unwrap_or(0), now), pod)
        })
        .collect();
    ranked.sort_by(|(one, _), (two, _)| one.cmp(two));
    ranked.into_iter().take(count).map(|(_, pod)| pod).collect()
}

/// A pod's rank; the smallest is deleted first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    assigned: bool,
    phase: u8,
    ready: bool,
    cost: i32,
    related: Reverse<usize>,
    ready_magnitude: u32,
    restarts: Reverse<[i32; 2]>,
    age_magnitude: u32,
    uid: String,
}

impl Rank {
    fn of(pod: &Pod, related: usize, now: Timestamp) -> Self {
        let created = pod.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
        Self {
            assigned: !pods::node_name(pod).is_empty(),
            phase: match pods::phase(pod) {
                "Pending" => 0,
                "Unknown" => 1,
                _ => 2,
            },
            ready: pods::is_ready(pod),
            cost: meta::annotation(&pod.metadata, DELETION_COST)
                .and_then(|cost| cost.parse().ok())
                .unwrap_or(0),
            related: Reverse(related),
            ready_magnitude: pods::ready_since(pod).map_or(0, |since| magnitude(since, now)),
            restarts: Reverse(pods::restarts(pod)),
            age_magnitude: magnitude(created, now),
            uid: meta::uid(&pod.metadata).to_owned(),
        }
    }
}

/// The order of magnitude of an age: its number of binary digits in seconds.
fn magnitude(since: Timestamp, now: Timestamp) -> u32 {
    u64::BITS - skiff_clock::elapsed(since, now).as_secs().leading_zeros()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{ContainerStatus, PodSpec};

    use super::*;
    use crate::testing;
    use crate::testing::at;

    const NOW: i64 = 100_000;

    fn ready(name: &str) -> Pod {
        testing::ready_pod(name, at(NOW - 5_000))
    }

    fn on(mut pod: Pod, node: &str) -> Pod {
        pod.spec = Some(PodSpec { node_name: Some(node.into()), ..PodSpec::default() });
        pod
    }

    #[test]
    fn pods_that_serve_least_are_deleted_first() {
        let mut running_unready = ready("b");
        running_unready.status.as_mut().unwrap().conditions = None;
        let in_phase = |name, phase: &str| {
            let mut pod = on(testing::pod(name), "node-1");
            pod.status.as_mut().unwrap().phase = Some(phase.into());
            pod
        };
        let mut cheap = ready("b");
        cheap.metadata.annotations = testing::labels(&[(DELETION_COST, "-5")]);
        let mut restarted = ready("b");
        restarted.status.as_mut().unwrap().container_statuses =
            Some(vec![ContainerStatus { restart_count: 3, ..ContainerStatus::default() }]);
        let mut younger = ready("b");
        younger.metadata.creation_timestamp = Some(meta::time(at(NOW - 6_000)));
        let cases = [
            ("unassigned before assigned", ready("a"), testing::pod("b")),
            ("pending before running", ready("a"), on(testing::pod("b"), "node-1")),
            ("pending before unknown", in_phase("a", "Unknown"), in_phase("b", "Pending")),
            ("unknown before running", in_phase("a", "Running"), in_phase("b", "Unknown")),
            ("unready before ready", ready("a"), running_unready),
            ("lower deletion cost", ready("a"), cheap),
            ("crowded node", on(ready("a"), "node-2"), ready("b")),
            ("shorter ready", ready("a"), testing::ready_pod("b", at(NOW - 10))),
            ("more restarts", ready("a"), restarted),
            ("younger", ready("a"), younger),
        ];
        for (name, survivor, victim) in cases {
            let pods = vec![Arc::new(survivor), Arc::new(victim)];
            let related: Vec<_> = if name == "crowded node" {
                pods.iter().cloned().chain([Arc::new(ready("related"))]).collect()
            } else {
                pods.clone()
            };
            for pods in [pods.clone(), pods.into_iter().rev().collect()] {
                let victims = plan_victims(pods, &related, 1, at(NOW));
                assert_eq!(meta::name(&victims[0].metadata), "b", "{name}");
            }
        }
    }
}
