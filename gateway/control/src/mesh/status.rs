//! Plans the statuses and Events that the mesh writes. This module does no I/O.
//!
//! The mesh and the gateway have different controller names, so each of them keeps the other's
//! entries in a route's status.

use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::mesh::{CONTROLLER, NAME};

use super::model::MeshModel;
use crate::kind::{Kind, ObjectKey};
use crate::objects::WatchedObjects;
use crate::policies::TrafficPolicyPlan;
use crate::problem::Problem;
use crate::publish::conditions::ObjectForStatusUpdate;
use crate::publish::route::{
    istio_policy_status, merge_status_entries, mesh_writes_status, route_conditions,
    traffic_policy_status,
};
use crate::publish::{PlannedWrite, plan_status_write, plan_warning_events};

/// Returns the status update and the Events that one object needs.
pub(super) fn plan_status_and_event_writes(
    objects: &WatchedObjects,
    model: &MeshModel,
    key: &ObjectKey,
    now: &str,
) -> Vec<PlannedWrite> {
    let Some(stored) = objects.get(key) else { return Vec::new() };
    let metadata = &stored.metadata();
    let observed = stored.status();
    let subject = ObjectForStatusUpdate { key, stored, metadata, observed: &observed, now };
    let mut desired = None;
    let mut warnings = model.istio.warnings(key);
    if let Some(parents) = model.routes.get(key) {
        let references = subject.parent_references();
        let desired_entries = parents.iter().map(|parent| {
            let reference = references.get(parent.index).cloned().unwrap_or_default();
            let conflict = model.conflicts.get(&(key.clone(), parent.index)).map(|winner| {
                let advice =
                    "a port can have only one kind of route; set different ports in parentRefs";
                Problem::new("Conflicted", format!("{winner} already uses the port, and {advice}"))
            });
            let refused = parent.refused.as_ref().or(conflict.as_ref());
            (reference, route_conditions(refused, &parent.rules))
        });
        let entries = merge_status_entries(
            CONTROLLER,
            subject,
            "parents",
            "parentRef",
            desired_entries.collect(),
        );
        desired = Some(json!({"parents": entries}));
    } else if let Some(plan) = model.policies.traffic.get(key) {
        let writes_status = mesh_writes_status(objects, plan)
            || must_report_missing_target_route(objects, plan, &observed);
        let guards_pods =
            plan.mesh.as_ref().is_some_and(|attachment| attachment.has_inbound_policies());
        let last_selectors = model.policies.last_selections.condition_message(key, &observed);
        let last_selectors = last_selectors.filter(|_| guards_pods);
        desired =
            writes_status.then(|| traffic_policy_status(objects, plan, subject, last_selectors));
        warnings.extend(plan.mesh.iter().filter_map(|attachment| attachment.problem.clone()));
        warnings.extend(route_policy_warning(model, plan));
    } else if Kind::ISTIO.contains(&key.kind) {
        let last_selectors = model.policies.last_selections.condition_message(key, &observed);
        desired = istio_policy_status(subject, last_selectors);
    }
    let status = plan_status_write(key, stored, desired);
    status.into_iter().chain(plan_warning_events(NAME, subject, &warnings)).collect()
}

/// Returns whether a TrafficPolicy targets a route that does not exist, and the policy's status
/// does not show `Accepted: False` yet.
///
/// Normally the gateway writes this status. But the cluster may have no gateway, so the mesh writes
/// it in this case. If a gateway runs, the gateway's status takes precedence.
fn must_report_missing_target_route(
    objects: &WatchedObjects,
    plan: &TrafficPolicyPlan,
    observed: &Value,
) -> bool {
    let mut targets = plan.targets.iter().map(|(key, _)| key);
    targets.clone().all(|key| Kind::MESH_ROUTES.contains(&key.kind))
        && targets.any(|key| objects.get(key).is_none())
        && !conditions::has(conditions::of(observed), "Accepted", "False")
}

/// Returns a warning about a TrafficPolicy that targets a route of the mesh. The warning is given
/// if the policy is invalid, or if clients can bypass it.
///
/// The warning becomes an Event instead of a status condition, because the policy's status may be
/// written by the gateway and not by the mesh.
fn route_policy_warning(model: &MeshModel, plan: &TrafficPolicyPlan) -> Option<Problem> {
    let is_attached =
        |key: &&ObjectKey| model.routes.get(key).is_some_and(|parents| !parents.is_empty());
    let route = plan.targets.iter().map(|(key, _)| key).find(is_attached)?;
    if let Some(cause) = &plan.policy.invalid {
        let hint = if cause.needs_secret { "; the mesh reads no Secrets" } else { "" };
        let message = format!("{route} responds to mesh members with 500: {cause}{hint}");
        return Some(Problem::new("Invalid", message));
    }
    let message = format!(
        "the mesh applies {route} on the client's side, so clients can bypass this policy; \
         target the Service to protect its pods"
    );
    plan.is_access_rule.then(|| Problem::new("GuardAtClient", message))
}
