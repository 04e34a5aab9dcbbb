//! Node lifecycle controller. It detects nodes that send no heartbeats, and marks them and their
//! pods as not ready.
//!
//! The controller reads Nodes, their Leases in `kube-node-lease`, and pods. It writes the
//! conditions of nodes without heartbeats, and the taints that follow from conditions. When a node
//! becomes unready or is deleted, the controller also sets `Ready=False` on the node's pods.
//! Services then stop sending traffic to them. If the agent still works, it reports the pods' real
//! state again. The pods are then marked a second time only if the agent's heartbeats stop.
//!
//! A heartbeat is any change of the timestamp in the Lease or in the node's status. Because clocks
//! differ, the controller uses the heartbeat's arrival time, not the timestamp itself. Nothing
//! polls: one timer per node waits for the end of the grace period. If a node's Lease lasts longer
//! than the grace period, the Lease's duration is used instead. A new leader also counts the time
//! without a heartbeat that it saw as a follower.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use super::taints::{
    Readiness, awaits_new_keys, has_eviction_taint, node_readiness, plan_taints,
    plan_unknown_conditions,
};
use super::zones::{EvictionDecision, ZoneEvictionLimiter};
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found};
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

const COMPONENT: &str = "node-controller";
/// The namespace that contains the nodes' Leases.
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// If a timer fires later than this, the controller assumes that this master was stopped or
/// suspended in the meantime.
const MAX_TIMER_LATENESS: Duration = Duration::from_secs(5);
/// After a new master has become the leader, every node gets at least this time to send a heartbeat
/// before it counts as unreachable.
///
/// Nodes get a quarter of the setting `node_monitor_grace` instead if that is longer. An agent
/// waits that long for a response.
const MIN_GRACE_AFTER_ELECTION: Duration = Duration::from_secs(5);

pub(crate) struct NodeLifecycleController {
    context: Context,
    queue: Queue<String>,
    heartbeats: Arc<Mutex<HashMap<String, Heartbeat>>>,
    zones: Arc<Mutex<ZoneEvictionLimiter>>,
    /// The unready nodes whose pods have already been marked as not ready, each with its readiness
    /// in the last pass.
    nodes_with_marked_pods: Mutex<HashMap<String, Readiness>>,
}

/// The last heartbeat of a node.
#[derive(Debug, Clone, PartialEq)]
struct Heartbeat {
    lease: Option<Timestamp>,
    status: Option<Timestamp>,
    /// The duration that the node's Lease specifies.
    lease_duration: Duration,
    seen: Instant,
}

