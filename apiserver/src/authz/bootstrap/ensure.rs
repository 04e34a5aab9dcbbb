//! Creates the default roles and bindings, and repairs changed ones.

use std::collections::{BTreeSet, HashMap};

use futures::future::{join_all, try_join_all};
use http::Method;
use kube::Client;
use serde_json::{Value, json};
use skiff_api::meta;
use skiff_api::untyped::{Place as _, items, text};

use super::spec::{AUTOUPDATE, BindingSpec, GROUP, RoleSpec};
use super::{gateway, mesh, namespaced, policy, retired};
use crate::authz::coverage::uncovered;
use crate::authz::rbac::{Rule, read_rules};
use crate::config::Mode;
use crate::request::in_process::send;

/// Creates and repairs all default roles and bindings. Safe to repeat.
pub async fn ensure(client: &Client) -> Result<(), kube::Error> {
    ensure_for(client, Mode::Cluster).await
}

/// Like [`ensure`]; a server that runs alone gets only upstream's roles and bindings.
pub(crate) async fn ensure_for(client: &Client, mode: Mode) -> Result<(), kube::Error> {
    let (roles, bindings) = policy();
    let mut desired = Vec::from_iter(roles.iter().map(RoleSpec::to_value));
    desired.extend(bindings.iter().map(BindingSpec::to_value).chain(namespaced::objects()));
    desired.retain(|object| mode == Mode::Cluster || !meta::name(object).starts_with("skiff:"));

    let paths = BTreeSet::from_iter(desired.iter().map(collection));
    let lists = Vec::from_iter(paths.iter().map(|path| send(client, Method::GET, path, None)));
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
        let path = format!("{}/{}", collection(&desired), meta::name(&desired));
        match observed.get(&path) {
            None => missing.push((collection(&desired), desired)),
            Some(observed) => changed.extend(plan(&desired, observed).map(|new| (path, new))),
        }
    }
    // Creations come first: a repair may remove a rule that a new role has instead.
    write_all(client, Method::POST, missing).await?;
    write_all(client, Method::PUT, changed).await
}

/// Sends objects to their paths at once, so that the store syncs them together.
async fn write_all(
    client: &Client,
    method: Method,
    writes: Vec<(String, Value)>,
) -> Result<(), kube::Error> {
    let sent = Vec::from_iter(
        writes.iter().map(|(path, object)| send(client, method.clone(), path, Some(object))),
    );
    join_all(sent).await.into_iter().try_for_each(|written| match written {
        // Another master was first. After a conflict, however, the caller tries again.
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
        written => written.map(drop),
    })
}

/// The path of an object's collection.
fn collection(object: &Value) -> String {
    let kind = text(&object["kind"]).to_ascii_lowercase();
    match meta::namespace(object) {
        "" => format!("/apis/{GROUP}/v1/{kind}s"),
        namespace => format!("/apis/{GROUP}/v1/namespaces/{namespace}/{kind}s"),
    }
}

/// The repaired object, with its missing labels and annotations; `None` if it is complete.
fn plan(desired: &Value, observed: &Value) -> Option<Value> {
    let plan_kind = if desired["roleRef"].is_object() { plan_binding } else { plan_role };
    let mut repaired = plan_kind(desired, observed);
    for field in ["labels", "annotations"] {
        for (key, value) in desired["metadata"][field].as_object().into_iter().flatten() {
            if observed["metadata"][field][key].is_null() && !is_unmanaged(observed) {
                let repaired = repaired.get_or_insert_with(|| observed.clone());
                repaired.put(&["metadata", field, key], value.clone());
            }
        }
    }
    repaired
}

fn is_unmanaged(observed: &Value) -> bool {
    observed["metadata"]["annotations"][AUTOUPDATE] == "false"
}

