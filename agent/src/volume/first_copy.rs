//! Makes the *first copy*, which fills a new directory on a claim with the files at an image's
//! `VOLUME` path. This happens once for each directory. All functions here block.
//!
//! The files are first copied to `.skiff-copy-NAME` beside the directory. Then each file is moved
//! into the directory, unless a file with its name already exists there. The directory itself is
//! never replaced, because that would detach a running container's mount of it.
//!
//! The lock file `.skiff-lock-NAME` exists during the copy. Other pods wait for its lock, even on
//! other nodes. The lock file is not empty while files are being moved. So if a crash interrupts
//! the move, the next start of a container notices that and completes the move.
//!
//! Init containers with other images run before the copy, so that they can fill the directory
//! instead. Subdirectories and empty files do not count as content, because mounts and `mkdir`
//! leave them behind.
//!
//! Pods may change the claim's files at any time, so all paths start at directories that are
//! already open.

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
use skiff_util::files::remove_tree;

use super::archive;
use super::ownership::{apply_group_recursively, ignore_refused_change};
use super::subpath::{IfMissing, descriptor_path, open_path_inside_root};
use crate::error::ignore_error_kind;

/// This extended attribute marks a directory that has already received an image's files from Skiff.
/// If a pod empties the directory, it is then not mistaken for a new directory. The value is the
/// source path of the copy.
const FILLED_ATTRIBUTE: &str = "user.skiff.filled";
/// The extended attribute that stores the [`ImageCopyRecord`]. Its value consists of the
/// nanoseconds since 1970, a space, and the image's ID.
pub(super) const RECORD_ATTRIBUTE: &str = "user.skiff.first-copy";
/// The user IDs of root and of `nobody`. An NFS server with `root_squash` maps root to `nobody`.
const ROOT_USER_IDS: [u32; 2] = [0, 65534];
/// The maximum number of attempts to get the lock file while other pods get it first. A pod holds
/// this lock while it copies an image's files to a claim. After the last attempt, the container's
/// start fails and is retried.
const MAX_LOCK_ATTEMPTS: usize = 100;
/// The agent examines a directory on a claim only to this depth. If there are deeper
/// subdirectories, the agent assumes that the directory contains a pod's data. It then copies no
/// files into the directory.
const MAX_DEPTH: usize = 16;

/// Describes the files that an image has at a `VOLUME` path. The agent copies them into a new
/// directory on a claim's volume.
pub(crate) struct CopySource {
    /// The host directory that contains the image's files to copy.
    pub(crate) dir: PathBuf,
    /// The ID of the image that the files come from. It is `None` if a container may have changed
    /// the files.
    pub(crate) image_id: Option<String>,
}

/// Records when a directory received the files of an image, and which image that was.
pub(super) struct ImageCopyRecord {
    /// The time at which the image's files were copied into the directory. It comes from the clock
    /// of the claim's file system, so that it can be compared with the modification times of files.
    pub(super) filled_at: SystemTime,
    image_id: String,
}

impl ImageCopyRecord {
    pub(super) fn read(dir: &File) -> Option<Self> {
        let mut value = [0; 256];
        let length = getxattr(descriptor_path(dir), RECORD_ATTRIBUTE, &mut value).ok()?;
        let (nanoseconds, image_id) = str::from_utf8(&value[..length]).ok()?.split_once(' ')?;
        let filled_at = UNIX_EPOCH.checked_add(Duration::from_nanos(nanoseconds.parse().ok()?))?;
        Some(Self { filled_at, image_id: image_id.to_owned() })
    }

    fn write(&self, dir: &File) -> io::Result<()> {
        let nanoseconds = self.filled_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let value = format!("{nanoseconds} {}", self.image_id);
        Ok(fsetxattr(dir, RECORD_ATTRIBUTE, value.as_bytes(), XattrFlags::empty())?)
    }
}

