//! Pauses and resumes containers. Docker does this with the kernel's cgroup freezer.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::timeout;

use super::freezer::Freezer;
use super::{Docker, errors::to_runtime_error};
use crate::runtime::{Result, Runtime, RuntimeError, labels};

/// The time that Docker gets to notice that a container has exited. Docker first waits up to two
/// seconds for the container's output.
const EXIT_NOTICE_TIME: Duration = Duration::from_secs(3);

/// If Docker has not resumed a container after this time, the agent thaws the container itself.
const UNPAUSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Docker {
    /// Pauses or resumes all processes of a container. Succeeds without a change if the container
    /// has exited, was removed, or already has the requested state.
    pub async fn set_paused(&self, id: &str, paused: bool) -> Result<()> {
        self.change_paused(id, paused).await.map(drop)
    }

    /// Works like `set_paused`, and returns whether it has changed the container's state.
    pub(super) async fn change_paused(&self, id: &str, paused: bool) -> Result<bool> {
        let client = self.client().await?;
        let result = if paused {
            client.pause_container(id).await
        } else {
            client.unpause_container(id).await
        };
        let change_error = match result.map_err(to_runtime_error) {
            Ok(()) => return Ok(true),
            Err(error @ RuntimeError::Unavailable(_)) => return Err(error),
            Err(error) => error,
        };

        // Docker also reports an error if there was nothing to do, and its status code does not
        // show that. So look at the container's state.
        let state = match client.inspect_container(id, None).await.map_err(to_runtime_error) {
            Ok(response) => response.state.unwrap_or_default(),
            Err(RuntimeError::NotFound(_)) => return Ok(false),
            Err(error) => return Err(error),
        };
        if state.running != Some(true) || state.paused == Some(paused) {
            return Ok(false);
        }

        // The container may have exited so recently that Docker does not know it yet.
        self.wait_until_docker_sees_exit(id, EXIT_NOTICE_TIME).await;
        match self.inspect(id).await {
            Ok(container) if !container.is_running() => Ok(false),
            Err(RuntimeError::NotFound(_)) => Ok(false),
            _ => Err(change_error),
        }
    }

    /// Resumes a container even if Docker hangs, and returns whether the container was paused.
    ///
    /// A pause can freeze a `docker exec` that is still starting. Docker then waits for that command
    /// before it handles any other request for the container, so it would never resume it.
    pub(super) async fn resume(&self, id: &str) -> Result<bool> {
        if let Ok(Ok(was_paused)) = timeout(UNPAUSE_TIMEOUT, self.change_paused(id, false)).await {
            return Ok(was_paused);
        }
        let socket = self.socket.clone();
        let container = id.to_owned();
        let search = tokio::task::spawn_blocking(move || Freezer::find(&socket, &container));
        let Ok(Some(freezer)) = search.await else { return self.change_paused(id, false).await };
        freezer.thaw();

        // The container runs again. Docker may still list it as paused, and then refuses `exec`.
        let client = self.client().await?;
        let inspected = client.inspect_container(id, None).await.map_err(to_runtime_error)?;
        if inspected.state.is_none_or(|state| state.paused != Some(true)) {
            return Ok(true);
        }
        // Docker resumes only a container that is really frozen, so freeze it for this moment.
        let frozen = freezer.freeze();
        let unpaused = timeout(UNPAUSE_TIMEOUT, self.change_paused(id, false)).await;
        drop(frozen);
        let late = |_| RuntimeError::Unavailable("Docker did not resume the container".into());
        unpaused.map_err(late)?.map(|_| true)
    }

    pub(super) async fn list_pausable(
        &self,
        wanted: &BTreeMap<String, String>,
    ) -> Result<Vec<String>> {
        let mut ids = Vec::new();
        for summary in self.list_summaries(wanted).await? {
            // In Docker's list, a paused container has the state "paused".
            let is_running = summary.state.is_some_and(|state| state.as_ref() == "running");
            let name = summary.labels.unwrap_or_default().remove(labels::CONTAINER);
            if is_running && name.as_deref() != Some(labels::SANDBOX) {
                ids.extend(summary.id);
            }
        }
        Ok(ids)
    }
}
