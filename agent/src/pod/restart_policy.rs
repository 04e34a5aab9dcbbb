//! Restart policy: decides which ended containers restart. Pure.
//!
//! A container's own rules come first, then its own policy, then the pod's (KEP-5307).
//! An init container that succeeded does not restart, whatever the pod's policy; an
//! ephemeral container runs once.

use k8s_openapi::api::core::v1::{Container, ContainerRestartRule, Pod};
use skiff_api::pod::spec;

use super::model::{Attempt, FAILED_HOOK, Observed, known_end};

/// Restart policy of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Policy {
    Always,
    OnFailure,
    Never,
}

impl Policy {
    fn named(name: &str) -> Self {
        match name {
            "Never" => Self::Never,
            "OnFailure" => Self::OnFailure,
            _ => Self::Always,
        }
    }

    fn of(pod: &Pod, container: &Container) -> Self {
        let named = |list: Option<&Vec<Container>>| {
            list.into_iter().flatten().any(|known| known.name == container.name)
        };
        let ephemeral = spec(pod).ephemeral_containers.iter().flatten();
        if ephemeral.clone().any(|known| known.name == container.name) {
            return Self::Never;
        }
        if let Some(own) = container.restart_policy.as_deref() {
            return Self::named(own);
        }
        match Self::named(spec(pod).restart_policy.as_deref().unwrap_or_default()) {
            Self::Always if named(spec(pod).init_containers.as_ref()) => Self::OnFailure,
            policy => policy,
        }
    }
}

/// Whether `container` restarts after it ended with this exit code.
pub fn restarts(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    let mut rules = container.restart_policy_rules.iter().flatten();
    if rules.any(|rule| rule.action == "Restart" && applies(rule, exit_code)) {
        return true;
    }
    match Policy::of(pod, container) {
        Policy::Always => true,
        Policy::OnFailure => exit_code != 0,
        Policy::Never => false,
    }
}

/// Whether another attempt follows an ended one. If the agent stopped it for a restart, its
/// exit code does not count: many programs exit with 0 on their stop signal.
pub(super) fn is_replaced(
    pod: &Pod,
    container: &Container,
    attempt: &Attempt,
    observed: &Observed,
) -> bool {
    let request = observed.health.get(attempt.id()).and_then(|health| health.kill_request.as_ref());
    // The status keeps the decision through a restart of the agent.
    let announced = attempt.status_in(pod).and_then(|known| {
        known.state.as_ref()?.waiting.as_ref()?;
        Some(known.last_state.as_ref()?.terminated.as_ref()?.container_id == known.container_id)
    });
    let stopped = announced == Some(true) || request.is_some_and(|why| why.message != FAILED_HOOK);
    let may_restart =
        Policy::of(pod, container) != Policy::Never || !attempt.is_made_from(container);
    attempt
        .exit_code()
        .is_some_and(|code| (stopped && may_restart) || restarts(pod, container, code))
}

/// Whether a missing container has ended and will not restart, by its status in the
/// API.
pub fn ended_for_good(pod: &Pod, container: &Container) -> bool {
    known_end(pod, &container.name).is_some_and(|(_, code)| !restarts(pod, container, code))
}

fn applies(rule: &ContainerRestartRule, exit_code: i32) -> bool {
    let Some(codes) = &rule.exit_codes else { return false };
    let listed = codes.values.iter().flatten().any(|code| *code == exit_code);
    match codes.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        _ => false,
    }
}

/// Whether an init container runs again in a new sandbox.
#[deprecated(note = "every init container does")]
pub fn prepares_again(_pod: &Pod, _init: &Container) -> bool {
    true
}

/// Whether no container of the pod ever restarts.
pub fn is_once(pod: &Pod) -> bool {
    spec(pod).restart_policy.as_deref() == Some("Never")
}

#[cfg(test)]
mod tests {
    use skiff_api::pod::all_containers;

    use serde_json::json;

    use super::super::testing::pod;
    use super::*;

    #[test]
    fn the_most_specific_rule_applies() {
        let on_42 = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]);
        let not_0 =
            json!([{"action": "Restart", "exitCodes": {"operator": "NotIn", "values": [0]}}]);
        // List, container, the pod's policy, and the exit codes that cause a restart.
        let cases = [
            ("containers", json!({}), "Always", vec![0, 1, 42]),
            ("containers", json!({}), "OnFailure", vec![1, 42]),
            ("containers", json!({}), "Never", vec![]),
            ("containers", json!({"restartPolicy": "Never"}), "Always", vec![]),
            ("containers", json!({"restartPolicy": "Always"}), "Never", vec![0, 1, 42]),
            (
                "containers",
                json!({"restartPolicy": "Never", "restartPolicyRules": on_42}),
                "Always",
                vec![42],
            ),
            (
                "containers",
                json!({"restartPolicy": "Never", "restartPolicyRules": not_0}),
                "Always",
                vec![1, 42],
            ),
            ("initContainers", json!({}), "Always", vec![1, 42]),
            ("initContainers", json!({}), "Never", vec![]),
            ("initContainers", json!({"restartPolicy": "Always"}), "Never", vec![0, 1, 42]),
            ("ephemeralContainers", json!({}), "Always", vec![]),
        ];
        for (list, mut container, policy, expected) in cases {
            container["name"] = json!("c");
            let mut spec = json!({"containers": [{"name": "main"}], "restartPolicy": policy});
            spec[list] = json!([container.clone()]);
            let pod = pod(spec);
            let all = all_containers(&pod);
            let own = all.iter().find(|known| known.name == "c").unwrap();
            let found: Vec<_> =
                [0, 1, 42].into_iter().filter(|code| restarts(&pod, own, *code)).collect();
            assert_eq!(found, expected, "{list} {container} {policy}");
        }
    }
}
