//! Applies the events of the watches, and the results of writes, to the cached
//! state.
//!
//! A new list of pods, nodes, budgets or storage empties that part of the state, and decisions
//! wait for its end. So no assumption outlives a restore of the store.

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::StorageClass;
use skiff_api::csi;
use skiff_api::scheduling::Explanation;
use skiff_api::volume::is_built_in;
use skiff_client::Change;
use skiff_panics::{Work, catch};

use super::quarantine::{Quarantine, Subject};
use super::{Question, Rebuild, Scheduler, Synced, Update};
use crate::SCHEDULER_NAME;
use crate::bind::is_refused;
use crate::changes::Changes;
use crate::cluster::PodInfo;
use crate::explain::explain;
use crate::pod_info::controller;
use crate::queue::Queue;
use crate::volumes::{Volumes, is_bound};

/// Functions that apply the events of one storage kind to the cache.
struct StorageKind<K> {
    synced: fn(&mut Synced) -> &mut bool,
    clear: fn(&mut Volumes),
    upsert: fn(&mut Volumes, K),
    remove: fn(&mut Volumes, &K),
}

const CLAIMS: StorageKind<PersistentVolumeClaim> = StorageKind {
    synced: |synced| &mut synced.claims,
    clear: Volumes::clear_claims,
    upsert: Volumes::upsert_claim,
    remove: Volumes::remove_claim,
};

const VOLUMES: StorageKind<PersistentVolume> = StorageKind {
    synced: |synced| &mut synced.volumes,
    clear: Volumes::clear_volumes,
    upsert: Volumes::upsert_volume,
    remove: Volumes::remove_volume,
};

const CLASSES: StorageKind<StorageClass> = StorageKind {
    synced: |synced| &mut synced.classes,
    clear: Volumes::clear_classes,
    upsert: Volumes::upsert_class,
    remove: Volumes::remove_class,
};

/// The new or changed object. A deletion is never left out.
fn put<K>(change: &Change<K>) -> Option<&K> {
    if let Change::Put(object) = change { Some(object) } else { None }
}

impl Update {
    fn subject(&self) -> Option<Subject> {
        match self {
            Self::Pod(change) => Subject::pod(put(change)?),
            Self::Node(change) => Subject::of(put(change)?),
            Self::Namespace(change) => Subject::of(put(change)?),
            Self::Claim(change) => Subject::of(put(change)?),
            Self::Volume(change) => Subject::of(put(change)?),
            Self::Class(change) => Subject::of(put(change)?),
            Self::Budget(change) => Subject::of(put(change)?),
            Self::Question(question) => Subject::pod(&question.pod),
            _ => None,
        }
    }
}

impl Scheduler {
    /// Applies an update, unless its object is in quarantine.
    pub(super) fn handle_guarded(
        &mut self,
        update: Update,
        quarantine: &Quarantine,
    ) -> Result<(), Rebuild> {
        // A pod in both the cache and the queue is assumed, and a new list may miss its binding.
        if matches!(&update, Update::Pod(change) if matches!(**change, Change::Listing))
            && self.cluster.pods().any(|pod| self.queue.get(&pod.uid).is_some())
        {
            return Err(Rebuild::AfterWrites);
        }
        match update.subject() {
            Some(subject) if quarantine.holds(&subject) => {}
            Some(subject) => {
                catch(Work::Scheduling, || subject.name.clone(), || self.handle(update))
                    .map_err(|_| Rebuild::Without(subject))?
            }
            None => self.handle(update),
        }
        Ok(())
    }

