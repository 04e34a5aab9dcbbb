//! Reads and watches the cluster's settings. The settings include the list of masters, which can
//! change.
//!
//! A node saves a local copy of the settings. After a power cut, it can then start its pods even if
//! no master responds yet.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::runtime::watcher;
use skiff_api::cluster_settings::{ClusterSettings, NAME, NAMESPACE};
use skiff_client::{Api, Change, Reflector};
use skiff_util::files::Access;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// The file in the data directory with the node's copy of the cluster's settings, such as the list
/// of masters.
const LOCAL_COPY_FILE: &str = "cluster.json";
/// A starting node tries to read the settings from a master for this long in total.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two attempts to read the cluster's settings from a master.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Timeout for one attempt to read the cluster's settings from a master. The timeout is needed
/// because a master that hangs still accepts connections.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// Reads the node's local copy of the cluster's settings. Returns `None` if the copy is missing or
/// invalid.
pub fn remembered(data_dir: &Path) -> Option<ClusterSettings> {
    serde_json::from_slice(&std::fs::read(data_dir.join(LOCAL_COPY_FILE)).ok()?).ok()
}

/// Returns the addresses of the masters from the node's local copy of the settings.
pub fn remembered_masters(data_dir: &Path) -> Vec<SocketAddr> {
    // Return an empty list if the node has no valid copy of the cluster's settings. The caller then
    // still has the masters from the command line.
    remembered(data_dir).map_or_else(Vec::new, |info| info.masters)
}

/// Reads the settings from a master. If no master responds, reads the node's local copy instead.
pub async fn fetch(client: &Client, data_dir: &Path) -> anyhow::Result<ClusterSettings> {
    let copy = data_dir.join(LOCAL_COPY_FILE);
    let deadline = skiff_util::clock::after(tokio::time::Instant::now(), FIRST_READ_TIMEOUT);
    loop {
        let response = tokio::time::timeout(ATTEMPT_TIMEOUT, read(client)).await;
        match response.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(info) => {
                save_local_copy(&info, &copy);
                return Ok(info);
            }
            Err(error) => {
                if let Ok(text) = std::fs::read(&copy) {
                    warn!(
                        error = format!("{error:#}"),
                        "no master answers; starting with the saved copy of the cluster's \
                         settings"
                    );
                    return serde_json::from_slice(&text)
                        .with_context(|| format!("cannot read {}", copy.display()));
                }
                if tokio::time::Instant::now() > deadline {
                    return Err(error.context("cannot read the cluster's settings from the master"));
                }
                info!(error = format!("{error:#}"), "waiting for the cluster's settings");
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Watches the cluster's settings until `cancel` fires. For each change, calls `on_change` and
/// updates the node's local copy.
pub async fn follow(
    client: Client,
    data_dir: &Path,
    mut on_change: impl FnMut(&ClusterSettings),
    cancel: CancellationToken,
) {
    let api: Api<ConfigMap> = Api::namespaced(client, NAMESPACE);
    let by_name = watcher::Config::default().fields(&format!("metadata.name={NAME}"));
    let mut settings = Reflector::new(api, by_name);
    let mut known = None;
    while let Some(change) = cancel.run_until_cancelled(settings.next()).await {
        // Ignore a deletion of the ConfigMap, because the leader will write the settings again.
        let Change::Put(map) = change else { continue };
        match ClusterSettings::parse(&map) {
            Ok(info) if known.as_ref() != Some(&info) => {
                on_change(&info);
                save_local_copy(&info, &data_dir.join(LOCAL_COPY_FILE));
                known = Some(info);
            }
            Ok(_) => {}
            Err(error) => warn!(error = error.to_string(), "cannot parse the cluster's settings"),
        }
    }
}

/// Updates the node's local copy of the settings. A failure is only logged, because a node must be
/// able to start on a full disk in order to free space.
fn save_local_copy(info: &ClusterSettings, copy: &Path) {
    let text = serde_json::to_vec(info).map_err(std::io::Error::from);
    if let Err(error) =
        text.and_then(|text| skiff_util::files::ensure(copy, &text, Access::Private))
    {
        warn!(
            %error,
            file = %copy.display(),
            "cannot save a copy of the cluster's settings for the next start"
        );
    }
}

/// Reads the cluster's settings, such as the list of masters, from their ConfigMap on a master.
pub async fn read(client: &Client) -> anyhow::Result<ClusterSettings> {
    let api: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE);
    Ok(ClusterSettings::parse(&api.get(NAME).await?)?)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::rbac::v1::Role;
    use kube::api::{Patch, PatchParams};
    use serde_json::json;
    use skiff_apiserver::cluster_settings::{changed, publish, stored};
    use skiff_apiserver::user::UserInfo;
    use skiff_store::Store;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn nodes_receive_every_change() {
        let dir = tempfile::tempdir().unwrap();
        let config = skiff_apiserver::Config::new(
            dir.path(),
            ([127, 0, 0, 1], 0).into(),
            [127, 0, 0, 1].into(),
        );
        let store = Store::memory().await.unwrap();
        assert_eq!(stored(&store), None, "a new cluster");
        let server = skiff_apiserver::start(config, store.clone()).await.unwrap();
        let admin = server.client(UserInfo::loopback());
        let node = server
            .client(UserInfo::new("system:node:n1", ["system:nodes", "system:authenticated"]));
        let masters = |ports: &[u16]| -> Vec<SocketAddr> {
            ports.iter().map(|port| ([10, 0, 0, 1], *port).into()).collect()
        };
        let info = |ports: &[u16]| ClusterSettings {
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            service_cidr: "10.96.0.0/16".parse().unwrap(),
            cluster_dns: [10, 96, 0, 10].into(),
            cluster_domain: "cluster.local".to_owned(),
            masters: masters(ports),
        };
        publish(&admin, &info(&[1])).await.unwrap();
        assert_eq!(stored(&store), Some(info(&[1])));

        let (learnt_tx, mut learnt_rx) = mpsc::unbounded_channel();
        let learnt = move |info: &ClusterSettings| learnt_tx.send(info.masters.clone()).unwrap();
        let cancel = CancellationToken::new();
        let copy = dir.path().to_owned();
        let following = node.clone();
        let stop = cancel.clone();
        let follower = tokio::spawn(async move { follow(following, &copy, learnt, stop).await });
        assert_eq!(learnt_rx.recv().await, Some(masters(&[1])));
        publish(&admin, &info(&[1, 2, 3])).await.unwrap();
        assert_eq!(learnt_rx.recv().await, Some(masters(&[1, 2, 3])));
        publish(&admin, &info(&[2, 3])).await.unwrap();
        assert_eq!(learnt_rx.recv().await, Some(masters(&[2, 3])));
        cancel.cancel();
        follower.await.unwrap();
        assert_eq!(remembered_masters(dir.path()), masters(&[2, 3]), "for the next start");

        let seen = store.revision();
        let roles = Api::<Role>::namespaced(admin, NAMESPACE);
        let label = Patch::Merge(json!({"metadata": {"labels": {"a": "b"}}}));
        roles.patch(NAME, &PatchParams::default(), &label).await.unwrap();
        changed(&store, seen).await.unwrap();

        let others: Api<ConfigMap> = Api::namespaced(node, NAMESPACE);
        let refused = others.list(&Default::default()).await.unwrap_err();
        assert!(matches!(refused, kube::Error::Api(status) if status.is_forbidden()));
        server.shutdown().await;
    }
}
