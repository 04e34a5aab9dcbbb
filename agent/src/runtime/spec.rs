//! Specification of a new container.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use skiff_api::quantity::Quantity;

use super::labels;

/// Parameters of a new container.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ContainerSpec {
    /// Its name, unique on the machine.
    pub name: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Image name or id. The image must exist locally.
    pub image: String,
    /// Replaces the image's entrypoint when not empty.
    pub entrypoint: Vec<String>,
    /// Replaces the image's command when not empty.
    pub args: Vec<String>,
    /// Environment as `NAME=value`.
    pub env: Vec<String>,
    /// Working directory; the image's when `None`.
    pub working_dir: Option<String>,
    /// `uid`, `uid:gid` or a name; the image's when `None`.
    pub user: Option<String>,
    /// Supplementary group ids.
    pub groups: Vec<i64>,
    /// Host name; only for a container with its own network namespace.
    pub hostname: Option<String>,
    /// Domain name.
    pub domainname: Option<String>,
    /// `none`, `host` or `container:ID`.
    pub network: String,
    /// Empty, `host`, `shareable` or `container:ID`.
    pub ipc: String,
    /// Empty, `host` or `container:ID`.
    pub pid: String,
    /// Bind mounts.
    pub mounts: Vec<Mount>,
    /// Device requests to the runtime's drivers.
    pub devices: Vec<DeviceRequest>,
    /// Resource limits.
    pub limits: Limits,
    /// Parent cgroup; the runtime's default when `None`.
    pub cgroup_parent: Option<String>,
    /// Out-of-memory score adjustment, -1000 to 1000.
    pub oom_score_adj: i64,
    /// All capabilities and devices, and no confinement.
    pub privileged: bool,
    /// Capabilities added, without `CAP_`.
    pub cap_add: Vec<String>,
    /// Capabilities dropped.
    pub cap_drop: Vec<String>,
    /// Docker's security options, such as `no-new-privileges:true`.
    pub security_opt: Vec<String>,
    /// Kernel settings of its namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// Whether its root file system is read-only.
    pub read_only_rootfs: bool,
    /// Whether it has a terminal.
    pub tty: bool,
    /// Whether its standard input stays open.
    pub stdin: bool,
    /// Whether standard input closes after the first client has left.
    pub stdin_once: bool,
    /// The signal `stop` sends first; the image's when `None`.
    pub stop_signal: Option<String>,
    /// Whether `/proc` is fully visible and writable.
    pub unmasked_proc: bool,
    /// Size of `/dev/shm`; the runtime's default when `None`.
    pub shm_size: Option<i64>,
    /// OCI runtime such as `runsc`; the engine's default when `None`.
    pub handler: Option<String>,
}

impl ContainerSpec {
    /// Sets the OCI runtime and its label; an empty `handler` means the default.
    pub fn with_handler(mut self, handler: &str) -> Self {
        if !handler.is_empty() {
            self.labels.insert(labels::HANDLER.into(), handler.into());
            self.handler = Some(handler.into());
        }
        self
    }
}

/// Request for devices of one driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceRequest {
    /// The driver, `nvidia` or `cdi`; `node` for a device node, which needs none.
    pub driver: String,
    /// Device ids of the driver. An empty list only checks that the driver exists.
    pub ids: Vec<String>,
}

impl DeviceRequest {
    /// A device node of the host at `target`, with `permissions` out of `rwm`.
    pub(crate) fn for_device_file(source: &str, target: &str, permissions: &str) -> Self {
        Self { driver: "node".into(), ids: [source, target, permissions].map(String::from).into() }
    }

    /// The arguments of [`Self::node`].
    pub(super) fn as_device_file(&self) -> Option<&[String; 3]> {
        self.ids.first_chunk().filter(|_| self.driver == "node")
    }
}

/// One bind mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// Path on the host.
    pub source: String,
    /// Path in the container.
    pub target: String,
    /// Whether it is read-only.
    pub read_only: bool,
    /// Mount propagation.
    pub propagation: Propagation,
}

impl Mount {
    /// A mount without propagation.
    pub(crate) fn without_propagation(source: &Path, target: String, read_only: bool) -> Self {
        let source = source.to_string_lossy().into_owned();
        Self { source, target, read_only, propagation: Propagation::Private }
    }
}

/// Propagation of later mounts between host and container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Propagation {
    /// None.
    #[default]
    Private,
    /// From the host to the container.
    HostToContainer,
    /// In both directions.
    Bidirectional,
}

/// Limits of one container. `None` is unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Limits {
    /// Relative weight, 1024 for one CPU.
    pub cpu_shares: Option<i64>,
    /// Microseconds of CPU per 100 ms.
    pub cpu_quota_us: Option<i64>,
    /// Bytes of memory.
    pub memory_bytes: Option<i64>,
    /// Number of processes.
    pub pids: Option<i64>,
    /// Bytes of huge pages by page size. Only for a pod as a whole, since Docker has no
    /// such limit for containers.
    pub huge_pages: BTreeMap<i64, i64>,
}

/// The limits that a resize changes, in the units of a pod's spec.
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
