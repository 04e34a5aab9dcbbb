//! An admission policy can get objects as parameters. This module checks that the author of a
//! policy or binding may read these objects.
//!
//! Without this check, a user could write a policy whose messages reveal any Secret.

use serde_json::Value;
use skiff_api::catalogue::{FieldError, FieldReason};

use super::source::GROUP;
use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;
use crate::request::user::MASTERS;

pub(in crate::admission) struct ParamAccess;

impl Plugin for ParamAccess {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        let info = request.info;
        if !request.is_write()
            || info.api_group != GROUP
            || !info.subresource.is_empty()
            || request.user.in_group(MASTERS)
        {
            return Ok(());
        }
        let user = &request.user.name;
        let (field, problem) = match info.resource.as_str() {
            "validatingadmissionpolicies" | "mutatingadmissionpolicies" => {
                let kind = &object["spec"]["paramKind"];
                if kind.is_null() || is_spec_field_unchanged(request, object, "paramKind") {
                    return Ok(());
                }
                let (group, plural) = param_group_and_resource(request, kind);
                if request.user_has_permission("get", &group, &plural, "", "*") {
                    return Ok(());
                }
                let text = |field: &str| kind[field].as_str().unwrap_or_default();
                let problem = format!(
                    "user {user} must have \"get\" permission on all objects of the referenced \
                     paramKind (kind={}, apiVersion={})",
                    text("kind"),
                    text("apiVersion")
                );
                ("spec.paramKind", problem)
            }
            "validatingadmissionpolicybindings" | "mutatingadmissionpolicybindings" => {
                let reference = &object["spec"]["paramRef"];
                if reference.is_null()
                    || is_spec_field_unchanged(request, object, "paramRef")
                        && is_spec_field_unchanged(request, object, "policyName")
                {
                    return Ok(());
                }
                let text = |field: &str| reference[field].as_str().unwrap_or_default();
                let policy = object["spec"]["policyName"].as_str().unwrap_or_default();
                let policies = info.resource.replace("policybindings", "policies");
                let policy = request.objects.get(GROUP, &policies, "", policy);
                let (group, plural) = param_group_and_resource(
                    request,
                    policy.as_ref().map_or(&Value::Null, |policy| &policy["spec"]["paramKind"]),
                );
                let verb = if reference["selector"].is_object() { "list" } else { "get" };
                if request.user_has_permission(
                    verb,
                    &group,
                    &plural,
                    text("namespace"),
                    text("name"),
                ) {
                    return Ok(());
                }
                let problem = format!(
                    "user {user} does not have {verb:?} permission on the object referenced by \
                     paramRef"
                );
                ("spec.paramRef", problem)
            }
            _ => return Ok(()),
        };
        let error = FieldError {
            field: field.to_owned(),
            reason: FieldReason::Forbidden,
            value: Value::Null,
            detail: problem,
        };
        Err(request.invalid(vec![error]))
    }
}

fn is_spec_field_unchanged(request: &Attributes<'_>, object: &Value, field: &str) -> bool {
    request.old.is_some_and(|old| old["spec"][field] == object["spec"][field])
}

/// Returns the API group and the plural resource name of a `paramKind`. If the kind is unknown,
/// returns `*` for both, so that the user needs the permission for all resources.
fn param_group_and_resource(request: &Attributes<'_>, kind: &Value) -> (String, String) {
    let text = |field: &str| kind[field].as_str().unwrap_or_default();
    let (group, version) = text("apiVersion").split_once('/').unwrap_or(("", text("apiVersion")));
    match request.kinds.find_kind(group, version, text("kind")) {
        Some(resource) => (resource.group.to_owned(), resource.plural.to_owned()),
        None => ("*".to_owned(), "*".to_owned()),
    }
}
