//! Container runtime behind one trait.
//!
//! [`Runtime`] manages containers and images; it does not know pods. The labels in
//! [`labels`] assign a container to a pod; [`crate::pod`] writes them and reads them
//! back after a restart.
//!
//! Two implementations pass the same tests (`conformance`): [`docker::Docker`]
//! and the in-memory [`fake::FakeRuntime`], on which the tests of the agent run.

mod api_version;
pub(crate) mod cgroups;
pub mod daemon;
pub mod docker;
pub mod engine;
pub mod fake;
pub mod image_name;
mod inspected;
pub mod labels;
pub(crate) mod processes;
pub mod program_image;
pub mod sandbox_image;
mod spec;
mod stats;
mod streams;

#[cfg(test)]
mod conformance;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::Timestamp;

pub use api_version::ApiVersion;
pub use spec::{ContainerSpec, DeviceRequest, Limits, Mount, Propagation};
pub use stats::Details;
#[cfg(test)]
pub(crate) use stats::DiskIo;
pub use streams::{
    AttachOptions, ExecOptions, LogOptions, Output, Session, Terminal, TerminalSize,
};

/// Result of a call to the runtime.
pub type Result<T> = std::result::Result<T, RuntimeError>;

/// Exit code of a container that SIGKILL has ended.
pub(crate) const SIGKILL_EXIT_CODE: i32 = 137;

/// Errors of the runtime.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RuntimeError {
    /// The container, image or exec session does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The name is in use, or the container's state does not allow this.
    #[error("{0}")]
    Conflict(String),
    /// The runtime rejected the request, with this message.
    #[error("{0}")]
    Refused(String),
    /// The runtime is down, restarting or hanging.
    #[error("container runtime is down: {0}")]
    Unavailable(String),
}

impl RuntimeError {
    /// The message without the description of the error's type.
    pub fn reason(&self) -> &str {
        match self {
            Self::NotFound(text)
            | Self::Conflict(text)
            | Self::Refused(text)
            | Self::Unavailable(text) => text,
        }
    }
}

