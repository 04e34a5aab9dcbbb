//! Gives a new directory on a claim its first files, once. Blocks.
//!
//! The files are copied to `.skiff-copy-NAME` beside the directory, and then moved in unless their
//! name is taken. The directory itself is never replaced: that would detach the mount that a
//! running container has on it.
//!
//! The file `.skiff-lock-NAME` exists meanwhile. Its lock makes other pods wait, on any node. It has
//! a length while files are moved in, so the next start completes a move that a crash interrupted.
//!
//! The copy is made after the init containers of other images, so that one of them can fill the
//! directory instead. Directories and empty files do not fill it: mounts and `mkdir` leave those.
//!
//! Pods may change the claim at any time, so all paths start at open directories.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{
    Access, CWD, Mode, OFlags, RenameFlags, XattrFlags, access, fgetxattr, fsetxattr, getxattr,
    renameat_with, syncfs,
};
use skiff_files::remove_tree;

use super::archive;
use super::ownership::{give_to_group, tolerate_refusal};
use super::subpath::{open_beneath, path_of};
use crate::error::tolerate;

/// Extended attribute that tells an emptied directory from a new one. It names the source.
const FILLED: &str = "user.skiff.filled";
/// Extended attribute with the [`Record`]: nanoseconds since 1970, a space, and the image's id.
pub(super) const RECORD: &str = "user.skiff.first-copy";
/// Root, and the user that an NFS server turns root into.
const ROOTS: [u32; 2] = [0, 65534];
/// Pods that may take the lock first, before a start fails and is retried.
const MAX_HOLDERS: usize = 100;
/// A directory with deeper subdirectories than this counts as used.
const MAX_DEPTH: usize = 16;

/// The files for a first copy.
pub(crate) struct Source {
    /// Their directory on the host.
    pub(crate) dir: PathBuf,
    /// The image that they come from. `None` if a container may have changed them.
    pub(crate) image_id: Option<String>,
}

/// When a directory got the files of an image, and which image that was.
pub(super) struct Record {
    /// By the clock of the claim's file system, so that it is comparable with the times of files.
    pub(super) filled_at: SystemTime,
    image_id: String,
}

impl Record {
    pub(super) fn read(dir: &File) -> Option<Self> {
        let mut value = [0; 256];
        let length = getxattr(path_of(dir), RECORD, &mut value).ok()?;
        let (nanoseconds, image_id) = str::from_utf8(&value[..length]).ok()?.split_once(' ')?;
        let filled_at = UNIX_EPOCH.checked_add(Duration::from_nanos(nanoseconds.parse().ok()?))?;
        Some(Self { filled_at, image_id: image_id.to_owned() })
    }

    fn write(&self, dir: &File) -> io::Result<()> {
        let nanoseconds = self.filled_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let value = format!("{nanoseconds} {}", self.image_id);
        Ok(fsetxattr(dir, RECORD, value.as_bytes(), XattrFlags::empty())?)
    }
}

/// Whether `root`/`sub` is new, or its copy is incomplete. `may_write` is false for a container
/// that mounts the claim read-only.
pub(super) fn is_due(root: &Path, sub: &Path, may_write: bool) -> io::Result<bool> {
    let Some((parent, name)) = sub.parent().zip(sub.file_name()) else { return Ok(false) };
    let parent = match open_beneath(root, parent, false) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        parent => parent?,
    };
    let dir = path_of(&parent).join(name);
    // In this order, because a copy has its lock before it changes the directory.
    Ok(is_new(&dir, may_write)? || beside(&dir, "lock").symlink_metadata().is_ok())
}

/// Whether `root`/`sub` is marked as a copy of `source`.
pub(super) fn is_from(root: &Path, sub: &Path, source: &Path) -> io::Result<bool> {
    let dir = open_beneath(root, sub, false)?;
    let mut mark = [0; libc::PATH_MAX as usize];
    let length = getxattr(path_of(&dir), FILLED, &mut mark)?;
    Ok(mark[..length] == *source.as_os_str().as_bytes())
}

/// Whether `root`/`sub` is known to have got its first files from this image.
pub(super) fn is_from_image(root: &Path, sub: &Path, image_id: &str) -> io::Result<bool> {
    let dir = File::from(open_beneath(root, sub, false)?);
    Ok(Record::read(&dir).is_some_and(|record| record.image_id == image_id))
}

