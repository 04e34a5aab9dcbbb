//! Plans the statuses of routes and policies.

use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::gateway::coverage::NOT_SERVED;
use skiff_api::gateway::{CONTROLLER, GROUP};
use skiff_api::mesh::{ENFORCED, LAST_SELECTORS, NOT_IN_MESH, UNPROTECTED_POD};
use skiff_api::messages::DOES_NOT_EXIST;

use super::WritePlanner;
use super::conditions::{Condition, ObjectForStatusUpdate};
use crate::gateway_api::listener::is_stream_protocol;
use crate::gateway_api::route::RouteRules;
use crate::json::Json as _;
use crate::objects::{CachedObject, WatchedObjects};
use crate::policies::TrafficPolicyPlan;
use crate::problem::Problem;
use crate::resources::policy::TargetSpec;
use crate::resources::{Conditions, decode};

/// The maximum number of ancestors that the Gateway API allows in a policy's status.
const MAX_ANCESTORS: usize = 16;

impl WritePlanner<'_> {
    pub(super) fn route_status(&self, subject: ObjectForStatusUpdate<'_>) -> Option<Value> {
        let parents = self.model.gateway_api.routes.get(subject.key)?;
        let references = subject.parent_references();
        let desired = parents.iter().map(|parent| {
            let routes = &self.model.gateway_api;
            let refused_hosts = &self.model.refused_hosts;
            let host_conflict = routes.refusal_of_all_hosts(refused_hosts, subject.key, parent);
            let list = route_conditions(parent.refused.as_ref().or(host_conflict), &parent.rules);
            (references.get(parent.index).cloned().unwrap_or_default(), list)
        });
        Some(
            json!({"parents": merge_status_entries(CONTROLLER, subject, "parents", "parentRef", desired.collect())}),
        )
    }

    pub(super) fn backend_tls_status(&self, subject: ObjectForStatusUpdate<'_>) -> Option<Value> {
        let policy = self.model.policies.backend_tls.get(subject.key)?;
        let gateways =
            self.model.gateway_api.backend_tls_ancestors.get(subject.key).into_iter().flatten();
        let desired = gateways.map(|gateway| {
            let list = vec![
                Condition::true_unless_problem("Accepted", policy.refused.as_ref()),
                Condition::true_unless_problem("ResolvedRefs", policy.unresolved.as_ref()),
            ];
            (json!({"group": GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name}), list)
        });
        let mut ancestors = merge_status_entries(
            CONTROLLER,
            subject,
            "ancestors",
            "ancestorRef",
            desired.collect(),
        );
        ancestors.truncate(MAX_ANCESTORS);
        Some(json!({"ancestors": ancestors}))
    }
}

/// Returns the status conditions of a route for one of its parents.
pub(crate) fn route_conditions(refused: Option<&Problem>, rules: &RouteRules) -> Vec<Condition> {
    let mut conditions = vec![
        Condition::true_unless_problem("Accepted", refused),
        Condition::true_unless_problem("ResolvedRefs", rules.unresolved.as_ref()),
    ];
    let invalid = rules.invalid.as_ref().filter(|_| refused.is_none());
    conditions.extend(
        invalid.map(|problem| Condition::true_with_problem_as_reason("PartiallyInvalid", problem)),
    );
    conditions
}

/// Returns whether the mesh writes the status of this policy, instead of the gateway.
///
/// Only one of them may write the status. They can disagree, because only the gateway reads
/// Secrets, and they would then overwrite each other forever.
pub(crate) fn mesh_writes_status(objects: &WatchedObjects, plan: &TrafficPolicyPlan) -> bool {
    let has_only_services = |route: &CachedObject| {
        let parents = route.decode::<TargetSpec>().spec.parent_refs;
        !parents.is_empty() && parents.iter().all(|parent| parent.has_kind("Service"))
    };
    let mut targets = plan.targets.iter().map(|(key, _)| objects.get(key));
    plan.mesh.is_some()
        || (targets.len() > 0 && targets.all(|target| target.is_some_and(has_only_services)))
}

/// Returns the desired status of a TrafficPolicy. `last_selectors` is JSON text with the last known
/// pod selectors of the Services that the policy targets. If it is given, it is stored as the
/// message of the condition [`LAST_SELECTORS`].
pub(crate) fn traffic_policy_status(
    objects: &WatchedObjects,
    plan: &TrafficPolicyPlan,
    subject: ObjectForStatusUpdate<'_>,
    last_selectors: Option<String>,
) -> Value {
    let problem = match &plan.mesh {
        Some(attachment) => attachment.problem.clone(),
        None => traffic_policy_problem(objects, plan),
    };
    let problem = problem.or_else(|| gap_in_enforcement(subject.observed));
    let mut desired = vec![Condition::true_unless_problem("Accepted", problem.as_ref())];
    desired.extend(last_selectors.map(|data| Condition::with_data(LAST_SELECTORS, data)));
    json!({"conditions": subject.merged_conditions(subject.observed, desired)})
}

