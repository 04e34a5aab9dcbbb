//! Creates the mounts that add-ons depend on. Add-ons need shared mounts for mount propagation. Log
//! collectors need the directories that the log links point to.
//!
//! Docker refuses mount propagation for a path on a private mount. systemd makes all mounts shared,
//! but on a host without systemd the mounts are private.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Context as _;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use tracing::warn;

use super::mount_points::{
    is_mount_point, is_on_shared_mount, mounts_below, outermost_mount_points,
};
use super::mounts::{
    RESPONSE_TIMEOUT, detach_and_remove_tree, in_host_namespace, make_mounts_read_only,
    run_with_hang_timeout, unmount,
};
use super::subpath;
use crate::layout::Layout;
use crate::runtime::{Mount, Propagation};

/// The name of a marker file in the kubelet's directory. The file shows that Skiff has bind-mounted
/// that directory onto itself.
const SELF_BIND_MARKER: &str = ".skiff-bound";

/// The Helm charts of log collectors expect Docker's logs in this directory.
const DOCKER_LOGS: &str = "/var/lib/docker/containers";

/// A guard that keeps the kubelet's directory on a mount with shared propagation. Add-ons mount
/// volumes in that directory. Without shared propagation, their mounts would not reach the host.
/// Dropping the guard removes Skiff's mount if the node has no pods.
pub(crate) struct KubeletDir(Layout);

impl KubeletDir {
    /// Creates the kubelet's directories and puts them on a shared mount. A failure causes only a
    /// warning, because most pods do not need these directories.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let share =
            |layout: Layout| in_host_namespace(|| ensure_on_shared_mount(&layout.kubelet_dir()));
        if let Err(error) = Layout::create(data_dir).and_then(share) {
            let warning = format!(
                "cannot create {} on a shared mount, so add-ons such as CSI drivers may fail: \
                 {error}. Remove that cause, and then restart Skiff",
                Layout::of(data_dir).kubelet_dir().display()
            );
            skiff_client::machine_problems::warn("KubeletDirectory", warning);
        }
        Self(Layout::of(data_dir))
    }

    /// Unmounts the staging mounts of CSI drivers, and removes the kubelet's directories. A staging
    /// mount is a volume's single mount for the whole node. The node must have no containers. The
    /// directories are kept if a driver or a user has mounted something else in them.
    pub(crate) async fn remove(data_dir: &Path) -> io::Result<()> {
        let layout = Layout::of(data_dir);
        for uid in layout.stray_pods(data_dir) {
            let rescued =
                Box::pin(super::csi::keep_files_of_unmounted_volumes(&layout, &uid)).await;
            rescued.map_err(|error| io::Error::other(format!("{error:#}")))?;
            detach_and_remove_tree(&layout.pod_dir(&uid)).await?;
        }
        if !layout.has_kubelet() {
            super::hanging::detach_mounts(&layout.staging_dir()).await?;
        }
        if layout.lab_root().starts_with(data_dir) && layout.lab_root().exists() {
            // A pod with bidirectional mount propagation may have left mounts there.
            super::hanging::detach_mounts(&layout.lab_root()).await?;
        }
        let dir = layout.kubelet_dir();
        let work = move |dir: &Path| {
            crate::layout::logs::prune_log_links(&layout)?;
            if !layout.has_kubelet() {
                outermost_mount_points(&layout.staging_dir())?
                    .iter()
                    .try_for_each(|point| unmount(point))?;
            }
            if !remove_self_bind_mount(dir)? {
                warn!("cannot remove {}, because something is mounted in it", dir.display());
                return Ok(());
            }
            layout.remove()
        };
        run_with_hang_timeout(&dir, RESPONSE_TIMEOUT.saturating_mul(3), work).await
    }
}

impl Drop for KubeletDir {
    fn drop(&mut self) {
        if fs::read_dir(self.0.pods()).is_ok_and(|mut pods| pods.next().is_none())
            && let Err(error) = in_host_namespace(|| remove_self_bind_mount(&self.0.kubelet_dir()))
        {
            warn!(%error, "cannot unmount the kubelet's directory");
        }
    }
}

