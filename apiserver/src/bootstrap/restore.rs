//! Restores the bundled definitions and the APIService of the metrics when they, or the
//! originals that took them over, are deleted; likewise the namespace of the nodes' leases.
//! Runs on the leading master.

use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use skiff_store::{Key, Snapshot, Store};

use super::kubernetes_service::wait_for_key_change;
use super::{NODE_LEASE_NAMESPACE, api_services, attempt, bundled, ensure_lease_namespace};
use crate::extensions::aggregation;
use crate::registry::Registry;
use crate::registry::takeover::{METRICS_API_SERVICE, is_returned_by_helm};
use crate::stored::object_keys;

/// Time for which a deleted object stays away. `kubectl delete` waits forever if the name is
/// taken again before its watch begins, and `replace --force` looks only once a second.
const RESTORE_DELAY: Duration = Duration::from_secs(2);

/// Watches the definitions with these `keys`, which `bundle` has, and the other two objects.
pub(crate) async fn restore_deleted_objects(
    registry: Arc<Registry>,
    bundle: fn() -> Vec<Vec<String>>,
    keys: Vec<Key>,
    client: Client,
) {
    let Registry { store, kinds, .. } = &*registry;
    let metrics =
        Key::from(object_keys::object(aggregation::GROUP, "apiservices", "", METRICS_API_SERVICE));
    let leases = Key::from(object_keys::object("", "namespaces", "", NODE_LEASE_NAMESPACE));
    let watched = [keys.clone(), vec![metrics.clone(), leases.clone()]].concat();
    loop {
        let state = snapshot_after_restore_delay(store, &watched).await;
        let is_missing = |key: &Key| state.get(key).is_none_or(|entry| is_returned_by_helm(&entry));
        if is_missing(&leases) {
            attempt::retry_until_accepted(|| ensure_lease_namespace(&client)).await;
        }
        if is_missing(&metrics) {
            attempt::retry_until_accepted(|| api_services::ensure_api_services(&client)).await;
        }
        if keys.iter().any(is_missing) {
            tracing::info!("restoring bundled definitions");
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

/// Waits for a state in which the absent ones of `keys` have been absent for [`ABSENCE`].
async fn snapshot_after_restore_delay(store: &Store, keys: &[Key]) -> Snapshot {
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
