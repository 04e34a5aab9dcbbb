//! Defines the interface between the agent and the container runtime.
//!
//! The agent does not run containers itself. It tells a *container runtime* to do so, and Skiff
//! uses Docker for that. All calls go through one trait, [`Runtime`], so that the agent's tests can
//! run without Docker.
//!
//! The runtime knows only containers and images, not pods. So [`crate::pod`] gives each container
//! the [`labels`] that identify its pod, and reads them back after the agent restarts.
//!
//! There are two implementations: [`docker::Docker`], and the in-memory `FakeRuntime` for
//! tests. Both pass the same tests in `conformance`.

mod api_version;
pub(crate) mod cgroups;
pub(crate) mod daemon;
pub mod docker;
pub mod engine;
pub mod image_name;
mod inspected;
pub mod labels;
pub(crate) mod lost;
pub(crate) mod processes;
pub mod program_image;
pub(crate) mod sandbox_image;
pub mod shims;
mod spec;
mod stats;
mod streams;

#[cfg(test)]
mod conformance;
#[cfg(test)]
pub(crate) mod fake;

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

/// The result of a call to the container runtime.
pub type Result<T> = std::result::Result<T, RuntimeError>;

/// The exit code of a container that was killed by SIGKILL: 128 plus the signal's number, 9.
pub(crate) const SIGKILL_EXIT_CODE: i32 = 137;

/// The ways in which a call to the container runtime can fail.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RuntimeError {
    /// The container, image or exec session does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The container's name is already in use, or the container's state does not allow the
    /// operation.
    #[error("{0}")]
    Conflict(String),
    /// The runtime rejected the request. The string is the runtime's error message.
    #[error("{0}")]
    Refused(String),
    /// The runtime is down, restarting or hanging.
    #[error("container runtime is down: {0}")]
    Unavailable(String),
}

impl RuntimeError {
    /// Returns the error's message without a prefix such as "container runtime is down".
    pub fn reason(&self) -> &str {
        match self {
            Self::NotFound(text)
            | Self::Conflict(text)
            | Self::Refused(text)
            | Self::Unavailable(text) => text,
        }
    }
}

