//! Sets the SELinux labels of the files that pods mount, because Docker does not relabel bind
//! mounts.
//!
//! SELinux lets a confined container use a file only under two conditions. The file must have the
//! type `container_file_t`. It must also have either the container's level or the shared level
//! `s0`. The module `level` chooses a pod's level. Files that the agent adds later inherit the type
//! from their directory.
//!
//! Left out: setting labels through a mount option, and relabelling `hostPath` volumes. The kubelet
//! does not relabel these volumes either.

pub(crate) mod level;

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{
    AtFlags, StatxAttributes, StatxFlags, XattrFlags, lgetxattr, lsetxattr, setxattr, statx,
};
use rustix::io::Errno;
use skiff_util::files::tree::{self, Entry};

use crate::runtime::Runtime;

const ATTRIBUTE: &str = "security.selinux";
/// System directories whose SELinux labels Skiff must not change, because the machine needs those
/// labels. A `local` volume may refer to such a directory by mistake.
const SYSTEM_DIRS: &str = "/ /dev /home /media /mnt /opt /root /run /srv /tmp /usr /usr/local /usr/share \
                      /var /var/home /var/lib /var/lib/docker /var/log /var/roothome /var/tmp";
/// System directories that Skiff must leave alone. It must not change the SELinux label of such a
/// directory, or of anything below it.
const SYSTEM_TREES: &str =
    "/boot /etc /proc /sys /usr/bin /usr/lib /usr/lib64 /usr/libexec /usr/sbin";
/// The directories that contain home directories. A home directory must keep its labels, because
/// sshd needs the label of `~/.ssh`.
const HOME_PARENT_DIRS: &str = "/home /var/home";

/// The state of SELinux in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The kernel has no SELinux, or SELinux is turned off.
    Disabled,
    /// SELinux only logs violations of its policy, and allows the access.
    Permissive,
    /// SELinux denies any access that violates its policy.
    Enforcing,
}

/// Returns the SELinux mode of this machine.
pub fn mode() -> Mode {
    // A simulated machine of a lab has its own `/sys`, so fall back to the `/sys` of process 1.
    let read = |root| std::fs::read_to_string(format!("{root}/sys/fs/selinux/enforce"));
    match read("").or_else(|_| read("/proc/1/root")) {
        Ok(text) if text.trim() == "0" => Mode::Permissive,
        Ok(_) => Mode::Enforcing,
        Err(_) => Mode::Disabled,
    }
}

/// Returns whether SELinux confines the runtime's containers. On a machine without SELinux, the
/// runtime is not called.
pub(crate) async fn confines_containers(runtime: &dyn Runtime) -> crate::runtime::Result<bool> {
    Ok(mode() != Mode::Disabled && runtime.uses_selinux().await?)
}

/// Checks that the agent will be able to set SELinux labels on the files in `dir`. The directory
/// does not have to exist yet.
pub fn can_label(dir: &Path) -> io::Result<()> {
    let dir = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    let dir = &dir.canonicalize()?;
    if is_in_system_tree(dir) && !has_container_file_type(dir) {
        return Err(io::Error::other(format!(
            "files below {} keep their SELinux labels, because they are system files; choose a \
             --data-dir below /var/lib",
            dir.display()
        )));
    }
    let label = label_of(dir);
    let is_fine = label.is_empty() || has_container_file_type(dir);
    if is_fine
        || setxattr(dir, ATTRIBUTE, label.as_bytes(), XattrFlags::empty()) != Err(Errno::NOTSUP)
    {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the file system of {} does not support SELinux labels; choose a --data-dir on ext4, \
         XFS or Btrfs",
        dir.display()
    )))
}

/// Returns whether `dir` has the SELinux type `container_file_t`, which containers may access.
pub(crate) fn has_container_file_type(dir: &Path) -> bool {
    label_of(&dir.join(".")).contains(":container_file_t:")
}

