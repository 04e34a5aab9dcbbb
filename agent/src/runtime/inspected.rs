//! Caches what Docker's inspect calls have reported about this node's containers.
//!
//! The agent inspects each container anyway when the container starts, exits or is adopted. With
//! this cache, the metrics and the symbolic links to log files need no extra calls to Docker. The
//! metrics also keep working while Docker hangs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use skiff_util::panics::{self, Work};
use tracing::warn;

use super::labels::{
    ATTEMPT, CONTAINER, HANDLER, POD_NAME, POD_NAMESPACE, POD_UID, SANDBOX, SHIM_GROUP,
};
use super::{Container, State, processes::process_exists};
use crate::layout::{Layout, logs};

/// A cache of the containers of one node, filled from the results of inspect calls.
pub(super) struct ContainerCache {
    /// The labels that every container of this node has.
    pub(super) node_labels: BTreeMap<String, String>,
    layout: Layout,
    state: Mutex<ContainerCacheState>,
}

#[derive(Default)]
struct ContainerCacheState {
    /// The running containers, by id. Each keeps only the labels that identify it, its
    /// RuntimeClass handler, and the group of its shim.
    running: BTreeMap<String, Container>,
    /// The ids of the containers whose log files have symbolic links.
    ids_with_log_links: BTreeSet<String>,
    /// Whether all containers have been listed at least once, so that the cache lacks none.
    is_complete: bool,
    logs_dir: Option<PathBuf>,
}

impl ContainerCache {
    pub(super) fn new(node_labels: BTreeMap<String, String>, layout: Layout) -> Self {
        Self { node_labels, layout, state: Mutex::default() }
    }

    /// Whether the container belongs to a pod of this node.
    pub(super) fn is_on_this_node(&self, container: &Container) -> bool {
        let has_node_labels =
            self.node_labels.iter().all(|(key, value)| container.label(key) == value.as_str());
        has_node_labels && !container.label(POD_UID).is_empty()
    }

    /// Updates the cache with a container that was just inspected, and creates the links to its log
    /// file `log`.
    pub(super) async fn cache_container_and_link_log(&self, container: &Container, log: PathBuf) {
        if !self.is_on_this_node(container) || container.state == State::Created {
            return;
        }
        let mut cached = container.clone();
        let identifying_labels = [POD_NAMESPACE, POD_NAME, POD_UID, CONTAINER, ATTEMPT];
        cached.labels =
            identifying_labels.map(|key| (key.to_owned(), container.label(key).to_owned())).into();
        for key in [HANDLER, SHIM_GROUP] {
            if let Some(value) = container.labels.get(key) {
                cached.labels.insert(key.to_owned(), value.clone());
            }
        }
        if cached.is_running() {
            self.state.lock().running.insert(cached.id.clone(), cached.clone());
        } else {
            self.state.lock().running.remove(&cached.id);
        }
        let Some(logs_dir) = log.ancestors().nth(2).map(Path::to_owned) else { return };
        self.state.lock().logs_dir = Some(logs_dir);
        if cached.label(CONTAINER) != SANDBOX {
            self.state.lock().ids_with_log_links.insert(cached.id.clone());
            self.update_log_links(move |layout| {
                let [namespace, pod, uid, container, restarts] =
                    identifying_labels.map(|key| cached.label(key));
                let name =
                    logs::LogLinkName { namespace, pod, uid, container, restarts, id: &cached.id };
                logs::ensure_log_links(layout, &name, &log)
            })
            .await;
        }
    }

    /// Removes a container that no longer exists from the cache, and removes the links to its log.
    pub(super) async fn remove_container(&self, id: &str) {
        self.state.lock().running.remove(id);
        let has_links = self.state.lock().ids_with_log_links.remove(id);
        if has_links {
            self.update_log_links(logs::prune_log_links).await;
        }
    }

    /// Marks the cache as complete after all containers were listed. Also drops the containers that
    /// were removed without the agent noticing.
    pub(super) async fn finish_listing(&self) {
        {
            let mut state = self.state.lock();
            state.is_complete = true;
            // Keep only the cached containers whose process still exists. Docker's list of
            // containers cannot be used for this, because it may lack a container that has started
            // in the meantime.
            state
                .running
                .retain(|_, container| matches!(container.state, State::Running { pid, .. } if process_exists(pid)));
        }
        self.update_log_links(logs::prune_log_links).await;
    }

    /// Returns the running containers, or `None` if the containers have not been listed yet.
    pub(super) fn running_containers(&self) -> Option<Vec<Container>> {
        let state = self.state.lock();
        state.is_complete.then(|| state.running.values().cloned().collect())
    }

    /// Returns the container with this id if it is running.
    pub(super) fn running_container(&self, id: &str) -> Option<Container> {
        self.state.lock().running.get(id).cloned()
    }

    pub(super) fn logs_dir(&self) -> Option<PathBuf> {
        self.state.lock().logs_dir.clone()
    }

    /// Applies `change` to the symbolic links to log files. A failure, for example on a full disk,
    /// is only logged, because a pod can run without these links.
    async fn update_log_links(
        &self,
        change: impl FnOnce(&Layout) -> io::Result<()> + Send + 'static,
    ) {
        let layout = self.layout.clone();
        let work = move || change(&layout);
        let done = panics::spawn_blocking(Work::Pod, "links to logs", work);
        if let Ok(Err(error)) = done.await {
            warn!(
                %error,
                dir = %self.layout.log_dir().display(),
                "cannot update the links to the containers' log files"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_running_sandbox_keeps_its_handler() {
        let labels = [(POD_UID, "uid"), (CONTAINER, SANDBOX), (HANDLER, "runsc")];
        let sandbox = Container {
            id: "id".to_owned(),
            name: String::new(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            image: String::new(),
            image_id: String::new(),
            created: Default::default(),
            state: State::Running { pid: 1, started: Default::default() },
            limits: Default::default(),
            user: None,
        };
        let dir = tempfile::tempdir().unwrap();
        let inspected = ContainerCache::new(BTreeMap::new(), Layout::of(dir.path()));
        inspected.cache_container_and_link_log(&sandbox, PathBuf::new()).await;
        assert_eq!(inspected.running_container("id").unwrap().label(HANDLER), "runsc");
    }
}
