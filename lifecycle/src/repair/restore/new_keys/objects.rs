//! Decides which objects of a backup must change when the cluster gets new keys.
//!
//! Certificates and signed tokens stop working by themselves, because the keys that verify them are
//! gone. This module handles the credentials that are stored as objects, and the copies of the CA.

use serde_json::Value;
use skiff_api::node::NEW_KEYS_REASON;
use skiff_api::untyped::{Place as _, items};
use skiff_api::{gateway, mesh, meta};
use skiff_apiserver::pki::revocation::storage;
use skiff_apiserver::{key_rotation, object_keys};
use skiff_store::KeyRange;

use super::changes::{Changes, text_at};
use crate::access::TOKEN_PREFIX;

const ROOT_CA_MAP: &str = "kube-root-ca.crt";
const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";
const NEW_KEYS_MESSAGE: &str = "The cluster has new keys, so the node must join again. Its pods \
     are not replaced until you delete the Node.";

/// Adapts the backup's objects to the CA `ca_pem`, and adds the Secrets `join_tokens`.
pub(super) fn adapt_to_ca(changes: &mut Changes<'_>, ca_pem: &str, join_tokens: &[Value]) {
    replace_credentials_in_secrets(changes);
    delete_signing_requests(changes);
    publish_ca(changes, ca_pem);
    free_node_names(changes);
    replace_gateway_and_mesh(changes);
    // An unfinished key rotation would wait for a key that no master has.
    changes.delete(key_rotation::RECORD_KEY.to_owned());

    for secret in join_tokens {
        let key = object_keys::object("", "secrets", meta::namespace(secret), meta::name(secret));
        changes.put(key, secret.clone());
    }
}

/// Keeps the garbage collector from deleting the objects that a lost Secret has owned.
pub(super) fn release_dependents_of_secrets(changes: &mut Changes<'_>) {
    let is_dependent = |object: &Value| owners_of(object).iter().any(is_secret);
    for (key, mut object) in changes.find(&KeyRange::all(), is_dependent) {
        let mut owners = owners_of(&object).to_vec();
        owners.retain(|owner| !is_secret(owner));
        object.put(&["metadata", "ownerReferences"], owners);
        changes.put(key, object);
    }
}

/// Whether Skiff has generated the Secret with this store key for itself, so that the user need not
/// create it again.
pub(super) fn is_generated_by_skiff(key: &str) -> bool {
    let Some((_, _, namespace, name)) = object_keys::split(key) else { return false };
    is_credential_of_skiff(key) || storage::is_revocation_secret(namespace, name)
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
fn replace_credentials_in_secrets(changes: &mut Changes<'_>) {
    for (key, mut secret) in changes.list("", "secrets") {
        if is_credential_of_skiff(&key) {
            changes.delete(key);
            continue;
        }
        // Without this annotation, the token controller has not filled the Secret. Its data then
        // belongs to the user.
        let is_filled = meta::annotation(&secret, "kubernetes.io/service-account.uid").is_some();
        if is_filled && text_at(&secret, "/type") == TOKEN_SECRET_TYPE {
            remove_field(secret.place(&["data"]), "token");
            remove_field(&mut secret, "immutable");
            changes.put(key, secret);
        }
    }
}

/// The new CA must not sign a request that was made or approved with the old credentials.
fn delete_signing_requests(changes: &mut Changes<'_>) {
    for (key, request) in changes.list("certificates.k8s.io", "certificatesigningrequests") {
        if text_at(&request, "/spec/signerName").starts_with("kubernetes.io/") {
            changes.delete(key);
        }
    }
}

/// A controller would also update these ConfigMaps, but a pod could start before that.
fn publish_ca(changes: &mut Changes<'_>, ca_pem: &str) {
    for (key, mut config_map) in changes.list("", "configmaps") {
        if meta::name(&config_map) == ROOT_CA_MAP {
            config_map.put(&["data", "ca.crt"], ca_pem);
            changes.put(key, config_map);
        }
    }
}

/// Marks all nodes as unreachable, because a join token cannot get the name of a running node.
fn free_node_names(changes: &mut Changes<'_>) {
    for (key, mut node) in changes.list("", "nodes") {
        let conditions = node.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
        let mut conditions = conditions.into_iter().flatten();
        let ready = conditions.find(|condition| text_at(condition, "/type") == "Ready");
        let Some(ready) = ready else { continue };
        // A node that was lost before the backup, such as a stolen one, must still lose its pods.
        if text_at(ready, "/status") == "Unknown" {
            continue;
        }
        ready.put(&["status"], "Unknown");
        ready.put(&["reason"], NEW_KEYS_REASON);
        ready.put(&["message"], NEW_KEYS_MESSAGE);
        ready.put(&["lastTransitionTime"], meta::rfc3339(skiff_util::clock::now()));
        changes.put(key, node);
    }
}

/// The gateway and the mesh read the CA and their credentials only when they start.
fn replace_gateway_and_mesh(changes: &mut Changes<'_>) {
    for (namespace, name) in [(gateway::NAMESPACE, gateway::NAME), (mesh::NAMESPACE, mesh::NAME)] {
        // The controller replaces a missing account, and then creates the gateway's Secret again.
        changes.delete(object_keys::object("", "serviceaccounts", namespace, name));

        // Do not leave the pods to the rolling update, because it waits for unreachable nodes.
        let pods = object_keys::range("", "pods", namespace);
        let has_label = |pod: &Value| meta::label(pod, gateway::POD_LABEL) == Some(name);
        for (key, _) in changes.find(&pods, has_label) {
            changes.delete(key);
        }
    }
}

fn owners_of(object: &Value) -> &[Value] {
    object.pointer("/metadata/ownerReferences").map_or(&[][..], items)
}

fn is_secret(owner: &Value) -> bool {
    text_at(owner, "/apiVersion") == "v1" && text_at(owner, "/kind") == "Secret"
}

fn remove_field(object: &mut Value, name: &str) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove(name);
    }
}
