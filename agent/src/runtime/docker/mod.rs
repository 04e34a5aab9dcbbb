//! Implements [`Runtime`] with Docker.
//!
//! The Docker daemon offers an HTTP API on a Unix socket. The daemon can be restarted, upgraded or
//! stuck while the agent runs, and the agent must survive all of that. This file manages the
//! connection, and `calls.rs` implements the trait's methods.
//!
//! - While Docker is down, calls fail with [`RuntimeError::Unavailable`]. The next call tries to
//!   connect again.
//! - The [`ApiVersion`] is negotiated at the first call. It is negotiated again at each
//!   subscription to events, because another version of Docker may have started. Docker 20.10 and
//!   later are supported.
//! - Most calls time out after two minutes, so that a hanging Docker does not block the agent.
//!   Calls that wait for a container, such as `stop`, have their own time limit.

mod archive;
mod calls;
mod convert;
mod errors;
mod exit_watch;
mod files;
mod follow;
mod freezer;
mod line_times;
mod list;
mod load;
mod log_frames;
#[cfg(test)]
mod mock_server;
mod open_files;
mod pause;
mod pull;
mod streams;
mod terminal;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use http::uri::{PathAndQuery, Uri};
use parking_lot::Mutex;

use super::{
    ApiVersion, Container, Result, Runtime, RuntimeError, State, inspected::ContainerCache, stats,
};
use crate::layout::Layout;
pub(super) use convert::image_dir;
use errors::to_runtime_error;
pub(crate) use files::{log_file_of, log_files_size};
pub(crate) use list::ContainerWithPodFiles;

/// The time-out of a call to Docker. Calls that wait for a container or transfer an image get more
/// time.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The time-out of a call that transfers an image.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3600);

/// The container runtime that sends each call to the Docker daemon.
pub struct Docker {
    /// The path of the Docker daemon's Unix socket.
    socket: PathBuf,
    /// Whether a container that specifies no seccomp profile gets Docker's default profile.
    seccomp_default: bool,
    /// The client and the API version that was negotiated for it. `None` until the next call
    /// negotiates a version.
    connection: Mutex<Option<(bollard::Docker, ApiVersion)>>,
    /// The cached answer to whether Docker uses runc with its built-in seccomp filter (see
    /// `has_stock_seccomp`). Docker runs three other binaries to answer the `info` request. So it
    /// is asked only once after each of its starts.
    stock_seccomp: Mutex<Arc<tokio::sync::OnceCell<bool>>>,
    /// Whether Docker's configuration has a default limit on open files. This is `None` until the
    /// first container after each of Docker's starts is created.
    has_default_open_files: Mutex<Option<bool>>,
    /// The cache of the node's containers, which exists if this client belongs to a node's agent.
    container_cache: Option<ContainerCache>,
    /// The node's containers whose processes are watched. It stays empty without a cache.
    watchlist: exit_watch::Watchlist,
}

impl Docker {
    /// Creates a client for the Docker daemon at `socket`. The client connects at its first call.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
            seccomp_default: true,
            connection: Mutex::default(),
            stock_seccomp: Mutex::default(),
            has_default_open_files: Mutex::default(),
            container_cache: None,
            watchlist: exit_watch::Watchlist::default(),
        }
    }

    /// Returns the client for Docker's API, and connects first if necessary.
    async fn client(&self) -> Result<bollard::Docker> {
        let (client, _api_version) = self.client_and_api_version().await?;
        Ok(client)
    }

    /// Returns the client for Docker's API, and the API version that it uses. Connects and
    /// negotiates the version first if necessary.
    async fn client_and_api_version(&self) -> Result<(bollard::Docker, ApiVersion)> {
        let existing = self.connection.lock().clone();
        if let Some(connection) = existing {
            return Ok(connection);
        }

        let api_version = self.negotiate_api_version().await?;
        let client = self.new_client(&api_version.for_client())?;
        *self.connection.lock() = Some((client.clone(), api_version));
        Ok((client, api_version))
    }

    /// Chooses an API version from the range that the Docker daemon supports.
    async fn negotiate_api_version(&self) -> Result<ApiVersion> {
        // The client puts its API version into the path of each request. This request must have no
        // version, because Docker refuses a version that it does not support.
        let client = self.new_client(bollard::API_DEFAULT_VERSION)?;
        let client = client.with_request_modifier(|mut request| {
            let mut parts = request.uri().clone().into_parts();
            parts.path_and_query = Some(PathAndQuery::from_static("/version"));
            *request.uri_mut() = Uri::from_parts(parts).expect("only the path has changed");
            request
        });
        let daemon = client.version().await.map_err(to_runtime_error)?;
        Ok(ApiVersion::within(daemon.min_api_version.as_deref(), daemon.api_version.as_deref()))
    }

    fn new_client(&self, version: &bollard::ClientVersion) -> Result<bollard::Docker> {
        let socket = self.socket.to_string_lossy();
        bollard::Docker::connect_with_unix(&socket, CALL_TIMEOUT.as_secs(), version)
            .map_err(to_runtime_error)
    }

    /// Sets whether a container that specifies no seccomp profile gets Docker's default profile.
    /// See [`Runtime::seccomp_default`].
    pub(crate) fn with_seccomp_default(self, seccomp_default: bool) -> Self {
        Self { seccomp_default, ..self }
    }

    /// Makes this client cache the containers that have all of `node_labels`, and create links to
    /// their log files.
    pub(crate) fn with_container_cache(
        self,
        node_labels: BTreeMap<String, String>,
        layout: Layout,
    ) -> Self {
        Self { container_cache: Some(ContainerCache::new(node_labels, layout)), ..self }
    }

    /// Returns the container cache if `labels` are exactly the labels of this node. The cache
    /// contains only the containers with those labels, so it cannot answer other queries.
    fn cache_for_labels(&self, labels: &BTreeMap<String, String>) -> Option<&ContainerCache> {
        self.container_cache.as_ref().filter(|cache| cache.node_labels == *labels)
    }

    /// Returns a container from the cache, which also works while Docker hangs. If the cache does
    /// not have the container as running, this asks Docker.
    async fn cached_or_inspected(&self, id: &str) -> Result<Container> {
        match self.container_cache.as_ref().and_then(|cache| cache.running_container(id)) {
            Some(container) => Ok(container),
            None => self.inspect(id).await,
        }
    }

    /// Drops all that this client remembers about a container that no longer exists.
    async fn forget_container(&self, id: &str) {
        self.watchlist.forget(id);
        if let Some(cache) = &self.container_cache {
            cache.remove_container(id).await;
        }
    }

    /// Reads statistics from the cgroup of the running container `id`, with the function `read`.
    /// Fails with `NotFound` if the container is not running, or if its cgroup cannot be read.
    async fn read_cgroup<T: Send + 'static>(
        &self,
        id: &str,
        read: stats::CounterReader<T>,
    ) -> Result<T> {
        let no_statistics = || {
            RuntimeError::NotFound(format!(
                "cannot read the statistics of container {id}: it has no readable cgroup"
            ))
        };

        let container = self.cached_or_inspected(id).await?;
        let State::Running { pid, .. } = container.state else { return Err(no_statistics()) };

        // Reading the cgroup's files blocks, so do it on a separate thread.
        let socket = self.socket.clone();
        let read_files = move || stats::read_container_counters(&socket, pid, &container.id, read);
        match tokio::task::spawn_blocking(read_files).await {
            Ok(Some(statistics)) => Ok(statistics),
            Ok(None) | Err(_) => Err(no_statistics()),
        }
    }
}
