//! Computes the conditions in the Node's status, such as `Ready` and `MemoryPressure`. This module
//! does no I/O.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{NodeCondition, NodeStatus};
use skiff_api::conditions;

use super::pressure::Pressures;
use crate::time::to_api_time;

/// Computes the node's conditions. A condition whose status is the same as in `old` keeps its
/// transition time.
pub(crate) fn compute_node_conditions(
    pressures: Pressures,
    problems: &[String],
    old: &[NodeCondition],
    now: Timestamp,
) -> Vec<NodeCondition> {
    // `if_true` and `if_false` are the reason and the message for each status of the condition.
    let condition = |kind: &str, is_true: bool, if_true: (&str, &str), if_false: (&str, &str)| {
        let (reason, message) = if is_true { if_true } else { if_false };
        let new = NodeCondition {
            type_: kind.to_owned(),
            status: conditions::status(is_true).to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_heartbeat_time: Some(to_api_time(now)),
            last_transition_time: Some(to_api_time(now)),
        };
        conditions::keeping_time(old, new)
    };
    vec![
        condition(
            "MemoryPressure",
            pressures.memory,
            ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available"),
            ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
        ),
        condition(
            "DiskPressure",
            pressures.disk,
            ("KubeletHasDiskPressure", "kubelet has disk pressure"),
            ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        ),
        condition(
            "PIDPressure",
            pressures.pids,
            ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
            ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
        ),
        condition(
            "Ready",
            problems.is_empty(),
            ("KubeletReady", "kubelet is posting ready status"),
            ("KubeletNotReady", &problems.join("; ")),
        ),
    ]
}

/// The reason of the Event and of the condition for a node that cannot enforce NetworkPolicies.
pub(super) const POLICIES_NOT_ENFORCED: &str = "NetworkPoliciesNotEnforced";
const POLICIES_ENFORCED: &str = "NetworkPoliciesEnforced";

/// Describes why the node cannot enforce NetworkPolicies.
#[derive(Debug, Clone)]
pub(super) struct PolicyWarning {
    pub(super) message: String,
    /// Whether the node starts no new pods, because the cluster has policies.
    pub(super) refuses_pods: bool,
}

/// Computes the condition `NetworkUnavailable`, which keeps new pods away from a node that cannot
/// enforce the cluster's NetworkPolicies. Unlike `Ready`, this condition evicts no running pod.
///
/// Returns `None` if the node has never had this problem, because other programs may set the
/// condition too.
pub(super) fn compute_network_condition(
    warning: Option<&PolicyWarning>,
    old: &[NodeCondition],
    now: Timestamp,
) -> Option<NodeCondition> {
    let was_set_by_agent = old.iter().any(|condition| {
        matches!(condition.reason.as_deref(), Some(POLICIES_NOT_ENFORCED | POLICIES_ENFORCED))
    });
    let (is_unavailable, reason, message) = match warning {
        Some(warning) if warning.refuses_pods => (true, POLICIES_NOT_ENFORCED, &*warning.message),
        _ if was_set_by_agent => (false, POLICIES_ENFORCED, "no NetworkPolicy waits to be loaded"),
        _ => return None,
    };
    let new = NodeCondition {
        type_: "NetworkUnavailable".to_owned(),
        status: conditions::status(is_unavailable).to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_heartbeat_time: Some(to_api_time(now)),
        last_transition_time: Some(to_api_time(now)),
    };
    Some(conditions::keeping_time(old, new))
}

/// Appends `warnings` to the message of the `Ready` condition, so that they are still visible after
/// their Events have expired.
pub(super) fn append_warnings_to_ready_condition(
    mut conditions: Vec<NodeCondition>,
    warnings: &[String],
) -> Vec<NodeCondition> {
    if let Some(ready) = conditions.iter_mut().find(|condition| condition.type_ == "Ready") {
        let notes = warnings.iter().map(|warning| format!(". WARNING: {warning}"));
        ready.message.get_or_insert_default().extend(notes);
    }
    conditions
}

/// Whether two statuses are equal except for heartbeat times.
pub(super) fn is_same_except_heartbeats(known: &NodeStatus, computed: &NodeStatus) -> bool {
    let without_heartbeats = |status: &NodeStatus| {
        let mut status = status.clone();
        for condition in status.conditions.iter_mut().flatten() {
            condition.last_heartbeat_time = None;
        }
        status
    };
    without_heartbeats(known) == without_heartbeats(computed)
}

/// Returns whether each condition in `computed` has the same status in `observed`. Other conditions
/// in `observed` are ignored.
pub(super) fn conditions_match(computed: &NodeStatus, observed: &[NodeCondition]) -> bool {
    computed
        .conditions
        .iter()
        .flatten()
        .all(|condition| conditions::has(observed, &condition.type_, &condition.status))
}

/// Whether the conditions say that the node is ready.
pub(super) fn is_ready(conditions: &[NodeCondition]) -> bool {
    conditions::is_true(conditions, "Ready")
}

