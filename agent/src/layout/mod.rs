//! The kubelet's directories, in which add-ons look for sockets, volumes and logs.
//!
//! One node of a machine has the standard paths (`owner`). Every other one, such as a node
//! of a lab, has them in its data directory, and its pods' `hostPath`s lead there. So an
//! unchanged DaemonSet works on both. `logs` links Docker's log files.

pub(crate) mod logs;
mod owner;

use std::path::{Path, PathBuf};

use owner::is_in_host_network_namespace;

const KUBELET: &str = "/var/lib/kubelet";
const LOG: &str = "/var/log";

/// The places of one node's directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    kubelet: PathBuf,
    log: PathBuf,
}

impl Layout {
    /// The layout of the node with this data directory. Creates nothing.
    pub fn of(data_dir: &Path) -> Self {
        let standard = Self::standard();
        if standard.belongs_to(data_dir) { standard } else { Self::in_data_dir(data_dir) }
    }

    fn standard() -> Self {
        Self { kubelet: KUBELET.into(), log: LOG.into() }
    }

    fn in_data_dir(data_dir: &Path) -> Self {
        Self { kubelet: data_dir.join("agent/kubelet"), log: data_dir.join("agent/log") }
    }

    /// The node's `/var/lib/kubelet`, on a shared mount.
    pub fn kubelet_dir(&self) -> PathBuf {
        self.kubelet.clone()
    }

    /// The parent of every [`Self::pod_dir`].
    pub fn pods(&self) -> PathBuf {
        self.kubelet.join("pods")
    }

    /// The directory in which a pod's volumes are mounted.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.pods().join(uid)
    }

    /// The directory of drivers' sockets, data and staged volumes.
    pub fn plugins(&self) -> PathBuf {
        self.kubelet.join("plugins")
    }

    /// The part of [`Self::plugins`] in which the agent has volumes staged.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        self.plugins().join("kubernetes.io")
    }

    /// The directory of registration sockets.
    pub fn plugins_registry(&self) -> PathBuf {
        self.kubelet.join("plugins_registry")
    }

    /// The directory of device plug-ins' sockets.
    pub fn device_plugins(&self) -> PathBuf {
        self.kubelet.join("device-plugins")
    }

    /// The node's `/var/log`, with `pods` and `containers`.
    pub fn log_dir(&self) -> PathBuf {
        self.log.clone()
    }

    fn pod_logs_dir(&self) -> PathBuf {
        self.log.join("pods")
    }

    fn container_logs_dir(&self) -> PathBuf {
        self.log.join("containers")
    }

    /// The real place of a path that a pod or a plug-in names.
    pub fn on_host(&self, path: impl AsRef<Path>) -> PathBuf {
        // The machine's other logs are not those of a lab's node.
        if path.as_ref() == Path::new(LOG) && !is_in_host_network_namespace() {
            return self.log_dir();
        }
        Self::standard().translate_path(path.as_ref(), self)
    }

    /// The name that pods have for a real path: the reverse of [`Self::on_host`].
    pub fn in_pods(&self, path: impl AsRef<Path>) -> PathBuf {
        self.translate_path(path.as_ref(), &Self::standard())
    }

    fn translate_path(&self, path: &Path, to: &Self) -> PathBuf {
        let roots = [Self::kubelet_dir, Self::pod_logs_dir, Self::container_logs_dir];
        let moved = roots.iter().find_map(|root| {
            let relative = path.strip_prefix(root(self)).ok()?;
            Some(root(to).iter().chain(relative).collect::<PathBuf>())
        });
        moved.unwrap_or_else(|| path.to_owned())
    }
}

/// The entries of a directory; none if it cannot be read.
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
            assert_eq!(Layout::standard().on_host(named), Path::new(named));
        }
    }
}
