//! Manages pod cgroups, which limit the resources of all containers of a pod together.
//!
//! A pod gets a cgroup only if it has such limits ([`crate::pod::resources::pod_limits`]). The
//! pod's containers, including the sandbox, are created in this cgroup (`HostConfig.CgroupParent`).
//! Pod cgroups are siblings of the cgroups of other containers, so that the kernel compares their
//! CPU weights at the same level:
//!
//! | Docker's driver | The pod's cgroup | Created and configured by |
//! |---|---|---|
//! | `cgroupfs` | `/docker/skiff-INSTANCE-UID` | the agent ([`files`]) |
//! | `systemd` | `system.slice/system-skiff_INSTANCE_UID.slice` | systemd ([`slices`]) |
//!
//! When the agent starts, it reads once from the kernel which pods have a cgroup. The agent never
//! reads limits back, but sets them again whenever a container starts. A pod without a cgroup
//! causes no calls.
//!
//! [`controllers`] detects limits that the kernel cannot enforce. `oom_group` makes the OOM killer
//! kill all processes of a container together. `oom_log` finds OOM kills that Docker does not
//! report.
//!
//! Left out: rootless Docker, and Docker's `cgroup-parent` setting.

pub mod controllers;
#[cfg(test)]
pub(crate) mod fake;
#[cfg(test)]
mod fake_systemd;
pub(crate) mod files;
mod oom_group;
mod oom_log;
pub(crate) mod slices;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use async_trait::async_trait;
use parking_lot::Mutex;

use self::controllers::Controller;
use self::files::{Conversion, Hierarchies};
use self::oom_group::OomGroups;
use self::oom_log::OomLog;
use self::slices::Systemd;
use crate::runtime::{CgroupDriver, Container, Limits, Runtime, SIGKILL_EXIT_CODE, State, daemon};
use crate::volume::run_blocking;

/// Manages the cgroups of one node's pods.
#[async_trait]
pub trait PodCgroups: Send + Sync {
    /// Searches the machine for pod cgroups that an earlier agent created, and remembers them.
    /// Afterwards, `pods` includes their pods.
    async fn find(&self);

    /// Returns the UIDs of the pods that have a cgroup.
    fn pods(&self) -> BTreeSet<String>;

    /// Ensures that the pod `uid` has a cgroup with these limits, by creating or updating the
    /// cgroup. Returns the value of Docker's `CgroupParent` for the pod's containers.
    async fn ensure(&self, uid: &str, limits: &Limits) -> anyhow::Result<String>;

    /// Removes a pod's cgroup. The pod's containers must have been removed first.
    async fn remove(&self, uid: &str) -> anyhow::Result<()>;

    /// Returns the cgroup controllers that the machine lacks.
    fn missing(&self) -> Vec<Controller> {
        Vec::new()
    }

    /// Announces that a container is about to start in the given sandbox. The container's cgroup
    /// can then be configured as soon as it appears.
    fn before_start(&self, _id: &str, _sandbox: &Container) {}

    /// Processes the observed state of a container. If the container is running, its cgroup is
    /// configured for OOM kills. If it has exited, an OOM kill that the runtime missed is added to
    /// its state.
    fn observe(&self, _container: &mut Container) {}
}

/// Manages pod cgroups in the kernel of this machine.
pub(crate) struct HostCgroups {
    runtime: Arc<dyn Runtime>,
    docker_socket: PathBuf,
    names: CgroupNames,
    missing: Vec<Controller>,
    oom_groups: Option<Arc<OomGroups>>,
    oom_log: Option<Mutex<OomLog>>,
    /// UIDs of pods that have a cgroup.
    known: Mutex<BTreeSet<String>>,
}

impl HostCgroups {
    /// Creates the cgroup manager for the pods of the installation `instance`.
    pub(crate) fn new(runtime: Arc<dyn Runtime>, docker_socket: &Path, instance: &str) -> Self {
        Self {
            runtime,
            docker_socket: docker_socket.to_owned(),
            names: CgroupNames { instance: instance.to_owned() },
            missing: controllers::missing(docker_socket).unwrap_or_default(),
            oom_groups: None,
            // If the agent runs in a container, it may not be able to open the kernel's log.
            oom_log: OomLog::open(Path::new("/dev/kmsg")).ok().map(Mutex::new),
            known: Mutex::default(),
        }
    }

