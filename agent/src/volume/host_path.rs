//! Checks `hostPath` volumes against their type.
//!
//! Any path of the node may be mounted. Only admission, through a Pod Security level, refuses it.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod};
use skiff_api::messages::HOST_PATH;
use skiff_api::pod::spec;

use super::mounts::{ANSWER, may_hang};
use crate::layout::Layout;

/// The place of a pod's host path on this node.
pub(super) fn place(pod_dir: &Path, path: &str) -> PathBuf {
    Layout::of(super::data_dir_of(pod_dir)).on_host(path)
}

/// Repeats the set-up of the container's host paths that have disappeared, as happens in
/// `/tmp`. Docker refuses to mount a missing path.
pub(crate) async fn restore_host_paths(
    pod: &Pod,
    container: &Container,
    pod_dir: &Path,
) -> io::Result<()> {
    for volume in spec(pod).volumes.iter().flatten() {
        let is_mounted =
            container.volume_mounts.iter().flatten().any(|one| one.name == volume.name);
        if let Some(host) = volume.host_path.clone().filter(|_| is_mounted) {
            let kind = host.type_;
            let restore = move |path: &Path| match path.try_exists()? {
                true => Ok(()),
                false => ensure(path, kind.as_deref()),
            };
            may_hang(&place(pod_dir, &host.path), ANSWER, restore).await?;
        }
    }
    Ok(())
}

/// Checks the path, or creates it if the type requires that.
pub(super) fn ensure(path: &Path, kind: Option<&str>) -> io::Result<()> {
    let kind = kind.unwrap_or_default();
    let failed = |doing: &str, error: io::Error| {
        io::Error::new(error.kind(), format!("cannot {doing} {}: {error}", path.display()))
    };
    let made = match kind {
        // Docker refuses to mount a missing path; with the kubelet, the runtime creates
        // a directory.
        "" | "DirectoryOrCreate" if !path.exists() => {
            Some(DirBuilder::new().recursive(true).mode(0o755).create(path))
        }
        "FileOrCreate" if !path.exists() => Some(File::create_new(path).map(drop)),
        "" => return Ok(()),
        _ => None,
    };
    if let Some(made) = made {
        return made.map_err(|error| failed("make", error));
    }
    let found = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        other => Some(other.map_err(|error| failed("look at", error))?.file_type()),
    };
    let (fits, noun) = match kind {
        "Directory" | "DirectoryOrCreate" => {
            (found.is_some_and(|found| found.is_dir()), "a directory")
        }
        "File" | "FileOrCreate" => (found.is_some_and(|found| found.is_file()), "a file"),
        "Socket" => (found.is_some_and(|found| found.is_socket()), "a socket file"),
        "CharDevice" => (found.is_some_and(|found| found.is_char_device()), "a character device"),
        "BlockDevice" => (found.is_some_and(|found| found.is_block_device()), "a block device"),
        other => return Err(io::Error::other(format!("{other} is an invalid volume type"))),
    };
    if fits {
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
        let at = |name: &str| dir.path().join(name);
        fs::write(at("file"), "").unwrap();
        fs::create_dir(at(".made")).unwrap();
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
        for (name, kind, fits) in cases {
            assert_eq!(ensure(&at(name), kind).is_ok(), fits, "{name} as {kind:?}");
        }
    }

    #[test]
    fn errors_name_the_path() {
        for kind in [None, Some("DirectoryOrCreate"), Some("FileOrCreate")] {
            let refused = ensure(Path::new("/proc/skiff/there"), kind).unwrap_err().to_string();
            assert!(refused.starts_with("cannot make /proc/skiff/there: "), "{refused}");
        }
    }
}
