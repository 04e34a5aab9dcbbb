//! Stores the volumes that Skiff provisions on this node.
//!
//! | Entry in `DATA/volumes` | Meaning |
//! |---|---|
//! | `NAME` | The directory with the volume's content. |
//! | `NAME.img` | If the volume has a size limit, the file system that is mounted at `NAME`. |
//! | `NAME.grow` | An empty marker. The file system must still grow to the size of its file. |
//! | `NAME.new`, `NAME.img.new` | Content that is being written or deleted. |
//! | `.NAME` | After a move, the name of the node that received the content. |
//!
//! Content appears and disappears through a single rename, so after a crash a volume is either
//! complete or absent. The files alone show whether a volume has a size limit. So the agent can
//! mount the volume again without the API server. But only the PersistentVolume shows whether a
//! missing volume is lost or was never used. A marker file here would be lost together with the
//! disk.
//!
//! All functions in this module block.

mod loop_file;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;
use parking_lot::{Condvar, Mutex};
use rustix::fs::{CWD, RenameFlags, renameat_with, syncfs};
use skiff_api::volume::{CREATED, size_limit, was_created};
use tracing::warn;

use super::mount_points;
use super::mounts::{ensure_dir, in_host_namespace};
use super::record;
use loop_file::LoopFile;

/// The mode of a new volume's directory. As with an `emptyDir`, every user may write to it, because
/// the user of the pod is not known yet.
const NEW_VOLUME_MODE: u32 = 0o777;

/// A provisioned volume on this node's disk. The volume may not exist yet. In the methods, `limit`
/// is the volume's size in bytes, as [`skiff_api::volume::size_limit`] returns it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredVolume {
    path: PathBuf,
    expected: ExpectedVolumeStorage,
    /// The volume's claim as `NAMESPACE/CLAIM`. It is only used for the advice in error messages.
    claim: Option<String>,
}

/// The content that must exist on disk for a volume, according to its PersistentVolume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedVolumeStorage {
    Nothing,
    Directory,
    LoopFile,
}

/// New content for a volume. It is written beside the volume until `commit` is called. Dropping
/// this value without a commit deletes the new content, and blocks the thread meanwhile.
pub(crate) struct StagedContent {
    volume: StoredVolume,
    path: PathBuf,
    is_limited: bool,
    _lock: PathLock,
}

impl StoredVolume {
    /// Returns the handle for a PersistentVolume's files on this node's disk.
    ///
    /// The PersistentVolume says whether the files were created, and the handle remembers that. If
    /// created files are now missing, the handle's methods report an error instead of starting with
    /// an empty volume.
    pub(crate) fn from_object(volume: &PersistentVolume, volumes_dir: &Path) -> io::Result<Self> {
        let expected = match (was_created(volume), size_limit(volume)) {
            (false, _) => ExpectedVolumeStorage::Nothing,
            (true, None) => ExpectedVolumeStorage::Directory,
            (true, Some(_)) => ExpectedVolumeStorage::LoopFile,
        };
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        Ok(Self {
            expected,
            claim: super::claims::claim_name_of(volume),
            ..Self::from_name(name, volumes_dir)?
        })
    }