impl NodeLifecycleController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches. The keys
    /// are node names.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<String>) {
        let queue = Queue::new();
        let caches = &context.caches;
        let controller = Arc::new(Self {
            context: context.clone(),
            queue: queue.clone(),
            heartbeats: Arc::default(),
            zones: Arc::default(),
            nodes_with_marked_pods: Mutex::default(),
        });
        let heartbeats = Arc::clone(&controller.heartbeats);
        let zones = Arc::clone(&controller.zones);
        let grace = context.config.node_monitor_grace;
        let watched = context.config.watched.clone();
        let max_silence = grace.saturating_sub(MIN_GRACE_AFTER_ELECTION.max(grace.div_f32(4.0)));
        let silence = move |object: &ObjectMeta| watched.time_unchanged(object).min(max_silence);
        let node_silence = silence.clone();
        queue.watches(&caches.nodes, move |old, new| {
            let Some(node) = new.or(old) else { return Vec::new() };
            let name = meta::name(&node.metadata).to_owned();
            let silent = node_silence(&node.metadata);
            let node = new.map(|node| &**node);
            let grace = grace.saturating_sub(silent);
            let mut needs_pass = zones.lock().update_node(&name, node, Instant::now(), grace);
            match new {
                Some(node) => {
                    record_heartbeat(&heartbeats, &name, silent, |heartbeat| {
                        heartbeat.status = ready_heartbeat_time(node)
                    });
                }
                None => drop(heartbeats.lock().remove(&name)),
            }
            needs_pass.push(name);
            needs_pass
        });
        let heartbeats = Arc::clone(&controller.heartbeats);
        queue.watches(&caches.leases, move |old, new| {
            let lease = new.filter(|lease| meta::namespace(&lease.metadata) == LEASE_NAMESPACE)?;
            let name = meta::name(&lease.metadata);
            record_heartbeat(&heartbeats, name, silence(&lease.metadata), |heartbeat| {
                heartbeat.lease = lease_renew_time(lease);
                heartbeat.lease_duration = lease_duration(lease);
            });
            // Only a new Lease needs a pass, which starts the node's timer. A renewal only moves
            // the deadline.
            old.is_none().then(|| name.to_owned())
        });
        (controller, queue)
    }

    /// Returns the time that remains of the node's grace period, or `None` if the grace period is
    /// over.
    fn remaining_grace_period(&self, name: &str, node: &Node) -> Option<Duration> {
        let grace = self.context.config.node_monitor_grace;
        let mut heartbeats = self.heartbeats.lock();
        // A node that is seen for the first time gets the full grace period, because this
        // controller may have only just started.
        let Some(last) = heartbeats.get_mut(name) else { return Some(grace) };
        let grace = grace.max(last.lease_duration);
        // The deadline for the node's heartbeat may have passed long ago without being noticed.
        // This master was then probably stopped and could not receive heartbeats. So give the node
        // its full time for a heartbeat again.
        if node_readiness(node) != Readiness::Unknown
            && last.seen.elapsed() > grace.saturating_add(MAX_TIMER_LATENESS)
        {
            last.seen = Instant::now();
        }
        grace.checked_sub(last.seen.elapsed()).filter(|left| !left.is_zero())
    }

    async fn mark_unreachable(&self, name: &str, node: &Node) -> Result<(), Error> {
        let conditions = plan_unknown_conditions(node, meta::now());
        if conditions.is_empty() {
            return Ok(());
        }
        if conditions.iter().any(|condition| condition.type_ == "Ready") {
            let message = format!("Node {name} status is now: NodeNotReady");
            self.context.record_event(COMPONENT, node, Normal, "NodeNotReady", message);
        }
        // The patch merges conditions by type, so the conditions of other clients are kept. The
        // `resourceVersion` keeps the patch from overwriting a status report that has just arrived.
        let patch = json!({
            "metadata": { "resourceVersion": node.metadata.resource_version },
            "status": { "conditions": conditions },
        });
        let api = self.context.api::<Node>();
        let patched =
            api.patch_status(name, &PatchParams::default(), &Patch::Strategic(&patch)).await;
        ignore_not_found(patched)
            .map(drop)
            .with_action_context(|| format!("mark node {name} as unreachable"))
    }

    /// Decides whether the node's pods may be evicted now. If the node's pods are already being
    /// evicted, that continues, unless no node of the cluster is ready.
    fn decide_eviction(&self, name: &str, node: &Node) -> EvictionDecision {
        // Such a node still runs its pods, and their replacements may lack their Secrets.
        if awaits_new_keys(node) {
            return EvictionDecision::Held;
        }
        let mut zones = self.zones.lock();
        if node_readiness(node) == Readiness::Ready
            || (has_eviction_taint(node) && !zones.has_no_ready_node())
        {
            return EvictionDecision::Now;
        }
        zones.request_eviction(name, Instant::now())
    }

    async fn write_taints(
        &self,
        name: &str,
        node: &Node,
        eviction: EvictionDecision,
    ) -> Result<(), Error> {
        let Some(taints) = plan_taints(node, eviction, meta::now()) else { return Ok(()) };
        // The `resourceVersion` keeps the patch from overwriting taints that other clients write at
        // the same time.
        let patch = json!({
            "metadata": { "resourceVersion": node.metadata.resource_version },
            "spec": { "taints": taints },
        });
        let api = self.context.api::<Node>();
        let patched = api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await;
        ignore_not_found(patched)
            .map(drop)
            .with_action_context(|| format!("set taints of node {name}"))
    }

    /// Sets `Ready=False` on all pods of the node that are still ready.
    async fn mark_pods_not_ready(&self, node: &str) -> Result<(), Error> {
        let on_node = self.context.caches.pods.find_by_index_key(&pods::index_key_for_node(node));
        let ready = on_node.iter().filter(|pod| pods::is_ready(pod));
        let marks = ready.map(|pod| self.mark_pod_not_ready(pod));
        join_all(marks).await.into_iter().collect()
    }

    async fn mark_pod_not_ready(&self, pod: &Pod) -> Result<(), Error> {
        let namespace = meta::namespace(&pod.metadata);
        let name = meta::name(&pod.metadata);
        let condition = json!({
            "type": "Ready",
            "status": "False",
            "lastTransitionTime": meta::time(meta::now()),
        });
        let patch = json!({ "metadata": { "uid": pod.metadata.uid }, "status": { "conditions": [condition] } });
        let api = self.context.api_in::<Pod>(namespace);
        let patched =
            api.patch_status(name, &PatchParams::default(), &Patch::Strategic(&patch)).await;
        if ignore_not_found(patched)
            .with_action_context(|| format!("mark pod {namespace}/{name} as not ready"))?
            .is_some()
        {
            let message = "Node is not ready".to_owned();
            self.context.record_event(COMPONENT, pod, Warning, "NodeNotReady", message);
        }
        Ok(())
    }
}