/// The kubelet's two Event reasons for each condition type. The first is used when the condition
/// becomes true, and the second when it becomes false.
const TRANSITION_REASONS: [(&str, &str, &str); 4] = [
    ("MemoryPressure", "NodeHasInsufficientMemory", "NodeHasSufficientMemory"),
    ("DiskPressure", "NodeHasDiskPressure", "NodeHasNoDiskPressure"),
    ("PIDPressure", "NodeHasInsufficientPID", "NodeHasSufficientPID"),
    ("Ready", "NodeReady", "NodeNotReady"),
];

/// Returns the Event reason for each condition that has changed between `known` and `computed`.
pub(super) fn event_reasons_for_changed_conditions(
    known: &[NodeCondition],
    computed: &[NodeCondition],
) -> impl Iterator<Item = &'static str> {
    TRANSITION_REASONS.iter().filter_map(move |(kind, began, ceased)| {
        match (conditions::is_true(known, kind), conditions::is_true(computed, kind)) {
            (false, true) => Some(*began),
            (true, false) => Some(*ceased),
            _ => None,
        }
    })
}

/// Returns the Event reason if `spec.unschedulable` has changed from `was` to `is`. `was` is `None`
/// when the agent has just started, and then there is no Event.
pub(super) fn cordon_event_reason(was: Option<bool>, is: bool) -> Option<&'static str> {
    match (was?, is) {
        (false, true) => Some("NodeNotSchedulable"),
        (true, false) => Some("NodeSchedulable"),
        _ => None,
    }
}

/// Returns whether the machine has rebooted. Compares the current `boot_id` with `known`, the ID in
/// the Node's status.
pub(super) fn has_rebooted(known: Option<&str>, boot_id: &str) -> bool {
    known.is_some_and(|known| !known.is_empty() && known != boot_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_written_by_controllers_do_not_agree() {
        let at = Timestamp::from_second(10).unwrap();
        let conditions = compute_node_conditions(Pressures::default(), &[], &[], at);
        let ours = NodeStatus { conditions: Some(conditions.clone()), ..NodeStatus::default() };
        let mut later = conditions.clone();
        later.iter_mut().for_each(|condition| condition.last_heartbeat_time = None);
        later.push(NodeCondition { type_: "NetworkUnavailable".into(), ..conditions[0].clone() });
        let mut unknown = conditions.clone();
        unknown.iter_mut().for_each(|condition| condition.status = "Unknown".into());
        let cases = [
            ("the same", conditions, true),
            ("other times and conditions of others", later, true),
            ("unknown", unknown, false),
            ("none", vec![], false),
        ];
        for (name, theirs, expected) in cases {
            assert_eq!(conditions_match(&ours, &theirs), expected, "{name}");
        }
    }

    #[test]
    fn changed_conditions_have_event_reasons() {
        let at = Timestamp::from_second(10).unwrap();
        let fine = compute_node_conditions(Pressures::default(), &[], &[], at);
        let full =
            compute_node_conditions(Pressures { disk: true, ..Pressures::default() }, &[], &[], at);
        let down = compute_node_conditions(Pressures::default(), &["no network".into()], &[], at);
        let cases = [
            (&vec![], &fine, vec!["NodeReady"]),
            (&vec![], &full, vec!["NodeHasDiskPressure", "NodeReady"]),
            (&full, &full, vec![]),
            (&full, &fine, vec!["NodeHasNoDiskPressure"]),
            (&fine, &down, vec!["NodeNotReady"]),
        ];
        for (known, computed, expected) in cases {
            assert_eq!(
                event_reasons_for_changed_conditions(known, computed).collect::<Vec<_>>(),
                expected
            );
        }
    }

    #[test]
    fn only_changed_conditions_get_a_new_transition_time() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let first = compute_node_conditions(Pressures::default(), &[], &[], at(10));
        let second = compute_node_conditions(
            Pressures::default(),
            &["container runtime is down: x".into()],
            &first,
            at(20),
        );
        let moved: Vec<_> = second
            .iter()
            .map(|condition| {
                (
                    condition.type_.as_str(),
                    condition.status.as_str(),
                    condition.last_transition_time.clone(),
                )
            })
            .collect();
        let time = |second| Some(to_api_time(at(second)));
        assert_eq!(
            moved,
            [
                ("MemoryPressure", "False", time(10)),
                ("DiskPressure", "False", time(10)),
                ("PIDPressure", "False", time(10)),
                ("Ready", "False", time(20)),
            ]
        );
        let third = compute_node_conditions(
            Pressures::default(),
            &["container runtime is down: x".into()],
            &second,
            at(30),
        );
        let status =
            |conditions| NodeStatus { conditions: Some(conditions), ..NodeStatus::default() };
        assert!(is_same_except_heartbeats(&status(second), &status(third)));
    }

    #[test]
    fn cordons_and_reboots_are_reported_once() {
        let cases = [
            (None, true, None),
            (Some(true), true, None),
            (Some(false), true, Some("NodeNotSchedulable")),
            (Some(true), false, Some("NodeSchedulable")),
        ];
        for (was, is, expected) in cases {
            assert_eq!(cordon_event_reason(was, is), expected, "{was:?} {is}");
        }
        for (known, expected) in
            [(None, false), (Some(""), false), (Some("b"), false), (Some("a"), true)]
        {
            assert_eq!(has_rebooted(known, "b"), expected, "{known:?}");
        }
    }
}
