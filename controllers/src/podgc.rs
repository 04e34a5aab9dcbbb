//! Pod garbage collector, which deletes the pods that no other component would delete.
//!
//! It reads pods and Nodes. It deletes these pods without a grace period:
//!
//! - pods on a node that does not exist,
//! - terminating pods that were never scheduled,
//! - terminating pods on a node that is not ready and has the taint `out-of-service`,
//! - the oldest terminated pods, if there are more than the configured limit.
//!
//! If a pod has not terminated yet, its phase is first set to `Failed`.
//!
//! After a Node was deleted, its agent may register again and keep its pods. Pods are therefore
//! deleted only after their Node has been missing for a while. The API server must also confirm
//! that the Node does not exist.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::json;
use skiff_api::node::{is_ready, taints};
use skiff_api::untyped::Place as _;
use tracing::info;

use crate::framework::context::Context;
use crate::framework::countdown::DeletionCountdowns;
use crate::framework::error::{ApiErrorContext, Error, ignore_missing_object, ignore_not_found};
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// An administrator uses this taint to mark a node that will not come back.
pub(crate) const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// The time to wait before the pods of a missing Node are deleted. Kubernetes uses the same value.
const MISSING_NODE_TIMEOUT: Duration = Duration::from_secs(40);

/// The work that one pass of the pod garbage collector does.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum PodGcTask {
    /// Check whether the pod with this key must be deleted, for example because its node no longer
    /// exists.
    Pod(Key),
    /// Check whether there are too many terminated pods.
    TerminatedPods,
}

pub(crate) struct PodCollector {
    context: Context,
    countdowns: DeletionCountdowns<Key>,
}

impl PodCollector {
    /// Creates the controller and its work queue, and subscribes the queue to the caches.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<PodGcTask>) {
        let queue = Queue::new();
        let caches = &context.caches;
        let nodes = caches.nodes.clone();
        queue.watches(&caches.pods, move |old, new| {
            let Some(pod) = new else { return Vec::new() };
            let has_just_terminated =
                pods::is_terminal(pod) && old.is_none_or(|old| !pods::is_terminal(old));
            let node = pods::node_name(pod);
            let may_be_lost = if node.is_empty() {
                meta::is_deleting(&pod.metadata)
            } else {
                nodes.get(&Key::new("", node)).is_none_or(|node| is_out_of_service(&node))
            };
            let count_task = has_just_terminated.then_some(PodGcTask::TerminatedPods);
            let pod_task = may_be_lost.then(|| PodGcTask::Pod(Key::of(&pod.metadata)));
            count_task.into_iter().chain(pod_task).collect()
        });
        let pods = caches.pods.clone();
        queue.watches(&caches.nodes, move |old, new| {
            // A new Node also matters. If a missing Node returns, the countdowns that would delete
            // its pods must stop.
            let matters = old.is_none() || new.is_none_or(|node| is_out_of_service(node));
            let Some(node) = new.or(old).filter(|_| matters) else { return Vec::new() };
            let pods =
                pods.find_by_index_key(&pods::index_key_for_node(meta::name(&node.metadata)));
            pods.iter().map(|pod| PodGcTask::Pod(Key::of(&pod.metadata))).collect()
        });
        (Arc::new(Self { context: context.clone(), countdowns: DeletionCountdowns::new() }), queue)
    }

    /// Deletes the pod `key` if no other component would ever delete it.
    async fn delete_pod_if_abandoned(&self, key: &Key) -> Result<NextReconcile, Error> {
        if let Some(pod) = self.context.caches.pods.get(key) {
            let name = pods::node_name(&pod);
            let node = self.context.caches.nodes.get(&Key::new("", name));
            let is_missing = !name.is_empty() && node.is_none();
            let uid = meta::uid(&pod.metadata);
            if is_missing
                && let Some(wait) =
                    self.countdowns.advance_countdowns(key, uid, &[(name, MISSING_NODE_TIMEOUT)])
            {
                return Ok(NextReconcile::After(wait));
            }
            let gone = is_missing && self.node_is_gone(name).await?;
            if let Some(reason) = plan_pod_deletion(&pod, node.as_deref(), gone) {
                self.force_delete_pod(&pod, reason).await?;
            }
        }
        self.countdowns.forget(key);
        Ok(NextReconcile::OnChange)
    }

    /// Asks the API server, not the cache, and returns true if the Node does not exist.
    async fn node_is_gone(&self, node: &str) -> Result<bool, Error> {
        let api = self.context.api::<Node>();
        let live = api.into_untyped().get_metadata(node).await;
        let live =
            ignore_missing_object(node, live).with_action_context(|| format!("get node {node}"))?;
        Ok(live.is_none())
    }

    async fn force_delete_pod(&self, pod: &Pod, why: DeletionReason) -> Result<(), Error> {
        let key = Key::of(&pod.metadata);
        let api = self.context.api_in::<Pod>(&key.namespace);
        // No agent will report that the pod has failed, but the pod's Job waits for that status. So
        // set the phase here.
        if !pods::is_terminal(pod) {
            let condition = json!({
                "type": "DisruptionTarget",
                "status": "True",
                "reason": "DeletionByPodGC",
                "message": "PodGC: node no longer exists",
                "lastTransitionTime": meta::time(meta::now()),
                "observedGeneration": pod.metadata.generation,
            });
            let mut status =
                json!({ "phase": "Failed", "observedGeneration": pod.metadata.generation });
            if why == DeletionReason::NodeGone {
                status.put(&["conditions"], json!([condition]));
            }
            let patch = json!({ "metadata": { "uid": pod.metadata.uid }, "status": status });
            let patched = api
                .patch_status(&key.name, &PatchParams::default(), &Patch::Strategic(&patch))
                .await;
            ignore_not_found(patched)
                .with_action_context(|| format!("mark pod {key} as failed"))?;
        }
        let params = DeleteParams::default().grace_period(0);
        let params = params.preconditions(meta::same_uid_preconditions(&pod.metadata));
        ignore_not_found(api.delete(&key.name, &params).await)
            .with_action_context(|| format!("delete pod {key}"))?;
        info!(pod = %key, ?why, "deleted the pod");
        Ok(())
    }
}

