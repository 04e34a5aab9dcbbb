//! Applies `fsGroup` to volumes.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;
use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, chownat, fstat, openat};
use rustix::path::Arg;
use skiff_api::pod::spec;
use skiff_util::files::tree::{self, Entry};

/// These errors are ignored, because they only leave one file unchanged. `InvalidInput` is included
/// because NFSv4 returns it if the server does not know a group.
const IGNORED_ERROR_KINDS: [ErrorKind; 8] = [
    ErrorKind::NotFound,
    ErrorKind::PermissionDenied,
    ErrorKind::ReadOnlyFilesystem,
    ErrorKind::Unsupported,
    ErrorKind::InvalidInput,
    ErrorKind::StaleNetworkFileHandle,
    ErrorKind::QuotaExceeded,
    ErrorKind::StorageFull,
];

/// A pod's `fsGroupChangePolicy`, which says when the group of a persistent volume's files is
/// changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FsGroupChangePolicy {
    /// Changes the group of all files whenever a pod starts.
    Always,
    /// Changes the group of all files only if the volume's root directory does not have the right
    /// group and permissions yet.
    OnRootMismatch,
}

impl FsGroupChangePolicy {
    /// Returns the pod's `fsGroupChangePolicy`. The default is `Always`.
    pub(super) fn from_pod(pod: &Pod) -> Self {
        let context = spec(pod).security_context.as_ref();
        match context.and_then(|context| context.fs_group_change_policy.as_deref()) {
            Some("OnRootMismatch") => Self::OnRootMismatch,
            _ => Self::Always,
        }
    }
}

/// Applies `fsGroup` to a persistent volume, unless `policy` allows skipping the change.
pub(super) fn apply_fs_group_by_policy(
    path: &Path,
    group: i64,
    policy: FsGroupChangePolicy,
) -> io::Result<()> {
    if policy == FsGroupChangePolicy::OnRootMismatch {
        let root = fs::metadata(path)?;
        let required_mode = 0o2770;
        if i64::from(root.gid()) == group
            && root.permissions().mode() & required_mode == required_mode
        {
            return Ok(());
        }
    }
    // Resolve the path first, because the path of a `local` volume may be a symbolic link.
    apply_group_recursively(&path.canonicalize()?, group, false)
}

/// Changes the group of `path` and of everything below it. The group may then read the files, and
/// may also write them unless `read_only` is true. New files inherit the group. Symbolic links are
/// not followed.
pub(super) fn apply_group_recursively(path: &Path, group: i64, read_only: bool) -> io::Result<()> {
    let group = u32::try_from(group).map_err(io::Error::other)?;
    let enter = |entry: &Entry<'_>| {
        ignore_refused_change(apply_group_to_file(entry.parent, entry.name, group, read_only))
            .map(|()| true)
    };
    tree::walk(path, enter, |_, _| Ok(()))?;
    // Change the root directory last, because the policy `OnRootMismatch` treats a correct root as
    // proof that all other files are correct.
    ignore_refused_change(apply_group_to_file(CWD, path, group, read_only))
}

/// Ignores the error if a file system refuses to change a file's metadata. Some file systems have
/// no owners, and some files are immutable. The pod may not need the change, so such an error must
/// not keep it from starting.
pub(super) fn ignore_refused_change(changed: io::Result<()>) -> io::Result<()> {
    match changed {
        Err(error) if IGNORED_ERROR_KINDS.contains(&error.kind()) => Ok(()),
        other => other,
    }
}

/// Changes the group and the mode of one file through a file descriptor. A path would be unsafe.
/// Between the check and the change, a process in the pod could replace the file with a link to a
/// host file.
fn apply_group_to_file(
    parent: BorrowedFd<'_>,
    name: impl Arg,
    group: u32,
    read_only: bool,
) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = openat(parent, name, flags, Mode::empty())?;
    let stat = fstat(&opened)?;
    let kind = FileType::from_raw_mode(stat.st_mode);
    chownat(&opened, c"", None, Some(Gid::from_raw(group)), AtFlags::EMPTY_PATH)?;
    if kind == FileType::Symlink {
        return Ok(());
    }
    let mut mode = stat.st_mode | if read_only { 0o440 } else { 0o660 };
    if kind == FileType::Directory {
        mode |= 0o2110;
    }
    let path = format!("/proc/thread-self/fd/{}", opened.as_raw_fd());
    fs::set_permissions(path, Permissions::from_mode(mode & 0o7777))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_applies_recursively_without_following_links() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        let outside = dir.path().join("outside");
        fs::create_dir_all(volume.join("a")).unwrap();
        fs::write(&outside, "").unwrap();
        fs::write(volume.join("a/file"), "").unwrap();
        for file in [&outside, &volume.join("a/file")] {
            fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap();
        }
        std::os::unix::fs::symlink(&outside, volume.join("a/link")).unwrap();
        let mut current_dir = fs::File::open(&volume).unwrap().into();
        for _ in 0..5_000 {
            rustix::fs::mkdirat(&current_dir, c"d", Mode::RWXU).unwrap();
            current_dir = openat(&current_dir, c"d", OFlags::CLOEXEC, Mode::empty()).unwrap();
        }
        drop(current_dir);
        let group = i64::from(nix::unistd::getegid().as_raw());
        let thread = std::thread::Builder::new().stack_size(256 << 10);
        let root = volume.clone();
        thread
            .spawn(move || apply_group_recursively(&root, group, false))
            .unwrap()
            .join()
            .unwrap()
            .unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode(&volume.join("a/file")), 0o660);
        assert_eq!(mode(&volume.join("d/d/d")) & 0o2770, 0o2770);
        assert_eq!(mode(&outside), 0o600);
        skiff_util::files::remove_tree(&volume).unwrap();
    }

    #[test]
    fn on_root_mismatch_skips_volumes_with_the_right_group() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let group = i64::from(nix::unistd::getegid().as_raw());
        apply_fs_group_by_policy(dir.path(), group, FsGroupChangePolicy::OnRootMismatch).unwrap();
        let mode = || fs::metadata(&file).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            mode() & 0o660,
            0o660,
            "the root directory did not match, so all files are changed"
        );
        fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
        apply_fs_group_by_policy(dir.path(), group, FsGroupChangePolicy::OnRootMismatch).unwrap();
        assert_eq!(mode(), 0o600);
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(dir.path(), &link).unwrap();
        apply_fs_group_by_policy(&link, group, FsGroupChangePolicy::Always).unwrap();
        assert_eq!(mode() & 0o660, 0o660);
    }
}
