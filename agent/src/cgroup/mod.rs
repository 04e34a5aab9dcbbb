//! Pod cgroups: limits for all containers of a pod together.
//!
//! Only a pod with such limits has one ([`crate::pod::resources::pod_limits`]). Its
//! containers, including the sandbox, are created in it (`HostConfig.CgroupParent`).
//! Pod cgroups are siblings of the cgroups of other containers, so that CPU weights are
//! compared at the same level:
//!
//! | Docker's driver | the pod's cgroup | made and set by |
//! |---|---|---|
//! | `cgroupfs` | `/docker/skiff-INSTANCE-UID` | us ([`files`]) |
//! | `systemd` | `system.slice/system-skiff_INSTANCE_UID.slice` | systemd ([`slices`]) |
//!
//! At its start the agent reads once from the kernel which pods have a cgroup. Limits
//! are never read back, but set again whenever a container starts. Pods without a
//! cgroup cost no calls.
//!
//! [`controllers`] detects limits that the kernel cannot enforce. `oom_group` makes an OOM
//! kill end a whole container, and `oom_log` finds kills that Docker misses.
//!
//! Left out: rootless engines, and Docker's `cgroup-parent` setting.

pub mod controllers;
#[cfg(test)]
mod fake_systemd;
pub mod files;
mod oom_group;
mod oom_log;
pub mod slices;

use std::collections::{BTreeSet, HashMap};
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
    /// Finds cgroups that an earlier agent created.
    async fn find(&self);

    /// UIDs of pods that have a cgroup.
    fn pods(&self) -> BTreeSet<String>;

    /// Creates the pod's cgroup or updates its limits. Returns the `CgroupParent` for
    /// its containers.
    async fn ensure(&self, uid: &str, limits: &Limits) -> Result<String, String>;

    /// Removes the cgroup of a pod without containers.
    async fn remove(&self, uid: &str) -> Result<(), String>;

    /// The controllers that the machine lacks.
    fn missing(&self) -> Vec<Controller> {
        Vec::new()
    }

    /// Announces that the container `id` is about to start in this sandbox.
    fn before_start(&self, _id: &str, _sandbox: &Container) {}

    /// Takes care of the cgroup of a running container, and adds an OOM kill that the
    /// runtime has missed to an ended one.
    fn observe(&self, _container: &mut Container) {}
}

/// Cgroups of this machine.
pub struct HostCgroups {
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
    /// Cgroups of one installation's pods.
    pub fn new(runtime: Arc<dyn Runtime>, docker_socket: &Path, instance: &str) -> Self {
        Self {
            runtime,
            docker_socket: docker_socket.to_owned(),
            names: CgroupNames { instance: instance.to_owned() },
            missing: controllers::missing(docker_socket).unwrap_or_default(),
            oom_groups: None,
            // An agent in a container may have no such log.
            oom_log: OomLog::open(Path::new("/dev/kmsg")).ok().map(Mutex::new),
            known: Mutex::default(),
        }
    }

    /// Makes OOM kills end whole containers where the kernel can. Returns the task for that.
    pub(crate) async fn enable_oom_group_kills(
        &mut self,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let hierarchies = self.hierarchies().await.ok()?;
        let root = hierarchies
            .unified_mount_point()
            .filter(|_| !self.missing.contains(&Controller::Memory))?;
        let warn = |error: &std::io::Error| {
            tracing::warn!(%error, "cannot watch cgroups with inotify; OOM kills end single processes");
        };
        let groups = OomGroups::open(root).inspect_err(warn).ok()?;
        self.oom_groups = Some(groups.clone());
        Some(async move { warn(&groups.run().await) })
    }

    /// The engine's hierarchies. Not cached, since a restarted engine is another
    /// process.
    async fn hierarchies(&self) -> anyhow::Result<Hierarchies> {
        let socket = self.docker_socket.clone();
        let read = run_blocking(move || Hierarchies::of_process(daemon::process(&socket))).await;
        read.context("cannot read where cgroups are mounted")
    }

