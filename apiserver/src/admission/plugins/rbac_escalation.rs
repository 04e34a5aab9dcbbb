//! Prevents privilege escalation through RBAC. Rejects a role or binding if it grants permissions
//! that the requesting user does not have.

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, RoleBinding};
use serde_json::Value;

use crate::admission::{Attributes, Plugin};
use crate::authz::CATCH_UP_TIMEOUT;
use crate::authz::coverage::uncovered;
use crate::authz::rbac::{GROUP, RoleFields, RoleRef, Rule, allow_all_rules};
use crate::error::ApiError;
use crate::request::user::MASTERS;

pub(crate) struct PreventRbacEscalation;

impl Plugin for PreventRbacEscalation {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !needs_escalation_check(request) {
            return Ok(());
        }
        // Allow an update that changes only bookkeeping fields, such as owner references. The
        // garbage collector has few permissions, but it must be able to release any role or
        // binding.
        let old = request.old_object_or_null();
        if without_bookkeeping_fields(old) == without_bookkeeping_fields(object) {
            return Ok(());
        }
        let user = request.user;
        let info = request.info;
        let resource = info.resource.as_str();
        match resource {
            "roles" | "clusterroles" => {
                if request.user_has_permission(
                    "escalate",
                    GROUP,
                    resource,
                    &info.namespace,
                    &info.name,
                ) {
                    return Ok(());
                }
                // An aggregation rule can select any ClusterRole, so only a user who has all
                // permissions may use one.
                let has_aggregation_rule = |role| {
                    request.decode(role).map(|role: ClusterRole| role.aggregation_rule.is_some())
                };
                if resource == "clusterroles"
                    && (has_aggregation_rule(object)? || has_aggregation_rule(old)?)
                {
                    let user_rules =
                        request.policy_cache.policy(|policy| policy.rules_for(user, ""));
                    if !uncovered(&user_rules, &allow_all_rules()).is_empty() {
                        return Err(request.forbidden(
                            "must have cluster-admin privileges to use an aggregationRule",
                        ));
                    }
                }
                let role: RoleFields = request.decode(object)?;
                check_user_has_permissions(request, &role.rules)
            }
            "rolebindings" | "clusterrolebindings" => {
                let reference = match resource {
                    "rolebindings" => request.decode::<RoleBinding>(object)?.role_ref,
                    _ => request.decode::<ClusterRoleBinding>(object)?.role_ref,
                };
                let name = &reference.name;
                // Validation has already rejected a `roleRef` of any kind other than Role or
                // ClusterRole.
                let (kind, role) = match reference.kind.as_str() {
                    "Role" => ("roles", RoleRef::Namespaced(name.clone())),
                    _ => ("clusterroles", RoleRef::Cluster(name.clone())),
                };
                if request.user_has_permission("bind", GROUP, kind, &info.namespace, name) {
                    return Ok(());
                }
                let rules = request
                    .policy_cache
                    .policy(|policy| policy.role(&role, &info.namespace).map(<[Rule]>::to_vec));
                match rules {
                    Some(rules) => check_user_has_permissions(request, &rules),
                    // Reject a binding to a missing role, because a role that is created later
                    // could grant anything.
                    None => Err(ApiError::not_found(GROUP, kind, name)),
                }
            }
            _ => Ok(()),
        }
    }
}

/// Waits until the RBAC cache contains the newest roles, if the request needs an escalation check.
/// Clients usually create a binding immediately after its role.
pub(crate) async fn wait_for_newest_roles(request: &Attributes<'_>) -> Result<(), ApiError> {
    if needs_escalation_check(request) {
        request.objects.store().snapshot_latest().await?;
        request.policy_cache.catch_up(CATCH_UP_TIMEOUT).await;
    }
    Ok(())
}

fn needs_escalation_check(request: &Attributes<'_>) -> bool {
    request.is_write() && request.info.api_group == GROUP && !request.user.in_group(MASTERS)
}

/// Returns a copy of a role or binding without the metadata fields that cannot grant permissions.
/// Labels are kept, because they can grant permissions through ClusterRole aggregation.
fn without_bookkeeping_fields(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        for field in ["ownerReferences", "finalizers", "managedFields", "resourceVersion"] {
            metadata.remove(field);
        }
    }
    object
}

/// Rejects the request unless the user already has all the permissions in `rules`.
fn check_user_has_permissions(request: &Attributes<'_>, rules: &[Rule]) -> Result<(), ApiError> {
    let user = request.user;
    let owned =
        request.policy_cache.policy(|policy| policy.rules_for(user, &request.info.namespace));
    let missing = uncovered(&owned, rules);
    if missing.is_empty() {
        return Ok(());
    }
    let lines: Vec<String> = missing.iter().map(format_rule).collect();
    Err(request.forbidden(format!(
        "user {:?} (groups={:?}) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        user.groups,
        lines.join("\n")
    )))
}

fn format_rule(rule: &Rule) -> String {
    let parts = [
        ("APIGroups", &rule.api_groups),
        ("Resources", &rule.resources),
        ("ResourceNames", &rule.resource_names),
        ("NonResourceURLs", &rule.non_resource_urls),
        ("Verbs", &rule.verbs),
    ];
    let shown: Vec<String> = parts
        .iter()
        .filter(|(_, values)| !values.is_empty())
        .map(|(name, values)| format!("{name}:{values:?}"))
        .collect();
    format!("{{{}}}", shown.join(", "))
}