/// Returns whether the image's files must still be copied into the directory `root`/`sub`. That is
/// so if the directory is new, or if an earlier copy is incomplete. `may_write` is false for a
/// container that mounts the claim read-only.
pub(super) fn needs_files_from_image(root: &Path, sub: &Path, may_write: bool) -> io::Result<bool> {
    let Some((parent, name)) = sub.parent().zip(sub.file_name()) else { return Ok(false) };
    let parent = match open_path_inside_root(root, parent, IfMissing::Fail) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        parent => parent?,
    };
    let dir = descriptor_path(&parent).join(name);
    // Another pod may be copying the image's files right now. That pod creates its lock file before
    // it changes the directory. So check the directory first and the lock file second. If the other
    // pod has already changed the directory, the second check finds its lock file.
    Ok(is_new_directory(&dir, may_write)? || sibling_path(&dir, "lock").symlink_metadata().is_ok())
}

/// Returns whether the extended attribute of `root`/`sub` says that its files were copied from
/// `source`.
pub(super) fn is_copied_from(root: &Path, sub: &Path, source: &Path) -> io::Result<bool> {
    let dir = open_path_inside_root(root, sub, IfMissing::Fail)?;
    let mut attribute = [0; libc::PATH_MAX as usize];
    let length = getxattr(descriptor_path(&dir), FILLED_ATTRIBUTE, &mut attribute)?;
    Ok(attribute[..length] == *source.as_os_str().as_bytes())
}

/// Returns whether Skiff copied files from the image `image_id` into `root`/`sub` when that
/// directory was new. Returns `false` if the directory has no record of that.
pub(super) fn is_from_image(root: &Path, sub: &Path, image_id: &str) -> io::Result<bool> {
    let dir = File::from(open_path_inside_root(root, sub, IfMissing::Fail)?);
    Ok(ImageCopyRecord::read(&dir).is_some_and(|record| record.image_id == image_id))
}

/// Copies the image's files from `source` to `root`/`sub`, if that directory is new or an earlier
/// copy is incomplete. Before the files are moved into the directory, `is_source_intact` must
/// confirm that the source still exists.
pub(super) fn ensure_image_files_copied(
    root: &Path,
    sub: &Path,
    source: &CopySource,
    fs_group: Option<i64>,
    is_source_intact: &dyn Fn() -> bool,
) -> io::Result<()> {
    let Some((parent, name)) = sub.parent().zip(sub.file_name()) else { return Ok(()) };
    let parent = File::from(open_path_inside_root(root, parent, IfMissing::Create)?);
    let dir = descriptor_path(&parent).join(name);
    let lock_path = sibling_path(&dir, "lock");
    let staging = sibling_path(&dir, "copy");
    let lock = acquire_lock_file(&lock_path)?;
    remove_tree(&staging)?;
    let was_interrupted = lock.metadata()?.len() > 0;
    if was_interrupted || is_new_directory(&dir, true)? {
        // `fsGroup` does not apply to every kind of volume. Where it applies, the volume's root
        // directory has already been given that group. So give the group to the copied files only
        // if the root directory has it.
        let root_metadata = root.metadata()?;
        let group = fs_group.filter(|group| *group == i64::from(root_metadata.gid()));
        let filled = copy_to_staging_dir(&source.dir, &staging, group).and_then(|staged| {
            if !is_source_intact() {
                return Err(ErrorKind::Interrupted.into());
            }
            // The new directory should get the owner and mode that it has in the image. If the file
            // system did not allow setting that owner, use the owner and mode of the volume's root
            // instead. The directory is then as accessible as a new `subPath` directory.
            let copied = staged.metadata()?;
            let has_owner = copied.uid() == source.dir.metadata()?.uid();
            lock.set_len(1)?;
            lock.sync_all()?;
            let model = if has_owner { &copied } else { &root_metadata };
            move_staged_files(&staged, &dir, source, model)
        });
        filled.and(remove_tree(&staging))?;
        // Empty the lock file, because an NFS client may still see the file after its removal.
        lock.set_len(0)?;
    }
    ignore_error_kind(ErrorKind::NotFound, fs::remove_file(lock_path))?;
    // Write the removal of `.skiff-lock-NAME` to disk. Otherwise a power cut could bring that lock
    // file back. The agent would then copy the image's files again, and so restore files that the
    // pod has deleted.
    ignore_refused_change(File::open(descriptor_path(&parent)).and_then(|parent| parent.sync_all()))
}

fn copy_to_staging_dir(source: &Path, staging: &Path, group: Option<i64>) -> io::Result<File> {
    let staged = create_and_open_dir(staging)?;
    archive::copy_tree(&File::open(source)?, &staged, ignore_refused_change)?;
    if let Some(group) = group {
        apply_group_recursively(&descriptor_path(&staged).join("."), group, false)?;
    }
    syncfs(&staged)?;
    Ok(staged)
}

