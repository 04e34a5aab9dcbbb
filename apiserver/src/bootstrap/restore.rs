//! Restores the bundled definitions and the APIService of the metrics when they, or the
//! originals that took them over, are deleted. Runs on the leading master.

use std::sync::Arc;

use kube::Client;
use skiff_store::Key;

use super::kubernetes_service::changed;
use super::{api_services, attempt, bundled};
use crate::registry::Registry;
use crate::registry::takeover::{METRICS, is_returned};
use crate::{aggregation, object_keys};

/// Watches the definitions with these `keys`, which `bundle` has, and the APIService.
pub(crate) async fn keep(
    registry: Arc<Registry>,
    bundle: fn() -> Vec<Vec<String>>,
    keys: Vec<Key>,
    client: Client,
) {
    let Registry { store, kinds, .. } = &*registry;
    let metrics = Key::from(object_keys::object(aggregation::GROUP, "apiservices", "", METRICS));
    let watched = [keys.clone(), vec![metrics.clone()]].concat();
    let is_missing = |key: &Key| store.snapshot().get(key).is_none_or(|it| is_returned(&it));
    loop {
        let seen = store.revision();
        if is_missing(&metrics) {
            attempt::until_accepted(|| api_services::ensure(&client)).await;
        }
        if keys.iter().any(is_missing) {
            tracing::info!("restoring bundled definitions");
            for batch in bundle() {
                let install = || async {
                    let installed = bundled::ensure(store, kinds, &batch).await;
                    installed.map(drop).map_err(|error| kube::Error::Service(error.message.into()))
                };
                attempt::until_accepted(install).await;
            }
        }
        changed(store, seen, watched.clone()).await;
    }
}
