//! Finds the path of a `hostPath` volume on this node, and checks that it has the volume's `type`.
//!
//! The agent itself allows any path of the node. To forbid `hostPath` volumes, give the namespace a
//! Pod Security level. The API server's admission then rejects such pods.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, HostPathVolumeSource, Pod};
use skiff_api::messages::HOST_PATH;
use skiff_api::pod::spec;
use skiff_util::files::lab_paths::LabPaths;

use super::Lookup;
use super::mounts::{RESPONSE_TIMEOUT, run_with_hang_timeout};
use crate::layout::Layout;
use crate::layout::lab_disk::LabDisk;

/// Checks or creates the path of a pod's `hostPath` volume. Returns the real path on this node.
pub(super) async fn prepare(host: &HostPathVolumeSource, pod_dir: &Path) -> io::Result<PathBuf> {
    with_real_path(host, pod_dir, ensure_host_path).await
}

/// Records an Event if a pod in a lab gets its node's own directory, `location`, although the
/// computer has files at the same path. The pod probably expects those files.
pub(super) async fn warn_if_not_shared(location: &Path, pod_dir: &Path, lookup: &dyn Lookup) {
    let disk = LabDisk::of(&Layout::of(super::data_dir_of(pod_dir)));
    let Some(path) = disk.and_then(|disk| disk.path_in_pods(location)) else { return };
    let explain = |path: &Path| {
        let paths = LabPaths::of_this_process().filter(|_| path.exists());
        Ok(paths.and_then(|paths| paths.explain_if_not_shared(path)))
    };
    if let Ok(Some(message)) = run_with_hang_timeout(&path, RESPONSE_TIMEOUT, explain).await {
        lookup.warn("HostPathNotShared", message);
    }
}

/// Sets the container's `hostPath` volumes up again if their paths have disappeared, which can
/// happen in `/tmp`. Docker refuses to mount a missing path.
pub(crate) async fn restore_host_paths(
    pod: &Pod,
    container: &Container,
    pod_dir: &Path,
) -> io::Result<()> {
    for volume in spec(pod).volumes.iter().flatten() {
        let is_mounted =
            container.volume_mounts.iter().flatten().any(|mount| mount.name == volume.name);
        if let Some(host) = volume.host_path.as_ref().filter(|_| is_mounted) {
            let restore = |path: &Path, kind: Option<&str>| match path.try_exists()? {
                true => Ok(()),
                false => ensure_host_path(path, kind),
            };
            with_real_path(host, pod_dir, restore).await?;
        }
    }
    Ok(())
}

/// Calls `work` with the real path and the type of a `hostPath` volume, and returns that path.
async fn with_real_path(
    host: &HostPathVolumeSource,
    pod_dir: &Path,
    work: fn(&Path, Option<&str>) -> io::Result<()>,
) -> io::Result<PathBuf> {
    let layout = Layout::of(super::data_dir_of(pod_dir));
    let kind = host.type_.clone();
    let locate_and_work = move |path: &Path| {
        let real_path = match LabDisk::of(&layout) {
            Some(disk) => disk.prepare(path, kind.as_deref())?,
            None => layout.on_host(path),
        };
        work(&real_path, kind.as_deref()).map(|()| real_path)
    };
    run_with_hang_timeout(Path::new(&host.path), RESPONSE_TIMEOUT, locate_and_work).await
}

/// Checks that `path` has the `hostPath` type `kind`. Creates a missing path if the type allows
/// that.
pub(super) fn ensure_host_path(path: &Path, kind: Option<&str>) -> io::Result<()> {
    let kind = kind.unwrap_or_default();
    let failed = |action: &str, error: io::Error| {
        io::Error::new(error.kind(), format!("cannot {action} {}: {error}", path.display()))
    };
    let created = match kind {
        // Docker refuses to mount a missing path. So also create a directory if the `hostPath`
        // volume specifies no `type`, as the kubelet's container runtime does.
        "" | "DirectoryOrCreate" if !path.exists() => {
            Some(DirBuilder::new().recursive(true).mode(0o755).create(path))
        }
        "FileOrCreate" if !path.exists() => Some(File::create_new(path).map(drop)),
        "" => return Ok(()),
        _ => None,
    };
    if let Some(created) = created {
        return created.map_err(|error| failed("create", error));
    }
    let file_type = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        other => Some(other.map_err(|error| failed("inspect", error))?.file_type()),
    };
    let (has_expected_type, noun) = match kind {
        "Directory" | "DirectoryOrCreate" => {
            (file_type.is_some_and(|actual| actual.is_dir()), "a directory")
        }
        "File" | "FileOrCreate" => (file_type.is_some_and(|actual| actual.is_file()), "a file"),
        "Socket" => (file_type.is_some_and(|actual| actual.is_socket()), "a socket file"),
        "CharDevice" => {
            (file_type.is_some_and(|actual| actual.is_char_device()), "a character device")
        }
        "BlockDevice" => {
            (file_type.is_some_and(|actual| actual.is_block_device()), "a block device")
        }
        other => return Err(io::Error::other(format!("{other} is an invalid volume type"))),
    };
    if has_expected_type {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{HOST_PATH} type check failed: {} is not {noun}",
        path.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_checked_or_created() {
        let dir = tempfile::tempdir().unwrap();
        let path_in_dir = |name: &str| dir.path().join(name);
        fs::write(path_in_dir("file"), "").unwrap();
        fs::create_dir(path_in_dir(".made")).unwrap();
        let cases = [
            ("file", Some("File"), true),
            ("file", Some("Directory"), false),
            ("file", Some("Socket"), false),
            ("none", Some("Directory"), false),
            ("none", Some("File"), false),
            ("made", Some("DirectoryOrCreate"), true),
            ("made", Some("Directory"), true),
            (".made", Some("Directory"), true),
            ("made-file", Some("FileOrCreate"), true),
            ("made-file", Some("File"), true),
            ("anything", None, true),
            ("file", Some("Nonsense"), false),
        ];
        for (name, kind, is_accepted) in cases {
            assert_eq!(
                ensure_host_path(&path_in_dir(name), kind).is_ok(),
                is_accepted,
                "{name} as {kind:?}"
            );
        }
    }

    #[test]
    fn errors_name_the_path() {
        for kind in [None, Some("DirectoryOrCreate"), Some("FileOrCreate")] {
            let refused =
                ensure_host_path(Path::new("/proc/skiff/there"), kind).unwrap_err().to_string();
            assert!(refused.starts_with("cannot create /proc/skiff/there: "), "{refused}");
        }
    }
}
