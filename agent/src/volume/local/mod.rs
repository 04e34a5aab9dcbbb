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
const MODE: u32 = 0o777;

/// The place of one volume, which need not exist. A `limit` is its size in bytes, from
/// [`skiff_api::volume::size_limit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stored {
    path: PathBuf,
    expected: Expected,
    /// `NAMESPACE/CLAIM`, for advice.
    claim: Option<String>,
}

/// The content that a volume has had, according to its object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    Nothing,
    Directory,
    LoopFile,
}

/// New content of a volume. Dropping it without a commit deletes it, and blocks.
pub(crate) struct Staged {
    volume: Stored,
    path: PathBuf,
    is_limited: bool,
    _lock: Lock,
}

impl Stored {
    /// The volume of this object. If it is lost, it is neither created again nor read as empty.
    pub(crate) fn of(volume: &PersistentVolume, volumes_dir: &Path) -> io::Result<Self> {
        let expected = match (was_created(volume), size_limit(volume)) {
            (false, _) => Expected::Nothing,
            (true, None) => Expected::Directory,
            (true, Some(_)) => Expected::LoopFile,
        };
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        Ok(Self { expected, claim: super::claims::of(volume), ..Self::named(name, volumes_dir)? })
    }

    /// The volume `name`. `InvalidInput` unless that is a plain file name.
    pub(crate) fn named(name: &str, volumes_dir: &Path) -> io::Result<Self> {
        let is_reserved = [".img", ".new", ".grow"].iter().any(|end| name.ends_with(end));
        if is_reserved || Path::new(name).file_name().is_none_or(|plain| plain != name) {
            let message = format!("{name:?} is not the name of a volume");
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(Self { path: volumes_dir.join(name), expected: Expected::Nothing, claim: None })
    }

    /// The directory of the content.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The directory of the content, mounted if need be. `None` if the volume is not here.
    pub(crate) fn find(&self) -> io::Result<Option<PathBuf>> {
        self.locked(|| {
            if self.disk().exists()? {
                self.disk().mount()?;
            }
            Ok(self.path.try_exists()?.then(|| self.path.clone()))
        })
    }

    /// Like [`Self::find`], but refuses a lost volume. `None` if it was never used.
    pub(crate) fn content(&self) -> io::Result<Option<PathBuf>> {
        self.locked(|| self.check_not_lost())?;
        self.find()
    }

    /// Like [`Self::content`], but creates an unused volume, and finishes a pending expansion.
    pub(crate) fn open(&self, limit: Option<u64>) -> io::Result<PathBuf> {
        self.locked(|| {
            self.create(limit)?;
            if self.disk().exists()? {
                // A pod is better off with the old size than without its volume.
                if let Err(error) = self.disk().fill(self.is_used()) {
                    warn!(volume = %self.path.display(), %error, "volume not expanded");
                }
                self.disk().mount()?;
            }
            Ok(self.path.clone())
        })
    }

    /// Creates the volume with this limit, or raises its limit. `ResourceBusy` if that has to
    /// wait until no pod uses the volume.
    pub(crate) fn reserve(&self, limit: u64) -> io::Result<()> {
        self.locked(|| {
            self.create(Some(limit))?;
            self.disk().extend(limit)?;
            self.disk().fill(self.is_used())
        })
    }

    /// An empty directory to fill beside the volume. `ResourceBusy` while there is another.
    /// A volume that has a limit keeps at least that one.
    pub(crate) fn stage(&self, limit: Option<u64>) -> io::Result<Staged> {
        let lock = Lock::try_take(&self.beside(".new"))?;
        let limit = limit.max(self.disk().size()?);
        let path = match limit {
            Some(_) => self.beside(".new"),
            None => in_host_namespace(|| self.check_link().map(|()| self.staging()))?,
        };
        let staged =
            Staged { volume: self.clone(), path, is_limited: limit.is_some(), _lock: lock };
        in_host_namespace(|| {
            self.ensure_parent()?;
            self.discard_staged()?;
            match limit {
                Some(bytes) => self.staged_disk().create(bytes, MODE),
                None => ensure_dir(&staged.path, MODE),
            }
        })?;
        Ok(staged)
    }

    /// The place for new content without a limit: on the disk that has the present one.
    pub(crate) fn staging(&self) -> PathBuf {
        self.resolved().with_file_name(format!("{}.new", self.name()))
    }

    /// Removes the volume with its content. A missing one is fine. `ResourceBusy` while it is
    /// being filled, or something is mounted in it.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.locked(|| {
            let _staging = Lock::try_take(&self.beside(".new"))?;
            self.discard_staged()?;
            self.vacate()?;
            self.disk().remove()?;
            skiff_files::remove_tree(&self.move_note())?;
            // A full disk may refuse the new name.
            match skiff_files::rename(&self.path, &self.beside(".new")) {
                Ok(()) => self.discard_staged(),
                Err(_) => skiff_files::remove_tree(&self.path),
            }
        })
    }

    /// Removes the volume, and notes that `node` has its content.
    pub(crate) fn leave_to(&self, node: &str) -> io::Result<()> {
        self.remove()?;
        self.ensure_parent()?;
        skiff_files::replace(&self.move_note(), node.as_bytes(), skiff_files::Access::Private)
    }

    /// The node that got the content, if the volume has left. An older backup names this one.
    pub(crate) fn moved_to(&self) -> io::Result<Option<String>> {
        let note = self.move_note();
        let has_left = note.is_file() && !self.path.try_exists()?;
        has_left.then(|| fs::read_to_string(note)).transpose()
    }

    /// Refuses a volume that had its content here and lacks it now.
    fn check_not_lost(&self) -> io::Result<()> {
        if self.disk().exists()? {
            return Ok(());
        }
        let mut missing = self.path.clone();
        if self.expected == Expected::LoopFile {
            // A reboot leaves the mount point, which would pass for the volume.
            skiff_files::data_dir::remove_if_empty(&self.path)?;
            missing = self.disk().file;
        }
        let name = self.name();
        let missing = missing.display();
        let forget = format!("`skiffctl annotate pv {name} {CREATED}-`");
        if let Some(node) = self.moved_to()? {
            return Err(io::Error::other(format!(
                "the files of volume {name} were moved to node {node}; stop its pods and run \
                 `skiffctl volume move pv/{name} --to {node} --adopt`, or give them up with \
                 `skiffctl volume import pv/{name} EXPORT`, which also takes the tar of an empty \
                 directory"
            )));
        }
        if self.expected == Expected::Nothing || self.path.try_exists()? {
            return Ok(());
        }
        let claim = self.claim.clone().unwrap_or_else(|| format!("pv/{name}"));
        Err(io::Error::other(format!(
            "the volume's files are missing: {missing} existed and is gone; mount its disk, or \
             bring them back with `skiff restore BACKUP --volume {claim}` or `skiffctl volume \
             import pv/{name} EXPORT`, or give them up, also in later backups, and start empty with {forget}"
        )))
    }

    /// Creates the volume unless it exists or is lost.
    fn create(&self, limit: Option<u64>) -> io::Result<()> {
        if self.disk().exists()? {
            return Ok(());
        }
        self.check_not_lost()?;
        self.ensure_parent()?;
        if limit.is_none() {
            return ensure_dir(&self.path, MODE);
        }
        if fs::read_dir(&self.path).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(io::Error::other(format!(
                "{} holds files without a size limit; remove the volume's annotation {}",
                self.path.display(),
                skiff_api::volume::SIZE_ENFORCED
            )));
        }
        self.stage(limit)?.take_place()
    }

    /// Unmounts the volume's own file system, and refuses any other mount.
    fn vacate(&self) -> io::Result<()> {
        self.disk().unmount()?;
        if mount_points::below(&self.path)?.is_empty() {
            return Ok(());
        }
        Err(busy(format!("something is mounted in {}", self.path.display())))
    }

    /// The directory of the content, which a user may have replaced by a link to another disk.
    fn resolved(&self) -> PathBuf {
        let target = self.path.is_symlink().then(|| self.path.canonicalize().ok());
        target.flatten().unwrap_or_else(|| self.path.clone())
    }

    /// Refuses a link whose target no rename can replace.
    fn check_link(&self) -> io::Result<()> {
        let target = self.resolved();
        if target == self.path || mount_points::below(&target)?.is_empty() {
            return Ok(());
        }
        Err(busy(format!(
            "{} links to {}, where a disk is mounted; link it to a directory on that disk",
            self.path.display(),
            target.display()
        )))
    }

    fn discard_staged(&self) -> io::Result<()> {
        self.staged_disk().remove()?;
        skiff_files::remove_tree(&self.staging())?;
        skiff_files::remove_tree(&self.beside(".new"))
    }

    /// Whether the volume is set up for a pod, whose containers may start at any time.
    pub(crate) fn is_used(&self) -> bool {
        super::is_set_up(&self.path, &self.pod_dirs())
    }

    /// Whether a pod of this node has mounted the volume, as a shared one from any node.
    pub(crate) fn is_mounted_for_pod(&self) -> bool {
        record::is_mounted_for(self.name(), &self.pod_dirs())
    }

    fn pod_dirs(&self) -> Vec<PathBuf> {
        let pods = self.path.parent().unwrap_or(&self.path).with_file_name("pods");
        fs::read_dir(pods).into_iter().flatten().flatten().map(|pod| pod.path()).collect()
    }

    fn name(&self) -> &str {
        self.path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }

    fn move_note(&self) -> PathBuf {
        self.path.with_file_name(format!(".{}", self.name()))
    }

    fn ensure_parent(&self) -> io::Result<()> {
        self.path.parent().map_or(Ok(()), |parent| ensure_dir(parent, 0o711))
    }

    fn locked<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let _lock = Lock::take(&self.path);
        in_host_namespace(work)
    }

    fn disk(&self) -> LoopFile {
        LoopFile { file: self.beside(".img"), point: self.path.clone() }
    }

    fn staged_disk(&self) -> LoopFile {
        LoopFile { file: self.beside(".img.new"), point: self.beside(".new") }
    }

    fn beside(&self, suffix: &str) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(suffix);
        path.into()
    }
}

