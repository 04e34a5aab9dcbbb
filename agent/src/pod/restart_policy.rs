//! Applies the restart policy, which decides whether a container restarts after it has exited. The
//! functions here have no side effects.
//!
//! The container's `restartPolicyRules` are checked first, then the container's `restartPolicy`,
//! and then the pod's `restartPolicy` (KEP-5307). An init container that has succeeded does not
//! restart, whatever the pod's policy is. An ephemeral container runs only once.

use k8s_openapi::api::core::v1::{Container, ContainerRestartRule, Pod};
use skiff_api::pod::spec;

use super::model::{Attempt, Observed, known_end};

/// The restart policy that applies to one container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestartPolicy {
    Always,
    OnFailure,
    Never,
}

impl RestartPolicy {
    fn from_name(name: &str) -> Self {
        match name {
            "Never" => Self::Never,
            "OnFailure" => Self::OnFailure,
            _ => Self::Always,
        }
    }

    /// Returns the policy that applies to the container: its own policy if it has one, and
    /// otherwise the pod's policy.
    fn for_container(pod: &Pod, container: &Container) -> Self {
        let mut ephemeral_containers = spec(pod).ephemeral_containers.iter().flatten();
        if ephemeral_containers.any(|ephemeral| ephemeral.name == container.name) {
            return Self::Never;
        }
        if let Some(container_policy) = container.restart_policy.as_deref() {
            return Self::from_name(container_policy);
        }

        let pod_policy = Self::from_name(spec(pod).restart_policy.as_deref().unwrap_or_default());
        // An init container must run to completion, so it restarts only after a failure.
        let mut init_containers = spec(pod).init_containers.iter().flatten();
        if pod_policy == Self::Always && init_containers.any(|init| init.name == container.name) {
            return Self::OnFailure;
        }
        pod_policy
    }
}

/// Whether `container` restarts after it has exited with this exit code.
pub fn restarts(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    let mut rules = container.restart_policy_rules.iter().flatten();
    if rules.any(|rule| rule.action == "Restart" && rule_matches_exit_code(rule, exit_code)) {
        return true;
    }
    match RestartPolicy::for_container(pod, container) {
        RestartPolicy::Always => true,
        RestartPolicy::OnFailure => exit_code != 0,
        RestartPolicy::Never => false,
    }
}

/// Whether the container restarts after this attempt (one run of the container) has exited.
///
/// The exit code does not matter if the agent stopped the container in order to restart it. Many
/// processes exit with code 0 when they get their stop signal.
pub(super) fn should_restart_after_exit(
    pod: &Pod,
    container: &Container,
    attempt: &Attempt,
    observed: &Observed,
) -> bool {
    let Some(exit_code) = attempt.exit_code() else { return false };

    // Check whether the agent killed the container in order to restart it, for example after a
    // failed liveness probe. A kill after a failed `postStart` hook does not count. In that case,
    // the restart policy and the exit code decide as usual.
    let is_restart_requested =
        observed.kill_request(attempt).is_some() && !observed.has_failed_hook(attempt);
    // After a restart of the agent, the record of the kill may be missing, for example because the
    // disk was full. But the pod's status shows that the container is waiting for its restart.
    let is_stopped_for_restart = is_restart_requested || status_shows_pending_restart(pod, attempt);

    // With the restart policy `Never`, a container that the agent has killed restarts only if its
    // spec has changed.
    let may_restart = RestartPolicy::for_container(pod, container) != RestartPolicy::Never
        || !attempt.is_made_from(container);

    (is_stopped_for_restart && may_restart) || restarts(pod, container, exit_code)
}

/// Returns whether the pod's status shows `attempt` as terminated, and its container as waiting for
/// a restart. An attempt is one run of a container.
pub(super) fn status_shows_pending_restart(pod: &Pod, attempt: &Attempt) -> bool {
    let Some(status) = attempt.status_in(pod) else { return false };
    let is_waiting = status.state.as_ref().is_some_and(|state| state.waiting.is_some());
    let last_termination = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    is_waiting && last_termination.is_some_and(|last| last.container_id == status.container_id)
}

/// Whether the pod's status in the API shows that the container has exited and will not restart.
/// This is needed for a container that no longer exists in the container runtime.
pub(crate) fn ended_for_good(pod: &Pod, container: &Container) -> bool {
    known_end(pod, &container.name).is_some_and(|(_, code)| !restarts(pod, container, code))
}

/// Whether the exit code meets the condition of this restart rule.
fn rule_matches_exit_code(rule: &ContainerRestartRule, exit_code: i32) -> bool {
    let Some(codes) = &rule.exit_codes else { return false };
    let is_listed = codes.values.iter().flatten().any(|code| *code == exit_code);
    match codes.operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        _ => false,
    }
}

/// Whether the pod's `restartPolicy` is `Never`.
pub(crate) fn is_once(pod: &Pod) -> bool {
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
        // Each case has the list that contains the container, the container's fields, the pod's
        // policy, and the exit codes that cause a restart.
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
            let containers = all_containers(&pod);
            let tested = containers.iter().find(|candidate| candidate.name == "c").unwrap();
            let restart_codes: Vec<_> =
                [0, 1, 42].into_iter().filter(|code| restarts(&pod, tested, *code)).collect();
            assert_eq!(restart_codes, expected, "{list} {container} {policy}");
        }
    }
}
