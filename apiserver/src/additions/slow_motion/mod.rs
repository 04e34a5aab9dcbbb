//! Slow motion of a lab: holds the actions of Skiff's own components, and releases them singly.
//!
//! A ConfigMap names the paused parts, so a pause outlasts restarts. The writes of these
//! parts wait in `gate`, and agents ask before they touch a container. All actions share
//! one `queue` on the leading master, which `operations` serves. The queue is only in memory:
//! after a change of the leader every component asks again.
//!
//! To a component this is a slow API server. Reads, Leases, Events and the reports of Nodes
//! pass, so no node is lost.

mod gate;
mod operations;
mod queue;
mod write;

use std::sync::{Arc, OnceLock};

use http::Method;
use serde_json::{Value, json};
use skiff_observability::slow::{PARTS, PATH};
use skiff_store::KeyRange;

use crate::additions::scheduling::SchedulingExplainer;
use crate::error::ApiError;
use crate::pki::PEER_USER;
use crate::registry::Registry;
use crate::request::in_process;
use crate::request::info::RequestInfo;
use crate::request::user::{NODES, UserInfo};
use crate::stored::Objects;
use crate::stored::object_keys;

/// The ConfigMap that has a key for each paused part.
const CONFIG_MAP_NAMESPACE: &str = "kube-system";
const CONFIG_MAP_NAME: &str = "skiff-slow-motion";

/// Returns the controller and the key of the pass that runs in the calling task, and a place
/// for notes that lasts as long as this pass.
pub type CurrentPass = fn() -> Option<(&'static str, String, Arc<OnceLock<Vec<String>>>)>;

/// Slow motion on one master. It exists only in labs.
pub(crate) struct SlowMotion {
    registry: Arc<Registry>,
    scheduling: Arc<SchedulingExplainer>,
    current_pass: CurrentPass,
    queue: queue::ActionQueue,
}

impl SlowMotion {
    pub(crate) fn new(
        registry: Arc<Registry>,
        scheduling: Arc<SchedulingExplainer>,
        current_pass: CurrentPass,
    ) -> Self {
        Self { registry, scheduling, current_pass, queue: queue::ActionQueue::default() }
    }

    /// Whether a lab's machine needs this path. No role has it, so other clusters lack it.
    pub(crate) fn is_allowed_for_lab_machine(user: &UserInfo, info: &RequestInfo) -> bool {
        match info.path.strip_prefix(PATH) {
            Some("/act" | "/finish") if user.in_group(NODES) => true,
            Some(_) => user.name == PEER_USER,
            None => false,
        }
    }

    /// The paused parts.
    pub(crate) fn paused_parts(&self) -> Vec<String> {
        PARTS.into_iter().filter(|part| self.is_paused(part)).map(str::to_owned).collect()
    }

    fn is_paused(&self, part: &str) -> bool {
        let config_map =
            self.objects().get_shared("", "configmaps", CONFIG_MAP_NAMESPACE, CONFIG_MAP_NAME);
        config_map.is_some_and(|config_map| config_map["data"][part].is_string())
    }

    /// Pauses or resumes `parts`, or all if there is none.
    pub(crate) async fn set_paused(
        &self,
        client: &kube::Client,
        parts: &[&str],
        is_paused: bool,
    ) -> Result<(), ApiError> {
        if let Some(unknown) = parts.iter().find(|part| !PARTS.contains(part)) {
            let known = PARTS.join(", ");
            return Err(ApiError::bad_request(format!("{unknown:?} is none of {known}")));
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

    /// Waits until a condition on the paused parts is true.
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

    /// Waits until an object in `range` may have changed since this call.
    fn wait_for_store_change(&self, range: KeyRange) -> impl Future<Output = ()> + use<> {
        let watch = self.registry.store.watch(range, self.registry.store.revision());
        async {
            if async { watch?.next().await }.await.is_err() {
                // A store that has failed must not make the caller spin.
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
                SlowMotion::is_allowed_for_lab_machine(&UserInfo::new("a", [group]), &info),
                expected,
                "{path}"
            );
        }
    }
}
