//! Status of routes and policies.

use serde_json::{Value, json};
use skiff_api::gateway::{CONTROLLER, GROUP};

use super::View;
use super::conditions::{Condition, Conditions};
use crate::json::Json as _;
use crate::kind::Key;
use crate::policies::has_section;
use crate::references::Problem;

/// The API's limit of ancestors in a policy's status.
const MAX_ANCESTORS: usize = 16;

impl View<'_> {
    pub(super) fn route_status(
        &self,
        key: &Key,
        route: &Value,
        observed: &Value,
        conditions: Conditions<'_>,
    ) -> Option<Value> {
        let desired = self.model.gateway_api.routes.get(key)?.iter().map(|parent| {
            let mut list = vec![
                Condition::unless("Accepted", parent.refused.as_ref()),
                Condition::unless("ResolvedRefs", parent.rules.unresolved.as_ref()),
            ];
            let invalid = parent.rules.invalid.as_ref().filter(|_| parent.refused.is_none());
            list.extend(invalid.map(|problem| Condition::because("PartiallyInvalid", problem)));
            (route["spec"]["parentRefs"][parent.index].clone(), list)
        });
        Some(
            json!({"parents": merge_entries(&observed["parents"], "parentRef", desired.collect(), conditions)}),
        )
    }

    pub(super) fn backend_tls_status(
        &self,
        key: &Key,
        observed: &Value,
        conditions: Conditions<'_>,
    ) -> Option<Value> {
        let policy = self.model.policies.backend_tls.get(key)?;
        let desired = self.model.gateway_api.ancestors.get(key).into_iter().flatten().map(|gateway| {
            let list = vec![
                Condition::unless("Accepted", policy.refused.as_ref()),
                Condition::unless("ResolvedRefs", policy.unresolved.as_ref()),
            ];
            (json!({"group": GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name}), list)
        });
        let mut ancestors =
            merge_entries(&observed["ancestors"], "ancestorRef", desired.collect(), conditions);
        ancestors.truncate(MAX_ANCESTORS);
        Some(json!({"ancestors": ancestors}))
    }

    pub(super) fn traffic_status(
        &self,
        key: &Key,
        observed: &Value,
        conditions: Conditions<'_>,
    ) -> Option<Value> {
        let plan = self.model.policies.traffic.get(key)?;
        let missing = plan.targets.iter().find_map(|(target, section)| {
            let Some(object) = self.objects.get(target) else {
                return Some(format!("{target} does not exist"));
            };
            let object = object.value();
            let named =
                object["spec"]["listeners"].list().iter().find(|it| it["name"].text() == section);
            if let Some(protocol @ ("TCP" | "TLS" | "UDP")) = named.map(|it| it["protocol"].text())
                && (plan.guards_requests || !plan.lists_addresses)
            {
                return Some(format!(
                    "only allow and deny apply to the {protocol} listener {section} of {target}"
                ));
            }
            let effect = if plan.is_guard {
                "; all of it is guarded until you correct sectionName"
            } else {
                ""
            };
            (!has_section(&object, section))
                .then(|| format!("{target} has no listener or rule {section}{effect}"))
        });
        let invalid = plan.policy.invalid.as_ref().map(|error| Problem::new("Invalid", error));
        let problem = invalid.or(missing.map(|message| Problem::new("TargetNotFound", message)));
        Some(
            json!({"conditions": conditions.merge(observed, vec![Condition::unless("Accepted", problem.as_ref())])}),
        )
    }
}

/// Replaces Skiff's entries in a list that controllers share. The order stays, or two
/// controllers would take turns at changing it.
fn merge_entries(
    observed: &Value,
    field: &str,
    mut desired: Vec<(Value, Vec<Condition>)>,
    conditions: Conditions<'_>,
) -> Vec<Value> {
    let entry = |old: &Value, (reference, list): (Value, Vec<Condition>)| json!({field: reference, "controllerName": CONTROLLER, "conditions": conditions.merge(old, list)});
    let mut entries = Vec::new();
    for old in observed.list() {
        if old["controllerName"] != CONTROLLER {
            entries.push(old.clone());
        } else if let Some(index) =
            desired.iter().position(|(reference, _)| *reference == old[field])
        {
            entries.push(entry(old, desired.remove(index)));
        }
    }
    entries.extend(desired.into_iter().map(|new| entry(&Value::Null, new)));
    entries
}
