//! LimitRanger: applies the LimitRanges of a namespace to its pods and PersistentVolumeClaims. It
//! fills in default requests and limits, and enforces the minimums, maximums and ratios.
//!
//! Unlike in Kubernetes, no defaults are filled in when a pod is resized.

use k8s_openapi::api::core::v1::{LimitRangeItem, LimitRangeSpec, ResourceRequirements};
use serde::Deserialize;
use serde_json::{Value, json};
use skiff_api::messages::{RATIO_PER, USAGE_PER};
use skiff_api::quantity::Quantity;
use skiff_api::untyped::{Place as _, text};
use skiff_api::{meta, quota};

use crate::admission::typed::parse_amounts;
use crate::admission::{Attributes, Operation, Plugin, containers_mut};
use crate::authz::typed::{ResourceList, spec_of};
use crate::error::ApiError;

/// The pod annotation that lists the requests and limits that got default values. Kubernetes has
/// the same annotation.
const DEFAULTS_ANNOTATION: &str = "kubernetes.io/limit-ranger";

/// The fields of a pod's spec that list containers. Each field is paired with the word for such a
/// container in the pod annotation `kubernetes.io/limit-ranger`.
const CONTAINER_LISTS: [(&str, &str); 2] =
    [("containers", "container"), ("initContainers", "init container")];

pub(crate) struct LimitRanger;

/// A view of the containers in a pod's spec.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Containers {
    containers: Option<Vec<WithResources>>,
    init_containers: Option<Vec<WithResources>>,
}

/// A view of a container, or of a claim's spec.
#[derive(Default, Deserialize)]
struct WithResources {
    resources: Option<ResourceRequirements>,
}

impl Plugin for LimitRanger {
    fn mutate(&self, request: &Attributes<'_>, pod: &mut Value) -> Result<(), ApiError> {
        if !request.creates("", "pods") {
            return Ok(());
        }
        let mut applied_defaults = Vec::new();
        for limit in limits_of_namespace(request)? {
            if limit.type_ != "Container" {
                continue;
            }
            // Each tuple has the field in a container's `resources`, its default values, and the
            // word for the annotation.
            let fields = [
                ("requests", limit.default_request.unwrap_or_default(), "request"),
                ("limits", limit.default.unwrap_or_default(), "limit"),
            ];
            for (list, container_type) in CONTAINER_LISTS {
                for container in containers_mut(pod, list) {
                    for (field, defaults, word) in &fields {
                        let filled = fill_in_default_resources(container, field, defaults);
                        if !filled.is_empty() {
                            let name = text(&container["name"]);
                            let filled = filled.join(", ");
                            applied_defaults
                                .push(format!("{filled} {word} for {container_type} {name}"));
                        }
                    }
                }
            }
        }
        if !applied_defaults.is_empty() {
            let note = format!("LimitRanger plugin set: {}", applied_defaults.join("; "));
            pod.put(&["metadata", "annotations", DEFAULTS_ANNOTATION], note);
        }
        Ok(())
    }

    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let is_claim = request.is_for("", "persistentvolumeclaims") && request.is_write();
        let is_resize = request.operation == Operation::Update && request.is_for("", "pods/resize");
        if !is_claim && !is_resize && !request.creates("", "pods") {
            return Ok(());
        }
        // Do not check a terminating object. A claim that was created before the LimitRange may
        // violate it, but its finalizers must still be removable.
        if request.old.is_some_and(meta::is_deleting) {
            return Ok(());
        }
        let mut messages = Vec::new();
        for limit in limits_of_namespace(request)? {
            let limited = match limit.type_.as_str() {
                "Container" if !is_claim => resources_of_containers(request, object)?,
                "Pod" if !is_claim => vec![request.decode(&total_pod_resources(object))?],
                "PersistentVolumeClaim" if is_claim => {
                    let spec: WithResources = request.view(spec_of(object))?;
                    vec![spec.resources.unwrap_or_default()]
                }
                _ => continue,
            };
            for resources in &limited {
                messages.extend(limit_violations(&limit, resources));
            }
        }
        match messages.as_slice() {
            [] => Ok(()),
            [violation] => Err(request.forbidden(violation)),
            many => Err(request.forbidden(format!("[{}]", many.join(", ")))),
        }
    }
}

