//! The controller for CustomResourceDefinitions (CRDs), which runs on the leading master.
//!
//! Normally the names of a CRD are accepted when the CRD is created. If another CRD already uses
//! these names, the new CRD must wait. This controller accepts the names when they become free. The
//! controller also deletes the custom resources of a CRD that is being deleted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use http::{Method, Request};
use jiff::Timestamp;
use kube::Client;
use serde_json::{Value, json};
use skiff_api::custom::{CLEANUP, Definition, TERMINATING, conditions};
use skiff_api::untyped::Place as _;
use skiff_store::{Key, StoreError, Txn, Write};

use super::{GROUP, KindRegistry, PLURAL};
use crate::request::in_process::{SkipWebhooks, ignore_lost_race, send_json_request};
use crate::stored::decode;
use crate::stored::object::timestamp;
use crate::stored::object_keys;

/// The pause before a failed write is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The maximum number of objects that one transaction deletes.
const DELETE_BATCH_SIZE: usize = 500;

/// Reconciles all CRDs until the store closes.
pub(crate) async fn run_crd_controller(kinds: Arc<KindRegistry>, client: Client) {
    let mut changes = kinds.subscribe_to_changes();
    // The UIDs of the CRDs whose clean-up has been started. This set ensures that each CRD is
    // cleaned up only once.
    let mut cleaning: BTreeSet<String> = BTreeSet::new();
    let mut running = FuturesUnordered::new();
    loop {
        let served = changes.borrow_and_update().clone();
        let still_exists = |uid: &String| served.definitions.values().any(|crd| crd.uid == *uid);
        cleaning.retain(still_exists);
        let mut failed = false;
        for (key, definition) in &*served.definitions {
            if definition.terminating {
                if definition.awaits_cleanup && cleaning.insert(definition.uid.clone()) {
                    running.push(clean_up_crd(&kinds, &client, key.clone(), definition.clone()));
                }
            } else if !definition.established || !definition.has_all_names {
                failed |= accept_crd_names_without_conflict(&kinds, &client, key).await.is_err();
            }
        }
        tokio::select! {
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            Some(()) = running.next() => {}
            () = tokio::time::sleep(RETRY_PAUSE), if failed => {}
        }
    }
}

