//! An image's `VOLUME` may be below a claim's mount point. This file keeps the files of such a
//! `VOLUME` on the claim. It finds the matching directory on the claim, and bind-mounts it.
//!
//! Docker mounts an anonymous volume at each `VOLUME` path, unless the container has a mount at
//! exactly that path. Below a claim's mount point, the pod's files would go to the anonymous
//! volume. Docker would delete that volume with the container. So the container gets one more
//! mount, which works like a `subPath` of the claim.
//!
//! Here, a *claim* also stands for the other volumes that store the user's files: `nfs`, `hostPath`
//! and inline `csi` volumes. [`storage_mount_at`] has the exact rule.
//!
//! A `VOLUME` may lead to the claim only through a symbolic link in the image. Skiff does not
//! notice this case until the container has started.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, Volume, VolumeMount};
use skiff_api::pod::spec;

pub(crate) use super::first_copy::CopySource;
use super::mounts::{RESPONSE_TIMEOUT, run_with_hang_timeout};
use super::subpath::IfMissing;
use super::{first_copy, hidden_files, image, subpath};
use crate::runtime::Mount;

/// The directories of a node that the operating system or many programs share. Add-ons mount them
/// to inspect or manage the node. An image's `VOLUME` below such a mount could be the directory of
/// a program on the node, such as `/var/lib/docker`, so the container must not get that directory.
const SYSTEM_DIRS: &str = "/ /dev /etc /lib /proc /run /sys /sys/fs /usr /usr/lib /usr/local \
    /usr/share /var /var/cache /var/lib /var/lib/containerd /var/lib/docker /var/lib/kubelet \
    /var/log /var/run /var/spool";

/// The mounts of a container, by their path in the container. If a mount belongs to a claim, its
/// entry also has the name of the pod's volume.
#[derive(Clone)]
pub(crate) struct ContainerMountTable(BTreeMap<PathBuf, (Mount, Option<String>)>);

/// A directory on a claim's volume. The directory may not exist yet.
#[derive(Clone)]
pub(crate) struct ClaimDirectory {
    /// The name of the entry in the pod's `volumes` that refers to the claim.
    pub(crate) volume: String,
    /// The container's mount of the claim.
    claim_mount: Mount,
    /// The directory's path, relative to the container's mount of the claim.
    sub_path: PathBuf,
}

/// Normalizes a path in a container, so that it is absolute and has no `..` or redundant slashes.
pub(crate) fn normalize_container_path(path: &str) -> PathBuf {
    Path::new("/").join(image::normalize_path(Path::new(path)))
}

/// Returns whether the volume refers to a claim. An inline `nfs` volume is treated like a claim.
fn is_claim(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some() || volume.nfs.is_some()
}

/// Finds the container's innermost mount at or above `path`. Returns the mount only if it belongs
/// to a claim.
pub(crate) fn claim_mount_at<'a>(
    pod: &Pod,
    container: &'a Container,
    path: &Path,
) -> Option<&'a VolumeMount> {
    let (mount, volume) = innermost_mount(pod, container, path)?;
    is_claim(volume).then_some(mount)
}

/// Finds the container's innermost mount at or above `path`. Returns the mount only if its volume
/// should store the files of an image's `VOLUME` at `path`.
///
/// That is true for every claim, and for most `hostPath` and inline `csi` volumes. A pod that
/// mounts such a volume read-only, or that mounts a system directory such as `/` or `/var/lib`,
/// wants to look at the node. It does not want to store its files there.
pub(crate) fn storage_mount_at<'a>(
    pod: &Pod,
    container: &'a Container,
    path: &Path,
) -> Option<&'a VolumeMount> {
    let (mount, volume) = innermost_mount(pod, container, path)?;
    if is_claim(volume) {
        return Some(mount);
    }
    let mounts_system_dir = volume.host_path.as_ref().is_some_and(|host| {
        // At most one of the two fields has a value.
        let sub_path = mount.sub_path.as_deref().unwrap_or_default();
        let expression = mount.sub_path_expr.as_deref().unwrap_or_default();
        let mounted_dir =
            normalize_container_path(&format!("{}/{sub_path}{expression}", host.path));
        SYSTEM_DIRS.split_whitespace().any(|dir| mounted_dir == Path::new(dir))
    });
    let is_mounted_at_root = normalize_container_path(&mount.mount_path) == Path::new("/");
    let is_read_only = mount.read_only == Some(true)
        || volume.csi.as_ref().is_some_and(|csi| csi.read_only == Some(true));
    let is_left_out = is_read_only || mounts_system_dir || is_mounted_at_root;
    (is_persistent_storage(volume) && !is_left_out).then_some(mount)
}