    /// Returns the task that makes the OOM killer kill all processes of a container together.
    /// Returns `None` if this machine does not support that.
    pub(crate) async fn kill_whole_containers_on_oom(
        &mut self,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let hierarchies = self.read_cgroup_hierarchies().await.ok()?;
        let root = hierarchies
            .unified_mount_point()
            .filter(|_| !self.missing.contains(&Controller::Memory))?;
        let warn = |error: &std::io::Error| {
            let warning = format!(
                "cannot watch cgroups with inotify, so an OOM kill will stop only one process of \
                 a container: {error}. Raise the sysctls fs.inotify.max_user_instances and \
                 fs.inotify.max_user_watches, and then restart Skiff"
            );
            skiff_client::machine_problems::warn("CgroupWatchFailed", warning);
        };
        let groups = OomGroups::open(root).inspect_err(warn).ok()?;
        self.oom_groups = Some(groups.clone());
        Some(async move { warn(&groups.run().await) })
    }

    /// Reads the cgroup hierarchies that the Docker daemon sees. The result is not cached, because
    /// Docker has another process ID after a restart.
    async fn read_cgroup_hierarchies(&self) -> anyhow::Result<Hierarchies> {
        let socket = self.docker_socket.clone();
        let read = run_blocking(move || Hierarchies::of_process(daemon::process(&socket))).await;
        read.context("cannot read where cgroups are mounted")
    }

    async fn create_or_update_cgroup(&self, uid: &str, limits: &Limits) -> anyhow::Result<String> {
        // The UID becomes part of a path. Allow only letters, digits and dashes, so that the path
        // cannot leave the parent cgroup.
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || character == '-';
        anyhow::ensure!(
            !uid.is_empty() && uid.chars().all(is_allowed),
            "{uid:?} cannot name a cgroup, because a pod's UID must consist of letters, digits \
             and dashes"
        );
        let hierarchies = self.read_cgroup_hierarchies().await?;
        let runc = match hierarchies.is_unified() {
            true => self.runtime.runc_version().await?,
            // cgroup v1 uses CPU shares directly, so runc's version does not matter.
            false => String::new(),
        };
        let conversion = Conversion::of_runc(&runc);
        match self.runtime.version().await?.cgroup_driver {
            Some(CgroupDriver::Cgroupfs) => {
                let path = self.names.cgroupfs_path(uid);
                let cgroup_path = path.clone();
                let limits = limits.clone();
                let make = move || {
                    hierarchies.make(&cgroup_path, &limits, conversion)?;
                    hierarchies.limit_huge_pages(&cgroup_path, &limits)
                };
                run_blocking(make).await?;
                Ok(format!("/{path}"))
            }
            Some(CgroupDriver::Systemd) => {
                let slice = self.names.slice_name(uid);
                let systemd = Systemd::connect(None).await?;
                let unified = hierarchies.is_unified().then_some(conversion);
                systemd.ensure(&slice, uid, limits, unified).await?;
                // systemd does not manage huge pages, so write their limits directly.
                let slice_path = format!("{}/{slice}", files::SYSTEM_SLICE);
                let limits = limits.clone();
                run_blocking(move || hierarchies.limit_huge_pages(&slice_path, &limits)).await?;
                Ok(slice)
            }
            None => anyhow::bail!(
                "the container runtime has no cgroups that the agent can set limits on, because \
                 it reports no supported cgroup driver"
            ),
        }
    }

    async fn remove_cgroup(&self, uid: &str) -> anyhow::Result<()> {
        let hierarchies = self.read_cgroup_hierarchies().await?;
        let slice = self.names.slice_name(uid);
        if hierarchies.has(&format!("{}/{slice}", files::SYSTEM_SLICE)) {
            Systemd::connect(None).await?.stop(&slice).await?;
        }
        if hierarchies.counts_huge_pages_apart() {
            let hierarchies_for_slice = hierarchies.clone();
            let slice = format!("{}/{slice}", files::SYSTEM_SLICE);
            run_blocking(move || hierarchies_for_slice.remove(&slice)).await?;
        }
        let path = self.names.cgroupfs_path(uid);
        Ok(run_blocking(move || hierarchies.remove(&path)).await?)
    }
}

#[async_trait]
impl PodCgroups for HostCgroups {
    fn before_start(&self, id: &str, sandbox: &Container) {
        if let Some(groups) = &self.oom_groups {
            groups.watch_starting_container(id, sandbox);
        }
    }

