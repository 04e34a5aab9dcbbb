//! Plans the mesh's statuses and Events. Pure.
//!
//! The mesh has a controller name of its own, so it and the gateway keep each other's entries.

use serde_json::json;
use skiff_api::mesh::{CONTROLLER, NAME};

use super::model::Model;
use crate::kind::Key;
use crate::objects::Objects;
use crate::publish::conditions::Conditions;
use crate::publish::route::{is_of_mesh, merge_entries, route_conditions, traffic_status};
use crate::publish::{Write, events, status_write};

/// The writes that one object needs.
pub(super) fn plan_writes(objects: &Objects, model: &Model, key: &Key, now: &str) -> Vec<Write> {
    let Some(stored) = objects.get(key) else { return Vec::new() };
    let (object, observed) = (stored.value(), stored.status());
    let conditions = Conditions { generation: &object["metadata"]["generation"], now };
    let (mut desired, mut warnings) = (None, Vec::new());
    if let Some(parents) = model.routes.get(key) {
        let own = parents.iter().map(|parent| {
            let reference = object["spec"]["parentRefs"][parent.index].clone();
            (reference, route_conditions(parent.refused.as_ref(), &parent.rules))
        });
        let entries =
            merge_entries(CONTROLLER, &observed["parents"], "parentRef", own.collect(), conditions);
        desired = Some(json!({"parents": entries}));
    } else if let Some(plan) = model.policies.traffic.get(key).filter(|it| is_of_mesh(objects, it))
    {
        desired = Some(traffic_status(objects, plan, &observed, conditions));
        warnings.extend(plan.mesh.iter().filter_map(|it| it.problem.clone()));
    }
    let status = status_write(key, stored, desired);
    status.into_iter().chain(events(NAME, key, &object, &warnings, now)).collect()
}
