//! Chooses the volumes that a backup saves, and their order.

use std::collections::HashSet;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use skiff_api::volume::{BACKUP, is_excluded_from_backups};
use skiff_client::Api;

use crate::backup::catalog::namespaced_claim_name;
use crate::backup::volumes::{self, Agent, home_among};

/// The timeout for a node to measure the size of a volume. A backup saves the smallest volumes
/// first, and a volume that cannot be measured in time is saved last.
const MEASURING_TIME: Duration = Duration::from_secs(30);
/// The number of volumes that are measured at the same time.
const MEASURED_AT_ONCE: usize = 8;

/// Returns the claims that an annotation excludes from backups, each as `NAMESPACE/CLAIM`.
pub(crate) async fn list_claims_excluded_from_backups(
    client: &Client,
) -> anyhow::Result<HashSet<String>> {
    let api = Api::<PersistentVolumeClaim>::all(client.clone());
    let claims = api.list(&ListParams::default()).await?;
    let excluded = claims.iter().filter(|claim| is_excluded_from_backups(&claim.metadata));
    Ok(excluded.map(namespaced_claim_name).collect())
}

/// The command that excludes a volume from all later backups.
pub(crate) fn command_to_exclude_from_backups(volume: &PersistentVolume) -> String {
    let object = match volumes::claim(volume) {
        Some((namespace, name)) => format!("pvc {name} -n {namespace}"),
        None => format!("pv {}", volume.name_any()),
    };
    format!("`skiffctl annotate {object} {BACKUP}=false --overwrite`")
}

/// Sorts volumes by size, smallest first, so that a large volume cannot use up the disk space that
/// the small volumes need. A volume whose size is unknown comes last.
pub(crate) async fn sort_smallest_first(
    client: &Client,
    volumes: Vec<PersistentVolume>,
    nodes: &[Node],
) -> Vec<PersistentVolume> {
    let mut measurements = Vec::new();
    for volume in volumes {
        measurements.push(async move {
            let bytes = measure_volume_bytes(client, &volume, nodes).await.unwrap_or(u64::MAX);
            (bytes, volume)
        });
    }
    let measurements = futures::stream::iter(measurements).buffered(MEASURED_AT_ONCE);
    let mut measured: Vec<(u64, PersistentVolume)> = measurements.collect().await;
    measured.sort_by_key(|(bytes, _)| *bytes);
    measured.into_iter().map(|(_, volume)| volume).collect()
}

async fn measure_volume_bytes(
    client: &Client,
    volume: &PersistentVolume,
    nodes: &[Node],
) -> Option<u64> {
    let home = home_among(volume, nodes).ok()?;
    let agent = Agent::new(client, home, volume).ok()?;
    tokio::time::timeout(MEASURING_TIME, agent.usage()).await.ok()?.ok()
}
