//! Decides whether an object is within the scopes of a ResourceQuota. Scopes restrict a quota to
//! certain pods or claims.

use serde_json::Value;

use super::pod;
use crate::untyped::items;

/// The fields of a claim that name a VolumeAttributesClass: the requested class, the current class
/// and the class to which the volume is being changed.
const ATTRIBUTES_CLASS_FIELDS: [&str; 3] = [
    "/spec/volumeAttributesClassName",
    "/status/currentVolumeAttributesClassName",
    "/status/modifyVolumeStatus/targetVolumeAttributesClassName",
];

/// Whether a quota with this `spec` counts `object`. Scopes select only pods and claims, so an
/// object of another kind counts only if the quota has no scopes.
pub fn matches(spec: &Value, group: &str, resource: &str, object: &Value) -> bool {
    let is_in_scope = |scope: &Value, expression: &Value| match (group, resource) {
        ("", "pods") => is_pod_in_scope(scope, expression, object),
        ("", "persistentvolumeclaims") => is_claim_in_scope(scope, expression, object),
        _ => false,
    };
    let scopes = items(&spec["scopes"]);
    let expressions = items(&spec["scopeSelector"]["matchExpressions"]);
    scopes.iter().all(|scope| is_in_scope(scope, &Value::Null))
        && expressions.iter().all(|expression| is_in_scope(&expression["scopeName"], expression))
}

fn is_claim_in_scope(scope: &Value, expression: &Value, claim: &Value) -> bool {
    if scope != "VolumeAttributesClass" {
        return false;
    }
    let classes = ATTRIBUTES_CLASS_FIELDS.iter().filter_map(|field| claim.pointer(field)?.as_str());
    let classes = Vec::from_iter(classes.filter(|class| !class.is_empty()));
    if classes.is_empty() {
        return matches_class(expression, None);
    }
    classes.into_iter().any(|class| matches_class(expression, Some(class)))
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
        Some("PriorityClass") => {
            let class = pod["spec"]["priorityClassName"].as_str();
            matches_class(expression, class.filter(|class| !class.is_empty()))
        }
        _ => false,
    }
}

/// Whether an expression of a scope selector selects an object with this class.
fn matches_class(expression: &Value, class: Option<&str>) -> bool {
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
