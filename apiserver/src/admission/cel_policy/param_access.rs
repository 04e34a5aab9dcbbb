//! An admission policy can get objects as parameters. This module checks that the author of a
//! policy or binding may read these objects.
//!
//! Without this check, a user could write a policy whose messages reveal any Secret.

use k8s_openapi::api::admissionregistration::v1::{
    ParamKind, ValidatingAdmissionPolicyBindingSpec, ValidatingAdmissionPolicySpec,
};
use serde_json::Value;
use skiff_api::catalogue::{FieldError, FieldReason};

use super::params::find_param_resource;
use crate::admission::configurations::GROUP;
use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;
use crate::request::user::MASTERS;

pub(in crate::admission) struct ParamAccess;

// Mutating policies and their bindings refer to parameters with the same fields as validating
// ones, so this plug-in decodes both as the validating types.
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
        match info.resource.as_str() {
            "validatingadmissionpolicies" | "mutatingadmissionpolicies" => {
                check_policy(request, object)
            }
            "validatingadmissionpolicybindings" | "mutatingadmissionpolicybindings" => {
                check_binding(request, object)
            }
            _ => Ok(()),
        }
    }
}

/// Rejects a new or changed `paramKind`, unless the user may read all objects of that kind.
fn check_policy(request: &Attributes<'_>, policy: &Value) -> Result<(), ApiError> {
    let Some(kind) = param_kind_of(request, policy)? else { return Ok(()) };
    if param_kind_of(request, request.old_object_or_null())?.as_ref() == Some(&kind) {
        return Ok(());
    }
    let (group, plural) = param_group_and_resource(request, &kind);
    if request.user_has_permission("get", group, plural, "", "*") {
        return Ok(());
    }
    let problem = format!(
        "user {} must have \"get\" permission on all objects of the referenced paramKind \
         (kind={}, apiVersion={})",
        request.user.name,
        kind.kind.unwrap_or_default(),
        kind.api_version.unwrap_or_default()
    );
    Err(forbidden_field_error(request, "spec.paramKind", problem))
}

/// Rejects a new or changed reference to parameters, unless the user may read these objects.
fn check_binding(request: &Attributes<'_>, binding: &Value) -> Result<(), ApiError> {
    let old: ValidatingAdmissionPolicyBindingSpec =
        request.decode_spec(request.old_object_or_null())?;
    let new: ValidatingAdmissionPolicyBindingSpec = request.decode_spec(binding)?;
    let Some(reference) = &new.param_ref else { return Ok(()) };
    if old.param_ref == new.param_ref && old.policy_name == new.policy_name {
        return Ok(());
    }

    let policies = request.info.resource.replace("policybindings", "policies");
    let policy_name = new.policy_name.as_deref().unwrap_or_default();
    let policy = request.objects.get(GROUP, &policies, "", policy_name).unwrap_or_default();
    let kind = param_kind_of(request, &policy)?.unwrap_or_default();
    let (group, plural) = param_group_and_resource(request, &kind);

    let verb = if reference.selector.is_some() { "list" } else { "get" };
    let namespace = reference.namespace.as_deref().unwrap_or_default();
    let name = reference.name.as_deref().unwrap_or_default();
    if request.user_has_permission(verb, group, plural, namespace, name) {
        return Ok(());
    }
    let user = &request.user.name;
    let problem = format!(
        "user {user} does not have {verb:?} permission on the object referenced by paramRef"
    );
    Err(forbidden_field_error(request, "spec.paramRef", problem))
}

fn param_kind_of(request: &Attributes<'_>, policy: &Value) -> Result<Option<ParamKind>, ApiError> {
    Ok(request.decode_spec::<ValidatingAdmissionPolicySpec>(policy)?.param_kind)
}

/// Returns the API group and the plural resource name of a `paramKind`. If the kind is unknown,
/// returns `*` for both, so that the user needs the permission for all resources.
fn param_group_and_resource(
    request: &Attributes<'_>,
    kind: &ParamKind,
) -> (&'static str, &'static str) {
    let resource = find_param_resource(request, kind);
    resource.map_or(("*", "*"), |resource| (resource.group, resource.plural))
}

fn forbidden_field_error(request: &Attributes<'_>, field: &str, detail: String) -> ApiError {
    let error = FieldError {
        field: field.to_owned(),
        reason: FieldReason::Forbidden,
        value: Value::Null,
        detail,
    };
    request.invalid(vec![error])
}