/// Returns the container's innermost mount at or above `path`, and the pod's volume that it mounts.
fn innermost_mount<'c, 'p>(
    pod: &'p Pod,
    container: &'c Container,
    path: &Path,
) -> Option<(&'c VolumeMount, &'p Volume)> {
    let mounts = container.volume_mounts.as_ref()?;
    let mount_at = |dir: &Path| {
        mounts.iter().rfind(|mount| normalize_container_path(&mount.mount_path) == dir)
    };
    let mount = path.ancestors().find_map(mount_at)?;
    let volume = spec(pod).volumes.iter().flatten().find(|volume| volume.name == mount.name)?;
    Some((mount, volume))
}

/// Returns whether the volume stores the user's files beyond the life of a container. This is true
/// for claims and for `nfs`, `hostPath` and CSI volumes, but not for volumes that the agent
/// manages.
pub(crate) fn is_persistent_storage(volume: &Volume) -> bool {
    is_claim(volume) || volume.host_path.is_some() || volume.csi.is_some()
}

/// Returns the name of the volume in the container's innermost mount at or above `path`. The
/// optional `root` is the root file system of the running container. If it is given, symbolic links
/// in it are followed.
pub(crate) async fn volume_name_at(
    container: &Container,
    root: Option<&Path>,
    path: &str,
) -> Option<String> {
    let mounts = container.volume_mounts.clone()?;
    let path = path.to_owned();
    let find = move |root: Option<&Path>| {
        let resolve_links = |path: &str| {
            let path = image::normalize_path(Path::new(path));
            root.and_then(|root| {
                image::resolve_in_container(&path, &|step| root.join(step).read_link()).ok()
            })
            .unwrap_or(path)
        };
        let mut names: BTreeMap<_, _> = mounts
            .into_iter()
            .map(|mount| (resolve_links(&mount.mount_path), mount.name))
            .collect();
        resolve_links(&path).ancestors().find_map(|dir| names.remove(dir))
    };
    let Some(root) = root else { return find(None) };
    run_with_hang_timeout(root, RESPONSE_TIMEOUT, move |root| Ok(find(Some(root)))).await.ok()?
}

impl ContainerMountTable {
    /// Builds the table of a container's mounts. Returns `None` if the container mounts no claim.
    pub(crate) fn for_container(
        pod: &Pod,
        container: &Container,
        mounts: &[Mount],
    ) -> Option<Self> {
        let mut table = BTreeMap::new();
        for mount in mounts {
            let point = normalize_container_path(&mount.target);
            let claim_mount = storage_mount_at(pod, container, &point)
                .filter(|claim_mount| normalize_container_path(&claim_mount.mount_path) == point);
            let volume_name = claim_mount.map(|claim_mount| claim_mount.name.clone());
            table.insert(point, (mount.clone(), volume_name));
        }
        table.values().any(|(_, claim)| claim.is_some()).then_some(Self(table))
    }

    /// Whether an anonymous volume at `path` would hide a part of a claim.
    pub(crate) fn is_inside_mounted_claim(&self, path: &Path) -> bool {
        !self.0.contains_key(path) && self.claim_directory_at(path).is_some()
    }

    /// Resolves the container's `path` to a directory on a PersistentVolumeClaim's volume. Symbolic
    /// links are followed. Returns `None` if the path or a link leads outside the container's
    /// mounts of claims.
    pub(crate) async fn resolve_claim_directory(
        &self,
        path: &Path,
    ) -> io::Result<Option<ClaimDirectory>> {
        let Some(first) = self.claim_directory_at(path) else { return Ok(None) };
        let table = self.clone();
        let path = path.to_owned();
        run_with_hang_timeout(first.host_path_of_claim_mount(), RESPONSE_TIMEOUT, move |_| {
            let real = image::resolve_in_container(&path, &|step| {
                let directory = table.claim_directory_at(step).ok_or(ErrorKind::NotFound)?;
                let (parent, name) = directory
                    .sub_path
                    .parent()
                    .zip(directory.sub_path.file_name())
                    .ok_or(ErrorKind::NotFound)?;
                let parent = subpath::open_path_inside_root(
                    directory.host_path_of_claim_mount(),
                    parent,
                    IfMissing::Fail,
                )?;
                subpath::descriptor_path(&parent).join(name).read_link()
            })?;
            Ok(table.claim_directory_at(&real))
        })
        .await
    }