/// Sets the SELinux label of `root` and everything in it, so that containers with the SELinux level
/// `level` can use the files.
///
/// A failure is only logged, because the machine's SELinux policy may allow the access even without
/// the label. It does so for NFS. If the policy does not allow the access, the container cannot use
/// the files.
pub(crate) fn relabel(root: &Path, level: &str) {
    let label = format!("system_u:object_r:container_file_t:{level}");
    let set_label = |path: &Path| {
        // Skip a label that is already correct. Setting it would change the file's ctime, and wake
        // processes that watch the file.
        if label_of(path) == label {
            return Ok(());
        }
        match lsetxattr(path, ATTRIBUTE, label.as_bytes(), XattrFlags::empty()) {
            // The file was removed in the meantime, or it is immutable.
            Err(Errno::NOENT | Errno::PERM) => Ok(()),
            result => result.map_err(io::Error::from),
        }
    };
    if let Err(error) = for_each_file(root, set_label) {
        let path = root.display();
        tracing::warn!(
            %error,
            %path,
            label,
            "cannot set the SELinux label; the pod may be denied access"
        );
    }
}

/// Returns the SELinux label of a file or symbolic link, or an empty string if it has no label.
fn label_of(path: &Path) -> String {
    let mut label = [0_u8; 1024];
    let length = lgetxattr(path, ATTRIBUTE, &mut label[..]).unwrap_or(0);
    String::from_utf8_lossy(&label[..length]).trim_end_matches('\0').to_owned()
}

/// Calls `visit` for `root` and everything in it. Symbolic links and mounts are not followed,
/// because they may lead to the host's files.
fn for_each_file(root: &Path, mut visit: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let root = root.canonicalize()?;
    if is_system_or_home_dir(&root) {
        let why =
            "system and home directories keep their labels; give the volume its own directory";
        return Err(io::Error::other(why));
    }
    // Handle the directory `root` before its contents. A file that is created in it while this
    // function runs then inherits the new SELinux label.
    visit(&root)?;
    let root_metadata = root.metadata()?;
    let enter = |entry: &Entry<'_>| {
        let flags = statx(entry.parent, entry.name, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
        if flags.is_ok_and(|flags| flags.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
            || (entry.is_dir() && entry.stat.st_dev != root_metadata.dev())
        {
            return Ok(false);
        }
        let parent = format!("/proc/thread-self/fd/{}", entry.parent.as_raw_fd());
        visit(&Path::new(&parent).join(OsStr::from_bytes(entry.name.to_bytes())))?;
        Ok(entry.is_dir())
    };
    if root_metadata.is_dir() { tree::walk(&root, enter, |_, _| Ok(())) } else { Ok(()) }
}

fn is_system_or_home_dir(dir: &Path) -> bool {
    let is_in = |list: &str, dir: &Path| list.split(' ').any(|listed| dir == Path::new(listed));
    is_in(SYSTEM_DIRS, dir)
        || dir.parent().is_some_and(|parent| is_in(HOME_PARENT_DIRS, parent))
        || is_in_system_tree(dir)
}

fn is_in_system_tree(dir: &Path) -> bool {
    SYSTEM_TREES.split(' ').any(|tree| dir.starts_with(tree))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_stay_within_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |path| dir.path().join(path);
        std::fs::create_dir_all(path_of("volume/sub")).unwrap();
        std::fs::write(path_of("hosts"), "").unwrap();
        std::os::unix::fs::symlink(dir.path(), path_of("volume/sub/out")).unwrap();
        for (root, expected) in [("volume", "volume sub out"), ("hosts", "hosts")] {
            let mut names = Vec::new();
            let visit = |path: &Path| {
                names.push(path.file_name().unwrap().to_string_lossy().into_owned());
                path.symlink_metadata().map(drop)
            };
            for_each_file(&path_of(root), visit).unwrap();
            assert_eq!(names.join(" "), expected);
        }
        let refused = for_each_file(Path::new("/usr/../etc"), |_| panic!("visited")).unwrap_err();
        assert!(refused.to_string().contains("keep their labels"), "{refused}");
    }

    #[test]
    fn system_and_home_directories_keep_their_labels() {
        for dir in ["/", "/var", "/home/ann", "/var/home/ann", "/etc/pki", "/usr/lib/systemd"] {
            assert!(is_system_or_home_dir(Path::new(dir)), "{dir}");
        }
        for dir in ["/home/ann/data", "/mnt/disk", "/etcd", "/var/lib/skiff/volumes/v"] {
            assert!(!is_system_or_home_dir(Path::new(dir)), "{dir}");
        }
        let refused = can_label(Path::new("/proc/skiff/data")).unwrap_err();
        assert!(refused.to_string().contains("below /proc keep"), "{refused}");
    }
}
