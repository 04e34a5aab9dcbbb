//! Taint eviction controller, which deletes the pods on a node that has a `NoExecute` taint. A pod
//! is deleted if it does not tolerate the taint, or if its toleration has expired.
//!
//! The controller reads Nodes and pods. It gives a pod the condition `DisruptionTarget` and then
//! deletes the pod. It writes nothing else.
//!
//! The `tolerationSeconds` start when this master first sees the pod together with the taint (see
//! `countdown`), and not at the taint's `timeAdded`. If the taint is removed in time, the next pass
//! has nothing to do.
//!
//! Unlike in Kubernetes, a change of `tolerationSeconds` also affects a countdown that is already
//! running.
//!
//! A finished pod that dates from Skiff 0.1.0 is never deleted. That release keeps such pods, so
//! users may still need their logs and files.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use kube::api::{Patch, PatchParams};
use serde_json::json;
use skiff_api::node::taints;
use skiff_api::placement::tolerates;

use super::taints::{NOT_READY, UNREACHABLE};
use crate::framework::context::Context;
use crate::framework::countdown::DeletionCountdowns;
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found};
use crate::framework::events::Severity::Normal;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

const COMPONENT: &str = "taint-eviction-controller";

pub(crate) struct TaintEvictionController {
    context: Context,
    countdowns: DeletionCountdowns<Key>,
}

impl TaintEvictionController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches. The keys
    /// are those of pods.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        let pods = caches.pods.clone();
        queue.watches(&caches.nodes, move |old, new| {
            let Some(node) = new else { return Vec::new() };
            // Check the node's pods whenever its `NoExecute` taints change. This includes the
            // removal of the last such taint, because the timers for the pods' eviction must then
            // be cancelled.
            if old.map_or_else(Vec::new, |old| no_execute_taints(old)) == no_execute_taints(node) {
                return Vec::new();
            }
            let pods_on_node =
                pods.find_by_index_key(&pods::index_key_for_node(meta::name(&node.metadata)));
            pods_on_node.iter().map(|pod| Key::of(&pod.metadata)).collect()
        });
        let nodes = caches.nodes.clone();
        queue.watches(&caches.pods, move |old, new| {
            let pod = new.or(old)?;
            let has_relevant_change = |old: &Arc<Pod>| {
                old.metadata.uid != pod.metadata.uid
                    || pods::node_name(old) != pods::node_name(pod)
                    || pod_tolerations(old) != pod_tolerations(pod)
            };
            if new.is_some() && !old.is_none_or(has_relevant_change) {
                return None;
            }
            let node = nodes.get(&Key::new("", pods::node_name(pod)))?;
            (!no_execute_taints(&node).is_empty()).then(|| Key::of(&pod.metadata))
        });
        (Arc::new(Self { context: context.clone(), countdowns: DeletionCountdowns::new() }), queue)
    }

    async fn evict_pod(&self, key: &Key, pod: &Pod) -> Result<(), Error> {
        let api = self.context.api_in::<Pod>(&key.namespace);
        let condition = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "DeletionByTaintManager",
            "message": "Taint manager: deleting due to NoExecute taint",
            "lastTransitionTime": meta::time(meta::now()),
            "observedGeneration": pod.metadata.generation,
        });
        let patch = json!({ "metadata": { "uid": pod.metadata.uid }, "status": { "conditions": [condition] } });
        let patched =
            api.patch_status(&key.name, &PatchParams::default(), &Patch::Strategic(&patch)).await;
        if ignore_not_found(patched)
            .with_action_context(|| format!("mark pod {key} for eviction"))?
            .is_none()
        {
            return Ok(());
        }
        let message = format!("Marking for deletion Pod {key}");
        self.context.record_event(COMPONENT, pod, Normal, "TaintManagerEviction", message);
        self.context
            .delete(pod, meta::same_uid_preconditions)
            .await
            .with_action_context(|| format!("evict pod {key}"))
    }
}

