//! Stages, publishes, unpublishes and unstages a CSI volume. The caller must hold the volume's
//! lock.
//!
//! A record is written before each call to the driver. The record is removed only when the call is
//! known to be undone. So a crash or a lost response at any step only causes one more call. That is
//! harmless, because CSI calls are idempotent.
//!
//! When a call reports success, the agent verifies the result on disk. The agent never unmounts a
//! volume or deletes data on the driver's behalf.

use std::collections::HashMap;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use skiff_api::messages::DRIVER;
use tonic::Code;
use tracing::warn;

use super::client::{CallError, DriverClient, PUBLISH, STAGE, UNPUBLISH, UNSTAGE};
use super::files::{CsiVolume, DriverMountPoint};
use super::proto::{NodeFeature, PublishVolumeRequest, StageVolumeRequest, VolumePathRequest};

/// The state of one volume on this node, as far as the running agent knows it. It is kept only in
/// memory, so it is empty after a restart.
#[derive(Debug, Default)]
pub(super) struct KnownVolumeState {
    /// The paths at which the volume is known to be staged. The value says whether the driver
    /// created a mount when it staged the volume.
    staged: HashMap<PathBuf, bool>,
    /// The size that the volume has on this node, if that is known.
    pub(super) size_bytes: Option<i64>,
}

/// Stages the volume unless it is already staged, and then publishes it for the pod.
pub(super) async fn set_up_volume(
    client: &DriverClient,
    volume: &CsiVolume,
    progress: &mut KnownVolumeState,
    (stage, publish): (Option<StageVolumeRequest>, PublishVolumeRequest),
) -> Result<()> {
    let CsiVolume { record, staging, target } = volume;
    let is_first_attempt = !target.has_vol_data_file();
    // Create only the parent of the target path, because the driver creates the target itself.
    target.write_vol_data_file(record, target.path.parent()).await?;
    let calls = async {
        if let Some(stage) = stage {
            ensure_staged(client, volume, progress, stage).await?;
        }
        anyhow::Ok(client.call::<()>(PUBLISH, publish).await?)
    };
    if let Err(error) = calls.await {
        let call_error = error.downcast_ref::<CallError>();
        if let Some(call_error) = call_error.filter(|call_error| !call_error.has_unknown_outcome())
        {
            // Make the next attempt stage the volume again, which mounts it for the node. The
            // driver may have forgotten the staging, or may never have done it. Skip this only if
            // the staging created a real mount and the error is not `FailedPrecondition`.
            progress
                .staged
                .retain(|_, mounted| *mounted && call_error.code() != Code::FailedPrecondition);
        }
        // If the driver has certainly done nothing, remove the pod's mount point and its file
        // `vol_data.json`. The pod can then be deleted without a call to the driver.
        if is_first_attempt
            && !call_error.is_some_and(CallError::has_unknown_outcome)
            && !staging.has_vol_data_file()
        {
            let _ = remove_mount_point_and_vol_data(target).await;
        }
        return Err(error);
    }
    // If the volume is staged as a mount, the target must be a mount too. A plain directory cannot
    // give access to the staged volume.
    let needs_mount = progress.staged.get(&staging.path) == Some(&true);
    let is_mount_missing = needs_mount && target.is_plain_directory().await?;
    ensure!(
        !is_mount_missing && target.exists().await?,
        "CSI {DRIVER} {} reported success, but a mount at {} does not exist; the driver's pod must mount \
         /var/lib/kubelet/pods with mountPropagation: Bidirectional",
        client.name,
        target.path.display()
    );
    Ok(())
}

/// Unpublishes the volume. If `is_last` is true, no other pod uses the volume, so it is also
/// unstaged.
pub(super) async fn tear_down_volume(
    client: &DriverClient,
    volume: &CsiVolume,
    progress: &mut KnownVolumeState,
    is_last: bool,
) -> Result<()> {
    let CsiVolume { staging, target, .. } = volume;
    unpublish_or_unstage(client, UNPUBLISH, volume, target).await?;
    ensure_mount_point_removed(target).await?;
    if is_last && staging.has_vol_data_file() {
        progress.staged.remove(&staging.path);
        if client.has_feature(NodeFeature::Stage) {
            unpublish_or_unstage(client, UNSTAGE, volume, staging).await?;
        }
        ensure_unmounted(staging).await?;
        if !staging.remove_if_empty().await? {
            warn!(
                path = %staging.path.display(),
                "the CSI driver left files behind in its staging directory; Skiff keeps them"
            );
        }
        staging.remove_vol_data_file()?;
    }
    // Remove the pod's file `vol_data.json` last. As long as that file exists, the volume stays in
    // the Node's `volumesInUse`.
    target.remove_vol_data_file()
}

