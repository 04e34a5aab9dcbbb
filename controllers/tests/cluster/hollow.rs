//! Simulates hollow nodes, which run no containers. They only bind pods, report the pods as
//! running, and confirm the deletion of pods.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures::{StreamExt, pin_mut};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use skiff_api::{node, pod};
use tokio::task::JoinHandle;

use crate::typed;

/// The state that a test shares with the hollow nodes: their statistics about pods, and settings
/// for their behaviour.
#[derive(Default)]
pub(crate) struct HollowNodeState {
    /// The number of pods that were ever created.
    pub(crate) created_pods: AtomicUsize,
    /// The smallest number of pods that were ready and not terminating, since the last call of
    /// `reset_min_and_max`.
    pub(crate) min_ready_pods: Mutex<Option<usize>>,
    /// The largest number of pods that were not terminating, since the last call of
    /// `reset_min_and_max`.
    pub(crate) max_live_pods: Mutex<usize>,
    /// If this is true, the nodes do not start new pods, so the pods stay pending.
    pub(crate) keep_pods_pending: AtomicBool,
    /// If this is true, the hollow nodes do not bind pods, because the real scheduler does that.
    pub(crate) uses_real_scheduler: AtomicBool,
    /// If this is true, each pod succeeds at once instead of running.
    pub(crate) finish_pods_at_once: AtomicBool,
}

impl HollowNodeState {
    /// Resets `min_ready_pods` and `max_live_pods`, so that they describe only what happens from
    /// now on.
    pub(crate) fn reset_min_and_max(&self) {
        *self.min_ready_pods.lock().unwrap() = None;
        *self.max_live_pods.lock().unwrap() = 0;
    }
}

/// Starts two hollow nodes, and returns their shared state and their task. Pods are bound to the
/// first node that is ready.
pub(crate) async fn start_two_nodes(client: &Client) -> (Arc<HollowNodeState>, JoinHandle<()>) {
    for name in ["node-1", "node-2"] {
        register_node(client, name).await;
    }
    let state = Arc::new(HollowNodeState::default());
    let task = tokio::spawn(watch_and_run_pods(client.clone(), Arc::clone(&state)));
    (state, task)
}

