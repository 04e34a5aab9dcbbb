//! Configuration of the agent.

pub mod grace_periods;
pub mod thresholds;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use skiff_api::quantity::Quantity;
use skiff_util::ip::{Cidrs, Ips};

use crate::instance::instance_of;
use grace_periods::GracePeriods;
use thresholds::Thresholds;

/// Settings of one agent.
#[derive(Debug, Clone)]
pub struct Config {
    /// The name of the Node object. The CLI uses the host name by default.
    pub node_name: String,
    /// The node's IP addresses, with the primary family first; see [`crate::address`]. Default: the
    /// loopback address.
    pub node_ips: Ips,
    /// The data directory. The files of each pod are in its subdirectory `pods/UID`.
    pub data_dir: PathBuf,
    /// The ID that tells this installation's containers apart from others in the same Docker; see
    /// [`instance_of`].
    pub instance: String,
    /// Docker's socket. Default: `/var/run/docker.sock`.
    pub docker_socket: PathBuf,
    /// The address on which the agent serves logs and exec. Default: `0.0.0.0:10250`.
    pub listen: SocketAddr,
    /// Address of the cluster DNS. Default: 10.96.0.10.
    pub cluster_dns: IpAddr,
    /// Domain of the cluster DNS. Default: `cluster.local`.
    pub cluster_domain: String,
    /// The address ranges of all pods in the cluster. Default: 10.244.0.0/16.
    pub cluster_cidr: Cidrs,
    /// The networks outside the cluster whose clients may reach pods and cluster IPs through this
    /// node. Default: none.
    pub trusted_networks: Vec<IpNet>,
    /// Additional labels of the Node object.
    pub node_labels: BTreeMap<String, String>,
    /// The taints with which the Node object is created, each in the form `key=value:Effect`.
    pub register_taints: Vec<String>,
    /// Directory of static pod manifests. Default: none.
    pub static_pods: Option<PathBuf>,
    /// The quantities of the extended resources that the node offers, by resource name.
    pub extended_resources: BTreeMap<String, String>,
    /// The directory that contains the machine's `proc` and `sys`, from which the agent detects
    /// hardware. Default: `/`. Tests set it to a directory that imitates a machine.
    pub hardware_root: PathBuf,
    /// The cluster's CA certificate in PEM format. The agent verifies its clients with this
    /// certificate, and gives it to pods as `ca.crt`.
    pub server_ca_pem: String,
    /// Maximum number of processes and threads in each pod, or `None` for no limit. Default: no
    /// limit.
    pub pod_pids: Option<i64>,
    /// Maximum number of processes and threads in each container, or `None` for no limit. Default:
    /// a quarter of the machine's maximum, so that a fork bomb cannot use up all process IDs.
    pub container_pids: Option<i64>,
    /// The grace periods that pods get when the machine shuts down. Default: zero, which disables
    /// graceful shutdown.
    pub shutdown: GracePeriods,
    /// Directory of logind's settings. Default: `/etc/systemd/logind.conf.d`.
    pub logind_conf_dir: PathBuf,
    /// The eviction thresholds for free memory, disk space and process IDs. Pods are evicted below
    /// these levels.
    pub thresholds: Thresholds,
    /// Disk usage at which unused images are removed.
    pub image_gc: GcThresholds,
    /// The quantities reserved for the system, by resource name. They are not available to pods.
    pub reserved: BTreeMap<String, Quantity>,
    /// Maximum number of pods on the node. Default: 110.
    pub max_pods: u32,
    /// The duration of the node's Lease. The agent renews the Lease four times within this
    /// duration. Default: 40 seconds.
    pub lease_duration: Duration,
    /// Whether a container without a seccomp profile gets `RuntimeDefault` instead of
    /// `Unconfined`. Default: true.
    pub seccomp_default: bool,
    /// If true, an OOM kill on cgroup v2 kills only one process instead of the whole container.
    /// Default: false.
    pub single_process_oom_kill: bool,
    /// The sysctls that pods may set in addition to the safe ones. Each entry is a name, or a
    /// prefix that ends in `*`. Default: none.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// The maximum number of pods that share one shim; see [`crate::runtime::shims`]. Default: 1.
    pub pods_per_shim: usize,
}

/// The thresholds of disk usage that control the garbage collection of unused images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GcThresholds {
    /// Image garbage collection starts at this usage, in percent. Default: 85.
    pub high_percent: u8,
    /// Image garbage collection stops at this disk usage, in percent. Default: 80.
    pub low_percent: u8,
    /// An image must be unused for at least this long before it may be removed. A starting pod may
    /// still need a more recently used image. Default: two minutes.
    pub least_age: Duration,
}

impl Default for GcThresholds {
    fn default() -> Self {
        Self { high_percent: 85, low_percent: 80, least_age: Duration::from_secs(120) }
    }
}

impl Config {
    /// Returns the default configuration for a node with this name and data directory.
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
            cluster_cidr: IpNet::new_assert([10, 244, 0, 0].into(), 16).into(),
            trusted_networks: Vec::new(),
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
            seccomp_default: true,
            single_process_oom_kill: false,
            allowed_unsafe_sysctls: Vec::new(),
            pods_per_shim: 1,
        }
    }

    /// Returns the directory that contains the files of the pod `uid`.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.data_dir.join("pods").join(uid)
    }

    /// Returns the labels that every container of this node has.
    pub(crate) fn container_labels(&self) -> BTreeMap<String, String> {
        crate::runtime::labels::of_node(&self.instance, &self.node_name)
    }

    /// Returns the UIDs of the pods that have a directory under `pods`. A directory counts only if
    /// its name looks like a UID or it contains a pod's hosts file. Other directories do not belong
    /// to Skiff.
    pub(crate) fn pods_with_files(&self) -> Vec<String> {
        // If the directory `pods` cannot be read, assume that there are no pods.
        let entries = std::fs::read_dir(self.data_dir.join("pods")).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let is_pod = |name: &String| {
            skiff_util::files::data_dir::is_ours(&format!("pods/{name}"))
                || self.pod_dir(name).join("etc-hosts").exists()
        };
        names.filter(is_pod).collect()
    }
}

/// Returns the machine's maximum number of processes and threads. This is the smaller of `pid_max`
/// and `threads-max`. `threads-max` depends on the amount of memory.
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