/// The observed role with its missing rules and without retired ones; `None` if it is complete.
fn plan_role(desired: &Value, observed: &Value) -> Option<Value> {
    // Every node can act with these roles, so they keep no rule beyond the desired ones.
    if [gateway::ROLE, mesh::ROLE].contains(&meta::name(desired)) {
        let mut repaired = observed.clone();
        repaired.put(&["rules"], desired["rules"].clone());
        return (read_rules(observed) != read_rules(desired)).then_some(repaired);
    }
    if is_unmanaged(observed) {
        return None;
    }
    // The rules of an aggregated role come from the roles that it selects.
    if desired["aggregationRule"].is_object() {
        let mut repaired = observed.clone();
        let of = |role: &Value| items(&role["aggregationRule"]["clusterRoleSelectors"]).to_vec();
        let held = of(observed);
        let mut lost = of(desired);
        lost.retain(|selector| !held.contains(selector));
        repaired.put(&["aggregationRule", "clusterRoleSelectors"], json!([held, lost].concat()));
        return (repaired != *observed).then_some(repaired);
    }
    let wanted = read_rules(desired);
    let before = read_rules(observed);
    let retired = retired::rules(meta::name(desired));
    let mut held = before.clone();
    held.retain(|rule| wanted.contains(rule) || !retired.contains(rule));
    let is_lost = |rule: &Rule| {
        !held.contains(rule) && !uncovered(&held, std::slice::from_ref(rule)).is_empty()
    };
    let lost: Vec<Rule> = wanted.into_iter().filter(is_lost).collect();
    held.extend(lost);
    // Aggregation would replace the repaired rules.
    (held != before || observed["aggregationRule"].is_object()).then(|| {
        let mut repaired = observed.clone();
        if let Some(fields) = repaired.as_object_mut() {
            fields.remove("aggregationRule");
        }
        repaired.put(&["rules"], json!(held));
        repaired
    })
}

/// The observed binding with its missing subjects added; `None` if it is complete.
fn plan_binding(desired: &Value, observed: &Value) -> Option<Value> {
    // A role reference is immutable, so a different one means that a user has
    // replaced the binding.
    if is_unmanaged(observed) || observed["roleRef"] != desired["roleRef"] {
        return None;
    }
    let empty = Vec::new();
    let held = observed["subjects"].as_array().unwrap_or(&empty);
    let missing: Vec<&Value> =
        desired["subjects"].as_array()?.iter().filter(|subject| !held.contains(subject)).collect();
    if missing.is_empty() {
        return None;
    }
    let mut repaired = observed.clone();
    repaired.put(&["subjects"], json!(held.iter().chain(missing).collect::<Vec<_>>()));
    Some(repaired)
}

#[cfg(test)]
mod tests {
    use super::super::spec::{Subject, bind, role, rule};
    use super::*;

    #[test]
    fn retired_rules_go_and_additions_stay() {
        let dns = |rules: &[Rule]| role("system:kube-dns", rules.to_vec()).to_value();
        let rules = [
            rule("list watch", "core", "endpoints services"),
            rule("list", "discovery.k8s.io", "endpointslices"),
            rule("list watch", "discovery.k8s.io", "endpointslices"),
        ];
        assert_eq!(plan(&dns(&rules[..1]), &dns(&rules)), Some(dns(&rules[..2])));
        for role in policy().0.iter().map(RoleSpec::to_value).chain(namespaced::objects()) {
            assert_eq!(plan(&role, &role), None, "a restart writes nothing");
        }
    }

    #[test]
    fn only_missing_parts_are_repaired() {
        let desired = role("r", vec![rule("get list", "core", "pods")]).to_value();
        let mut more = desired.clone();
        more["rules"][0]["verbs"] = json!(["get", "list", "watch"]);
        assert_eq!(plan_role(&desired, &more), None);
        let mut less = desired.clone();
        less["rules"][0]["verbs"] = json!(["get"]);
        let repaired = plan_role(&desired, &less).unwrap();
        assert_eq!(repaired["rules"].as_array().unwrap().len(), 2);
        less["metadata"]["annotations"][AUTOUPDATE] = json!("false");
        assert_eq!(plan_role(&desired, &less), None);

        let desired = bind("r", &[Subject::Group("g")]).to_value();
        let mut other = desired.clone();
        other["subjects"] = json!([]);
        assert_eq!(plan_binding(&desired, &other), Some(desired.clone()));
        other["roleRef"]["name"] = json!("else");
        assert_eq!(plan_binding(&desired, &other), None);
    }

    #[test]
    fn added_selectors_stay_in_aggregated_roles_only() {
        let of = |all: &[&str]| json!({"aggregationRule": {"clusterRoleSelectors": all}});
        assert_eq!(plan_role(&of(&["a"]), &of(&["a", "b"])), None);
        assert_eq!(plan_role(&of(&["a"]), &of(&["b"])), Some(of(&["b", "a"])));
        assert_eq!(plan_role(&json!({}), &of(&["b"])), Some(json!({"rules": []})));
    }
}
