//! Creates the default roles and bindings, and repairs those that have been changed.

use std::collections::{BTreeSet, HashMap};

use futures::future::{join_all, try_join_all};
use http::Method;
use kube::Client;
use serde_json::{Value, json};
use skiff_api::meta;
use skiff_api::untyped::{Place as _, items, text};

use super::spec::{AUTOUPDATE_ANNOTATION, BindingSpec, GROUP, RoleSpec};
use super::{gateway, mesh, namespaced, policy, retired};
use crate::authz::coverage::uncovered;
use crate::authz::rbac::{Rule, read_rules};
use crate::config::ServerMode;
use crate::request::in_process::send_json_request;

/// Creates and repairs all default roles and bindings. Safe to repeat.
pub async fn ensure(client: &Client) -> Result<(), kube::Error> {
    ensure_default_roles_and_bindings(client, ServerMode::Cluster).await
}

/// Like [`ensure`], but if the API server runs without a cluster (`Mode::Standalone`), Skiff's own
/// `skiff:…` roles and bindings are left out.
pub(crate) async fn ensure_default_roles_and_bindings(
    client: &Client,
    mode: ServerMode,
) -> Result<(), kube::Error> {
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
    let kind = text(&object["kind"]).to_ascii_lowercase();
    match meta::namespace(object) {
        "" => format!("/apis/{GROUP}/v1/{kind}s"),
        namespace => format!("/apis/{GROUP}/v1/namespaces/{namespace}/{kind}s"),
    }
}

/// Returns a repaired copy of the `observed` role or binding, including any missing labels and
/// annotations. Returns `None` if the object needs no repair.
fn plan_repair_of_role_or_binding(desired: &Value, observed: &Value) -> Option<Value> {
    let plan_kind =
        if desired["roleRef"].is_object() { plan_role_binding_repair } else { plan_role_repair };
    let mut repaired = plan_kind(desired, observed);
    for field in ["labels", "annotations"] {
        for (key, value) in desired["metadata"][field].as_object().into_iter().flatten() {
            if observed["metadata"][field][key].is_null() && !is_autoupdate_disabled(observed) {
                let repaired = repaired.get_or_insert_with(|| observed.clone());
                repaired.put(&["metadata", field, key], value.clone());
            }
        }
    }
    repaired
}

fn is_autoupdate_disabled(observed: &Value) -> bool {
    observed["metadata"]["annotations"][AUTOUPDATE_ANNOTATION] == "false"
}

/// Returns a repaired copy of the `observed` default role, or `None` if the role needs no repair.
/// The repair adds the missing default rules. It also removes the rules that only earlier releases
/// of Skiff had in this role.
fn plan_role_repair(desired: &Value, observed: &Value) -> Option<Value> {
    // Every node can get the tokens of the gateway and the mesh. So their roles are reset to
    // exactly the desired rules, and added rules are removed.
    if [gateway::ROLE, mesh::ROLE].contains(&meta::name(desired)) {
        let mut repaired = observed.clone();
        repaired.put(&["rules"], desired["rules"].clone());
        return (read_rules(observed) != read_rules(desired)).then_some(repaired);
    }
    if is_autoupdate_disabled(observed) {
        return None;
    }
    // The rules of an aggregated role come from the roles that it selects, so only its selectors
    // are repaired.
    if desired["aggregationRule"].is_object() {
        let mut repaired = observed.clone();
        let selectors_of =
            |role: &Value| items(&role["aggregationRule"]["clusterRoleSelectors"]).to_vec();
        let observed_selectors = selectors_of(observed);
        let mut missing_selectors = selectors_of(desired);
        missing_selectors.retain(|selector| !observed_selectors.contains(selector));
        repaired.put(
            &["aggregationRule", "clusterRoleSelectors"],
            json!([observed_selectors, missing_selectors].concat()),
        );
        return (repaired != *observed).then_some(repaired);
    }
    let desired_rules = read_rules(desired);
    let observed_rules = read_rules(observed);
    let retired = retired::retired_rules_of(meta::name(desired));
    let mut rules = observed_rules.clone();
    rules.retain(|rule| desired_rules.contains(rule) || !retired.contains(rule));
    let is_missing = |rule: &Rule| {
        !rules.contains(rule) && !uncovered(&rules, std::slice::from_ref(rule)).is_empty()
    };
    let missing_rules: Vec<Rule> = desired_rules.into_iter().filter(is_missing).collect();
    rules.extend(missing_rules);
    if rules == observed_rules && !observed["aggregationRule"].is_object() {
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
    // The field `roleRef` is immutable. If it differs, a user has replaced the binding, so the
    // binding is left unchanged.
    if is_autoupdate_disabled(observed) || observed["roleRef"] != desired["roleRef"] {
        return None;
    }
    let empty = Vec::new();
    let observed_subjects = observed["subjects"].as_array().unwrap_or(&empty);
    let missing: Vec<&Value> = desired["subjects"]
        .as_array()?
        .iter()
        .filter(|subject| !observed_subjects.contains(subject))
        .collect();
    if missing.is_empty() {
        return None;
    }
    let mut repaired = observed.clone();
    repaired.put(&["subjects"], json!(observed_subjects.iter().chain(missing).collect::<Vec<_>>()));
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
        let role_selecting =
            |selectors: &[&str]| json!({"aggregationRule": {"clusterRoleSelectors": selectors}});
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
