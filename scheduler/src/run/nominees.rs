//! Carries out preemptions: evicts the victims, and reserves their room for the preempting pod.
//!
//! If no node fits an important pod, the scheduler may evict pods of a lower priority. These
//! *victims* take time to terminate, and other pods must not take their room in the meantime. So
//! the preempting pod is *nominated* for the victims' node, which reserves the room. Such a pod is
//! called a *nominee*. The module `preempt` chooses the victims, and this file acts on that choice.
//!
//! A nominee keeps its node for as long as terminating pods are making room there. If a nominee
//! moved to another node, the other nominees would be tried again, and might move too.

use std::sync::Arc;
use std::time::Instant;

use skiff_client::chain;
use tracing::{info, warn};

use super::writes::WriteLane;
use super::{MainLoopMessage, Scheduler, queueing_hint_for};
use crate::bind::NominationChange;
use crate::changes::ClusterChangeKinds;
use crate::cluster::PodInfo;
use crate::metrics;
use crate::place::Unschedulable;
use crate::preempt::{
    Preemption, awaits_victims, plan_preemption, should_retry_pod_after_node_changes,
    terminating_pods_free_enough_room,
};
use crate::queue::QueueingHint;

/// The result of trying to make room for a pod that fits on no node.
pub(super) enum PreemptionOutcome {
    /// The pod is nominated for a node on which terminating pods are making room.
    Nominated,
    /// No eviction can make room for the pod, so the pod was reported as unschedulable.
    Impossible {
        /// The reasons why the pod fits on no node, and why evicting pods of lower priority would
        /// not change that.
        reasons: Unschedulable,
        /// The changes in the cluster that may make the pod schedulable.
        hint: QueueingHint,
    },
}

impl Scheduler {
    /// Tries to make room for `pod`, which fits on no node for the given `reasons`.
    /// `nominated_node` is the pod's nominated node from before this attempt.
    pub(super) fn try_preemption(
        &mut self,
        pod: &Arc<PodInfo>,
        nominated_node: Option<String>,
        mut reasons: Unschedulable,
    ) -> PreemptionOutcome {
        // An earlier preemption may have reserved a node for this pod. Keep that reservation while
        // terminating pods are still freeing resources on the node.
        if let Some(node) = &nominated_node
            && self.is_room_being_freed(pod, node)
        {
            self.cluster.nominate(pod.clone(), node);
            self.queue.mark_unschedulable(&pod.uid, queueing_hint_for(&reasons), Instant::now());
            return PreemptionOutcome::Nominated;
        }

        // Otherwise, look for victims on all nodes.
        let plan = plan_preemption(pod, &mut self.placer, &self.cluster);
        let victim_count = plan.as_ref().ok().map(|plan| plan.victims.len());
        metrics::record_preemption(victim_count);

        match plan {
            Ok(plan) => {
                self.apply_preemption(pod, plan, &reasons);
                PreemptionOutcome::Nominated
            }
            Err(why_impossible) => {
                reasons.preemption = Some(why_impossible.to_string());
                let hint = self.hint_after_failed_preemption(pod, &reasons);
                let nomination = self.end_nomination(pod, nominated_node);
                self.refuse_pod(pod, &reasons, hint, nomination);
                PreemptionOutcome::Impossible { reasons, hint }
            }
        }
    }

    /// Returns `true` if `pod` should wait for terminating pods on its nominated `node`. These are
    /// either the victims of an earlier preemption, or other pods that will leave enough room.
    fn is_room_being_freed(&mut self, pod: &Arc<PodInfo>, node: &str) -> bool {
        awaits_victims(pod, node, &self.cluster)
            || terminating_pods_free_enough_room(pod, node, &mut self.placer, &self.cluster)
    }

    /// Works out which changes in the cluster may help `pod` after its preemption has failed.
    fn hint_after_failed_preemption(&self, pod: &PodInfo, reasons: &Unschedulable) -> QueueingHint {
        let cluster = &self.cluster;
        let hint = queueing_hint_for(reasons);

        let needs_room = hint.changes.intersects(ClusterChangeKinds::POD_GONE);
        if needs_room && cluster.has_pod_below_priority(pod.priority) {
            // Check whether evicting pods of lower priority would free enough resources on some
            // node. If so, the preemption failed because of a rule about volumes or about pods on
            // other nodes. `reasons` does not say which rule, so retry the pod after every kind of
            // change in the cluster.
            let all_nodes: Vec<usize> = (0..cluster.nodes().len()).collect();
            if should_retry_pod_after_node_changes(pod, &all_nodes, cluster) {
                return QueueingHint { changes: ClusterChangeKinds::ALL, is_node_local: false };
            }
        }
        hint
    }