/// A container runtime, which manages the containers and images of one machine.
///
/// It is safe to repeat `stop`, `kill` and `remove`, because they succeed if the container is
/// already stopped or removed. If the future of a call is dropped, nothing is undone, and the
/// container keeps the state that it has reached.
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Returns the runtime's name and version, such as `docker` and `20.10.24`, and facts about its
    /// machine.
    async fn version(&self) -> Result<Version>;

    /// Returns the version of runc, such as `1.3.2`. The result is empty if the runtime does not
    /// report that version.
    async fn runc_version(&self) -> Result<String>;

    /// Whether a container that specifies no seccomp profile should get the runtime's default
    /// profile.
    fn seccomp_default(&self) -> bool {
        true
    }

    /// Whether the runtime uses runc and its built-in seccomp filter by default. This is `false` if
    /// an administrator has configured another OCI runtime or another filter.
    async fn has_stock_seccomp(&self) -> Result<bool> {
        Ok(false)
    }

    /// Whether the runtime confines containers with SELinux.
    async fn uses_selinux(&self) -> Result<bool> {
        Ok(false)
    }

    /// Returns the ids of all containers that have all of these labels, whether they are running or
    /// not.
    async fn ids(&self, labels: &BTreeMap<String, String>) -> Result<Vec<String>>;

    /// Returns the details of all containers that have all of these labels, whether they are
    /// running or not.
    async fn list(&self, labels: &BTreeMap<String, String>) -> Result<Vec<Container>>;

    /// Returns the running containers that have all of these labels.
    ///
    /// The result may come from a cache. A cached container may have only the labels that tell
    /// which pod and container it is, and lack its other labels.
    async fn running(&self, labels: &BTreeMap<String, String>) -> Result<Vec<Container>> {
        let containers = self.list(labels).await?;
        Ok(containers.into_iter().filter(Container::is_running).collect())
    }

    /// Returns the directory below which the runtime keeps the containers' log files. It is `None`
    /// until a container has started.
    fn logs_dir(&self) -> Option<PathBuf> {
        None
    }

    /// Returns the ID of the runtime's main process, or `None` if the agent cannot see that
    /// process.
    fn process_id(&self) -> Option<u32> {
        None
    }

    /// Returns the ids of all images that a container uses, including containers that do not belong
    /// to Skiff.
    async fn images_in_use(&self) -> Result<BTreeSet<String>>;

    /// Returns the details of one container. `id` can also be the container's name.
    async fn inspect(&self, id: &str) -> Result<Container>;

    /// Creates a container and returns its id. Fails with `Conflict` if the container's name is in
    /// use, and with `NotFound` if its image is missing.
    async fn create(&self, spec: &ContainerSpec) -> Result<String>;

    /// Starts a container that was created with `create`.
    async fn start(&self, id: &str) -> Result<()>;

    /// Sends the stop signal to a container, and kills the container if it has not exited after
    /// `grace`. Returns when the container has stopped.
    async fn stop(&self, id: &str, grace: Duration) -> Result<()>;

    /// Sends a signal, such as `SIGTERM`, to a container.
    async fn kill(&self, id: &str, signal: &str) -> Result<()>;

    /// Kills the first process of a running container, and waits until the process has exited. This
    /// makes the following `remove` cheaper. Errors are ignored, because `remove` kills the
    /// container in any case.
    ///
    /// Use this only for containers that run Skiff's own image, such as sandboxes.
    async fn kill_now(&self, container: &Container);

    /// Returns the ids of the running containers that have all of these labels, except for sandboxes
    /// and containers that are already paused.
    async fn pausable_ids(&self, labels: &BTreeMap<String, String>) -> Result<Vec<String>>;

    /// Freezes all processes of a container, which still counts as running. Returns `false` if the
    /// container has exited, was removed, or is already paused.
    async fn pause(&self, id: &str) -> Result<bool>;

    /// Lets the processes of a paused container continue. Returns `false` if the container has
    /// exited, was removed, or is not paused.
    async fn unpause(&self, id: &str) -> Result<bool>;

    /// Kills a container if it is running, and removes it together with its anonymous volumes.
    async fn remove(&self, id: &str) -> Result<()>;

    /// Changes the resource limits of a running container.
    async fn update(&self, id: &str, limits: &Limits) -> Result<()>;

    /// Removes the CPU limit of a running container.
    async fn lift_cpu_limit(&self, id: &str) -> Result<()>;

    /// Finds an image on this machine by its name, digest or id. Returns `None` if the image is
    /// missing. This never contacts a registry.
    async fn image(&self, name: &str) -> Result<Option<Image>>;

    /// Returns the paths that a local image declares with `VOLUME`. The paths are not normalized.
    async fn declared_volumes(&self, _image: &str) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Lists all images on this machine.
    async fn images(&self) -> Result<Vec<Image>>;

    /// Pulls an image from its registry, and reports the progress to `on_progress`.
    async fn pull(
        &self,
        name: &str,
        credentials: Option<&Credentials>,
        on_progress: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Image>;

    /// Loads images from a tar stream in the format of `docker save`. Returns the names of the
    /// loaded images.
    async fn load_stream(&self, tar: Tar) -> Result<Vec<String>>;

    /// Loads images from a tar archive that is completely in memory.
    async fn load(&self, tar: Bytes) -> Result<()> {
        let single_chunk = futures::stream::iter([Ok(tar)]);
        self.load_stream(Box::pin(single_chunk)).await?;
        Ok(())
    }

    /// Exports an image as a tar stream in the format of `docker save`. If the image is missing,
    /// either this call or the stream's first item fails with `NotFound`.
    async fn save(&self, name: &str) -> Result<Tar>;

    /// Removes an image by name or id.
    async fn remove_image(&self, name: &str) -> Result<()>;

    /// Returns the container's log as a stream, with the oldest output first.
    async fn logs(
        &self,
        id: &str,
        options: &LogOptions,
    ) -> Result<BoxStream<'static, Result<Output>>>;

    /// Starts a command in a running container. Returns the exec session, which carries the
    /// command's input and output.
    async fn exec(&self, id: &str, options: &ExecOptions) -> Result<Session>;

    /// Returns the exit code of an exec session's command, or `None` while the command is running.
    async fn exec_exit_code(&self, session: &str) -> Result<Option<i64>>;

    /// Waits until the process of an exec or attach session has exited. Some of its output may
    /// still be unread at that time. Returns early if the runtime cannot observe the process.
    async fn process_ended(&self, _terminal: &Terminal) {}

    /// Waits until the process of a new exec session has run for `limit`, and returns whether the
    /// process is still running. The time that the runtime needs to start the process does not
    /// count.
    async fn exec_outlasts(&self, _session: &str, limit: Duration) -> Result<bool> {
        tokio::time::sleep(limit).await;
        Ok(true)
    }

    /// Kills the process of an exec session whose result nobody waits for any more. If the process
    /// is still starting, this waits for it.
    async fn end_exec(&self, session: &str) -> Result<()>;

    /// Attaches to the input and output of a running container's first process. The output stream
    /// ends when the container exits, even if the container exited just before this call.
    async fn attach(&self, id: &str, options: &AttachOptions) -> Result<Session>;

    /// Sets the width and height of a session's terminal.
    async fn resize(&self, terminal: &Terminal, size: TerminalSize) -> Result<()>;

    /// Subscribes to the future state changes of all containers that have all of these labels.
    ///
    /// If the runtime goes down, the stream ends or yields an error. After each subscription, the
    /// caller should list the containers, so that it misses no change.
    async fn events(
        &self,
        labels: &BTreeMap<String, String>,
    ) -> Result<BoxStream<'static, Result<Event>>>;

    /// Returns the CPU time, the memory and the number of processes that a running container uses.
    async fn stats(&self, id: &str) -> Result<Stats>;

    /// Returns further usage statistics of a running container, such as its disk I/O. The method
    /// `stats` returns only the basic figures.
    async fn details(&self, _id: &str) -> Result<Details> {
        Ok(Details::default())
    }

    /// Returns the disk usage of a container. This call is expensive, because the runtime adds up
    /// the sizes of the container's files.
    async fn disk_use(&self, id: &str) -> Result<DiskUse>;

    /// Lists the anonymous volumes that the runtime has created for the `VOLUME`s of a container's
    /// image. Each pair contains the path in the container and the directory on the host. A new
    /// anonymous volume contains the files that the image has at that path.
    async fn anonymous_volumes(&self, _id: &str) -> Result<Vec<(String, PathBuf)>> {
        Ok(Vec::new())
    }

    /// Returns the contents of the file at `path` in the container `id`, whether the container is
    /// running or not. Returns `None` if the file does not exist.
    async fn file(&self, id: &str, path: &str) -> Result<Option<Vec<u8>>>;

    /// Returns the user and groups of a container's first process. Returns `None` if they cannot be
    /// found out, for example because the process has exited.
    async fn user(&self, container: &Container) -> Option<User>;
}