impl Controller for NodeLifecycleController {
    type Key = String;
    const NAME: &'static str = "node-lifecycle";

    async fn pass(&self, name: &String) -> Result<NextReconcile, Error> {
        let Some(node) = self.context.caches.nodes.get(&Key::new("", name)) else {
            self.nodes_with_marked_pods.lock().remove(name);
            return self.mark_pods_not_ready(name).await.map(|()| NextReconcile::OnChange);
        };
        let grace_left = self.remaining_grace_period(name, &node);
        if grace_left.is_none() && node_readiness(&node) != Readiness::Unknown {
            // The node's heartbeats have stopped, so set its conditions to `Unknown`. This change
            // of the Node makes the controller run again, and it then sets the taints.
            self.mark_unreachable(name, &node).await?;
            return Ok(NextReconcile::OnChange);
        }
        // Schedule the next check of the node for the moment when its heartbeat becomes overdue. Do
        // this first, because the code below may fail, and the retry could come much later.
        // `remaining_grace_period` would mistake such a late check for a stopped master, and would
        // give the node more time.
        if let Some(left) = grace_left {
            self.queue.add_after(name.clone(), left);
        }
        let eviction = self.decide_eviction(name, &node);
        // Do not return an error yet. Even if the taints cannot be written, the pods must be
        // removed from their Services.
        let tainted = self.write_taints(name, &node, eviction).await;
        if tainted.as_ref().is_err_and(Error::is_routine_failure) {
            // The write failed because the cached Node is outdated, and the node may be ready
            // again. So do not mark the node's pods as not ready.
            return tainted.map(|()| NextReconcile::OnChange);
        }
        let previous = self.nodes_with_marked_pods.lock().get(name).copied();
        let current = node_readiness(&node);
        if current == Readiness::Ready {
            self.nodes_with_marked_pods.lock().remove(name);
        } else {
            // Set `Ready=False` on the node's pods when the node becomes unready, and again when
            // the node's heartbeats stop.
            if previous.is_none_or(|previous| previous != current && current == Readiness::Unknown)
            {
                self.mark_pods_not_ready(name).await?;
            }
            self.nodes_with_marked_pods.lock().insert(name.clone(), current);
        }
        tainted?;
        Ok(match eviction {
            EvictionDecision::In(delay) => NextReconcile::After(delay),
            EvictionDecision::Now | EvictionDecision::Held | EvictionDecision::Off => {
                NextReconcile::OnChange
            }
        })
    }
}

