//! Delays the binding of an assumed pod until the pod's claims are bound.
//!
//! A claim whose StorageClass has the mode `WaitForFirstConsumer` gets its volume only after the
//! scheduler has chosen a node for the claim's pod. The pod must not be bound before that, because
//! the volume may turn out to be unavailable on the node.
//!
//! So the scheduler first writes the volume or node that it has chosen for each claim. The pod
//! keeps its room on the node while it waits, and the scheduler reports any obstacle in the pod's
//! status. When the claims are bound, the scheduler binds the pod. Kubernetes calls this the
//! *pre-bind* phase.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skiff_api::scheduling::{Explanation, Verdict};
use skiff_client::chain;
use tracing::debug;

use super::writes::WriteLane;
use super::{MainLoopMessage, Scheduler};
use crate::bind::NominationChange;
use crate::cluster::{NodeInfo, PodInfo};
use crate::filter::is_node_unsuitable_despite_preemption;
use crate::volumes::Choice;
use crate::volumes::obstacle::{PROVISION_TIMEOUT, START_TIMEOUT, VolumeClaimProblem};

/// The assumed pods that cannot be bound until their claims are bound.
#[derive(Default)]
pub(super) struct WaitingForClaims {
    /// The waiting pods, by UID.
    pub(super) pods: HashMap<String, WaitingPod>,
    /// The time at which the scheduler next checks whether a pod's wait for a new volume has timed
    /// out.
    pub(super) next_check: Option<Instant>,
}

/// A pod that has a chosen node, and now waits for its PersistentVolumeClaims to be bound.
#[derive(Clone)]
pub(super) struct WaitingPod {
    pod: Arc<PodInfo>,
    /// The name of the node that the scheduler has chosen for the pod.
    node: String,
    /// The time at which the pod began to wait.
    since: Instant,
}

impl Scheduler {
    /// Decides how each unbound PersistentVolumeClaim of `pod` gets its volume. A claim either
    /// takes an existing volume, or a new volume is provisioned for the pod's node. Records these
    /// decisions in the cache, and returns them.
    ///
    /// Returns `None` if the pod need not wait for any claim.
    pub(super) fn reserve_volumes_for_pod(
        &mut self,
        pod: &PodInfo,
        node_name: &str,
    ) -> Option<Vec<Choice>> {
        let requirements = self.cluster.claim_requirements(pod).unwrap_or_default();
        let must_wait = requirements.must_wait();
        let choices = match self.cluster.node(node_name) {
            Some(node) => self.cluster.volumes().choose(&requirements, node).unwrap_or_default(),
            None => Vec::new(),
        };

        self.cluster.volumes_mut().assume(node_name, &choices);
        must_wait.then_some(choices)
    }

    /// Makes `pod` wait until its PersistentVolumeClaims are bound. For each claim, `choices` names
    /// either an existing volume, or the node for a new volume. A background task writes these
    /// choices to the API.
    pub(super) fn start_binding_claims(
        &mut self,
        pod: Arc<PodInfo>,
        node: String,
        choices: Vec<Choice>,
    ) {
        let since = Instant::now();
        let waiting_pod = WaitingPod { pod: pod.clone(), node, since };
        self.waiting_for_claims.pods.insert(pod.uid.clone(), waiting_pod);
        self.schedule_provisioner_check(since);

        // There may be nothing to write to the claims or volumes. For example, the scheduler may
        // have written them already for another pod with the same claims.
        if choices.is_empty() {
            return;
        }

        let updates_tx = self.updates_tx.clone();
        self.writes.start_write(WriteLane::Normal, pod, |binder, pod| async move {
            if let Err(error) = binder.bind_volumes(&choices).await {
                debug!(
                    pod = %pod.name,
                    namespace = %pod.namespace,
                    error = chain(&error),
                    "cannot write the volumes or nodes that were chosen for a pod's claims"
                );
                let claims = choices.iter().map(Choice::claim).collect();
                // Sending fails only if the scheduler is stopping, so the error can be ignored.
                let _ = updates_tx.send(MainLoopMessage::VolumeChoiceFailed(pod, claims)).await;
            }
        });
    }

    /// Checks every pod that waits for its claims, and binds the pod if its claims are bound.
    ///
    /// A pod is scheduled again if its claims cannot be bound on its node, or if its node has been
    /// cordoned or tainted in the meantime.
    pub(super) fn check_pods_waiting_for_claims(&mut self) {
        // Clear the timer for the pods that wait for volumes. The loop below sets the timer again
        // if a pod is still waiting.
        self.waiting_for_claims.next_check = None;

        let waiting_pods: Vec<_> = self.waiting_for_claims.pods.values().cloned().collect();
        for waiting_pod in waiting_pods {
            self.check_waiting_pod(waiting_pod);
        }
    }

