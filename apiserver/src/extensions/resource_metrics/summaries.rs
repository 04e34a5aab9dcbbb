//! Fetches the statistics summaries of nodes from their agents.
//!
//! A request for metrics waits for all nodes that it concerns. So a node that has lost its power
//! must not get much time, or it would slow down `kubectl top` and every autoscaler.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use http_body_util::{BodyExt as _, Limited};
use jiff::Timestamp;
use serde::Deserialize;
use skiff_api::conditions;

use crate::error::{ApiError, internal};
use crate::stored::Objects;
use crate::stream::Streams;

/// The statistics summaries of nodes, by node name.
pub(super) type Summaries = BTreeMap<String, Summary>;

/// The parts of an agent's `/stats/summary` that the metrics API needs.
#[derive(Deserialize)]
pub(super) struct Summary {
    pub(super) node: Stats,
    pub(super) pods: Option<Vec<Stats>>,
}

/// The measurements of a node, a pod or a container. An agent omits what it has not measured.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Stats {
    pub(super) cpu: Option<CpuStats>,
    pub(super) memory: Option<MemoryStats>,
    /// The length of the period over which the CPU usage was measured, such as `10s`. Kubelets do
    /// not report it.
    pub(super) window: Option<String>,
    /// The name of a container.
    pub(super) name: String,
    /// The identity of a pod.
    pub(super) pod_ref: PodReference,
    /// The running containers of a pod.
    pub(super) containers: Option<Vec<Stats>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CpuStats {
    pub(super) time: Option<Timestamp>,
    pub(super) usage_nano_cores: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MemoryStats {
    pub(super) working_set_bytes: Option<u64>,
}

#[derive(Default, Deserialize)]
pub(super) struct PodReference {
    pub(super) uid: String,
}

/// The time that a node gets to accept the TCP connection. This limits the wait for a node that has
/// just lost its power, and does not count as lost yet. Linux repeats a lost first packet after one
/// second, so the time is a little longer than that.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1200);
/// The maximum number of agents that are queried at the same time.
const MAX_CONCURRENT_AGENTS: usize = 64;
/// The time-out for a request to one agent. The agent needs one second for its measurement.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of an agent's statistics summary, in bytes.
const MAX_SUMMARY_BYTES: usize = 16 << 20;

/// Fetches the statistics summary of each node, by node name. Nodes that are lost or do not respond
/// in time are left out.
pub(super) async fn fetch_all(
    streams: &Streams,
    objects: &Objects,
    mut nodes: BTreeSet<String>,
) -> Summaries {
    nodes.retain(|node| !is_lost(objects, node));
    futures::stream::iter(nodes)
        .map(async |node| {
            match tokio::time::timeout(AGENT_TIMEOUT, fetch_summary(streams, &node)).await {
                Ok(Ok(summary)) => Some((node, summary)),
                Ok(Err(error)) => {
                    tracing::debug!(
                        node,
                        error = error.message,
                        "cannot get the metrics of a node"
                    );
                    None
                }
                Err(_) => {
                    tracing::debug!(node, "a node did not send its metrics in time");
                    None
                }
            }
        })
        .buffer_unordered(MAX_CONCURRENT_AGENTS)
        .filter_map(std::future::ready)
        .collect()
        .await
}

async fn fetch_summary(streams: &Streams, node: &str) -> Result<Summary, ApiError> {
    let path = "/stats/summary?only_cpu_and_memory=true";
    let response = streams.get_from_reachable_agent(node, path, CONNECT_TIMEOUT).await?;
    let body = Limited::new(response.into_body(), MAX_SUMMARY_BYTES).collect().await;
    let body = body.map_err(internal)?.to_bytes();
    serde_json::from_slice(&body).map_err(internal)
}

/// Returns whether a node counts as lost. The node controller sets the condition `Ready` to
/// `Unknown` when a node has stopped reporting. A node that is merely not ready still has metrics.
fn is_lost(objects: &Objects, node: &str) -> bool {
    let Some(node) = objects.get_shared("", "nodes", "", node) else { return true };
    let ready = conditions::find(conditions::of(&node["status"]), "Ready");
    ready.is_some_and(|condition| condition["status"] == "Unknown")
}
