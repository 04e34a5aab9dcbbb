//! Decides whether an object is within the scopes of a ResourceQuota. Scopes restrict a quota to
//! certain pods.

use serde_json::Value;

use super::pod;
use crate::untyped::items;

/// Whether a quota with this `spec` counts `object`. Scopes select only pods, so an object of
/// another kind counts only if the quota has no scopes.
pub fn matches(spec: &Value, group: &str, resource: &str, object: &Value) -> bool {
    let is_pod = group.is_empty() && resource == "pods";
    let scopes = items(&spec["scopes"]);
    let expressions = items(&spec["scopeSelector"]["matchExpressions"]);
    scopes.iter().all(|scope| is_pod && is_pod_in_scope(scope, &Value::Null, object))
        && expressions.iter().all(|expression| {
            is_pod && is_pod_in_scope(&expression["scopeName"], expression, object)
        })
}

fn is_pod_in_scope(scope: &Value, expression: &Value, pod: &Value) -> bool {
    let has_deadline =
        || pod["spec"]["activeDeadlineSeconds"].as_i64().is_some_and(|seconds| seconds >= 0);
    match scope.as_str() {
        Some("Terminating") => has_deadline(),
        Some("NotTerminating") => !has_deadline(),
        Some("BestEffort") => pod::is_best_effort(pod),
        Some("NotBestEffort") => !pod::is_best_effort(pod),
        Some("CrossNamespacePodAffinity") => has_cross_namespace_affinity(&pod["spec"]["affinity"]),
        Some("PriorityClass") => matches_priority_class(expression, pod),
        _ => false,
    }
}

fn matches_priority_class(expression: &Value, pod: &Value) -> bool {
    let class = pod["spec"]["priorityClassName"].as_str().filter(|class| !class.is_empty());
    let is_listed = || {
        let mut values = items(&expression["values"]).iter();
        class.is_some_and(|class| values.any(|value| value == class))
    };
    match expression["operator"].as_str() {
        Some("In") => is_listed(),
        Some("NotIn") => !is_listed(),
        Some("DoesNotExist") => class.is_none(),
        // A scope in `spec.scopes` has no operator, and behaves like `Exists`.
        None | Some("Exists") => class.is_some(),
        Some(_) => false,
    }
}

/// Whether a pod's affinity or anti-affinity refers to other namespaces.
fn has_cross_namespace_affinity(affinity: &Value) -> bool {
    let crosses_namespaces = |term: &Value| {
        !term["namespaceSelector"].is_null()
            || term["namespaces"].as_array().is_some_and(|names| !names.is_empty())
    };
    ["podAffinity", "podAntiAffinity"].iter().any(|field| {
        let terms = |key: &str| items(&affinity[*field][key]).iter();
        terms("requiredDuringSchedulingIgnoredDuringExecution").any(crosses_namespaces)
            || terms("preferredDuringSchedulingIgnoredDuringExecution")
                .any(|weighted| crosses_namespaces(&weighted["podAffinityTerm"]))
    })
}