/// Returns the desired status of one of Istio's objects, or `None` if it needs no status. The mesh
/// writes only the condition [`LAST_SELECTORS`] there, and keeps all other conditions.
pub(crate) fn istio_policy_status(
    subject: ObjectForStatusUpdate<'_>,
    last_selectors: Option<String>,
) -> Option<Value> {
    let observed: Conditions = decode(subject.observed);
    let stored = conditions::find(&observed.conditions, LAST_SELECTORS);
    if stored.map(|stored| &stored.message) == last_selectors.as_ref() {
        return None;
    }
    let mut all = conditions::of(subject.observed).to_vec();
    match last_selectors {
        Some(data) => {
            conditions::set(&mut all, subject.to_json(Condition::with_data(LAST_SELECTORS, data)))
        }
        None => conditions::remove(&mut all, LAST_SELECTORS),
    }
    Some(json!({"conditions": all}))
}

/// Returns the problem of a TrafficPolicy whose targets can be reached without a proxy of Skiff. A
/// controller reports this problem in the condition [`ENFORCED`].
fn gap_in_enforcement(status: &Value) -> Option<Problem> {
    let status: Conditions = decode(status);
    let enforced = conditions::find(&status.conditions, ENFORCED)?;
    let reported = enforced.reason.as_str();
    let mut reasons = [NOT_IN_MESH, UNPROTECTED_POD, NOT_SERVED].into_iter();
    let reason = reasons.find(|reason| *reason == reported)?;
    Some(Problem::new(reason, enforced.message.as_str()))
}

fn traffic_policy_problem(objects: &WatchedObjects, plan: &TrafficPolicyPlan) -> Option<Problem> {
    let missing = plan.targets.iter().find_map(|(target, section)| {
        let Some(object) = objects.get(target) else {
            return Some(format!("{target} {DOES_NOT_EXIST}"));
        };
        let spec = object.decode::<TargetSpec>().spec;
        for listener in &spec.listeners {
            let name = listener.name.as_str();
            let protocol = listener.protocol.as_str();
            if !is_stream_protocol(protocol) {
                continue;
            }
            if section.is_empty() && plan.has_http_access_rule {
                return Some(format!(
                    "the {protocol} listener {name} of {target} cannot check a login, so it \
                     rejects all clients; name the HTTP and HTTPS listeners in sectionName"
                ));
            }
            if name == section && (plan.has_http_access_rule || !plan.lists_addresses) {
                return Some(format!(
                    "only allow and deny apply to the {protocol} listener {section} of {target}"
                ));
            }
        }
        let effect = if plan.is_access_rule {
            "; the policy's access rules apply to the whole target until you correct \
             sectionName"
        } else {
            ""
        };
        (!spec.has_section(section))
            .then(|| format!("{target} has no listener or rule {section}{effect}"))
    });
    let invalid = plan.policy.invalid.clone().map(|error| Problem::new("Invalid", error));
    invalid.or(missing.map(|message| Problem::new("TargetNotFound", message)))
}

/// Replaces one controller's entries in a status list that several controllers share. The order of
/// the entries is kept, because otherwise two controllers would keep reordering the list.
pub(crate) fn merge_status_entries(
    controller: &str,
    subject: ObjectForStatusUpdate<'_>,
    list_name: &str,
    reference_field: &str,
    mut desired: Vec<(Value, Vec<Condition>)>,
) -> Vec<Value> {
    let entry = |old: &Value, (reference, conditions): (Value, Vec<Condition>)| {
        json!({
            reference_field: reference,
            "controllerName": controller,
            "conditions": subject.merged_conditions(old, conditions),
        })
    };
    let mut entries = Vec::new();
    for old in subject.observed[list_name].list() {
        if old["controllerName"] != controller {
            entries.push(old.clone());
        } else if let Some(index) =
            desired.iter().position(|(reference, _)| *reference == old[reference_field])
        {
            entries.push(entry(old, desired.remove(index)));
        }
    }
    entries.extend(desired.into_iter().map(|new| entry(&Value::Null, new)));
    entries
}
