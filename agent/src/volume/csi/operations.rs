//! Stage, publish, unpublish and unstage. The caller holds the volume's lock.
//!
//! A record is written before a call, and removed only after the call is known to be undone.
//! So a crash or a lost answer at any step leads to one more call, which CSI makes harmless.
//! The agent checks each success against the disk, and never unmounts or deletes in the
//! driver's place.

use std::collections::HashMap;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use skiff_api::messages::DRIVER;
use tonic::Code;
use tracing::warn;

use super::client::{CallError, Client, PUBLISH, STAGE, UNPUBLISH, UNSTAGE};
use super::files::{Point, Volume};
use super::proto::{Feature, Publish, Stage, VolumeAt};

/// This agent's knowledge of one volume. It is empty after a restart.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The paths that are certainly staged, and whether that made a mount.
    staged: HashMap<PathBuf, bool>,
    /// The size that the volume has on this node.
    pub(super) size_bytes: Option<i64>,
}

/// Stages the volume unless that is done, and publishes it.
pub(super) async fn set_up(
    client: &Client,
    volume: &Volume,
    progress: &mut Progress,
    (stage, publish): (Option<Stage>, Publish),
) -> Result<()> {
    let Volume { record, staging, target } = volume;
    let is_first = !target.is_recorded();
    // The driver creates the target itself.
    target.record(record, target.path.parent()).await?;
    let calls = async {
        if let Some(stage) = stage {
            ensure_staged(client, volume, progress, stage).await?;
        }
        anyhow::Ok(client.call::<()>(PUBLISH, publish).await?)
    };
    if let Err(error) = calls.await {
        let call = error.downcast_ref::<CallError>();
        if let Some(call) = call.filter(|call| !call.is_uncertain()) {
            // The driver may have lost track of the staging, or never have done it.
            progress
                .staged
                .retain(|_, mounted| *mounted && call.code() != Code::FailedPrecondition);
        }
        // With nothing to undo, the pod can be deleted without its driver.
        if is_first && !call.is_some_and(CallError::is_uncertain) && !staging.is_recorded() {
            let _ = clear(target).await;
        }
        return Err(error);
    }
    // A plain directory cannot lead to a staged mount.
    let needs_mount = progress.staged.get(&staging.path) == Some(&true);
    let is_bare = needs_mount && target.is_plain_directory().await?;
    ensure!(
        !is_bare && target.exists().await?,
        "CSI {DRIVER} {} reported success, but a mount at {} does not exist; the driver's pod must mount \
         /var/lib/kubelet/pods with mountPropagation: Bidirectional",
        client.name,
        target.path.display()
    );
    Ok(())
}

/// Unpublishes the volume, and unstages it for the last pod.
pub(super) async fn tear_down(
    client: &Client,
    volume: &Volume,
    progress: &mut Progress,
    is_last: bool,
) -> Result<()> {
    let Volume { staging, target, .. } = volume;
    undo(client, UNPUBLISH, volume, target).await?;
    ensure_gone(target).await?;
    if is_last && staging.is_recorded() {
        progress.staged.remove(&staging.path);
        if client.has(Feature::Stage) {
            undo(client, UNSTAGE, volume, staging).await?;
        }
        ensure_unmounted(staging).await?;
        if !staging.remove_if_empty().await? {
            warn!(path = %staging.path.display(), "the CSI driver left files behind; they are kept");
        }
        staging.forget()?;
    }
    // Last, because this record keeps the volume in `volumesInUse`.
    target.forget()
}

/// Removes a point and its record, unless it has a mount or data.
pub(super) async fn clear(point: &Point) -> Result<()> {
    ensure_gone(point).await?;
    point.forget()
}

async fn ensure_staged(
    client: &Client,
    Volume { record, staging, .. }: &Volume,
    progress: &mut Progress,
    request: Stage,
) -> Result<()> {
    // Publishing from a lost mount would give the pod an empty directory of the node.
    if let Some(&was_mounted) = progress.staged.get(&staging.path)
        && (!was_mounted || staging.is_mounted().await.unwrap_or(false))
        && staging.exists().await.is_ok()
    {
        return Ok(());
    }
    progress.staged.remove(&staging.path);
    let is_first = !staging.is_recorded();
    staging.record(record, Some(&staging.path)).await?;
    if let Err(error) = client.call::<()>(STAGE, request).await {
        if is_first && !error.is_uncertain() {
            let _ = clear(staging).await;
        }
        return Err(error.into());
    }
    progress.staged.insert(staging.path.clone(), staging.is_mounted().await?);
    Ok(())
}

async fn undo(client: &Client, method: &'static str, volume: &Volume, point: &Point) -> Result<()> {
    let volume_id = volume.record.volume_handle.clone();
    match client.call::<()>(method, VolumeAt { volume_id, path: client.path(&point.path) }).await {
        // Drivers say this of an inline volume that an earlier call has deleted.
        Err(error) if error.code() == Code::NotFound && !point.is_mounted().await? => Ok(()),
        done => Ok(done?),
    }
}

async fn ensure_unmounted(point: &Point) -> Result<()> {
    ensure!(
        !point.is_mounted().await?,
        "{} is still mounted, although the CSI driver should have unmounted it; \
         repair the driver, or run umount on the node",
        point.path.display()
    );
    Ok(())
}

