//! Creates the default roles and bindings, and repairs those that have been changed.

use std::collections::{BTreeSet, HashMap};

use futures::future::{join_all, try_join_all};
use http::Method;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::Client;
use serde_json::{Value, json};
use skiff_api::meta;
use skiff_api::untyped::{Place as _, items};

use super::spec::{AUTOUPDATE_ANNOTATION, BindingSpec, GROUP, RoleSpec};
use super::{gateway, mesh, namespaced, policy, retired};
use crate::authz::coverage::uncovered;
use crate::authz::rbac::{BindingFields, RoleFields, Rule};
use crate::authz::typed;
use crate::config::ServerMode;
use crate::request::in_process::send_json_request;

/// Creates and repairs all default roles and bindings. Safe to repeat. If the API server runs
/// without a cluster, Skiff's own `skiff:…` roles and bindings are left out.
pub(crate) async fn ensure(client: &Client, mode: ServerMode) -> Result<(), kube::Error> {
    let (roles, bindings) = policy();
    let mut desired = Vec::from_iter(roles.iter().map(RoleSpec::to_value));
    desired.extend(
        bindings.iter().map(BindingSpec::to_value).chain(namespaced::role_and_binding_objects()),
    );
    desired
        .retain(|object| mode == ServerMode::Cluster || !meta::name(object).starts_with("skiff:"));

    let paths = BTreeSet::from_iter(desired.iter().map(collection_path));
    let lists =
        Vec::from_iter(paths.iter().map(|path| send_json_request(client, Method::GET, path, None)));
    let lists = try_join_all(lists).await?;
    let mut observed = HashMap::new();
    for (path, list) in paths.iter().zip(&lists) {
        for object in items(&list["items"]) {
            observed.insert(format!("{path}/{}", meta::name(object)), object);
        }
    }

    let mut missing = Vec::new();
    let mut changed = Vec::new();
    for desired in desired {
        let path = format!("{}/{}", collection_path(&desired), meta::name(&desired));
        match observed.get(&path) {
            None => missing.push((collection_path(&desired), desired)),
            Some(observed) => {
                if let Some(repaired) = plan_repair_of_role_or_binding(&desired, observed) {
                    changed.push((path, repaired));
                }
            }
        }
    }
    // Create the missing roles and bindings before updating the existing ones. An upgrade of Skiff
    // may move a rule from an existing role to a new role. With this order, no user loses the
    // permission in between.
    write_roles_and_bindings(client, Method::POST, missing).await?;
    write_roles_and_bindings(client, Method::PUT, changed).await
}

/// Sends each object in `writes` to its URL path. The requests run concurrently, so that the store
/// can sync them to disk together.
async fn write_roles_and_bindings(
    client: &Client,
    method: Method,
    writes: Vec<(String, Value)>,
) -> Result<(), kube::Error> {
    let sent = Vec::from_iter(
        writes
            .iter()
            .map(|(path, object)| send_json_request(client, method.clone(), path, Some(object))),
    );
    join_all(sent).await.into_iter().try_for_each(|written| match written {
        // Another master has created the object first, which is fine. A conflict during an update
        // is returned as an error, so that the caller tries again.
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
        written => written.map(drop),
    })
}

/// Returns the URL path of the collection that contains a role or binding.
fn collection_path(object: &Value) -> String {
    let kind = kind_of(object).to_ascii_lowercase();
    match meta::namespace(object) {
        "" => format!("/apis/{GROUP}/v1/{kind}s"),
        namespace => format!("/apis/{GROUP}/v1/namespaces/{namespace}/{kind}s"),
    }
}

fn kind_of(object: &Value) -> &str {
    meta::gvk(object).map_or("", |gvk| gvk.kind)
}

/// Returns a repaired copy of the `observed` role or binding, including any missing labels and
/// annotations. Returns `None` if the object needs no repair.
fn plan_repair_of_role_or_binding(desired: &Value, observed: &Value) -> Option<Value> {
    let mut repaired = if kind_of(desired).ends_with("Binding") {
        plan_role_binding_repair(desired, observed)
    } else {
        plan_role_repair(desired, observed)
    };
    if is_autoupdate_disabled(observed) {
        return repaired;
    }
    let ObjectMeta { labels, annotations, .. } =
        typed::decode_metadata(desired).unwrap_or_default();
    for (key, value) in labels.into_iter().flatten() {
        if meta::label(observed, &key).is_none() {
            let repaired = repaired.get_or_insert_with(|| observed.clone());
            repaired.put(&["metadata", "labels", &key], value);
        }
    }
    for (key, value) in annotations.into_iter().flatten() {
        if meta::annotation(observed, &key).is_none() {
            let repaired = repaired.get_or_insert_with(|| observed.clone());
            repaired.put(&["metadata", "annotations", &key], value);
        }
    }
    repaired
}

fn is_autoupdate_disabled(observed: &Value) -> bool {
    meta::annotation(observed, AUTOUPDATE_ANNOTATION) == Some("false")
}