/// Copies `source` to `root`/`sub` if that is due. `is_intact` confirms that the source has stayed.
pub(super) fn ensure(
    root: &Path,
    sub: &Path,
    source: &Source,
    fs_group: Option<i64>,
    is_intact: &dyn Fn() -> bool,
) -> io::Result<()> {
    let Some((parent, name)) = sub.parent().zip(sub.file_name()) else { return Ok(()) };
    let parent = File::from(open_beneath(root, parent, true)?);
    let dir = path_of(&parent).join(name);
    let lock_path = beside(&dir, "lock");
    let staging = beside(&dir, "copy");
    let lock = lock(&lock_path)?;
    remove_tree(&staging)?;
    if lock.metadata()?.len() > 0 || is_new(&dir, true)? {
        // The volume's root shows whether its driver applies `fsGroup`.
        let of_volume = root.metadata()?;
        let group = fs_group.filter(|group| *group == i64::from(of_volume.gid()));
        let filled = stage(&source.dir, &staging, group).and_then(|staged| {
            if !is_intact() {
                return Err(ErrorKind::Interrupted.into());
            }
            // A directory that cannot have its owner is as open as the volume, like a `subPath`.
            let copied = staged.metadata()?;
            let has_owner = copied.uid() == source.dir.metadata()?.uid();
            lock.set_len(1)?;
            lock.sync_all()?;
            move_in(&staged, &dir, source, if has_owner { &copied } else { &of_volume })
        });
        filled.and(remove_tree(&staging))?;
        // An NFS client may still see the file after its removal.
        lock.set_len(0)?;
    }
    tolerate(ErrorKind::NotFound, fs::remove_file(lock_path))?;
    // Otherwise a power cut could bring the lock back, and with it files that the pod has deleted.
    tolerate_refusal(File::open(path_of(&parent)).and_then(|parent| parent.sync_all()))
}

fn stage(source: &Path, staging: &Path, group: Option<i64>) -> io::Result<File> {
    let staged = ensure_dir(staging)?;
    archive::copy(&File::open(source)?, &staged, tolerate_refusal)?;
    if let Some(group) = group {
        give_to_group(&path_of(&staged).join("."), group, false)?;
    }
    syncfs(&staged)?;
    Ok(staged)
}

/// Moves the files, and gives a missing or bare `dir` the owner and mode of `model`.
fn move_in(staged: &File, dir: &Path, source: &Source, model: &fs::Metadata) -> io::Result<()> {
    let keeps_owner = dir.symlink_metadata().is_ok_and(|found| !is_bare(&found));
    let dir = &ensure_dir(dir)?;
    let has_files = fs::read_dir(path_of(staged))?.next().is_some();
    move_entries(staged, dir, MAX_DEPTH)?;
    // An image that gives neither files nor an owner leaves the directory to the next one.
    if has_files || !is_bare(model) {
        let mark = source.dir.as_os_str().as_bytes();
        tolerate_refusal(fsetxattr(dir, FILLED, mark, XattrFlags::empty()).map_err(Into::into))?;
        if let Some(image_id) = source.image_id.clone() {
            let record = Record { filled_at: dir.metadata()?.modified()?, image_id };
            tolerate_refusal(record.write(dir))?;
        }
    }
    if !keeps_owner {
        copy_owner_and_mode(model, dir)?;
    }
    tolerate_refusal(dir.sync_all())
}

/// Moves the entries of `staged` into `dir`, and replaces nothing. If both have a subdirectory of
/// the same name, its entries are moved in the same way.
fn move_entries(staged: &File, dir: &File, depth: usize) -> io::Result<()> {
    let entries = fs::read_dir(path_of(staged))?.collect::<io::Result<Vec<_>>>()?;
    for entry in entries {
        let from = entry.path();
        let to = path_of(dir).join(entry.file_name());
        if renameat_with(CWD, &from, CWD, &to, RenameFlags::NOREPLACE).is_ok() {
            continue;
        }
        let Ok(existing) = to.symlink_metadata() else {
            // NFS lacks the flag.
            fs::rename(from, to)?;
            continue;
        };
        let model = entry.metadata()?;
        if existing.is_dir() && model.is_dir() && depth > 0 {
            let subdirectory = open(&to, OFlags::DIRECTORY)?;
            move_entries(&open(&from, OFlags::DIRECTORY)?, &subdirectory, depth - 1)?;
            if is_bare(&existing) {
                copy_owner_and_mode(&model, &subdirectory)?;
            }
            // The move is not a change by a pod, so the directory gets the image's time.
            tolerate_refusal(subdirectory.set_modified(model.modified()?))?;
            tolerate_refusal(subdirectory.sync_all())?;
        }
    }
    Ok(())
}

