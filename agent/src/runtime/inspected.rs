//! Keeps what Docker's answers have shown of a node's containers.
//!
//! The agent inspects each container when it starts, ends or is adopted. So metrics and the links
//! to logs need no call of their own, and metrics work while Docker hangs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use tracing::warn;

use super::labels::{ATTEMPT, CONTAINER, HANDLER, POD_NAME, POD_NAMESPACE, POD_UID, SANDBOX};
use super::{Container, State, processes::process_exists};
use crate::blocking;
use crate::layout::{Layout, logs};

/// The containers of one node.
pub(super) struct ContainerCache {
    /// The labels that all of them have.
    pub(super) node_labels: BTreeMap<String, String>,
    layout: Layout,
    state: Mutex<ContainerCacheState>,
}

#[derive(Default)]
struct ContainerCacheState {
    /// By id, with only the labels that name them, and the handler of a sandbox.
    running: BTreeMap<String, Container>,
    /// Ids of those whose logs have links.
    ids_with_log_links: BTreeSet<String>,
    /// Whether all containers were listed once.
    is_complete: bool,
    logs_dir: Option<PathBuf>,
}

impl ContainerCache {
    pub(super) fn new(node_labels: BTreeMap<String, String>, layout: Layout) -> Self {
        Self { node_labels, layout, state: Mutex::default() }
    }

    /// Takes in an inspected container, whose log file is `log`.
    pub(super) async fn record_container(&self, container: &Container, log: PathBuf) {
        let is_ours =
            self.node_labels.iter().all(|(key, value)| container.label(key) == value.as_str());
        if !is_ours || container.label(POD_UID).is_empty() || container.state == State::Created {
            return;
        }
        let mut cached = container.clone();
        let identifying_labels = [POD_NAMESPACE, POD_NAME, POD_UID, CONTAINER, ATTEMPT];
        cached.labels =
            identifying_labels.map(|key| (key.to_owned(), container.label(key).to_owned())).into();
        if let Some(handler) = container.labels.get(HANDLER) {
            cached.labels.insert(HANDLER.to_owned(), handler.clone());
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

    /// Forgets a container that no longer exists.
    pub(super) async fn remove_container(&self, id: &str) {
        self.state.lock().running.remove(id);
        let has_links = self.state.lock().ids_with_log_links.remove(id);
        if has_links {
            self.update_log_links(logs::prune_log_links).await;
        }
    }

    /// Ends a list of all containers, and forgets those that were removed unnoticed.
    pub(super) async fn finish_listing(&self) {
        {
            let mut state = self.state.lock();
            state.is_complete = true;
            // The list itself may lack one that started meanwhile.
            state
                .running
                .retain(|_, container| matches!(container.state, State::Running { pid, .. } if process_exists(pid)));
        }
        self.update_log_links(logs::prune_log_links).await;
    }

    /// The running containers; `None` before the first list.
    pub(super) fn running_containers(&self) -> Option<Vec<Container>> {
        let state = self.state.lock();
        state.is_complete.then(|| state.running.values().cloned().collect())
    }

    /// One running container.
    pub(super) fn running_container(&self, id: &str) -> Option<Container> {
        self.state.lock().running.get(id).cloned()
    }

    pub(super) fn logs_dir(&self) -> Option<PathBuf> {
        self.state.lock().logs_dir.clone()
    }

    /// A pod runs without its links too, as on a full disk.
    async fn update_log_links(
        &self,
        change: impl FnOnce(&Layout) -> io::Result<()> + Send + 'static,
    ) {
        let layout = self.layout.clone();
        let work = move || change(&layout);
        let done = blocking::spawn_catching_panics(skiff_panics::Work::Pod, "links to logs", work);
        if let Ok(Err(error)) = done.await {
            warn!(%error, dir = %self.layout.log_dir().display(), "links to logs not updated");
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
        inspected.record_container(&sandbox, PathBuf::new()).await;
        assert_eq!(inspected.running_container("id").unwrap().label(HANDLER), "runsc");
    }
}
