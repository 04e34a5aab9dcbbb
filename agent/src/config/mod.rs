//! Configuration of the agent.

pub mod grace_periods;
pub mod thresholds;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use skiff_api::quantity::Quantity;
use skiff_ip::{Cidrs, Ips};

pub use crate::instance::instance_of;
use grace_periods::GracePeriods;
use thresholds::Thresholds;

/// Settings of one agent.
#[derive(Debug, Clone)]
pub struct Config {
    /// Name of the Node object. Default of the CLI: the host name.
    pub node_name: String,
    /// The node's addresses, the primary first; see [`crate::address`]. Default: loopback.
    pub node_ips: Ips,
    /// Data directory. Pod files are in `pods/UID`.
    pub data_dir: PathBuf,
    /// Identifies this installation's containers on a shared Docker; see
    /// [`instance_of`].
    pub instance: String,
    /// Docker's socket. Default: `/var/run/docker.sock`.
    pub docker_socket: PathBuf,
    /// Listening address for logs and exec. Default: `0.0.0.0:10250`.
    pub listen: SocketAddr,
    /// Address of the cluster DNS. Default: 10.96.0.10.
    pub cluster_dns: IpAddr,
    /// Domain of the cluster DNS. Default: `cluster.local`.
    pub cluster_domain: String,
    /// Network of all pods. Default: 10.244.0.0/16.
    pub cluster_cidr: Cidrs,
    /// Additional labels of the Node object.
    pub node_labels: BTreeMap<String, String>,
    /// Taints of the Node object when it is created, as `key=value:Effect`.
    pub register_taints: Vec<String>,
    /// Directory of static pod manifests. Default: none.
    pub static_pods: Option<PathBuf>,
    /// Extended resources by name.
    pub extended_resources: BTreeMap<String, String>,
    /// Directory with the machine's `proc` and `sys`, for hardware detection. Default:
    /// `/`; tests use fake machines.
    pub hardware_root: PathBuf,
    /// The cluster's CA in PEM. It authenticates clients of the agent, and pods get it
    /// as `ca.crt`.
    pub server_ca_pem: String,
    /// Limit of processes and threads per pod; `None` for no limit. Default: none.
    pub pod_pids: Option<i64>,
    /// Limit of processes and threads per container; `None` for no limit. Default: a
    /// quarter of the machine's maximum, so that a fork bomb leaves room for others.
    pub container_pids: Option<i64>,
    /// Grace periods for a machine shutdown. Default: zero, which disables graceful
    /// shutdown.
    pub shutdown: GracePeriods,
    /// Directory of logind's settings. Default: `/etc/systemd/logind.conf.d`.
    pub logind_conf_dir: PathBuf,
    /// Eviction thresholds.
    pub thresholds: Thresholds,
    /// Disk usage at which unused images are removed.
    pub image_gc: GcThresholds,
    /// Resources reserved for the system, by name.
    pub reserved: BTreeMap<String, Quantity>,
    /// Largest number of pods. Default: 110.
    pub max_pods: u32,
    /// Duration of the node's lease, which is renewed four times within it. Default: 40
    /// s.
    pub lease_duration: Duration,
}

/// The kernel's treatment of containers. Not part of [`Config`], which other crates build by
/// literal.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct ContainerOptions {
    /// Whether a container without a seccomp profile gets `RuntimeDefault` instead of
    /// `Unconfined`. Default: true.
    pub seccomp_default: bool,
    /// Whether an OOM kill on cgroup v2 spares the container's other processes. Default: false.
    pub single_process_oom_kill: bool,
    /// Sysctls that pods may set besides the safe ones: names, or prefixes that end in `*`.
    /// Default: none.
    pub allowed_unsafe_sysctls: &'static [String],
}

impl Default for ContainerOptions {
    fn default() -> Self {
        Self { seccomp_default: true, single_process_oom_kill: false, allowed_unsafe_sysctls: &[] }
    }
}

/// Disk usage at which unused images are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcThresholds {
    /// Image garbage collection starts at this usage, in percent. Default: 85.
    pub high_percent: u8,
    /// It stops at this usage, in percent. Default: 80.
    pub low_percent: u8,
    /// Shortest time since an image's last use before it may be removed; a starting pod
    /// may need a newer one. Default: two minutes.
    pub least_age: Duration,
}

impl Default for GcThresholds {
    fn default() -> Self {
        Self { high_percent: 85, low_percent: 80, least_age: Duration::from_secs(120) }
    }
}

impl Config {
    /// Defaults for a node of this name.
    pub fn new(node_name: impl Into<String>, data_dir: impl Into<PathBuf>) -> Self {
        let data_dir = data_dir.into();
        Self {
            node_name: node_name.into(),
            node_ips: IpAddr::V4(Ipv4Addr::LOCALHOST).into(),
            instance: instance_of(&data_dir),
            data_dir,
            docker_socket: PathBuf::from("/var/run/docker.sock"),
            listen: SocketAddr::from(([0, 0, 0, 0], 10250)),
            cluster_dns: IpAddr::from([10, 96, 0, 10]),
            cluster_domain: "cluster.local".into(),
            cluster_cidr: ipnet::IpNet::new_assert([10, 244, 0, 0].into(), 16).into(),
            node_labels: BTreeMap::new(),
            register_taints: Vec::new(),
            static_pods: None,
            extended_resources: BTreeMap::new(),
            hardware_root: PathBuf::from("/"),
            server_ca_pem: String::new(),
            pod_pids: None,
            container_pids: machine_pid_limit().map(|limit| limit / 4),
            shutdown: GracePeriods::default(),
            logind_conf_dir: PathBuf::from("/etc/systemd/logind.conf.d"),
            thresholds: Thresholds::default(),
            image_gc: GcThresholds::default(),
            reserved: BTreeMap::new(),
            max_pods: 110,
            lease_duration: Duration::from_secs(40),
        }
    }

    /// The directory of one pod's files.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.data_dir.join("pods").join(uid)
    }

    /// The labels of all containers of this node.
    pub(crate) fn container_labels(&self) -> BTreeMap<String, String> {
        crate::runtime::labels::of_node(&self.instance, &self.node_name)
    }

    /// The UIDs of pods that have a directory. It is named like a UID or has a pod's hosts
    /// file; others are not Skiff's.
    pub(crate) fn pods_with_files(&self) -> Vec<String> {
        // Without the directory there are no pods.
        let entries = std::fs::read_dir(self.data_dir.join("pods")).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let is_pod = |name: &String| {
            skiff_files::data_dir::is_ours(&format!("pods/{name}"))
                || self.pod_dir(name).join("etc-hosts").exists()
        };
        names.filter(is_pod).collect()
    }
}

/// The machine's maximum of processes and threads, limited by process ids and memory.
pub(crate) fn machine_pid_limit() -> Option<i64> {
    let files = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    let read = |file| std::fs::read_to_string(file).ok()?.trim().parse().ok();
    files.into_iter().filter_map(read).min()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn instance_ids_are_stable_and_differ_by_directory() {
        assert_eq!(
            instance_of(Path::new("/var/lib/skiff")),
            instance_of(Path::new("/var/lib/skiff"))
        );
        assert_ne!(instance_of(Path::new("/var/lib/skiff")), instance_of(Path::new("/tmp/skiff")));
        assert_eq!(instance_of(Path::new("/a")).len(), 8);
    }
}
