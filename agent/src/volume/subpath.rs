//! Mounts a `subPath` of a volume safely, so that no symbolic link leads out of the volume.
//!
//! A process in a pod could replace a directory with a link between the agent's check and Docker's
//! mount. So the agent opens the path with `openat2`, which does not leave the volume's root. Then
//! it bind-mounts the opened directory at a path that only the agent can write to. Docker mounts
//! that path. `openat2` needs Linux 5.6, so Skiff supports no older kernel.
//!
//! Unlike the kubelet, Skiff does not create a missing path if the pod's volume sets
//! `persistentVolumeClaim.readOnly`.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, mkdirat};

use super::mount_points::is_mount_point;
use super::mounts::{ensure_dir, in_host_namespace, unmount};

/// To mount a file inside a projected volume, the agent creates an empty file there as the mount
/// point. This mode bit distinguishes such a file from the volume's real files. It is the sticky
/// bit, which the real files never have.
pub(super) const MOUNT_POINT_MODE_BIT: u32 = 0o1000;

/// Says what happens if a path inside a volume does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IfMissing {
    /// The path is created as a directory, together with its parents.
    Create,
    Fail,
}

/// Bind-mounts `root`/`sub` at `target`.
pub(super) fn bind_sub_path(
    root: &Path,
    sub: &Path,
    target: &Path,
    if_missing: IfMissing,
) -> io::Result<()> {
    bind_opened_file(target, MsFlags::MS_REC, || open_path_inside_root(root, sub, if_missing))
}

/// Creates a mount point for `source` at `root`/`sub`, as a file or directory. This is safe only if
/// no container can write to `root`.
pub(super) fn ensure_mount_point(root: &Path, sub: &Path, source: &Path) -> io::Result<()> {
    in_host_namespace(|| {
        // Create the mount point itself if it is a directory, and otherwise only its parents.
        let dir_to_create = if source.is_dir() { sub } else { sub.parent().unwrap_or(sub) };
        open_path_inside_root(root, dir_to_create, IfMissing::Create)?;
        let mode = MOUNT_POINT_MODE_BIT | 0o644;
        match File::options().write(true).create_new(true).mode(mode).open(root.join(sub)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    })
}

/// Bind-mounts the whole volume at `target`. A container needs this separate mount if its mount
/// options differ from those of other containers.
pub(super) fn bind_whole_volume(root: &Path, target: &Path) -> io::Result<()> {
    bind_opened_file(target, MsFlags::MS_REC, || open_root(root))
}

/// Bind-mounts `root`, or its existing path `sub`, at `target`. Leaves out the mounts inside it.
pub(super) fn bind_without_inner_mounts(
    root: &Path,
    sub: Option<&Path>,
    target: &Path,
) -> io::Result<()> {
    bind_opened_file(target, MsFlags::empty(), || match sub {
        Some(sub) => open_path_inside_root(root, sub, IfMissing::Fail),
        None => open_root(root),
    })
}

fn open_root(root: &Path) -> io::Result<OwnedFd> {
    Ok(open(root, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?)
}

/// Reads at most the first `bytes` bytes of the regular file `root`/`sub`.
pub(super) fn read_file_start(root: &Path, sub: &Path, bytes: usize) -> io::Result<Vec<u8>> {
    let file = open_to_read(root, sub)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other(format!("{} is not a file", sub.display())));
    }
    let mut content = Vec::new();
    file.take(bytes as u64).read_to_end(&mut content)?;
    Ok(content)
}

/// Opens the file or directory `root`/`sub` for reading, without leaving `root`.
pub(super) fn open_to_read(root: &Path, sub: &Path) -> io::Result<File> {
    let handle = open_path_inside_root(root, sub, IfMissing::Fail)?;
    let opened = descriptor_path(&handle);
    let metadata = fs::metadata(&opened)?;
    // Reading a pipe or device could block or have side effects.
    if !metadata.is_file() && !metadata.is_dir() {
        return Err(io::Error::other(format!("{} is not a file", sub.display())));
    }
    File::open(&opened)
}

/// Returns the path of an open file in `/proc`. This path always leads to the same file, even if
/// the file is renamed or replaced with a link.
pub(super) fn descriptor_path(opened: &impl AsRawFd) -> PathBuf {
    format!("/proc/thread-self/fd/{}", opened.as_raw_fd()).into()
}

/// Bind-mounts the file or directory that `open` returns at `target`. Replaces an existing mount at
/// `target` if it shows a different file.
fn bind_opened_file(
    target: &Path,
    extra_flags: MsFlags,
    open: impl FnOnce() -> io::Result<OwnedFd> + Send,
) -> io::Result<()> {
    in_host_namespace(|| {
        let handle = open()?;
        let opened = descriptor_path(&handle);
        let source_metadata = fs::metadata(&opened)?;
        if is_mount_point(target)? {
            // Reading the metadata fails for a stale mount. Such a mount is replaced too.
            let bound = fs::metadata(target).ok().map(|bound| (bound.dev(), bound.ino()));
            if bound == Some((source_metadata.dev(), source_metadata.ino())) {
                return Ok(());
            }
            // The `subPath` may refer to another file now, for example after an update of a
            // ConfigMap. A restarted container must get the new file, so remove the old mount.
            unmount(target)?;
        }
        create_mount_point_of_type(target, source_metadata.is_dir())?;
        let flags = MsFlags::MS_BIND | extra_flags;
        Ok(mount(Some(&opened), target, None::<&str>, flags, None::<&str>)?)
    })
}