impl Staged {
    /// The directory to fill. Its owner and mode become the volume's.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Makes this the volume's content, atomically and durably, and deletes any earlier one.
    /// The caller makes sure that no pod uses the volume.
    pub(crate) fn commit(self) -> io::Result<()> {
        self.volume.locked(|| self.take_place())?;
        skiff_files::remove_tree(&self.volume.move_note())
    }

    fn take_place(&self) -> io::Result<()> {
        let volume = &self.volume;
        syncfs(File::open(&self.path)?)?;
        volume.staged_disk().unmount()?;
        volume.vacate()?;
        if self.is_limited {
            skiff_files::rename(&volume.staged_disk().file, &volume.disk().file)?;
            skiff_files::remove_tree(&volume.path)?;
            return volume.disk().mount();
        }
        let target = volume.resolved();
        match fs::rename(&self.path, &target) {
            Err(_) if target.is_dir() => {
                renameat_with(CWD, &self.path, CWD, &target, RenameFlags::EXCHANGE)?;
            }
            renamed => renamed?,
        }
        skiff_files::sync_parent(&target)
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Err(error) = in_host_namespace(|| self.volume.discard_staged()) {
            warn!(path = %self.path.display(), %error, "unfinished volume not removed");
        }
    }
}

/// The names of the volumes that have a directory or a loop file.
pub(crate) fn list(volumes_dir: &Path) -> io::Result<BTreeSet<String>> {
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
        if exists && !name.starts_with('.') && Stored::named(name, volumes_dir).is_ok() {
            names.insert(name.to_owned());
        }
    }
    Ok(names)
}

