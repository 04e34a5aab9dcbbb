//! RoutePolicies: refuses a TrafficPolicy with access rules if its target's requests do not pass
//! through Skiff's gateway, which is the only proxy that would enforce these rules.
//!
//! A target that does not exist yet is accepted, because a manifest may list the policy first.
//! So the plug-in also refuses a target's class or parents if they would bypass a stored policy.
//!
//! Left out: a write of a class, or of a parent in another namespace. One namespace's policy must
//! not block such a write, so a controller reports the bypass in the policy's status.

use serde_json::Value;
use skiff_api::gateway::POLICY_GROUP;
use skiff_api::gateway::coverage::{RoutingKind, RoutingObjects, find_bypasses};
use skiff_api::mesh::policy::has_access_rule;
use skiff_api::meta;

use crate::admission::{Attributes, Plugin};
use crate::authz::typed::spec_of;
use crate::error::ApiError;

pub(crate) struct RoutePolicies;

impl Plugin for RoutePolicies {
    fn validate(&self, request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
        if !request.is_write() || request.namespace().is_empty() {
            return Ok(());
        }
        let is_kind = |kind: RoutingKind| request.is_for(kind.group(), kind.plural());
        if RoutingKind::ALL.into_iter().any(is_kind) {
            check_target(request, object)
        } else if request.is_for(POLICY_GROUP, "trafficpolicies") {
            check_policy(request, object)
        } else {
            Ok(())
        }
    }
}

fn check_policy(request: &Attributes<'_>, policy: &Value) -> Result<(), ApiError> {
    let spec = spec_of(policy);
    let is_unchanged = spec_of(request.old_object_or_null()) == spec;
    if is_unchanged || !has_access_rule(spec) {
        return Ok(());
    }
    let stored = StoredObjects { request, written: None };
    match find_bypasses(&stored, request.namespace(), policy).first() {
        Some(bypass) => {
            Err(request.forbidden(format!("the policy would not be enforced, because {bypass}")))
        }
        None => Ok(()),
    }
}

/// Refuses a write after which a stored policy of the same namespace is no longer enforced.
fn check_target(request: &Attributes<'_>, object: &Value) -> Result<(), ApiError> {
    let namespace = request.namespace();
    for policy in request.objects.list(POLICY_GROUP, "trafficpolicies", namespace) {
        if !has_access_rule(spec_of(&policy)) {
            continue;
        }
        let [before, after] = [None, Some(object)]
            .map(|written| find_bypasses(&StoredObjects { request, written }, namespace, &policy));
        let added = after.iter().find(|new| before.iter().all(|old| old.target != new.target));
        if let Some(bypass) = added {
            let name = meta::name(&policy);
            let why = format!("TrafficPolicy {name} would not be enforced, because {bypass}");
            return Err(request.forbidden(why));
        }
    }
    Ok(())
}

/// The objects in the store. If `written` is given, it takes the place of the request's stored
/// object.
struct StoredObjects<'a, 'b> {
    request: &'a Attributes<'b>,
    written: Option<&'a Value>,
}

impl RoutingObjects for StoredObjects<'_, '_> {
    fn get(&self, kind: RoutingKind, namespace: &str, name: &str) -> Option<Value> {
        let request = self.request;
        let is_written =
            request.is_for(kind.group(), kind.plural()) && request.namespace() == namespace;
        let written = self.written.filter(|object| is_written && meta::name(object) == name);
        let stored = || request.objects.get(kind.group(), kind.plural(), namespace, name);
        written.cloned().or_else(stored)
    }

    fn ingress_classes(&self) -> Vec<Value> {
        let kind = RoutingKind::IngressClass;
        self.request.objects.list(kind.group(), kind.plural(), "")
    }
}
