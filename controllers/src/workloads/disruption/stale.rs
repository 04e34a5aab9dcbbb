//! Resets the condition `DisruptionTarget` of a pod that was marked for deletion, but was then not
//! deleted.
//!
//! An eviction or a preemption first sets this condition, and then deletes the pod. It may fail
//! between the two steps. If the condition remained, the failure policy of a Job would mistake a
//! later crash of the pod for a disruption.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::DELETION_TIMEOUT;
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error};
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

const DISRUPTION_TARGET: &str = "DisruptionTarget";

/// The controller that resets stale `DisruptionTarget` conditions of pods.
pub(crate) struct DisruptionTargetResetController {
    context: Context,
}

impl DisruptionTargetResetController {
    /// Creates the controller and its work queue. Changes in the pod cache add keys to the queue.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        queue.watches(&context.caches.pods, |_, new| {
            new.filter(|pod| disruption_target_since(pod).is_some())
                .map(|pod| Key::of(&pod.metadata))
        });
        (Arc::new(Self { context: context.clone() }), queue)
    }
}

impl Controller for DisruptionTargetResetController {
    type Key = Key;
    const NAME: &'static str = "stale-disruption";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let Some(pod) = self.context.caches.pods.get(key) else {
            return Ok(NextReconcile::OnChange);
        };
        let now = meta::now();
        let Some(marked_at) = disruption_target_since(&pod) else {
            return Ok(NextReconcile::OnChange);
        };
        let remaining = DELETION_TIMEOUT.saturating_sub(skiff_util::clock::elapsed(marked_at, now));
        if !remaining.is_zero() {
            return Ok(NextReconcile::After(remaining));
        }
        let patch = json!({
            "metadata": { "resourceVersion": pod.metadata.resource_version },
            "status": { "conditions": [{
                "type": DISRUPTION_TARGET, "status": "False", "reason": null, "message": null,
                "lastTransitionTime": meta::time(now),
                "observedGeneration": pod.metadata.generation,
            }] },
        });
        let api = self.context.api_in::<Pod>(&key.namespace);
        let patched =
            api.patch_status(&key.name, &PatchParams::default(), &Patch::Strategic(&patch)).await;
        patched
            .map(|_| NextReconcile::OnChange)
            .with_action_context(|| format!("reset the condition DisruptionTarget of pod {key}"))
    }
}

/// Returns when an active pod got the condition `DisruptionTarget` and began to wait for its
/// deletion. Returns `None` if the pod's node set the condition, because a node stops pods without
/// deleting them.
fn disruption_target_since(pod: &Pod) -> Option<Timestamp> {
    let condition = skiff_api::pod::condition(pod, DISRUPTION_TARGET)?;
    let is_set_by_node = condition.reason.as_deref() == Some("TerminationByKubelet");
    if condition.status != "True" || is_set_by_node || !pods::is_active(pod) {
        return None;
    }
    Some(condition.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, at, typed};

    #[tokio::test]
    async fn only_old_conditions_of_active_pods_are_reset() {
        for (phase, status, reason, since, writes) in [
            ("Running", "True", "PreemptionByScheduler", at(0), 1),
            ("Running", "True", "PreemptionByScheduler", meta::now(), 0),
            ("Failed", "True", "PreemptionByScheduler", at(0), 0),
            ("Running", "True", "TerminationByKubelet", at(0), 0),
            ("Running", "False", "", at(0), 0),
        ] {
            let (client, requests) = testing::fake_server([200]);
            let context = testing::context(client);
            let mut pod = testing::pod("p");
            pod.status = typed(json!({ "phase": phase, "conditions": [{
                "type": DISRUPTION_TARGET, "status": status, "reason": reason,
                "lastTransitionTime": meta::time(since),
            }] }));
            let key = Key::of(&pod.metadata);
            context.caches.pods.apply(pod);
            DisruptionTargetResetController { context }.pass(&key).await.unwrap();
            assert_eq!(requests.lock().len(), writes, "{phase} {status} {reason} {since}");
        }
    }
}