    pub(super) fn handle(&mut self, update: Update) {
        self.start_watches(&update);
        match update {
            Update::Pod(change) => self.handle_pod(*change),
            Update::Node(change) => self.handle_node(*change),
            Update::Namespace(change) => self.handle_namespace(*change),
            Update::Claim(change) => self.handle_storage(*change, &CLAIMS),
            Update::Volume(change) => self.handle_storage(*change, &VOLUMES),
            Update::Class(change) => self.handle_storage(*change, &CLASSES),
            Update::Csi(change) => {
                self.cluster.volumes_mut().csi.apply(change);
                self.synced.lacks_csi = !self.cluster.volumes().csi.is_listed();
                self.changes = self.changes | Changes::STORAGE;
            }
            Update::ClaimEvent(change) => {
                self.cluster.volumes_mut().record_event(&change);
                self.changes = self.changes | Changes::STORAGE;
            }
            Update::Budget(change) => self.handle_budget(*change),
            Update::Service(change) => self.cluster.services.apply(*change),
            Update::ResourceClaim(change) => {
                if self.cluster.resource_claims.claims.apply(*change) {
                    self.changes = self.changes | Changes::STORAGE;
                }
            }
            Update::ClaimTemplate(change) => {
                if self.cluster.resource_claims.templates.apply(*change) {
                    self.changes = self.changes | Changes::STORAGE;
                }
            }
            Update::Question(Question { pod, answer_tx }) => {
                let uid = pod.metadata.uid.as_deref().unwrap_or_default();
                let reported = self.queue.reported(uid).map(str::to_owned);
                let waiting = self.explain_waiting(uid);
                let placer = &mut self.placer;
                let cluster = &mut self.cluster;
                let answer = if let Some(waiting) = waiting {
                    waiting
                } else if self.synced.all() {
                    explain(&pod, reported.as_deref(), &self.decisions, placer, cluster)
                } else {
                    let message =
                        "The scheduler has just started and reads the cluster. Ask again.";
                    Explanation { message: message.to_owned(), ..Explanation::default() }
                };
                // An error means that nobody waits for the answer any more.
                let _ = answer_tx.send(answer);
            }
            Update::NotChosen(pod, claims) => {
                self.cluster.volumes_mut().forget_assumed(claims);
                self.changes = self.changes | Changes::STORAGE;
                if self.waiting.remove(&pod.uid).is_some() {
                    self.free(&pod.uid);
                    self.queue.back_off(pod, Instant::now());
                }
            }
            Update::NotReported(pod) => self.queue.forget_report(&pod.uid),
            // The watch has shown its binding or its deletion.
            Update::NotBound(pod) if self.queue.get(&pod.uid).is_none() => {}
            Update::NotBound(pod) => {
                self.free(&pod.uid);
                self.queue.back_off(pod, Instant::now());
            }
            Update::NotEvicted(pod, victim) => {
                // Unless its deletion was seen, the victim stays.
                if self.evicting.remove(&victim.uid).is_some() {
                    self.cluster.upsert_pod(victim);
                }
                if self.queue.get(&pod.uid).is_some()
                    && self.cluster.pods_by_uid(&pod.uid).is_none()
                {
                    self.queue.back_off(pod, Instant::now());
                }
            }
        }
    }

    /// Starts the watches that only clusters with such an object need.
    fn start_watches(&mut self, update: &Update) {
        let has_driver = match update {
            Update::Class(change) => put(change).is_some_and(|one| !is_built_in(&one.provisioner)),
            Update::Volume(change) => put(change).and_then(csi::source).is_some(),
            _ => false,
        };
        if has_driver {
            self.needs_csi.cancel();
            self.synced.lacks_csi = !self.cluster.volumes().csi.is_listed();
        }
        if matches!(update, Update::Claim(change) if put(change).is_some_and(|one| !is_bound(one)))
        {
            self.needs_events.cancel();
        }
    }

    fn handle_storage<K>(&mut self, change: Change<K>, kind: &StorageKind<K>) {
        let volumes = self.cluster.volumes_mut();
        match change {
            Change::Listing => {
                (kind.clear)(volumes);
                *(kind.synced)(&mut self.synced) = false;
            }
            Change::Listed(_) => *(kind.synced)(&mut self.synced) = true,
            Change::Put(object) => (kind.upsert)(volumes, object),
            Change::Delete(object) => (kind.remove)(volumes, &object),
        }
        self.changes = self.changes | Changes::STORAGE;
    }

    fn handle_budget(&mut self, change: Change<PodDisruptionBudget>) {
        let budgets = self.cluster.budgets_mut();
        match change {
            Change::Listing => {
                budgets.clear();
                self.synced.budgets = false;
            }
            Change::Listed(_) => self.synced.budgets = true,
            Change::Put(budget) => budgets.upsert(&budget),
            Change::Delete(budget) => budgets.remove(&budget),
        }
    }

    fn handle_pod(&mut self, change: Change<Pod>) {
        match change {
            Change::Listing => {
                self.synced.pods = false;
                let uids: Vec<String> = self.cluster.pods().map(|pod| pod.uid.clone()).collect();
                uids.iter().for_each(|uid| {
                    self.cluster.remove_pod(uid);
                });
                self.cluster.withdraw_all();
                self.queue = Queue::default();
                self.waiting.clear();
                self.evicting.clear();
            }
            Change::Listed(_) => self.synced.pods = true,
            Change::Put(pod) => self.upsert_pod(&pod),
            Change::Delete(pod) => {
                let uid = pod.metadata.uid.unwrap_or_default();
                self.queue.remove(&uid);
                self.waiting.remove(&uid);
                self.evicting.remove(&uid);
                self.free(&uid);
            }
        }
    }

