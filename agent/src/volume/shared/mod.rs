//! Volumes of the class `shared`: exports those on this node, and mounts those of its pods.
//!
//! The controllers send the node its part as an [`Assignment`]. `keeper` applies it: `state`
//! decides, `guard` keeps pods from the NFS servers, and `server` exports. This file has the
//! volume driver, which waits until an assignment tells the way to the volume. `nas` creates
//! and deletes directories on a NAS; pods mount those as plain `nfs` volumes. `answer` and
//! `inline` check the sources that other nodes and pods name.

mod answer;
mod guard;
mod inline;
mod keeper;
pub(crate) mod nas;
mod server;
mod state;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use skiff_api::shared_volume::{Access, Assignment, NFS_PORT, Report, Used};
use skiff_api::volume::{home, is_shared, size_limit};
use tokio::sync::{mpsc, oneshot, watch};

use super::driver::{Driver, MountedVolume, SetUpRequest, VolumeSource};
use super::mount_points::is_mount_point;
use super::{mounts, nfs};
use crate::error::StepError;
pub(crate) use inline::InlineNfsDriver;
pub(crate) use keeper::teardown;
use keeper::{AssignmentJob, SharedVolumeManager};

/// The driver's name in the paths of pods' mounts.
pub(super) const PLUGIN: &str = "skiff.dev~shared";
/// Directory of the state and of temporary mounts, in the data directory.
const SHARED_STATE_DIR: &str = "agent/shared";
/// Time that a pod waits for an assignment before it gets an Event.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(15);

/// Handle of a node's shared volumes.
#[derive(Clone)]
pub struct Shared {
    jobs_tx: mpsc::Sender<AssignmentJob>,
    used_rx: watch::Receiver<BTreeMap<String, Used>>,
}

impl Shared {
    /// Restores the guard, which has to precede the pod network. Returns the handle, and the
    /// task that restores the exports and applies assignments.
    pub(crate) async fn start(
        data_dir: &Path,
        node: &str,
        address: IpAddr,
    ) -> anyhow::Result<(Self, impl Future<Output = ()> + Send + use<>)> {
        let keeper = SharedVolumeManager::open(data_dir, node, address).await?;
        // The controllers send one assignment at a time; a second one waits.
        let (jobs_tx, jobs_rx) = mpsc::channel(1);
        Ok((Self { jobs_tx, used_rx: keeper.subscribe() }, keeper.run(jobs_rx)))
    }

    /// Applies an assignment, to its end even if the caller leaves.
    pub(crate) async fn apply_assignment(&self, desired: Assignment) -> anyhow::Result<Report> {
        let (report_tx, report_rx) = oneshot::channel();
        anyhow::ensure!(self.jobs_tx.send((desired, report_tx)).await.is_ok(), "the agent stops");
        report_rx.await?
    }

    /// Waits for the answer of `home`. That of an earlier home would lead to outdated files.
    async fn wait_for_access(&self, name: &str, home: &str) -> Option<Access> {
        let mut used_rx = self.used_rx.clone();
        let assigned =
            used_rx.wait_for(|volumes| volumes.get(name).is_some_and(|used| used.home == home));
        let volumes = tokio::time::timeout(ASSIGNMENT_TIMEOUT, assigned).await.ok()?.ok()?;
        volumes.get(name).map(|used| used.access.clone())
    }
}

#[async_trait]
impl Driver for Shared {
    fn plugin_name(&self) -> &'static str {
        PLUGIN
    }

    fn handles(&self, source: VolumeSource<'_>) -> bool {
        matches!(source, VolumeSource::Persistent(volume) if is_shared(volume))
    }

    async fn set_up(&self, request: &SetUpRequest<'_>) -> Result<MountedVolume, StepError> {
        let VolumeSource::Persistent(volume) = request.source else {
            return Err("no claim".into());
        };
        let name = &request.place.name;
        let target = &request.place.dir;
        let mounted = MountedVolume { path: target.clone(), ..MountedVolume::default() };
        if mounts::is_mounted(target).await? {
            return Ok(mounted);
        }
        let home = home(volume).unwrap_or_default();
        match self.wait_for_access(name, home).await {
            Some(Access::Directory(path)) => {
                let data_dir = request.data_dir.to_owned();
                let source = PathBuf::from(&path);
                let node = home.to_owned();
                let name = name.clone();
                let is_limited = size_limit(volume).is_some();
                let bind = move |target: &Path| {
                    answer::check_volume_directory(&data_dir, &node, &name, &source)?;
                    // An answer from before a reboot may lead to a bare mount point.
                    if is_limited && !is_mount_point(&source)? {
                        return Err(io::Error::other(
                            "its file system is not mounted; see the node's log",
                        ));
                    }
                    answer::bind_checked_directory(&source, target)
                };
                let bound = mounts::run_with_hang_timeout(target, mounts::RESPONSE_TIMEOUT, bind).await;
bound.map_err(|error| {
    let step = format!("cannot mount {path} of node {home}");
    StepError::during(step, error)
})?;
                Ok(MountedVolume { relabel: true, ..mounted })
            }
            Some(Access::Nfs(server, path)) => {
                let options = with_default_nfs_version(request.source.mount_options());
                let result = nfs::mount_export(&server.to_string(), &path, &options, target).await;
                result.map_err(|error| {
                    format!("{error} (the server is node {home}, which must allow {NFS_PORT}/tcp)")
                })?;
                Ok(mounted)
            }
            Some(Access::Refused(reason)) => Err(reason.into()),
            None => Err(format!(
                "node {home} has not shared volume {name} yet; if that lasts, run `skiff check` on a master"
            ).into()),
        }
    }
}

/// Adds NFS 4 to options without a version. Version 3 would need more ports and daemons for locks.
fn with_default_nfs_version(options: &[String]) -> Vec<String> {
    let has_version = options.iter().any(|option| option.contains("vers="));
    options.iter().cloned().chain((!has_version).then(|| "vers=4".to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_answer_outlasts_the_agent_but_not_a_move() {
        let dir = tempfile::tempdir().unwrap();
        let start = || Shared::start(dir.path(), "n2", [192, 0, 2, 2].into());
        let (shared, task) = start().await.unwrap();
        let access = Access::Directory("/n1/volumes/v".into());
        let used = [("v".into(), Used { home: "n1".into(), access: access.clone() })].into();
        tokio::select! {
            () = task => panic!("the keeper has ended"),
            report = shared.apply_assignment(Assignment { used, ..Assignment::default() }) => assert!(report.unwrap().is_empty()),
        }
        let (shared, _task) = start().await.unwrap();
        assert_eq!(shared.wait_for_access("v", "n1").await, Some(access));
        assert_eq!(shared.wait_for_access("v", "n3").await, None);
    }
}
