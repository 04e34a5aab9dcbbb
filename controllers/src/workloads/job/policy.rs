//! Applies the two policies of a Job. `podFailurePolicy` decides what the failure of a pod means
//! for the Job. `successPolicy` lets a Job succeed early. This module does no I/O.

use k8s_openapi::api::batch::v1::{
    JobSpec, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule, SuccessPolicy,
};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use skiff_api::indexes::Indexes;

use crate::framework::meta;
use crate::framework::pods;

/// The action that the pod failure policy takes for a failed pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FailureAction {
    /// The failure counts towards the Job's back-off limits.
    Count,
    /// The failure does not count towards the back-off limits, and the pod is replaced.
    Ignore,
    /// The pod's completion index fails, and is not retried.
    FailIndex,
    /// The whole Job fails. The string is the message for the Job's condition.
    FailJob(String),
}

/// Returns whether the Job replaces a pod only when the pod has reached the phase `Failed`.
/// Otherwise, the Job already replaces a pod that is terminating.
pub(super) fn replaces_only_failed_pods(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

/// Returns whether the Job treats the pod as failed.
///
/// A terminating pod also counts as failed, because its node may be gone and may never report the
/// pod's result. This does not apply if the Job replaces only failed pods.
pub(super) fn has_pod_failed(spec: &JobSpec, pod: &Pod) -> bool {
    match pods::phase(pod) {
        "Failed" => true,
        "Succeeded" => false,
        _ => !replaces_only_failed_pods(spec) && meta::is_deleting(&pod.metadata),
    }
}

/// Returns the action of the first rule in the pod failure policy that matches the failed pod. If
/// no rule matches, the failure counts.
pub(super) fn failure_action_for_pod(spec: &JobSpec, pod: &Pod) -> FailureAction {
    let rules = spec.pod_failure_policy.iter().flat_map(|policy| &policy.rules).enumerate();
    for (rule_index, rule) in rules {
        let Some(description) = describe_rule_match(rule, pod) else { continue };
        return match rule.action.as_str() {
            "Ignore" => FailureAction::Ignore,
            "FailIndex" => FailureAction::FailIndex,
            "FailJob" => FailureAction::FailJob(format!(
                "{description} matching FailJob rule at index {rule_index}"
            )),
            _ => FailureAction::Count,
        };
    }
    FailureAction::Count
}

/// If `rule` matches the pod, describes the match for the message of the Job's condition. Returns
/// `None` if the rule does not match.
fn describe_rule_match(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let namespace = meta::namespace(&pod.metadata);
    let name = meta::name(&pod.metadata);
    let status = pod.status.as_ref()?;
    if let Some(codes) = &rule.on_exit_codes {
        let containers = status.container_statuses.iter().chain(&status.init_container_statuses);
        let (container, code) =
            containers.flatten().find_map(|container| matching_exit_code(codes, container))?;
        return Some(format!(
            "Container {container} for pod {namespace}/{name} failed with exit code {code}"
        ));
    }
    let patterns = rule.on_pod_conditions.as_deref().unwrap_or_default();
    let condition = status.conditions.iter().flatten().find(|condition| {
        patterns.iter().any(|pattern| {
            pattern.type_ == condition.type_
                && pattern.status.as_deref().unwrap_or("True") == condition.status
        })
    })?;
    Some(format!("Pod {namespace}/{name} has condition {}", condition.type_))
}

/// If the container failed and its exit code matches `codes`, returns the container's name and exit
/// code.
fn matching_exit_code<'a>(
    codes: &PodFailurePolicyOnExitCodesRequirement,
    container: &'a ContainerStatus,
) -> Option<(&'a str, i32)> {
    let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
    let matches_container =
        codes.container_name.as_ref().is_none_or(|name| *name == container.name);
    let matches_code = match codes.operator.as_str() {
        "In" => codes.values.contains(&code),
        "NotIn" => !codes.values.contains(&code),
        _ => false,
    };
    (matches_container && matches_code && code != 0).then_some((container.name.as_str(), code))
}

