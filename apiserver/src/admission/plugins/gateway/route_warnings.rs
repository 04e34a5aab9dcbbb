//! Warns the client if the target of a TrafficPolicy does not exist. The policy's status reports
//! this too, but `kubectl apply` does not show the status.

use serde_json::Value;
use skiff_api::gateway::{GROUP, POLICY_GROUP};
use skiff_api::meta;
use skiff_api::untyped::{items, text};
use skiff_diagnosis::names::nearest;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

pub(crate) struct RouteWarnings;

impl Plugin for RouteWarnings {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if request.is_write() && request.is_for(POLICY_GROUP, "trafficpolicies") {
            for target in items(&object["spec"]["targetRefs"]) {
                if let Some(warning) = missing_target_warning(request, target) {
                    request.recorder.warn(warning);
                }
            }
        }
        Ok(())
    }
}

fn missing_target_warning(request: &Attributes<'_>, target: &Value) -> Option<String> {
    let namespace = request.namespace();
    let kind = text(&target["kind"]);
    let name = text(&target["name"]);
    let (group, resource) = match kind {
        "Namespace" => {
            let advice = format!(
                "change the target to Namespace {namespace}, or create the policy in {name}"
            );
            return (name != namespace)
                .then(|| format!("the policy does not apply to Namespace {name}; {advice}"));
        }
        "Ingress" => ("networking.k8s.io", "ingresses".to_owned()),
        "Service" => ("", "services".to_owned()),
        _ => (GROUP, kind.to_lowercase() + "s"),
    };
    if request.objects.entry(group, &resource, namespace, name).is_some() {
        return None;
    }
    let may_list = request.user_has_permission("list", group, &resource, namespace, "");
    let existing = may_list.then(|| request.objects.list(group, &resource, namespace));
    let advice = match nearest(name, existing.iter().flatten().map(meta::name)) {
        Some(similar_name) => format!("did you mean {similar_name}?"),
        None => String::from("create it, or correct targetRefs"),
    };
    Some(format!(
        "{kind} {name} does not exist, so the policy has no effect on this target; {advice}"
    ))
}
