//! Enforces a volume's size limit by storing the volume in an ext4 file system inside a file. The
//! file is mounted through a loop device.
//!
//! The file's disk space is reserved in advance, so a full disk cannot damage the file system. The
//! kernel frees the loop device when its last mount is removed. Unmounting also removes the mount
//! point, because an empty mount point could be mistaken for an empty volume.
//!
//! The functions here must run in the host's mount namespace, and they need util-linux and
//! e2fsprogs. An expanded file system gains more inodes only with each additional 128 MiB.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use nix::mount::{MntFlags, umount2};
use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock, fstatvfs};
use rustix::io::Errno;
use skiff_util::files::Access;
use skiff_util::files::data_dir::remove_if_empty;

use super::resource_busy_error;
use crate::volume::mount_points::is_mount_point;
use crate::volume::mounts::ensure_dir;

/// The command that formats the file. It chooses large blocks even for a small volume, because the
/// volume may grow. It reserves no blocks for root. Discarding and lazy initialization are turned
/// off, because they would release the file's reserved disk space.
const FORMAT_COMMAND: &str =
    "mkfs.ext4 -q -F -T default -i 8192 -m 0 -E nodiscard,lazy_itable_init=0";
/// `e2fsck` exits with this code if it has repaired the file system.
const E2FSCK_REPAIRED: i32 = 1;

/// A file that contains a volume's file system, and the directory at which it is mounted.
pub(super) struct LoopFile {
    pub(super) file: PathBuf,
    pub(super) mount_point: PathBuf,
}

impl LoopFile {
    pub(super) fn exists(&self) -> io::Result<bool> {
        self.file.try_exists()
    }

    /// Returns the file's length in bytes, or `None` if the file does not exist.
    pub(super) fn size(&self) -> io::Result<Option<u64>> {
        match fs::metadata(&self.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            metadata => Ok(Some(metadata?.len())),
        }
    }

    /// Creates the file, formats it and mounts it. The root directory of the new file system gets
    /// the permissions `mode`.
    pub(super) fn create(&self, bytes: u64, mode: u32) -> io::Result<()> {
        File::options().write(true).create_new(true).mode(0o600).open(&self.file)?;
        self.reserve_disk_space(bytes)?;
        self.run_tool(FORMAT_COMMAND, &[&self.file])?;
        // Reserve the space again, because on some host file systems formatting punches holes into
        // the file.
        self.reserve_disk_space(bytes)?;
        self.mount()?;
        fs::set_permissions(&self.mount_point, Permissions::from_mode(mode))
    }

    /// Checks the file system and mounts it, unless it is already mounted.
    pub(super) fn mount(&self) -> io::Result<()> {
        if !is_mount_point(&self.mount_point)? {
            remove_if_empty(&self.mount_point)?;
            // Check the file system only if it has no loop device. Otherwise a container still uses
            // it, and `mount` reuses that device.
            if self.find_loop_device()?.is_none() {
                self.check_file_system(&self.file)?;
                // Reserve the disk space of the volume's `.img` file again, because `fstrim` may
                // have released its unused blocks.
                if let Err(error) = self.reserve_disk_space(self.size()?.unwrap_or_default()) {
                    tracing::warn!(%error, "cannot reserve the disk space of a volume");
                }
            }
            ensure_dir(&self.mount_point, 0o000)?;
            if let Err(error) =
                self.run_tool("mount -t ext4 -o loop", &[&self.file, &self.mount_point])
            {
                return remove_if_empty(&self.mount_point).and(Err(error));
            }
            // Remove `lost+found`, because databases refuse to initialize a directory that is not
            // empty. `e2fsck` creates it again when necessary.
            remove_if_empty(&self.mount_point.join("lost+found"))?;
        }
        Ok(())
    }

