//! Storage of provisioned volumes on this node.
//!
//! | in `DATA/volumes` | holds |
//! |---|---|
//! | `NAME` | the content |
//! | `NAME.img` | with a size limit: the file system that is mounted at `NAME` |
//! | `NAME.grow` | nothing; it notes that the file system has yet to fill its file |
//! | `NAME.new`, `NAME.img.new` | content that is being written or deleted |
//! | `.NAME` | after a move: the node that got the content |
//!
//! Content gets and loses its name by one rename, so a volume is whole or absent after a crash.
//! The files alone tell the kind of a volume, so it comes back without the API. Only the
//! object tells a lost volume from an unused one: a note here would be lost with the disk.
//! All functions block.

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

/// Mode of a new volume. Open to every user, like an emptyDir: the pod's user is unknown.
const NEW_VOLUME_MODE: u32 = 0o777;

/// The place of one volume, which need not exist. A `limit` is its size in bytes, from
/// [`skiff_api::volume::size_limit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredVolume {
    path: PathBuf,
    expected: ExpectedContent,
    /// `NAMESPACE/CLAIM`, for advice.
    claim: Option<String>,
}

/// The content that a volume has had, according to its object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedContent {
    Nothing,
    Directory,
    LoopFile,
}

/// New content of a volume. Dropping it without a commit deletes it, and blocks.
pub(crate) struct StagedContent {
    volume: StoredVolume,
    path: PathBuf,
    is_limited: bool,
    _lock: PathLock,
}

impl StoredVolume {
    /// The volume of this object. If it is lost, it is neither created again nor read as empty.
    pub(crate) fn from_object(volume: &PersistentVolume, volumes_dir: &Path) -> io::Result<Self> {
        let expected = match (was_created(volume), size_limit(volume)) {
            (false, _) => ExpectedContent::Nothing,
            (true, None) => ExpectedContent::Directory,
            (true, Some(_)) => ExpectedContent::LoopFile,
        };
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        Ok(Self {
            expected,
            claim: super::claims::claim_name_of(volume),
            ..Self::from_name(name, volumes_dir)?
        })
    }