fn copy_owner_and_mode(model: &fs::Metadata, dir: &File) -> io::Result<()> {
    tolerate_refusal(fchown(dir, Some(model.uid()), Some(model.gid())))?;
    tolerate_refusal(dir.set_permissions(model.permissions()))
}

/// Whether `dir` is missing, or has no data and was never filled.
fn is_new(dir: &Path, may_write: bool) -> io::Result<bool> {
    let dir = match open(dir, OFlags::DIRECTORY) {
        Ok(dir) => dir,
        Err(error) => return Ok(error.kind() == ErrorKind::NotFound),
    };
    let has_no_mark = match fgetxattr(&dir, FILLED, &mut [0; 0]) {
        Ok(_) => return Ok(false),
        Err(error) => error == rustix::io::Errno::NODATA,
    };
    // An NFS server may refuse root, and a copy that cannot succeed would block the container.
    let write_access = [".", ".."].map(|name| access(path_of(&dir).join(name), Access::WRITE_OK));
    let is_denied = write_access.contains(&Err(rustix::io::Errno::ACCESS));
    let is_read_only = !may_write || write_access.contains(&Err(rustix::io::Errno::ROFS));
    if (!has_no_mark || is_denied) && !is_bare(&dir.metadata()?) {
        return Ok(false);
    }

    let is_of_root = |entry: &fs::Metadata| ROOTS.contains(&entry.uid());
    let is_leftover = |entry: &fs::Metadata| {
        if is_denied || is_read_only {
            // A new directory that cannot be filled is hidden by Docker's volume, whose files are
            // deleted with the container. So any sign that somebody uses the directory counts.
            if entry.is_dir() { is_of_root(entry) } else { is_bare(entry) }
        } else if has_no_mark {
            // The mode of a mount point depends on runc's version, and an init container may run
            // `chown -R`, so neither tells anything.
            true
        } else {
            // This file system cannot store the mark. An owner is the only sign that a pod has used
            // the directory, and has deleted the image's files on purpose.
            is_of_root(entry)
        }
    };
    Ok(is_vacant(&dir, MAX_DEPTH, &is_leftover))
}

/// Whether `dir` holds only directories and empty files, which all pass `is_leftover`.
fn is_vacant(dir: &File, depth: usize, is_leftover: &dyn Fn(&fs::Metadata) -> bool) -> bool {
    let has_no_data = |entry: io::Result<fs::DirEntry>| {
        let file = open(&entry?.path(), OFlags::PATH)?;
        let found = file.metadata()?;
        let is_empty = match found.is_dir() {
            true => depth > 0 && is_vacant(&file, depth - 1, is_leftover),
            false => found.is_file() && found.len() == 0,
        };
        io::Result::Ok(is_empty && is_leftover(&found))
    };
    fs::read_dir(path_of(dir))
        .is_ok_and(|mut entries| entries.all(|entry| has_no_data(entry).unwrap_or(false)))
}

/// Whether a directory has the owner and mode that runc or a plain `mkdir` gives it, so that
/// nobody has chosen them. `fsGroup` turns that mode into 775.
fn is_bare(dir: &fs::Metadata) -> bool {
    ROOTS.contains(&dir.uid()) && matches!(dir.mode() & 0o777, 0o755 | 0o775)
}

