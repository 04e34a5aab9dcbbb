//! Creates directories, tmpfs mounts and bind mounts in Docker's mount namespace.
//!
//! In a lab, the agent may run in a separate mount namespace, whose mounts Docker would not see. So
//! mounts are created on a thread that has entered the host's initial mount namespace.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use parking_lot::Mutex;

use super::mount_points::{is_mount_point, mounts_below, outermost_mount_points};
use super::run_blocking;

pub(crate) use super::hanging::{
    RESPONSE_TIMEOUT, detach_and_remove_tree, run_on_host, run_while_aborting_hung_mounts,
    run_with_hang_timeout,
};

/// The maximum number of stacked mounts that are removed from one path. Usually there are only one
/// or two.
const MAX_STACKED_MOUNTS: usize = 16;

/// Creates a directory with exactly this mode, unless the directory exists. Do not use this
/// function on a network mount: all callers share one lock, so a hanging mount would block them
/// all.
pub(crate) fn ensure_dir(dir: &Path, mode: u32) -> io::Result<()> {
    ensure_dir_with_group(dir, mode, None)
}

/// Creates a directory with this mode and group. An existing directory is not changed.
///
/// The directory is prepared under a temporary name and then renamed, so an interrupted agent
/// leaves no incomplete directory.
pub(super) fn ensure_dir_with_group(dir: &Path, mode: u32, group: Option<u32>) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        ensure_dir(parent, 0o755)?;
    }
    // The directory is created under a temporary name, and then renamed to `dir`. Let only one
    // thread do this at a time. Otherwise a second thread could replace the first thread's new
    // directory, because a rename replaces an empty directory.
    static CREATING: Mutex<()> = Mutex::new(());
    let _creating = CREATING.lock();
    if dir.is_dir() {
        return Ok(());
    }
    let temporary_dir = dir.with_file_name(".skiff-new-directory");
    match fs::create_dir(&temporary_dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    if group.is_some() {
        chown(&temporary_dir, None, group)?;
    }
    // Set the mode explicitly, because the umask may have removed bits when the directory was
    // created.
    fs::set_permissions(&temporary_dir, Permissions::from_mode(mode))?;
    match fs::rename(&temporary_dir, dir) {
        // Another task has created the directory meanwhile.
        Err(_) if dir.is_dir() => Ok(()),
        other => other,
    }
}

/// Mounts a tmpfs at `dir`, unless `dir` is already a mount point.
///
/// If the kernel supports the option `noswap`, the tmpfs is never swapped to disk.
pub(super) fn ensure_tmpfs(dir: &Path, options: &str) -> io::Result<()> {
    ensure_mount(dir, "tmpfs", &format!("{options},noswap"))
        .or_else(|_| ensure_mount(dir, "tmpfs", options))
}

/// Mounts a file system that needs no device, such as tmpfs, at `dir`. Does nothing if `dir` is
/// already a mount point.
pub(super) fn ensure_mount(dir: &Path, kind: &str, options: &str) -> io::Result<()> {
    in_host_namespace(|| {
        if is_mount_point(dir)? {
            return Ok(());
        }
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        Ok(mount(Some(kind), dir, Some(kind), flags, Some(options))?)
    })
}

/// Returns whether something is mounted at `path`. Sends no request to the server of a network
/// mount.
pub(crate) async fn is_mounted(path: &Path) -> io::Result<bool> {
    let path = path.to_owned();
    run_blocking(move || in_host_namespace(|| is_mount_point(&path))).await
}

/// Bind-mounts the directory `source` at `target`, unless `target` is already a mount point. Fails
/// if this takes too long.
pub(crate) async fn bind_mount_with_timeout(source: &Path, target: &Path) -> io::Result<()> {
    let source = source.to_owned();
    run_with_hang_timeout(target, RESPONSE_TIMEOUT, move |target| {
        ensure_bind_mount(&source, target)
    })
    .await
}

