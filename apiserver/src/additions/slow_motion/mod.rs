//! Implements slow motion in a lab. It delays the actions of Skiff's own components, and releases
//! them one at a time.
//!
//! A *part* is a group of components that can be paused: the scheduler, the controllers or the
//! agents. A ConfigMap lists the paused parts, so that a pause survives restarts.
//!
//! The API writes of a paused part wait in the module `gate`. Agents also request permission before
//! they change a container. All actions wait in one `queue` on the leading master. The module
//! `operations` serves the requests for that queue. The queue exists only in memory, so every
//! component submits its action again after the leader changes. The module `follow` waits for the
//! changes that the dashboard shows.
//!
//! To a component, slow motion looks like a slow API server. Reads, Leases, Events and the status
//! reports of Nodes are not delayed, so that no node is considered lost.

mod follow;
mod gate;
mod operations;
mod queue;
mod write;

use std::sync::{Arc, OnceLock};

use http::Method;
use serde_json::{Value, json};
use skiff_diagnosis::slow::{PARTS, PATH};
use skiff_store::KeyRange;

use crate::additions::scheduling::SchedulingExplainer;
use crate::error::ApiError;
use crate::pki::PEER_USER;
use crate::registry::ObjectRegistry;
use crate::request::in_process;
use crate::request::info::RequestInfo;
use crate::request::user::{NODES, UserInfo};
use crate::stored::Objects;
use crate::stored::object_keys;
pub(crate) use gate::WriteMode;

/// The namespace of the ConfigMap that records which components are paused for slow motion. It has
/// one key for each paused group: the scheduler, the controllers or the agents.
const CONFIG_MAP_NAMESPACE: &str = "kube-system";
const CONFIG_MAP_NAME: &str = "skiff-slow-motion";

/// A function that describes the reconcile pass that runs in the calling task.
///
/// It returns the controller's name, the key of the reconciled object, and a `OnceLock`. The
/// `OnceLock` lives as long as the pass. Slow motion uses it to remember its description of what
/// the controller saw.
pub type CurrentPass = fn() -> Option<(&'static str, String, Arc<OnceLock<Vec<String>>>)>;

/// One master's state for slow motion. In this mode, components wait before each action until the
/// user lets them continue. The mode exists only in a lab, which is a simulated cluster on one
/// computer.
pub(crate) struct ComponentPauser {
    registry: Arc<ObjectRegistry>,
    scheduling: Arc<SchedulingExplainer>,
    current_pass: CurrentPass,
    queue: queue::PausedActionQueue,
}

impl ComponentPauser {
    pub(crate) fn new(
        registry: Arc<ObjectRegistry>,
        scheduling: Arc<SchedulingExplainer>,
        current_pass: CurrentPass,
    ) -> Self {
        Self { registry, scheduling, current_pass, queue: queue::PausedActionQueue::default() }
    }

    /// Whether a node or a master may send this request to `/skiff/slow/`. These paths let a user
    /// pause a lab's components and run their actions one by one. No RBAC role grants the paths, so
    /// they are allowed only in a lab.
    pub(crate) fn is_allowed_for_lab_machine(user: &UserInfo, info: &RequestInfo) -> bool {
        match info.path.strip_prefix(PATH) {
            Some("/act" | "/finish") if user.in_group(NODES) => true,
            Some(_) => user.name == PEER_USER,
            None => false,
        }
    }

    /// Returns the names of the parts that are paused, such as the scheduler.
    pub(crate) fn paused_parts(&self) -> Vec<String> {
        PARTS.into_iter().filter(|part| self.is_paused(part)).map(str::to_owned).collect()
    }

    fn is_paused(&self, part: &str) -> bool {
        let config_map =
            self.objects().get_shared("", "configmaps", CONFIG_MAP_NAMESPACE, CONFIG_MAP_NAME);
        config_map.is_some_and(|config_map| config_map["data"][part].is_string())
    }

    /// Pauses or resumes groups of components. `parts` names the groups: the scheduler, the
    /// controllers or the agents. An empty list means all groups.
    pub(crate) async fn set_paused(
        &self,
        client: &kube::Client,
        parts: &[&str],
        is_paused: bool,
    ) -> Result<(), ApiError> {
        if let Some(unknown) = parts.iter().find(|part| !PARTS.contains(part)) {
            let known = PARTS.join(", ");
            return Err(ApiError::bad_request(format!(
                "{unknown:?} is not a part that can be paused; choose from {known}"
            )));
        }
        self.registry.store.snapshot_latest().await?;
        if is_paused && self.paused_parts().is_empty() {
            self.run_on_leader::<()>("forget", json!(null)).await?;
        }
        let parts = if parts.is_empty() { &PARTS } else { parts };
        let data =
            Value::from_iter(parts.iter().map(|part| (*part, is_paused.then_some("paused"))));
        let empty = json!({"metadata": {"name": CONFIG_MAP_NAME}});
        let patch = json!({"data": data});
        let config_maps_path = format!("/api/v1/namespaces/{CONFIG_MAP_NAMESPACE}/configmaps");
        let created =
            in_process::send_json_request(client, Method::POST, &config_maps_path, Some(&empty))
                .await;
        let written = match created {
            Err(kube::Error::Api(status)) if !status.is_already_exists() => {
                Err(kube::Error::Api(status))
            }
            _ => {
                in_process::send_json_request(
                    client,
                    Method::PATCH,
                    &format!("{config_maps_path}/{CONFIG_MAP_NAME}"),
                    Some(&patch),
                )
                .await
            }
        };
        let failed = |error| {
            format!("cannot write the ConfigMap {CONFIG_MAP_NAMESPACE}/{CONFIG_MAP_NAME}: {error}")
        };
        written.map(drop).map_err(|error| ApiError::unavailable(failed(error)))
    }

    /// Waits until `condition` is true. The condition is checked again whenever the set of paused
    /// parts may have changed.
    async fn wait_for_pause_state(&self, condition: impl Fn() -> bool) {
        let key = object_keys::object("", "configmaps", CONFIG_MAP_NAMESPACE, CONFIG_MAP_NAME);
        loop {
            let changed = self.wait_for_store_change(KeyRange::one(&key));
            if condition() {
                return;
            }
            changed.await;
        }
    }

    /// Returns a future that completes when an object in `range` may have changed since this call.
    fn wait_for_store_change(&self, range: KeyRange) -> impl Future<Output = ()> + use<> {
        let watch = self.registry.store.watch(range, self.registry.store.revision());
        async {
            if async { watch?.next().await }.await.is_err() {
                // If the watch fails, pause briefly, so that the caller does not enter a busy loop.
                tokio::time::sleep(operations::RETRY_PAUSE).await;
            }
        }
    }

    fn objects(&self) -> &Objects {
        &self.registry.admission.objects
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_ask_for_their_turns_but_do_not_steer() {
        let cases = [
            (NODES, Method::GET, "/metrics", false),
            (NODES, Method::POST, "/skiff/slow/act", true),
            (NODES, Method::POST, "/skiff/slow/pause", false),
            (NODES, Method::POST, "/skiff/slow/progress", false),
            ("students", Method::POST, "/skiff/slow/act", false),
        ];
        for (group, method, path, expected) in cases {
            let info = RequestInfo::parse(&method, &path.parse().unwrap());
            assert_eq!(
                ComponentPauser::is_allowed_for_lab_machine(&UserInfo::new("a", [group]), &info),
                expected,
                "{path}"
            );
        }
    }
}
