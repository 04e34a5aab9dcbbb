//! Copies the files of an anonymous Docker volume to the claim that the volume hides. If the claim
//! cannot take the files of a container whose volumes were never placed, they are kept on the node.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::VolumeMount;
use skiff_util::files::progress::size;

use crate::layout::Layout;
use crate::tree_size::TreeSize;
use crate::volume::data_dir_of;
use crate::volume::declared::normalize_container_path;
use crate::volume::first_copy::{self, CopySource};
use crate::volume::hanging::check_mount_responds;
use crate::volume::marks::prepared_volume_marker_path;
use crate::volume::mounts::{RESPONSE_TIMEOUT, ensure_dir, run_with_hang_timeout};
use crate::volume::record::{Record, pod_uid_of};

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

/// An anonymous volume below the mount point of a claim.
pub(super) struct AnonymousVolume {
    pub(super) container_id: String,
    /// The volume's path in the container.
    pub(super) path: PathBuf,
    /// The volume's directory on the host.
    pub(super) host_dir: PathBuf,
    pub(super) claim_mount: VolumeMount,
    /// The bind mount of the directory that the mount's `subPathExpr` has named, if it still exists.
    pub(super) expanded_sub_path: Option<PathBuf>,
    /// See [`super::has_unplaced_volumes`].
    pub(super) has_unplaced_volumes: bool,
}

/// The place of a rescue's copy.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Saved {
    /// The path is relative to the claim's root, or to the directory of its `subPathExpr`.
    OnClaim(PathBuf),
    OnNode(PathBuf),
}

impl AnonymousVolume {
    pub(super) async fn has_files(&self) -> io::Result<bool> {
        let has_entry = |dir: &Path| Ok(dir.read_dir()?.next().is_some());
        match run_with_hang_timeout(&self.host_dir, RESPONSE_TIMEOUT, has_entry).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            result => result,
        }
    }

    /// Copies the files, whose container must not run. Returns `None` if nothing was copied.
    pub(super) async fn save(
        &self,
        pod_dir: &Path,
        destination: Destination,
    ) -> io::Result<Option<Saved>> {
        // Do not touch the claim if there are no files. The user can then end the wait for a broken
        // claim by moving the files away.
        if !self.has_files().await? {
            return Ok(None);
        }
        match self.copy_to_claim(pod_dir, destination).await {
            Err(error) if PERMANENT_ERRORS.contains(&error.kind()) => {
                tracing::warn!(%error, path = ?self.path, "cannot copy a VOLUME to its claim");
                if !self.has_unplaced_volumes {
                    return Ok(None);
                }
                Ok(self.copy_to_node(pod_dir).await?.map(Saved::OnNode))
            }
            copied => Ok(copied?.map(Saved::OnClaim)),
        }
    }

    async fn copy_to_claim(
        &self,
        pod_dir: &Path,
        mut destination: Destination,
    ) -> io::Result<Option<PathBuf>> {
        let mount = &self.claim_mount;
        let mut root = find_mounted_volume(pod_dir, &mount.name).await?;
        let mount_point = normalize_container_path(&mount.mount_path);
        let below_mount = self.path.strip_prefix(mount_point).map_err(io::Error::other)?;
        let hidden = Path::new(mount.sub_path.as_deref().unwrap_or_default()).join(below_mount);
        if let Some(expanded) = &self.expanded_sub_path {
            root.clone_from(expanded);
        } else if mount.sub_path_expr.as_deref().is_some_and(|text| !text.is_empty()) {
            // The value of the expression is unknown, so `hidden` is not the real directory.
            destination = Destination::Beside;
        }
        self.rescue_to(root, hidden, 1).run(destination).await
    }

    async fn copy_to_node(&self, pod_dir: &Path) -> io::Result<Option<PathBuf>> {
        let kept = Layout::of(data_dir_of(pod_dir)).kubelet_dir().join("kept");
        let root = kept.join(&self.claim_mount.name).join(pod_uid_of(pod_dir));
        let create = |dir: &Path| ensure_dir(dir, 0o700);
        run_with_hang_timeout(&root, RESPONSE_TIMEOUT, create).await?;

        let name = PathBuf::from(self.path.to_string_lossy().trim_start_matches('/'));
        // The node needs its disk for other things too, so use at most half of the free space.
        let copied = self.rescue_to(root.clone(), name, 2).run(Destination::Beside).await?;
        Ok(copied.map(|directory| root.join(directory)))
    }

    fn rescue_to(&self, root: PathBuf, hidden: PathBuf, space_factor: u64) -> Rescue {
        let short_id = self.container_id.get(..12).unwrap_or(&self.container_id);
        let beside = hidden.with_added_extension(format!("rescued-{short_id}"));
        let source = CopySource { dir: self.host_dir.clone(), image_id: None };
        Rescue { root, hidden, beside, source, space_factor }
    }
}