/// Creates a Node object, and reports the node as ready.
pub(crate) async fn register_node(client: &Client, name: &str) {
    let api: Api<Node> = Api::all(client.clone());
    let node: Node =
        typed(json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": name } }));
    api.create(&PostParams::default(), &node).await.unwrap();
    send_heartbeat(client, name).await;
}

/// Sends one heartbeat that reports the node as ready.
pub(crate) async fn send_heartbeat(client: &Client, name: &str) {
    let api: Api<Node> = Api::all(client.clone());
    let now = jiff::Timestamp::now();
    let ready = json!({ "type": "Ready", "status": "True", "reason": "KubeletReady", "message": "hollow",
        "lastHeartbeatTime": now, "lastTransitionTime": now });
    let patch = json!({ "status": { "conditions": [ready] } });
    api.patch_status(name, &PatchParams::default(), &Patch::Strategic(&patch)).await.unwrap();
}

async fn watch_and_run_pods(client: Client, state: Arc<HollowNodeState>) {
    let events = watcher(Api::<Pod>::all(client.clone()), watcher::Config::default());
    pin_mut!(events);
    let mut live: HashSet<String> = HashSet::new();
    let mut ready: HashSet<String> = HashSet::new();
    let mut seen: HashSet<String> = HashSet::new();
    let next_host_number = AtomicU8::new(1);
    while let Some(event) = events.next().await {
        match event.unwrap() {
            Event::Apply(pod) | Event::InitApply(pod) => {
                let uid = pod.uid().unwrap();
                if seen.insert(uid.clone()) {
                    state.created_pods.fetch_add(1, Ordering::Relaxed);
                }
                let is_terminating = pod.metadata.deletion_timestamp.is_some();
                if is_terminating {
                    live.remove(&uid);
                } else {
                    live.insert(uid.clone());
                }
                if pod::is_ready(&pod) && !is_terminating {
                    ready.insert(uid);
                } else {
                    ready.remove(&uid);
                }
                update_min_and_max(&state, live.len(), ready.len());
                advance_pod(&client, &state, &pod, &next_host_number).await;
            }
            Event::Delete(pod) => {
                let uid = pod.uid().unwrap();
                live.remove(&uid);
                ready.remove(&uid);
                update_min_and_max(&state, live.len(), ready.len());
            }
            Event::Init | Event::InitDone => {}
        }
    }
}

fn update_min_and_max(state: &HollowNodeState, live: usize, ready: usize) {
    let mut min_ready = state.min_ready_pods.lock().unwrap();
    *min_ready = Some(min_ready.map_or(ready, |previous| previous.min(ready)));
    let mut max_live = state.max_live_pods.lock().unwrap();
    *max_live = live.max(*max_live);
}

/// Takes the next step in the life of `pod`: binds it, reports its status, or confirms its
/// deletion.
async fn advance_pod(
    client: &Client,
    state: &HollowNodeState,
    pod: &Pod,
    next_host_number: &AtomicU8,
) {
    let api: Api<Pod> = Api::namespaced(client.clone(), &pod.namespace().unwrap());
    let name = pod.name_any();
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).unwrap_or_default();
    if pod.metadata.deletion_timestamp.is_some() {
        if !node.is_empty() && is_node_ready(client, &node).await {
            // Ignore errors, because another client may have deleted the pod already.
            let _ = api.delete(&name, &DeleteParams::default().grace_period(0)).await;
        }
        return;
    }
    if state.keep_pods_pending.load(Ordering::Relaxed) {
        return;
    }
    if node.is_empty() && state.uses_real_scheduler.load(Ordering::Relaxed) {
        return;
    }
    if node.is_empty() {
        let chosen_node = match pinned_node_name(pod) {
            Some(pinned_node) => Some(pinned_node),
            None => first_ready_node(client).await,
        };
        let Some(node) = chosen_node else { return };
        let binding = json!({ "apiVersion": "v1", "kind": "Binding", "metadata": { "name": name },
            "target": { "apiVersion": "v1", "kind": "Node", "name": node } });
        let _: Result<serde_json::Value, _> =
            api.create_subresource("binding", &name, &PostParams::default(), &binding).await;
        return;
    }
    if !is_node_ready(client, &node).await || pod::is_ready(pod) {
        return;
    }
    let ip = format!("10.244.0.{}", next_host_number.fetch_add(1, Ordering::Relaxed));
    let now = jiff::Timestamp::now();
    if state.finish_pods_at_once.load(Ordering::Relaxed) {
        let patch = json!({ "status": { "phase": "Succeeded" } });
        let _ = api.patch_status(&name, &PatchParams::default(), &Patch::Strategic(&patch)).await;
        return;
    }
    let patch = json!({ "status": { "phase": "Running", "podIP": ip, "podIPs": [{ "ip": ip }], "conditions": [
        { "type": "Ready", "status": "True", "lastTransitionTime": now },
    ]}});
    let _ = api.patch_status(&name, &PatchParams::default(), &Patch::Strategic(&patch)).await;
}

async fn is_node_ready(client: &Client, node: &str) -> bool {
    let api: Api<Node> = Api::all(client.clone());
    api.get_opt(node).await.unwrap().is_some_and(|node| node::is_ready(&node))
}

async fn first_ready_node(client: &Client) -> Option<String> {
    for name in ["node-1", "node-2"] {
        if is_node_ready(client, name).await {
            return Some(name.to_owned());
        }
    }
    None
}

/// Returns the node to which a DaemonSet has pinned the pod, or `None` for other pods.
fn pinned_node_name(pod: &Pod) -> Option<String> {
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
    let first_term = required.node_selector_terms.first()?;
    let first_field = first_term.match_fields.as_ref()?.first()?;
    first_field.values.as_ref()?.first().cloned()
}