/// Containers and images of one machine.
///
/// Every call may be repeated; `stop`, `kill` and `remove` succeed if the container is
/// already in that state. Dropping a call leaves the container in its state at that
/// time.
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Name and version, such as `docker` and `20.10.24`.
    async fn version(&self) -> Result<Version>;

    /// Version of runc, such as `1.3.2`; empty if the engine does not name it.
    async fn runc_version(&self) -> Result<String>;

    /// Whether containers without a seccomp profile are to get the runtime's.
    fn seccomp_default(&self) -> bool {
        true
    }

    /// Whether containers get runc and the built-in seccomp filter, not an administrator's choice.
    async fn has_stock_seccomp(&self) -> Result<bool> {
        Ok(false)
    }

    /// Whether the runtime confines containers with SELinux.
    async fn uses_selinux(&self) -> Result<bool> {
        Ok(false)
    }

    /// Ids of all containers with all these labels, running or not.
    async fn ids(&self, labels: &BTreeMap<String, String>) -> Result<Vec<String>>;

    /// The same containers with their details.
    async fn list(&self, labels: &BTreeMap<String, String>) -> Result<Vec<Container>>;

    /// The running ones among them, with at least the labels that name them. The answer may
    /// come from memory.
    async fn running(&self, labels: &BTreeMap<String, String>) -> Result<Vec<Container>> {
        let containers = self.list(labels).await?;
        Ok(containers.into_iter().filter(Container::is_running).collect())
    }

    /// The directory below which containers have their log files, once one has started.
    fn logs_dir(&self) -> Option<PathBuf> {
        None
    }

    /// Ids of images that have containers of any owner.
    async fn images_in_use(&self) -> Result<BTreeSet<String>>;

    /// One container, by id or name.
    async fn inspect(&self, id: &str) -> Result<Container>;

    /// Creates a container and returns its id. `Conflict` if the name is in use,
    /// `NotFound` if the image is missing.
    async fn create(&self, spec: &ContainerSpec) -> Result<String>;

    /// Starts a created container.
    async fn start(&self, id: &str) -> Result<()>;

    /// Sends the stop signal, waits up to `grace` and kills. Returns when the
    /// container has stopped.
    async fn stop(&self, id: &str, grace: Duration) -> Result<()>;

    /// Sends a signal, such as `SIGTERM`.
    async fn kill(&self, id: &str, signal: &str) -> Result<()>;

    /// Kills the first process of a running container and waits until it ended. Only
    /// for containers of Skiff's own image. This makes the removal cheaper; errors are
    /// left to it.
    async fn kill_now(&self, container: &Container);

    /// Kills and removes a container with its anonymous volumes.
    async fn remove(&self, id: &str) -> Result<()>;

    /// Changes the limits of a running container.
    async fn update(&self, id: &str, limits: &Limits) -> Result<()>;

    /// Removes the CPU limit of a running container.
    async fn lift_cpu_limit(&self, id: &str) -> Result<()>;

    /// A local image by name, digest or id; `None` if it is missing. Never contacts a
    /// registry.
    async fn image(&self, name: &str) -> Result<Option<Image>>;

    /// The paths that a local image declares with `VOLUME`, in the image's spelling.
    async fn declared_volumes(&self, _image: &str) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// All local images.
    async fn images(&self) -> Result<Vec<Image>>;

    /// Pulls an image from its registry and reports progress to `told`.
    async fn pull(
        &self,
        name: &str,
        credentials: Option<&Credentials>,
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Image>;

    /// Loads images from a tar stream in the format of `docker save`. Returns their
    /// names.
    async fn load_stream(&self, tar: Tar) -> Result<Vec<String>>;

    /// Loads images from a tar in memory.
    async fn load(&self, tar: Bytes) -> Result<()> {
        let single_chunk = futures::stream::iter([Ok(tar)]);
        self.load_stream(Box::pin(single_chunk)).await?;
        Ok(())
    }

    /// An image in the format of `docker save`. `NotFound` may also be the stream's
    /// first item.
    async fn save(&self, name: &str) -> Result<Tar>;

    /// Removes an image by name or id.
    async fn remove_image(&self, name: &str) -> Result<()>;

    /// The container's output, oldest first.
    async fn logs(
        &self,
        id: &str,
        options: &LogOptions,
    ) -> Result<BoxStream<'static, Result<Output>>>;

    /// Runs a command in a running container.
    async fn exec(&self, id: &str, options: &ExecOptions) -> Result<Session>;

    /// The exit code of an exec session, `None` while it runs.
    async fn exec_exit_code(&self, session: &str) -> Result<Option<i64>>;

    /// Waits for the end of a session's process, whose output may still be unread.
    /// Returns early if the runtime cannot tell.
    async fn process_ended(&self, _terminal: &Terminal) {}

    /// Waits until the process of a new exec session has run for `limit`, and returns whether it
    /// still runs. The time that the runtime needs to start it does not count.
    async fn exec_outlasts(&self, _session: &str, limit: Duration) -> Result<bool> {
        tokio::time::sleep(limit).await;
        Ok(true)
    }

    /// Kills the process of an abandoned exec session.
    async fn end_exec(&self, session: &str) -> Result<()>;

    /// Attaches to a running container's first process. The output ends with the container,
    /// even if that has just exited.
    async fn attach(&self, id: &str, options: &AttachOptions) -> Result<Session>;

    /// Sets the size of a terminal.
    async fn resize(&self, terminal: &Terminal, size: TerminalSize) -> Result<()>;

    /// State changes of containers with all these labels, from now on. The stream ends
    /// or yields an error when the runtime goes down. List containers after each
    /// subscription, so that no change is missed.
    async fn events(
        &self,
        labels: &BTreeMap<String, String>,
    ) -> Result<BoxStream<'static, Result<Event>>>;

    /// Resource use of a running container.
    async fn stats(&self, id: &str) -> Result<Stats>;

    /// Further counters of a running container.
    async fn details(&self, _id: &str) -> Result<Details> {
        Ok(Details::default())
    }

    /// Disk use of a container. Expensive: the runtime counts its files.
    async fn disk_use(&self, id: &str) -> Result<DiskUse>;

    /// The volumes that the runtime has made for the `VOLUME`s of a container's image: the path in
    /// the container, and the directory on the host. A new one has the image's files.
    async fn anonymous_volumes(&self, _id: &str) -> Result<Vec<(String, PathBuf)>> {
        Ok(Vec::new())
    }

    /// The content of a file in a container, running or not; `None` if it is missing.
    async fn file(&self, id: &str, path: &str) -> Result<Option<Vec<u8>>>;

    /// The user of a container's process; `None` if it has ended.
    async fn user(&self, container: &Container) -> Option<User>;
}

/// Progress of a pull in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// Bytes transferred.
    pub came: u64,
    /// Total size as far as known.
    pub all: u64,
}

/// A tar stream of images.
pub type Tar = BoxStream<'static, Result<Bytes>>;

