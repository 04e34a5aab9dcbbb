//! Plans the mesh's statuses and Events. Pure.
//!
//! The mesh has a controller name of its own, so it and the gateway keep each other's entries.

use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::mesh::{CONTROLLER, NAME};

use super::model::Model;
use crate::kind::{Key, Kind};
use crate::objects::Objects;
use crate::policies::Traffic;
use crate::problem::Problem;
use crate::publish::conditions::Subject;
use crate::publish::route::{is_of_mesh, merge_entries, route_conditions, traffic_status};
use crate::publish::{Write, events, status_write};

/// The writes that one object needs.
pub(super) fn plan_writes(objects: &Objects, model: &Model, key: &Key, now: &str) -> Vec<Write> {
    let Some(stored) = objects.get(key) else { return Vec::new() };
    let object = stored.value();
    let observed = stored.status();
    let subject = Subject { key, object: &object, observed: &observed, now };
    let mut desired = None;
    let mut warnings = model.istio.warnings(key);
    if let Some(parents) = model.routes.get(key) {
        let own = parents.iter().map(|parent| {
            let reference = object["spec"]["parentRefs"][parent.index].clone();
            let conflict = model.conflicts.get(&(key.clone(), parent.index)).map(|winner| {
                let advice = "a port takes one kind of route; set different ports in parentRefs";
                Problem::new("Conflicted", format!("{winner} has the port, and {advice}"))
            });
            (
                reference,
                route_conditions(parent.refused.as_ref().or(conflict.as_ref()), &parent.rules),
            )
        });
        let entries = merge_entries(CONTROLLER, subject, "parents", "parentRef", own.collect());
        desired = Some(json!({"parents": entries}));
    } else if let Some(plan) = model.policies.traffic.get(key) {
        let is_own = is_of_mesh(objects, plan) || has_unreported_loss(objects, plan, &observed);
        let guards_pods = plan.mesh.as_ref().is_some_and(|attachment| attachment.guards_pods());
        let last_selectors = model.policies.last_selections.message(key, &observed);
        let last_selectors = last_selectors.filter(|_| guards_pods);
        desired = is_own.then(|| traffic_status(objects, plan, subject, last_selectors));
        warnings.extend(plan.mesh.iter().filter_map(|it| it.problem.clone()));
        warnings.extend(on_routes(model, plan));
    }
    let status = status_write(key, stored, desired);
    status.into_iter().chain(events(NAME, key, &object, &warnings, now)).collect()
}

/// Whether a policy lacks its route, and its status hides that. There may be no gateway to say
/// so. If there is one, it has the last word.
fn has_unreported_loss(objects: &Objects, plan: &Traffic, observed: &Value) -> bool {
    let mut targets = plan.targets.iter().map(|(key, _)| key);
    targets.clone().all(|key| Kind::MESH_ROUTES.contains(&key.kind))
        && targets.any(|key| objects.get(key).is_none())
        && !conditions::has(conditions::of(observed), "Accepted", "False")
}

/// The problem of a policy on a route of the mesh. Its status may be the gateway's.
fn on_routes(model: &Model, plan: &Traffic) -> Option<Problem> {
    let is_attached = |key: &&Key| model.routes.get(key).is_some_and(|parents| !parents.is_empty());
    let route = plan.targets.iter().map(|(key, _)| key).find(is_attached)?;
    if let Some(cause) = &plan.policy.invalid {
        let hint = if plan.needs_secret { "; the mesh reads no Secrets" } else { "" };
        let message = format!("{route} answers members with 500: {cause}{hint}");
        return Some(Problem::new("Invalid", message));
    }
    let message = format!(
        "the mesh runs {route} at its clients, which can avoid it; target the Service to guard its pods"
    );
    plan.is_guard.then(|| Problem::new("GuardAtClient", message))
}