impl Controller for TaintEvictionController {
    type Key = Key;
    const NAME: &'static str = "taint-eviction";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let pod = self.context.caches.pods.get(key).filter(|pod| !meta::is_deleting(&pod.metadata));
        let pod =
            pod.filter(|pod| !(pods::is_terminal(pod) && self.context.is_inherited(&pod.metadata)));
        let node = pod
            .as_ref()
            .and_then(|pod| self.context.caches.nodes.get(&Key::new("", pods::node_name(pod))));
        let taints = node.as_deref().map_or_else(Vec::new, no_execute_taints);
        let limits =
            plan_toleration_time_limits(&taints, pod.as_deref().map_or(&[], pod_tolerations));
        if let Some((pod, node)) = pod.zip(node.as_ref()).filter(|_| !limits.is_empty()) {
            let unchanged = |object| self.context.config.watched.time_unchanged(object);
            let watched = unchanged(&pod.metadata).min(unchanged(&node.metadata));
            let uid = meta::uid(&pod.metadata);
            if let Some(wait) =
                self.countdowns.advance_countdowns_with_initial_time(watched, key, uid, &limits)
            {
                return Ok(NextReconcile::After(wait));
            }
            self.evict_pod(key, &pod).await?;
        }
        self.countdowns.forget(key);
        Ok(NextReconcile::OnChange)
    }
}

/// Returns the node's `NoExecute` taints, which evict pods.
fn no_execute_taints(node: &Node) -> Vec<&Taint> {
    taints(node).iter().filter(|taint| taint.effect == "NoExecute").collect()
}

fn pod_tolerations(pod: &Pod) -> &[Toleration] {
    pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default()
}

