//! An ext4 file system in a file, which makes the size of a volume a limit.
//!
//! The file's space is reserved, so a full disk cannot damage the file system. The kernel
//! frees the loop device with its last mount. Unmounting also removes the mount point, which
//! would pass for an empty volume. Needs the host's mount namespace, util-linux and e2fsprogs.
//!
//! A grown file system gains inodes only with each further 128 MiB.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use nix::mount::{MntFlags, umount2};
use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock, fstatvfs};
use rustix::io::Errno;
use skiff_files::Access;
use skiff_files::data_dir::remove_if_empty;

use super::resource_busy_error;
use crate::volume::mount_points::is_mount_point;
use crate::volume::mounts::ensure_dir;

/// Large blocks even for a small volume, which may grow, and none kept for root. Discarding
/// and lazy initialization would give reserved space back.
const FORMAT_COMMAND: &str =
    "mkfs.ext4 -q -F -T default -i 8192 -m 0 -E nodiscard,lazy_itable_init=0";
/// Exit code of `e2fsck`.
const E2FSCK_REPAIRED: i32 = 1;

/// The file and its mount point.
pub(super) struct LoopFile {
    pub(super) file: PathBuf,
    pub(super) mount_point: PathBuf,
}

impl LoopFile {
    pub(super) fn exists(&self) -> io::Result<bool> {
        self.file.try_exists()
    }

    /// The file's length in bytes; `None` if it is missing.
    pub(super) fn size(&self) -> io::Result<Option<u64>> {
        match fs::metadata(&self.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            metadata => Ok(Some(metadata?.len())),
        }
    }

    /// Creates, formats and mounts the file. The root directory gets `mode`.
    pub(super) fn create(&self, bytes: u64, mode: u32) -> io::Result<()> {
        File::options().write(true).create_new(true).mode(0o600).open(&self.file)?;
        self.reserve_disk_space(bytes)?;
        self.run_tool(FORMAT_COMMAND, &[&self.file])?;
        // On some file systems, formatting punches holes.
        self.reserve_disk_space(bytes)?;
        self.mount()?;
        fs::set_permissions(&self.mount_point, Permissions::from_mode(mode))
    }

    /// Checks and mounts the file system unless it is mounted.
    pub(super) fn mount(&self) -> io::Result<()> {
        if !is_mount_point(&self.mount_point)? {
            remove_if_empty(&self.mount_point)?;
            // If a container still has the file system, `mount` takes the same device.
            if self.find_loop_device()?.is_none() {
                self.check_file_system(&self.file)?;
                // `fstrim` gives reserved space back.
                if let Err(error) = self.reserve_disk_space(self.size()?.unwrap_or_default()) {
                    tracing::warn!(%error, "space of a volume not reserved");
                }
            }
            ensure_dir(&self.mount_point, 0o000)?;
            if let Err(error) =
                self.run_tool("mount -t ext4 -o loop", &[&self.file, &self.mount_point])
            {
                return remove_if_empty(&self.mount_point).and(Err(error));
            }
            // Databases refuse a directory with anything in it. `e2fsck` creates it again.
            remove_if_empty(&self.mount_point.join("lost+found"))?;
        }
        Ok(())
    }

