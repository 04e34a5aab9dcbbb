//! Creates and deletes the directories of volumes on a NAS (a network storage server). For that,
//! the agent temporarily mounts the parent directory.
//!
//! Only masters send these requests, and only for a NAS that a StorageClass specifies. A directory
//! is deleted only if it has the name of its volume. Before the deletion, the agent's HTTP server
//! reads the PersistentVolume from the API. It checks that the volume may be deleted.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::PersistentVolume;
use skiff_api::mount_options::{self, READ_ONLY};
use skiff_api::shared_volume::NasDirectory;

use crate::volume::driver::VolumeSource;
use crate::volume::mount_points::is_mount_point;
use crate::volume::{mounts, nfs};

/// The time after which a request to create or delete a directory fails. A long deletion continues
/// in the background, so a later request succeeds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);

/// Creates or deletes a volume's directory on the NAS, as `desired` specifies. It is safe to repeat
/// the call.
pub(crate) async fn ensure_nas_directory(
    data_dir: &Path,
    desired: &NasDirectory,
) -> anyhow::Result<()> {
    let (server, parent, name) = split_nas_path(&desired.volume).context(
        "Skiff did not create this directory: spec.nfs.path must end in the volume's name",
    )?;
    let point = mounts_dir(data_dir).join(name);
    let options = VolumeSource::Persistent(&desired.volume).mount_options();
    let options = mount_options::split(&options).filter(|option| *option != READ_ONLY);
    let options: Vec<String> = options.map(str::to_owned).collect();
    nfs::mount_export(server, parent, &options, &point).await?;
    let dir = point.join(name);
    let exists = desired.exists;
    let work = move |point: &Path| {
        if !is_mount_point(point)? {
            return Err(io::Error::other(
                "an earlier request has just finished and unmounted the NAS",
            ));
        }
        let done = if exists {
            create_world_writable_dir(&dir)
        } else {
            skiff_util::files::remove_tree(&dir)
        };
        done.and(unmount_and_remove_mount_point(point))
    };
    mounts::run_with_hang_timeout(&point, REQUEST_TIMEOUT, work).await.map_err(|error| {
        let verb = if exists { "create" } else { "delete" };
        let advice = match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                "; on the NAS, export the directory to the nodes with rw and no_root_squash"
            }
            _ => "",
        };
        anyhow!("cannot {verb} {name} in {server}:{parent}: {error}{advice}")
    })
}

/// Removes the temporary NAS mounts and mount points that failed or interrupted requests have left
/// behind.
pub(super) async fn unmount_all(data_dir: &Path) -> io::Result<()> {
    let dir = mounts_dir(data_dir);
    if dir.exists() { mounts::detach_and_remove_tree(&dir).await } else { Ok(()) }
}

fn mounts_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(super::SHARED_STATE_DIR).join("nas")
}

fn unmount_and_remove_mount_point(point: &Path) -> io::Result<()> {
    mounts::unmount(point)?;
    fs::remove_dir(point)
}

/// Returns the NFS server, the parent directory and the name of a volume's directory. Returns
/// `None` unless the path has the form of a directory created by Skiff.
fn split_nas_path(volume: &PersistentVolume) -> Option<(&str, &str, &str)> {
    let source = volume.spec.as_ref()?.nfs.as_ref()?;
    let (parent, name) = source.path.rsplit_once('/')?;
    let is_created_by_skiff =
        name.starts_with("pvc-") && volume.metadata.name.as_deref() == Some(name);
    let parent = if parent.is_empty() { "/" } else { parent };
    is_created_by_skiff.then_some((source.server.as_str(), parent, name))
}

/// Creates a directory that every user may write to, because the user of the pod is not known yet.
fn create_world_writable_dir(dir: &Path) -> io::Result<()> {
    match fs::create_dir(dir) {
        // Reject an existing symbolic link, because it would be resolved on this machine. The next
        // step could then make a local directory writable for every user.
        Err(error) if error.kind() != ErrorKind::AlreadyExists || dir.is_symlink() => Err(error),
        _ => fs::set_permissions(dir, Permissions::from_mode(0o777)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn the_point_of_a_failed_mount_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(mounts_dir(dir.path()).join("pvc-1")).unwrap();
        unmount_all(dir.path()).await.unwrap();
        assert!(!mounts_dir(dir.path()).exists());
    }

    #[test]
    fn only_a_directory_with_the_volumes_name_is_touched() {
        let cases = [
            ("pvc-1", "/k8s/pvc-1", Some("/k8s")),
            ("pvc-1", "/pvc-1", Some("/")),
            ("pvc-1", "/k8s/pvc-2", None),
            ("pvc-1", "/k8s/pvc-1/..", None),
            ("photos", "/photos", None),
            ("", "/k8s/", None),
        ];
        for (name, path, parent) in cases {
            let spec = json!({"nfs": {"server": "nas", "path": path}});
            let volume =
                crate::pod::testing::from_json(json!({"metadata": {"name": name}, "spec": spec}));
            assert_eq!(
                split_nas_path(&volume),
                parent.map(|parent| ("nas", parent, name)),
                "{path}"
            );
        }
    }
}
