//! Unmounts CSI volumes during `skiff down`. At that time, no agent is running to call their
//! drivers.
//!
//! The server of such a volume is often a pod on the same node. So the volume must be flushed and
//! unmounted before that pod is killed. Afterwards, the kernel would wait for the missing server.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use tracing::warn;

use super::files::{CsiVolume, Record, list_volume_locations};
use crate::layout::Layout;
use crate::volume::hanging::{detach_mounts, run_on_host};

/// The timeout for flushing the kernel's cached data to a volume.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// The UIDs of the pods that have CSI volumes.
pub(crate) fn pods_with_csi_volumes(data_dir: &Path) -> BTreeSet<String> {
    list_volume_locations(&Layout::of(data_dir)).into_iter().map(|place| place.pod_uid).collect()
}

/// Flushes and unmounts the CSI volumes of `pods`. Their containers must already be removed.
/// Failures are only logged, because removing the pods' directories later unmounts whatever is
/// left.
pub(crate) async fn flush_and_unmount(data_dir: &Path, pods: &BTreeSet<String>) {
    let layout = Layout::of(data_dir);
    let mut targets = BTreeSet::new();
    let mut stagings = BTreeSet::new();
    for place in list_volume_locations(&layout) {
        if pods.contains(&place.pod_uid)
            && let Ok(Some(record)) = Record::read(&place)
        {
            let CsiVolume { staging, target, .. } = CsiVolume::new(&layout, &place, record);
            targets.insert(target.path);
            stagings.insert(staging.path);
        }
    }
    // Flush the volumes explicitly. An unmount writes no cached data while another container still
    // has a copy of the mount.
    join_all(targets.clone().into_iter().map(flush_file_system)).await;
    let subpaths: BTreeSet<PathBuf> =
        pods.iter().map(|uid| data_dir.join("pods").join(uid).join("subpaths")).collect();
    for paths in [subpaths, targets, stagings] {
        join_all(paths.into_iter().map(detach_or_warn)).await;
    }
}

async fn flush_file_system(path: PathBuf) {
    let args = [OsStr::new("-f"), path.as_os_str()];
    if let Err(error) = run_on_host("sync", &args, SYNC_TIMEOUT).await {
        warn!(%error, ?path, "cannot write the cached data to the volume");
    }
}

async fn detach_or_warn(path: PathBuf) {
    if let Err(error) = detach_mounts(&path).await {
        warn!(%error, ?path, "cannot unmount the volume");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::driver::VolumeLocation;
    use crate::volume::mounts::ensure_tmpfs;

    #[tokio::test]
    async fn only_the_volumes_of_ended_pods_are_unmounted() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let data = tempfile::tempdir().unwrap();
        let layout = Layout::of(data.path());
        let dir = layout.pod_dir("a").join("volumes/kubernetes.io~csi/pv");
        let place = VolumeLocation { pod_uid: "a".into(), name: "pv".into(), dir };
        let CsiVolume { record, staging, target } =
            CsiVolume::new(&layout, &place, Record::default());
        for point in [&staging, &target] {
            point.write_vol_data_file(&record, Some(&point.path)).await.unwrap();
            ensure_tmpfs(&point.path, "mode=755").unwrap();
        }
        for (ended, is_still_mounted) in
            [(BTreeSet::new(), true), (pods_with_csi_volumes(data.path()), false)]
        {
            flush_and_unmount(data.path(), &ended).await;
            assert_eq!(target.is_mounted().await.unwrap(), is_still_mounted);
            assert_eq!(staging.is_mounted().await.unwrap(), is_still_mounted);
        }
    }
}