/// The progress of an image pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// The number of bytes of the image that have been downloaded so far.
    pub came: u64,
    /// The total number of bytes that the image pull must download, as far as it is known yet.
    pub all: u64,
}

/// A stream with the bytes of a tar archive that contains images.
pub type Tar = BoxStream<'static, Result<Bytes>>;

/// The name and version of the container runtime, and what it reports about its machine, such as
/// the kernel version and the operating system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The runtime's name: `docker`, or `hollow` on a simulated node.
    pub name: String,
    /// The runtime's version, such as `20.10.24`.
    pub version: String,
    /// The version of the kernel, as the runtime reports it.
    pub kernel: String,
    /// The name of the operating system, such as `Debian GNU/Linux 12 (bookworm)`.
    pub os_image: String,
    /// The directory in which the runtime stores images and the containers' writable layers.
    pub root_dir: String,
    /// The names of the CDI devices that the runtime knows, in the form `vendor.com/class=name`.
    pub devices: Vec<String>,
    /// The runtime's cgroup driver, or `None` if the agent cannot change the runtime's cgroups.
    pub cgroup_driver: Option<CgroupDriver>,
}

/// The way in which the container runtime creates cgroups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CgroupDriver {
    /// The runtime creates the cgroup directories itself.
    Cgroupfs,
    /// The runtime tells systemd to create the cgroups.
    Systemd,
}

/// A container as the runtime reports it.
#[derive(Debug, Clone, PartialEq)]
pub struct Container {
    /// The id that the runtime has given to the container.
    pub id: String,
    /// The container's name in the runtime. This is not its name in the pod's spec.
    pub name: String,
    /// The container's labels in the runtime, which identify its pod.
    pub labels: BTreeMap<String, String>,
    /// The name of the image from which the container was created.
    pub image: String,
    /// The id of the container's image, in the form `sha256:…`.
    pub image_id: String,
    /// The time at which the container was created.
    pub created: Timestamp,
    /// Whether the container is only created, is running, or has exited.
    pub state: State,
    /// The resource limits that the runtime enforces for the container.
    pub limits: Limits,
    /// The user of the container's first process. It is known only if the container was created
    /// with a numeric user id and group id, and is `None` otherwise.
    pub user: Option<User>,
}

