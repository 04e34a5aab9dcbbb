//! Freezes and thaws a container's cgroup without Docker, with cgroup v1 or v2.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::runtime::{cgroups, stats};

/// The control file of one container's freezer.
pub(super) enum Freezer {
    V1(PathBuf),
    V2(PathBuf),
}

impl Freezer {
    /// Finds the freezer of the container `id` of the Docker at `socket`. Returns `None` if the
    /// container has no process. This function blocks.
    pub(super) fn find(socket: &Path, id: &str) -> Option<Self> {
        let entries = fs::read_dir("/proc").ok()?.flatten();
        let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.find_map(|pid| stats::read_container_counters(socket, pid, id, Self::locate))
    }

    pub(super) fn set_frozen(&self, is_frozen: bool) -> io::Result<()> {
        match self {
            Self::V1(file) => fs::write(file, if is_frozen { "FROZEN" } else { "THAWED" }),
            Self::V2(file) => fs::write(file, if is_frozen { "1" } else { "0" }),
        }
    }

    fn locate(mounts: &Path, process_cgroups: &str, id: &str) -> Option<Self> {
        let file_of = |controller, name| {
            let dir = cgroups::container_directory(mounts, process_cgroups, controller, id)?;
            Some(dir.join(name))
        };
        let v1 = file_of("freezer", "freezer.state").map(Self::V1);
        v1.or_else(|| file_of("", "cgroup.freeze").map(Self::V2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_containers_own_cgroup_is_thawed() {
        for (process_cgroups, file, thawed) in [
            ("3:freezer:/docker/c1\n0::/docker/c1", "freezer/docker/c1/freezer.state", "THAWED"),
            ("0::/pods/docker-c1.scope/init", "pods/docker-c1.scope/cgroup.freeze", "0"),
        ] {
            let mounts = tempfile::tempdir().unwrap();
            let file = mounts.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            assert!(Freezer::locate(mounts.path(), process_cgroups, "c2").is_none());
            let freezer = Freezer::locate(mounts.path(), process_cgroups, "c1").unwrap();
            freezer.set_frozen(false).unwrap();
            assert_eq!(fs::read_to_string(file).unwrap(), thawed);
        }
    }
}
