//! Decides which objects of a backup must change when the cluster gets new keys.
//!
//! Certificates and signed tokens stop working by themselves, because the keys that verify them are
//! gone. This module handles the credentials that are stored as objects, and the copies of the CA.
//!
//! Left out: restarting the users' pods. If the Secrets are lost, a running pod may have the last
//! copy of a password.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use skiff_api::untyped::{Place as _, items};
use skiff_api::{gateway, mesh, meta};
use skiff_apiserver::pki::revocation::storage;
use skiff_apiserver::{key_rotation, object_keys};
use skiff_store::{Key, KeyRange, Snapshot, StoreError, Write};

use crate::access::TOKEN_PREFIX;

const ROOT_CA_MAP: &str = "kube-root-ca.crt";
const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";

/// The changed objects by their store keys. The value `None` deletes the object.
type Changes = BTreeMap<String, Option<Value>>;

/// Returns the writes that adapt the backup's data `saved` to the CA `ca_pem`. They also add the
/// Secrets `join_tokens`, and remove all references to `lost_secrets` as owners.
pub(super) fn plan_writes(
    saved: &Snapshot,
    ca_pem: &str,
    join_tokens: &[Value],
    lost_secrets: &[Key],
) -> Result<Vec<Write>, StoreError> {
    let mut changes = Changes::new();
    if !lost_secrets.is_empty() {
        release_dependents_of_secrets(saved, &mut changes);
    }
    replace_credentials_in_secrets(saved, &mut changes);
    delete_signing_requests(saved, &mut changes);
    publish_ca(saved, ca_pem, &mut changes);
    free_node_names(saved, &mut changes);

    // The gateway and the mesh read the CA only when they start. Their controllers replace a
    // missing account, and then replace the pods and the gateway's Secret.
    for (namespace, name) in [(gateway::NAMESPACE, gateway::NAME), (mesh::NAMESPACE, mesh::NAME)] {
        changes.insert(object_keys::object("", "serviceaccounts", namespace, name), None);
    }
    // An unfinished key rotation would wait for a key that no master has.
    changes.insert(key_rotation::RECORD_KEY.to_owned(), None);

    for secret in join_tokens {
        let key = object_keys::object("", "secrets", meta::namespace(secret), meta::name(secret));
        changes.insert(key, Some(secret.clone()));
    }
    changes.into_iter().map(|(key, object)| encode_change(&key, object)).collect()
}

/// Whether Skiff has generated the Secret with this store key for itself, so that the user need not
/// create it again.
pub(super) fn is_generated_by_skiff(key: &str) -> bool {
    let revocations = object_keys::object("", "secrets", storage::NAMESPACE, storage::NAME_PREFIX);
    is_credential_of_skiff(key) || key.starts_with(&revocations)
}

/// Whether the Secret with this store key is a join token, the token of the gateway's admin port, or
/// a part of the ingress CA.
fn is_credential_of_skiff(key: &str) -> bool {
    let prefix = object_keys::prefix("", "secrets", gateway::NAMESPACE);
    let Some(name) = key.strip_prefix(&prefix) else { return false };
    let mut shards = (0..gateway::authority::SHARDS).map(gateway::authority::shard_name);
    name.starts_with(TOKEN_PREFIX)
        || [gateway::NAME, gateway::authority::NAME].contains(&name)
        || shards.any(|shard| shard == name)
}

/// Deletes Skiff's own credentials, and empties the token Secrets. Controllers fill them again.
fn replace_credentials_in_secrets(saved: &Snapshot, changes: &mut Changes) {
    for (key, mut secret) in list_objects(saved, "", "secrets") {
        if is_credential_of_skiff(&key) {
            changes.insert(key, None);
            continue;
        }
        // Without this annotation, the token controller has not filled the Secret. Its data then
        // belongs to the user.
        let is_filled = meta::annotation(&secret, "kubernetes.io/service-account.uid").is_some();
        if is_filled && text_at(&secret, "/type") == TOKEN_SECRET_TYPE {
            remove_field(secret.place(&["data"]), "token");
            remove_field(&mut secret, "immutable");
            changes.insert(key, Some(secret));
        }
    }
}

/// The new CA must not sign a request that was made or approved with the old credentials.
fn delete_signing_requests(saved: &Snapshot, changes: &mut Changes) {
    for (key, request) in list_objects(saved, "certificates.k8s.io", "certificatesigningrequests") {
        if text_at(&request, "/spec/signerName").starts_with("kubernetes.io/") {
            changes.insert(key, None);
        }
    }
}

/// A controller would also update these ConfigMaps, but a pod could start before that.
fn publish_ca(saved: &Snapshot, ca_pem: &str, changes: &mut Changes) {
    for (key, mut config_map) in list_objects(saved, "", "configmaps") {
        if meta::name(&config_map) == ROOT_CA_MAP {
            config_map.put(&["data", "ca.crt"], ca_pem);
            changes.insert(key, Some(config_map));
        }
    }
}

/// Marks all nodes as unreachable, because a join token cannot get the name of a running node.
fn free_node_names(saved: &Snapshot, changes: &mut Changes) {
    for (key, mut node) in list_objects(saved, "", "nodes") {
        let conditions = node.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
        let mut conditions = conditions.into_iter().flatten();
        let ready = conditions.find(|condition| text_at(condition, "/type") == "Ready");
        let Some(ready) = ready else { continue };
        ready.put(&["status"], "Unknown");
        ready.put(&["reason"], "NodeStatusUnknown");
        ready.put(&["message"], "The cluster has new keys, so the node must join again.");
        ready.put(&["lastTransitionTime"], meta::rfc3339(skiff_clock::now()));
        changes.insert(key, Some(node));
    }
}

/// Keeps the garbage collector from deleting the objects that a lost Secret has owned. Only objects
/// of built-in kinds can be changed here.
fn release_dependents_of_secrets(saved: &Snapshot, changes: &mut Changes) {
    let is_secret = |owner: &&Value| {
        text_at(owner, "/apiVersion") == "v1" && text_at(owner, "/kind") == "Secret"
    };
    for entry in saved.range(&KeyRange::all()) {
        let Ok(mut object) = serde_json::from_slice::<Value>(&entry.value) else { continue };
        let Some(owners) = object.pointer("/metadata/ownerReferences") else { continue };
        let (lost, kept): (Vec<&Value>, Vec<&Value>) = items(owners).iter().partition(is_secret);
        if lost.is_empty() || !text_at(&object, "/apiVersion").ends_with("v1") {
            continue;
        }
        let kept = json!(kept);
        object.put(&["metadata", "ownerReferences"], kept);
        if skiff_apiserver::write_of(&entry.key, &object).is_ok() {
            changes.insert(entry.key.to_string(), Some(object));
        }
    }
}

fn encode_change(key: &str, object: Option<Value>) -> Result<Write, StoreError> {
    let Some(object) = object else { return Ok(Write::Delete(key.into())) };
    skiff_apiserver::write_of(key, &object)
        .map_err(|error| StoreError::Invalid(format!("cannot encode {key}: {error}")))
}

/// Returns the objects of one resource in all namespaces, each with its store key.
fn list_objects(saved: &Snapshot, group: &str, resource: &str) -> Vec<(String, Value)> {
    let entries = saved.range(&object_keys::range(group, resource, ""));
    let objects = entries.filter_map(|entry| {
        let object = serde_json::from_slice(&entry.value).ok()?;
        Some((entry.key.to_string(), object))
    });
    objects.collect()
}

fn text_at<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn remove_field(object: &mut Value, name: &str) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove(name);
    }
}