    /// Returns the directory at `path` without following links. Returns `None` unless the innermost
    /// mount at or above `path` belongs to a claim.
    fn claim_directory_at(&self, path: &Path) -> Option<ClaimDirectory> {
        let path = Path::new("/").join(path);
        let (point, (claim_mount, claim)) =
            path.ancestors().find_map(|dir| self.0.get_key_value(dir))?;
        let sub_path = path.strip_prefix(point).ok()?.to_owned();
        Some(ClaimDirectory { volume: claim.clone()?, claim_mount: claim_mount.clone(), sub_path })
    }
}

impl ClaimDirectory {
    /// Returns whether this directory still needs the image's files from the same path. A new
    /// directory gets those files once.
    pub(crate) async fn needs_files_from_image(&self) -> io::Result<bool> {
        let sub = self.sub_path.clone();
        let may_write = !self.is_read_only();
        run_with_hang_timeout(self.host_path_of_claim_mount(), RESPONSE_TIMEOUT, move |root| {
            first_copy::needs_files_from_image(root, &sub, may_write)
        })
        .await
    }

    /// Returns whether Skiff copied the host directory `source` into this directory when it was
    /// new. Returns `false` if that is unknown.
    pub(crate) async fn is_copied_from(&self, source: &Path) -> bool {
        let sub = self.sub_path.clone();
        let source = source.to_owned();
        let check = move |root: &Path| first_copy::is_copied_from(root, &sub, &source);
        run_with_hang_timeout(self.host_path_of_claim_mount(), RESPONSE_TIMEOUT, check)
            .await
            .unwrap_or(false)
    }

    /// Returns whether Skiff copied files from the image `image_id` into this directory when it was
    /// new. Returns `false` if that is unknown.
    pub(crate) async fn is_from_image(&self, image_id: &str) -> bool {
        let sub = self.sub_path.clone();
        let image_id = image_id.to_owned();
        let check = move |root: &Path| first_copy::is_from_image(root, &sub, &image_id);
        run_with_hang_timeout(self.host_path_of_claim_mount(), RESPONSE_TIMEOUT, check)
            .await
            .unwrap_or(false)
    }

    /// Searches the image's directory `image_dir` for a hidden file. The container cannot see such
    /// a file, because the claim's directory (`self`) is mounted over it. See
    /// [`hidden_files::find_hidden_file`].
    pub(crate) async fn find_hidden_file(
        &self,
        image_dir: PathBuf,
        mounted: Vec<PathBuf>,
    ) -> io::Result<Option<PathBuf>> {
        let directory = self.clone();
        let search = move |_: &Path| {
            hidden_files::find_image_file_hidden_by_volume(
                directory.host_path_of_claim_mount(),
                &directory.sub_path,
                &image_dir,
                &mounted,
            )
        };
        // `run_with_hang_timeout` runs only one operation at a time for each path. Pass the
        // subdirectory's path instead of the volume's path. A slow search for hidden files then
        // does not block other operations on the volume.
        run_with_hang_timeout(
            &self.host_path_of_claim_mount().join(&self.sub_path),
            hidden_files::SEARCH_TIMEOUT * 2,
            search,
        )
        .await
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.claim_mount.read_only
    }

    /// Copies the files and the owner of `source` to this directory. `source` must exist until this
    /// future completes or is dropped.
    pub(crate) async fn copy_source_files_into_directory(
        &self,
        source: CopySource,
        fs_group: Option<i64>,
    ) -> io::Result<()> {
        let this = self.clone();
        // The files are copied on another thread, which keeps running if this future is dropped.
        // That thread can detect the drop: the future owns the `Arc` `caller`, and the thread has
        // only a weak reference to it.
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let copy = move |_: &Path| {
            first_copy::ensure_image_files_copied(
                this.host_path_of_claim_mount(),
                &this.sub_path,
                &source,
                fs_group,
                &|| waiting.strong_count() > 0,
            )
        };
        // Copy without a timeout, because the files may have any size.
        //
        // `run_with_hang_timeout` runs only one operation at a time for each path. Pass the
        // subdirectory's path, so that a long copy does not block other operations on the volume.
        run_with_hang_timeout(
            &self.host_path_of_claim_mount().join(&self.sub_path),
            Duration::MAX,
            copy,
        )
        .await
    }