/// Creates an empty directory or file at `target`, which serves as a mount point. Replaces an
/// existing entry of the wrong type.
fn create_mount_point_of_type(target: &Path, is_dir: bool) -> io::Result<()> {
    if let Some(parent) = target.parent() {
        ensure_dir(parent, 0o750)?;
    }
    match fs::symlink_metadata(target) {
        Ok(existing) if existing.is_dir() == is_dir => return Ok(()),
        Ok(existing) if existing.is_dir() => fs::remove_dir(target)?,
        Ok(_) => fs::remove_file(target)?,
        Err(_) => {}
    }
    if is_dir { ensure_dir(target, 0o750) } else { File::create(target).map(drop) }
}

/// Opens `root`/`sub` without leaving `root`.
pub(super) fn open_path_inside_root(
    root: &Path,
    sub: &Path,
    if_missing: IfMissing,
) -> io::Result<OwnedFd> {
    let parts = sub.components().filter(|part| !matches!(part, Component::CurDir));
    let parts: Vec<_> = parts
        .map(|part| match part {
            Component::Normal(name) => Ok(name),
            _ => {
                Err(io::Error::other(format!("{} is not a path inside the volume", sub.display())))
            }
        })
        .collect::<io::Result<_>>()?;
    let real_root = root.canonicalize()?;
    // Use `O_PATH` instead of opening the directory for reading, because an NFS server may deny
    // read access to the root user.
    let root = File::from(open(root, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?);
    // New directories get the permissions of the volume's root.
    let mode = root.metadata()?.permissions().mode() & 0o7777;
    let root: OwnedFd = root.into();
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let how = OpenHow::new()
        .flags(flags)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let mut path = PathBuf::new();
    let mut current = openat2(&root, ".", how)?;
    for part in parts {
        path.push(part);
        // Resolve the whole path from the volume's root each time, because a symbolic link may
        // point to a parent directory within the volume.
        current = match openat2(&root, path.as_path(), how) {
            Err(Errno::ENOENT) if if_missing == IfMissing::Create => {
                match mkdirat(&current, part, Mode::from_bits_truncate(0o700)) {
                    // Another container with the same `subPath` may have just created the
                    // directory.
                    Err(Errno::EEXIST) => {}
                    other => other?,
                }
                let created = openat2(&root, path.as_path(), how)?;
                set_mode_through_descriptor(&created, mode)?;
                created
            }
            Err(Errno::EXDEV) => {
                // `openat2` rejects every absolute link, even if the link's target is inside the
                // volume. So resolve the link here, and try again with a relative path.
                let real = real_root.join(&path).canonicalize().unwrap_or_default();
                let Ok(inside) = real.strip_prefix(&real_root) else {
                    return Err(io::Error::other(format!(
                        "{} leads out of the volume through a symbolic link, which is not allowed",
                        sub.display()
                    )));
                };
                path = Path::new(".").join(inside);
                openat2(&root, path.as_path(), how)?
            }
            other => other?,
        };
    }
    Ok(current)
}

/// Sets the permissions of an open file, regardless of the umask. Uses the file descriptor, because
/// the file's original path may lead elsewhere by now.
fn set_mode_through_descriptor(opened: &OwnedFd, mode: u32) -> io::Result<()> {
    let path = descriptor_path(opened);
    let special = fs::metadata(&path)?.permissions().mode() & 0o7000;
    fs::set_permissions(&path, Permissions::from_mode(special | mode))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_bind_mount_can_leave_out_inner_mounts() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let [root, target] = ["boot", "target"].map(|name| dir.path().join(name));
        let inner = root.join("efi");
        fs::create_dir_all(&inner).unwrap();
        let visible = in_host_namespace(|| {
            mount(Some("tmpfs"), &inner, Some("tmpfs"), MsFlags::empty(), None::<&str>)?;
            fs::write(inner.join("loader"), "")?;
            bind_without_inner_mounts(&root, None, &target)?;
            let visible = ["efi", "efi/loader"].map(|path| target.join(path).exists());
            unmount(&target)?;
            unmount(&inner)?;
            Ok(visible)
        });
        assert_eq!(visible.unwrap(), [true, false]);
    }

    #[test]
    fn sub_paths_stay_within_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("volume");
        std::fs::create_dir_all(root.join("a/b")).unwrap();
        symlink("/etc", root.join("out")).unwrap();
        symlink("../..", root.join("up")).unwrap();
        symlink("a/b", root.join("in")).unwrap();
        symlink(root.join("a"), root.join("absolute")).unwrap();
        let cases = [
            ("absolute/b", false, true),
            ("a/b", false, true),
            ("in", false, true),
            ("./a", false, true),
            ("out", false, false),
            ("out/passwd", false, false),
            ("up", false, false),
            ("../x", false, false),
            ("/etc", false, false),
            ("new/deep", false, false),
            ("new/deep", true, true),
        ];
        for (sub, create, works) in cases {
            let if_missing = if create { IfMissing::Create } else { IfMissing::Fail };
            assert_eq!(
                open_path_inside_root(&root, Path::new(sub), if_missing).is_ok(),
                works,
                "{sub}, create {create}"
            );
        }
        std::fs::write(root.join("a/b/file"), "text").unwrap();
        let text = |sub: &str| read_file_start(&root, Path::new(sub), 3).ok();
        assert_eq!(text("in/file").as_deref(), Some(b"tex".as_slice()), "no more than asked for");
        assert_eq!((text("a"), text("out/passwd"), text("nowhere")), (None, None, None));
        let mode = |path: &str| std::fs::metadata(root.join(path)).unwrap().permissions().mode();
        assert_eq!(mode("new/deep"), mode(""), "made parts are as open as the volume");
    }
}
