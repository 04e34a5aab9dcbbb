//! Creates the default roles and bindings, and repairs changed ones.

use std::collections::HashMap;

use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use kube::Client;
use kube::api::{ListParams, PostParams};
use kube::core::ClusterResourceScope;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;
use skiff_client::Api;

use super::spec::{AUTOUPDATE, BindingSpec, RoleSpec};
use super::{gateway, policy};
use crate::authz::coverage::uncovered;
use crate::authz::rbac::{Rule, read_rules};

/// Number of concurrent writes, so that the store syncs them together.
const CONCURRENCY: usize = 64;

/// Creates and repairs all default roles and bindings. Safe to repeat.
pub async fn ensure(client: &Client) -> Result<(), kube::Error> {
    let (roles, bindings) = policy();
    let roles = roles.iter().map(RoleSpec::to_value).collect();
    let bindings = bindings.iter().map(BindingSpec::to_value).collect();
    ensure_kind::<ClusterRole>(client, roles, plan_role).await?;
    ensure_kind::<ClusterRoleBinding>(client, bindings, plan_binding).await
}

/// Creates and repairs the objects of one cluster-scoped kind.
async fn ensure_kind<K>(
    client: &Client,
    desired: Vec<Value>,
    plan: fn(&Value, &Value) -> Option<Value>,
) -> Result<(), kube::Error>
where
    K: kube::Resource<DynamicType = (), Scope = ClusterResourceScope>
        + DeserializeOwned
        + Serialize,
{
    let api: Api<K> = Api::all(client.clone());
    let mut observed = HashMap::new();
    for object in api.list(&ListParams::default()).await? {
        let value = skiff_codec::encode(&object).map_err(kube::Error::SerdeError)?;
        observed.insert(value["metadata"]["name"].as_str().unwrap_or_default().to_owned(), value);
    }
    let api = &api;
    let observed = &observed;
    stream::iter(desired)
        .map(Ok::<_, kube::Error>)
        .try_for_each_concurrent(CONCURRENCY, |desired| async move {
            let name = desired["metadata"]["name"].as_str().unwrap_or_default();
            let read =
                |value: &Value| skiff_codec::decode::<K>(value).map_err(kube::Error::SerdeError);
            let Some(observed) = observed.get(name) else {
                return match api.create(&PostParams::default(), &read(&desired)?).await {
                    // Another master has created it.
                    Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
                    created => created.map(drop),
                };
            };
            let Some(repaired) = plan(&desired, observed) else { return Ok(()) };
            match api.replace(name, &PostParams::default(), &read(&repaired)?).await {
                // Another client is changing it; the next start checks it again.
                Err(kube::Error::Api(status)) if status.is_conflict() => Ok(()),
                replaced => replaced.map(drop),
            }
        })
        .await
}

fn is_unmanaged(observed: &Value) -> bool {
    observed["metadata"]["annotations"][AUTOUPDATE] == "false"
}

/// The observed role with its missing rules added; `None` if it is complete.
fn plan_role(desired: &Value, observed: &Value) -> Option<Value> {
    // Every node can act with this role, so it keeps no rule beyond the desired ones.
    if desired["metadata"]["name"] == gateway::ROLE {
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
        repaired.put(&["aggregationRule"], desired["aggregationRule"].clone());
        return (repaired != *observed).then_some(repaired);
    }
    let held = read_rules(observed);
    let lost: Vec<Rule> = read_rules(desired)
        .into_iter()
        .filter(|rule| !uncovered(&held, std::slice::from_ref(rule)).is_empty())
        .collect();
    if lost.is_empty() {
        return None;
    }
    let mut repaired = observed.clone();
    repaired.put(&["rules"], json!([held, lost].concat()));
    Some(repaired)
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
}