    /// Unmounts the file system, if there is one.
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
        // This also ends the copies of the mount in other namespaces.
        remove_if_empty(&self.mount_point)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        self.unmount()?;
        skiff_files::remove_tree(&self.growth_marker_path())?;
        skiff_files::remove_tree(&self.file)
    }

    /// Makes the file at least this long. [`Self::fill`] has to follow.
    pub(super) fn extend_file(&self, bytes: u64) -> io::Result<()> {
        if self.size()? >= Some(bytes) {
            return Ok(());
        }
        skiff_files::ensure(&self.growth_marker_path(), b"", Access::Private)?;
        self.reserve_disk_space(bytes)
    }

    /// Grows the file system to the length of an extended file. Without `CAP_SYS_RESOURCE` the
    /// kernel refuses that for a mounted one: `ResourceBusy` if it `is_used`.
    pub(super) fn grow_file_system(&self, is_used: bool) -> io::Result<()> {
        if !self.growth_marker_path().try_exists()? {
            return Ok(());
        }
        self.mount()?;
        if let Err(refused) = self.grow_while_mounted() {
            if refused.kind() == ErrorKind::NotFound {
                return Err(refused);
            }
            if is_used || self.has_second_mount()? {
                return Err(resource_busy_error(refused.to_string()));
            }
            self.unmount()?;
            let grown = self.grow_while_unmounted();
            self.mount().and(grown)?;
        }
        fs::remove_file(self.growth_marker_path())
    }

    fn grow_while_mounted(&self) -> io::Result<()> {
        let device = self.find_loop_device()?.ok_or_else(|| io::Error::other("no loop device"))?;
        self.run_tool("losetup --set-capacity", &[&device])?;
        self.run_tool("resize2fs", &[&device]).map(drop)
    }

    fn grow_while_unmounted(&self) -> io::Result<()> {
        // The tools refuse a device that is mounted in any namespace, but not its file.
        let device = self.find_loop_device()?;
        let target = device.as_ref().unwrap_or(&self.file);
        let size = self.size()?;
        // Without `-f`, `resize2fs` demands a forced check, which fails without a free inode.
        let grown =
            self.check_file_system(target).and_then(|()| self.run_tool("resize2fs -f", &[target]));
        grown.map_err(|error| {
            if device.is_some() { resource_busy_error(error.to_string()) } else { error }
        })?;
        // `resize2fs` cuts off a rest that is too short for it.
        self.reserve_disk_space(size.unwrap_or_default())
    }

    /// Replays the journal, and repairs a file system that is marked as faulty.
    fn check_file_system(&self, target: &Path) -> io::Result<()> {
        let mut output = self.run_tool_with_file_lock("e2fsck -p", &[target])?;
        // A full volume stops `-p` at this question, after files and directories have passed.
        if String::from_utf8_lossy(&output.stdout).contains("allocate space for /lost+found") {
            output = self.run_tool_with_file_lock("e2fsck -y", &[target])?;
        }
        match output.status.code() {
            Some(0 | E2FSCK_REPAIRED) => Ok(()),
            _ => Err(self.tool_error("e2fsck", &output)),
        }
    }

    /// Whether the host has a second mount of the file system.
    fn has_second_mount(&self) -> io::Result<bool> {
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

    /// Reserves the first `bytes` of the file, or leaves its length as it is.
    fn reserve_disk_space(&self, bytes: u64) -> io::Result<()> {
        let file = File::options().write(true).open(&self.file)?;
        let length = file.metadata()?.len();
        let disk = fstatvfs(&file)?;
        let reserved = length.min(file.metadata()?.blocks() * 512);
        let needed = bytes.saturating_sub(reserved);
        let free = disk.f_bavail * disk.f_frsize;
        // Checked first, because the attempt would fill the disk for a moment.
        if needed > free {
            let message = format!(
                "{} needs {} MiB more, which its disk lacks; free space or request less",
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

    /// Runs a tool that has to succeed, and returns its standard output.
    fn run_tool(&self, command: &str, paths: &[&Path]) -> io::Result<String> {
        let output = self.run_tool_with_file_lock(command, paths)?;
        if !output.status.success() {
            return Err(self.tool_error(command.split(' ').next().unwrap_or_default(), &output));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs a tool and returns its output. The tool holds a lock on the file, so one that
    /// outlives a killed agent finishes before the next one starts.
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
                "cannot run {program}: {error}; a size limit needs e2fsprogs and util-linux on the node"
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

/// Tries for a second. A child that another thread has forked holds copies of our files until it
/// runs its program, and no event tells when that is.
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
