//! Carries out preemptions: evicts the victims, and keeps their room for the nominee.
//!
//! A nominee is a pod with a nominated node. It stays with that node while room is coming there.
//! Each move would wake the other nominees, which might move in turn.

use std::sync::Arc;
use std::time::Instant;

use skiff_client::chain;
use tracing::{info, warn};

use super::writes::Lane;
use super::{Scheduler, Update, hint};
use crate::bind::Nomination;
use crate::changes::Changes;
use crate::cluster::PodInfo;
use crate::metrics;
use crate::place::Unschedulable;
use crate::preempt::{Preemption, awaits_room, awaits_victims, may_run, plan_preemption};
use crate::queue::QueueingHint;

impl Scheduler {
    /// Makes room for a pod that no node fits. If that is impossible, returns the
    /// reasons, and the changes that may help.
    pub(super) fn preempt(
        &mut self,
        pod: &Arc<PodInfo>,
        nominated: Option<String>,
        mut why: Unschedulable,
    ) -> Option<(Unschedulable, QueueingHint)> {
        // Keep the nomination while terminating pods make room on that node.
        if let Some(node) = &nominated
            && (awaits_victims(pod, node, &self.cluster)
                || awaits_room(pod, node, &mut self.placer, &self.cluster))
        {
            self.cluster.nominate(pod.clone(), node);
            self.queue.mark_unschedulable(&pod.uid, hint(&why), Instant::now());
            return None;
        }

        // Otherwise look for victims on all nodes.
        let planned = plan_preemption(pod, &mut self.placer, &self.cluster);
        metrics::preemption(planned.as_ref().ok().map(|plan| plan.victims.len()));
        match planned {
            Ok(plan) => {
                self.evict(pod, plan, &why);
                None
            }
            Err(reason) => {
                why.preemption = Some(reason);
                let hint = self.hint_without_victims(pod, &why);
                let nomination = self.lost_nomination(pod, nominated);
                self.refuse(pod, &why, hint, nomination);
                Some((why, hint))
            }
        }
    }

    /// Changes that may help after a failed preemption. If some node had enough victims, a rule
    /// about other nodes or volumes was in the way, which the refusals do not show.
    fn hint_without_victims(&self, pod: &PodInfo, why: &Unschedulable) -> QueueingHint {
        let cluster = &self.cluster;
        let hint = hint(why);
        let is_hidden = hint.changes.intersects(Changes::POD_GONE)
            && cluster.has_lower(pod.priority)
            && may_run(pod, &Vec::from_iter(0..cluster.nodes().len()), cluster);
        if is_hidden { QueueingHint { changes: Changes::ALL, is_local: false } } else { hint }
    }

    /// The change in the API for a pod for which no room is kept any more.
    pub(super) fn lost_nomination(
        &mut self,
        pod: &PodInfo,
        nominated: Option<String>,
    ) -> Nomination {
        let was_displaced = self.displaced.remove(&pod.uid);
        if was_displaced || nominated.is_some() { Nomination::Clear } else { Nomination::Keep }
    }

    /// Keeps the room of the victims for `pod` and evicts them.
    fn evict(&mut self, pod: &Arc<PodInfo>, preemption: Preemption, why: &Unschedulable) {
        let Preemption { node, victims } = preemption;

        // Nominees of lower priority lose this node, and are scheduled again.
        let nominees = self.cluster.node(&node).map(|node| node.nominees.clone());
        for displaced in nominees.unwrap_or_default() {
            if displaced.priority < pod.priority {
                self.cluster.withdraw(&displaced.uid);
                self.queue.activate(&displaced.uid);
                self.displaced.insert(displaced.uid.clone());
            }
        }

        // Assume the evictions, so that no other preemption picks the same victims.
        for victim in &victims {
            self.cluster.budgets_mut().use_for(victim);
            let ending = PodInfo { terminating: true, preempted: true, ..(**victim).clone() };
            self.cluster.upsert_pod(Arc::new(ending));
            self.evicting.insert(victim.uid.clone(), victim.clone());
        }
        self.displaced.remove(&pod.uid);
        // Keep their room for the pod.
        self.cluster.nominate(pod.clone(), &node);
        // Spread constraints do not count pods that are ending.
        self.changes = self.changes | Changes::POD_GONE;
        info!(pod = %pod.name, namespace = %pod.namespace, %node, victims = victims.len(), "preempting");
        // First the nomination: the next leader must know for whom the victims go.
        self.refuse(pod, why, hint(why), Nomination::Set(node.clone()));
        let pod = pod.clone();
        let updates_tx = self.updates_tx.clone();
        self.writes.start(Lane::Urgent, pod, |binder, pod| async move {
            for victim in victims {
                if let Err(error) = binder.evict(&victim, &pod, &node).await {
                    warn!(pod = %victim.name, namespace = %victim.namespace, error = chain(&error), "cannot preempt a pod");
                    // A closed channel means that the scheduler is stopping.
                    let _ = updates_tx.send(Update::NotEvicted(pod.clone(), victim)).await;
                }
            }
        });
    }
}
