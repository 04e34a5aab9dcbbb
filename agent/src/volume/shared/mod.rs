//! Volumes of the class `shared`. The agent exports the shared volumes that are stored on this
//! node, and mounts the shared volumes that this node's pods use.
//!
//! The controllers send each node its tasks as an [`Assignment`]. The module `keeper` applies the
//! assignment with the help of three other modules. `state` decides what must change. `guard` keeps
//! pods from connecting to the NFS servers. `server` exports the volumes.
//!
//! This file contains the volume driver. The driver waits until an assignment says how this node
//! can access the volume. The modules `answer` and `inline` check the mount sources that other
//! nodes and pods specify. The module `nas` creates and deletes directories on a NAS, which pods
//! mount as plain `nfs` volumes.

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

use anyhow::{Context as _, anyhow, bail};
use async_trait::async_trait;
use skiff_api::shared_volume::{Access, Assignment, NFS_PORT, Report, Used};
use skiff_api::volume::{home, is_shared, size_limit};
use tokio::sync::{mpsc, oneshot, watch};

use super::driver::{Driver, MountedVolume, SetUpRequest, VolumeSource};
use super::mount_points::is_mount_point;
use super::{mounts, nfs};
pub(crate) use inline::InlineNfsDriver;
pub(crate) use keeper::teardown;
use keeper::{AssignmentJob, SharedVolumeManager};

/// The name of the driver for shared volumes. It appears in the paths of the pods' mounts.
pub(super) const PLUGIN: &str = "skiff.dev~shared";
/// The directory for the state of shared volumes and for temporary mounts, relative to the data
/// directory.
const SHARED_STATE_DIR: &str = "agent/shared";
/// A pod waits this long to learn how it can access its shared volume. After that, the set-up fails
/// and the pod gets an Event.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(15);

/// A handle to the task that manages this node's shared volumes. It is also the volume driver for
/// them.
#[derive(Clone)]
pub(crate) struct Shared {
    jobs_tx: mpsc::Sender<AssignmentJob>,
    used_rx: watch::Receiver<BTreeMap<String, Used>>,
}

impl Shared {
    /// Starts the management of shared volumes. Call this before the pod network starts. It first
    /// restores the firewall rules that keep pods from connecting to the NFS servers.
    ///
    /// Returns a `Shared` handle, and a task that the caller must run. The task restores the NFS
    /// exports, and then applies the controllers' instructions about shared volumes.
    pub(crate) async fn start(
        data_dir: &Path,
        node: &str,
        address: IpAddr,
    ) -> anyhow::Result<(Self, impl Future<Output = ()> + Send + use<>)> {
        let keeper = SharedVolumeManager::open(data_dir, node, address).await?;
        // This queue carries the controllers' instructions about shared volumes. A capacity of one
        // is enough, because the controllers send one request at a time. If the queue is full, the
        // sender waits.
        let (jobs_tx, jobs_rx) = mpsc::channel(1);
        Ok((Self { jobs_tx, used_rx: keeper.subscribe() }, keeper.run(jobs_rx)))
    }

    /// Applies the controllers' instructions about which shared volumes this node serves and uses.
    /// Returns the result to report to the controllers. The instructions are applied completely
    /// even if this future is dropped.
    pub(crate) async fn apply_shared_volume_assignment(
        &self,
        desired: Assignment,
    ) -> anyhow::Result<Report> {
        let (report_tx, report_rx) = oneshot::channel();
        anyhow::ensure!(
            self.jobs_tx.send((desired, report_tx)).await.is_ok(),
            "the agent is stopping"
        );
        report_rx.await?
    }

    /// Waits until the volume's home node `home` has said how this node can access the volume.
    /// Returns `None` after a timeout. A response from an earlier home node is ignored, because it
    /// would lead to outdated files.
    async fn wait_for_volume_access(&self, name: &str, home: &str) -> Option<Access> {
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

    async fn set_up(&self, request: &SetUpRequest<'_>) -> anyhow::Result<MountedVolume> {
        let VolumeSource::Persistent(volume) = request.source else {
            bail!("a shared volume can only be used through a claim");
        };
        let name = &request.place.name;
        let target = &request.place.dir;
        let mounted = MountedVolume { path: target.clone(), ..MountedVolume::default() };
        if mounts::is_mounted(target).await? {
            return Ok(mounted);
        }
        let home = home(volume).unwrap_or_default();
        match self.wait_for_volume_access(name, home).await {
            Some(Access::Directory(path)) => {
                let data_dir = request.data_dir.to_owned();
                let source = PathBuf::from(&path);
                let node = home.to_owned();
                let name = name.clone();
                let is_limited = size_limit(volume).is_some();
                let bind = move |target: &Path| {
                    answer::check_volume_directory(&data_dir, &node, &name, &source)?;
                    // The node that stores the volume may have reported this path before a reboot.
                    // The volume's file system may then no longer be mounted at the path.
                    if is_limited && !is_mount_point(&source)? {
                        return Err(io::Error::other(
                            "the volume's file system is not mounted; see the node's log",
                        ));
                    }
                    answer::bind_checked_directory(&source, target)
                };
                let bound =
                    mounts::run_with_hang_timeout(target, mounts::RESPONSE_TIMEOUT, bind).await;
                bound.with_context(|| format!("cannot mount {path} of node {home}"))?;
                Ok(MountedVolume { relabel: true, ..mounted })
            }
            Some(Access::Nfs(server, path)) => {
                let options = with_default_nfs_version(&request.source.mount_options());
                let result = nfs::mount_export(&server.to_string(), &path, &options, target).await;
                result.map_err(|error| {
                    anyhow!("{error} (the server is node {home}, which must allow {NFS_PORT}/tcp)")
                })?;
                Ok(mounted)
            }
            Some(Access::Refused(reason)) => Err(anyhow!(reason)),
            None => {
                let message = format!(
                    "node {home} has not shared volume {name} yet; if this continues, run \
         `skiff check` on a master"
                );
                Err(anyhow!(message))
            }
        }
    }
}

/// Adds `vers=4` to the mount options, unless they already specify an NFS version. Version 3 would
/// need more ports, and additional daemons for file locks.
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
            report = shared.apply_shared_volume_assignment(Assignment { used, ..Assignment::default() }) => assert!(
                report.unwrap().is_empty()
            ),
        }
        let (shared, _task) = start().await.unwrap();
        assert_eq!(shared.wait_for_volume_access("v", "n1").await, Some(access));
        assert_eq!(shared.wait_for_volume_access("v", "n3").await, None);
    }
}