/// Returns the directory of the pod's volume `name`. Fails with `NotFound` if the volume is no
/// longer mounted, for example after a reboot. Files in its empty mount point would get lost.
async fn find_mounted_volume(pod_dir: &Path, name: &str) -> io::Result<PathBuf> {
    // A `hostPath` volume has no record.
    let record = Record::read_all(pod_dir)?.into_iter().find(|record| record.volume == name);
    if let Some(ready) = record.and_then(|record| record.ready)
        && !ready.is_volume_still_set_up().await
    {
        return Err(io::Error::new(ErrorKind::NotFound, "the volume is not mounted"));
    }
    prepared_volume_marker_path(pod_dir, name).read_link()
}

/// The directories of one rescue. `hidden` and `beside` are relative to `root`.
struct Rescue {
    root: PathBuf,
    hidden: PathBuf,
    beside: PathBuf,
    source: CopySource,
    /// The free space must be this multiple of the files' size.
    space_factor: u64,
}

impl Rescue {
    async fn run(self, destination: Destination) -> io::Result<Option<PathBuf>> {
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

        self.check_space()?;
        if destination == Destination::HiddenDirectory {
            self.fill_if_new(&self.hidden)?;
            if self.is_in_hidden_directory() {
                return Ok(Some(self.hidden));
            }
        }
        self.fill_if_new(&self.beside)?;
        Ok(Some(self.beside))
    }

    /// Without this check, each further attempt would fill the disk for a moment.
    fn check_space(&self) -> io::Result<()> {
        let needed = TreeSize::measure(&self.source.dir)?.bytes.saturating_mul(self.space_factor);
        let disk = rustix::fs::statvfs(&self.root)?;
        if disk.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
            return Err(ErrorKind::ReadOnlyFilesystem.into());
        }
        // Some FUSE file systems report no size at all.
        if disk.f_blocks == 0 || needed <= disk.f_bavail.saturating_mul(disk.f_frsize) {
            return Ok(());
        }
        let message = format!("{:?} needs {} of free space", self.root, size(needed));
        Err(io::Error::new(ErrorKind::StorageFull, message))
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
    use crate::volume::record::Ready;

    /// A pod with a claim at `/db`, and with a file in an anonymous volume at `/db/data`.
    struct Scene {
        pod_dir: PathBuf,
        claim: PathBuf,
        volume: AnonymousVolume,
        _dir: tempfile::TempDir,
    }

    impl Scene {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let [pod_dir, claim, host_dir] =
                ["pods/uid", "claim", "anonymous"].map(|name| dir.path().join(name));
            for path in [&pod_dir, &claim.join("data"), &host_dir] {
                fs::create_dir_all(path).unwrap();
            }
            mark_volume_as_prepared(&pod_dir, "db", &claim).unwrap();
            fs::write(host_dir.join("table"), "rows").unwrap();
            let claim_mount =
                VolumeMount { name: "db".into(), mount_path: "/db".into(), ..Default::default() };
            let volume = AnonymousVolume {
                container_id: "abc".into(),
                path: "/db/data".into(),
                host_dir,
                claim_mount,
                expanded_sub_path: None,
                has_unplaced_volumes: true,
            };
            Self { pod_dir, claim, volume, _dir: dir }
        }