/// Returns the key of each taint that the pod does not tolerate forever. Each key comes with the
/// time that the pod may stay on the node. The first toleration that matches a taint decides.
fn plan_toleration_time_limits<'a>(
    taints: &[&'a Taint],
    tolerations: &[Toleration],
) -> Vec<(&'a str, Duration)> {
    let limit = |taint: &&'a Taint| {
        let first = tolerations.iter().find(|toleration| tolerates(toleration, taint));
        let seconds = first.map_or(Some(0), |toleration| toleration.toleration_seconds)?;
        // A node may alternate between unreachable and not ready during one outage. So treat both
        // taints as the same taint, which keeps the pod's eviction timer from starting again.
        let reason = if taint.key == UNREACHABLE { NOT_READY } else { &taint.key };
        Some((reason, meta::seconds(seconds)))
    };
    taints.iter().filter_map(limit).collect()
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::testing;

    /// Returns a `NoExecute` taint that was added long ago.
    fn no_execute_taint(key: &str) -> Taint {
        let time_added = Some(meta::time(Timestamp::UNIX_EPOCH));
        Taint { key: key.into(), effect: "NoExecute".into(), value: None, time_added }
    }

    /// Returns a toleration with the operator `Exists`. If `key` is empty, it tolerates every
    /// `NoExecute` taint.
    fn exists_toleration(key: &str, seconds: Option<i64>) -> Toleration {
        Toleration {
            key: (!key.is_empty()).then(|| key.into()),
            operator: Some("Exists".into()),
            effect: Some("NoExecute".into()),
            toleration_seconds: seconds,
            value: None,
        }
    }

    #[test]
    fn the_first_matching_toleration_sets_the_limit() {
        let cases = [
            ("not tolerated", vec![exists_toleration("b", None)], Some(0)),
            ("for good", vec![exists_toleration("a", None)], None),
            ("everything for good", vec![exists_toleration("", None)], None),
            ("for a time", vec![exists_toleration("a", Some(30))], Some(30)),
            (
                "for good, others for a time",
                vec![exists_toleration("a", None), exists_toleration("", Some(60))],
                None,
            ),
            (
                "the other way round",
                vec![exists_toleration("", Some(60)), exists_toleration("a", None)],
                Some(60),
            ),
            ("the smallest", vec![exists_toleration("a", Some(i64::MIN))], Some(0)),
            ("the largest", vec![exists_toleration("a", Some(i64::MAX))], Some(u64::MAX / 2)),
        ];
        let taint = no_execute_taint("a");
        for (name, tolerations, seconds) in cases {
            let expected = Vec::from_iter(seconds.map(|limit| ("a", Duration::from_secs(limit))));
            assert_eq!(plan_toleration_time_limits(&[&taint], &tolerations), expected, "{name}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_toleration_counts_from_the_first_sight_of_its_taint() {
        let (client, requests) = testing::fake_server([200]);
        let context = testing::context(client);
        let (controller, _queue) = TaintEvictionController::new(&context);
        let mut pod = testing::ready_pod("p", Timestamp::UNIX_EPOCH);
        pod.spec.as_mut().unwrap().tolerations =
            Some(vec![exists_toleration("a", None), exists_toleration("", Some(20))]);
        let key = Key::of(&pod.metadata);
        context.caches.pods.apply(pod);

        context.caches.nodes.apply(testing::node(vec![no_execute_taint("a")]));
        assert_eq!(testing::run_passes_until_idle(&*controller, &key).await, 0);
        tokio::time::advance(Duration::from_secs(3600)).await;
        assert!(requests.lock().is_empty());

        context
            .caches
            .nodes
            .apply(testing::node(vec![no_execute_taint("a"), no_execute_taint(UNREACHABLE)]));
        assert_eq!(testing::run_passes_until_idle(&*controller, &key).await, 20);
        assert_eq!(requests.lock()[1].0, "DELETE /api/v1/namespaces/default/pods/p");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_counts_the_time_that_it_has_watched() {
        for (pod_revision, node_revision, seconds) in [(1, 2, 5), (2, 1, 5), (1, 3, 20)] {
            let mut context = testing::context(testing::fake_server([200]).0);
            let age = |revision| Duration::from_secs([0, 900, 15, 0][revision as usize]);
            Arc::make_mut(&mut context.config).watched = crate::Watched::new(age);
            let (controller, _queue) = TaintEvictionController::new(&context);
            let mut pod = testing::ready_pod("p", Timestamp::UNIX_EPOCH);
            pod.spec.as_mut().unwrap().tolerations = Some(vec![exists_toleration("a", Some(20))]);
            pod.metadata.resource_version = Some(pod_revision.to_string());
            let mut node = testing::node(vec![no_execute_taint("a")]);
            node.metadata.resource_version = Some(node_revision.to_string());
            let key = Key::of(&pod.metadata);
            context.caches.pods.apply(pod);
            context.caches.nodes.apply(node);
            assert_eq!(testing::run_passes_until_idle(&*controller, &key).await, seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_finished_pod_from_before_the_upgrade_is_kept() {
        let cases = [("Succeeded", 9, false), ("Succeeded", 10, true), ("Running", 9, true)];
        for (phase, created, is_evicted) in cases {
            let (client, requests) = testing::fake_server([200]);
            let context = testing::context(client);
            testing::record_upgrade(&context, testing::at(10));
            let (controller, _queue) = TaintEvictionController::new(&context);
            let mut pod = testing::ready_pod("p", Timestamp::UNIX_EPOCH);
            pod.metadata.creation_timestamp = Some(meta::time(testing::at(created)));
            pod.status.as_mut().unwrap().phase = Some(phase.into());
            let key = Key::of(&pod.metadata);
            context.caches.pods.apply(pod);
            context.caches.nodes.apply(testing::node(vec![no_execute_taint("a")]));

            testing::run_passes_until_idle(&*controller, &key).await;
            assert_eq!(!requests.lock().is_empty(), is_evicted, "{phase}, created at {created}");
        }
    }
}
