//! Policies of a Job: `podFailurePolicy` judges failed pods, `successPolicy` ends a
//! job early. Pure.

use k8s_openapi::api::batch::v1::{
    JobSpec, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule, SuccessPolicy,
};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use skiff_api::indexes::Indexes;

use crate::framework::meta;
use crate::framework::pods;

/// Consequence of a pod's failure for its job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Failure {
    /// It counts towards the limits.
    Counts,
    /// It does not count; the pod is replaced.
    Ignored,
    /// The pod's index is not retried.
    EndsIndex,
    /// The job fails, for this reason.
    EndsJob(String),
}

/// Whether a pod is replaced only once it has failed, not while it is being deleted.
pub(super) fn replaces_only_failed(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

/// Whether the pod failed. Unless the job replaces only failed pods, a pod being
/// deleted counts as failed: its node may be gone and never report it.
pub(super) fn has_failed(spec: &JobSpec, pod: &Pod) -> bool {
    let phase = pods::phase(pod);
    phase == "Failed"
        || (!replaces_only_failed(spec) && meta::is_deleting(&pod.metadata) && phase != "Succeeded")
}

/// Judges a failed pod by the first rule that it matches.
pub(super) fn judge(spec: &JobSpec, pod: &Pod) -> Failure {
    let rules = spec.pod_failure_policy.iter().flat_map(|policy| &policy.rules).enumerate();
    for (nth, rule) in rules {
        let Some(why) = matches(rule, pod) else { continue };
        return match rule.action.as_str() {
            "Ignore" => Failure::Ignored,
            "FailIndex" => Failure::EndsIndex,
            "FailJob" => Failure::EndsJob(format!("{why} matching FailJob rule at index {nth}")),
            _ => Failure::Counts,
        };
    }
    Failure::Counts
}

/// The match of the pod with the rule, in the words of the condition.
fn matches(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let namespace = meta::namespace(&pod.metadata);
    let name = meta::name(&pod.metadata);
    let status = pod.status.as_ref()?;
    if let Some(codes) = &rule.on_exit_codes {
        let containers = status.container_statuses.iter().chain(&status.init_container_statuses);
        let (container, code) =
            containers.flatten().find_map(|container| exit_code(codes, container))?;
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

/// The container's name and exit code, if it failed with a code of the rule.
fn exit_code<'a>(
    codes: &PodFailurePolicyOnExitCodesRequirement,
    container: &'a ContainerStatus,
) -> Option<(&'a str, i32)> {
    let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
    let named = codes.container_name.as_ref().is_none_or(|name| *name == container.name);
    let meant = match codes.operator.as_str() {
        "In" => codes.values.contains(&code),
        "NotIn" => !codes.values.contains(&code),
        _ => false,
    };
    (named && meant && code != 0).then_some((container.name.as_str(), code))
}

/// The rule that the succeeded indexes satisfy, in the words of the condition.
pub(super) fn is_enough(
    policy: Option<&SuccessPolicy>,
    completions: i32,
    succeeded: &Indexes,
) -> Option<String> {
    let rules = policy.into_iter().flat_map(|policy| &policy.rules);
    let met = rules.enumerate().find(|(_, rule)| match &rule.succeeded_indexes {
        Some(wanted) => {
            let wanted = Indexes::parse(wanted, completions);
            let done = wanted.count_shared(succeeded);
            done > 0
                && (done == wanted.count()
                    || rule.succeeded_count.is_some_and(|count| done >= count))
        }
        None => rule.succeeded_count.is_some_and(|count| succeeded.count() >= count.max(1)),
    });
    met.map(|(nth, _)| format!("Matched rules at index {nth}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::typed;

    fn spec(rules: Value) -> JobSpec {
        typed(json!({ "podFailurePolicy": { "rules": rules },
            "template": {} }))
    }

    fn failed(code: i32, condition: &str) -> Pod {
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
        let codes = |action: &str, operator: &str, values: Value| json!({ "action": action, "onExitCodes": { "operator": operator, "values": values } });
        let disrupted = json!({ "action": "Ignore",
            "onPodConditions": [{ "type": "DisruptionTarget", "status": "True" }] });
        let rules = spec(json!([
            disrupted,
            codes("FailJob", "In", json!([42])),
            codes("FailIndex", "In", json!([43])),
            codes("Count", "In", json!([1])),
            codes("FailJob", "NotIn", json!([1, 2])),
        ]));
        let ends_job = |code, nth| {
            Failure::EndsJob(format!(
                "Container main for pod a/sum-x failed with exit code {code} matching FailJob rule at index {nth}"
            ))
        };
        let cases = [
            ("evicted", failed(42, "DisruptionTarget"), Failure::Ignored),
            ("the code that ends all", failed(42, "Ready"), ends_job(42, 1)),
            ("the code that ends one", failed(43, "Ready"), Failure::EndsIndex),
            ("a counted code", failed(1, "Ready"), Failure::Counts),
            ("in no rule", failed(2, "Ready"), Failure::Counts),
            ("none of the others", failed(7, "Ready"), ends_job(7, 4)),
        ];
        for (name, pod, expected) in cases {
            assert_eq!(judge(&rules, &pod), expected, "{name}");
        }
        assert_eq!(judge(&JobSpec::default(), &failed(42, "Ready")), Failure::Counts);
    }

    #[test]
    fn a_success_rule_matches_indexes_and_their_number() {
        let met = |rule: Value, succeeded: &str| {
            let policy: SuccessPolicy = typed(json!({ "rules": [rule] }));
            is_enough(Some(&policy), 10, &Indexes::parse(succeeded, 10)).is_some()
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
            assert_eq!(met(rule, succeeded), expected, "{name}");
        }
    }
}
