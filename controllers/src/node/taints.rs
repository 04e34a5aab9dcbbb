//! Plans the conditions and the taints of unhealthy nodes. This file does no I/O.
//!
//! The conditions of a node without heartbeats become `Unknown`. The conditions then determine the
//! taints. A `NoSchedule` taint keeps new pods away, and a `NoExecute` taint evicts the running
//! pods that do not tolerate it. Taints that other clients have set are not changed.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use skiff_api::node::NEW_KEYS_REASON;
use skiff_api::node::{condition, taints};

use super::zones::EvictionDecision;
use crate::framework::meta;

/// The `key` of the taint that a node gets when it reports that it is not ready.
pub(crate) const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// The key of the taint for a node that sends no heartbeats.
pub(crate) const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// The key of the taint for a cordoned node.
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// The conditions that only the node itself can report.
const NODE_REPORTED_CONDITIONS: [&str; 4] =
    ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
/// The node conditions that keep new pods away while they are true, each with the key of its taint.
const CONDITION_TAINTS: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

/// The value of a node's condition `Ready`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The node is healthy and accepts pods.
    Ready,
    /// The node reports that it cannot accept pods, or it has not reported yet.
    NotReady,
    /// The node sends no heartbeats.
    Unknown,
}

/// Returns the readiness that the node's condition `Ready` shows.
pub(crate) fn node_readiness(node: &Node) -> Readiness {
    match condition(node, "Ready").map(|ready| ready.status.as_str()) {
        Some("True") => Readiness::Ready,
        Some("Unknown") => Readiness::Unknown,
        // A node that has no `Ready` condition yet is still starting.
        Some(_) | None => Readiness::NotReady,
    }
}

/// Whether the node sends no heartbeats because it has not joined again since the cluster got new
/// keys. The node's first report replaces the condition's reason.
pub(crate) fn awaits_new_keys(node: &Node) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready.reason.as_deref() == Some(NEW_KEYS_REASON))
}

/// Returns the conditions with the status `Unknown` that must be written for a node without
/// heartbeats. Conditions that are already `Unknown` are left out.
pub(crate) fn plan_unknown_conditions(node: &Node, now: Timestamp) -> Vec<NodeCondition> {
    let unknown = |type_: &&str| {
        let observed = condition(node, type_);
        if observed.is_some_and(|observed| observed.status == "Unknown") {
            return None;
        }
        let (reason, message) = match observed {
            Some(_) => ("NodeStatusUnknown", "Kubelet stopped posting node status."),
            None => ("NodeStatusNeverUpdated", "Kubelet never posted node status."),
        };
        Some(NodeCondition {
            type_: (*type_).to_owned(),
            status: "Unknown".into(),
            reason: Some(reason.into()),
            message: Some(message.into()),
            last_heartbeat_time: observed
                .and_then(|observed| observed.last_heartbeat_time.clone())
                .or_else(|| node.metadata.creation_timestamp.clone()),
            last_transition_time: Some(meta::time(now)),
        })
    };
    NODE_REPORTED_CONDITIONS.iter().filter_map(unknown).collect()
}

/// Returns true if the node has a `NoExecute` taint because it is not ready or unreachable.
pub(crate) fn has_eviction_taint(node: &Node) -> bool {
    taints(node).iter().any(|taint| is_managed_taint(taint) && taint.effect == "NoExecute")
}

/// Returns the taints that the node must have according to its conditions, or `None` if its taints
/// are already correct. `eviction` decides whether a node that is not ready gets the `NoExecute`
/// taint.
pub(crate) fn plan_taints(
    node: &Node,
    eviction: EvictionDecision,
    now: Timestamp,
) -> Option<Vec<Taint>> {
    let observed = taints(node);
    let mut desired: Vec<(&str, &str)> = Vec::new();
    let unready = match node_readiness(node) {
        Readiness::Ready => None,
        Readiness::NotReady => Some(NOT_READY),
        Readiness::Unknown => Some(UNREACHABLE),
    };
    if let Some(key) = unready {
        desired.push((key, "NoSchedule"));
        // A node that has never reported its status gets no `NoExecute` taint yet, because it is
        // still within its grace period.
        if eviction == EvictionDecision::Now && condition(node, "Ready").is_some() {
            desired.push((key, "NoExecute"));
        }
    }
    for (type_, key) in CONDITION_TAINTS {
        if condition(node, type_).is_some_and(|condition| condition.status == "True") {
            desired.push((key, "NoSchedule"));
        }
    }
    if node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false) {
        desired.push((UNSCHEDULABLE, "NoSchedule"));
    }
    let mut taints = observed.to_vec();
    taints.retain(|taint| {
        !is_managed_taint(taint) || desired.contains(&(taint.key.as_str(), taint.effect.as_str()))
    });
    for (key, effect) in desired {
        if !taints.iter().any(|taint| taint.key == key && taint.effect == effect) {
            taints.push(Taint {
                key: key.into(),
                effect: effect.into(),
                value: None,
                time_added: (effect == "NoExecute").then(|| meta::time(now)),
            });
        }
    }
    (taints != observed).then_some(taints)
}