impl Controller for PodCollector {
    type Key = PodGcTask;
    const NAME: &'static str = "pod-collector";

    async fn pass(&self, task: &PodGcTask) -> Result<NextReconcile, Error> {
        match task {
            PodGcTask::Pod(key) => self.delete_pod_if_abandoned(key).await,
            PodGcTask::TerminatedPods => {
                let surplus = plan_surplus_terminated_pods(
                    self.context.caches.pods.find_by_index_key(pods::TERMINAL_PODS_INDEX_KEY),
                    self.context.config.terminated_pods_kept,
                );
                // If one deletion fails, the other pods must still be deleted.
                let mut outcome = Ok(NextReconcile::OnChange);
                for pod in surplus {
                    outcome =
                        self.force_delete_pod(&pod, DeletionReason::TooMany).await.and(outcome);
                }
                outcome
            }
        }
    }
}

/// Reason for deleting a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeletionReason {
    NodeGone,
    NeverScheduled,
    OutOfService,
    TooMany,
}

fn is_out_of_service(node: &Node) -> bool {
    !is_ready(node) && taints(node).iter().any(|taint| taint.key == OUT_OF_SERVICE)
}

/// Returns the reason why the pod garbage collector must delete the pod, or `None` if it must leave
/// the pod alone.
fn plan_pod_deletion(pod: &Pod, node: Option<&Node>, node_gone: bool) -> Option<DeletionReason> {
    let deleting = meta::is_deleting(&pod.metadata);
    if node_gone {
        return Some(DeletionReason::NodeGone);
    }
    if deleting && pods::node_name(pod).is_empty() {
        return Some(DeletionReason::NeverScheduled);
    }
    (deleting && node.is_some_and(is_out_of_service)).then_some(DeletionReason::OutOfService)
}

