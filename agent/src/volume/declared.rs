//! Finds and binds the directory on a claim for a `VOLUME` that an image declares.
//!
//! Docker mounts an anonymous volume at each such path, unless the container has a mount exactly
//! there. Below a claim's mount point, that volume would take the pod's files and be deleted with
//! the container. So the container gets one more mount, like a `subPath` of the claim.
//!
//! A `VOLUME` that reaches the claim only through a link in the image is found after the start.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, Volume, VolumeMount};
use skiff_api::pod::spec;

pub(crate) use super::first_copy::Source;
use super::mounts::{ANSWER, may_hang};
use super::{first_copy, hidden_files, image, subpath};
use crate::runtime::Mount;

/// The mounts of a container by path, each with the name of its volume if that is a claim.
#[derive(Clone)]
pub(crate) struct MountTable(BTreeMap<PathBuf, (Mount, Option<String>)>);

/// A directory on a claim. It need not exist.
#[derive(Clone)]
pub(crate) struct Directory {
    /// The claim's name among the pod's volumes.
    pub(crate) volume: String,
    outer: Mount,
    /// Its path within `outer`.
    sub: PathBuf,
}

/// A path in a container, absolute and without `..` or redundant slashes.
pub(crate) fn clean(path: &str) -> PathBuf {
    Path::new("/").join(image::normal(Path::new(path)))
}

/// Whether a volume is a claim. An `nfs` volume counts as one.
fn is_claim(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some() || volume.nfs.is_some()
}

/// The container's innermost mount at or above `path`, if it is that of a claim.
pub(crate) fn claim_at<'a>(
    pod: &Pod,
    container: &'a Container,
    path: &Path,
) -> Option<&'a VolumeMount> {
    let mounts = container.volume_mounts.as_ref()?;
    let mount = path
        .ancestors()
        .find_map(|dir| mounts.iter().rfind(|one| clean(&one.mount_path) == dir))?;
    spec(pod)
        .volumes
        .iter()
        .flatten()
        .any(|one| one.name == mount.name && is_claim(one))
        .then_some(mount)
}

/// Whether a volume's files are meant to outlast the container, and are not the agent's own.
pub(crate) fn is_storage(volume: &Volume) -> bool {
    is_claim(volume) || volume.host_path.is_some() || volume.csi.is_some()
}

/// The volume of the innermost mount at or above `path`, following the links in the file system
/// `root` of a running container.
pub(crate) async fn volume_at(
    container: &Container,
    root: Option<&Path>,
    path: &str,
) -> Option<String> {
    let mounts = container.volume_mounts.clone()?;
    let path = path.to_owned();
    let find = move |root: Option<&Path>| {
        let real = |path: &str| {
            let path = image::normal(Path::new(path));
            root.and_then(|root| image::resolve(&path, &|step| root.join(step).read_link()).ok())
                .unwrap_or(path)
        };
        let mut names: BTreeMap<_, _> =
            mounts.into_iter().map(|one| (real(&one.mount_path), one.name)).collect();
        real(&path).ancestors().find_map(|dir| names.remove(dir))
    };
    let Some(root) = root else { return find(None) };
    may_hang(root, ANSWER, move |root| Ok(find(Some(root)))).await.ok()?
}

impl MountTable {
    /// `None` for a container without claims.
    pub(crate) fn of(pod: &Pod, container: &Container, mounts: &[Mount]) -> Option<Self> {
        let mut table = BTreeMap::new();
        for mount in mounts {
            let point = clean(&mount.target);
            let claim =
                claim_at(pod, container, &point).filter(|found| clean(&found.mount_path) == point);
            table.insert(point, (mount.clone(), claim.map(|found| found.name.clone())));
        }
        table.values().any(|(_, claim)| claim.is_some()).then_some(Self(table))
    }

    /// Whether an anonymous volume at `path` would hide a part of a claim.
    pub(crate) fn is_below_claim(&self, path: &Path) -> bool {
        !self.0.contains_key(path) && self.directory(path).is_some()
    }

    /// The directory that the container reaches at `path`; `None` if a link leads off its claims.
    pub(crate) async fn follow(&self, path: &Path) -> io::Result<Option<Directory>> {
        let Some(first) = self.directory(path) else { return Ok(None) };
        let table = self.clone();
        let path = path.to_owned();
        may_hang(first.root(), ANSWER, move |_| {
            let real = image::resolve(&path, &|step| {
                let found = table.directory(step).ok_or(ErrorKind::NotFound)?;
                let (parent, name) =
                    found.sub.parent().zip(found.sub.file_name()).ok_or(ErrorKind::NotFound)?;
                let parent = subpath::open_beneath(found.root(), parent, false)?;
                subpath::path_of(&parent).join(name).read_link()
            })?;
            Ok(table.directory(&real))
        })
        .await
    }

