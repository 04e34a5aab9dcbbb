//! Remembers across restarts of the agent that a volume is already set up for a pod.
//!
//! A *set-up marker* is a symbolic link in `DATA/pods/UID/set-up/` that points to a volume. The
//! agent creates one for each of the pod's volumes outside the pod's directory.
//!
//! The empty file `DATA/pods/UID/temporary-volumes` allows the agent to remove the pod's `emptyDir`
//! volumes when the pod finishes. If a finished pod lacks the file, its volumes are kept until the
//! pod is deleted, because its user may still expect their data.

use std::path::{Path, PathBuf};

use super::{mounts, record, shared};
use crate::error::ignore_error_kind;

const TEMPORARY_VOLUMES: &str = "temporary-volumes";

/// Returns the path of a volume's set-up marker, which is a symbolic link to the volume. After a
/// restart, the marker tells the agent that the volume is already set up for the pod.
pub(super) fn prepared_volume_marker_path(pod_dir: &Path, volume: &str) -> PathBuf {
    pod_dir.join("set-up").join(volume)
}

pub(super) fn mark_volume_as_prepared(
    pod_dir: &Path,
    volume: &str,
    path: &Path,
) -> std::io::Result<()> {
    let marker = prepared_volume_marker_path(pod_dir, volume);
    if std::fs::read_link(&marker).is_ok_and(|target| target == path) {
        return Ok(());
    }
    if let Some(parent) = marker.parent() {
        mounts::ensure_dir(parent, 0o700)?;
    }
    ignore_error_kind(std::io::ErrorKind::NotFound, std::fs::remove_file(&marker))?;
    std::os::unix::fs::symlink(path, marker)
}

/// Returns whether the volume at `path` is set up for any of the pods in `pod_dirs`. A pod's
/// subdirectory `set-up` has a symbolic link to each volume that is set up for the pod.
pub(super) fn is_set_up_for_any_pod(path: &Path, pod_dirs: &[PathBuf]) -> bool {
    // For a shared volume, the link in a pod's `set-up` directory does not point to `path`. It
    // points to the pod's own mount of the volume, so look for that mount too.
    let shared_mount = Path::new(shared::PLUGIN).join(path.file_name().unwrap_or_default());
    let marker_dirs = pod_dirs.iter().filter_map(|dir| std::fs::read_dir(dir.join("set-up")).ok());
    let markers = marker_dirs.flatten().flatten();
    let mut targets = markers.filter_map(|marker| marker.path().read_link().ok());
    targets.any(|target| target == path || target.ends_with(&shared_mount))
}

/// Allows the agent to remove the volumes in the pod's directory when the pod finishes.
pub(super) fn mark_volumes_as_temporary(pod_dir: &Path) -> std::io::Result<()> {
    if are_volumes_temporary(pod_dir) {
        return Ok(());
    }
    std::fs::write(pod_dir.join(TEMPORARY_VOLUMES), "")
}

/// Marks the volumes as temporary if the pod has an entry in the kubelet's directory. The volumes
/// of a pod with this entry were always meant to be temporary. But an adopted pod lacks the mark if
/// it has finished while no agent was running.
pub(super) fn mark_volumes_if_pod_has_kubelet_dir(pod_dir: &Path) {
    if record::kubelet_pod_dir(pod_dir).exists()
        && let Err(error) = mark_volumes_as_temporary(pod_dir)
    {
        tracing::debug!(%error, "cannot mark the pod's volumes, so they stay until it is deleted");
    }
}

pub(super) fn are_volumes_temporary(pod_dir: &Path) -> bool {
    pod_dir.join(TEMPORARY_VOLUMES).exists()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::{ensure_pod_dirs, remove_volumes_of_finished_pod, volume_path};

    #[test]
    fn a_shared_volume_is_known_by_its_mount() {
        let pod = tempfile::tempdir().unwrap();
        mark_volume_as_prepared(
            pod.path(),
            "v",
            Path::new("/kubelet/pods/u/volumes/skiff.dev~shared/a"),
        )
        .unwrap();
        let is_used = |path: &str| is_set_up_for_any_pod(Path::new(path), &[pod.path().to_owned()]);
        assert!(is_used("/data/volumes/a") && !is_used("/data/volumes/b"));
    }

    #[test]
    fn only_a_pod_with_a_kubelet_dir_is_marked_afterwards() {
        let data_dir = tempfile::tempdir().unwrap();
        let pod_dir = data_dir.path().join("pods/a");
        std::fs::create_dir_all(&pod_dir).unwrap();
        mark_volumes_if_pod_has_kubelet_dir(&pod_dir);
        assert!(!are_volumes_temporary(&pod_dir));

        std::fs::create_dir_all(record::kubelet_pod_dir(&pod_dir)).unwrap();
        mark_volumes_if_pod_has_kubelet_dir(&pod_dir);
        assert!(are_volumes_temporary(&pod_dir));
    }

    #[tokio::test]
    async fn a_pod_that_has_finished_before_the_upgrade_keeps_its_files() {
        let data_dir = tempfile::tempdir().unwrap();
        for (uid, has_run_since_upgrade) in [("inherited", false), ("new", true)] {
            let pod_dir = data_dir.path().join("pods").join(uid);
            let scratch = volume_path(&pod_dir, "scratch");
            std::fs::create_dir_all(&scratch).unwrap();
            std::fs::write(scratch.join("result"), "42").unwrap();
            if has_run_since_upgrade {
                ensure_pod_dirs(&pod_dir).unwrap();
            }
            remove_volumes_of_finished_pod(&pod_dir).await.unwrap();
            assert_eq!(scratch.join("result").exists(), !has_run_since_upgrade, "{uid}");
        }
    }
}
