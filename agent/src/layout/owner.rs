//! Decides which node may use the machine's `/var/lib/kubelet`, and creates and removes the
//! kubelet's directories.
//!
//! Several nodes can run on one machine, but only one of them can use `/var/lib/kubelet`. A
//! symbolic link in that directory points to the data directory of this node.
//!
//! Only a node in the machine's own network namespace tries to take the directory. Two nodes cannot
//! try at the same time, because `NamespaceLock` allows only one running node in each network
//! namespace.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use skiff_util::files::data_dir::{is_ours, remove_if_empty};
use skiff_util::files::{is_same_place, remove_tree};

use super::{Layout, list_dir};

/// The names of files that only a real kubelet creates in its directory.
const REAL_KUBELET_FILES: [&str; 4] =
    ["config.yaml", "kubeadm-flags.env", "pki", "cpu_manager_state"];

/// Returns whether this process is in the machine's own network namespace, which is the namespace
/// of process 1. This is false for the simulated nodes of `skiff lab`.
pub(super) fn is_in_host_network_namespace() -> bool {
    // Compare the inode numbers of `/proc/PID/net/dev` for process 1 and for this thread. That file
    // has a different inode in each network namespace.
    let inode = |process: &str| {
        fs::metadata(format!("/proc/{process}/net/dev")).ok().map(|metadata| metadata.ino())
    };
    inode("1").is_some_and(|first| Some(first) == inode("thread-self"))
}

impl Layout {
    /// Creates the node's directories. They are at the standard paths if no kubelet or other node
    /// uses these paths, and otherwise in the data directory.
    pub(crate) fn create(data_dir: &Path) -> io::Result<Self> {
        // Try to use the real `/var/lib/kubelet`, unless the node already has its own version of
        // that directory in its data directory. Existing mounts and the data of CSI drivers cannot
        // be moved.
        let private_dir = Self::in_data_dir(data_dir).kubelet;
        if is_in_host_network_namespace()
            && !private_dir.exists()
            && let Err(why) = Self::at_standard_paths().take_ownership(data_dir)
        {
            let warning = format!(
                "this node cannot use /var/lib/kubelet; its pods get {} instead: {why}. Skiff \
                 redirects the hostPath volumes of pods, so most add-ons need no change",
                private_dir.display()
            );
            skiff_client::machine_problems::warn("KubeletDirectory", warning);
        }
        let layout = Self::of(data_dir);
        layout.make_directories()?;
        Ok(layout)
    }

    /// Removes the node's sockets and empty directories from the kubelet's directory. The data of
    /// CSI drivers is kept. If there is such data, the symbolic link `.skiff-owner` is kept too.
    /// This link says which node uses the directory.
    ///
    /// All containers and mounts must have been removed before this call.
    pub(crate) fn remove(&self) -> io::Result<()> {
        if self.has_kubelet() {
            return remove_tree(&self.link_to_owning_data_dir());
        }
        // Descend four levels, because volumes are staged at `csi/DRIVER/VOLUME/globalmount`.
        remove_vol_data_files_and_empty_dirs(&self.staging_dir(), 4)?;
        // A driver's socket is directly in `plugins/NAME`. Anything deeper is the driver's data,
        // and is kept.
        let mut dirs = list_dir(&self.plugins());
        dirs.extend(self.directories_with_modes().map(|(dir, _)| dir));
        for dir in dirs.iter().filter(|dir| !dir.is_symlink()) {
            list_dir(dir).iter().filter(|path| is_socket(path)).try_for_each(fs::remove_file)?;
            remove_if_empty(dir)?;
        }
        let remaining = list_dir(&self.kubelet).into_iter();
        remaining
            .filter(|path| !path.ends_with("lost+found"))
            .try_for_each(|path| remove_if_empty(&path))?;
        if list_dir(&self.kubelet) == [self.link_to_owning_data_dir()] {
            fs::remove_file(self.link_to_owning_data_dir())?;
        }
        remove_if_empty(&self.kubelet)
    }

    /// Returns the UIDs of pods that have a directory in the kubelet's directory, but none in
    /// `data_dir`. Such a directory is left if a pod's files were removed without it.
    pub(crate) fn stray_pods(&self, data_dir: &Path) -> Vec<String> {
        let dirs = if self.has_kubelet() { Vec::new() } else { list_dir(&self.pods()) };
        let uids = dirs.iter().filter_map(|dir| dir.file_name()?.to_str());
        let is_stray = |pod_path: String| is_ours(&pod_path) && !data_dir.join(&pod_path).exists();
        uids.filter(|uid| is_stray(format!("pods/{uid}"))).map(str::to_owned).collect()
    }

    pub(super) fn belongs_to(&self, data_dir: &Path) -> bool {
        self.link_to_owning_data_dir()
            .read_link()
            .is_ok_and(|owner| is_same_place(&owner, data_dir))
    }

    /// Reserves the kubelet's directories, such as `/var/lib/kubelet`, for the node whose data
    /// directory is `data_dir`. Fails if a real kubelet or another node uses them.
    fn take_ownership(&self, data_dir: &Path) -> io::Result<()> {
        let owner = self.link_to_owning_data_dir().read_link().ok();
        let owner_with_pods =
            owner.as_ref().filter(|owner| !list_dir(&owner.join("pods")).is_empty());
        if self.belongs_to(data_dir) {
            if owner_with_pods.is_some() || !self.has_kubelet() {
                return Ok(());
            }
            fs::remove_file(self.link_to_owning_data_dir())?;
        }
        if self.has_kubelet() || (owner.is_none() && !self.is_unused()) {
            return Err(io::Error::other(
                "/var/lib/kubelet or /var/log/pods contains files of a kubelet",
            ));
        }
        if let Some(other) = owner_with_pods {
            let other = skiff_util::advice::quote(other);
            let why = format!(
                "another Skiff node uses the directory until you run \
                 `skiff down --data-dir {other}`"
            );
            return Err(io::Error::other(why));
        }
        self.make_directories()?;
        remove_tree(&self.link_to_owning_data_dir())?;
        symlink(std::path::absolute(data_dir)?, self.link_to_owning_data_dir())?;
        skiff_util::files::sync_parent(&self.link_to_owning_data_dir())
    }