    /// The volume `name`. `InvalidInput` unless that is a plain file name.
    pub(crate) fn from_name(name: &str, volumes_dir: &Path) -> io::Result<Self> {
        let is_reserved = [".img", ".new", ".grow"].iter().any(|suffix| name.ends_with(suffix));
        if is_reserved || Path::new(name).file_name().is_none_or(|plain| plain != name) {
            let message = format!("{name:?} is not the name of a volume");
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(Self { path: volumes_dir.join(name), expected: ExpectedContent::Nothing, claim: None })
    }

    /// The directory of the content.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The directory of the content, mounted if need be. `None` if the volume is not here.
    pub(crate) fn find_and_mount(&self) -> io::Result<Option<PathBuf>> {
        self.with_volume_lock(|| {
            if self.loop_file().exists()? {
                self.loop_file().mount()?;
            }
            Ok(self.path.try_exists()?.then(|| self.path.clone()))
        })
    }

    /// Like [`Self::find`], but refuses a lost volume. `None` if it was never used.
    pub(crate) fn content_dir(&self) -> io::Result<Option<PathBuf>> {
        self.with_volume_lock(|| self.check_not_lost())?;
        self.find_and_mount()
    }

    /// Like [`Self::content`], but creates an unused volume, and finishes a pending expansion.
    pub(crate) fn open_or_create(&self, limit: Option<u64>) -> io::Result<PathBuf> {
        self.with_volume_lock(|| {
            self.create_if_unused(limit)?;
            if self.loop_file().exists()? {
                // A pod is better off with the old size than without its volume.
                if let Err(error) = self.loop_file().grow_file_system(self.is_set_up_for_pod()) {
                    warn!(volume = %self.path.display(), %error, "volume not expanded");
                }
                self.loop_file().mount()?;
            }
            Ok(self.path.clone())
        })
    }

    /// Creates the volume with this limit, or raises its limit. `ResourceBusy` if that has to
    /// wait until no pod uses the volume.
    pub(crate) fn create_or_expand(&self, limit: u64) -> io::Result<()> {
        self.with_volume_lock(|| {
            self.create_if_unused(Some(limit))?;
            self.loop_file().extend_file(limit)?;
            self.loop_file().grow_file_system(self.is_set_up_for_pod())
        })
    }

    /// An empty directory to fill beside the volume. `ResourceBusy` while there is another.
    /// A volume that has a limit keeps at least that one.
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
                Some(bytes) => self.staged_loop_file().create(bytes, NEW_VOLUME_MODE),
                None => ensure_dir(&staged.path, NEW_VOLUME_MODE),
            }
        })?;
        Ok(staged)
    }

    /// The place for new content without a limit: on the disk that has the present one.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        self.resolved_path().with_file_name(format!("{}.new", self.name()))
    }

    /// Removes the volume with its content. A missing one is fine. `ResourceBusy` while it is
    /// being filled, or something is mounted in it.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.with_volume_lock(|| {
            let _staging = PathLock::try_acquire(&self.path_with_suffix(".new"))?;
            self.discard_staged()?;
            self.ensure_unmounted()?;
            self.loop_file().remove()?;
            skiff_files::remove_tree(&self.move_marker_path())?;
            // A full disk may refuse the new name.
            match skiff_files::rename(&self.path, &self.path_with_suffix(".new")) {
                Ok(()) => self.discard_staged(),
                Err(_) => skiff_files::remove_tree(&self.path),
            }
        })
    }

    /// Removes the volume, and notes that `node` has its content.
    pub(crate) fn remove_after_move_to(&self, node: &str) -> io::Result<()> {
        self.remove()?;
        self.ensure_volumes_dir()?;
        skiff_files::replace(
            &self.move_marker_path(),
            node.as_bytes(),
            skiff_files::Access::Private,
        )
    }

    /// The node that got the content, if the volume has left. An older backup names this one.
    pub(crate) fn moved_to_node(&self) -> io::Result<Option<String>> {
        let marker = self.move_marker_path();
        let has_left = marker.is_file() && !self.path.try_exists()?;
        has_left.then(|| fs::read_to_string(marker)).transpose()
    }

    /// Refuses a volume that had its content here and lacks it now.
    fn check_not_lost(&self) -> io::Result<()> {
        if self.loop_file().exists()? {
            return Ok(());
        }
        let mut missing = self.path.clone();
        if self.expected == ExpectedContent::LoopFile {
            // A reboot leaves the mount point, which would pass for the volume.
            skiff_files::data_dir::remove_if_empty(&self.path)?;
            missing = self.loop_file().file;
        }
        let name = self.name();
        let missing = missing.display();
        let forget_command = format!("`skiffctl annotate pv {name} {CREATED}-`");
        if let Some(node) = self.moved_to_node()? {
            return Err(io::Error::other(format!(
                "the files of volume {name} were moved to node {node}; stop its pods and run \
                 `skiffctl volume move pv/{name} --to {node} --adopt`, or give them up with \
                 `skiffctl volume import pv/{name} EXPORT`, which also takes the tar of an empty \
                 directory"
            )));
        }
        if self.expected == ExpectedContent::Nothing || self.path.try_exists()? {
            return Ok(());
        }
        let claim = self.claim.clone().unwrap_or_else(|| format!("pv/{name}"));
        Err(io::Error::other(format!(
            "the volume's files are missing: {missing} existed and is gone; mount its disk, or \
             bring them back with `skiff restore BACKUP --volume {claim}` or `skiffctl volume \
             import pv/{name} EXPORT`, or give them up, also in later backups, and start empty with {forget_command}"
        )))
    }

    /// Creates the volume unless it exists or is lost.
    fn create_if_unused(&self, limit: Option<u64>) -> io::Result<()> {
        if self.loop_file().exists()? {
            return Ok(());
        }
        self.check_not_lost()?;
        self.ensure_volumes_dir()?;
        if limit.is_none() {
            return ensure_dir(&self.path, NEW_VOLUME_MODE);
        }
        if fs::read_dir(&self.path).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(io::Error::other(format!(
                "{} holds files without a size limit; remove the volume's annotation {}",
                self.path.display(),
                skiff_api::volume::SIZE_ENFORCED
            )));
        }
        self.stage_new_content(limit)?.replace_volume_content()
    }

    /// Unmounts the volume's own file system, and refuses any other mount.
    fn ensure_unmounted(&self) -> io::Result<()> {
        self.loop_file().unmount()?;
        if mount_points::mounts_below(&self.path)?.is_empty() {
            return Ok(());
        }
        Err(resource_busy_error(format!("something is mounted in {}", self.path.display())))
    }

    /// The directory of the content, which a user may have replaced by a link to another disk.
    fn resolved_path(&self) -> PathBuf {
        if self.path.is_symlink()
            && let Ok(target) = self.path.canonicalize()
        {
            return target;
        }
        self.path.clone()
    }

    /// Refuses a link whose target no rename can replace.
    fn check_link_target_replaceable(&self) -> io::Result<()> {
        let target = self.resolved_path();
        if target == self.path || mount_points::mounts_below(&target)?.is_empty() {
            return Ok(());
        }
        Err(resource_busy_error(format!(
            "{} links to {}, where a disk is mounted; link it to a directory on that disk",
            self.path.display(),
            target.display()
        )))
    }

    fn discard_staged(&self) -> io::Result<()> {
        self.staged_loop_file().remove()?;
        skiff_files::remove_tree(&self.staging_dir())?;
        skiff_files::remove_tree(&self.path_with_suffix(".new"))
    }

    /// Whether the volume is set up for a pod, whose containers may start at any time.
    pub(crate) fn is_set_up_for_pod(&self) -> bool {
        super::is_set_up_for_any_pod(&self.path, &self.pod_dirs())
    }

    /// Whether a pod of this node has mounted the volume, as a shared one from any node.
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

    fn move_marker_path(&self) -> PathBuf {
        self.path.with_file_name(format!(".{}", self.name()))
    }

    fn ensure_volumes_dir(&self) -> io::Result<()> {
        self.path.parent().map_or(Ok(()), |parent| ensure_dir(parent, 0o711))
    }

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

    fn staged_loop_file(&self) -> LoopFile {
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
    /// The directory to fill. Its owner and mode become the volume's.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Makes this the volume's content, atomically and durably, and deletes any earlier one.
    /// The caller makes sure that no pod uses the volume.
    pub(crate) fn commit(self) -> io::Result<()> {
        self.volume.with_volume_lock(|| self.replace_volume_content())?;
        skiff_files::remove_tree(&self.volume.move_marker_path())
    }

    fn replace_volume_content(&self) -> io::Result<()> {
        let volume = &self.volume;
        syncfs(File::open(&self.path)?)?;
        volume.staged_loop_file().unmount()?;
        volume.ensure_unmounted()?;
        if self.is_limited {
            skiff_files::rename(&volume.staged_loop_file().file, &volume.loop_file().file)?;
            skiff_files::remove_tree(&volume.path)?;
            return volume.loop_file().mount();
        }
        let target = volume.resolved_path();
        match fs::rename(&self.path, &target) {
            Err(_) if target.is_dir() => {
                renameat_with(CWD, &self.path, CWD, &target, RenameFlags::EXCHANGE)?;
            }
            renamed => renamed?,
        }
        skiff_files::sync_parent(&target)
    }
}