pub(super) fn ensure_bind_mount(source: &Path, target: &Path) -> io::Result<()> {
    in_host_namespace(|| {
        if is_mount_point(target)? {
            return Ok(());
        }
        ensure_dir(target, 0o750)?;
        Ok(mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
    })
}

/// Creates the directory `target`, and mounts `source` there by running the host's `mount` command.
pub(super) async fn run_mount_command(
    kind: &str,
    source: &str,
    options: &str,
    target: &Path,
    limit: Duration,
) -> io::Result<()> {
    let mount_point = target.to_owned();
    run_blocking(move || in_host_namespace(|| ensure_dir(&mount_point, 0o750))).await?;
    let options = if options.is_empty() { "defaults" } else { options };
    let target_text = target.to_string_lossy();
    run_on_host("mount", &["-t", kind, "-o", options, "--", source, &*target_text], limit).await?;
    if is_mounted(target).await? {
        return Ok(());
    }
    Err(io::Error::other("the mount command reported success, but mounted nothing"))
}

/// Unmounts everything in a directory, and then removes the directory. Unmounting comes first, so
/// that host files that are mounted there are not deleted. Succeeds if the directory does not
/// exist.
///
/// Both steps run in the host's mount namespace. In a lab, the agent has its own mount namespace. A
/// mount can still exist there after it was unmounted on the host. If the agent removed the
/// directory in its own namespace, it would delete the files of that mount.
pub(crate) fn unmount_and_remove_tree(dir: &Path) -> io::Result<()> {
    in_host_namespace(|| {
        unmount_below(dir)?;
        skiff_util::files::remove_tree(dir)
    })
}

/// Unmounts everything at and below `dir`.
fn unmount_below(dir: &Path) -> io::Result<()> {
    for _ in 0..MAX_STACKED_MOUNTS {
        let points = outermost_mount_points(dir)?;
        if points.is_empty() {
            return Ok(());
        }
        points.iter().try_for_each(|point| unmount(point))?;
    }
    let message = format!("cannot remove {}, because something is mounted in it", dir.display());
    Err(io::Error::new(io::ErrorKind::ResourceBusy, message))
}

/// Removes the topmost mount at `point`, together with all mounts inside it.
pub(crate) fn unmount(point: &Path) -> io::Result<()> {
    make_mounts_private(point)?;
    // The unmount is lazy, so that a process with open files cannot delay the removal.
    Ok(umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?)
}

/// Makes the mounts at and below `point` private. Call this before an unmount. The mount may be a
/// shared copy of a `hostPath`. Without this call, the unmount would then propagate to the host's
/// mounts inside that path.
pub(super) fn make_mounts_private(point: &Path) -> io::Result<()> {
    let private = MsFlags::MS_PRIVATE | MsFlags::MS_REC;
    match mount(None::<&str>, point, None::<&str>, private, None::<&str>) {
        // A stale mount cannot be changed, but it can still be unmounted, so ignore this error.
        Err(nix::errno::Errno::ESTALE) => Ok(()),
        other => Ok(other?),
    }
}

/// Makes all mounts at and below `dir` read-only. Also makes them private, so that later mounts do
/// not propagate into them. These mounts must not be shared with any other path.
pub(super) fn make_mounts_read_only(dir: &Path) -> io::Result<()> {
    in_host_namespace(|| {
        let private = MsFlags::MS_PRIVATE | MsFlags::MS_REC;
        mount(None::<&str>, dir, None::<&str>, private, None::<&str>)?;
        remount_with_flags(dir, MsFlags::MS_RDONLY)
    })
}

/// Adds flags such as `noexec` to all mounts at and below `point`. The flags apply only to these
/// mounts, and to bind mounts that are later made from them. Must run in the host's mount
/// namespace.
pub(super) fn ensure_mount_flags(point: &Path, flags: &[String]) -> io::Result<()> {
    remount_with_flags(point, flags_to_preserve(&flags.join(",")))?;

    // A kernel ignores the flags that it does not know.
    let mounts = mounts_below(point)?;
    let applied = Vec::from_iter(mounts.iter().flat_map(|(_, options)| options.split(',')));
    match flags.iter().find(|flag| !applied.contains(&flag.as_str())) {
        Some(flag) => Err(io::Error::other(format!("the kernel does not support {flag}"))),
        None => Ok(()),
    }
}

fn remount_with_flags(dir: &Path, added_flags: MsFlags) -> io::Result<()> {
    for (point, options) in mounts_below(dir)? {
        let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | added_flags;
        let flags = flags | flags_to_preserve(&options);
        mount(None::<&str>, &point, None::<&str>, flags, None::<&str>)?;
    }
    Ok(())
}

/// Converts a mount's existing options into flags. A remount must repeat these flags, because it
/// would otherwise clear them.
fn flags_to_preserve(options: &str) -> MsFlags {
    let flag = |option| match option {
        "nosuid" => MsFlags::MS_NOSUID,
        "nodev" => MsFlags::MS_NODEV,
        "noexec" => MsFlags::MS_NOEXEC,
        "noatime" => MsFlags::MS_NOATIME,
        "nodiratime" => MsFlags::MS_NODIRATIME,
        "relatime" => MsFlags::MS_RELATIME,
        "nosymfollow" => MsFlags::from_bits_retain(nix::libc::MS_NOSYMFOLLOW),
        "ro" => MsFlags::MS_RDONLY,
        _ => MsFlags::empty(),
    };
    options.split(',').map(flag).collect()
}

/// Runs `work` in the host's mount namespace. If the calling thread is in another namespace, `work`
/// runs on a new thread.
pub(crate) fn in_host_namespace<T: Send>(
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let mut output = None;
    run_in_host_namespace(Box::new(|| work().map(|done| output = Some(done))))?;
    output.ok_or_else(|| {
        io::Error::other("the thread in the host's mount namespace returned no result")
    })
}

/// The non-generic part of [`in_host_namespace`]. It is a separate function, so that it is compiled
/// only once and not for each caller.
fn run_in_host_namespace(work: Box<dyn FnOnce() -> io::Result<()> + Send + '_>) -> io::Result<()> {
    let host = Path::new("/proc/1/ns/mnt");
    let inode = |path: &Path| fs::metadata(path).map(|meta| meta.ino());
    // If process 1 is inaccessible, the agent runs in a container, and Docker runs there too. The
    // agent is then already in Docker's mount namespace, so run `work` directly.
    let Ok(host_inode) = inode(host) else { return work() };
    if host_inode == inode(Path::new("/proc/thread-self/ns/mnt"))? {
        return work();
    }
    let worker = move || {
        let namespace = File::open(host)?;
        // A thread cannot change its mount namespace while it shares its working directory with
        // other threads.
        unshare(CloneFlags::CLONE_FS)?;
        setns(namespace, CloneFlags::CLONE_NEWNS)?;
        work()
    };
    std::thread::scope(|scope| {
        scope.spawn(worker).join().unwrap_or_else(|_| {
            Err(io::Error::other("the thread in the host's mount namespace panicked"))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_unmounts_and_keeps_the_mounted_files() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let temporary = tempfile::tempdir().unwrap();
        let pod = temporary.path().join("pod");
        let host = temporary.path().join("host");
        let mount_point = pod.join("volumes/data");
        fs::create_dir_all(&mount_point).unwrap();
        fs::create_dir_all(&host).unwrap();
        fs::write(host.join("theirs"), "text").unwrap();
        in_host_namespace(|| {
            let none = None::<&str>;
            // Stack two mounts on the same path, and create a third mount inside them.
            mount(Some("tmpfs"), &mount_point, Some("tmpfs"), MsFlags::empty(), none)?;
            mount(Some(&host), &mount_point, none, MsFlags::MS_BIND, none)?;
            let inner = mount_point.join("inner");
            fs::create_dir(&inner)?;
            mount(Some("tmpfs"), &inner, Some("tmpfs"), MsFlags::empty(), none)?;
            fs::write(inner.join("ours"), "text")
        })
        .unwrap();
        unmount_and_remove_tree(&pod).unwrap();
        assert!(!pod.exists());
        let left: Vec<_> =
            fs::read_dir(&host).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert!(left.contains(&"theirs".into()) && left.contains(&"inner".into()), "{left:?}");
        assert_eq!(fs::read_dir(host.join("inner")).unwrap().count(), 0);
        unmount_and_remove_tree(&pod).unwrap();
    }

    #[test]
    fn remounts_keep_restrictive_flags() {
        let flags = flags_to_preserve("rw,nosuid,nodev,relatime");
        assert_eq!(flags, MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_RELATIME);
        assert_eq!(flags_to_preserve("ro,discard"), MsFlags::MS_RDONLY);
    }

    #[test]
    fn mounts_are_found_behind_a_link_and_among_many_files() {
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let temporary = tempfile::tempdir().unwrap();
        let path_in_dir = |name: &str| temporary.path().join(name);
        std::os::unix::fs::symlink(".", path_in_dir("link")).unwrap();
        let mount_point = path_in_dir("link/pod/data");
        fs::create_dir_all(&mount_point).unwrap();
        fs::create_dir(path_in_dir("host")).unwrap();
        fs::write(path_in_dir("host/theirs"), "text").unwrap();
        (0..600).for_each(|n| fs::write(path_in_dir(&format!("pod/{n}")), "").unwrap());
        let none = None::<&str>;
        in_host_namespace(|| {
            Ok(mount(Some(&path_in_dir("host")), &mount_point, none, MsFlags::MS_BIND, none)?)
        })
        .unwrap();
        make_mounts_read_only(&mount_point).unwrap();
        let written = in_host_namespace(|| fs::write(mount_point.join("new"), ""));
        unmount_and_remove_tree(&path_in_dir("link/pod")).unwrap();
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::ReadOnlyFilesystem);
        assert!(path_in_dir("host/theirs").exists() && !path_in_dir("pod").exists());
    }
}
