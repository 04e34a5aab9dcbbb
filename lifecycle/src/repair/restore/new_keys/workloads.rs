//! Finds and restarts the workloads that use the Kubernetes API.
//!
//! A node that has joined again writes a new token and the new CA into all its pods. But most
//! programs read the CA only once, so they would trust the old CA and reject the restored master.
//! A workload counts as a client of the API if a role is bound to its ServiceAccount.
//!
//! Left out: Jobs and pods without a controller, because a restart could repeat or lose their work.

use std::collections::BTreeSet;

use serde_json::Value;
use skiff_api::meta;
use skiff_api::untyped::Place as _;
use skiff_apiserver::object_keys;

use super::changes::{Changes, text_at};
use crate::access::subjects::{BINDINGS, Binding, RBAC_GROUP};

const WORKLOADS: [&str; 3] = ["daemonsets", "deployments", "statefulsets"];
/// `kubectl rollout restart` sets this annotation of the pod template.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// Returns the workloads that use the API, each with its store key.
pub(super) fn find_api_clients(changes: &Changes<'_>) -> Vec<(String, Value)> {
    let accounts = find_accounts_with_roles(changes);
    let is_api_client = |workload: &Value| {
        let account = match text_at(workload, "/spec/template/spec/serviceAccountName") {
            "" => "default",
            account => account,
        };
        accounts.contains(&account_key(meta::namespace(workload), account))
    };
    let mut clients = Vec::new();
    for resource in WORKLOADS {
        clients.extend(changes.find(&object_keys::range("apps", resource, ""), is_api_client));
    }
    clients
}

/// Starts a rolling restart of each of the `workloads`.
pub(super) fn restart(changes: &mut Changes<'_>, workloads: Vec<(String, Value)>) {
    let now = meta::rfc3339(skiff_util::clock::now());
    for (key, mut workload) in workloads {
        let generation = workload.pointer("/metadata/generation").and_then(Value::as_i64);
        workload.put(&["metadata", "generation"], generation.unwrap_or(0).saturating_add(1));
        workload.put(&["spec", "template", "metadata", "annotations", RESTARTED_AT], now.as_str());
        changes.put(key, workload);
    }
}

/// Returns the arguments with which `skiffctl` names the workload with this store key.
pub(super) fn skiffctl_arguments(key: &str) -> Option<String> {
    let (_, resource, namespace, name) = object_keys::split(key)?;
    Some(format!("{resource}/{name} -n {namespace}"))
}

/// Returns the store keys of the existing ServiceAccounts that are subjects of a binding.
fn find_accounts_with_roles(changes: &Changes<'_>) -> BTreeSet<String> {
    let mut bound = BTreeSet::new();
    for resource in BINDINGS {
        for (_, object) in changes.list(RBAC_GROUP, resource) {
            let binding = Binding::of(&object);
            for subject in &binding.subjects {
                if let Some((namespace, name)) = binding.service_account(subject) {
                    bound.insert(account_key(namespace, name));
                }
            }
        }
    }
    let existing = changes.list("", "serviceaccounts").into_iter().map(|(key, _)| key);
    existing.filter(|key| bound.contains(key)).collect()
}

fn account_key(namespace: &str, name: &str) -> String {
    object_keys::object("", "serviceaccounts", namespace, name)
}