/// Removes a mount point, and the file `vol_data.json` that describes it. Fails if the mount point
/// is still mounted or contains data.
pub(super) async fn remove_mount_point_and_vol_data(point: &DriverMountPoint) -> Result<()> {
    ensure_mount_point_removed(point).await?;
    point.remove_vol_data_file()
}

async fn ensure_staged(
    client: &DriverClient,
    CsiVolume { record, staging, .. }: &CsiVolume,
    progress: &mut KnownVolumeState,
    request: StageVolumeRequest,
) -> Result<()> {
    // A CSI driver mounts a volume once for the node (staging), and gives pods access to that
    // mount. Skip the staging if it was already done and is still intact. If the mount was lost,
    // the pod would get an empty directory on the node's disk.
    if let Some(&was_mounted) = progress.staged.get(&staging.path)
        && (!was_mounted || staging.is_mounted().await.unwrap_or(false))
        && staging.exists().await.is_ok()
    {
        return Ok(());
    }
    progress.staged.remove(&staging.path);
    let is_first_attempt = !staging.has_vol_data_file();
    staging.write_vol_data_file(record, Some(&staging.path)).await?;
    if let Err(error) = client.call::<()>(STAGE, request).await {
        if is_first_attempt && !error.has_unknown_outcome() {
            let _ = remove_mount_point_and_vol_data(staging).await;
        }
        return Err(error.into());
    }
    progress.staged.insert(staging.path.clone(), staging.is_mounted().await?);
    Ok(())
}

async fn unpublish_or_unstage(
    client: &DriverClient,
    method: &'static str,
    volume: &CsiVolume,
    point: &DriverMountPoint,
) -> Result<()> {
    let volume_id = volume.record.volume_handle.clone();
    match client
        .call::<()>(
            method,
            VolumePathRequest { volume_id, path: client.path_for_driver(&point.path) },
        )
        .await
    {
        // Drivers return `NotFound` for an inline volume that an earlier call has already deleted.
        // That counts as success if nothing is mounted.
        Err(error) if error.code() == Code::NotFound && !point.is_mounted().await? => Ok(()),
        done => Ok(done?),
    }
}

async fn ensure_unmounted(point: &DriverMountPoint) -> Result<()> {
    ensure!(
        !point.is_mounted().await?,
        "{} is still mounted, although the CSI driver should have unmounted it; \
         repair the driver, or run umount on the node",
        point.path.display()
    );
    Ok(())
}