/// The user and the groups that a process runs as.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct User {
    /// The user's id.
    pub uid: i64,
    /// The id of the primary group.
    pub gid: i64,
    /// The ids of all groups of the process, including the primary group.
    pub groups: Vec<i64>,
}

impl User {
    /// Builds a `User` from a string in the form `UID:GID` and from the supplementary groups.
    ///
    /// Returns `None` unless the string has both numbers. Without them, the ids depend on the
    /// container's image, which this function cannot read.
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
    /// The container was created, but has never been started.
    Created,
    /// The container's first process is running.
    Running {
        /// The process id of the container's first process, as the host sees it.
        pid: i32,
        /// The time at which the container started.
        started: Timestamp,
    },
    /// The container has exited, or has failed to start.
    Exited {
        /// The exit code of the first process. If signal n killed the process, the code is 128 + n.
        exit_code: i32,
        /// Whether the kernel killed the container because it ran out of memory.
        oom_killed: bool,
        /// The error message if the container failed to start, and otherwise empty.
        error: String,
        /// The time at which the container started, or `None` if it never started.
        started: Option<Timestamp>,
        /// The time at which the container exited.
        finished: Timestamp,
    },
}

impl Container {
    /// Whether the container's first process is running.
    pub fn is_running(&self) -> bool {
        matches!(self.state, State::Running { .. })
    }

    /// Returns the value of the container's label `key`, or an empty string if there is no such
    /// label.
    pub fn label(&self, key: &str) -> &str {
        self.labels.get(key).map_or("", String::as_str)
    }
}

/// An image that is stored on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Image {
    /// The image's id, in the form `sha256:…`.
    pub id: String,
    /// The image's names that have a tag, such as `nginx:1.27`.
    pub tags: Vec<String>,
    /// The image's names that have a digest, such as `nginx@sha256:…`.
    pub digests: Vec<String>,
    /// The repositories, such as `nginx`, from which Docker has pulled the image or to which it has
    /// pushed the image. With the containerd image store, only Docker 29.2 or newer reports them.
    pub remote_repositories: Vec<String>,
    /// The image's size on disk, in bytes.
    pub size: i64,
    /// The user that the image sets with `USER`. An empty string means root.
    pub user: String,
    /// Whether the image defines an `ENTRYPOINT` or a `CMD`.
    pub has_command: bool,
    /// The image's `ENTRYPOINT`.
    pub entrypoint: Vec<String>,
    /// The image's `CMD`.
    pub command: Vec<String>,
}

/// The credentials for logging in to an image registry.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The user name at the registry.
    pub username: String,
    /// The user's password or access token.
    pub password: String,
    /// The registry's address.
    pub registry: String,
}

/// The runtime's notification that the state of a container has changed. This is not a Kubernetes
/// Event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The container's id.
    pub id: String,
    /// The container's labels, which identify its pod.
    pub labels: BTreeMap<String, String>,
    /// What has happened to the container.
    pub kind: EventKind,
}

/// The kinds of changes to a container that the runtime reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// The container's first process has started.
    Started,
    /// The container's first process has exited.
    Died,
    /// The container was removed from the runtime.
    Removed,
}

/// A container's resource usage at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// The time at which the values were measured.
    pub at: Timestamp,
    /// The CPU time that the container has used since its start, in nanoseconds.
    pub cpu_nanos: u64,
    /// The memory in use, without the cache that the kernel can reclaim, in bytes.
    pub memory_bytes: u64,
    /// All memory that counts towards the container's memory limit, in bytes.
    pub memory_usage_bytes: u64,
    /// The anonymous memory, which no file backs, in bytes.
    pub memory_rss_bytes: u64,
    /// The memory that the page cache uses for the container's files, in bytes.
    pub memory_cache_bytes: u64,
    /// The number of processes and threads in the container.
    pub processes: u64,
}

/// The disk space that a container uses in addition to its image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskUse {
    /// The size of the container's writable layer, in bytes.
    pub layer_bytes: u64,
    /// The size of the container's log, in bytes.
    pub log_bytes: u64,
}
