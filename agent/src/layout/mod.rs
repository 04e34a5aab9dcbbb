//! Locates the kubelet's directories, in which add-ons look for sockets, volumes and logs.
//!
//! Only one node on a machine can use the standard paths, such as `/var/lib/kubelet` (see `owner`).
//! Every other node, such as a node of a lab, has these directories in its data directory. The
//! `hostPath` volumes of its pods are redirected there. So a DaemonSet works unchanged on both
//! kinds of node. `logs` creates links to Docker's log files. `lab_disk` also gives a lab's
//! node its own files at the other paths.

pub(crate) mod lab_disk;
pub(crate) mod logs;
mod owner;

use std::path::{Path, PathBuf};

use lab_disk::LabDisk;
use owner::is_in_host_network_namespace;

const KUBELET: &str = "/var/lib/kubelet";
const LOG: &str = "/var/log";

/// The locations of the kubelet's directories and log directories for one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Layout {
    kubelet: PathBuf,
    log: PathBuf,
}

impl Layout {
    /// Returns the paths that the node with this data directory uses for `/var/lib/kubelet` and
    /// `/var/log`. These are either the standard paths, or directories inside `data_dir`. No
    /// directory is created.
    pub(crate) fn of(data_dir: &Path) -> Self {
        let standard = Self::at_standard_paths();
        if standard.belongs_to(data_dir) { standard } else { Self::in_data_dir(data_dir) }
    }

    fn at_standard_paths() -> Self {
        Self { kubelet: KUBELET.into(), log: LOG.into() }
    }

    fn in_data_dir(data_dir: &Path) -> Self {
        Self { kubelet: data_dir.join("agent/kubelet"), log: data_dir.join("agent/log") }
    }

    /// Returns the node's equivalent of `/var/lib/kubelet`. The directory is on a mount with shared
    /// propagation.
    pub(crate) fn kubelet_dir(&self) -> PathBuf {
        self.kubelet.clone()
    }

    /// Returns the directory that contains the [`Self::pod_dir`] of every pod.
    pub(crate) fn pods(&self) -> PathBuf {
        self.kubelet.join("pods")
    }

    /// The directory in which a pod's volumes are mounted.
    pub(crate) fn pod_dir(&self, uid: &str) -> PathBuf {
        self.pods().join(uid)
    }

    /// Returns the directory that contains the sockets, data and staged volumes of CSI drivers.
    pub(crate) fn plugins(&self) -> PathBuf {
        self.kubelet.join("plugins")
    }

    /// Returns the subdirectory of [`Self::plugins`] in which CSI drivers stage volumes for the
    /// agent.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        self.plugins().join("kubernetes.io")
    }

    /// Returns the directory in which plug-ins create a socket in order to register with the agent.
    pub(crate) fn plugins_registry(&self) -> PathBuf {
        self.kubelet.join("plugins_registry")
    }

    /// Returns the directory that contains the sockets of device plug-ins.
    pub(crate) fn device_plugins(&self) -> PathBuf {
        self.kubelet.join("device-plugins")
    }

    /// Returns the node's equivalent of `/var/log`, which contains the directories `pods` and
    /// `containers`.
    pub(crate) fn log_dir(&self) -> PathBuf {
        self.log.clone()
    }

    /// Returns the root directory of the files that a lab's node has for `hostPath` volumes.
    pub(crate) fn lab_root(&self) -> PathBuf {
        self.kubelet.with_file_name("host")
    }

    /// Returns whether `location` is in the data directory of a lab's node.
    fn is_in_lab_data_dir(&self, location: &Path) -> bool {
        self.kubelet.ancestors().nth(2).is_some_and(|data_dir| location.starts_with(data_dir))
    }

    fn pod_logs_dir(&self) -> PathBuf {
        self.log.join("pods")
    }

    fn container_logs_dir(&self) -> PathBuf {
        self.log.join("containers")
    }

    /// Translates a standard path, such as `/var/lib/kubelet`, to this node's real path on the
    /// host. Pods and plug-ins specify standard paths.
    pub(crate) fn on_host(&self, path: impl AsRef<Path>) -> PathBuf {
        // A plug-in may name a file in one of its own `hostPath` volumes.
        if let Some(location) = LabDisk::of(self).and_then(|disk| disk.find(path.as_ref())) {
            return location;
        }
        // If this node is a simulated machine with its own network namespace, replace `/var/log` by
        // the node's own log directory. Its pods must not see the other logs of the real machine.
        if path.as_ref() == Path::new(LOG) && !is_in_host_network_namespace() {
            return self.log_dir();
        }
        Self::at_standard_paths().translate_path_to_layout(path.as_ref(), self)
    }

    /// Translates a real path on the host to the standard path that pods use for it. This is the
    /// reverse of [`Self::on_host`].
    pub(crate) fn in_pods(&self, path: impl AsRef<Path>) -> PathBuf {
        self.translate_path_to_layout(path.as_ref(), &Self::at_standard_paths())
    }

    fn translate_path_to_layout(&self, path: &Path, to: &Self) -> PathBuf {
        let roots = [Self::kubelet_dir, Self::pod_logs_dir, Self::container_logs_dir];
        let moved = roots.iter().find_map(|root| {
            let relative = path.strip_prefix(root(self)).ok()?;
            Some(root(to).iter().chain(relative).collect::<PathBuf>())
        });
        moved.unwrap_or_else(|| path.to_owned())
    }
}

/// Returns the paths of the entries in `dir`. The list is empty if the directory cannot be read.
fn list_dir(dir: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_kubelets_paths_are_redirected() {
        let layout = Layout::in_data_dir(Path::new("/d"));
        for (named, real) in [
            ("/var/lib/kubelet/", "/d/agent/kubelet"),
            ("/var/lib//kubelet/plugins/a/csi.sock", "/d/agent/kubelet/plugins/a/csi.sock"),
            ("/var/log/pods", "/d/agent/log/pods"),
            ("/var/log/containers/a.log", "/d/agent/log/containers/a.log"),
            ("/var/log/journal", "/var/log/journal"),
            ("/var/lib/kubelet-2", "/var/lib/kubelet-2"),
            ("", ""),
        ] {
            assert_eq!(layout.on_host(named).to_str(), Some(real));
            assert_eq!(layout.in_pods(real), Path::new(named));
            assert_eq!(Layout::at_standard_paths().on_host(named), Path::new(named));
        }
    }
}