/// Moves the copied files from the temporary directory `staged` into `dir`. `model` has the owner
/// and mode that `dir` should get. They are set only if `dir` is missing or still has the default
/// owner and mode.
fn move_staged_files(
    staged: &File,
    dir: &Path,
    source: &CopySource,
    model: &fs::Metadata,
) -> io::Result<()> {
    let keeps_owner =
        dir.symlink_metadata().is_ok_and(|metadata| !has_default_owner_and_mode(&metadata));
    let dir = &create_and_open_dir(dir)?;
    let has_files = fs::read_dir(descriptor_path(staged))?.next().is_some();
    move_entries(staged, dir, MAX_DEPTH)?;
    // Mark the directory as having received an image's files. Skip this if the image has no files
    // there, and no special owner or mode. A container with another image can then still copy its
    // files into the directory.
    if has_files || !has_default_owner_and_mode(model) {
        let source_path = source.dir.as_os_str().as_bytes();
        ignore_refused_change(
            fsetxattr(dir, FILLED_ATTRIBUTE, source_path, XattrFlags::empty()).map_err(Into::into),
        )?;
        if let Some(image_id) = source.image_id.clone() {
            let record = ImageCopyRecord { filled_at: dir.metadata()?.modified()?, image_id };
            ignore_refused_change(record.write(dir))?;
        }
    }
    if !keeps_owner {
        copy_owner_and_mode(model, dir)?;
    }
    ignore_refused_change(dir.sync_all())
}

/// Moves the entries of `staged` into `dir`, without replacing any existing entry. If both
/// directories have a subdirectory with the same name, the entries of that subdirectory are moved
/// in the same way.
fn move_entries(staged: &File, dir: &File, depth: usize) -> io::Result<()> {
    let entries = fs::read_dir(descriptor_path(staged))?.collect::<io::Result<Vec<_>>>()?;
    for entry in entries {
        let from = entry.path();
        let to = descriptor_path(dir).join(entry.file_name());
        if renameat_with(CWD, &from, CWD, &to, RenameFlags::NOREPLACE).is_ok() {
            continue;
        }
        let Ok(existing) = to.symlink_metadata() else {
            // The rename has failed although nothing exists at `to`. That happens on NFS, which
            // does not support `RENAME_NOREPLACE`. Use a plain rename.
            fs::rename(from, to)?;
            continue;
        };
        let model = entry.metadata()?;
        if existing.is_dir() && model.is_dir() && depth > 0 {
            let subdirectory = open_no_follow(&to, OFlags::DIRECTORY)?;
            move_entries(&open_no_follow(&from, OFlags::DIRECTORY)?, &subdirectory, depth - 1)?;
            if has_default_owner_and_mode(&existing) {
                copy_owner_and_mode(&model, &subdirectory)?;
            }
            // Moving files into the subdirectory has changed its modification time, which would
            // later look like a change by a pod. So give the subdirectory the modification time
            // that it has in the image.
            ignore_refused_change(subdirectory.set_modified(model.modified()?))?;
            ignore_refused_change(subdirectory.sync_all())?;
        }
    }
    Ok(())
}

fn copy_owner_and_mode(model: &fs::Metadata, dir: &File) -> io::Result<()> {
    ignore_refused_change(fchown(dir, Some(model.uid()), Some(model.gid())))?;
    ignore_refused_change(dir.set_permissions(model.permissions()))
}