/// Checks whether the `succeeded` indexes satisfy a rule of the success policy. If they do, returns
/// the message for the Job's condition.
pub(super) fn success_policy_match_message(
    policy: Option<&SuccessPolicy>,
    completions: i32,
    succeeded: &Indexes,
) -> Option<String> {
    let rules = policy.into_iter().flat_map(|policy| &policy.rules);
    for (rule_index, rule) in rules.enumerate() {
        let is_satisfied = match &rule.succeeded_indexes {
            Some(text) => {
                let listed = Indexes::parse(text, completions);
                let listed_successes = listed.count_shared(succeeded);
                let have_all_succeeded = listed_successes == listed.count();
                let have_enough_succeeded =
                    rule.succeeded_count.is_some_and(|count| listed_successes >= count);
                listed_successes > 0 && (have_all_succeeded || have_enough_succeeded)
            }
            None => rule.succeeded_count.is_some_and(|count| succeeded.count() >= count.max(1)),
        };
        if is_satisfied {
            return Some(format!("Matched rules at index {rule_index}"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::typed;

    fn spec_with_failure_rules(rules: Value) -> JobSpec {
        typed(json!({ "podFailurePolicy": { "rules": rules },
            "template": {} }))
    }

    fn failed_pod(code: i32, condition: &str) -> Pod {
        typed(json!({
            "metadata": { "namespace": "a", "name": "sum-x" },
            "status": {
                "phase": "Failed",
                "conditions": [{ "type": condition, "status": "True" }],
                "containerStatuses": [
                    { "name": "side", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                        "state": { "terminated": { "exitCode": 0 } } },
                    { "name": "main", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                        "state": { "terminated": { "exitCode": code } } },
                ],
            },
        }))
    }

    #[test]
    fn the_first_rule_that_matches_decides() {
        let exit_code_rule = |action: &str, operator: &str, values: Value| json!({ "action": action, "onExitCodes": { "operator": operator, "values": values } });
        let disrupted = json!({ "action": "Ignore",
            "onPodConditions": [{ "type": "DisruptionTarget", "status": "True" }] });
        let rules = spec_with_failure_rules(json!([
            disrupted,
            exit_code_rule("FailJob", "In", json!([42])),
            exit_code_rule("FailIndex", "In", json!([43])),
            exit_code_rule("Count", "In", json!([1])),
            exit_code_rule("FailJob", "NotIn", json!([1, 2])),
        ]));
        let ends_job = |code, nth| {
            FailureAction::FailJob(format!(
                "Container main for pod a/sum-x failed with exit code {code} matching FailJob \
                 rule at index {nth}"
            ))
        };
        let cases = [
            ("evicted", failed_pod(42, "DisruptionTarget"), FailureAction::Ignore),
            ("the code that ends all", failed_pod(42, "Ready"), ends_job(42, 1)),
            ("the code that ends one", failed_pod(43, "Ready"), FailureAction::FailIndex),
            ("a counted code", failed_pod(1, "Ready"), FailureAction::Count),
            ("in no rule", failed_pod(2, "Ready"), FailureAction::Count),
            ("none of the others", failed_pod(7, "Ready"), ends_job(7, 4)),
        ];
        for (name, pod, expected) in cases {
            assert_eq!(failure_action_for_pod(&rules, &pod), expected, "{name}");
        }
        assert_eq!(
            failure_action_for_pod(&JobSpec::default(), &failed_pod(42, "Ready")),
            FailureAction::Count
        );
    }

    #[test]
    fn a_success_rule_matches_indexes_and_their_number() {
        let is_satisfied = |rule: Value, succeeded: &str| {
            let policy: SuccessPolicy = typed(json!({ "rules": [rule] }));
            success_policy_match_message(Some(&policy), 10, &Indexes::parse(succeeded, 10))
                .is_some()
        };
        let cases = [
            ("the leader", json!({ "succeededIndexes": "0" }), "0,5", true),
            ("not the leader", json!({ "succeededIndexes": "0" }), "1-5", false),
            ("any three", json!({ "succeededCount": 3 }), "1,4,9", true),
            ("only two", json!({ "succeededCount": 3 }), "1,4", false),
            (
                "two of these",
                json!({ "succeededIndexes": "0-4", "succeededCount": 2 }),
                "1,4",
                true,
            ),
            (
                "one of these",
                json!({ "succeededIndexes": "0-4", "succeededCount": 2 }),
                "1,5",
                false,
            ),
            ("beyond the job", json!({ "succeededIndexes": "20" }), "0-9", false),
        ];
        for (name, rule, succeeded, expected) in cases {
            assert_eq!(is_satisfied(rule, succeeded), expected, "{name}");
        }
    }
}
