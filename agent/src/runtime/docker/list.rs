//! Lists the containers that Docker has.
//!
//! The agent finds its containers again by listing them, for example after a restart. Docker's list
//! contains only summaries, so each container must also be inspected. One broken or hanging
//! container must not hide all the others, so such a container is left out of the list.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use bollard::models::ContainerSummary;
use bollard::query_parameters as query;
use tokio::time::timeout;
use tracing::warn;

use super::{Docker, convert, errors::to_runtime_error};
use crate::runtime::{Container, Result, Runtime, RuntimeError, labels};

/// Docker may have to inspect a container that is still starting. The agent waits at most this long
/// for that while it lists containers.
const STARTING_TIMEOUT: Duration = Duration::from_secs(10);

/// A container that mounts files from its pod's directory, which is `pods/UID` in a data directory.
#[derive(Debug)]
pub(crate) struct ContainerWithPodFiles {
    /// The id of the Skiff installation that has created the container.
    pub(crate) instance: String,
    /// The UID of the container's pod.
    pub(crate) uid: String,
    /// The path of the data directory, exactly as it was written when the container was created.
    pub(crate) data_dir: PathBuf,
    pub(crate) is_running: bool,
}

impl Docker {
    /// Returns Docker's summaries of all containers that have these labels. A user's copy of a
    /// Skiff container has the same labels, but is left out.
    pub(super) async fn list_summaries(
        &self,
        labels: &BTreeMap<String, String>,
    ) -> Result<Vec<ContainerSummary>> {
        let client = self.client().await?;
        let filters = if labels.is_empty() { None } else { Some(label_filter(labels)) };
        let options = query::ListContainersOptions {
            all: true,
            filters,
            ..query::ListContainersOptionsBuilder::new().build()
        };
        let mut summaries =
            client.list_containers(Some(options)).await.map_err(to_runtime_error)?;
        summaries.retain(|summary| !convert::is_docker_commit_copy(summary));
        Ok(summaries)
    }

    /// Inspects one container from Docker's list, and returns its details. Returns `None` if the
    /// caller must skip the container. There are three such cases: the container was removed in the
    /// meantime, its start hangs, or Docker cannot inspect it.
    pub(super) async fn inspect_listed_container(
        &self,
        summary: ContainerSummary,
    ) -> Option<Result<Container>> {
        let may_be_starting = summary.state.is_some_and(|state| state.as_ref() == "created");
        let id = summary.id?;

        // Docker cannot inspect a container while that container is starting. A start can hang, for
        // example if the file server of a mount is down. So skip the container after a time-out.
        // Docker sends an event when the container has finally started.
        let time_limit = if may_be_starting { STARTING_TIMEOUT } else { Duration::MAX };
        let Ok(result) = timeout(time_limit, self.inspect(&id)).await else { return None };
        skip_if_uninspectable(&id, result)
    }

    /// Lists the containers that mount files from their pod's directory, newest first. This
    /// includes the containers of all Skiff installations on the machine.
    pub(crate) async fn containers_with_pod_files(&self) -> Result<Vec<ContainerWithPodFiles>> {
        let summaries = self.list_summaries(&BTreeMap::new()).await?;
        Ok(summaries.into_iter().filter_map(ContainerWithPodFiles::from_summary).collect())
    }
}

impl ContainerWithPodFiles {
    /// Returns `None` if the container does not belong to a pod, or mounts none of its pod's files.
    fn from_summary(summary: ContainerSummary) -> Option<Self> {
        let mut container_labels = summary.labels?;
        let instance = container_labels.remove(labels::INSTANCE)?;
        let uid = container_labels.remove(labels::POD_UID)?;
        let is_running = summary.state.is_some_and(|state| state.as_ref() == "running");

        // Find a mount from `DATA/pods/UID/`, where `DATA` is the data directory.
        let pod_dir = format!("/pods/{uid}/");
        for mount in summary.mounts? {
            let Some(source) = mount.source else { continue };
            let Some((data_dir, path_in_pod_dir)) = source.split_once(&pod_dir) else { continue };
            // Skip the mounts of volume drivers, whose paths contain
            // `pods/UID/volumes/VENDOR~PLUGIN`. Such a path begins with the kubelet's directory
            // instead of Skiff's data directory, so it would give a wrong `data_dir`.
            let is_driver_mount = path_in_pod_dir.contains('~');
            if !is_driver_mount {
                return Some(Self { instance, uid, data_dir: data_dir.into(), is_running });
            }
        }
        None
    }
}

/// Passes on the result of inspecting a listed container, or returns `None` to leave the container
/// out.
///
/// A container is left out if it was removed after the list was made. It is also left out if Docker
/// cannot inspect it, for example because it is half removed. Otherwise, one such container would
/// make the whole list fail.
fn skip_if_uninspectable(id: &str, result: Result<Container>) -> Option<Result<Container>> {
    match result {
        Err(RuntimeError::NotFound(_)) => None,
        Err(error @ (RuntimeError::Refused(_) | RuntimeError::Conflict(_))) => {
            warn!(
                container = id,
                %error,
                "Docker cannot inspect this container, so it is ignored; `docker rm -f` removes it"
            );
            None
        }
        other => Some(other),
    }
}

/// Builds the filter of Docker's API that selects the containers with all of these labels.
pub(super) fn label_filter(labels: &BTreeMap<String, String>) -> HashMap<String, Vec<String>> {
    let conditions = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    HashMap::from([("label".to_owned(), conditions)])
}