    /// Returns the handle for the files of the volume `name` in `volumes_dir`. Fails with
    /// `InvalidInput` unless `name` is a plain file name that does not end in `.img`, `.new` or
    /// `.grow`.
    pub(crate) fn from_name(name: &str, volumes_dir: &Path) -> io::Result<Self> {
        let is_reserved = [".img", ".new", ".grow"].iter().any(|suffix| name.ends_with(suffix));
        if is_reserved || Path::new(name).file_name().is_none_or(|plain| plain != name) {
            let message = format!("{name:?} is not a valid name for a volume");
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(Self {
            path: volumes_dir.join(name),
            expected: ExpectedVolumeStorage::Nothing,
            claim: None,
        })
    }

    /// Returns the directory that contains the volume's files.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the volume's directory, and mounts the volume's file system first if necessary.
    /// Returns `None` if the volume is not on this node's disk.
    pub(crate) fn find_and_mount(&self) -> io::Result<Option<PathBuf>> {
        self.with_volume_lock(|| {
            if self.loop_file().exists()? {
                self.loop_file().mount()?;
            }
            Ok(self.path.try_exists()?.then(|| self.path.clone()))
        })
    }

    /// Returns the directory with the volume's files, and mounts the volume's file system first if
    /// necessary. Returns `None` if the volume was never used. Fails if the volume had files on
    /// this node, but they are gone.
    pub(crate) fn content_dir(&self) -> io::Result<Option<PathBuf>> {
        self.with_volume_lock(|| self.check_volume_files_not_lost())?;
        self.find_and_mount()
    }

    /// Returns the directory with the volume's files, and creates the volume first if it was never
    /// used. Fails if the volume had files on this node, but they are gone. If the volume's size
    /// limit was raised, this also grows its file system to the new size.
    pub(crate) fn open_or_create(&self, limit: Option<u64>) -> io::Result<PathBuf> {
        self.with_volume_lock(|| {
            self.create_volume_if_never_used(limit)?;
            if self.loop_file().exists()? {
                // A failed expansion is only logged, because a volume with the old size is better
                // for the pod than no volume.
                if let Err(error) = self.loop_file().grow_file_system(self.is_set_up_for_pod()) {
                    warn!(
                        volume = %self.path.display(),
                        %error,
                        "cannot expand the volume, so it keeps its old size"
                    );
                }
                self.loop_file().mount()?;
            }
            Ok(self.path.clone())
        })
    }

    /// Creates the volume with this size limit, or raises the limit of the existing volume. Fails
    /// with `ResourceBusy` if the expansion must wait until no pod uses the volume.
    pub(crate) fn create_or_expand(&self, limit: u64) -> io::Result<()> {
        self.with_volume_lock(|| {
            self.create_volume_if_never_used(Some(limit))?;
            self.loop_file().extend_file(limit)?;
            self.loop_file().grow_file_system(self.is_set_up_for_pod())
        })
    }

    /// Creates an empty directory beside the volume, which the caller fills with new content. Fails
    /// with `ResourceBusy` while other new content is being written.
    ///
    /// The directory's size limit is `limit` or the volume's current size limit, whichever is
    /// larger.
    pub(crate) fn stage_new_content(&self, limit: Option<u64>) -> io::Result<StagedContent> {
        let lock = PathLock::try_acquire(&self.path_with_suffix(".new"))?;
        let limit = limit.max(self.loop_file().size()?);
        let path = match limit {
            Some(_) => self.path_with_suffix(".new"),
            None => in_host_namespace(|| {
                self.check_link_target_replaceable().map(|()| self.staging_dir())
            })?,
        };
        let staged =
            StagedContent { volume: self.clone(), path, is_limited: limit.is_some(), _lock: lock };
        in_host_namespace(|| {
            self.ensure_volumes_dir()?;
            self.discard_staged()?;
            match limit {
                Some(bytes) => self.loop_file_for_new_content().create(bytes, NEW_VOLUME_MODE),
                None => ensure_dir(&staged.path, NEW_VOLUME_MODE),
            }
        })?;
        Ok(staged)
    }

    /// Returns the directory for new content if the volume has no size limit. It is on the same
    /// disk as the current content, so that a rename can replace that content.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        self.resolved_path().with_file_name(format!("{}.new", self.name()))
    }

