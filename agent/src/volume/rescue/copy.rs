//! Copies the files of an anonymous Docker volume to the claim that the volume hides.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::VolumeMount;

use crate::volume::declared::normalize_container_path;
use crate::volume::first_copy::{self, CopySource};
use crate::volume::hanging::check_mount_responds;
use crate::volume::marks::prepared_volume_marker_path;
use crate::volume::mounts::{RESPONSE_TIMEOUT, run_with_hang_timeout};

/// With these errors, the claim can never take the files, so another attempt is useless.
const PERMANENT_ERRORS: [ErrorKind; 3] =
    [ErrorKind::ReadOnlyFilesystem, ErrorKind::PermissionDenied, ErrorKind::NotFound];

/// The directory on the claim that gets the rescued files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    /// The directory that the anonymous volume hides, where the next pod finds the files. If that
    /// directory already has data, the files go beside it.
    HiddenDirectory,
    /// The directory `NAME.rescued-ID` beside the hidden directory.
    Beside,
}

/// An anonymous volume of a container that no longer runs.
pub(super) struct AnonymousVolume<'a> {
    pub(super) container_id: &'a str,
    /// The volume's path in the container.
    pub(super) path: &'a Path,
    /// The volume's directory on the host.
    pub(super) host_dir: &'a Path,
}

/// Copies the files of `volume` to the claim that its container mounts with `claim_mount`. Returns
/// the directory of the copy, relative to the claim's root. Returns `None` if nothing was copied.
pub(super) async fn copy_to_claim(
    volume: AnonymousVolume<'_>,
    pod_dir: &Path,
    claim_mount: &VolumeMount,
    mut destination: Destination,
) -> io::Result<Option<PathBuf>> {
    let marker = prepared_volume_marker_path(pod_dir, &claim_mount.name);
    let Ok(root) = marker.read_link() else { return Ok(None) };
    let mount_point = normalize_container_path(&claim_mount.mount_path);
    let Ok(below_mount) = volume.path.strip_prefix(mount_point) else { return Ok(None) };
    let hidden = Path::new(claim_mount.sub_path.as_deref().unwrap_or_default()).join(below_mount);
    if claim_mount.sub_path_expr.as_deref().is_some_and(|expression| !expression.is_empty()) {
        // The value of the expression is unknown here, so `hidden` is not the real directory.
        destination = Destination::Beside;
    }

    let short_id = volume.container_id.get(..12).unwrap_or(volume.container_id);
    let beside = hidden.with_added_extension(format!("rescued-{short_id}"));
    let source = CopySource { dir: volume.host_dir.to_owned(), image_id: None };
    let rescue = Rescue { root, hidden, beside, source };

    match rescue.run(destination).await {
        Err(error) if PERMANENT_ERRORS.contains(&error.kind()) => {
            tracing::warn!(%error, path = ?volume.path, "cannot copy an image's VOLUME to its claim");
            Ok(None)
        }
        result => result,
    }
}

/// The directories of one rescue. `hidden` and `beside` are relative to the claim's `root`.
struct Rescue {
    root: PathBuf,
    hidden: PathBuf,
    beside: PathBuf,
    source: CopySource,
}

impl Rescue {
    async fn run(self, destination: Destination) -> io::Result<Option<PathBuf>> {
        // Do not touch the claim if there are no files. The user can then end the wait for a broken
        // claim by moving the files away.
        let is_empty = |dir: &Path| Ok(dir.read_dir()?.next().is_none());
        if run_with_hang_timeout(&self.source.dir, RESPONSE_TIMEOUT, is_empty).await? {
            return Ok(None);
        }

        // The copy has no timeout, because the files may have any size. So it would wait forever
        // for a file server that is down.
        check_mount_responds(&self.root).await?;
        let lock_path = self.root.join(&self.hidden);
        run_with_hang_timeout(&lock_path, Duration::MAX, move |_| self.copy(destination)).await
    }

    fn copy(self, destination: Destination) -> io::Result<Option<PathBuf>> {
        // If a symbolic link leads the `VOLUME` elsewhere, its files do not belong on the claim.
        let mut steps = self.hidden.ancestors().filter(|step| !step.as_os_str().is_empty());
        let has_link = steps.any(|step| self.root.join(step).is_symlink());
        if has_link || self.is_in_hidden_directory() {
            return Ok(None);
        }
        if !first_copy::needs_files_from_image(&self.root, &self.beside, true)? {
            // An earlier attempt has copied the files.
            return Ok(None);
        }

        if destination == Destination::HiddenDirectory {
            self.fill_if_new(&self.hidden)?;
            if self.is_in_hidden_directory() {
                return Ok(Some(self.hidden));
            }
        }
        self.fill_if_new(&self.beside)?;
        Ok(Some(self.beside))
    }

    fn is_in_hidden_directory(&self) -> bool {
        first_copy::is_copied_from(&self.root, &self.hidden, &self.source.dir).unwrap_or(false)
    }

    fn fill_if_new(&self, directory: &Path) -> io::Result<()> {
        first_copy::ensure_image_files_copied(&self.root, directory, &self.source, None, &|| true)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::volume::marks::mark_volume_as_prepared;

    #[tokio::test]
    async fn files_reach_the_claim_and_overwrite_nothing() {
        let beside = "data.rescued-abc/table";
        let cases = [
            ("an unused directory", None, Destination::HiddenDirectory, "data/table"),
            ("a directory with data", Some("newer"), Destination::HiddenDirectory, beside),
            ("an earlier run of the container", None, Destination::Beside, beside),
        ];
        for (name, existing, destination, expected_file) in cases {
            let pod_dir = tempfile::tempdir().unwrap();
            let claim = tempfile::tempdir().unwrap();
            let anonymous = tempfile::tempdir().unwrap();
            mark_volume_as_prepared(pod_dir.path(), "db", claim.path()).unwrap();
            fs::write(anonymous.path().join("table"), "rows").unwrap();
            fs::create_dir(claim.path().join("data")).unwrap();
            if let Some(text) = existing {
                fs::write(claim.path().join("data/table"), text).unwrap();
            }

            let mount =
                VolumeMount { name: "db".into(), mount_path: "/db".into(), ..Default::default() };
            for is_first_attempt in [true, false] {
                let path = Path::new("/db/data");
                let volume =
                    AnonymousVolume { container_id: "abc", path, host_dir: anonymous.path() };
                let copy =
                    copy_to_claim(volume, pod_dir.path(), &mount, destination).await.unwrap();
                assert_eq!(copy.is_some(), is_first_attempt, "{name}");
            }
            let read = |file: &str| fs::read_to_string(claim.path().join(file)).unwrap();
            assert_eq!(read(expected_file), "rows", "{name}");
            assert!(existing.is_none_or(|text| read("data/table") == text), "{name}");
        }
    }
}
