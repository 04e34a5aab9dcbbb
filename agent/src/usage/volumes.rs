//! Measures the usage of volumes for `/metrics` and `/stats/summary`.
//!
//! If a volume cannot be measured in time, it is left out of the response.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Volume};
use skiff_api::pod::{spec, uid};
use skiff_api::volume::claim_name;
use skiff_util::metrics::Family;
use tokio::time::timeout;

use super::Meter;
use crate::pod::disk_limits::is_on_disk;
use crate::tree_size::TreeSize;
use crate::volume::driver::StorageUsage;
use crate::volume::{mounts, volume_path};

/// Timeout for measuring volumes. It is well below Prometheus' scrape timeout of ten seconds.
pub(super) const USAGE_TIMEOUT: Duration = Duration::from_secs(4);

/// The measured usage of one of a pod's volumes.
pub(super) struct VolumeUsage {
    pub(super) name: String,
    /// The namespace and the name of the volume's claim, if it has one.
    pub(super) claim: Option<(String, String)>,
    /// Whether the volume counts as the pod's ephemeral storage on the node's disk.
    pub(super) is_ephemeral_storage: bool,
    pub(super) at: Timestamp,
    pub(super) usage: StorageUsage,
}

impl Meter {
    /// Returns the metrics about volumes for `/metrics`, in Prometheus' text format.
    pub(crate) async fn volume_metrics(&self) -> String {
        let pods = self.workers.pods();
        let measured = join_all(pods.iter().map(|pod| self.driver_volume_usage(pod))).await;
        // Report each claim only once. Several pods may share a claim, and Prometheus rejects
        // duplicate series.
        let mut claims = BTreeMap::new();
        for (pod, volumes) in pods.iter().zip(measured) {
            let of_claim =
                |(name, usage): (String, StorageUsage)| Some((claim_of_volume(pod, &name)?, usage));
            claims.extend(volumes.into_iter().filter_map(of_claim));
        }
        type Get = fn(&StorageUsage) -> u64;
        let series: [(&str, &str, Get); 6] = [
            ("kubelet_volume_stats_capacity_bytes", "Size of the volume's file system.", |usage| {
                usage.capacity_bytes
            }),
            ("kubelet_volume_stats_available_bytes", "Free space.", |usage| usage.available_bytes),
            ("kubelet_volume_stats_used_bytes", "Used space of the file system.", |usage| {
                usage.used_bytes
            }),
            ("kubelet_volume_stats_inodes", "Inodes of the file system.", |usage| usage.inodes),
            ("kubelet_volume_stats_inodes_free", "Free inodes.", |usage| usage.inodes_free),
            ("kubelet_volume_stats_inodes_used", "Used inodes of the file system.", |usage| {
                usage.inodes_used
            }),
        ];
        let families = series.map(|(name, help, get)| {
            let mut family = Family::gauge(name, help);
            for ((namespace, claim), usage) in &claims {
                let labels = [("namespace", *namespace), ("persistentvolumeclaim", claim.as_str())];
                family.add(&labels, get(usage));
            }
            family
        });
        let count_volumes = |phases: &[&str]| -> usize {
            let of_pod = |pod: &Pod| {
                let phase = pod.status.as_ref()?.phase.as_deref()?;
                spec(pod).volumes.as_ref().map(Vec::len).filter(|_| phases.contains(&phase))
            };
            pods.iter().map(AsRef::as_ref).filter_map(of_pod).sum()
        };
        let help = "Volumes of running pods. The desired state also counts pending pods.";
        let total = Family::gauge("volume_manager_total_volumes", help)
            .with(&[("state", "actual_state_of_world")], count_volumes(&["Running"]))
            .with(&[("state", "desired_state_of_world")], count_volumes(&["Running", "Pending"]));
        skiff_util::metrics::page(families.into_iter().filter(Family::has_samples).chain([total]))
    }

