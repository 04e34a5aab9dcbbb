//! Lists containers. Docker's list has only summaries, so each container is inspected too.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use bollard::models::ContainerSummary;
use bollard::query_parameters as query;
use tokio::time::timeout;
use tracing::warn;

use super::{Docker, convert, errors::from_docker};
use crate::runtime::{Container, Result, Runtime, RuntimeError, labels};

/// Longest wait of a list for a container that is starting.
const STARTING_TIMEOUT: Duration = Duration::from_secs(10);

/// A container that mounts files from `DATA/pods/UID`.
#[derive(Debug)]
pub(crate) struct PodFiles {
    pub(crate) instance: String,
    pub(crate) uid: String,
    /// `DATA`, as it was spelt when the container was created.
    pub(crate) data_dir: PathBuf,
    pub(crate) is_running: bool,
}

impl Docker {
    /// Lists the containers with these labels, without users' copies of them.
    pub(super) async fn summaries(
        &self,
        labels: &BTreeMap<String, String>,
    ) -> Result<Vec<ContainerSummary>> {
        let client = self.client().await?;
        let options = query::ListContainersOptions {
            all: true,
            filters: (!labels.is_empty()).then(|| label_filter(labels)),
            ..query::ListContainersOptionsBuilder::new().build()
        };
        let mut found = client.list_containers(Some(options)).await.map_err(from_docker)?;
        found.retain(|one| !convert::is_copy(one));
        Ok(found)
    }

    /// Inspects a container of a list. Docker locks a container during its start, which hangs
    /// on a mount without a server. The list leaves that one out; an event reports its start.
    pub(super) async fn inspect_listed(
        &self,
        summary: ContainerSummary,
    ) -> Option<Result<Container>> {
        let is_new = summary.state.is_some_and(|state| state.as_ref() == "created");
        let id = summary.id?;
        let limit = if is_new { STARTING_TIMEOUT } else { Duration::MAX };
        let inspected = timeout(limit, self.inspect(&id)).await.ok()?;
        readable(&id, inspected)
    }

    /// The containers of all installations that mount files of their pod, newest first.
    pub(crate) async fn pod_files(&self) -> Result<Vec<PodFiles>> {
        let found = self.summaries(&BTreeMap::new()).await?;
        let read = |summary: ContainerSummary| {
            let mut labels = summary.labels?;
            let instance = labels.remove(labels::INSTANCE)?;
            let uid = labels.remove(labels::POD_UID)?;
            let own = format!("/pods/{uid}/");
            let sources = summary.mounts?.into_iter().filter_map(|mount| mount.source);
            // Drivers mount at `volumes/VENDOR~PLUGIN` in the kubelet's directory of the pod.
            let mut sources = sources.filter(|source| {
                source.split_once(&own).is_some_and(|(_, rest)| !rest.contains('~'))
            });
            let data_dir = sources.find_map(|source| Some(source.split_once(&own)?.0.into()))?;
            let is_running = summary.state.is_some_and(|state| state.as_ref() == "running");
            Some(PodFiles { instance, uid, data_dir, is_running })
        };
        Ok(found.into_iter().filter_map(read).collect())
    }
}

/// Filters the results of inspect calls for a list. Skips containers that were removed
/// meanwhile, and those that Docker cannot inspect, such as half-removed ones, so that
/// they do not hide the others.
fn readable(id: &str, inspected: Result<Container>) -> Option<Result<Container>> {
    match inspected {
        Err(RuntimeError::NotFound(_)) => None,
        Err(error @ (RuntimeError::Refused(_) | RuntimeError::Conflict(_))) => {
            warn!(container = id, %error, "Docker cannot inspect it; `docker rm -f` removes it");
            None
        }
        other => Some(other),
    }
}

pub(super) fn label_filter(labels: &BTreeMap<String, String>) -> HashMap<String, Vec<String>> {
    let wanted = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    HashMap::from([("label".to_owned(), wanted)])
}
