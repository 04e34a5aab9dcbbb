//! Delays moving or restoring a volume's files while an old container may still write to them.
//!
//! When a cluster is restored from a backup, the pods that were created after the backup disappear
//! from the API. But their containers may still be running on the nodes.

use std::time::Duration;

use anyhow::anyhow;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Client, ResourceExt};
use skiff_api::restore::Holders;
use skiff_api::volume::home;
use skiff_client::{Api, Delays};

/// The longest time to wait for removed pods. It is long enough for the nodes to respond, and for
/// the usual grace period of a pod.
const REMOVED_PODS_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until no leftover container can write to the volume. After a cluster restore, pods that
/// are newer than the backup no longer exist in the API, but their containers may still be running.
///
/// If the volume's own node does not respond, this function does not wait for it. The volume may
/// have to be moved away from that node.
pub async fn wait_for_removed_pods(
    client: &Client,
    volume: &PersistentVolume,
) -> anyhow::Result<()> {
    let api = Api::<PersistentVolume>::all(client.clone());
    let name = volume.name_any();
    let may_be_in_use = |holders: &Holders| {
        holders.0.is_empty()
            || holders.0.iter().any(|(node, pod)| pod.is_some() || home(volume) != Some(node))
    };
    let mut holders = Holders::of(volume);
    let ended = async {
        let mut pauses = Delays::new(Duration::from_millis(500), Duration::from_secs(2));
        while holders.as_ref().is_some_and(may_be_in_use) {
            tokio::time::sleep(pauses.next().unwrap_or(REMOVED_PODS_TIMEOUT)).await;
            holders = api.get_opt(&name).await?.as_ref().and_then(Holders::of);
        }
        Ok(())
    };
    let ended = tokio::time::timeout(REMOVED_PODS_TIMEOUT, ended).await;
    ended.map_err(|_| {
        anyhow!("{}; then repeat this command", holders.unwrap_or_default().explain(&name))
    })?
}
