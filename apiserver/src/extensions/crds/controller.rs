//! Controller of CustomResourceDefinitions on the leading master.
//!
//! The names of a definition are accepted with its creation. This controller gives them
//! to those that had to wait, when others release them, and deletes the objects of a
//! kind whose definition is being deleted.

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

/// Pause after a failed write.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Number of objects that one transaction deletes.
const DELETE_BATCH_SIZE: usize = 500;

/// Serves all definitions until the store closes.
pub(crate) async fn run(kinds: Arc<KindRegistry>, client: Client) {
    let mut changes = kinds.subscribe_to_changes();
    // Definitions by uid whose objects are deleted. Each is cleaned up once.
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
                failed |= accept_free_names(&kinds, &client, key).await.is_err();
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

/// An error that a later attempt may not meet.
#[derive(Debug, thiserror::Error)]
enum CleanUpError {
    #[error(transparent)]
    Request(#[from] kube::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Gives a definition the names that are free now.
async fn accept_free_names(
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

/// Writes the status of exactly the definition that was read.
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
    // A definition that is gone or was changed is looked at again when that is seen.
    ignore_lost_race(send_json_request(client, Method::PUT, &path, Some(&new)).await)
}

fn crd_url_path(name: &str) -> String {
    format!("/apis/{GROUP}/v1/{PLURAL}/{name}")
}

/// Deletes the objects of a kind, waits for their end, and releases the definition.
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
                tracing::warn!(%error, definition = definition.name, "cannot delete all objects");
                report_clean_up_failure(kinds, client, &key, &error).await;
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Shows a failure in the definition's condition, if that can be written.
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
    // The main resource keeps the status, the subresource may remove finalizers.
    let path = format!("{}/status", crd_url_path(&definition.name));
    match send_json_request(client, Method::PATCH, &path, Some(&patch)).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        // After a conflict nobody else would try again.
        written => Ok(written.map(drop)?),
    }
}

/// Deletes the objects of a kind in all namespaces, and waits until none is left.
async fn delete_custom_resources(
    kinds: &KindRegistry,
    client: &Client,
    definition: &Definition,
) -> Result<(), CleanUpError> {
    let group = definition.group.as_str();
    let plural = definition.names.plural.as_str();
    let range = object_keys::range(group, plural, "");
    // The stored version needs no conversion webhook, which may be gone already.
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
            // No request can name these objects, and nobody can release them.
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
            // As upstream, no webhook can hold up the deletion.
            let request = Request::delete(path).extension(SkipWebhooks).body(Vec::new());
            client.request_text(request.map_err(kube::Error::HttpError)?).await?;
        }
        // Finalizers may hold objects for any time.
        let mut watch = kinds.store.watch(range.clone(), snapshot.revision())?;
        watch.next().await?;
    }
}