    /// The directory at `path`, if the innermost mount there is a claim.
    fn directory(&self, path: &Path) -> Option<Directory> {
        let path = Path::new("/").join(path);
        let (point, (outer, claim)) = path.ancestors().find_map(|dir| self.0.get_key_value(dir))?;
        let sub = path.strip_prefix(point).ok()?.to_owned();
        Some(Directory { volume: claim.clone()?, outer: outer.clone(), sub })
    }
}

impl Directory {
    /// Whether it has yet to get its first files.
    pub(crate) async fn needs_files(&self) -> io::Result<bool> {
        let sub = self.sub.clone();
        let may_write = !self.is_read_only();
        may_hang(self.root(), ANSWER, move |root| first_copy::is_due(root, &sub, may_write)).await
    }

    /// Whether it is known to have got its first files from `source`.
    pub(crate) async fn is_from(&self, source: &Path) -> bool {
        let sub = self.sub.clone();
        let source = source.to_owned();
        let check = move |root: &Path| first_copy::is_from(root, &sub, &source);
        may_hang(self.root(), ANSWER, check).await.unwrap_or(false)
    }

    /// Whether it is known to have got its first files from this image.
    pub(crate) async fn is_from_image(&self, image_id: &str) -> bool {
        let sub = self.sub.clone();
        let image_id = image_id.to_owned();
        let check = move |root: &Path| first_copy::is_from_image(root, &sub, &image_id);
        may_hang(self.root(), ANSWER, check).await.unwrap_or(false)
    }

    /// A file of `image_dir` that this directory hides. See [`hidden_files::find`].
    pub(crate) async fn find_hidden_file(
        &self,
        image_dir: PathBuf,
        mounted: Vec<PathBuf>,
    ) -> io::Result<Option<PathBuf>> {
        let directory = self.clone();
        let search = move |_: &Path| {
            hidden_files::find(directory.root(), &directory.sub, &image_dir, &mounted)
        };
        // Other calls for the volume do not wait for the turn of this path.
        may_hang(&self.root().join(&self.sub), hidden_files::SEARCH_TIME * 2, search).await
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.outer.read_only
    }

    /// Gives it the files and the owner of `source`, which must stay until this ends or is dropped.
    pub(crate) async fn fill(&self, source: Source, fs_group: Option<i64>) -> io::Result<()> {
        let this = self.clone();
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let copy = move |_: &Path| {
            first_copy::ensure(this.root(), &this.sub, &source, fs_group, &|| {
                waiting.strong_count() > 0
            })
        };
        // The size has no bound. Other calls for the volume do not wait for the turn of this path.
        may_hang(&self.root().join(&self.sub), Duration::MAX, copy).await
    }

    /// Binds it to `place` on the host, and returns the mount of that at `target`.
    pub(crate) async fn bind(self, place: &Path, target: &Path) -> io::Result<Mount> {
        let [source, target] = [place, target].map(|path| path.to_string_lossy().into_owned());
        let mount = Mount { source, target, ..self.outer };
        let bind = move |place: &Path| subpath::bind(self.root(), &self.sub, place, false);
        may_hang(place, ANSWER, bind).await.map(|()| mount)
    }

    fn root(&self) -> &Path {
        Path::new(&self.outer.source)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
        let mounts = ["/db", "/db/e"].map(|path| Mount::private(dir.path(), path.into(), false));
        let table = MountTable::of(&pod, &spec(&pod).containers[0], &mounts).unwrap();
        for path in ["/", "/db/", "/dbx/a", "/db/e", "/db/e/a", "/db/../a"] {
            assert!(!table.is_below_claim(&clean(path)), "{path}");
        }
        for (path, sub) in [
            ("/db//x/y/", Some("x/y")),
            ("/db/near/x", Some("a/x")),
            ("/db/absolute", Some("b")),
            ("/db/out", None),
        ] {
            let found = table.follow(&clean(path)).await.unwrap();
            assert_eq!(found.map(|found| found.sub), sub.map(PathBuf::from), "{path}");
        }
        // The same directory as a container's root.
        for (path, volume) in [("/absolute/x", Some("v")), ("/db/e/x", Some("e")), ("/near", None)]
        {
            let found = volume_at(&spec(&pod).containers[0], Some(dir.path()), path).await;
            assert_eq!(found.as_deref(), volume, "{path}");
        }
    }
}