    fn handle_node(&mut self, change: Change<Node>) {
        match change {
            Change::Listing => {
                self.synced.nodes = false;
                let nodes = self.cluster.nodes().iter();
                let names: Vec<String> = nodes.map(|node| node.name().to_owned()).collect();
                names.iter().for_each(|name| self.cluster.remove_node(name));
                return;
            }
            Change::Listed(_) => self.synced.nodes = true,
            Change::Put(node) => {
                if !self.cluster.upsert_node(&node) {
                    return;
                }
            }
            Change::Delete(node) => {
                self.cluster.remove_node(&node.metadata.name.unwrap_or_default())
            }
        }
        self.changes = self.changes | Changes::NODE;
    }

    fn handle_namespace(&mut self, change: Change<Namespace>) {
        match change {
            Change::Listing => {}
            Change::Listed(_) => self.synced.namespaces = true,
            Change::Put(namespace) => {
                // Affinity terms select namespaces by their labels.
                if self.cluster.upsert_namespace(&namespace) {
                    self.changes = self.changes | Changes::POD_PLACED | Changes::POD_GONE;
                }
            }
            Change::Delete(namespace) => {
                self.cluster.remove_namespace(&namespace.metadata.name.unwrap_or_default());
            }
        }
    }

    /// Sorts a new or changed pod into the cache or the queue.
    fn upsert_pod(&mut self, pod: &Pod) {
        let Some(mut info) = PodInfo::of(pod) else { return };
        // A pod without an owner is often like the last one of its namespace.
        let kin = controller(pod).map(|owner| &owner.uid).or(pod.metadata.namespace.as_ref());
        self.specs.share(kin.map_or("", String::as_str), &mut info);
        let gates = pod.spec.as_ref().and_then(|spec| spec.scheduling_gates.as_ref());
        let gated = gates.is_some_and(|gates| !gates.is_empty());
        let ours = info.spec.scheduler_name.as_deref().unwrap_or(SCHEDULER_NAME) == SCHEDULER_NAME;
        if info.node.is_some() {
            // It is bound: it leaves the queue, and replaces its assumed copy in the cache.
            if info.terminating {
                self.evicting.remove(&info.uid);
            } else if self.evicting.contains_key(&info.uid) {
                // The deletion follows.
                (info.terminating, info.preempted) = (true, true);
            }
            self.queue.remove(&info.uid);
            // Somebody else may have bound it.
            self.waiting.remove(&info.uid);
            if self.cluster.nominated_node(&info.uid).is_some() {
                self.free(&info.uid);
            }
            self.changes = self.changes | changes_by(self.cluster.pods_by_uid(&info.uid), &info);
            self.cluster.upsert_pod(Arc::new(info));
        } else if !ours || gated || info.terminating {
            // This scheduler must not place it.
            self.queue.remove(&info.uid);
            self.waiting.remove(&info.uid);
            self.free(&info.uid);
        } else if self.cluster.pods_by_uid(&info.uid).is_none() {
            // It is pending: it joins the queue, and keeps its nomination.
            let uid = info.uid.clone();
            let info = Arc::new(info);
            let nominated = match self.queue.get(&uid) {
                Some(_) => self.cluster.nominated_node(&uid),
                // An earlier scheduler has made room.
                None => {
                    pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref())
                }
            };
            if let Some(node) = nominated.filter(|node| !node.is_empty()).map(str::to_owned) {
                self.cluster.nominate(info.clone(), &node);
            }
            self.queue.upsert(info);
            if is_refused(pod) {
                self.queue.mark_reported(&uid);
            }
        } else {
            // It is assumed, and waits for its claims or its binding.
            self.queue.refresh(Arc::new(info));
        }
    }
}

/// Changes for other pods by an event of a pod with a node.
fn changes_by(before: Option<&Arc<PodInfo>>, pod: &PodInfo) -> Changes {
    let Some(before) = before else { return Changes::POD_PLACED };
    let mut changes = Changes::NONE;
    if before.labels != pod.labels || before.node != pod.node {
        changes = Changes::POD_PLACED | Changes::POD_GONE;
    }
    if before.terminating != pod.terminating || before.requests != pod.requests {
        changes = changes | Changes::POD_GONE;
    }
    changes
}
