//! Restores built-in objects after they are deleted. This task runs on the leading master.
//!
//! It restores the bundled CRDs, the APIService of the built-in metrics, and the namespace of the
//! nodes' Leases. An add-on can replace a bundled CRD or the APIService with its own object. If the
//! add-on's object is deleted, the built-in object is restored too.

use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use skiff_store::{Key, Snapshot, Store};

use super::kubernetes_service::wait_for_key_change;
use super::{NODE_LEASE_NAMESPACE, api_services, attempt, bundled, ensure_lease_namespace};
use crate::extensions::aggregation;
use crate::registry::ObjectRegistry;
use crate::registry::takeover::{METRICS_API_SERVICE, is_returned_by_helm};
use crate::stored::object_keys;

/// The delay before a deleted object is restored.
///
/// Clients need this time to notice the deletion. `kubectl delete` waits forever if the name is in
/// use again before its watch begins. `kubectl replace --force` checks only once a second.
const RESTORE_DELAY: Duration = Duration::from_secs(2);

/// Restores these objects whenever they are deleted: the bundled CRDs, the APIService of the
/// metrics, and the namespace of the nodes' Leases. `bundle` returns the bundled objects. `keys`
/// are the store keys of the CRDs among them.
pub(crate) async fn restore_deleted_objects(
    registry: Arc<ObjectRegistry>,
    bundle: fn() -> Vec<Vec<String>>,
    keys: Vec<Key>,
    client: Client,
) {
    let ObjectRegistry { store, kinds, .. } = &*registry;
    let metrics =
        Key::from(object_keys::object(aggregation::GROUP, "apiservices", "", METRICS_API_SERVICE));
    let leases = Key::from(object_keys::object("", "namespaces", "", NODE_LEASE_NAMESPACE));
    let watched = [keys.clone(), vec![metrics.clone(), leases.clone()]].concat();
    loop {
        let state = snapshot_after_clients_notice_deletions(store, &watched).await;
        let is_missing = |key: &Key| state.get(key).is_none_or(|entry| is_returned_by_helm(&entry));
        if is_missing(&leases) {
            attempt::retry_until_accepted(|| ensure_lease_namespace(&client)).await;
        }
        if is_missing(&metrics) {
            attempt::retry_until_accepted(|| api_services::ensure_api_services(&client)).await;
        }
        if keys.iter().any(is_missing) {
            tracing::info!(
                "restoring missing CustomResourceDefinitions that are bundled with Skiff"
            );
            for batch in bundle() {
                let install = || async {
                    let installed = bundled::ensure_bundled_objects(store, kinds, &batch).await;
                    installed.map(drop).map_err(|error| kube::Error::Service(error.message.into()))
                };
                attempt::retry_until_accepted(install).await;
            }
        }
        let seen = state.revision();
        drop(state);
        wait_for_key_change(store, seen, watched.clone()).await;
    }
}

/// Waits until each of `keys` either exists or has been missing for [`RESTORE_DELAY`]. Returns the
/// snapshot of the store at that moment.
async fn snapshot_after_clients_notice_deletions(store: &Store, keys: &[Key]) -> Snapshot {
    let mut previously_absent = Vec::new();
    loop {
        let state = store.snapshot();
        let absent: Vec<&Key> = keys.iter().filter(|key| state.get(key).is_none()).collect();
        if absent.iter().all(|key| previously_absent.contains(key)) {
            return state;
        }
        previously_absent = absent;
        tokio::time::sleep(RESTORE_DELAY).await;
    }
}
