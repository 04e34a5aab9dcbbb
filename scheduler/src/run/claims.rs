//! Assumed pods that wait for their claims, as in upstream's pre-bind phase: writes the choices,
//! reports obstacles, and binds the pods.

use std::sync::Arc;
use std::time::{Duration, Instant};

use skiff_api::scheduling::{Explanation, Verdict};
use skiff_client::chain;
use tracing::debug;

use super::writes::Lane;
use super::{Scheduler, Update};
use crate::bind::Nomination;
use crate::cluster::PodInfo;
use crate::filter::rules_out;
use crate::volumes::Choice;
use crate::volumes::obstacle::{Obstacle, PROVISION_TIMEOUT, START_TIMEOUT};

#[derive(Clone)]
pub(super) struct WaitingPod {
    pod: Arc<PodInfo>,
    node: String,
    since: Instant,
}

impl Scheduler {
    /// Writes the choice for the pod's claims, and lets it wait for them.
    pub(super) fn pre_bind(&mut self, pod: Arc<PodInfo>, node: String, choices: Vec<Choice>) {
        let since = Instant::now();
        self.waiting.insert(pod.uid.clone(), WaitingPod { pod: pod.clone(), node, since });
        self.schedule_check(since);
        if choices.is_empty() {
            return;
        }
        let updates_tx = self.updates_tx.clone();
        self.writes.start(Lane::Usual, pod, |binder, pod| async move {
            if let Err(error) = binder.bind_volumes(&choices).await {
                debug!(pod = %pod.name, namespace = %pod.namespace, error = chain(&error), "choice of volumes refused");
                let claims = choices.iter().map(Choice::claim).collect();
                // A closed channel means that the scheduler is stopping.
                let _ = updates_tx.send(Update::NotChosen(pod, claims)).await;
            }
        });
    }

    /// Binds waiting pods whose claims are bound. Schedules those again whose
    /// claims cannot be bound on their node, or whose node has been cordoned or tainted meanwhile.
    pub(super) fn bind_waiting(&mut self) {
        let waiting: Vec<_> = self.waiting.values().cloned().collect();
        self.next_check = None;
        for WaitingPod { pod, node, since } in waiting {
            // Bind the pod if its claims are bound and its node still suits it.
            let volumes = self.cluster.volumes();
            let wants = self.cluster.wants(&pod);
            let here = self.cluster.node(&node).filter(|node| !rules_out(&pod, node));
            let served = wants.as_ref().is_ok_and(|wants| {
                !wants.must_wait() && here.is_some_and(|node| volumes.filter(wants, node).is_ok())
            });
            if served {
                self.waiting.remove(&pod.uid);
                self.bind(pod, node);
                continue;
            }

            // Otherwise report why it waits. If waiting is futile, it gives up its node.
            let is_over = !volumes.is_binding(&pod) || here.is_none();
            self.schedule_check(since);
            if let Some(obstacle) = self.obstacle(&pod) {
                self.report(&pod, obstacle.to_string(), Nomination::Keep);
            }
            if is_over {
                self.waiting.remove(&pod.uid);
                self.free(&pod.uid);
                self.queue.back_off(pod, Instant::now());
            }
        }
    }

    /// Sets the time at which a silent provisioner of a pod that waits `since` is looked at.
    fn schedule_check(&mut self, since: Instant) {
        let times = [START_TIMEOUT, PROVISION_TIMEOUT].map(|wait| skiff_clock::after(since, wait));
        let next = times.into_iter().find(|time| *time > Instant::now());
        self.next_check = self.next_check.into_iter().chain(next).min();
    }

    pub(super) fn obstacle(&self, pod: &PodInfo) -> Option<Obstacle> {
        let waited = self.waiting.get(&pod.uid).map_or(Duration::ZERO, |one| one.since.elapsed());
        self.cluster.volumes().obstacle(pod, self.cluster.nodes(), waited)
    }

    /// Explains the pod if it waits for its claims.
    pub(super) fn explain_waiting(&self, uid: &str) -> Option<Explanation> {
        let WaitingPod { pod, node, .. } = self.waiting.get(uid)?;
        let (verdict, message, changes) = match self.obstacle(pod) {
            Some(found) => (Verdict::Unschedulable, found.cause, vec![found.fix]),
            None => {
                (Verdict::Schedulable, format!("Waiting for its volumes on {node}."), Vec::new())
            }
        };
        let node = Some(node.clone());
        let nodes = self.cluster.nodes().len();
        Some(Explanation {
            verdict,
            message,
            changes,
            node,
            nodes,
            fitting: 1,
            ..Default::default()
        })
    }
}