/// Mounts the volumes that have a limit, and deletes unfinished content. Runs before the first
/// pod: after a reboot, a mount point looks like an empty volume.
pub(crate) fn recover(volumes_dir: &Path) {
    for volume in with_suffix(volumes_dir) {
        if let Err(error) = volume.find().and(volume.locked(|| volume.discard_staged())) {
            warn!(volume = %volume.path.display(), %error, "volume not recovered");
        }
    }
}

/// Unmounts the volumes that have a limit, which frees their loop devices. Returns the failures.
pub(crate) fn unmount_all(volumes_dir: &Path) -> Vec<String> {
    let unmount = |volume: Stored| {
        let done = volume.locked(|| volume.disk().unmount().and(volume.staged_disk().unmount()));
        done.err().map(|error| error.to_string())
    };
    with_suffix(volumes_dir).filter_map(unmount).collect()
}

/// The volumes that are more than a directory. Files of the user do not count.
fn with_suffix(volumes_dir: &Path) -> impl Iterator<Item = Stored> {
    let entries = fs::read_dir(volumes_dir).into_iter().flatten().flatten();
    let names: BTreeSet<String> = entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|file| skiff_files::data_dir::is_ours(&format!("volumes/{file}")))
        .filter_map(|file| Some(file.split_once('.')?.0.to_owned()))
        .collect();
    names.into_iter().filter_map(move |name| Stored::named(&name, volumes_dir).ok())
}

fn busy(message: String) -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, message)
}

/// Exclusive use of a path within this process.
struct Lock(PathBuf);

static LOCKED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
static UNLOCKED: Condvar = Condvar::new();

impl Lock {
    fn take(path: &Path) -> Self {
        UNLOCKED.wait_while(&mut LOCKED.lock(), |locked| !locked.insert(path.to_owned()));
        Self(path.to_owned())
    }

    fn try_take(path: &Path) -> io::Result<Self> {
        if LOCKED.lock().insert(path.to_owned()) {
            return Ok(Self(path.to_owned()));
        }
        Err(busy(format!("{} is being written; wait until that has ended", path.display())))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        LOCKED.lock().remove(&self.0);
        UNLOCKED.notify_all();
    }
}

#[cfg(test)]
mod tests;