async fn ensure_mount_point_removed(point: &DriverMountPoint) -> Result<()> {
    ensure_unmounted(point).await?;
    ensure!(
        point.remove_if_empty().await?,
        "{} is not mounted but contains data, which may never have reached the volume, because \
         it was written to the node's own disk; move the data away on the node",
        point.path.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex, mpsc};
    use std::time::Duration;

    use super::super::files::{self, Record};
    use super::*;
    use crate::layout::Layout;
    use crate::plugins::grpc;
    use crate::volume::driver::VolumeLocation;
    use crate::volume::mounts::run_with_hang_timeout;

    /// The state of a fake driver that does no work. It records all calls, and can fail one method
    /// with a given code.
    #[derive(Default)]
    struct FakeDriverState {
        fault: Option<(&'static str, Code)>,
        calls: Vec<String>,
    }

    struct TestNode {
        dir: tempfile::TempDir,
        client: DriverClient,
        script: Arc<Mutex<FakeDriverState>>,
        progress: KnownVolumeState,
    }

    impl TestNode {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let socket = dir.path().join("csi.sock");
            let script = Arc::<Mutex<FakeDriverState>>::default();
            let shared = script.clone();
            tokio::spawn(grpc::serve(grpc::listen(&socket).unwrap(), move |request| {
                let mut script = shared.lock().unwrap();
                script.calls.push(request.uri().path().to_owned());
                let fault = script.fault.filter(|(method, _)| *method == request.uri().path());
                let response = fault.map_or(Ok(()), |(_, code)| Err(tonic::Status::new(code, "")));
                grpc::handle_unary_request(request, move |(): ()| {
                    std::future::ready(response.clone())
                })
            }));
            let client = DriverClient {
                socket,
                features: vec![NodeFeature::Stage as i32],
                ..DriverClient::default()
            };
            Self { dir, client, script, progress: KnownVolumeState::default() }
        }

        fn volume_for_pod(&self, pod: &str) -> CsiVolume {
            let layout = Layout::of(self.dir.path());
            let dir = layout.pod_dir(pod).join("volumes/kubernetes.io~csi/pv");
            let place = VolumeLocation { pod_uid: pod.into(), name: "pv".into(), dir };
            CsiVolume::new(&layout, &place, Record { driver_name: "d".into(), ..Record::default() })
        }

        /// Sets the method that fails from now on. Returns the calls that the driver has received
        /// since the previous fault was set.
        fn set_fault_and_take_calls(&self, fault: Option<(&'static str, Code)>) -> Vec<String> {
            std::mem::replace(
                &mut *self.script.lock().unwrap(),
                FakeDriverState { fault, calls: Vec::new() },
            )
            .calls
        }

        async fn set_up_pod(&mut self, pod: &str) -> Result<()> {
            let requests = (Some(StageVolumeRequest::default()), PublishVolumeRequest::default());
            set_up_volume(&self.client, &self.volume_for_pod(pod), &mut self.progress, requests)
                .await
        }

        async fn tear_down_pod(&mut self, pod: &str, is_last: bool) -> Result<()> {
            tear_down_volume(&self.client, &self.volume_for_pod(pod), &mut self.progress, is_last)
                .await
        }

        fn count_records(&self) -> usize {
            let places = files::list_volume_locations(&Layout::of(self.dir.path()));
            places.iter().filter_map(|place| Record::read(place).unwrap()).count()
        }
    }

    #[tokio::test]
    async fn pods_share_a_staging_until_an_unstage_may_have_run() {
        let mut node = TestNode::new();
        for pod in ["a", "b", "c"] {
            std::fs::create_dir_all(node.volume_for_pod(pod).target.path).unwrap();
        }
        node.set_up_pod("a").await.unwrap();
        node.set_up_pod("b").await.unwrap();
        node.tear_down_pod("a", false).await.unwrap();
        assert_eq!(
            node.set_fault_and_take_calls(Some((UNSTAGE, Code::Aborted))),
            [STAGE, PUBLISH, PUBLISH, UNPUBLISH]
        );
        node.tear_down_pod("b", true).await.unwrap_err();
        assert_eq!(node.count_records(), 1);
        node.set_up_pod("c").await.unwrap();
        assert_eq!(
            node.set_fault_and_take_calls(Some((UNPUBLISH, Code::NotFound))),
            [UNPUBLISH, UNSTAGE, STAGE, PUBLISH]
        );
        node.tear_down_pod("b", false).await.unwrap();
        node.tear_down_pod("c", true).await.unwrap();
        assert_eq!(node.count_records(), 0);
        assert!(!node.volume_for_pod("c").staging.path.parent().unwrap().exists());
    }

    #[tokio::test]
    async fn a_failed_call_is_undone_unless_it_certainly_did_nothing() {
        for (faults, records) in [
            (&[(STAGE, Code::InvalidArgument)][..], 0),
            (&[(STAGE, Code::DeadlineExceeded)], 1),
            (&[(STAGE, Code::Unavailable), (STAGE, Code::InvalidArgument)], 1),
            (&[(PUBLISH, Code::InvalidArgument)], 1),
        ] {
            let mut node = TestNode::new();
            for fault in faults {
                node.set_fault_and_take_calls(Some(*fault));
                node.set_up_pod("a").await.unwrap_err();
            }
            assert_eq!(node.count_records(), records, "{faults:?}");
            assert_eq!(
                node.volume_for_pod("a").staging.has_vol_data_file(),
                records > 0,
                "{faults:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_call_that_hangs_in_the_mount_does_not_block_the_teardown() {
        let mut node = TestNode::new();
        let path = node.volume_for_pod("a").target.path;
        let (_go_tx, go_rx) = mpsc::channel::<()>();
        run_with_hang_timeout(&path, Duration::ZERO, move |_| Ok(go_rx.recv().is_ok()))
            .await
            .unwrap_err();
        node.tear_down_pod("a", true).await.unwrap();
    }

    #[tokio::test]
    async fn a_false_success_starts_no_pod_and_deletes_no_data() {
        let mut node = TestNode::new();
        assert!(node.set_up_pod("a").await.unwrap_err().to_string().contains("does not exist"));
        let CsiVolume { staging, target, .. } = node.volume_for_pod("a");
        std::fs::create_dir_all(target.path.join("data")).unwrap();
        assert!(
            node.tear_down_pod("a", true).await.unwrap_err().to_string().contains("contains data")
        );
        assert_eq!(node.set_fault_and_take_calls(None), [STAGE, PUBLISH, UNPUBLISH]);
        std::fs::rename(target.path.join("data"), staging.path.join("data")).unwrap();
        node.tear_down_pod("a", true).await.unwrap();
        assert!(staging.path.join("data").exists());

        // Simulate `skiff down`, which removes a pod's directory without calling the driver.
        std::fs::create_dir_all(target.path.join("data")).unwrap();
        std::fs::create_dir_all(node.dir.path().join("pods/a/drivers")).unwrap();
        crate::volume::remove(&node.dir.path().join("pods/a")).await.unwrap();
        assert!(Layout::of(node.dir.path()).kubelet_dir().join("kept/pv/a/data").exists());
    }
}
