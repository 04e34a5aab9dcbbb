//! Keeps the new pods of controllers away from an account's claim that is overfilled.
//!
//! A controller replaces an evicted pod at once, and the pod of a short Job ends before the agent
//! can evict it. Each new pod could write for a few seconds, so a runaway Deployment or CronJob
//! would still fill the disk. Such a pod therefore waits until the claim is within its capacity
//! again. A pod without a controller can mount the claim, so that the user can delete files.
//!
//! Left out: remembering the sizes across a restart of the agent, which lets one more pod write.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skiff_api::messages::CLAIM_IS_FULL;
use skiff_api::meta::controller_of;
use skiff_api::pod::all_containers;

use super::driver::UnlimitedClaim;
use super::mounts::run_with_hang_timeout;
use crate::tree_size::TreeSize;

/// The time that the set-up of a volume waits for a measurement.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// A full claim may still grow by this much. Even a program that cleans up writes a little, such as
/// a shell's history or a database's journal.
const TOLERATED_GROWTH_BYTES: u64 = 256 << 10;

/// The smallest size in bytes that was measured for each claim of an account, by the name of the
/// PersistentVolume.
#[derive(Default)]
pub(crate) struct ClaimSizes(Mutex<HashMap<String, u64>>);

impl ClaimSizes {
    /// Notes a measurement of an account's claim.
    pub(crate) fn record(&self, claim: &UnlimitedClaim, used_bytes: u64) {
        let mut sizes = self.0.lock();
        let smallest_bytes = sizes.entry(claim.volume.clone()).or_insert(used_bytes);
        *smallest_bytes = used_bytes.min(*smallest_bytes);
    }

    /// Fails if `pod` has a controller, and wants to write to a claim that earlier pods have
    /// overfilled. `volume` is the name of the claim's volume in the pod.
    pub(super) async fn check_new_pod(
        &self,
        pod: &Pod,
        volume: &str,
        claim: &UnlimitedClaim,
    ) -> anyhow::Result<()> {
        let owners = pod.metadata.owner_references.as_deref().unwrap_or_default();
        if controller_of(owners).is_none() || !can_write(pod, volume) {
            return Ok(());
        }
        let Some(smallest_bytes) = self.0.lock().get(&claim.volume).copied() else {
            return Ok(());
        };
        let used_bytes = measure_claim(&claim.path, SET_UP_TIMEOUT).await?;
        if is_overfilled(used_bytes, smallest_bytes, claim.capacity_bytes) {
            bail!(
                "the claim {:?} {CLAIM_IS_FULL}, so no Deployment, Job or other workload may write \
                 to it; delete files with a pod that you create directly, or request more storage \
                 in the claim",
                claim.name
            );
        }
        Ok(())
    }
}

/// Whether a claim holds more than its capacity, and has grown since it held `smallest_bytes`.
pub(crate) fn is_overfilled(used_bytes: u64, smallest_bytes: u64, capacity_bytes: u64) -> bool {
    let growth = used_bytes.saturating_sub(smallest_bytes);
    used_bytes > capacity_bytes && growth > TOLERATED_GROWTH_BYTES
}

/// Whether a container of the pod mounts `volume` with write access.
pub(crate) fn can_write(pod: &Pod, volume: &str) -> bool {
    let containers = all_containers(pod);
    let mut mounts =
        containers.iter().flat_map(|container| container.volume_mounts.iter().flatten());
    mounts.any(|mount| mount.name == volume && mount.read_only != Some(true))
}

/// Returns the bytes in a volume. Fails after `limit`, because the volume may be on another node.
pub(crate) async fn measure_claim(path: &Path, limit: Duration) -> io::Result<u64> {
    let root = path.to_owned();
    // The volume's directory may be a symbolic link to another disk.
    let measure = move |_: &Path| TreeSize::measure(&root.canonicalize()?);
    // Operations on one path run one at a time. With a path of its own, a long measurement does not
    // delay the mounts of the volume.
    let tree = run_with_hang_timeout(&path.join("*"), limit, measure).await?;
    Ok(tree.bytes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod_with_claim(has_controller: bool, is_read_only: bool) -> Pod {
        let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j",
            "controller": has_controller});
        let mount = json!({"name": "v", "mountPath": "/data", "readOnly": is_read_only});
        let spec = json!({"containers": [{"name": "c", "volumeMounts": [mount]}]});
        let pod = json!({"metadata": {"ownerReferences": [owner]}, "spec": spec});
        serde_json::from_value(pod).unwrap()
    }

    #[tokio::test]
    async fn only_a_controllers_writer_waits_for_a_claim_that_has_grown_too_large() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("output"), vec![1; 1 << 20]).unwrap();
        let writer = pod_with_claim(true, false);
        let reader = pod_with_claim(true, true);
        let cleaner = pod_with_claim(false, false);
        // Each case has the pod, the earlier sizes in KiB, the capacity in KiB, and whether the pod
        // may start. The claim holds 1024 KiB now.
        let cases: [(&str, _, &[u64], u64, _); 7] = [
            ("after a short Job", &writer, &[0], 64, false),
            ("after an eviction", &writer, &[0, 1024], 64, false),
            ("within the capacity", &writer, &[0], 4096, true),
            ("too large, but not growing", &writer, &[1024], 64, true),
            ("not of an account", &writer, &[], 64, true),
            ("a reader", &reader, &[0], 64, true),
            ("a pod without a controller", &cleaner, &[0], 64, true),
        ];
        for (name, pod, earlier_sizes, capacity, may_start) in cases {
            let claim = UnlimitedClaim {
                name: "data".into(),
                volume: "pvc-1".into(),
                capacity_bytes: capacity << 10,
                path: dir.path().to_owned(),
            };
            let sizes = ClaimSizes::default();
            for used in earlier_sizes {
                sizes.record(&claim, used << 10);
            }
            let checked = sizes.check_new_pod(pod, "v", &claim).await;
            assert_eq!(checked.is_ok(), may_start, "{name}");
        }
    }
}