/// Returns the terminated pods that must be deleted so that only `limit` of them remain. Pods that
/// their node has evicted or rejected are chosen first. This keeps a failing workload from causing
/// the loss of other pods' logs. After them, the oldest pods are chosen.
fn plan_surplus_terminated_pods(pods: Vec<Arc<Pod>>, limit: usize) -> Vec<Arc<Pod>> {
    let mut terminated: Vec<Arc<Pod>> = pods
        .into_iter()
        .filter(|pod| pods::is_terminal(pod) && !meta::is_deleting(&pod.metadata))
        .collect();
    let surplus = terminated.len().saturating_sub(limit);
    if surplus == 0 {
        return Vec::new();
    }
    terminated.sort_by_key(|pod| {
        let reason = pod.status.as_ref().and_then(|status| status.reason.as_deref());
        let is_evicted_or_rejected = reason.is_some_and(|reason| reason != "DeadlineExceeded");
        (!is_evicted_or_rejected, pod.metadata.creation_timestamp.clone())
    });
    terminated.truncate(surplus);
    terminated
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use k8s_openapi::api::core::v1::{NodeSpec, Taint};

    use super::*;
    use crate::testing;

    fn with_deletion_timestamp(mut pod: Pod) -> Pod {
        pod.metadata.deletion_timestamp = Some(meta::time(meta::now()));
        pod
    }

    #[test]
    fn only_lost_pods_are_deleted() {
        let running = || testing::ready_pod("a", Timestamp::UNIX_EPOCH);
        let healthy = Node { metadata: testing::meta("node-1"), ..Node::default() };
        let taint =
            Taint { key: OUT_OF_SERVICE.into(), effect: "NoExecute".into(), ..Taint::default() };
        let retired = Node {
            spec: Some(NodeSpec { taints: Some(vec![taint]), ..NodeSpec::default() }),
            ..healthy.clone()
        };
        let cases = [
            ("running", running(), Some(&healthy), false, None),
            ("deleting", with_deletion_timestamp(running()), Some(&healthy), false, None),
            ("node gone", running(), None, true, Some(DeletionReason::NodeGone)),
            ("waiting for a node", testing::pod("a"), None, false, None),
            (
                "deleting without a node",
                with_deletion_timestamp(testing::pod("a")),
                None,
                false,
                Some(DeletionReason::NeverScheduled),
            ),
            ("running out of service", running(), Some(&retired), false, None),
            (
                "deleting out of service",
                with_deletion_timestamp(running()),
                Some(&retired),
                false,
                Some(DeletionReason::OutOfService),
            ),
        ];
        for (name, pod, node, gone, expected) in cases {
            assert_eq!(plan_pod_deletion(&pod, node, gone), expected, "{name}");
        }
    }

    #[test]
    fn the_oldest_ended_pods_are_deleted() {
        let ended = |name: &str, second| {
            let mut pod = testing::pod(name);
            pod.status.as_mut().unwrap().phase = Some("Succeeded".into());
            pod.metadata.creation_timestamp =
                Some(meta::time(Timestamp::from_second(second).unwrap()));
            Arc::new(pod)
        };
        let mut rejected = ended("rejected", 40);
        Arc::make_mut(&mut rejected).status.as_mut().unwrap().reason = Some("OutOfcpu".into());
        let pods = vec![
            rejected,
            ended("new", 30),
            ended("old", 10),
            Arc::new(testing::pod("live")),
            ended("middle", 20),
        ];
        let surplus = plan_surplus_terminated_pods(pods, 1);
        let names: Vec<&str> = surplus.iter().map(|pod| meta::name(&pod.metadata)).collect();
        assert_eq!(names, ["rejected", "old", "middle"]);
    }

    #[tokio::test]
    async fn lost_pods_are_marked_as_failed_before_deletion() {
        for why in
            [DeletionReason::NodeGone, DeletionReason::NeverScheduled, DeletionReason::OutOfService]
        {
            let (client, requests) = testing::fake_server([200]);
            let (controller, _queue) = PodCollector::new(&testing::context(client));
            controller
                .force_delete_pod(&with_deletion_timestamp(testing::pod("a")), why)
                .await
                .unwrap();
            let requests = requests.lock();
            assert_eq!(requests[0].1["status"]["phase"], "Failed", "{why:?}");
            assert!(requests[1].0.starts_with("DELETE"), "{why:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pods_wait_for_a_missing_node_each_time() {
        let (client, requests) = testing::fake_server([404, 200]);
        let context = testing::context(client);
        let (controller, _queue) = PodCollector::new(&context);
        let pod = testing::ready_pod("a", Timestamp::UNIX_EPOCH);
        let task = PodGcTask::Pod(Key::of(&pod.metadata));
        let node = testing::node(vec![]);
        context.caches.pods.apply(pod);
        let waiting = testing::run_passes_until_idle(&*controller, &task);
        tokio::time::timeout(Duration::from_secs(30), waiting).await.unwrap_err();
        context.caches.nodes.apply(node.clone());
        assert_eq!(testing::run_passes_until_idle(&*controller, &task).await, 0);
        assert!(requests.lock().is_empty());

        context.caches.nodes.remove(&node);
        assert_eq!(testing::run_passes_until_idle(&*controller, &task).await, 40);
        let requests = requests.lock();
        assert_eq!(requests[0].0, "GET /api/v1/nodes/node-1");
        assert_eq!(requests[2].0, "DELETE /api/v1/namespaces/default/pods/a");
    }
}
