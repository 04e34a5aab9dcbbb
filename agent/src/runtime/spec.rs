//! The types that describe a container that the runtime should create.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use skiff_api::quantity::Quantity;

use super::labels;

/// The runtime's settings for creating a new container.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ContainerSpec {
    /// The container's name, which must be unique on the machine.
    pub name: String,
    /// The container's labels.
    pub labels: BTreeMap<String, String>,
    /// The name or id of the image. The image must already be on this machine.
    pub image: String,
    /// The entrypoint to run. If it is empty, the image's entrypoint is used.
    pub entrypoint: Vec<String>,
    /// The arguments, which replace the image's command unless the list is empty.
    pub args: Vec<String>,
    /// The environment variables, each in the form `NAME=value`.
    pub env: Vec<String>,
    /// The working directory. If it is `None`, the image's working directory is used.
    pub working_dir: Option<String>,
    /// The user, as `uid`, `uid:gid` or a user name. If it is `None`, the image's user is used.
    pub user: Option<String>,
    /// The ids of the user's supplementary groups.
    pub groups: Vec<i64>,
    /// The host name. It applies only to a container that has its own network namespace.
    pub hostname: Option<String>,
    /// The container's domain name.
    pub domainname: Option<String>,
    /// Docker's network mode: `none`, `host`, or `container:ID` to join another container's network
    /// namespace.
    pub network: String,
    /// Docker's IPC namespace mode: empty for the default, `host`, `shareable` or `container:ID`.
    pub ipc: String,
    /// Docker's PID namespace mode: empty for a private namespace, `host` or `container:ID`.
    pub pid: String,
    /// The files and directories of the host that are bind-mounted into the container.
    pub mounts: Vec<Mount>,
    /// The devices, such as GPUs, that the container requests from the runtime.
    pub devices: Vec<DeviceRequest>,
    /// The container's limits for CPU, memory and processes.
    pub limits: Limits,
    /// The parent cgroup. If it is `None`, the runtime's default is used.
    pub cgroup_parent: Option<String>,
    /// The adjustment of the out-of-memory score, from -1000 to 1000.
    pub oom_score_adj: i64,
    /// Whether the container gets all capabilities and all devices, and runs without confinement
    /// such as seccomp.
    pub privileged: bool,
    /// The Linux capabilities to add, without the prefix `CAP_`.
    pub cap_add: Vec<String>,
    /// The Linux capabilities to drop.
    pub cap_drop: Vec<String>,
    /// Docker's security options, such as `no-new-privileges:true`.
    pub security_opt: Vec<String>,
    /// The kernel settings (sysctls) to apply in the container's namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// Whether the container's root file system is read-only.
    pub read_only_rootfs: bool,
    /// Whether the container has a terminal.
    pub tty: bool,
    /// Whether the container's standard input is kept open.
    pub stdin: bool,
    /// Whether standard input is closed after the first attached client disconnects.
    pub stdin_once: bool,
    /// The signal that asks the container to stop. If it is `None`, the image's stop signal is
    /// used.
    pub stop_signal: Option<String>,
    /// Whether `/proc` is fully visible and writable.
    pub unmasked_proc: bool,
    /// The size of `/dev/shm` in bytes. If it is `None`, the runtime's default is used.
    pub shm_size: Option<i64>,
    /// The OCI runtime to use, such as `runsc`. If it is `None`, Docker's default runtime is used.
    pub handler: Option<String>,
}

impl ContainerSpec {
    /// Selects the OCI runtime `handler`, and records it in a label. An empty `handler` keeps the
    /// default runtime.
    pub(crate) fn with_handler(mut self, handler: &str) -> Self {
        if !handler.is_empty() {
            self.labels.insert(labels::HANDLER.into(), handler.into());
            self.handler = Some(handler.into());
        }
        self
    }
}

/// A container's request for devices that one device driver provides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceRequest {
    /// The device driver, which is `nvidia` or `cdi`. The special value `node` requests a device
    /// file of the host, which needs no driver.
    pub driver: String,
    /// The ids by which the driver knows the devices. A request with an empty list only checks that
    /// the driver exists.
    pub ids: Vec<String>,
}

impl DeviceRequest {
    /// Requests the host's device file `source` at the path `target` in the container.
    /// `permissions` is a combination of `r` (read), `w` (write) and `m` (mknod).
    pub(crate) fn for_device_file(source: &str, target: &str, permissions: &str) -> Self {
        Self { driver: "node".into(), ids: [source, target, permissions].map(String::from).into() }
    }

    /// Returns the source, target and permissions if this is a request for a device file of the
    /// host.
    pub(super) fn as_device_file(&self) -> Option<&[String; 3]> {
        self.ids.first_chunk().filter(|_| self.driver == "node")
    }
}

/// A bind mount of a host path into a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// Path on the host.
    pub source: String,
    /// Path in the container.
    pub target: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// How later mounts below this path propagate between the host and the container.
    pub propagation: Propagation,
}

impl Mount {
    /// Creates a writable bind mount without mount propagation.
    pub(crate) fn without_propagation(source: &Path, target: String) -> Self {
        let source = source.to_string_lossy().into_owned();
        Self { source, target, read_only: false, propagation: Propagation::Private }
    }
}

/// Whether later mounts below a bind mount become visible on the other side. The two sides are the
/// host and the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Propagation {
    /// Later mounts do not propagate in either direction.
    #[default]
    Private,
    /// Later mounts on the host also appear in the container.
    HostToContainer,
    /// Later mounts on the host appear in the container, and later mounts in the container appear
    /// on the host.
    Bidirectional,
}

/// The resource limits of one container. `None` means that there is no limit.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Limits {
    /// The container's relative CPU weight. A request of one CPU corresponds to 1024.
    pub cpu_shares: Option<i64>,
    /// The CPU time, in microseconds, that the container may use in every 100 ms.
    pub cpu_quota_us: Option<i64>,
    /// The memory limit in bytes.
    pub memory_bytes: Option<i64>,
    /// The maximum number of processes.
    pub pids: Option<i64>,
    /// The limit for huge pages in bytes, for each page size. It applies only to a pod as a whole,
    /// because Docker has no such limit for containers.
    pub huge_pages: BTreeMap<i64, i64>,
}

/// Shows the limits that an in-place resize can change, in the units that a pod's spec uses.
impl fmt::Display for Limits {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [cpu, shares, memory] = [
            self.cpu_quota_us.map(|quota| Quantity::from_millis(quota / 100).to_string()),
            self.cpu_shares.map(|shares| shares.to_string()),
            self.memory_bytes.map(|bytes| Quantity::from_bytes(bytes).to_string()),
        ]
        .map(|amount| amount.unwrap_or_else(|| "none".to_owned()));
        write!(out, "cpu limit {cpu}, cpu shares {shares}, memory limit {memory}")
    }
}
