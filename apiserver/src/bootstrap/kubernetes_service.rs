//! Restores the Service `default/kubernetes` and its endpoints after changes.
//!
//! `kubectl delete all --all`, the usual end of a tutorial, deletes them too. The
//! leading master watches them and creates them again. The endpoints are the healthy masters.

use std::time::Duration;

use kube::Client;
use skiff_store::{KeyRange, Revision, Store, StoreError};

use crate::config::Config;
use crate::masters::Masters;

/// Store keys of the three objects.
const KEYS: [&str; 3] = [
    "/core/services/default/kubernetes",
    "/core/endpoints/default/kubernetes",
    "/discovery.k8s.io/endpointslices/default/kubernetes",
];

/// Pause after a failure.
pub(super) const PAUSE: Duration = Duration::from_secs(1);

/// Writes the objects now, and after each change of them or of the masters' health.
pub(crate) async fn keep(masters: &Masters, config: &Config, client: Client) {
    tokio::join!(publish(masters, config, client), masters.resign_with_odd_clock());
}

async fn publish(masters: &Masters, config: &Config, client: Client) {
    loop {
        // Changes during the pass must trigger another one.
        let seen = masters.store.revision();
        let healthy = masters.healthy().await;
        let endpoints = masters.as_endpoints(&healthy);
        if let Err(error) = super::ensure_kubernetes_service(&client, config, &endpoints).await {
            tracing::warn!(%error, "cannot restore the service default/kubernetes, will try again");
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        tokio::select! {
            () = changed(&masters.store, seen, KEYS) => {}
            () = masters.health_changed(&healthy) => {}
        }
    }
}

/// Waits until one of `keys` may have been written or deleted after `seen`.
pub(super) async fn changed(
    store: &Store,
    seen: Revision,
    keys: impl IntoIterator<Item: AsRef<str>>,
) {
    let ranges: Vec<_> = keys.into_iter().map(|key| KeyRange::one(key.as_ref())).collect();
    changed_in(store, seen, ranges).await;
}

/// The same for ranges of keys.
pub(super) async fn changed_in(
    store: &Store,
    seen: Revision,
    ranges: impl IntoIterator<Item = KeyRange>,
) {
    let next = async |range| store.watch(range, seen)?.next().await.map(drop);
    let mut all = Vec::new();
    for range in ranges {
        all.push(Box::pin(next(range)));
    }
    // Other errors mean that the watch has lagged too far, so changes are possible.
    if let Err(StoreError::Closed | StoreError::Removed) = futures::future::select_all(all).await.0
    {
        // The server's shutdown cancels this task.
        std::future::pending::<()>().await;
    }
}