    /// Binds one pod that waits for its claims, lets the pod wait longer, or returns the pod to the
    /// queue.
    fn check_waiting_pod(&mut self, waiting_pod: WaitingPod) {
        let WaitingPod { pod, node: node_name, since } = waiting_pod;
        let node = self.cluster.node(&node_name);
        let suitable_node = node.filter(|node| !is_node_unsuitable_despite_preemption(&pod, node));

        // Bind the pod if its node still suits it, and all its claims are ready on that node.
        if suitable_node.is_some_and(|node| self.are_claims_ready(&pod, node)) {
            self.waiting_for_claims.pods.remove(&pod.uid);
            self.start_binding(pod, node_name);
            return;
        }

        // The pod keeps waiting for its volumes only if its node still suits it, and one of its
        // claims is still being bound.
        let should_keep_waiting =
            suitable_node.is_some() && self.cluster.volumes().has_claim_being_bound(&pod);

        // Tell the user if a claim has a problem.
        self.schedule_provisioner_check(since);
        if let Some(obstacle) = self.find_volume_claim_problem(&pod) {
            self.report_unschedulable_if_changed(
                &pod,
                obstacle.to_string(),
                NominationChange::Keep,
            );
        }

        // The pod may have to stop waiting for its volumes. In that case, free its reserved
        // resources on the node, and schedule it again after a back-off.
        if !should_keep_waiting {
            self.waiting_for_claims.pods.remove(&pod.uid);
            self.free_room_of_pod(&pod.uid);
            self.queue.back_off(pod, Instant::now());
        }
    }

    /// Returns `true` if all claims of `pod` are bound, and the pod can use them on `node`.
    fn are_claims_ready(&self, pod: &PodInfo, node: &NodeInfo) -> bool {
        let Ok(requirements) = self.cluster.claim_requirements(pod) else { return false };
        !requirements.must_wait() && self.cluster.volumes().filter(&requirements, node).is_ok()
    }

    /// Sets a timer to check a waiting pod again at its next timeout. The pod has waited for its
    /// claims since `waiting_since`. A timer is needed because an inactive provisioner causes no
    /// watch event.
    fn schedule_provisioner_check(&mut self, waiting_since: Instant) {
        let timeouts = [START_TIMEOUT, PROVISION_TIMEOUT];
        let deadlines = timeouts.map(|timeout| skiff_util::clock::after(waiting_since, timeout));
        let next_deadline = deadlines.into_iter().find(|deadline| *deadline > Instant::now());
        let Some(deadline) = next_deadline else { return };

        // All pods that wait for their volumes share one timer. Set it to the earliest of their
        // deadlines.
        if self.waiting_for_claims.next_check.is_none_or(|next_check| deadline < next_check) {
            self.waiting_for_claims.next_check = Some(deadline);
        }
    }

    /// Returns the first problem with one of the pod's claims that keeps the pod from running.
    pub(super) fn find_volume_claim_problem(&self, pod: &PodInfo) -> Option<VolumeClaimProblem> {
        let waited = match self.waiting_for_claims.pods.get(&pod.uid) {
            Some(waiting_pod) => waiting_pod.since.elapsed(),
            None => Duration::ZERO,
        };
        self.cluster.volumes().find_claim_blocking_pod(pod, self.cluster.nodes(), waited)
    }

    /// Explains to a user why the pod with this UID waits for its claims. Returns `None` if the pod
    /// does not wait for claims.
    pub(super) fn explain_wait_for_claims(&self, uid: &str) -> Option<Explanation> {
        let WaitingPod { pod, node, .. } = self.waiting_for_claims.pods.get(uid)?;
        let mut explanation = Explanation {
            node: Some(node.clone()),
            nodes: self.cluster.nodes().len(),
            fitting: 1,
            ..Default::default()
        };

        if let Some(obstacle) = self.find_volume_claim_problem(pod) {
            explanation.verdict = Verdict::Unschedulable;
            explanation.message = obstacle.cause;
            explanation.changes = vec![obstacle.fix];
        } else {
            explanation.verdict = Verdict::Schedulable;
            explanation.message = format!("Waiting for its volumes on {node}.");
        }
        Some(explanation)
    }
}
