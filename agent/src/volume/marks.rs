//! Remembers across restarts of the agent that a volume is already set up for a pod.
//!
//! A *set-up marker* is a symbolic link in `DATA/pods/UID/set-up/` that points to a volume. The
//! agent creates one for each of the pod's volumes outside the pod's directory.

use std::path::{Path, PathBuf};

use super::{mounts, shared};
use crate::error::ignore_error_kind;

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

#[cfg(test)]
mod tests {
    use super::*;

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
}