/// Calls `update`, which copies timestamps from the Node or its Lease into the stored record of the
/// node's last heartbeat.
///
/// If the record changes, the node has sent a new heartbeat. Its arrival time is then recorded as
/// `age` before now.
fn record_heartbeat(
    heartbeats: &Mutex<HashMap<String, Heartbeat>>,
    name: &str,
    age: Duration,
    update: impl FnOnce(&mut Heartbeat),
) {
    let mut heartbeats = heartbeats.lock();
    let seen = Instant::now().checked_sub(age).unwrap_or_else(Instant::now);
    let last = heartbeats.entry(name.to_owned()).or_insert_with(|| Heartbeat {
        lease: None,
        status: None,
        lease_duration: Duration::ZERO,
        seen,
    });
    let before = last.clone();
    update(last);
    if *last != before {
        last.seen = last.seen.max(seen);
    }
}

/// Returns the heartbeat time of the node's condition `Ready`. Other conditions are ignored,
/// because their writers may keep running after the agent has stopped. The status `Unknown` is not
/// a heartbeat, because this controller writes it.
fn ready_heartbeat_time(node: &Node) -> Option<Timestamp> {
    let ready =
        skiff_api::node::condition(node, "Ready").filter(|ready| ready.status != "Unknown")?;
    ready.last_heartbeat_time.as_ref().map(|time| time.0)
}

fn lease_renew_time(lease: &Lease) -> Option<Timestamp> {
    lease.spec.as_ref()?.renew_time.as_ref().map(|time| time.0)
}