/// Returns a repaired copy of the `observed` default role, or `None` if the role needs no repair.
/// The repair adds the missing default rules. It also removes the retired rules.
fn plan_role_repair(desired: &Value, observed: &Value) -> Option<Value> {
    // A role that cannot be decoded grants nothing, so it is repaired like an empty role.
    let desired_role: RoleFields = typed::decode(desired).unwrap_or_default();
    let observed_role: RoleFields = typed::decode(observed).unwrap_or_default();
    let desired_rules = desired_role.rules;
    let observed_rules = observed_role.rules;

    // Every node can get the tokens of the gateway and the mesh. So their roles are reset to
    // exactly the desired rules, and added rules are removed.
    if [gateway::ROLE, mesh::ROLE].contains(&meta::name(desired)) {
        let mut repaired = observed.clone();
        repaired.put(&["rules"], json!(desired_rules));
        return (observed_rules != desired_rules).then_some(repaired);
    }
    if is_autoupdate_disabled(observed) {
        return None;
    }
    // The rules of an aggregated role come from the roles that it selects, so only its selectors
    // are repaired.
    if let Some(aggregation) = desired_role.aggregation_rule {
        let observed_selectors =
            observed_role.aggregation_rule.and_then(|rule| rule.cluster_role_selectors);
        let mut selectors: Vec<LabelSelector> = observed_selectors.unwrap_or_default();
        let mut missing_selectors = aggregation.cluster_role_selectors.unwrap_or_default();
        missing_selectors.retain(|selector| !selectors.contains(selector));
        if missing_selectors.is_empty() {
            return None;
        }
        selectors.extend(missing_selectors);
        let mut repaired = observed.clone();
        repaired.put(&["aggregationRule", "clusterRoleSelectors"], json!(selectors));
        return Some(repaired);
    }
    let retired = retired::retired_rules_of(meta::name(desired));
    let mut rules = observed_rules.clone();
    rules.retain(|rule| desired_rules.contains(rule) || !retired.contains(rule));
    let is_missing = |rule: &Rule| {
        !rules.contains(rule) && !uncovered(&rules, std::slice::from_ref(rule)).is_empty()
    };
    let missing_rules: Vec<Rule> = desired_rules.into_iter().filter(is_missing).collect();
    rules.extend(missing_rules);
    if rules == observed_rules && observed_role.aggregation_rule.is_none() {
        return None;
    }
    let mut repaired = observed.clone();
    // This default role is not aggregated. If a user has given it an `aggregationRule`, remove that
    // field. Otherwise aggregation would overwrite the rules that are set below.
    if let Some(fields) = repaired.as_object_mut() {
        fields.remove("aggregationRule");
    }
    repaired.put(&["rules"], json!(rules));
    Some(repaired)
}

/// Returns a copy of the `observed` binding, with the missing subjects added. Returns `None` if the
/// binding needs no repair.
fn plan_role_binding_repair(desired: &Value, observed: &Value) -> Option<Value> {
    let desired_binding: BindingFields = typed::decode(desired).ok()?;
    let observed_binding: BindingFields = typed::decode(observed).ok()?;
    // The field `roleRef` is immutable. If it differs, a user has replaced the binding, so the
    // binding is left unchanged.
    if is_autoupdate_disabled(observed) || observed_binding.role_ref != desired_binding.role_ref {
        return None;
    }
    let mut subjects = observed_binding.subjects;
    let mut missing_subjects = desired_binding.subjects;
    missing_subjects.retain(|subject| !subjects.contains(subject));
    if missing_subjects.is_empty() {
        return None;
    }
    subjects.extend(missing_subjects);
    let mut repaired = observed.clone();
    repaired.put(&["subjects"], json!(subjects));
    Some(repaired)
}

#[cfg(test)]
mod tests {
    use super::super::spec::{Subject, bind, role, rule};
    use super::*;

    #[test]
    fn retired_rules_are_removed_and_additions_are_kept() {
        let dns = |rules: &[Rule]| role("system:kube-dns", rules.to_vec()).to_value();
        let rules = [
            rule("list watch", "core", "endpoints services"),
            rule("list", "discovery.k8s.io", "endpointslices"),
            rule("list watch", "discovery.k8s.io", "endpointslices"),
        ];
        assert_eq!(
            plan_repair_of_role_or_binding(&dns(&rules[..1]), &dns(&rules)),
            Some(dns(&rules[..2]))
        );
        for role in
            policy().0.iter().map(RoleSpec::to_value).chain(namespaced::role_and_binding_objects())
        {
            assert_eq!(
                plan_repair_of_role_or_binding(&role, &role),
                None,
                "a restart writes nothing"
            );
        }
    }

    #[test]
    fn only_missing_parts_are_repaired() {
        let desired = role("r", vec![rule("get list", "core", "pods")]).to_value();
        let mut more = desired.clone();
        more["rules"][0]["verbs"] = json!(["get", "list", "watch"]);
        assert_eq!(plan_role_repair(&desired, &more), None);
        let mut less = desired.clone();
        less["rules"][0]["verbs"] = json!(["get"]);
        let repaired = plan_role_repair(&desired, &less).unwrap();
        assert_eq!(repaired["rules"].as_array().unwrap().len(), 2);
        less["metadata"]["annotations"][AUTOUPDATE_ANNOTATION] = json!("false");
        assert_eq!(plan_role_repair(&desired, &less), None);

        let desired = bind("r", &[Subject::Group("g")]).to_value();
        let mut other = desired.clone();
        other["subjects"] = json!([]);
        assert_eq!(plan_role_binding_repair(&desired, &other), Some(desired.clone()));
        other["roleRef"]["name"] = json!("else");
        assert_eq!(plan_role_binding_repair(&desired, &other), None);
    }

    #[test]
    fn added_selectors_stay_in_aggregated_roles_only() {
        let role_selecting = |values: &[&str]| {
            let selectors = values.iter().map(|value| json!({"matchLabels": {"part": value}}));
            json!({"aggregationRule": {"clusterRoleSelectors": Vec::from_iter(selectors)}})
        };
        assert_eq!(plan_role_repair(&role_selecting(&["a"]), &role_selecting(&["a", "b"])), None);
        assert_eq!(
            plan_role_repair(&role_selecting(&["a"]), &role_selecting(&["b"])),
            Some(role_selecting(&["b", "a"]))
        );
        assert_eq!(
            plan_role_repair(&json!({}), &role_selecting(&["b"])),
            Some(json!({"rules": []}))
        );
    }
}