/// The runtime's own name and versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// `docker` or `hollow`.
    pub name: String,
    /// Version of the engine.
    pub version: String,
    /// Kernel, as the engine reports it.
    pub kernel: String,
    /// Operating system image, such as `Debian GNU/Linux 12 (bookworm)`.
    pub os_image: String,
    /// Directory with images and container layers.
    pub root_dir: String,
    /// The devices that it knows by name, as `vendor.com/class=name`.
    pub devices: Vec<String>,
    /// The engine's cgroup driver; `None` if the agent cannot change its cgroups.
    pub cgroup_driver: Option<CgroupDriver>,
}

/// Cgroup driver of the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CgroupDriver {
    /// The engine creates cgroup directories.
    Cgroupfs,
    /// systemd creates cgroups at the engine's request.
    Systemd,
}

/// A container's details.
#[derive(Debug, Clone, PartialEq)]
pub struct Container {
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The image name it was created from.
    pub image: String,
    /// The id of that image, `sha256:…`.
    pub image_id: String,
    /// Creation time.
    pub created: Timestamp,
    /// Its state.
    pub state: State,
    /// The enforced limits.
    pub limits: Limits,
    /// The user of its first process, if its spec has numeric ids.
    pub user: Option<User>,
}

/// User and groups of a process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct User {
    /// The user's id.
    pub uid: i64,
    /// The id of the primary group.
    pub gid: i64,
    /// Ids of all groups.
    pub groups: Vec<i64>,
}

impl User {
    /// Parses `UID:GID`, with supplementary groups; `None` without both numbers,
    /// because then the image decides.
    pub fn told(user: &str, supplementary_groups: &[i64]) -> Option<Self> {
        let (uid, gid) = user.split_once(':')?;
        let uid = uid.parse().ok()?;
        let gid = gid.parse().ok()?;

        // The list of all groups includes the primary group.
        let mut groups = [supplementary_groups, &[gid]].concat();
        groups.sort_unstable();
        groups.dedup();
        Some(Self { uid, gid, groups })
    }
}

/// The state of a container.
#[derive(Debug, Clone, PartialEq)]
pub enum State {
    /// Created, never started.
    Created,
    /// Running.
    Running {
        /// Process id of its first process, in the machine's namespace.
        pid: i32,
        /// Start time.
        started: Timestamp,
    },
    /// Ended or failed to start.
    Exited {
        /// Exit code; 128 + n for signal n.
        exit_code: i32,
        /// Whether the kernel killed it for lack of memory.
        oom_killed: bool,
        /// Error of a failed start, or empty.
        error: String,
        /// Start time; `None` if it never started.
        started: Option<Timestamp>,
        /// End time.
        finished: Timestamp,
    },
}

impl Container {
    /// Whether its process is running.
    pub fn is_running(&self) -> bool {
        matches!(self.state, State::Running { .. })
    }

    /// The value of a label; empty if it is missing.
    pub fn label(&self, key: &str) -> &str {
        self.labels.get(key).map_or("", String::as_str)
    }
}

/// A local image.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Image {
    /// Its id, `sha256:…`.
    pub id: String,
    /// Names with tags.
    pub tags: Vec<String>,
    /// Names with digests.
    pub digests: Vec<String>,
    /// Bytes on disk.
    pub size: i64,
    /// The user; empty for root.
    pub user: String,
    /// Whether it has an entrypoint or command.
    pub has_command: bool,
    /// Its entrypoint.
    pub entrypoint: Vec<String>,
    /// Its command.
    pub command: Vec<String>,
}

/// Credentials for a registry.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// User name.
    pub username: String,
    /// Password or token.
    pub password: String,
    /// The registry's address.
    pub registry: String,
}

/// A change of a container's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The container's id.
    pub id: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The type of the change.
    pub kind: EventKind,
}

/// Type of a state change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// Its process started.
    Started,
    /// Its process ended.
    Died,
    /// It was removed.
    Removed,
}

/// Resource usage at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Time of the reading.
    pub at: Timestamp,
    /// CPU time since the start, in nanoseconds.
    pub cpu_nanos: u64,
    /// Memory in use without reclaimable cache, in bytes.
    pub memory_bytes: u64,
    /// Memory that counts towards the limit, in bytes.
    pub memory_usage_bytes: u64,
    /// Anonymous memory in bytes.
    pub memory_rss_bytes: u64,
    /// Page cache in bytes.
    pub memory_cache_bytes: u64,
    /// Number of processes and threads.
    pub processes: u64,
}

/// Disk usage of a container without its image, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskUse {
    /// Size of the writable layer.
    pub layer_bytes: u64,
    /// Size of its log.
    pub log_bytes: u64,
}
