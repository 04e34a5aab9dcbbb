//! Takes a *snapshot* for a backup, an export or a clone: a temporary copy of some volumes that
//! shows one instant, although pods write to the volumes.
//!
//! 1. [`Group`] finds the volumes that must show the same instant, and the pods that write to them.
//! 2. The volumes' nodes copy the files to their own disks while the pods run. They repeat this for
//!    the files that have changed. If nothing has changed, the snapshot is complete.
//! 3. Otherwise the writers are paused on all nodes, the nodes copy the last changes, and the
//!    writers are resumed.
//!
//! Only then does the caller read the archives, so a slow network or backup disk cannot prolong
//! the pause. This module only sends the steps. The agents perform them, and end a pause by
//! themselves if it reaches its limit or if the caller disappears.

mod group;
mod node;
mod plan;

use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt};
use skiff_api::volume_snapshot::{Outcome, PAUSE_LIMIT, Step};

pub use group::Group;
use node::{Connection, NodeSteps};
use plan::{Next, plan_next_step};

/// A complete snapshot. The nodes delete their copies when this value is dropped.
pub struct Snapshot {
    /// The ID with which the volumes' nodes find their copies.
    pub id: String,
    /// How long the writers were paused. `None` if no pause was needed.
    pub pause: Option<Duration>,
    _connections: Vec<Connection>,
}

impl Snapshot {
    /// Takes a snapshot of the group's volumes. `max_bytes` may limit the size of a node's copies.
    ///
    /// Returns `None` if a volume is on a node that has not been upgraded. The archive of such a
    /// volume can still be read, but only if its files do not change meanwhile.
    pub async fn take(
        client: &Client,
        group: &mut Group,
        max_bytes: &(dyn Fn(&Node) -> Option<u64> + Sync),
    ) -> anyhow::Result<Option<Self>> {
        let id = uuid::Uuid::new_v4().to_string();
        let mut nodes = Vec::new();
        let mut connections = Vec::new();
        // A node that only has writers matters only if they must be paused.
        let mut obstacle_to_pause = None;
        for (node, assignment) in &group.assignments {
            let steps = NodeSteps::new(client, node.name_any(), &id);
            let mut assignment = assignment.clone();
            assignment.max_bytes = max_bytes(node);
            match steps.open(&assignment).await {
                Ok(connection) => {
                    connections.push(connection);
                    nodes.push(steps);
                }
                Err(error) if assignment.volumes.is_empty() => obstacle_to_pause = Some(error),
                Err(error) if error.is::<node::TooOld>() => return Ok(None),
                Err(error) => return Err(error),
            }
        }

        let mut rounds = Vec::new();
        let pause = loop {
            perform(&nodes, &[Step::Flush]).await?;
            rounds.push(perform(&nodes, &[Step::Copy]).await?);
            match plan_next_step(&rounds, group.pause_limit) {
                Next::CopyAgain => {}
                Next::Finish => break None,
                Next::GiveUp { needed } => return Err(too_slow_error(group, Some(needed))),
                Next::Pause => {
                    obstacle_to_pause.map_or(Ok(()), Err)?;
                    connections.extend(prepare_pause(client, group, &mut nodes).await?);
                    let started = Instant::now();
                    let is_in_time = copy_during_pause(&nodes).await?;
                    ensure!(is_in_time, too_slow_error(group, None));
                    break Some(started.elapsed());
                }
            }
        };
        Ok(Some(Self { id, pause, _connections: connections }))
    }
}

/// Adds the pods that have appeared during the copy to `nodes`, and returns their connections. Also
/// waits until all writers can be paused, so that no pod is paused while another node still waits.
async fn prepare_pause(
    client: &Client,
    group: &mut Group,
    nodes: &mut Vec<NodeSteps>,
) -> anyhow::Result<Vec<Connection>> {
    // Wait before looking for new pods, because a pod that stops is often replaced. The step
    // also reserves the pods. All snapshots visit the nodes in the order of their names, so two
    // snapshots cannot each reserve a node for which the other waits.
    for node in nodes.iter() {
        node.perform(&[Step::WaitForWriters]).await?;
    }
    let new_writers = group.find_new_writers(client).await?;
    let mut connections = Vec::new();
    for (node, assignment) in new_writers {
        // The pod's node may already have the snapshot, so this assignment needs another ID.
        let id = uuid::Uuid::new_v4().to_string();
        let steps = NodeSteps::new(client, node.name_any(), &id);
        connections.push(steps.open(&assignment).await?);
        steps.perform(&[Step::WaitForWriters]).await?;
        nodes.push(steps);
    }
    Ok(connections)
}

/// Copies the last changes while all writers are paused. Returns false if the pause has reached its
/// limit first.
async fn copy_during_pause(nodes: &[NodeSteps]) -> anyhow::Result<bool> {
    let steps = [Step::Pause, Step::Flush, Step::Copy, Step::Resume];
    // Several nodes must wait for each other after each step. A single node gets all steps at once,
    // so that its pause does not depend on the network.
    let steps_per_request = if nodes.len() == 1 { steps.len() } else { 1 };
    for request in steps.chunks(steps_per_request) {
        if perform(nodes, request).await?.is_too_late {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Lets all nodes perform the steps at the same time, and combines their outcomes.
async fn perform(nodes: &[NodeSteps], steps: &[Step]) -> anyhow::Result<Outcome> {
    let outcomes = try_join_all(nodes.iter().map(|node| node.perform(steps))).await?;
    Ok(Outcome {
        has_changes: outcomes.iter().any(|outcome| outcome.has_changes),
        copy_time: outcomes.iter().map(|outcome| outcome.copy_time).max().unwrap_or_default(),
        is_too_late: outcomes.iter().any(|outcome| outcome.is_too_late),
    })
}

/// The error for a pause that would need, or has needed, more than its limit. It advises a limit
/// that should be enough.
fn too_slow_error(group: &Group, needed: Option<Duration>) -> anyhow::Error {
    let limit = group.pause_limit;
    let pods = group.describe_writers();
    let cause = match needed {
        Some(needed) => format!("would pause {pods} for about {needed:.1?}"),
        None => format!("did not finish during the pause of {pods}"),
    };
    let advised_seconds = (needed.unwrap_or(limit).as_secs() + 1).saturating_mul(3).max(10);
    anyhow!(
        "copying the changed files {cause}, and the limit is {limit:?}; allow a longer pause \
         with `skiffctl annotate pvc {} -n {} {PAUSE_LIMIT}={advised_seconds}s --overwrite`",
        group.limiting_claims.join(" "),
        group.namespace,
    )
}