/// Creates and locks the file. Unlike `flock`, this kind of lock also holds between an NFS server
/// and its clients.
fn lock(path: &Path) -> io::Result<File> {
    let whole =
        libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    for _ in 0..MAX_HOLDERS {
        tolerate(ErrorKind::AlreadyExists, File::create_new(path).map(drop))?;
        let attempt = || {
            // Opening a device or pipe in its place could block or have side effects.
            let found = open(path, OFlags::PATH)?;
            if !found.metadata()?.is_file() {
                return Err(io::Error::other(format!(
                    "{:?} is not a file",
                    path.file_name().unwrap_or_default()
                )));
            }
            let file = File::options().write(true).open(path_of(&found))?;
            match fcntl(&file, FcntlArg::F_OFD_SETLKW(&whole)) {
                // A file system without locks still gets its files.
                Ok(_) | Err(Errno::ENOLCK | Errno::ENOSYS | Errno::EOPNOTSUPP) => {}
                Err(error) => return Err(error.into()),
            }
            // The previous holder may have removed it.
            let is_current = path.symlink_metadata()?.ino() == file.metadata()?.ino();
            if is_current { Ok(file) } else { Err(ErrorKind::NotFound.into()) }
        };
        match attempt() {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle
                ) => {}
            locked => return locked,
        }
    }
    Err(ErrorKind::ResourceBusy.into())
}

fn beside(dir: &Path, purpose: &str) -> PathBuf {
    dir.with_file_name(format!(
        ".skiff-{purpose}-{}",
        dir.file_name().unwrap_or_default().display()
    ))
}

fn ensure_dir(path: &Path) -> io::Result<File> {
    tolerate(ErrorKind::AlreadyExists, fs::create_dir(path))?;
    open(path, OFlags::DIRECTORY)
}