    /// Unmounts the file system and removes its mount point. Does nothing if the file does not
    /// exist.
    pub(super) fn unmount(&self) -> io::Result<()> {
        if !self.exists()? {
            return Ok(());
        }
        if is_mount_point(&self.mount_point)? {
            unmount_with_retries(&self.mount_point).map_err(|error| {
                resource_busy_error(format!(
                    "cannot unmount {}: {}",
                    self.mount_point.display(),
                    error.desc()
                ))
            })?;
        }
        // Removing the mount point also removes the copies of this mount in other mount namespaces.
        remove_if_empty(&self.mount_point)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        self.unmount()?;
        skiff_util::files::remove_tree(&self.growth_marker_path())?;
        skiff_util::files::remove_tree(&self.file)
    }

    /// Extends the file to at least `bytes` bytes. Afterwards, [`Self::grow_file_system`] must be
    /// called to make the new space usable.
    pub(super) fn extend_file(&self, bytes: u64) -> io::Result<()> {
        if self.size()? >= Some(bytes) {
            return Ok(());
        }
        skiff_util::files::ensure(&self.growth_marker_path(), b"", Access::Private)?;
        self.reserve_disk_space(bytes)
    }

    /// A volume with a size limit is a file system inside an `.img` file. If [`Self::extend_file`]
    /// has made that file longer, this method grows the file system to the new length.
    ///
    /// Without `CAP_SYS_RESOURCE`, the kernel refuses to grow a mounted file system, so it must be
    /// unmounted first. If `is_used` is true, that is not possible, and the function fails with
    /// `ResourceBusy`.
    pub(super) fn grow_file_system(&self, is_used: bool) -> io::Result<()> {
        if !self.growth_marker_path().try_exists()? {
            return Ok(());
        }
        self.mount()?;
        if let Err(refused) = self.grow_while_mounted() {
            if refused.kind() == ErrorKind::NotFound {
                return Err(refused);
            }
            if is_used || self.is_mounted_more_than_once()? {
                return Err(resource_busy_error(refused.to_string()));
            }
            self.unmount()?;
            let grown = self.grow_while_unmounted();
            self.mount().and(grown)?;
        }
        fs::remove_file(self.growth_marker_path())
    }

    fn grow_while_mounted(&self) -> io::Result<()> {
        let device = self
            .find_loop_device()?
            .ok_or_else(|| io::Error::other("the volume's file has no loop device"))?;
        self.run_tool("losetup --set-capacity", &[&device])?;
        self.run_tool("resize2fs", &[&device]).map(drop)
    }

    fn grow_while_unmounted(&self) -> io::Result<()> {
        // Pass the loop device to `e2fsck` and `resize2fs` if there is one. These tools refuse a
        // device that is still mounted in any namespace. They do not make this check for a file.
        let device = self.find_loop_device()?;
        let target = device.as_ref().unwrap_or(&self.file);
        let size = self.size()?;
        // Without `-f`, `resize2fs` demands a forced file system check first, and that check fails
        // if no inode is free.
        let grown =
            self.check_file_system(target).and_then(|()| self.run_tool("resize2fs -f", &[target]));
        grown.map_err(|error| {
            if device.is_some() { resource_busy_error(error.to_string()) } else { error }
        })?;
        // Restore the length of the volume's `.img` file. `resize2fs` shortens the file if its last
        // part is too small for the file system to use.
        self.reserve_disk_space(size.unwrap_or_default())
    }

    /// Runs `e2fsck`, which replays the journal and repairs a file system that is marked as faulty.
    fn check_file_system(&self, target: &Path) -> io::Result<()> {
        let mut output = self.run_tool_with_file_lock("e2fsck -p", &[target])?;
        // On a full volume, `e2fsck -p` stops when it cannot create `lost+found`. Files and
        // directories have passed the check by then, so it is safe to repeat it with `-y`.
        if String::from_utf8_lossy(&output.stdout).contains("allocate space for /lost+found") {
            output = self.run_tool_with_file_lock("e2fsck -y", &[target])?;
        }
        match output.status.code() {
            Some(0 | E2FSCK_REPAIRED) => Ok(()),
            _ => Err(self.tool_error("e2fsck", &output)),
        }
    }