    /// Returns whether a real kubelet uses the directory. Empty files and directories are ignored,
    /// because the `hostPath` volumes of monitoring pods create such entries.
    pub(crate) fn has_kubelet(&self) -> bool {
        let is_filled = |path: &PathBuf| {
            path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0)
        };
        let mut paths = REAL_KUBELET_FILES.iter().map(|name| self.kubelet.join(name));
        paths.any(|path| is_filled(&path) || list_dir(&path).iter().any(is_filled))
    }

    /// Returns whether `/var/lib/kubelet` and `/var/log/pods` are unused. They count as unused if
    /// they contain only what the `hostPath` volumes of pods may have created.
    fn is_unused(&self) -> bool {
        let is_empty = |dir: &PathBuf| list_dir(dir).is_empty();
        let plugin_dirs = [self.plugins(), self.plugins_registry(), self.device_plugins()];
        let is_harmless =
            |path: &PathBuf| plugin_dirs.contains(path) || (path.is_dir() && is_empty(path));
        list_dir(&self.kubelet).iter().all(is_harmless)
            && is_empty(&self.pod_logs_dir())
            && !self.device_plugins().join("kubelet.sock").exists()
    }

    fn make_directories(&self) -> io::Result<()> {
        self.directories_with_modes().iter().try_for_each(|(dir, mode)| {
            fs::create_dir_all(dir)?;
            fs::set_permissions(dir, Permissions::from_mode(*mode))
        })
    }

    fn directories_with_modes(&self) -> [(PathBuf, u32); 6] {
        [
            (self.pods(), 0o750),
            (self.plugins(), 0o750),
            (self.plugins_registry(), 0o750),
            (self.device_plugins(), 0o750),
            (self.pod_logs_dir(), 0o755),
            (self.container_logs_dir(), 0o755),
        ]
    }

    fn link_to_owning_data_dir(&self) -> PathBuf {
        self.kubelet.join(".skiff-owner")
    }
}

/// Removes empty directories and the `vol_data.json` files of staged volumes. Searches `dir` and at
/// most `depth` levels below it.
fn remove_vol_data_files_and_empty_dirs(dir: &Path, depth: u8) -> io::Result<()> {
    if depth > 0 && dir.is_dir() && !dir.is_symlink() {
        remove_tree(&dir.join("vol_data.json"))?;
        list_dir(dir)
            .iter()
            .try_for_each(|inner| remove_vol_data_files_and_empty_dirs(inner, depth - 1))?;
    }
    remove_if_empty(dir)
}

fn is_socket(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fake_machine_with_files(root: &Path, files: &str) -> Layout {
        for (dir, file) in files.split_whitespace().map(|path| path.rsplit_once('/').unwrap()) {
            fs::create_dir_all(root.join(dir)).unwrap();
            if !file.is_empty() {
                fs::write(root.join(dir).join(file), "text").unwrap();
            }
        }
        Layout { kubelet: root.join("k"), log: root.join("log") }
    }

    #[test]
    fn only_free_directories_are_taken() {
        for (owner, files, is_taken) in [
            (None, "", true),
            (None, "k/plugins/driver/data", true),
            (None, "k/config.yaml", false),
            (None, "k/config.yaml/ k/pki/", true),
            (Some("ours"), "k/pki/kubelet.crt/", true),
            (None, "k/pods/u/etc-hosts", false),
            (None, "log/pods/a/b/0.log", false),
            (Some("gone"), "k/pods/u/a", true),
            (Some("gone"), "k/pki/a", false),
            (Some("other"), "other/skiff.lock", true),
            (Some("other"), "other/pods/u/a", false),
            (Some("ours"), "k/pki/a", false),
            (Some("ours"), "k/pki/a ours/pods/u/a", true),
        ] {
            let root = tempfile::tempdir().unwrap();
            let root = root.path();
            let ours = root.join("ours");
            if let Some(owner) = owner {
                fake_machine_with_files(root, "").take_ownership(&root.join(owner)).unwrap();
            }
            let layout = fake_machine_with_files(root, files);
            for _ in 0..2 {
                let found = [layout.take_ownership(&ours).is_ok(), layout.belongs_to(&ours)];
                assert_eq!(found, [is_taken; 2], "{owner:?} with {files}");
            }
        }
    }

    #[test]
    fn removal_keeps_the_data_of_drivers() {
        let root = tempfile::tempdir().unwrap();
        let layout = fake_machine_with_files(
            root.path(),
            "k/plugins/a/data k/plugins/kubernetes.io/csi/a/v/vol_data.json",
        );
        let [data, socket] = ["a/data", "a/csi.sock"].map(|file| layout.plugins().join(file));
        layout.take_ownership(root.path()).unwrap();
        fake_machine_with_files(root.path(), "k/pod-resources/ k/pki/");
        std::os::unix::net::UnixListener::bind(&socket).unwrap();
        layout.remove().unwrap();
        assert!(!socket.exists() && layout.belongs_to(root.path()));
        fs::remove_file(data).unwrap();
        for _ in 0..2 {
            layout.remove().unwrap();
            assert!(!layout.kubelet.exists() && list_dir(&layout.log).is_empty());
        }
    }
}