fn lease_duration(lease: &Lease) -> Duration {
    let seconds = lease.spec.as_ref().and_then(|spec| spec.lease_duration_seconds);
    meta::seconds(seconds.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_counts_the_silence_that_it_has_watched() {
        tokio::time::advance(Duration::from_secs(60)).await;
        for (node_age, lease_age, left) in
            [(900, 25, 15), (25, 900, 15), (900, 900, 10), (900, 0, 40)]
        {
            let mut context = crate::testing::context(crate::testing::fake_server([200]).0);
            Arc::make_mut(&mut context.config).watched = crate::Watched::new(Duration::from_secs);
            let (controller, _queue) = NodeLifecycleController::new(&context);
            let mut node = crate::testing::node(Vec::new());
            node.metadata.resource_version = Some(node_age.to_string());
            let name = meta::name(&node.metadata).to_owned();
            let metadata = json!({"namespace": LEASE_NAMESPACE, "name": name, "resourceVersion": lease_age.to_string()});
            let lease = json!({"metadata": metadata, "spec": {"leaseDurationSeconds": 40}});
            context.caches.leases.apply(serde_json::from_value(lease).unwrap());
            node.status = serde_json::from_value(json!({"conditions": [
                {"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"},
            ]}))
            .unwrap();
            context.caches.nodes.apply(node.clone());
            assert_eq!(
                controller.remaining_grace_period(&name, &node),
                Some(Duration::from_secs(left))
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_changed_lease_is_a_heartbeat() {
        let heartbeats = Mutex::default();
        let at = |second| Some(Timestamp::from_second(second).unwrap());
        record_heartbeat(&heartbeats, "node-1", Duration::ZERO, |heartbeat| {
            heartbeat.lease = at(1)
        });
        let first = heartbeats.lock()["node-1"].seen;
        tokio::time::advance(Duration::from_secs(10)).await;
        record_heartbeat(&heartbeats, "node-1", Duration::ZERO, |heartbeat| {
            heartbeat.lease = at(1)
        });
        assert_eq!(heartbeats.lock()["node-1"].seen, first, "the same lease listed again");
        record_heartbeat(&heartbeats, "node-1", Duration::ZERO, |heartbeat| {
            heartbeat.lease = at(2)
        });
        assert_eq!(heartbeats.lock()["node-1"].seen, first + Duration::from_secs(10));
    }

    #[tokio::test(start_paused = true)]
    async fn the_grace_period_begins_anew_after_the_master_was_stopped() {
        let context = testing::context(testing::fake_server([200]).0);
        let (controller, _queue) = NodeLifecycleController::new(&context);
        let node = testing::node(vec![]);
        let grace = context.config.node_monitor_grace;
        context.caches.nodes.apply(node.clone());
        tokio::time::advance(Duration::from_secs(3600)).await;
        assert_eq!(controller.remaining_grace_period("node-1", &node), Some(grace));
        tokio::time::advance(grace).await;
        assert_eq!(controller.remaining_grace_period("node-1", &node), None);
    }

    fn node_with_condition(type_: &str, status: &str) -> Node {
        let at = meta::time(testing::at(1));
        let condition = json!({"type": type_, "status": status, "lastHeartbeatTime": at});
        Node { status: testing::typed(json!({"conditions": [condition]})), ..testing::node(vec![]) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_keeps_its_pods_until_it_has_the_new_keys() {
        let context = testing::context(testing::fake_server([200]).0);
        let (controller, _queue) = NodeLifecycleController::new(&context);
        let healthy = node_with_condition("Ready", "True");
        controller.zones.lock().update_node(
            "other",
            Some(&healthy),
            Instant::now(),
            Duration::ZERO,
        );
        tokio::time::advance(Duration::from_secs(3600)).await;
        for (reason, expected) in [
            ("ClusterHasNewKeys", EvictionDecision::Held),
            ("NodeStatusUnknown", EvictionDecision::Now),
        ] {
            let ready = json!({"type": "Ready", "status": "Unknown", "reason": reason});
            let status = testing::typed(json!({"conditions": [ready]}));
            let node = Node { status, ..testing::node(vec![]) };
            context.caches.nodes.apply(node.clone());
            assert_eq!(controller.decide_eviction("node-1", &node), expected, "{reason}");
        }
    }

    #[test]
    fn conditions_of_other_writers_are_no_heartbeat() {
        assert_eq!(
            ready_heartbeat_time(&node_with_condition("Ready", "False")),
            Some(testing::at(1))
        );
        assert_eq!(ready_heartbeat_time(&node_with_condition("KernelDeadlock", "False")), None);
    }

    #[tokio::test(start_paused = true)]
    async fn pods_are_marked_again_when_an_unready_node_falls_silent() {
        let (client, requests) = testing::fake_server([403, 200, 403, 403, 200, 403]);
        let context = testing::context(client);
        let (controller, _queue) = NodeLifecycleController::new(&context);
        context.caches.pods.apply(testing::ready_pod("a", testing::at(0)));
        for (status, marks) in [("False", 1), ("False", 1), ("Unknown", 2), ("Unknown", 2)] {
            context.caches.nodes.apply(node_with_condition("Ready", status));
            controller.pass(&"node-1".to_owned()).await.expect_err("the taints are refused");
            let requests = requests.lock();
            assert_eq!(
                requests.iter().filter(|request| request.0.contains("/pods/")).count(),
                marks
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_grace_period_ends_in_time_though_passes_fail() {
        let context = testing::context(testing::fake_server([403]).0);
        let (controller, queue) = NodeLifecycleController::new(&context);
        context.caches.nodes.apply(node_with_condition("Ready", "False"));
        let name = queue.next().await;
        controller.pass(&name).await.expect_err("the taints are refused");
        queue.finish_reconcile(&name);
        let next = tokio::time::timeout(
            context.config.node_monitor_grace.saturating_add(MAX_TIMER_LATENESS),
            queue.next(),
        );
        assert_eq!(next.await, Ok(name));
    }

    #[tokio::test]
    async fn pods_of_a_deleted_node_are_not_ready() {
        let (client, requests) = testing::fake_server([200]);
        let context = testing::context(client);
        context.caches.pods.apply(testing::ready_pod("a", testing::at(0)));
        NodeLifecycleController::new(&context).0.pass(&"node-1".to_owned()).await.unwrap();
        assert_eq!(requests.lock()[0].1["status"]["conditions"][0]["status"], "False");
    }
}