/// Returns the items of all LimitRanges in the request's namespace.
fn limits_of_namespace(request: &Attributes<'_>) -> Result<Vec<LimitRangeItem>, ApiError> {
    let mut limits = Vec::new();
    for range in request.objects.list("", "limitranges", &request.info.namespace) {
        limits.extend(request.decode_spec::<LimitRangeSpec>(&range)?.limits);
    }
    Ok(limits)
}

/// Returns the requests and limits of each regular container, and then of each init container.
fn resources_of_containers(
    request: &Attributes<'_>,
    pod: &Value,
) -> Result<Vec<ResourceRequirements>, ApiError> {
    let spec: Containers = request.view(spec_of(pod))?;
    let containers = spec.containers.into_iter().chain(spec.init_containers).flatten();
    Ok(containers.map(|container| container.resources.unwrap_or_default()).collect())
}

/// Fills in defaults for the resources that a container does not set. `field` selects
/// `resources.requests` or `resources.limits`. Returns the sorted names of the resources that were
/// filled in.
fn fill_in_default_resources(
    container: &mut Value,
    field: &str,
    defaults: &ResourceList,
) -> Vec<String> {
    if defaults.is_empty() {
        return Vec::new();
    }
    let slot = container.place(&["resources", field]);
    if slot.is_null() {
        *slot = json!({});
    }
    let Some(container_amounts) = slot.as_object_mut() else { return Vec::new() };
    let mut filled = Vec::new();
    for (resource, value) in defaults {
        if !container_amounts.contains_key(resource) {
            container_amounts.insert(resource.clone(), json!(value));
            filled.push(resource.clone());
        }
    }
    filled
}

/// Returns the total resource requests and limits of a pod.
fn total_pod_resources(pod: &Value) -> Value {
    let total = |field: &str| quota::render(&quota::amounts(pod, field));
    json!({ "requests": total("requests"), "limits": total("limits") })
}

/// Returns a message for each bound in `limit` that `resources` violates. `limit` is an item of a
/// LimitRange.
fn limit_violations(limit: &LimitRangeItem, resources: &ResourceRequirements) -> Vec<String> {
    let kind = limit.type_.as_str();
    // A claim has only requests, no limits.
    let is_claim = kind == "PersistentVolumeClaim";
    let requests = parse_amounts(resources.requests.as_ref());
    let caps = parse_amounts(resources.limits.as_ref());
    let mut violations = Vec::new();
    for (resource, min) in parse_amounts(limit.min.as_ref()) {
        let request = requests.get(&resource).copied();
        let cap = caps.get(&resource).copied();
        let bound = format!("minimum {resource} {USAGE_PER} {kind} is {min}");
        match (request, cap) {
            (None, _) => violations.push(format!("{bound}.  No request is specified")),
            (Some(request), _) if request < min => {
                violations.push(format!("{bound}, but request is {request}"));
            }
            (_, Some(cap)) if !is_claim && cap < min => {
                violations.push(format!("{bound}, but limit is {cap}"))
            }
            _ => {}
        }
    }
    for (resource, max) in parse_amounts(limit.max.as_ref()) {
        let request = requests.get(&resource).copied();
        let cap = caps.get(&resource).copied();
        let bound = format!("maximum {resource} {USAGE_PER} {kind} is {max}");
        match (request, cap) {
            (None, _) if is_claim => violations.push(format!("{bound}.  No request is specified")),
            (_, None) if !is_claim => violations.push(format!("{bound}.  No limit is specified")),
            (_, Some(cap)) if !is_claim && cap > max => {
                violations.push(format!("{bound}, but limit is {cap}"));
            }
            (Some(request), _) if request > max => {
                violations.push(format!("{bound}, but request is {request}"));
            }
            _ => {}
        }
    }
    if is_claim {
        return violations;
    }
    for (resource, ratio) in parse_amounts(limit.max_limit_request_ratio.as_ref()) {
        // Check that the limit divided by the request does not exceed `maxLimitRequestRatio`. Use
        // integers, because in floating point 2.1 / 0.7 is slightly more than 3.
        let millis =
            |amount: Option<&Quantity>| amount.map_or(0, |amount| i128::from(amount.millis()));
        let why = match (millis(requests.get(&resource)), millis(caps.get(&resource))) {
            (0, _) => "no request is specified or request is 0".to_owned(),
            (_, 0) => "no limit is specified or limit is 0".to_owned(),
            (request, cap) if cap * 1000 <= request * i128::from(ratio.millis()) => continue,
            (request, cap) => format!("provided ratio is {:.6}", cap as f64 / request as f64),
        };
        let bound = format!("{resource} max limit to request {RATIO_PER} {kind} is {ratio}");
        violations.push(format!("{bound}, but {why}"));
    }
    violations
}

