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
use super::{Container, State, processes::exists};
use crate::blocking;
use crate::layout::{Layout, logs};

/// The containers of one node.
pub(super) struct Inspected {
    /// The labels that all of them have.
    pub(super) node: BTreeMap<String, String>,
    layout: Layout,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// By id, with only the labels that name them, and the handler of a sandbox.
    running: BTreeMap<String, Container>,
    /// Ids of those whose logs have links.
    linked: BTreeSet<String>,
    /// Whether all containers were listed once.
    is_complete: bool,
    logs_dir: Option<PathBuf>,
}

impl Inspected {
    pub(super) fn new(node: BTreeMap<String, String>, layout: Layout) -> Self {
        Self { node, layout, known: Mutex::default() }
    }

    /// Takes in an inspected container, whose log file is `log`.
    pub(super) async fn note(&self, container: &Container, log: PathBuf) {
        let is_ours = self.node.iter().all(|(key, value)| container.label(key) == value.as_str());
        if !is_ours || container.label(POD_UID).is_empty() || container.state == State::Created {
            return;
        }
        let mut one = container.clone();
        let names = [POD_NAMESPACE, POD_NAME, POD_UID, CONTAINER, ATTEMPT];
        one.labels = names.map(|key| (key.to_owned(), container.label(key).to_owned())).into();
        if let Some(handler) = container.labels.get(HANDLER) {
            one.labels.insert(HANDLER.to_owned(), handler.clone());
        }
        if one.is_running() {
            self.known.lock().running.insert(one.id.clone(), one.clone());
        } else {
            self.known.lock().running.remove(&one.id);
        }
        let Some(logs_dir) = log.ancestors().nth(2).map(Path::to_owned) else { return };
        self.known.lock().logs_dir = Some(logs_dir);
        if one.label(CONTAINER) != SANDBOX {
            self.known.lock().linked.insert(one.id.clone());
            self.change_links(move |layout| {
                let [namespace, pod, uid, container, restarts] = names.map(|key| one.label(key));
                let name = logs::Name { namespace, pod, uid, container, restarts, id: &one.id };
                logs::link(layout, &name, &log)
            })
            .await;
        }
    }

    /// Forgets a container that no longer exists.
    pub(super) async fn forget(&self, id: &str) {
        self.known.lock().running.remove(id);
        let has_links = self.known.lock().linked.remove(id);
        if has_links {
            self.change_links(logs::prune).await;
        }
    }

    /// Ends a list of all containers, and forgets those that were removed unnoticed.
    pub(super) async fn listed(&self) {
        {
            let mut known = self.known.lock();
            known.is_complete = true;
            // The list itself may lack one that started meanwhile.
            known
                .running
                .retain(|_, one| matches!(one.state, State::Running { pid, .. } if exists(pid)));
        }
        self.change_links(logs::prune).await;
    }

    /// The running containers; `None` before the first list.
    pub(super) fn running(&self) -> Option<Vec<Container>> {
        let known = self.known.lock();
        known.is_complete.then(|| known.running.values().cloned().collect())
    }

    /// One running container.
    pub(super) fn get(&self, id: &str) -> Option<Container> {
        self.known.lock().running.get(id).cloned()
    }

    pub(super) fn logs_dir(&self) -> Option<PathBuf> {
        self.known.lock().logs_dir.clone()
    }

    /// A pod runs without its links too, as on a full disk.
    async fn change_links(&self, change: impl FnOnce(&Layout) -> io::Result<()> + Send + 'static) {
        let layout = self.layout.clone();
        let work = move || change(&layout);
        let done = blocking::guarded(skiff_panics::Work::Pod, "links to logs", work);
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
        let inspected = Inspected::new(BTreeMap::new(), Layout::of(dir.path()));
        inspected.note(&sandbox, PathBuf::new()).await;
        assert_eq!(inspected.get("id").unwrap().label(HANDLER), "runsc");
    }
}
