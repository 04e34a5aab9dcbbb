//! Freezes and thaws a container's cgroup without Docker, with cgroup v1 or v2.

use std::fs;
use std::path::{Path, PathBuf};

use tracing::warn;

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

    pub(super) fn thaw(&self) {
        self.set_frozen(false);
    }

    /// Freezes the container until the result is dropped.
    pub(super) fn freeze(&self) -> Frozen<'_> {
        self.set_frozen(true);
        Frozen(self)
    }

    fn set_frozen(&self, is_frozen: bool) {
        let (file, state) = match self {
            Self::V1(file) => (file, if is_frozen { "FROZEN" } else { "THAWED" }),
            Self::V2(file) => (file, if is_frozen { "1" } else { "0" }),
        };
        if let Err(error) = fs::write(file, state) {
            warn!(%error, file = %file.display(), "cannot write to a container's freezer");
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

/// Thaws a container when it is dropped, so that a cancelled caller leaves no container frozen.
pub(super) struct Frozen<'a>(&'a Freezer);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.0.thaw();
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
            ("0::/docker/c1", "docker/c1/cgroup.freeze", "0"),
            // The agent has a cgroup namespace, or runs in a container that has none.
            ("0::/../../pods/c1", "pods/c1/cgroup.freeze", "0"),
            ("0::/machine/outer/pods/c1", "pods/c1/cgroup.freeze", "0"),
        ] {
            let mounts = tempfile::tempdir().unwrap();
            let file = mounts.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            assert!(Freezer::locate(mounts.path(), process_cgroups, "c2").is_none());
            let freezer = Freezer::locate(mounts.path(), process_cgroups, "c1").unwrap();
            let frozen = freezer.freeze();
            assert_ne!(fs::read_to_string(&file).unwrap(), thawed);
            drop(frozen);
            assert_eq!(fs::read_to_string(file).unwrap(), thawed);
        }
    }
}