async fn ensure_gone(point: &Point) -> Result<()> {
    ensure_unmounted(point).await?;
    ensure!(
        point.remove_if_empty().await?,
        "{} is not mounted but holds data, which may never have reached the volume; \
         move it away on the node",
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
    use crate::volume::driver::Place;
    use crate::volume::mounts::may_hang;

    /// A driver that does nothing, and answers one method with a code.
    #[derive(Default)]
    struct Script {
        fault: Option<(&'static str, Code)>,
        calls: Vec<String>,
    }

    struct Node {
        dir: tempfile::TempDir,
        client: Client,
        script: Arc<Mutex<Script>>,
        progress: Progress,
    }

    impl Node {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let socket = dir.path().join("csi.sock");
            let script = Arc::<Mutex<Script>>::default();
            let shared = script.clone();
            tokio::spawn(grpc::serve(grpc::listen(&socket).unwrap(), move |request| {
                let mut script = shared.lock().unwrap();
                script.calls.push(request.uri().path().to_owned());
                let fault = script.fault.filter(|(method, _)| *method == request.uri().path());
                let answer = fault.map_or(Ok(()), |(_, code)| Err(tonic::Status::new(code, "")));
                grpc::answer(request, move |(): ()| std::future::ready(answer.clone()))
            }));
            let client =
                Client { socket, features: vec![Feature::Stage as i32], ..Client::default() };
            Self { dir, client, script, progress: Progress::default() }
        }

        fn volume(&self, pod: &str) -> Volume {
            let layout = Layout::of(self.dir.path());
            let dir = layout.pod_dir(pod).join("volumes/kubernetes.io~csi/pv");
            let place = Place { pod_uid: pod.into(), name: "pv".into(), dir };
            Volume::new(&layout, &place, Record { driver_name: "d".into(), ..Record::default() })
        }

        /// Sets the next fault, and returns the calls since the last one.
        fn fail(&self, fault: Option<(&'static str, Code)>) -> Vec<String> {
            std::mem::replace(
                &mut *self.script.lock().unwrap(),
                Script { fault, calls: Vec::new() },
            )
            .calls
        }

        async fn up(&mut self, pod: &str) -> Result<()> {
            let requests = (Some(Stage::default()), Publish::default());
            set_up(&self.client, &self.volume(pod), &mut self.progress, requests).await
        }

        async fn down(&mut self, pod: &str, is_last: bool) -> Result<()> {
            tear_down(&self.client, &self.volume(pod), &mut self.progress, is_last).await
        }

        fn records(&self) -> usize {
            let places = files::places(&Layout::of(self.dir.path()));
            places.iter().filter_map(|place| Record::read(place).unwrap()).count()
        }
    }

    #[tokio::test]
    async fn pods_share_a_staging_until_an_unstage_may_have_run() {
        let mut node = Node::new();
        for pod in ["a", "b", "c"] {
            std::fs::create_dir_all(node.volume(pod).target.path).unwrap();
        }
        node.up("a").await.unwrap();
        node.up("b").await.unwrap();
        node.down("a", false).await.unwrap();
        assert_eq!(node.fail(Some((UNSTAGE, Code::Aborted))), [STAGE, PUBLISH, PUBLISH, UNPUBLISH]);
        node.down("b", true).await.unwrap_err();
        assert_eq!(node.records(), 1);
        node.up("c").await.unwrap();
        assert_eq!(
            node.fail(Some((UNPUBLISH, Code::NotFound))),
            [UNPUBLISH, UNSTAGE, STAGE, PUBLISH]
        );
        node.down("b", false).await.unwrap();
        node.down("c", true).await.unwrap();
        assert_eq!(node.records(), 0);
        assert!(!node.volume("c").staging.path.parent().unwrap().exists());
    }

    #[tokio::test]
    async fn a_failed_call_is_undone_unless_it_certainly_did_nothing() {
        for (faults, records) in [
            (&[(STAGE, Code::InvalidArgument)][..], 0),
            (&[(STAGE, Code::DeadlineExceeded)], 1),
            (&[(STAGE, Code::Unavailable), (STAGE, Code::InvalidArgument)], 1),
            (&[(PUBLISH, Code::InvalidArgument)], 1),
        ] {
            let mut node = Node::new();
            for fault in faults {
                node.fail(Some(*fault));
                node.up("a").await.unwrap_err();
            }
            assert_eq!(node.records(), records, "{faults:?}");
            assert_eq!(node.volume("a").staging.is_recorded(), records > 0, "{faults:?}");
        }
    }

    #[tokio::test]
    async fn a_call_that_hangs_in_the_mount_does_not_block_the_teardown() {
        let mut node = Node::new();
        let path = node.volume("a").target.path;
        let (_go_tx, go_rx) = mpsc::channel::<()>();
        may_hang(&path, Duration::ZERO, move |_| Ok(go_rx.recv().is_ok())).await.unwrap_err();
        node.down("a", true).await.unwrap();
    }

    #[tokio::test]
    async fn a_false_success_starts_no_pod_and_deletes_no_data() {
        let mut node = Node::new();
        assert!(node.up("a").await.unwrap_err().to_string().contains("does not exist"));
        let Volume { staging, target, .. } = node.volume("a");
        std::fs::create_dir_all(target.path.join("data")).unwrap();
        assert!(node.down("a", true).await.unwrap_err().to_string().contains("holds data"));
        assert_eq!(node.fail(None), [STAGE, PUBLISH, UNPUBLISH]);
        std::fs::rename(target.path.join("data"), staging.path.join("data")).unwrap();
        node.down("a", true).await.unwrap();
        assert!(staging.path.join("data").exists());

        // `skiff down` removes a pod without its driver.
        std::fs::create_dir_all(target.path.join("data")).unwrap();
        std::fs::create_dir_all(node.dir.path().join("pods/a/drivers")).unwrap();
        crate::volume::remove(&node.dir.path().join("pods/a")).await.unwrap();
        assert!(Layout::of(node.dir.path()).kubelet_dir().join("kept/pv/a/data").exists());
    }
}
