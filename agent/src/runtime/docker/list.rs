//! Lists containers. Docker's list has only summaries, so each container is inspected too.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use bollard::models::ContainerSummary;
use bollard::query_parameters as query;
use tokio::time::timeout;
use tracing::warn;

use super::{Docker, convert, errors::to_runtime_error};
use crate::runtime::{Container, Result, Runtime, RuntimeError, labels};

/// Longest wait of a list for a container that is starting.
const STARTING_TIMEOUT: Duration = Duration::from_secs(10);

/// A container that mounts files from `DATA/pods/UID`.
#[derive(Debug)]
pub(crate) struct ContainerWithPodFiles {
    pub(crate) instance: String,
    pub(crate) uid: String,
    /// `DATA`, as it was spelt when the container was created.
    pub(crate) data_dir: PathBuf,
    pub(crate) is_running: bool,
}

impl Docker {
    /// Lists the containers with these labels, without users' copies of them.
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
        summaries.retain(|summary| !convert::is_user_copy(summary));
        Ok(summaries)
    }

    /// Inspects a container of a list. Docker locks a container during its start, which hangs
    /// on a mount without a server. The list leaves that one out; an event reports its start.
    pub(super) async fn inspect_listed_container(
        &self,
        summary: ContainerSummary,
    ) -> Option<Result<Container>> {
        let may_be_starting = summary.state.is_some_and(|state| state.as_ref() == "created");
        let id = summary.id?;

        // Docker locks a container while it starts, and a start hangs on a mount whose server is
        // down. Leave such a container out after a time-out. An event reports its start later.
        let time_limit = if may_be_starting { STARTING_TIMEOUT } else { Duration::MAX };
        let Ok(result) = timeout(time_limit, self.inspect(&id)).await else { return None };
        skip_if_uninspectable(&id, result)
    }

    /// The containers of all installations that mount files of their pod, newest first.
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
            // Volume drivers mount at `pods/UID/volumes/VENDOR~PLUGIN`. That path is below the
            // kubelet's directory, so it does not reveal the data directory.
            let is_driver_mount = path_in_pod_dir.contains('~');
            if !is_driver_mount {
                return Some(Self { instance, uid, data_dir: data_dir.into(), is_running });
            }
        }
        None
    }
}

/// Filters the results of inspect calls for a list. Skips containers that were removed
/// meanwhile, and those that Docker cannot inspect, such as half-removed ones, so that
/// they do not hide the others.
fn skip_if_uninspectable(id: &str, result: Result<Container>) -> Option<Result<Container>> {
    match result {
        Err(RuntimeError::NotFound(_)) => None,
        Err(error @ (RuntimeError::Refused(_) | RuntimeError::Conflict(_))) => {
            warn!(container = id, %error, "Docker cannot inspect it; `docker rm -f` removes it");
            None
        }
        other => Some(other),
    }
}

pub(super) fn label_filter(labels: &BTreeMap<String, String>) -> HashMap<String, Vec<String>> {
    let conditions = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    HashMap::from([("label".to_owned(), conditions)])
}