        /// Saves the files twice, and returns the result of the first attempt.
        async fn save(&self, destination: Destination) -> Saved {
            let saved = self.volume.save(&self.pod_dir, destination).await.unwrap();
            assert_eq!(self.volume.save(&self.pod_dir, destination).await.unwrap(), None);
            saved.unwrap()
        }

        fn read(&self, file: &str) -> String {
            fs::read_to_string(self.claim.join(file)).unwrap()
        }
    }

    #[tokio::test]
    async fn files_reach_the_claim_and_overwrite_nothing() {
        let beside = "data.rescued-abc/table";
        let cases = [
            ("an unused directory", None, Destination::HiddenDirectory, "data/table"),
            ("a directory with data", Some("newer"), Destination::HiddenDirectory, beside),
            ("an earlier run of the container", None, Destination::Beside, beside),
        ];
        for (name, existing, destination, expected_file) in cases {
            let scene = Scene::new();
            if let Some(text) = existing {
                fs::write(scene.claim.join("data/table"), text).unwrap();
            }
            scene.save(destination).await;
            assert_eq!(scene.read(expected_file), "rows", "{name}");
            assert!(existing.is_none_or(|text| scene.read("data/table") == text), "{name}");
        }
    }

    #[tokio::test]
    async fn files_reach_the_directory_of_a_sub_path_expression() {
        for (is_bound, expected) in [(true, "db-0/data/table"), (false, "data.rescued-abc/table")] {
            let mut scene = Scene::new();
            let expanded = scene.claim.join("db-0");
            fs::create_dir(&expanded).unwrap();
            scene.volume.claim_mount.sub_path_expr = Some("$(POD)".into());
            scene.volume.expanded_sub_path = is_bound.then_some(expanded);
            scene.save(Destination::HiddenDirectory).await;
            assert_eq!(scene.read(expected), "rows");
        }
    }

    #[tokio::test]
    async fn only_an_old_containers_files_stay_on_the_node_if_the_claim_is_not_mounted() {
        let mut scene = Scene::new();
        let ready = Ready {
            path: scene.claim.clone(),
            read_only: false,
            is_block: false,
            is_mount: true,
            mount_flags: Vec::new(),
            group: None,
            boot_id: "an earlier boot".into(),
        };
        let record = Record {
            volume: "db".into(),
            plugin: "nfs".into(),
            persistent: None,
            ready: Some(ready),
        };
        record.write(&scene.pod_dir).await.unwrap();

        // A new container leaves no copy, so that a crash loop cannot fill the disk.
        scene.volume.has_unplaced_volumes = false;
        assert_eq!(scene.volume.save(&scene.pod_dir, Destination::Beside).await.unwrap(), None);
        let kept = data_dir_of(&scene.pod_dir).join("agent/kubelet/kept");
        assert!(!kept.exists());

        scene.volume.has_unplaced_volumes = true;
        let saved = scene.save(Destination::HiddenDirectory).await;
        let Saved::OnNode(directory) = saved else { panic!("{saved:?}") };
        assert!(directory.starts_with(kept), "{directory:?}");
        assert_eq!(fs::read_to_string(directory.join("table")).unwrap(), "rows");
        assert!(!scene.claim.join("data/table").exists());
    }

    #[tokio::test]
    async fn a_copy_without_enough_space_does_not_begin() {
        let scene = Scene::new();
        fs::write(scene.volume.host_dir.join("index"), [1; 8192]).unwrap();
        let rescue = scene.volume.rescue_to(scene.claim.clone(), "data".into(), u64::MAX);
        let error = rescue.run(Destination::HiddenDirectory).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        assert!(!scene.claim.join("data/table").exists());
    }
}