pub(super) fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    Ok(rustix::fs::open(path, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown};

    use skiff_test_needs::{ROOT, skipped};

    use super::*;

    /// An image's directory with the files `a` and `b`, and an empty claim.
    struct Fixture([tempfile::TempDir; 2]);

    impl Fixture {
        fn new(owner: u32) -> Option<Self> {
            if skipped(ROOT) {
                return None;
            }
            let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
            for name in ["a", "b"] {
                fs::write(dirs[0].path().join(name), "image").unwrap();
            }
            chown(&dirs[0], Some(owner), Some(owner)).unwrap();
            fs::set_permissions(&dirs[0], fs::Permissions::from_mode(0o755)).unwrap();
            Some(Self(dirs))
        }

        fn at(&self, path: &str) -> PathBuf {
            self.0[1].path().join(path)
        }

        fn copy(&self, is_intact: &dyn Fn() -> bool) -> io::Result<()> {
            let source = Source { dir: self.0[0].path().into(), image_id: Some("first".into()) };
            ensure(&self.at(""), Path::new("data"), &source, Some(7), is_intact)
        }

        fn is_due(&self) -> bool {
            is_due(&self.at(""), Path::new("data"), true).unwrap()
        }

        fn count(&self, dir: &str) -> usize {
            fs::read_dir(self.at(dir)).unwrap().count()
        }
    }

    #[test]
    fn pods_that_start_together_copy_once() {
        let Some(claim) = Fixture::new(0) else { return };
        let first = std::sync::OnceLock::new();
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    claim.copy(&|| first.set(()).is_ok()).unwrap();
                    assert_eq!(claim.count("data"), 2);
                });
            }
        });
        assert_eq!(claim.count(""), 1);
        for file in ["data/a", "data/b"] {
            fs::remove_file(claim.at(file)).unwrap();
        }
        let has_attributes =
            rustix::fs::setxattr(claim.at(""), FILLED, b"1", XattrFlags::empty()).is_ok();
        assert_eq!(claim.is_due(), !has_attributes, "deleted files stay deleted");
        let is_from = |source| is_from(&claim.at(""), Path::new("data"), source).unwrap_or(false);
        assert_eq!([claim.0[0].path(), Path::new("/other")].map(is_from), [has_attributes, false]);
    }

    #[test]
    fn an_interrupted_copy_is_completed_and_overwrites_nothing() {
        let Some(claim) = Fixture::new(999) else { return };
        fs::write(claim.at(".skiff-lock-data"), "1").unwrap();
        for (dir, file) in [("data", "a"), (".skiff-copy-data", "b")] {
            fs::create_dir(claim.at(dir)).unwrap();
            fs::write(claim.at(dir).join(file), "other").unwrap();
        }
        assert!(claim.is_due());
        claim.copy(&|| true).unwrap();
        let texts = ["data/a", "data/b"].map(|file| fs::read_to_string(claim.at(file)).unwrap());
        assert_eq!(texts, ["other", "image"]);
        assert_eq!((claim.is_due(), claim.count("")), (false, 1));
    }

    #[test]
    fn a_failed_copy_adds_nothing_to_files_that_are_restored_later() {
        let Some(claim) = Fixture::new(999) else { return };
        claim.copy(&|| false).unwrap_err();
        fs::create_dir_all(claim.at("data/rows")).unwrap();
        assert!(claim.is_due(), "only a mount point");
        fs::write(claim.at("data/rows/1"), "restored").unwrap();
        claim.copy(&|| true).unwrap();
        assert_eq!((claim.count("data"), claim.count("")), (1, 1));
    }

    #[test]
    fn an_image_without_files_or_owner_does_not_decide() {
        let Some(claim) = Fixture::new(0) else { return };
        for name in ["a", "b"] {
            fs::remove_file(claim.0[0].path().join(name)).unwrap();
        }
        claim.copy(&|| true).unwrap();
        assert_eq!((claim.count("data"), claim.is_due()), (0, true));
    }

    #[test]
    fn an_empty_directory_is_filled_in_place_and_keeps_a_chosen_owner() {
        for (owner, expected) in [(0, (999, 7, 0o2775, 2)), (5, (5, 5, 0o755, 2))] {
            let Some(claim) = Fixture::new(999) else { return };
            chown(claim.at(""), None, Some(7)).unwrap();
            let dir = ensure_dir(&claim.at("data")).unwrap();
            fchown(&dir, Some(owner), Some(owner)).unwrap();
            dir.set_permissions(fs::Permissions::from_mode(0o755)).unwrap();
            claim.copy(&|| true).unwrap();
            let found = dir.metadata().unwrap();
            assert_eq!(
                (found.uid(), found.gid(), found.mode() & 0o7777, claim.count("data")),
                expected
            );
        }
    }

    #[test]
    fn mount_points_and_prepared_directories_do_not_stop_the_copy() {
        // The first two are left by an old and a current runc, and the third by `chown -R`.
        for (mode, owner) in [(0o755, 0), (0o644, 0), (0o644, 5)] {
            let Some(claim) = Fixture::new(999) else { return };
            let image_conf = claim.0[0].path().join("conf");
            fs::create_dir(&image_conf).unwrap();
            fs::write(image_conf.join("defaults"), "image").unwrap();
            chown(&image_conf, Some(999), None).unwrap();
            for dir in ["data", "data/conf", "data/logs"] {
                fs::create_dir(claim.at(dir)).unwrap();
                fs::set_permissions(claim.at(dir), fs::Permissions::from_mode(0o755)).unwrap();
                chown(claim.at(dir), Some(owner), None).unwrap();
            }
            let mount_point = File::create(claim.at("data/conf/mounted")).unwrap();
            mount_point.set_permissions(fs::Permissions::from_mode(mode)).unwrap();
            fchown(&mount_point, Some(owner), None).unwrap();
            // Without extended attributes, a chosen owner is the only sign of an earlier copy.
            let has_attributes =
                rustix::fs::setxattr(claim.at(""), FILLED, b"1", XattrFlags::empty()).is_ok();
            if owner != 0 && !has_attributes {
                continue;
            }

            claim.copy(&|| true).unwrap();
            assert_eq!((claim.count("data"), claim.count("data/conf")), (4, 2), "{mode:o} {owner}");
            let expected_owner = if owner == 0 { 999 } else { owner };
            for dir in ["data", "data/conf"] {
                assert_eq!(claim.at(dir).metadata().unwrap().uid(), expected_owner, "{dir}");
            }
            assert!(!claim.is_due());
        }
    }

    #[test]
    fn a_container_that_cannot_copy_uses_a_directory_that_a_pod_has_prepared() {
        let Some(claim) = Fixture::new(0) else { return };
        let is_due_if_read_only = || is_due(&claim.at(""), Path::new("data"), false).unwrap();
        fs::create_dir_all(claim.at("data/db")).unwrap();
        assert!(is_due_if_read_only(), "this may be a mount point");
        chown(claim.at("data/db"), Some(999), None).unwrap();
        assert!(!is_due_if_read_only());
    }

    #[test]
    fn a_directory_that_an_init_container_has_filled_gets_no_copy() {
        let Some(claim) = Fixture::new(999) else { return };
        fs::create_dir_all(claim.at("data/logs")).unwrap();
        fs::write(claim.at("data/logs/first"), "init").unwrap();
        assert!(!claim.is_due());
        claim.copy(&|| true).unwrap();
        assert_eq!(claim.count("data"), 1);
    }
}