    /// Removes the volume with its content. Succeeds if the volume does not exist. Fails with
    /// `ResourceBusy` while new content is being written, or while something is mounted in the
    /// volume.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.with_volume_lock(|| {
            let _staging = PathLock::try_acquire(&self.path_with_suffix(".new"))?;
            self.discard_staged()?;
            self.ensure_unmounted()?;
            self.loop_file().remove()?;
            skiff_util::files::remove_tree(&self.path_of_moved_away_marker())?;
            // Rename the directory first, so that the volume disappears in one step. On a full disk
            // the rename may fail, and then the directory is removed directly.
            match skiff_util::files::rename(&self.path, &self.path_with_suffix(".new")) {
                Ok(()) => self.discard_staged(),
                Err(_) => skiff_util::files::remove_tree(&self.path),
            }
        })
    }

    /// Removes the volume, and records on disk that its content has moved to `node`.
    pub(crate) fn remove_volume_moved_to(&self, node: &str) -> io::Result<()> {
        self.remove()?;
        self.ensure_volumes_dir()?;
        skiff_util::files::replace(
            &self.path_of_moved_away_marker(),
            node.as_bytes(),
            skiff_util::files::Access::Private,
        )
    }

    /// Returns the node that received the content, if the volume has moved away from this node.
    /// After an older backup is restored, the PersistentVolume may still refer to this node.
    pub(crate) fn moved_to_node(&self) -> io::Result<Option<String>> {
        let marker = self.path_of_moved_away_marker();
        let has_left = marker.is_file() && !self.path.try_exists()?;
        has_left.then(|| fs::read_to_string(marker)).transpose()
    }

    /// Fails if the volume's files were on this node, but are now missing or have moved to another
    /// node.
    fn check_volume_files_not_lost(&self) -> io::Result<()> {
        if self.loop_file().exists()? {
            return Ok(());
        }
        let mut missing = self.path.clone();
        if self.expected == ExpectedVolumeStorage::LoopFile {
            // A reboot leaves the empty mount point behind. Remove it, so that it is not mistaken
            // for the volume.
            skiff_util::files::data_dir::remove_if_empty(&self.path)?;
            missing = self.loop_file().file;
        }
        let name = self.name();
        let missing = missing.display();
        let forget_command = format!("`skiffctl annotate pv {name} {CREATED}-`");
        if let Some(node) = self.moved_to_node()? {
            return Err(io::Error::other(format!(
                "the files of volume {name} were moved to node {node}; to use the files on that \
                 node, stop the volume's pods and run `skiffctl volume move pv/{name} --to \
                 {node} --adopt`, or discard the files with `skiffctl volume import pv/{name} \
                 EXPORT`, which also accepts the tar archive of an empty directory"
            )));
        }
        if self.expected == ExpectedVolumeStorage::Nothing || self.path.try_exists()? {
            return Ok(());
        }
        let claim = self.claim.clone().unwrap_or_else(|| format!("pv/{name}"));
        Err(io::Error::other(format!(
            "the volume's files are missing: {missing} existed and is gone; mount its disk, or \
             restore the files with `skiff restore BACKUP --volume {claim}` or \
             `skiffctl volume import pv/{name} EXPORT`; to give up the files, also for later \
             backups, and start with an empty volume, run {forget_command}"
        )))
    }

    /// Creates the volume unless it already exists. Fails if the volume's files are lost.
    fn create_volume_if_never_used(&self, limit: Option<u64>) -> io::Result<()> {
        if self.loop_file().exists()? {
            return Ok(());
        }
        self.check_volume_files_not_lost()?;
        self.ensure_volumes_dir()?;
        if limit.is_none() {
            return ensure_dir(&self.path, NEW_VOLUME_MODE);
        }
        if fs::read_dir(&self.path).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(io::Error::other(format!(
                "cannot apply a size limit, because {} already contains files that were written \
                 without one; remove the volume's annotation {}",
                self.path.display(),
                skiff_api::volume::SIZE_ENFORCED
            )));
        }
        self.stage_new_content(limit)?.replace_volume_content()
    }

    /// Unmounts the volume's file system, if it has one. Fails if anything else is mounted in the
    /// volume.
    fn ensure_unmounted(&self) -> io::Result<()> {
        self.loop_file().unmount()?;
        if mount_points::mounts_below(&self.path)?.is_empty() {
            return Ok(());
        }
        Err(resource_busy_error(format!(
            "cannot remove or replace {}, because something is mounted in it",
            self.path.display()
        )))
    }

    /// Returns the real directory of the volume's files. A user may have replaced the volume's
    /// directory with a symbolic link to another disk.
    fn resolved_path(&self) -> PathBuf {
        if self.path.is_symlink()
            && let Ok(target) = self.path.canonicalize()
        {
            return target;
        }
        self.path.clone()
    }

    /// Fails if something is mounted at or inside the target of the volume's symbolic link. A
    /// rename cannot replace such a directory. The link exists if a user has replaced the volume's
    /// directory with one.
    fn check_link_target_replaceable(&self) -> io::Result<()> {
        let target = self.resolved_path();
        if target == self.path || mount_points::mounts_below(&target)?.is_empty() {
            return Ok(());
        }
        Err(resource_busy_error(format!(
            "cannot replace the volume's files, because {} links to {}, where a disk is \
             mounted, and a mount point cannot be replaced; link it to a directory on that disk \
             instead",
            self.path.display(),
            target.display()
        )))
    }

    fn discard_staged(&self) -> io::Result<()> {
        self.loop_file_for_new_content().remove()?;
        skiff_util::files::remove_tree(&self.staging_dir())?;
        skiff_util::files::remove_tree(&self.path_with_suffix(".new"))
    }

    /// Returns whether the volume is set up for a pod. The containers of such a pod may start at
    /// any time.
    pub(crate) fn is_set_up_for_pod(&self) -> bool {
        super::is_set_up_for_any_pod(&self.path, &self.pod_dirs())
    }

    /// Returns whether a driver has mounted the volume for a pod of this node. For a shared volume,
    /// the mounted files may be stored on any node.
    pub(crate) fn is_mounted_for_pod(&self) -> bool {
        record::is_mounted_for_any_pod(self.name(), &self.pod_dirs())
    }

    fn pod_dirs(&self) -> Vec<PathBuf> {
        let pods = self.path.parent().unwrap_or(&self.path).with_file_name("pods");
        fs::read_dir(pods).into_iter().flatten().flatten().map(|pod| pod.path()).collect()
    }

    fn name(&self) -> &str {
        self.path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }

    fn path_of_moved_away_marker(&self) -> PathBuf {
        self.path.with_file_name(format!(".{}", self.name()))
    }

    fn ensure_volumes_dir(&self) -> io::Result<()> {
        // Any user of a pod may write to a volume, so only this directory keeps other accounts of
        // the node out. Docker and the NFS server pass through it as root.
        self.path.parent().map_or(Ok(()), |parent| ensure_dir(parent, 0o700))
    }

    /// Runs `work` in the host's mount namespace while holding the volume's lock.
    fn with_volume_lock<T: Send>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let _lock = PathLock::acquire(&self.path);
        in_host_namespace(work)
    }

    fn loop_file(&self) -> LoopFile {
        LoopFile { file: self.path_with_suffix(".img"), mount_point: self.path.clone() }
    }

    fn loop_file_for_new_content(&self) -> LoopFile {
        LoopFile {
            file: self.path_with_suffix(".img.new"),
            mount_point: self.path_with_suffix(".new"),
        }
    }

    fn path_with_suffix(&self, suffix: &str) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(suffix);
        path.into()
    }
}