    fn observe(&self, container: &mut Container) {
        if let Some(groups) = &self.oom_groups {
            groups.watch_running_container(container);
        }
        if let State::Exited { exit_code: SIGKILL_EXIT_CODE, oom_killed, .. } = &mut container.state
            && let Some(log) = &self.oom_log
        {
            *oom_killed |= log.lock().was_oom_killed(&container.id);
        }
    }

    fn missing(&self) -> Vec<Controller> {
        self.missing.clone()
    }

    async fn find(&self) {
        let Ok(hierarchies) = self.read_cgroup_hierarchies().await else { return };
        let names = self.names.clone();
        let listed = run_blocking(move || {
            let all = hierarchies.children();
            Ok(all.iter().filter_map(|name| names.parse_pod_uid(name)).collect::<BTreeSet<_>>())
        });
        let found = listed.await.unwrap_or_default();
        self.known.lock().extend(found);
    }

    fn pods(&self) -> BTreeSet<String> {
        self.known.lock().clone()
    }

    async fn ensure(&self, uid: &str, limits: &Limits) -> anyhow::Result<String> {
        // Record the pod first, because a failed attempt may leave a partly created cgroup that
        // must be removed later.
        self.known.lock().insert(uid.to_owned());
        let limits = controllers::enforceable_limits(limits.clone(), &self.missing);
        self.create_or_update_cgroup(uid, &limits).await
    }

    async fn remove(&self, uid: &str) -> anyhow::Result<()> {
        if !self.known.lock().contains(uid) {
            return Ok(());
        }
        let removed = self.remove_cgroup(uid).await;
        removed.with_context(|| format!("cannot remove the cgroup of pod {uid}"))?;
        self.known.lock().remove(uid);
        Ok(())
    }
}

/// Builds and parses the names of an installation's pod cgroups.
#[derive(Debug, Clone)]
struct CgroupNames {
    instance: String,
}

impl CgroupNames {
    fn cgroupfs_path(&self, uid: &str) -> String {
        format!("{}/skiff-{}-{uid}", files::DOCKER, self.instance)
    }

    /// Returns the name of the pod's systemd slice. Dashes in the UID become underscores, because
    /// systemd reads a dash as the separator between parent and child slices.
    fn slice_name(&self, uid: &str) -> String {
        format!("system-skiff_{}_{}.slice", self.instance, uid.replace('-', "_"))
    }

    /// Extracts the pod's UID from the name of a cgroup or a slice. Returns `None` if the name does
    /// not belong to this installation.
    fn parse_pod_uid(&self, name: &str) -> Option<String> {
        if let Some(uid) = name.strip_prefix(&format!("skiff-{}-", self.instance)) {
            return Some(uid.to_owned());
        }
        let without_prefix = name.strip_prefix(&format!("system-skiff_{}_", self.instance))?;
        Some(without_prefix.strip_suffix(".slice")?.replace('_', "-"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_found_by_the_name_of_its_cgroup() {
        let names = CgroupNames { instance: "12345678".into() };
        let uid = "8b0ad6a4-6c3e-4d5c-9a43-3d0c4c6a6f3b";
        let path = names.cgroupfs_path(uid);
        assert_eq!(
            names.parse_pod_uid(path.strip_prefix("docker/").unwrap()).as_deref(),
            Some(uid)
        );
        let slice = names.slice_name(uid);
        assert_eq!(names.parse_pod_uid(&slice).as_deref(), Some(uid));
        assert_eq!(slice.matches('-').count(), 1, "directly below system.slice: {slice}");
        for other in ["skiff-87654321-u", "system-skiff_87654321_u.slice", "docker", "skiff-1"] {
            assert_eq!(names.parse_pod_uid(other), None, "{other}");
        }
    }

    #[tokio::test]
    async fn pods_without_a_cgroup_cost_no_calls() {
        let runtime = Arc::new(crate::runtime::fake::FakeRuntime::new());
        let cgroups = HostCgroups::new(runtime.clone(), Path::new("/nonexistent"), "1");
        cgroups.remove("u").await.unwrap();
        assert!(runtime.calls().is_empty());
        // An engine that does not report its cgroup driver cannot have pod cgroups.
        let error = cgroups.ensure("u", &Limits::default()).await.unwrap_err();
        let error = format!("{error:#}");
        assert!(error.contains("no cgroups that the agent can set"), "{error}");
        let error = cgroups.ensure("../u", &Limits::default()).await.unwrap_err();
        let error = format!("{error:#}");
        assert!(error.contains("cannot name a cgroup"), "{error}");
    }
}