    async fn create_or_update_cgroup(&self, uid: &str, limits: &Limits) -> anyhow::Result<String> {
        // Other characters could escape the parent path.
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || character == '-';
        anyhow::ensure!(
            !uid.is_empty() && uid.chars().all(is_allowed),
            "{uid:?} cannot name a cgroup"
        );
        let hierarchies = self.hierarchies().await?;
        let runc = match hierarchies.is_unified() {
            true => self.runtime.runc_version().await?,
            // Shares need no conversion.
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
                // systemd does not manage huge pages.
                let slice_path = format!("{}/{slice}", files::SYSTEM_SLICE);
                let limits = limits.clone();
                run_blocking(move || hierarchies.limit_huge_pages(&slice_path, &limits)).await?;
                Ok(slice)
            }
            None => anyhow::bail!("the container runtime has no cgroups that the agent can set"),
        }
    }

    async fn remove_cgroup(&self, uid: &str) -> anyhow::Result<()> {
        let hierarchies = self.hierarchies().await?;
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
            groups.expect_container(id, sandbox);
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
        let Ok(hierarchies) = self.hierarchies().await else { return };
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

    async fn ensure(&self, uid: &str, limits: &Limits) -> Result<String, String> {
        // Recorded first, since a failed attempt may leave a part of it.
        self.known.lock().insert(uid.to_owned());
        let limits = controllers::enforceable_limits(limits.clone(), &self.missing);
        self.create_or_update_cgroup(uid, &limits).await.map_err(|error| format!("{error:#}"))
    }

    async fn remove(&self, uid: &str) -> Result<(), String> {
        if !self.known.lock().contains(uid) {
            return Ok(());
        }
        let removed = self.remove_cgroup(uid).await;
        removed.map_err(|error| format!("cgroup of pod {uid} not removed: {error:#}"))?;
        self.known.lock().remove(uid);
        Ok(())
    }
}

/// Names of an installation's cgroups.
#[derive(Debug, Clone)]
struct CgroupNames {
    instance: String,
}

impl CgroupNames {
    fn cgroupfs_path(&self, uid: &str) -> String {
        format!("{}/skiff-{}-{uid}", files::DOCKER, self.instance)
    }

    /// A dash in a slice's name separates it from its parent slice.
    fn slice_name(&self, uid: &str) -> String {
        format!("system-skiff_{}_{}.slice", self.instance, uid.replace('-', "_"))
    }

    /// The UID of the pod with this cgroup or slice name.
    fn parse_pod_uid(&self, name: &str) -> Option<String> {
        if let Some(uid) = name.strip_prefix(&format!("skiff-{}-", self.instance)) {
            return Some(uid.to_owned());
        }
        let without_prefix = name.strip_prefix(&format!("system-skiff_{}_", self.instance))?;
        Some(without_prefix.strip_suffix(".slice")?.replace('_', "-"))
    }
}

/// Fake cgroups for tests and for nodes without containers.
#[derive(Debug, Default)]
pub struct FakeCgroups {
    inner: Mutex<FakeCgroupState>,
}

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::RefUnwindSafe for FakeCgroups {}

#[derive(Debug, Default)]
struct FakeCgroupState {
    limits: HashMap<String, Limits>,
    failure: Option<String>,
    missing: Vec<Controller>,
}

impl FakeCgroups {
    /// The limits of a pod's cgroup.
    pub fn limits(&self, uid: &str) -> Option<Limits> {
        self.inner.lock().limits.get(uid).cloned()
    }

    /// Takes a controller from the machine.
    pub fn disable(&self, controller: Controller) {
        self.inner.lock().missing.push(controller);
    }

    /// Makes `ensure` fail with this reason.
    pub fn fail(&self, reason: Option<&str>) {
        self.inner.lock().failure = reason.map(str::to_owned);
    }
}

#[async_trait]
impl PodCgroups for FakeCgroups {
    fn missing(&self) -> Vec<Controller> {
        self.inner.lock().missing.clone()
    }

    async fn find(&self) {}

    fn pods(&self) -> BTreeSet<String> {
        self.inner.lock().limits.keys().cloned().collect()
    }

    async fn ensure(&self, uid: &str, limits: &Limits) -> Result<String, String> {
        let mut state = self.inner.lock();
        if let Some(failure) = &state.failure {
            return Err(failure.clone());
        }
        state.limits.insert(uid.to_owned(), limits.clone());
        Ok(format!("/pod/{uid}"))
    }

    async fn remove(&self, uid: &str) -> Result<(), String> {
        self.inner.lock().limits.remove(uid);
        Ok(())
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
        assert!(error.contains("no cgroups that the agent can set"), "{error}");
        let error = cgroups.ensure("../u", &Limits::default()).await.unwrap_err();
        assert!(error.contains("cannot name a cgroup"), "{error}");
    }
}