#[cfg(test)]
mod tests {
    use skiff_codec::decode;

    use super::*;

    fn violations_of(limit: &Value, resources: &Value) -> Vec<String> {
        limit_violations(&decode(limit).unwrap(), &decode(resources).unwrap())
    }

    #[test]
    fn violations_have_upstreams_wording() {
        let limit = json!({
            "type": "Container",
            "min": { "cpu": "100m" },
            "max": { "memory": "1Gi" },
            "maxLimitRequestRatio": { "cpu": "2" },
        });
        let resources = |cpu: (&str, &str), memory: &str| json!({ "requests": { "cpu": cpu.0 }, "limits": { "cpu": cpu.1, "memory": memory } });
        let cases = [
            (resources(("100m", "200m"), "1Gi"), vec![]),
            (
                resources(("50m", "100m"), "1Gi"),
                vec!["minimum cpu usage per Container is 100m, but request is 50m"],
            ),
            (
                resources(("100m", "100m"), "2Gi"),
                vec!["maximum memory usage per Container is 1Gi, but limit is 2Gi"],
            ),
            (
                resources(("100m", "300m"), "1Gi"),
                vec![
                    "cpu max limit to request ratio per Container is 2, but provided ratio is \
                     3.000000",
                ],
            ),
        ];
        for (resources, expected) in cases {
            assert_eq!(violations_of(&limit, &resources), expected);
        }
    }

    #[test]
    fn a_ratio_may_be_reached_exactly() {
        let limit = json!({ "type": "Container", "maxLimitRequestRatio": { "cpu": "3" } });
        for (cap, broken) in [("2100m", 0), ("2101m", 1), ("0", 1)] {
            let resources = json!({ "requests": { "cpu": "700m" }, "limits": { "cpu": cap } });
            assert_eq!(violations_of(&limit, &resources).len(), broken, "{cap}");
        }
    }

    #[test]
    fn defaults_fill_gaps_only() {
        let mut container = json!({ "resources": { "limits": { "cpu": "2" } } });
        let filled = fill_in_default_resources(
            &mut container,
            "limits",
            &decode(&json!({ "cpu": "1", "memory": "1Gi" })).unwrap(),
        );
        assert_eq!(filled, ["memory"]);
        assert_eq!(container["resources"]["limits"], json!({ "cpu": "2", "memory": "1Gi" }));
    }

    #[test]
    fn init_containers_do_not_add_up() {
        let with = |cpu: &str| json!({ "resources": { "requests": { "cpu": cpu } } });
        let pod = json!({ "spec": { "containers": [with("100m"), with("200m")], "initContainers": [with("250m")] } });
        assert_eq!(total_pod_resources(&pod)["requests"]["cpu"], "300m");
    }
}