    /// Returns whether the file system is mounted more than once on the host, for example through a
    /// bind mount.
    fn is_mounted_more_than_once(&self) -> io::Result<bool> {
        let source = format!("{} ", self.find_loop_device()?.unwrap_or_default().display());
        let table = fs::read("/proc/thread-self/mounts")?;
        let table = String::from_utf8_lossy(&table);
        let mount_count = table.lines().filter(|row| row.starts_with(&source)).count();
        Ok(mount_count > 1)
    }

    fn growth_marker_path(&self) -> PathBuf {
        self.file.with_extension("grow")
    }

    fn find_loop_device(&self) -> io::Result<Option<PathBuf>> {
        let listed =
            self.run_tool("losetup --noheadings --output NAME --associated", &[&self.file])?;
        Ok(listed.split_whitespace().next().map(PathBuf::from))
    }

    /// Reserves disk space for the first `bytes` bytes of the file. If that fails, the file keeps
    /// its previous length.
    fn reserve_disk_space(&self, bytes: u64) -> io::Result<()> {
        let file = File::options().write(true).open(&self.file)?;
        let length = file.metadata()?.len();
        let disk = fstatvfs(&file)?;
        let reserved = length.min(file.metadata()?.blocks() * 512);
        let needed = bytes.saturating_sub(reserved);
        let free = disk.f_bavail * disk.f_frsize;
        // Check the free space first, because a failing `fallocate` would fill the disk for a
        // moment.
        if needed > free {
            let message = format!(
                "{} needs {} MiB more, but its disk does not have that much free space; free \
                 some space or request a smaller size",
                self.file.display(),
                needed >> 20
            );
            return Err(io::Error::new(ErrorKind::StorageFull, message));
        }
        match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
            Ok(()) => {}
            Err(Errno::OPNOTSUPP) => file.set_len(bytes.max(length))?,
            Err(error) => return file.set_len(length).and(Err(error.into())),
        }
        file.sync_all()
    }

    /// Runs a command and returns its standard output. Fails if the command exits with an error.
    fn run_tool(&self, command: &str, paths: &[&Path]) -> io::Result<String> {
        let output = self.run_tool_with_file_lock(command, paths)?;
        if !output.status.success() {
            return Err(self.tool_error(command.split(' ').next().unwrap_or_default(), &output));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs a command and returns its output and exit status. The command's process holds a lock on
    /// the volume's `.img` file. If the agent is killed and the command keeps running, the next
    /// command on this volume waits for that lock.
    fn run_tool_with_file_lock(&self, command: &str, paths: &[&Path]) -> io::Result<Output> {
        let lock = File::open(&self.file)?;
        flock(&lock, FlockOperation::LockExclusive)?;
        let mut words = command.split(' ');
        let program = words.next().unwrap_or_default();
        let search_path = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin:/bin".into());
        let mut tool = Command::new(program);
        tool.args(words).args(paths).env("PATH", search_path + ":/usr/sbin:/sbin").stdin(lock);
        tool.env("LC_ALL", "C").output().map_err(|error| {
            let message = format!(
                "cannot run {program}: {error}; a size limit needs e2fsprogs and util-linux on \
                 the node"
            );
            io::Error::new(error.kind(), message)
        })
    }

    fn tool_error(&self, program: &str, output: &Output) -> io::Error {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let stderr = stderr.split_whitespace().collect::<Vec<_>>().join(" ");
        io::Error::other(format!("{program} failed for {}: {stderr}", self.file.display()))
    }
}

/// Unmounts `point`, and retries for one second while the mount is busy. Another thread may have
/// forked a child process. The child holds copies of the agent's open files until it calls `exec`,
/// and there is no notification of that call.
fn unmount_with_retries(point: &Path) -> nix::Result<()> {
    let attempt = || umount2(point, MntFlags::UMOUNT_NOFOLLOW);
    for _ in 0..50 {
        match attempt() {
            Err(nix::Error::EBUSY) => std::thread::sleep(std::time::Duration::from_millis(20)),
            outcome => return outcome,
        }
    }
    attempt()
}
