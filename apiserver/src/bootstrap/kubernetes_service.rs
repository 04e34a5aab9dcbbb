//! Restores the Service `default/kubernetes` and its endpoints after changes.
//!
//! Many tutorials end with `kubectl delete all --all`, which also deletes these objects. So the
//! leading master watches the objects and creates them again. The endpoints are the addresses of
//! the healthy masters.

use std::time::Duration;

use kube::Client;
use skiff_store::{KeyRange, Revision, Store, StoreError};

use crate::config::Config;
use crate::masters::Masters;

/// The store keys of the Service `default/kubernetes`, its Endpoints and its EndpointSlice.
const KEYS: [&str; 3] = [
    "/core/services/default/kubernetes",
    "/core/endpoints/default/kubernetes",
    "/discovery.k8s.io/endpointslices/default/kubernetes",
];

/// The delay before a failed write is retried.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Writes the Service `default/kubernetes` and its endpoints. Writes them again whenever these
/// objects change or the health of the masters changes. Also hands over the leadership if this
/// master's clock jumps away from the other masters' clocks.
pub(crate) async fn maintain_kubernetes_service(
    masters: &Masters,
    config: &Config,
    client: Client,
) {
    tokio::join!(
        publish_healthy_masters(masters, config, client),
        masters.hand_over_leadership_if_clock_is_wrong()
    );
}

async fn publish_healthy_masters(masters: &Masters, config: &Config, client: Client) {
    loop {
        // Read the store's revision before writing the Service. The wait below starts from this
        // revision, so it also notices a change during the write.
        let seen = masters.store.revision();
        let healthy = masters.healthy_addresses().await;
        let endpoints = masters.as_endpoints(&healthy);
        if let Err(error) = super::ensure_kubernetes_service(&client, config, &endpoints).await {
            tracing::warn!(%error, "cannot restore the service default/kubernetes, will try again");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        tokio::select! {
            () = wait_for_key_change(&masters.store, seen, KEYS) => {}
            () = masters.wait_for_health_change(&healthy) => {}
        }
    }
}

/// Waits until one of `keys` may have been written or deleted after the revision `seen`.
pub(super) async fn wait_for_key_change(
    store: &Store,
    seen: Revision,
    keys: impl IntoIterator<Item: AsRef<str>>,
) {
    let ranges: Vec<_> = keys.into_iter().map(|key| KeyRange::one(key.as_ref())).collect();
    wait_for_change_in_key_ranges(store, seen, ranges).await;
}

/// Waits until a key in one of `ranges` may have been written or deleted after the revision `seen`.
pub(super) async fn wait_for_change_in_key_ranges(
    store: &Store,
    seen: Revision,
    ranges: impl IntoIterator<Item = KeyRange>,
) {
    let next_change = async |range| store.watch(range, seen)?.next().await.map(drop);
    let mut watches = Vec::new();
    for range in ranges {
        watches.push(Box::pin(next_change(range)));
    }
    let (first_result, _, _) = futures::future::select_all(watches).await;
    // If the store has stopped, never return. After any other error of the watch, return as if
    // something had changed. Such an error means that the watch has fallen too far behind, and may
    // have missed a change in `ranges`.
    if let Err(StoreError::Closed | StoreError::Removed) = first_result {
        // The server's shutdown cancels this task.
        std::future::pending::<()>().await;
    }
}