/// An error during the clean-up of a CRD. The error may be temporary, so the clean-up is tried
/// again.
#[derive(Debug, thiserror::Error)]
enum CleanUpError {
    #[error(transparent)]
    Request(#[from] kube::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A CRD cannot be served while another CRD uses one of its names, such as its plural or its kind.
/// This function checks the CRD's names again, accepts those that are no longer in use, and writes
/// the CRD's new status.
async fn accept_crd_names_without_conflict(
    kinds: &KindRegistry,
    client: &Client,
    key: &Key,
) -> Result<(), kube::Error> {
    let Some(stored) = kinds.store.snapshot().get(key).and_then(|entry| decode(&entry)) else {
        return Ok(());
    };
    let Some(status) = kinds.plan_crd_status(&stored, &timestamp(Timestamp::now())) else {
        return Ok(());
    };
    write_crd_status(client, &stored, status).await
}

/// Replaces the `status` of the CustomResourceDefinition `stored`. The write takes effect only if
/// the CRD has not changed since `stored` was read.
async fn write_crd_status(
    client: &Client,
    stored: &Value,
    status: Value,
) -> Result<(), kube::Error> {
    let mut new = stored.clone();
    if let Value::Object(map) = &mut new {
        map.insert("status".to_owned(), status);
    }
    let path = format!("{}/status", crd_url_path(skiff_api::meta::name(stored)));
    // If the CRD has been changed or deleted meanwhile, this is no failure. The controller runs
    // again when it sees that change.
    ignore_lost_race(send_json_request(client, Method::PUT, &path, Some(&new)).await)
}

fn crd_url_path(name: &str) -> String {
    format!("/apis/{GROUP}/v1/{PLURAL}/{name}")
}

/// Deletes all custom resources of a CRD, waits until they are gone, and then removes the CRD's
/// finalizer. Retries until it succeeds.
async fn clean_up_crd(
    kinds: &KindRegistry,
    client: &Client,
    key: Key,
    definition: Arc<Definition>,
) {
    loop {
        match try_clean_up_crd(kinds, client, &key, &definition).await {
            Ok(()) => return,
            Err(error) => {
                tracing::warn!(
                    %error,
                    definition = definition.name,
                    "cannot delete all objects of a CRD, will try again"
                );
                report_clean_up_failure(kinds, client, &key, &error).await;
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Records a failed clean-up in the CRD's condition `Terminating`. If that write fails too, the
/// failure is ignored.
async fn report_clean_up_failure(
    kinds: &KindRegistry,
    client: &Client,
    key: &Key,
    error: &CleanUpError,
) {
    let Some(stored) = kinds.store.snapshot().get(key).and_then(|entry| decode(&entry)) else {
        return;
    };
    let mut status = stored["status"].clone();
    let now = timestamp(Timestamp::now());
    let message = format!("could not issue all deletes: {error}");
    conditions::set(&mut status, TERMINATING, "True", "InstanceDeletionFailed", &message, &now);
    if status != stored["status"] {
        let _ = write_crd_status(client, &stored, status).await;
    }
}

async fn try_clean_up_crd(
    kinds: &KindRegistry,
    client: &Client,
    key: &Key,
    definition: &Definition,
) -> Result<(), CleanUpError> {
    let (reason, message) = if definition.established {
        delete_custom_resources(kinds, client, definition).await?;
        ("InstanceDeletionCompleted", "removed all instances")
    } else {
        ("NeverEstablished", "resource was never established")
    };
    let Some(mut stored) = kinds.store.snapshot().get(key).and_then(|entry| decode(&entry)) else {
        return Ok(());
    };
    let finalizers: Vec<&str> =
        skiff_api::meta::finalizers(&stored).filter(|finalizer| *finalizer != CLEANUP).collect();
    let finalizers = json!(finalizers);
    let mut status = stored.place(&["status"]).take();
    let now = timestamp(Timestamp::now());
    conditions::set(&mut status, TERMINATING, "False", reason, message, &now);
    let version = skiff_api::meta::resource_version(&stored);
    let patch = json!({
        "metadata": {"finalizers": finalizers, "resourceVersion": version},
        "status": status,
    });
    // Patch the `status` subresource, because it can change both the status and the finalizers. The
    // main resource would ignore the new status.
    let path = format!("{}/status", crd_url_path(&definition.name));
    match send_json_request(client, Method::PATCH, &path, Some(&patch)).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        // Return all other errors, including a 409 Conflict, so that the caller tries again to
        // remove the CRD's finalizer. Nothing else would retry that.
        written => Ok(written.map(drop)?),
    }
}

/// Deletes the custom resources of a CRD in all namespaces, and waits until none is left.
async fn delete_custom_resources(
    kinds: &KindRegistry,
    client: &Client,
    definition: &Definition,
) -> Result<(), CleanUpError> {
    let group = definition.group.as_str();
    let plural = definition.names.plural.as_str();
    let range = object_keys::range(group, plural, "");
    // Prefer the storage version, because it needs no conversion webhook. The webhook may already
    // have been deleted.
    let served_versions = definition.versions.iter().filter(|version| version.served);
    let served_version =
        served_versions.max_by_key(|version| version.name == definition.storage().name);
    let mut handled_namespaces = BTreeSet::new();
    loop {
        let snapshot = kinds.store.snapshot();
        let keys: Vec<Key> = snapshot.range(&range).map(|entry| entry.key.clone()).collect();
        if keys.is_empty() {
            return Ok(());
        }
        let Some(version) = served_version else {
            // The CRD serves no version, so no request can delete these objects or remove their
            // finalizers. Delete them directly in the store.
            for keys in keys.chunks(DELETE_BATCH_SIZE) {
                let writes = keys.iter().cloned().map(Write::Delete).collect();
                kinds.store.commit(Txn { writes, ..Txn::default() }).await?;
            }
            continue;
        };
        for key in keys {
            let Some((_, _, namespace, _)) = object_keys::split(&key) else { continue };
            if !handled_namespaces.insert(namespace.to_owned()) {
                continue;
            }
            let namespace_path = match namespace {
                "" => String::new(),
                namespace => format!("/namespaces/{namespace}"),
            };
            let path = format!("/apis/{group}/{}{namespace_path}/{plural}", version.name);
            // Skip the admission webhooks, so that they cannot block the deletion. Kubernetes does
            // the same.
            let request = Request::delete(path).extension(SkipWebhooks).body(Vec::new());
            client.request_text(request.map_err(kube::Error::HttpError)?).await?;
        }
        // Wait without a time-out, because finalizers may delay the deletion of objects
        // indefinitely.
        let mut watch = kinds.store.watch(range.clone(), snapshot.revision())?;
        watch.next().await?;
    }
}