impl Drop for StagedContent {
    fn drop(&mut self) {
        if let Err(error) = in_host_namespace(|| self.volume.discard_staged()) {
            warn!(path = %self.path.display(), %error, "unfinished volume not removed");
        }
    }
}

/// The names of the volumes that have a directory or a loop file.
pub(crate) fn list_volume_names(volumes_dir: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let entries = match fs::read_dir(volumes_dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(names),
        entries => entries?,
    };
    for entry in entries {
        let file = entry?.file_name().to_string_lossy().into_owned();
        let name = file.strip_suffix(".img").unwrap_or(&file);
        // A link to another disk counts only while it leads somewhere.
        let exists = volumes_dir.join(&file).exists();
        if exists && !name.starts_with('.') && StoredVolume::from_name(name, volumes_dir).is_ok() {
            names.insert(name.to_owned());
        }
    }
    Ok(names)
}

/// Mounts the volumes that have a limit, and deletes unfinished content. Runs before the first
/// pod: after a reboot, a mount point looks like an empty volume.
pub(crate) fn recover_after_restart(volumes_dir: &Path) {
    for volume in volumes_with_extra_files(volumes_dir) {
        if let Err(error) =
            volume.find_and_mount().and(volume.with_volume_lock(|| volume.discard_staged()))
        {
            warn!(volume = %volume.path.display(), %error, "volume not recovered");
        }
    }
}

/// Unmounts the volumes that have a limit, which frees their loop devices. Returns the failures.
pub(crate) fn unmount_all(volumes_dir: &Path) -> Vec<String> {
    let unmount = |volume: StoredVolume| {
        let done = volume.with_volume_lock(|| {
            volume.loop_file().unmount().and(volume.staged_loop_file().unmount())
        });
        done.err().map(|error| error.to_string())
    };
    volumes_with_extra_files(volumes_dir).filter_map(unmount).collect()
}

/// The volumes that are more than a directory. Files of the user do not count.
fn volumes_with_extra_files(volumes_dir: &Path) -> impl Iterator<Item = StoredVolume> {
    let entries = fs::read_dir(volumes_dir).into_iter().flatten().flatten();
    let names: BTreeSet<String> = entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|file| skiff_files::data_dir::is_ours(&format!("volumes/{file}")))
        .filter_map(|file| Some(file.split_once('.')?.0.to_owned()))
        .collect();
    names.into_iter().filter_map(move |name| StoredVolume::from_name(&name, volumes_dir).ok())
}

fn resource_busy_error(message: String) -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, message)
}

/// Exclusive use of a path within this process.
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
            "{} is being written; wait until that has ended",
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