    /// Measures the volumes of all pods. The key of the result is the pod's UID.
    pub(super) async fn volumes_by_pod(&self) -> HashMap<String, Vec<VolumeUsage>> {
        let pods = self.workers.pods();
        // Each measurement needs a thread, so only a few run at the same time.
        // All pods share one deadline, so that a driver that hangs does not delay the response.
        let deadline = skiff_util::clock::after(tokio::time::Instant::now(), USAGE_TIMEOUT);
        let measurements =
            Vec::from_iter(pods.iter().map(|pod| self.volumes_of_pod(pod, deadline)));
        let measurements =
            futures::stream::iter(measurements).buffered(super::MAX_CONCURRENT_READS);
        let measured: Vec<_> = measurements.collect().await;
        pods.iter().map(|pod| uid(pod).to_owned()).zip(measured).collect()
    }

    async fn volumes_of_pod(&self, pod: &Pod, deadline: tokio::time::Instant) -> Vec<VolumeUsage> {
        let (driver_volumes, directories) = tokio::join!(
            tokio::time::timeout_at(deadline, self.driver_volume_usage(pod)),
            self.directory_volume_usage(pod, deadline),
        );
        let driver_volumes = driver_volumes.unwrap_or_default();
        let mut volumes = Vec::new();
        for (name, usage) in driver_volumes.into_iter().chain(directories) {
            let claim = claim_of_volume(pod, &name);
            let claim = claim.map(|(namespace, claim)| (namespace.to_owned(), claim));
            let mut specs = spec(pod).volumes.iter().flatten();
            let is_ephemeral_storage =
                specs.any(|volume| volume.name == name && is_on_disk(volume));
            let at = Timestamp::now();
            volumes.push(VolumeUsage { name, claim, is_ephemeral_storage, at, usage });
        }
        volumes
    }

    async fn driver_volume_usage(&self, pod: &Pod) -> Vec<(String, StorageUsage)> {
        let pod_dir = self.pods_dir.join(uid(pod));
        timeout(USAGE_TIMEOUT, self.workers.drivers.measure_usage(&pod_dir))
            .await
            .unwrap_or_default()
    }

    /// Measures each volume that is a directory of the pod, by walking its files.
    async fn directory_volume_usage(
        &self,
        pod: &Pod,
        deadline: tokio::time::Instant,
    ) -> Vec<(String, StorageUsage)> {
        let mut usages = Vec::new();
        let pod_dir = self.pods_dir.join(uid(pod));
        let volumes = spec(pod).volumes.as_deref();
        for volume in volumes.unwrap_or_default() {
            let dir = volume_path(&pod_dir, &volume.name);
            if is_directory_of_pod(volume)
                && let Ok(Ok(usage)) =
                    tokio::time::timeout_at(deadline, measure_directory(&dir)).await
            {
                usages.push((volume.name.clone(), usage));
            }
        }
        usages
    }
}

/// Whether the agent itself creates the volume, inside the pod's directory.
fn is_directory_of_pod(volume: &Volume) -> bool {
    volume.empty_dir.is_some()
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

async fn measure_directory(dir: &Path) -> std::io::Result<StorageUsage> {
    let disk = StorageUsage::of_file_system(dir).await?;
    let tree = mounts::run_with_hang_timeout(dir, USAGE_TIMEOUT, TreeSize::measure).await?;
    Ok(StorageUsage { used_bytes: tree.bytes, inodes_used: tree.files, ..disk })
}

/// Returns the namespace and the name of the claim that the pod's `volume` uses, or `None` if the
/// volume has no claim.
fn claim_of_volume<'a>(pod: &'a Pod, volume: &str) -> Option<(&'a str, String)> {
    let volume = spec(pod).volumes.iter().flatten().find(|candidate| candidate.name == volume)?;
    Some((pod.metadata.namespace.as_deref()?, claim_name(pod.metadata.name.as_deref()?, volume)?))
}