/// Returns whether `dir` is missing, or contains no data and has never received the files of an
/// image.
fn is_new_directory(dir: &Path, may_write: bool) -> io::Result<bool> {
    let dir = match open_no_follow(dir, OFlags::DIRECTORY) {
        Ok(dir) => dir,
        Err(error) => return Ok(error.kind() == ErrorKind::NotFound),
    };
    let is_known_unfilled = match fgetxattr(&dir, FILLED_ATTRIBUTE, &mut [0; 0]) {
        Ok(_) => return Ok(false),
        Err(error) => error == rustix::io::Errno::NODATA,
    };
    // Check whether the agent may write here, because an NFS server may deny that to root. Copying
    // the image's files would then fail every time, and the container would never start.
    let write_access =
        [".", ".."].map(|name| access(descriptor_path(&dir).join(name), Access::WRITE_OK));
    let is_denied = write_access.contains(&Err(rustix::io::Errno::ACCESS));
    let is_read_only = !may_write || write_access.contains(&Err(rustix::io::Errno::ROFS));
    if (!is_known_unfilled || is_denied) && !has_default_owner_and_mode(&dir.metadata()?) {
        return Ok(false);
    }

    let is_owned_by_root = |entry: &fs::Metadata| ROOT_USER_IDS.contains(&entry.uid());
    let is_leftover = |entry: &fs::Metadata| {
        if is_denied || is_read_only {
            // The agent cannot copy the image's files into this directory. If the directory counted
            // as new, the container would get an anonymous Docker volume instead. The files in that
            // volume are deleted with the container. So treat the directory as used if there is any
            // sign of use.
            if entry.is_dir() { is_owned_by_root(entry) } else { has_default_owner_and_mode(entry) }
        } else if is_known_unfilled {
            // The directory has never received an image's files, so accept any empty file or
            // subdirectory. Their mode and owner prove nothing. The mode of a mount point depends
            // on runc's version, and an init container may have run `chown -R`.
            true
        } else {
            // This file system has no extended attributes, so it is unknown whether the directory
            // once received an image's files. A pod may have deleted those files on purpose. The
            // only sign of such a pod is a file or subdirectory that root does not own.
            is_owned_by_root(entry)
        }
    };
    Ok(contains_only_unused_empty_entries(&dir, MAX_DEPTH, &is_leftover))
}

/// Returns whether `dir` contains only directories and empty files, and `is_leftover` accepts all
/// of them.
fn contains_only_unused_empty_entries(
    dir: &File,
    depth: usize,
    is_leftover: &dyn Fn(&fs::Metadata) -> bool,
) -> bool {
    let has_no_data = |entry: io::Result<fs::DirEntry>| {
        let file = open_no_follow(&entry?.path(), OFlags::PATH)?;
        let metadata = file.metadata()?;
        let is_empty = match metadata.is_dir() {
            true => depth > 0 && contains_only_unused_empty_entries(&file, depth - 1, is_leftover),
            false => metadata.is_file() && metadata.len() == 0,
        };
        io::Result::Ok(is_empty && is_leftover(&metadata))
    };
    fs::read_dir(descriptor_path(dir))
        .is_ok_and(|mut entries| entries.all(|entry| has_no_data(entry).unwrap_or(false)))
}

/// Returns whether a directory still has the owner and mode that runc or a plain `mkdir` gives it.
/// Such values can be overwritten, because no user has set them on purpose. The default mode is
/// 755, or 775 after `fsGroup` was applied.
fn has_default_owner_and_mode(dir: &fs::Metadata) -> bool {
    ROOT_USER_IDS.contains(&dir.uid()) && matches!(dir.mode() & 0o777, 0o755 | 0o775)
}

