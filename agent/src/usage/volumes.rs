//! Measures the usage of volumes for `/metrics` and `/stats/summary`.
//!
//! If a volume cannot be measured in time, it is left out of the response.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use skiff_api::pod::{spec, uid};
use skiff_api::untyped::Place as _;
use skiff_api::volume::claim_name;
use skiff_metrics::Family;
use tokio::time::timeout;

use super::Meter;
use crate::tree_size::TreeSize;
use crate::volume::driver::StorageUsage;
use crate::volume::{mounts, volume_path};

/// Timeout for measuring volumes. It is well below Prometheus' scrape timeout of ten seconds.
const USAGE_TIMEOUT: Duration = Duration::from_secs(4);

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
        let help = "Volumes of running pods; desired are those of pending pods too.";
        let total = Family::gauge("volume_manager_total_volumes", help)
            .with(&[("state", "actual_state_of_world")], count_volumes(&["Running"]))
            .with(&[("state", "desired_state_of_world")], count_volumes(&["Running", "Pending"]));
        skiff_metrics::page(families.into_iter().filter(Family::has_samples).chain([total]))
    }

    /// Returns the entries for a pod's field `volume` in `/stats/summary`.
    pub(super) async fn volume_summary(&self, pod: &Pod) -> Vec<Value> {
        let (driver_volumes, empty_dirs) =
            tokio::join!(self.driver_volume_usage(pod), self.empty_dir_usage(pod));
        let item = |(name, usage): (String, StorageUsage)| {
            let mut item = json!({
                "time": Timestamp::now(),
                "name": name,
                "capacityBytes": usage.capacity_bytes,
                "availableBytes": usage.available_bytes,
                "usedBytes": usage.used_bytes,
                "inodes": usage.inodes,
                "inodesFree": usage.inodes_free,
                "inodesUsed": usage.inodes_used,
            });
            if let Some((namespace, claim)) = claim_of_volume(pod, &name) {
                item.put(&["pvcRef"], json!({"namespace": namespace, "name": claim}));
            }
            item
        };
        driver_volumes.into_iter().chain(empty_dirs).map(item).collect()
    }

    async fn driver_volume_usage(&self, pod: &Pod) -> Vec<(String, StorageUsage)> {
        let pod_dir = self.pods_dir.join(uid(pod));
        timeout(USAGE_TIMEOUT, self.workers.drivers.measure_usage(&pod_dir))
            .await
            .unwrap_or_default()
    }

    /// Measures the usage of each of the pod's `emptyDir` volumes by walking its files.
    async fn empty_dir_usage(&self, pod: &Pod) -> Vec<(String, StorageUsage)> {
        let mut usages = Vec::new();
        let pod_dir = self.pods_dir.join(uid(pod));
        let volumes = spec(pod).volumes.as_deref();
        let deadline = skiff_clock::after(tokio::time::Instant::now(), USAGE_TIMEOUT);
        for volume in volumes.unwrap_or_default() {
            let dir = volume_path(&pod_dir, &volume.name);
            if volume.empty_dir.is_some()
                && let Ok(Ok(usage)) =
                    tokio::time::timeout_at(deadline, measure_directory(&dir)).await
            {
                usages.push((volume.name.clone(), usage));
            }
        }
        usages
    }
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