impl StagedContent {
    /// Returns the temporary directory into which the caller writes the volume's new files. The
    /// volume will get this directory's owner and mode.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the volume's content with the new content, and deletes the old content. The change
    /// is atomic and survives a crash. The caller must make sure that no pod uses the volume.
    pub(crate) fn commit(self) -> io::Result<()> {
        self.volume.with_volume_lock(|| self.replace_volume_content())?;
        skiff_util::files::remove_tree(&self.volume.path_of_moved_away_marker())
    }

    fn replace_volume_content(&self) -> io::Result<()> {
        let volume = &self.volume;
        syncfs(File::open(&self.path)?)?;
        volume.loop_file_for_new_content().unmount()?;
        volume.ensure_unmounted()?;
        if self.is_limited {
            skiff_util::files::rename(
                &volume.loop_file_for_new_content().file,
                &volume.loop_file().file,
            )?;
            skiff_util::files::remove_tree(&volume.path)?;
            return volume.loop_file().mount();
        }
        let target = volume.resolved_path();
        match fs::rename(&self.path, &target) {
            Err(_) if target.is_dir() => {
                renameat_with(CWD, &self.path, CWD, &target, RenameFlags::EXCHANGE)?;
            }
            renamed => renamed?,
        }
        skiff_util::files::sync_parent(&target)
    }
}