fn is_managed_taint(taint: &Taint) -> bool {
    match taint.key.as_str() {
        NOT_READY | UNREACHABLE => matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"),
        key => {
            taint.effect == "NoSchedule"
                && (key == UNSCHEDULABLE
                    || CONDITION_TAINTS.iter().any(|(_, managed_key)| *managed_key == key))
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{NodeSpec, NodeStatus};

    use super::*;
    use crate::testing;
    use crate::testing::at;

    fn node_with_conditions_and_taints(
        conditions: &[(&str, &str)],
        taints: &[(&str, &str)],
    ) -> Node {
        let conditions = conditions.iter().map(|(type_, status)| NodeCondition {
            type_: (*type_).into(),
            status: (*status).into(),
            ..NodeCondition::default()
        });
        let taints = taints.iter().map(|(key, effect)| Taint {
            key: (*key).into(),
            effect: (*effect).into(),
            ..Taint::default()
        });
        Node {
            metadata: testing::meta("node-1"),
            spec: Some(NodeSpec { taints: Some(taints.collect()), ..NodeSpec::default() }),
            status: Some(NodeStatus {
                conditions: Some(conditions.collect()),
                ..NodeStatus::default()
            }),
        }
    }

    #[test]
    fn taints_follow_conditions() {
        let custom = ("example.com/gpu", "NoSchedule");
        let sick = [custom, (UNREACHABLE, "NoSchedule"), (UNREACHABLE, "NoExecute")];
        let cases = [
            ("healthy", node_with_conditions_and_taints(&[("Ready", "True")], &[custom]), None),
            (
                "silent",
                node_with_conditions_and_taints(&[("Ready", "Unknown")], &[custom]),
                Some(sick.to_vec()),
            ),
            ("silent still", node_with_conditions_and_taints(&[("Ready", "Unknown")], &sick), None),
            (
                "back",
                node_with_conditions_and_taints(&[("Ready", "True")], &sick),
                Some(vec![custom]),
            ),
            (
                "back and not ready",
                node_with_conditions_and_taints(&[("Ready", "False")], &sick),
                Some(vec![custom, (NOT_READY, "NoSchedule"), (NOT_READY, "NoExecute")]),
            ),
            (
                "new",
                node_with_conditions_and_taints(&[], &[]),
                Some(vec![(NOT_READY, "NoSchedule")]),
            ),
            (
                "short of memory",
                node_with_conditions_and_taints(
                    &[("Ready", "True"), ("MemoryPressure", "True")],
                    &[],
                ),
                Some(vec![("node.kubernetes.io/memory-pressure", "NoSchedule")]),
            ),
        ];
        for (name, node, expected) in cases {
            let taints = plan_taints(&node, EvictionDecision::Now, at(7));
            let seen: Option<Vec<(&str, &str)>> = taints.as_ref().map(|taints| {
                taints.iter().map(|taint| (taint.key.as_str(), taint.effect.as_str())).collect()
            });
            assert_eq!(seen, expected, "{name}");
        }
    }

    #[test]
    fn a_node_gets_no_execute_taint_while_eviction_is_held_or_off() {
        let effects = |taints: &[(&str, &str)], eviction| {
            let taints = plan_taints(
                &node_with_conditions_and_taints(&[("Ready", "Unknown")], taints),
                eviction,
                at(7),
            );
            taints.map(|taints| taints.into_iter().map(|taint| taint.effect).collect::<Vec<_>>())
        };
        let expected = Some(vec!["NoSchedule".to_owned()]);
        assert_eq!(effects(&[], EvictionDecision::Held), expected);
        let sick = [(UNREACHABLE, "NoSchedule"), (UNREACHABLE, "NoExecute")];
        assert_eq!(effects(&sick, EvictionDecision::Off), expected);
    }

    #[test]
    fn unknown_conditions_are_written_once() {
        let node = node_with_conditions_and_taints(
            &[("Ready", "True"), ("MemoryPressure", "Unknown")],
            &[],
        );
        let conditions = plan_unknown_conditions(&node, at(7));
        let seen: Vec<(&str, &str)> = conditions
            .iter()
            .map(|condition| (condition.type_.as_str(), condition.reason.as_deref().unwrap()))
            .collect();
        let expected = [
            ("Ready", "NodeStatusUnknown"),
            ("DiskPressure", "NodeStatusNeverUpdated"),
            ("PIDPressure", "NodeStatusNeverUpdated"),
        ];
        assert_eq!(seen, expected);
    }
}