    /// Bind-mounts this directory at the host path `host_path`. Returns a mount that shows
    /// `host_path` at `target` in the container.
    pub(crate) async fn bind_for_container(
        self,
        host_path: &Path,
        target: &Path,
    ) -> io::Result<Mount> {
        let [source, target] = [host_path, target].map(|path| path.to_string_lossy().into_owned());
        let mount = Mount { source, target, ..self.claim_mount };
        let bind = move |place: &Path| {
            subpath::bind_sub_path(
                self.host_path_of_claim_mount(),
                &self.sub_path,
                place,
                IfMissing::Fail,
            )
        };
        run_with_hang_timeout(host_path, RESPONSE_TIMEOUT, bind).await.map(|()| mount)
    }

    fn host_path_of_claim_mount(&self) -> &Path {
        Path::new(&self.claim_mount.source)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn writable_host_paths_and_csi_volumes_store_an_images_volume() {
        let host_path = |path: &str| json!({"name": "v", "hostPath": {"path": path}});
        let csi =
            |read_only: bool| json!({"name": "v", "csi": {"driver": "d", "readOnly": read_only}});
        let claim = json!({"name": "v", "persistentVolumeClaim": {"claimName": "v"}});
        let cases = [
            ("a host path", host_path("/srv/db"), false, "", true),
            ("a read-only host path", host_path("/srv/db"), true, "", false),
            ("the node's root", host_path("//"), false, "", false),
            ("a part of the node's root", host_path("/"), false, "srv/db", true),
            ("a system directory", host_path("/var/lib/"), false, "", false),
            ("a system directory as a subPath", host_path("/var"), false, "log", false),
            ("a part of a system directory", host_path("/var/lib/db"), false, "", true),
            ("a CSI volume", csi(false), false, "", true),
            ("a read-only CSI volume", csi(true), false, "", false),
            ("a read-only claim", claim, true, "", true),
            ("an emptyDir", json!({"name": "v", "emptyDir": {}}), false, "", false),
        ];
        for (name, volume, read_only, sub_path, expected) in cases {
            let mount = json!({
                "name": "v", "mountPath": "/db", "readOnly": read_only, "subPath": sub_path,
            });
            let pod = crate::pod::testing::pod(json!({
                "containers": [{"name": "c", "volumeMounts": [mount]}],
                "volumes": [volume],
            }));
            let mounts =
                [Mount { read_only, ..Mount::without_propagation(Path::new("/v"), "/db".into()) }];
            let table =
                ContainerMountTable::for_container(&pod, &spec(&pod).containers[0], &mounts);
            let is_stored =
                table.is_some_and(|table| table.is_inside_mounted_claim(Path::new("/db/data")));
            assert_eq!(is_stored, expected, "{name}");
        }
    }

    #[tokio::test]
    async fn the_innermost_mount_and_links_on_the_claim_decide() {
        let dir = tempfile::tempdir().unwrap();
        for (link, target) in [("near", "a"), ("absolute", "/db/b"), ("out", "../etc")] {
            std::os::unix::fs::symlink(target, dir.path().join(link)).unwrap();
        }
        let mounts =
            json!([{"name": "v", "mountPath": "/db/"}, {"name": "e", "mountPath": "/db/e"}]);
        let pod = crate::pod::testing::pod(json!({
            "containers": [{"name": "c", "volumeMounts": mounts}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "v"}}, {"name": "e"}],
        }));
        let mounts =
            ["/db", "/db/e"].map(|path| Mount::without_propagation(dir.path(), path.into()));
        let table =
            ContainerMountTable::for_container(&pod, &spec(&pod).containers[0], &mounts).unwrap();
        for path in ["/", "/db/", "/dbx/a", "/db/e", "/db/e/a", "/db/../a"] {
            assert!(!table.is_inside_mounted_claim(&normalize_container_path(path)), "{path}");
        }
        for (path, sub) in [
            ("/db//x/y/", Some("x/y")),
            ("/db/near/x", Some("a/x")),
            ("/db/absolute", Some("b")),
            ("/db/out", None),
        ] {
            let resolved =
                table.resolve_claim_directory(&normalize_container_path(path)).await.unwrap();
            assert_eq!(
                resolved.map(|directory| directory.sub_path),
                sub.map(PathBuf::from),
                "{path}"
            );
        }
        // Now use the same temporary directory as the root file system of a container.
        for (path, volume) in [("/absolute/x", Some("v")), ("/db/e/x", Some("e")), ("/near", None)]
        {
            let volume_name =
                volume_name_at(&spec(&pod).containers[0], Some(dir.path()), path).await;
            assert_eq!(volume_name.as_deref(), volume, "{path}");
        }
    }
}
