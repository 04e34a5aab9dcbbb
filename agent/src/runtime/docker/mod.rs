//! Implements [`Runtime`] with Docker's API over its Unix socket.
//!
//! The [`ApiVersion`] is negotiated at the first call, and again at each subscription to
//! events, since another Docker version may have started. Engines from 20.10 on are
//! supported. While Docker is down, calls fail with [`RuntimeError::Unavailable`]; the
//! next call tries to connect again.
//!
//! Calls that wait for a container (`stop`) have their own time limit. All others time
//! out after two minutes, so that a hanging Docker does not block the agent.
//!
//! This file keeps the connection, and `calls` implements the trait.

mod archive;
mod calls;
mod convert;
mod errors;
mod files;
mod line_times;
mod list;
mod load;
mod open_files;
mod pull;
mod repeated_lines;
mod streams;
mod terminal;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::{ApiVersion, Result, Runtime, RuntimeError, State, inspected::Inspected, stats};
use crate::blocking;
use crate::layout::Layout;
use errors::{from_docker, gone_is_fine};
pub(crate) use list::PodFiles;

/// Time-out of calls, except those that wait for a container.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Time-out of an image transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3600);

/// Docker client.
pub struct Docker {
    socket: PathBuf,
    seccomp_default: bool,
    /// Client with the negotiated API version.
    negotiated: Mutex<Option<(bollard::Docker, ApiVersion)>>,
    /// Asked once for each run of Docker, because `info` starts three programs.
    stock_seccomp: Mutex<Arc<tokio::sync::OnceCell<bool>>>,
    inspected: Option<Inspected>,
}

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::UnwindSafe for Docker {}
impl std::panic::RefUnwindSafe for Docker {}

impl Docker {
    /// A client for the Docker at `socket`. Connects at the first call.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
            seccomp_default: true,
            negotiated: Mutex::default(),
            stock_seccomp: Mutex::default(),
            inspected: None,
        }
    }

    async fn client(&self) -> Result<bollard::Docker> {
        Ok(self.negotiated().await?.0)
    }

    async fn negotiated(&self) -> Result<(bollard::Docker, ApiVersion)> {
        let known = self.negotiated.lock().clone();
        if let Some(known) = known {
            return Ok(known);
        }
        let socket = self.socket.to_string_lossy();
        let seconds = CALL_TIMEOUT.as_secs();
        let unsent = bollard::API_DEFAULT_VERSION;
        let client =
            bollard::Docker::connect_with_unix(&socket, seconds, unsent).map_err(from_docker)?;
        let engine = client.version().await.map_err(from_docker)?;
        let api =
            ApiVersion::within(engine.min_api_version.as_deref(), engine.api_version.as_deref());
        let known = (client.with_request_modifier(move |request| api.pin(request)), api);
        *self.negotiated.lock() = Some(known.clone());
        Ok(known)
    }

    /// Sets [`Runtime::seccomp_default`].
    pub(crate) fn with_seccomp_default(self, seccomp_default: bool) -> Self {
        Self { seccomp_default, ..self }
    }

    /// Makes it remember the containers with the labels `node`, and link their logs.
    pub(crate) fn of_node(self, node: BTreeMap<String, String>, layout: Layout) -> Self {
        Self { inspected: Some(Inspected::new(node, layout)), ..self }
    }

    fn inspected_with(&self, labels: &BTreeMap<String, String>) -> Option<&Inspected> {
        self.inspected.as_ref().filter(|inspected| inspected.node == *labels)
    }

    async fn read_cgroup<T: Send + 'static>(&self, id: &str, read: stats::Reader<T>) -> Result<T> {
        let none = || RuntimeError::NotFound(format!("{id} has no cgroup with statistics"));
        let found = match self.inspected.as_ref().and_then(|inspected| inspected.get(id)) {
            Some(known) => known,
            None => self.inspect(id).await?,
        };
        let State::Running { pid, .. } = found.state else { return Err(none()) };
        let socket = self.socket.clone();
        let read =
            blocking::spawn(move || stats::of_container(&socket, pid, &found.id, read)).await;
        read.ok().flatten().ok_or_else(none)
    }

    /// Freezes or thaws the processes of a container. One that has ended is fine.
    pub async fn set_paused(&self, id: &str, paused: bool) -> Result<()> {
        let client = self.client().await?;
        let changed = match paused {
            true => client.pause_container(id).await,
            false => client.unpause_container(id).await,
        };
        let Err(error) = changed else { return Ok(()) };
        // Docker's status codes do not tell whether there was nothing to do.
        let found = client.inspect_container(id, None).await;
        match found.map(|found| found.state.unwrap_or_default()) {
            Ok(state) if state.running != Some(true) || state.paused == Some(paused) => Ok(()),
            Ok(_) => Err(from_docker(error)),
            Err(error) => gone_is_fine(Err(error)),
        }
    }
}