/// Creates the lock file and waits for its lock. This is an `fcntl` lock. Unlike `flock`, it also
/// works between an NFS server and its clients.
fn acquire_lock_file(path: &Path) -> io::Result<File> {
    let whole_file_lock =
        libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    for _ in 0..MAX_LOCK_ATTEMPTS {
        ignore_error_kind(ErrorKind::AlreadyExists, File::create_new(path).map(drop))?;
        let attempt = || {
            // Check the file's type first. A pod may have replaced the lock file with a device or a
            // pipe, and opening such a file could block or have side effects.
            let handle = open_no_follow(path, OFlags::PATH)?;
            if !handle.metadata()?.is_file() {
                return Err(io::Error::other(format!(
                    "the lock file {:?} is not a regular file",
                    path.file_name().unwrap_or_default()
                )));
            }
            let file = File::options().write(true).open(descriptor_path(&handle))?;
            match fcntl(&file, FcntlArg::F_OFD_SETLKW(&whole_file_lock)) {
                // If the file system does not support locks, make the copy without a lock.
                Ok(_) | Err(Errno::ENOLCK | Errno::ENOSYS | Errno::EOPNOTSUPP) => {}
                Err(error) => return Err(error.into()),
            }
            // The previous holder of the lock may have removed the file while this thread waited.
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

/// Returns the path `.skiff-PURPOSE-NAME` beside the directory `dir`, whose name is `NAME`.
fn sibling_path(dir: &Path, purpose: &str) -> PathBuf {
    dir.with_file_name(format!(
        ".skiff-{purpose}-{}",
        dir.file_name().unwrap_or_default().display()
    ))
}

fn create_and_open_dir(path: &Path) -> io::Result<File> {
    ignore_error_kind(ErrorKind::AlreadyExists, fs::create_dir(path))?;
    open_no_follow(path, OFlags::DIRECTORY)
}

pub(super) fn open_no_follow(path: &Path, flags: OFlags) -> io::Result<File> {
    Ok(rustix::fs::open(path, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown};

    use skiff_test_needs::{ROOT, skipped};

    use super::*;

    /// Two test directories: an image's directory with the files `a` and `b`, and an empty claim.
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

        fn path_on_claim(&self, path: &str) -> PathBuf {
            self.0[1].path().join(path)
        }

        fn run_first_copy(&self, is_intact: &dyn Fn() -> bool) -> io::Result<()> {
            let source =
                CopySource { dir: self.0[0].path().into(), image_id: Some("first".into()) };
            ensure_image_files_copied(
                &self.path_on_claim(""),
                Path::new("data"),
                &source,
                Some(7),
                is_intact,
            )
        }

        fn needs_copy(&self) -> bool {
            needs_files_from_image(&self.path_on_claim(""), Path::new("data"), true).unwrap()
        }

        fn count_entries(&self, dir: &str) -> usize {
            fs::read_dir(self.path_on_claim(dir)).unwrap().count()
        }
    }

    #[test]
    fn pods_that_start_together_copy_once() {
        let Some(claim) = Fixture::new(0) else { return };
        let first = std::sync::OnceLock::new();
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    claim.run_first_copy(&|| first.set(()).is_ok()).unwrap();
                    assert_eq!(claim.count_entries("data"), 2);
                });
            }
        });
        assert_eq!(claim.count_entries(""), 1);
        for file in ["data/a", "data/b"] {
            fs::remove_file(claim.path_on_claim(file)).unwrap();
        }
        let has_attributes = rustix::fs::setxattr(
            claim.path_on_claim(""),
            FILLED_ATTRIBUTE,
            b"1",
            XattrFlags::empty(),
        )
        .is_ok();
        assert_eq!(claim.needs_copy(), !has_attributes, "deleted files stay deleted");
        let is_from = |source| {
            is_copied_from(&claim.path_on_claim(""), Path::new("data"), source).unwrap_or(false)
        };
        assert_eq!([claim.0[0].path(), Path::new("/other")].map(is_from), [has_attributes, false]);
    }

    #[test]
    fn an_interrupted_copy_is_completed_and_overwrites_nothing() {
        let Some(claim) = Fixture::new(999) else { return };
        fs::write(claim.path_on_claim(".skiff-lock-data"), "1").unwrap();
        for (dir, file) in [("data", "a"), (".skiff-copy-data", "b")] {
            fs::create_dir(claim.path_on_claim(dir)).unwrap();
            fs::write(claim.path_on_claim(dir).join(file), "other").unwrap();
        }
        assert!(claim.needs_copy());
        claim.run_first_copy(&|| true).unwrap();
        let texts =
            ["data/a", "data/b"].map(|file| fs::read_to_string(claim.path_on_claim(file)).unwrap());
        assert_eq!(texts, ["other", "image"]);
        assert_eq!((claim.needs_copy(), claim.count_entries("")), (false, 1));
    }

    #[test]
    fn a_failed_copy_adds_nothing_to_files_that_are_restored_later() {
        let Some(claim) = Fixture::new(999) else { return };
        claim.run_first_copy(&|| false).unwrap_err();
        fs::create_dir_all(claim.path_on_claim("data/rows")).unwrap();
        assert!(claim.needs_copy(), "only a mount point");
        fs::write(claim.path_on_claim("data/rows/1"), "restored").unwrap();
        claim.run_first_copy(&|| true).unwrap();
        assert_eq!((claim.count_entries("data"), claim.count_entries("")), (1, 1));
    }

    #[test]
    fn an_image_without_files_or_owner_does_not_decide() {
        let Some(claim) = Fixture::new(0) else { return };
        for name in ["a", "b"] {
            fs::remove_file(claim.0[0].path().join(name)).unwrap();
        }
        claim.run_first_copy(&|| true).unwrap();
        assert_eq!((claim.count_entries("data"), claim.needs_copy()), (0, true));
    }

    #[test]
    fn an_empty_directory_is_filled_in_place_and_keeps_a_chosen_owner() {
        for (owner, expected) in [(0, (999, 7, 0o2775, 2)), (5, (5, 5, 0o755, 2))] {
            let Some(claim) = Fixture::new(999) else { return };
            chown(claim.path_on_claim(""), None, Some(7)).unwrap();
            let dir = create_and_open_dir(&claim.path_on_claim("data")).unwrap();
            fchown(&dir, Some(owner), Some(owner)).unwrap();
            dir.set_permissions(fs::Permissions::from_mode(0o755)).unwrap();
            claim.run_first_copy(&|| true).unwrap();
            let metadata = dir.metadata().unwrap();
            assert_eq!(
                (
                    metadata.uid(),
                    metadata.gid(),
                    metadata.mode() & 0o7777,
                    claim.count_entries("data")
                ),
                expected
            );
        }
    }

    #[test]
    fn mount_points_and_prepared_directories_do_not_stop_the_copy() {
        // The first two cases are mount points that an old and a current runc leave behind. The
        // third case is the result of `chown -R`.
        for (mode, owner) in [(0o755, 0), (0o644, 0), (0o644, 5)] {
            let Some(claim) = Fixture::new(999) else { return };
            let image_conf = claim.0[0].path().join("conf");
            fs::create_dir(&image_conf).unwrap();
            fs::write(image_conf.join("defaults"), "image").unwrap();
            chown(&image_conf, Some(999), None).unwrap();
            for dir in ["data", "data/conf", "data/logs"] {
                fs::create_dir(claim.path_on_claim(dir)).unwrap();
                fs::set_permissions(claim.path_on_claim(dir), fs::Permissions::from_mode(0o755))
                    .unwrap();
                chown(claim.path_on_claim(dir), Some(owner), None).unwrap();
            }
            let mount_point = File::create(claim.path_on_claim("data/conf/mounted")).unwrap();
            mount_point.set_permissions(fs::Permissions::from_mode(mode)).unwrap();
            fchown(&mount_point, Some(owner), None).unwrap();
            // Without extended attributes, an owner other than root is the only sign of an earlier
            // copy.
            let has_attributes = rustix::fs::setxattr(
                claim.path_on_claim(""),
                FILLED_ATTRIBUTE,
                b"1",
                XattrFlags::empty(),
            )
            .is_ok();
            if owner != 0 && !has_attributes {
                continue;
            }

            claim.run_first_copy(&|| true).unwrap();
            assert_eq!(
                (claim.count_entries("data"), claim.count_entries("data/conf")),
                (4, 2),
                "{mode:o} {owner}"
            );
            let expected_owner = if owner == 0 { 999 } else { owner };
            for dir in ["data", "data/conf"] {
                assert_eq!(
                    claim.path_on_claim(dir).metadata().unwrap().uid(),
                    expected_owner,
                    "{dir}"
                );
            }
            assert!(!claim.needs_copy());
        }
    }

    #[test]
    fn a_container_that_cannot_copy_uses_a_directory_that_a_pod_has_prepared() {
        let Some(claim) = Fixture::new(0) else { return };
        let is_due_if_read_only =
            || needs_files_from_image(&claim.path_on_claim(""), Path::new("data"), false).unwrap();
        fs::create_dir_all(claim.path_on_claim("data/db")).unwrap();
        assert!(is_due_if_read_only(), "this may be a mount point");
        chown(claim.path_on_claim("data/db"), Some(999), None).unwrap();
        assert!(!is_due_if_read_only());
    }

    #[test]
    fn a_directory_that_an_init_container_has_filled_gets_no_copy() {
        let Some(claim) = Fixture::new(999) else { return };
        fs::create_dir_all(claim.path_on_claim("data/logs")).unwrap();
        fs::write(claim.path_on_claim("data/logs/first"), "init").unwrap();
        assert!(!claim.needs_copy());
        claim.run_first_copy(&|| true).unwrap();
        assert_eq!(claim.count_entries("data"), 1);
    }
}