/// Makes sure that `dir` is on a shared mount. If possible, `dir` is bind-mounted onto itself
/// first, so that the propagation of `/` does not change.
fn ensure_on_shared_mount(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    if is_on_shared_mount(&dir)? {
        return Ok(());
    }
    // Bind-mount the directory only if it contains no mounts, because the new mount would hide
    // them.
    if mounts_below(&dir)?.is_empty() {
        fs::write(dir.join(SELF_BIND_MARKER), "")?;
        mount(Some(&dir), &dir, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    }
    make_mount_shared(&dir)
}

/// Removes the bind mount that [`ensure_on_shared_mount`] has created. If there are other mounts
/// below `dir`, does nothing and returns false.
fn remove_self_bind_mount(dir: &Path) -> io::Result<bool> {
    let Ok(dir) = dir.canonicalize() else { return Ok(true) };
    if mounts_below(&dir)?.iter().any(|(point, _)| *point != dir) {
        return Ok(false);
    }
    if dir.join(SELF_BIND_MARKER).exists() {
        if is_mount_point(&dir)? {
            unmount(&dir)?;
        }
        skiff_util::files::remove_tree(&dir.join(SELF_BIND_MARKER))?;
    }
    Ok(true)
}

/// Sets the propagation of the mount that contains `path` to shared.
fn make_mount_shared(path: &Path) -> io::Result<()> {
    for dir in path.canonicalize()?.ancestors() {
        match mount(None::<&str>, dir, None::<&str>, MsFlags::MS_SHARED, None::<&str>) {
            // `EINVAL` means that this directory is not a mount point, so try its parent.
            Err(Errno::EINVAL) => {}
            done => return Ok(done?),
        }
    }
    Ok(())
}

/// Makes the host's mounts shared where a container's `mountPropagation` needs that. Also adds the
/// mounts that let a log collector read logs. `logs_dir` is the container runtime's log directory.
pub(crate) async fn prepare_shared_mounts_and_log_access(
    mounts: &mut Vec<Mount>,
    pod_dir: &Path,
    logs_dir: Option<PathBuf>,
) -> anyhow::Result<()> {
    for Mount { source, propagation, .. } in mounts.iter() {
        if *propagation != Propagation::Private {
            let shared =
                run_with_hang_timeout(Path::new(source), RESPONSE_TIMEOUT, make_mount_shared).await;
            shared.with_context(|| format!("mountPropagation needs {source} on a shared mount"))?;
        }
    }
    let log_dir = Layout::of(super::data_dir_of(pod_dir)).log_dir();
    for (mut mount, needed) in plan_log_mounts(mounts, &log_dir, logs_dir.as_deref()) {
        // Add a mount only if its required directory exists. Docker cannot create a mount point
        // inside a read-only mount. It also must not create one in the host's directories.
        if !needed.is_dir() {
            continue;
        }
        if logs_dir.as_ref() == Some(&needed) {
            let source = bind_runtime_logs(needed, pod_dir).await?;
            mount.source = source.to_string_lossy().into_owned();
        }
        mounts.push(mount);
    }
    Ok(())
}

/// Mounts the runtime's log directory read-only in the pod's directory, and returns the mount
/// point. The mounts inside the log directory are left out, because Docker would keep them
/// writable. They are the `/dev/shm` of other containers.
async fn bind_runtime_logs(logs_dir: PathBuf, pod_dir: &Path) -> anyhow::Result<PathBuf> {
    // No volume has a dot in its name.
    let target = pod_dir.join("subpaths/runtime.logs");
    let step = format!("cannot mount the log directory {}", logs_dir.display());
    let bind = move |target: &Path| {
        subpath::bind_without_inner_mounts(&logs_dir, None, target)?;
        make_mounts_read_only(target)
    };
    let bound = run_with_hang_timeout(&target, RESPONSE_TIMEOUT, bind).await;
    bound.context(step)?;
    Ok(target)
}

/// Returns the additional mounts that a log collector's container needs to find the logs.
///
/// Such a container mounts a standard path, such as `/var/log`. But the logs are elsewhere if a
/// real kubelet runs on the same machine, or if Docker has another `data-root`. Each returned mount
/// is paired with a directory that must exist on the host.
fn plan_log_mounts(
    mounts: &[Mount],
    log_dir: &Path,
    logs_dir: Option<&Path>,
) -> Vec<(Mount, PathBuf)> {
    let mut log_mounts: Vec<(Mount, PathBuf)> = Vec::new();
    let mut add = |source: &Path, target: &Path, needed: &Path| {
        let target = target.display().to_string();
        let planned_mounts = log_mounts.iter().map(|(mount, _)| mount);
        let is_target_free =
            mounts.iter().chain(planned_mounts).all(|mount| mount.target != target);
        if is_target_free {
            log_mounts.push((
                Mount { read_only: true, ..Mount::without_propagation(source, target) },
                needed.to_owned(),
            ));
        }
    };
    for mount in mounts {
        let source = Path::new(&mount.source);
        let target = Path::new(&mount.target);
        if source == Path::new("/var/log") && source != log_dir {
            for part in ["pods", "containers"] {
                add(&log_dir.join(part), &target.join(part), &source.join(part));
            }
        }
        // If the computer has no such directory, a lab's node has it below its own root directory.
        let is_for_docker_logs = source.ends_with(DOCKER_LOGS.trim_start_matches('/'));
        if let Some(runtime_logs) =
            logs_dir.filter(|runtime_logs| is_for_docker_logs && source != *runtime_logs)
        {
            add(runtime_logs, runtime_logs, runtime_logs);
        }
    }
    log_mounts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collectors_get_logs_that_lie_elsewhere() {
        for (path, log_dir, docker, expected) in [
            ("/var/log", "/var/log", "/disk", ""),
            ("/var/log", "/d", "/disk", "/d/pods:/in/pods /d/containers:/in/containers"),
            (DOCKER_LOGS, "/d", DOCKER_LOGS, ""),
            (DOCKER_LOGS, "/d", "/disk", "/disk:/disk"),
            ("/d/agent/host/var/lib/docker/containers", "/d", "/disk", "/disk:/disk"),
        ] {
            let source = path.into();
            let target = "/in".into();
            let propagation = Propagation::Private;
            let mounts = [Mount { source, target, read_only: false, propagation }];
            let more = plan_log_mounts(&mounts, Path::new(log_dir), Some(Path::new(docker)));
            let more = more.iter().map(|(mount, _)| format!("{}:{}", mount.source, mount.target));
            assert_eq!(Vec::from_iter(more).join(" "), expected, "{path}");
        }
    }

    #[tokio::test]
    async fn a_collector_gets_the_logs_without_the_mounts_among_them() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let logs_dir = root.path().join("containers");
        let shared_memory = logs_dir.join("shm");
        fs::create_dir_all(&shared_memory).unwrap();
        crate::volume::mounts::ensure_tmpfs(&shared_memory, "mode=777").unwrap();
        let mut mounts = vec![Mount {
            read_only: true,
            ..Mount::without_propagation(Path::new(DOCKER_LOGS), DOCKER_LOGS.into())
        }];

        let pod_dir = root.path().join("pods/u");
        prepare_shared_mounts_and_log_access(&mut mounts, &pod_dir, Some(logs_dir)).await.unwrap();
        let file = Path::new(&mounts[1].source).join("shm/file");
        let written = in_host_namespace(|| fs::write(file, ""));
        crate::volume::mounts::unmount_and_remove_tree(root.path()).unwrap();
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::ReadOnlyFilesystem);
    }

    #[tokio::test]
    async fn removal_unmounts_the_volumes_of_forgotten_pods() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let layout = Layout::of(root.path());
        let file = root.path().join("volume/file");
        let volume = file.parent().unwrap();
        fs::create_dir(volume).unwrap();
        fs::write(&file, "").unwrap();
        let bound = layout.pod_dir(&"a".repeat(32)).join("volumes/a~b/c");
        crate::volume::mounts::bind_mount_with_timeout(volume, &bound).await.unwrap();
        KubeletDir::remove(root.path()).await.unwrap();
        assert!(file.exists() && !layout.kubelet_dir().exists());
    }

    #[test]
    fn a_directory_on_a_private_mount_is_shared_until_it_is_empty() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let temporary = tempfile::tempdir().unwrap();
        let none = None::<&str>;
        let root = temporary.path().canonicalize().unwrap();
        let dir = root.join("k");
        let inner = root.join("k/inner");
        fs::create_dir_all(&inner).unwrap();
        // The test thread has a separate mount namespace, so its mounts disappear when it exits.
        let test = move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
            mount(none, "/", none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none).unwrap();
            (0..2).for_each(|_| ensure_on_shared_mount(&dir).unwrap());
            assert!(is_on_shared_mount(&inner).unwrap() && !is_on_shared_mount(&root).unwrap());
            mount(Some("tmpfs"), &inner, Some("tmpfs"), MsFlags::empty(), none).unwrap();
            assert!(!remove_self_bind_mount(&dir).unwrap());
            unmount(&inner).unwrap();
            assert!(
                remove_self_bind_mount(&dir).unwrap() && mounts_below(&dir).unwrap().is_empty()
            );
            make_mount_shared(&inner).unwrap();
            assert!(is_on_shared_mount(&root).unwrap());
        };
        std::thread::spawn(test).join().unwrap();
    }
}