    /// Decides whether to clear `status.nominatedNodeName` of a pod that no longer has a reserved
    /// node.
    ///
    /// The field must be cleared in two cases:
    ///
    /// - The pod had a `nominated_node` before the scheduler tried it this time.
    /// - A pod with a higher priority has taken over the pod's reservation. This method also
    ///   removes the record of that takeover.
    pub(super) fn end_nomination(
        &mut self,
        pod: &PodInfo,
        nominated_node: Option<String>,
    ) -> NominationChange {
        let was_displaced = self.displaced_nominees.remove(&pod.uid);
        if was_displaced || nominated_node.is_some() {
            NominationChange::Clear
        } else {
            NominationChange::Keep
        }
    }

    /// Call this after a scheduling attempt if a preemption had reserved resources for `pod` on
    /// `old_node`. If that reservation has ended, other pods are retried, because they can now use
    /// these resources.
    pub(super) fn handle_ended_node_reservation(
        &mut self,
        pod: Arc<PodInfo>,
        old_node: &str,
        now: Instant,
    ) {
        if self.cluster.nominated_node(&pod.uid) == Some(old_node) {
            return;
        }
        self.changes.record(ClusterChangeKinds::POD_GONE);

        // A pod that has lost its reserved node and was not placed must wait for a back-off.
        // Otherwise, preempting pods could push each other from node to node without end.
        let was_placed = self.cluster.pod_by_uid(&pod.uid).is_some();
        if !was_placed {
            self.queue.back_off(pod, now);
        }
    }

    /// Carries out a planned preemption: reserves the room of the victims for `pod`, and starts to
    /// evict the victims.
    fn apply_preemption(&mut self, pod: &Arc<PodInfo>, plan: Preemption, reasons: &Unschedulable) {
        let Preemption { node, victims } = plan;

        // Other pending pods may have resources reserved on this node. Those with a lower priority
        // lose their reservation, and are scheduled again.
        let nominees = match self.cluster.node(&node) {
            Some(node) => node.nominees.clone(),
            None => Vec::new(),
        };
        for nominee in nominees {
            if nominee.priority < pod.priority {
                self.cluster.withdraw(&nominee.uid);
                self.queue.make_pod_ready_for_scheduling(&nominee.uid);
                self.displaced_nominees.insert(nominee.uid.clone());
            }
        }

        // Mark the victims as terminating in the cache at once, so that no other preemption
        // chooses the same victims.
        for victim in &victims {
            self.cluster.budgets_mut().use_for(victim);
            let terminating_victim =
                PodInfo { terminating: true, preempted: true, ..PodInfo::clone(victim) };
            self.cluster.upsert_pod(Arc::new(terminating_victim));
            self.evicting.insert(victim.uid.clone(), victim.clone());
        }

        // Reserve the node for the preempting pod, so that it gets the resources that the evicted
        // pods will free.
        self.displaced_nominees.remove(&pod.uid);
        self.cluster.nominate(pod.clone(), &node);

        // Topology spread constraints ignore terminating pods, so other pods may fit now.
        self.changes.record(ClusterChangeKinds::POD_GONE);
        info!(
            pod = %pod.name,
            namespace = %pod.namespace,
            %node,
            victims = victims.len(),
            "preempting other pods to make room for a pod"
        );

        // Write the nomination before the evictions. If another master becomes the leader, its
        // scheduler must know for which pod the victims were evicted.
        let nomination = NominationChange::Set(node.clone());
        self.refuse_pod(pod, reasons, queueing_hint_for(reasons), nomination);
        self.start_evictions(pod.clone(), node, victims);
    }

    /// Starts a background task that evicts the `victims` from `node`, to make room for `pod`. The
    /// task tells the main loop about each eviction that fails.
    fn start_evictions(&mut self, pod: Arc<PodInfo>, node: String, victims: Vec<Arc<PodInfo>>) {
        let updates_tx = self.updates_tx.clone();
        self.writes.start_write(WriteLane::Urgent, pod, |binder, pod| async move {
            for victim in victims {
                if let Err(error) = binder.evict(&victim, &pod, &node).await {
                    warn!(
                        pod = %victim.name,
                        namespace = %victim.namespace,
                        error = chain(&error),
                        "cannot preempt a pod, because its eviction failed"
                    );
                    // Sending fails only if the scheduler is stopping, so the error can be ignored.
                    let _ =
                        updates_tx.send(MainLoopMessage::EvictionFailed(pod.clone(), victim)).await;
                }
            }
        });
    }
}