impl Drop for StagedContent {
    fn drop(&mut self) {
        if let Err(error) = in_host_namespace(|| self.volume.discard_staged()) {
            warn!(
                path = %self.path.display(),
                %error,
                "cannot remove the unfinished or replaced content of a volume, so those \
                 temporary files remain on the disk"
            );
        }
    }
}

/// Returns the names of all volumes in `volumes_dir` that have a directory or a loop file.
pub(crate) fn list_volume_names(volumes_dir: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let entries = match fs::read_dir(volumes_dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(names),
        entries => entries?,
    };
    for entry in entries {
        let file = entry?.file_name().to_string_lossy().into_owned();
        let name = file.strip_suffix(".img").unwrap_or(&file);
        // A user may have replaced a volume's directory with a symbolic link to another disk. Skip
        // such a link if its target is missing, because the volume's files are not available then.
        let exists = volumes_dir.join(&file).exists();
        if exists && !name.starts_with('.') && StoredVolume::from_name(name, volumes_dir).is_ok() {
            names.insert(name.to_owned());
        }
    }
    Ok(names)
}

/// Mounts the volumes that have a size limit, and deletes unfinished new content. This must run
/// before the first pod starts, because after a reboot an empty mount point looks like an empty
/// volume.
pub(crate) fn recover_after_restart(volumes_dir: &Path) {
    for volume in volumes_with_extra_files(volumes_dir) {
        if let Err(error) =
            volume.find_and_mount().and(volume.with_volume_lock(|| volume.discard_staged()))
        {
            warn!(
                volume = %volume.path.display(),
                %error,
                "cannot mount or clean up the volume after the restart"
            );
        }
    }
}

/// Unmounts the volumes that have a size limit, which frees their loop devices. Returns an error
/// message for each volume that could not be unmounted.
pub(crate) fn unmount_all(volumes_dir: &Path) -> Vec<String> {
    let unmount = |volume: StoredVolume| {
        let done = volume.with_volume_lock(|| {
            volume.loop_file().unmount().and(volume.loop_file_for_new_content().unmount())
        });
        done.err().map(|error| error.to_string())
    };
    volumes_with_extra_files(volumes_dir).filter_map(unmount).collect()
}

/// Returns the volumes that have an entry with a suffix, such as `.img` or `.new`, in
/// `volumes_dir`. Files that a user has put there are ignored.
fn volumes_with_extra_files(volumes_dir: &Path) -> impl Iterator<Item = StoredVolume> {
    let entries = fs::read_dir(volumes_dir).into_iter().flatten().flatten();
    let names: BTreeSet<String> = entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|file| skiff_util::files::data_dir::is_ours(&format!("volumes/{file}")))
        .filter_map(|file| Some(file.split_once('.')?.0.to_owned()))
        .collect();
    names.into_iter().filter_map(move |name| StoredVolume::from_name(&name, volumes_dir).ok())
}

fn resource_busy_error(message: String) -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, message)
}

/// A guard that gives its owner exclusive use of a path within this process.
struct PathLock(PathBuf);

static LOCKED_PATHS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
static PATH_UNLOCKED: Condvar = Condvar::new();

impl PathLock {
    fn acquire(path: &Path) -> Self {
        PATH_UNLOCKED
            .wait_while(&mut LOCKED_PATHS.lock(), |locked| !locked.insert(path.to_owned()));
        Self(path.to_owned())
    }

    fn try_acquire(path: &Path) -> io::Result<Self> {
        if LOCKED_PATHS.lock().insert(path.to_owned()) {
            return Ok(Self(path.to_owned()));
        }
        Err(resource_busy_error(format!(
            "{} is being written by another operation; wait until that operation has finished",
            path.display()
        )))
    }
}

impl Drop for PathLock {
    fn drop(&mut self) {
        LOCKED_PATHS.lock().remove(&self.0);
        PATH_UNLOCKED.notify_all();
    }
}

#[cfg(test)]
mod tests;
