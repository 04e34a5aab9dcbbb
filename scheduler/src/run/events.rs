//! Applies updates to the scheduler's cache and queue.
//!
//! The scheduler decides from its cache, so the cache must follow every change in the cluster. Each
//! watch event and each failed background write arrives here as a [`MainLoopMessage`]. Its handler
//! changes the cache or the queue. The handler also records what kind of change has happened. The
//! next round can then retry the unschedulable pods that the change may help.
//!
//! When a watch starts a new list of pods, nodes, PodDisruptionBudgets or storage objects, that
//! part of the cache is emptied. No pod is scheduled until the list is complete. So nothing that
//! the scheduler has assumed survives a restore of the store from a backup.

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::StorageClass;
use skiff_api::csi;
use skiff_api::scheduling::Explanation;
use skiff_api::volume::is_built_in;
use skiff_client::Change;
use skiff_util::panics::{Work, catch};

use super::quarantine::{ObjectsIgnoredAfterPanic, PanicSuspectObject};
use super::{CacheRebuildReason, MainLoopMessage, Question, Scheduler, SyncedKinds};
use crate::SCHEDULER_NAME;
use crate::bind::is_reported_unschedulable;
use crate::changes::ClusterChangeKinds;
use crate::cluster::PodInfo;
use crate::explain::explain_pod;
use crate::node_info::runs_kubelet;
use crate::pod_info::controlling_owner;
use crate::queue::Queue;
use crate::volumes::{ClaimKey, Volumes, is_bound};

/// The functions that apply the watch events of one kind of storage object to the cache. They allow
/// claims, volumes and StorageClasses to share one event handler.
struct StorageWatchEventHandlers<K> {
    /// Returns the flag that shows whether the cache has the complete list of this kind.
    synced_flag: fn(&mut SyncedKinds) -> &mut bool,
    /// Removes all objects of this kind from the cache.
    clear: fn(&mut Volumes),
    /// Adds an object to the cache, or replaces the object there.
    upsert: fn(&mut Volumes, K),
    /// Removes one object from the cache.
    remove: fn(&mut Volumes, &K),
}

const CLAIM_HANDLERS: StorageWatchEventHandlers<PersistentVolumeClaim> =
    StorageWatchEventHandlers {
        synced_flag: |synced| &mut synced.claims,
        clear: Volumes::clear_claims,
        upsert: Volumes::upsert_claim,
        remove: Volumes::remove_claim,
    };

const VOLUME_HANDLERS: StorageWatchEventHandlers<PersistentVolume> = StorageWatchEventHandlers {
    synced_flag: |synced| &mut synced.volumes,
    clear: Volumes::clear_volumes,
    upsert: Volumes::upsert_volume,
    remove: Volumes::remove_volume,
};

const CLASS_HANDLERS: StorageWatchEventHandlers<StorageClass> = StorageWatchEventHandlers {
    synced_flag: |synced| &mut synced.classes,
    clear: Volumes::clear_classes,
    upsert: Volumes::upsert_class,
    remove: Volumes::remove_class,
};

/// Returns the object of a watch event that adds or changes an object. Returns `None` for all other
/// events.
fn upserted_object<K>(change: &Change<K>) -> Option<&K> {
    if let Change::Put(object) = change { Some(object) } else { None }
}

impl MainLoopMessage {
    /// Identifies the API object that this message is about. If handling the message causes a
    /// panic, the scheduler ignores that object for a while. Returns `None` for a message that must
    /// never be ignored, such as a deletion.
    fn object_to_ignore_after_panic(&self) -> Option<PanicSuspectObject> {
        match self {
            Self::Pod(change) => PanicSuspectObject::from_api_pod(upserted_object(change)?),
            Self::Node(change) => PanicSuspectObject::for_object(upserted_object(change)?),
            Self::Namespace(change) => PanicSuspectObject::for_object(upserted_object(change)?),
            Self::Claim(change) => PanicSuspectObject::for_object(upserted_object(change)?),
            Self::Volume(change) => PanicSuspectObject::for_object(upserted_object(change)?),
            Self::Class(change) => PanicSuspectObject::for_object(upserted_object(change)?),
            Self::Budget(change) => PanicSuspectObject::for_object(upserted_object(change)?),
            Self::Question(question) => PanicSuspectObject::from_api_pod(&question.pod),
            _ => None,
        }
    }
}

impl Scheduler {
    /// Applies an update, unless the update is about an object that is in quarantine. Returns an
    /// error if the cache must be rebuilt, for example because the update caused a panic.
    pub(super) fn apply_update_with_panic_guard(
        &mut self,
        update: MainLoopMessage,
        quarantine: &ObjectsIgnoredAfterPanic,
    ) -> Result<(), CacheRebuildReason> {
        // Rebuild the cache if the watch starts to list all pods again while bindings are still in
        // progress. The new list may show those pods without a node, and their resources would then
        // wrongly count as free.
        let starts_new_pod_list =
            matches!(&update, MainLoopMessage::Pod(change) if matches!(**change, Change::Listing));
        if starts_new_pod_list && self.has_assumed_pods() {
            return Err(CacheRebuildReason::RelistDuringBindings);
        }

        let Some(subject) = update.object_to_ignore_after_panic() else {
            self.apply_update(update);
            return Ok(());
        };
        if quarantine.is_object_ignored(&subject) {
            return Ok(());
        }

        // Apply the update, and catch any panic. After a panic, the cache is rebuilt without the
        // update's API object, such as a Pod or Node.
        let result = catch(Work::Scheduling, || subject.name.clone(), || self.apply_update(update));
        result.map_err(|_| CacheRebuildReason::PanicOnObject(subject))
    }

    /// Returns `true` if any pod has a chosen node, but the watch has not shown its binding yet.
    /// Only such pods are in both the cache and the queue.
    fn has_assumed_pods(&self) -> bool {
        self.cluster.pods().any(|pod| self.queue.contains(&pod.uid))
    }

    /// Passes an update to the handler for its kind.
    pub(super) fn apply_update(&mut self, update: MainLoopMessage) {
        self.start_optional_watches(&update);

        match update {
            MainLoopMessage::Pod(change) => self.handle_pod_change(*change),
            MainLoopMessage::Node(change) => self.handle_node_change(*change),
            MainLoopMessage::Namespace(change) => self.handle_namespace_change(*change),
            MainLoopMessage::Budget(change) => self.handle_budget_change(*change),
            MainLoopMessage::Service(change) => self.cluster.services.apply(*change),
            MainLoopMessage::NetworkPolicy(change) => {
                self.cluster.network_policies.apply(*change);
                self.synced.lacks_network_policies = !self.cluster.network_policies.is_listed();
                self.update_restricted_namespaces();
            }

            MainLoopMessage::Claim(change) => self.handle_storage_change(*change, &CLAIM_HANDLERS),
            MainLoopMessage::Volume(change) => {
                self.handle_storage_change(*change, &VOLUME_HANDLERS)
            }
            MainLoopMessage::Class(change) => self.handle_storage_change(*change, &CLASS_HANDLERS),
            MainLoopMessage::Csi(change) => {
                self.cluster.volumes_mut().csi.apply(change);
                self.synced.lacks_csi = !self.cluster.volumes().csi.is_listed();
                self.changes.record(ClusterChangeKinds::STORAGE);
            }
            MainLoopMessage::ClaimEvent(change) => {
                self.cluster.volumes_mut().record_event(&change);
                self.changes.record(ClusterChangeKinds::STORAGE);
            }
            MainLoopMessage::ResourceClaim(change) => {
                let is_new_claim = self.cluster.resource_claims.claims.apply(*change);
                if is_new_claim {
                    self.changes.record(ClusterChangeKinds::STORAGE);
                }
            }
            MainLoopMessage::ClaimTemplate(change) => {
                let is_new_template = self.cluster.resource_claims.templates.apply(*change);
                if is_new_template {
                    self.changes.record(ClusterChangeKinds::STORAGE);
                }
            }

            MainLoopMessage::Question(question) => self.answer_pod_explanation_request(question),

            MainLoopMessage::BindingFailed(pod) => self.handle_failed_binding(pod),
            MainLoopMessage::VolumeChoiceFailed(pod, claims) => {
                self.handle_failed_volume_choice(pod, claims)
            }
            MainLoopMessage::EvictionFailed(pod, victim) => {
                self.handle_failed_eviction(pod, victim)
            }
            MainLoopMessage::ReportFailed(pod) => self.queue.forget_report(&pod.uid),
        }
    }

    /// Applies an event from the watch of pods to the cache and the queue.
    fn handle_pod_change(&mut self, change: Change<Pod>) {
        match change {
            Change::Listing => {
                self.synced.pods = false;
                self.forget_all_pods();
            }
            Change::Listed(_) => self.synced.pods = true,
            Change::Put(pod) => self.upsert_pod(&pod),
            Change::Delete(pod) => {
                let uid = pod.metadata.uid.unwrap_or_default();
                self.evicting.remove(&uid);
                self.forget_pod(&uid);
            }
        }
    }

    /// Stores a new or changed pod. A pod that has a node goes into the cache, and a pod that needs
    /// a node goes into the queue.
    fn upsert_pod(&mut self, pod: &Pod) {
        let Some(mut info) = PodInfo::of(pod) else { return };
        self.shared_specs.deduplicate_pod_spec(pod_owner_uid_or_namespace(pod), &mut info);

        if info.node.is_some() {
            self.upsert_bound_pod(info);
            return;
        }

        // Skip pods that are meant for another scheduler, have scheduling gates or are terminating.
        let scheduler_name = info.spec.scheduler_name.as_deref().unwrap_or(SCHEDULER_NAME);
        if scheduler_name != SCHEDULER_NAME || has_scheduling_gates(pod) || info.terminating {
            self.forget_pod(&info.uid);
            return;
        }

        // The API shows no node for this pod. If the cache nevertheless has the pod on a node, the
        // scheduler has already chosen that node. The pod then only waits for its claims or its
        // binding, and must not be scheduled again.
        let is_assumed = self.cluster.pod_by_uid(&info.uid).is_some();
        if is_assumed {
            self.queue.update_in_flight_pod(Arc::new(info));
        } else {
            self.upsert_pending_pod(pod, Arc::new(info));
        }
    }

    /// Puts a pod that the API shows as bound into the cache. If the pod was assumed, the bound pod
    /// replaces the assumed copy.
    fn upsert_bound_pod(&mut self, mut pod: PodInfo) {
        if pod.terminating {
            // If the pod is the victim of a preemption, its eviction is now confirmed.
            self.evicting.remove(&pod.uid);
        } else if self.evicting.contains_key(&pod.uid) {
            // The scheduler is evicting this pod, but the watch does not show the deletion yet.
            // Keep the pod marked as terminating, so that no other preemption chooses the same pod.
            pod.terminating = true;
            pod.preempted = true;
        }

        // The pod is bound to a node now, so stop all scheduling work for it. Another client may
        // have bound the pod while it was still waiting for its claims, or for a preemption.
        self.queue.remove(&pod.uid);
        self.waiting_for_claims.pods.remove(&pod.uid);
        if self.cluster.nominated_node(&pod.uid).is_some() {
            self.free_room_of_pod(&pod.uid);
        }

        let cached_pod = self.cluster.pod_by_uid(&pod.uid);
        self.changes.record(changes_caused_by_bound_pod(cached_pod, &pod));
        self.cluster.upsert_pod(Arc::new(pod));
    }

    /// Puts a pod that needs a node into the queue. `info` is the reduced form of `pod`.
    fn upsert_pending_pod(&mut self, pod: &Pod, info: Arc<PodInfo>) {
        let uid = info.uid.clone();

        // Keep the pod's nomination. If the pod is new to this scheduler, an earlier scheduler may
        // have made room for it. That scheduler has then recorded the node in the pod's status.
        let nominated_node = if self.queue.contains(&uid) {
            self.cluster.nominated_node(&uid)
        } else {
            pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref())
        };
        let nominated_node = nominated_node.filter(|node| !node.is_empty()).map(str::to_owned);
        if let Some(node) = nominated_node {
            self.cluster.nominate(info.clone(), &node);
        }

        self.queue.upsert(info);
        if is_reported_unschedulable(pod) {
            self.queue.mark_reported(&uid);
        }
    }

    /// Removes the pod with this UID from the queue, and frees the pod's room in the cache.
    fn forget_pod(&mut self, uid: &str) {
        self.queue.remove(uid);
        self.waiting_for_claims.pods.remove(uid);
        self.free_room_of_pod(uid);
    }

    /// Removes all pods from the cache and the queue, before the watch lists the pods again.
    fn forget_all_pods(&mut self) {
        let uids: Vec<String> = self.cluster.pods().map(|pod| pod.uid.clone()).collect();
        for uid in &uids {
            self.cluster.remove_pod(uid);
        }
        self.cluster.withdraw_all_nominations();

        self.queue = Queue::default();
        self.waiting_for_claims.pods.clear();
        self.evicting.clear();
    }

    /// Applies an event from the watch of nodes to the cache.
    fn handle_node_change(&mut self, change: Change<Node>) {
        match change {
            Change::Listing => {
                self.synced.nodes = false;
                let nodes = self.cluster.nodes();
                let names: Vec<String> = nodes.iter().map(|node| node.name().to_owned()).collect();
                for name in &names {
                    self.cluster.remove_node(name);
                }
            }
            Change::Listed(_) => {
                self.synced.nodes = true;
                self.changes.record(ClusterChangeKinds::NODE);
            }
            Change::Put(node) => {
                let affects_placement = self.cluster.upsert_node(&node);
                if affects_placement {
                    self.changes.record(ClusterChangeKinds::NODE);
                }
            }
            Change::Delete(node) => {
                self.cluster.remove_node(&node.metadata.name.unwrap_or_default());
                self.changes.record(ClusterChangeKinds::NODE);
            }
        }
    }

    /// Applies an event from the watch of namespaces to the cache.
    fn handle_namespace_change(&mut self, change: Change<Namespace>) {
        match change {
            Change::Listing => {}
            Change::Listed(_) => self.synced.namespaces = true,
            Change::Put(namespace) => {
                // Affinity terms select namespaces by their labels. So new labels have the same
                // effect as if the namespace's pods had been placed or removed.
                let labels_changed = self.cluster.upsert_namespace(&namespace);
                if labels_changed {
                    self.changes
                        .record(ClusterChangeKinds::POD_PLACED | ClusterChangeKinds::POD_GONE);
                    self.update_restricted_namespaces();
                }
            }
            Change::Delete(namespace) => {
                self.cluster.remove_namespace(&namespace.metadata.name.unwrap_or_default());
            }
        }
    }

    /// Finds the namespaces whose pods must not run on a node with a kubelet.
    fn update_restricted_namespaces(&mut self) {
        if self.cluster.update_restricted_namespaces() {
            self.changes.record(ClusterChangeKinds::NODE);
        }
    }

    /// Applies an event from the watch of PodDisruptionBudgets to the cache.
    fn handle_budget_change(&mut self, change: Change<PodDisruptionBudget>) {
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

    /// Applies an event from the watch of claims, volumes or StorageClasses to the cache.
    fn handle_storage_change<K>(
        &mut self,
        change: Change<K>,
        handlers: &StorageWatchEventHandlers<K>,
    ) {
        let volumes = self.cluster.volumes_mut();
        let is_synced = (handlers.synced_flag)(&mut self.synced);
        match change {
            Change::Listing => {
                (handlers.clear)(volumes);
                *is_synced = false;
            }
            Change::Listed(_) => *is_synced = true,
            Change::Put(object) => (handlers.upsert)(volumes, object),
            Change::Delete(object) => (handlers.remove)(volumes, &object),
        }
        self.changes.record(ClusterChangeKinds::STORAGE);
    }

    /// Starts an optional watch if `update` shows that the cluster needs this watch.
    fn start_optional_watches(&mut self, update: &MainLoopMessage) {
        // Watch the objects that describe CSI storage drivers only if a StorageClass or a volume
        // uses such a driver.
        let uses_csi_driver = match update {
            MainLoopMessage::Class(change) => {
                upserted_object(change).is_some_and(|class| !is_built_in(&class.provisioner))
            }
            MainLoopMessage::Volume(change) => {
                upserted_object(change).and_then(csi::source).is_some()
            }
            _ => false,
        };
        if uses_csi_driver {
            self.optional_watches.start_csi_watches();
            self.synced.lacks_csi = !self.cluster.volumes().csi.is_listed();
        }

        // NetworkPolicies matter only for a node with a kubelet, which cannot enforce them.
        if let MainLoopMessage::Node(change) = update
            && upserted_object(change).is_some_and(runs_kubelet)
        {
            self.optional_watches.start_network_policy_watch();
            self.synced.lacks_network_policies = !self.cluster.network_policies.is_listed();
        }

        // The Events about claims matter only to explain why a claim is not bound.
        if let MainLoopMessage::Claim(change) = update
            && let Some(claim) = upserted_object(change)
            && !is_bound(claim)
        {
            self.optional_watches.start_claim_event_watch();
        }
    }

    /// Sends the explanation that a user has requested for a pod.
    fn answer_pod_explanation_request(&mut self, question: Question) {
        let explanation = self.explanation_for(&question.pod);
        // Sending fails only if the user no longer waits for the answer.
        let _ = question.answer_tx.send(explanation);
    }

    /// Explains why `pod` has its node, or why it has no node.
    fn explanation_for(&mut self, pod: &Pod) -> Explanation {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        if let Some(explanation) = self.explain_wait_for_claims(uid) {
            return explanation;
        }

        if !self.synced.is_cache_complete() {
            let message = "The scheduler has just started and reads the cluster. Ask again.";
            return Explanation { message: message.to_owned(), ..Explanation::default() };
        }

        let last_message = self.queue.last_reported_message(uid);
        explain_pod(pod, last_message, &self.decisions, &mut self.placer, &mut self.cluster)
    }

    /// Handles a pod that could not be bound to its chosen node. Frees the resources that were
    /// reserved for the pod, and schedules the pod again after a back-off.
    fn handle_failed_binding(&mut self, pod: Arc<PodInfo>) {
        // Do nothing if the pod has left the scheduling queue. The watch has then already shown
        // that the pod is bound or deleted.
        if !self.queue.contains(&pod.uid) {
            return;
        }

        self.free_room_of_pod(&pod.uid);
        self.queue.back_off(pod, Instant::now());
    }

    /// Handles a failed API write of the volumes or nodes chosen for the pod's `claims`. Removes
    /// these reservations from the cache. If the pod still waits for these claims, it is scheduled
    /// again later.
    fn handle_failed_volume_choice(&mut self, pod: Arc<PodInfo>, claims: Vec<ClaimKey>) {
        self.cluster.volumes_mut().forget_assumed(claims);
        self.changes.record(ClusterChangeKinds::STORAGE);

        let was_waiting = self.waiting_for_claims.pods.remove(&pod.uid).is_some();
        if was_waiting {
            self.free_room_of_pod(&pod.uid);
            self.queue.back_off(pod, Instant::now());
        }
    }

    /// Handles a failure to evict the pod `victim`. Marks the victim as running in the cache again.
    /// The preempting `pod` is scheduled again later.
    fn handle_failed_eviction(&mut self, pod: Arc<PodInfo>, victim: Arc<PodInfo>) {
        // When the eviction began, the cache marked the evicted pod as terminating. Restore the
        // original pod, unless the watch has shown its deletion.
        let is_victim_running = self.evicting.remove(&victim.uid).is_some();
        if is_victim_running {
            self.cluster.upsert_pod(victim);
        }

        let is_assumed_or_bound = self.cluster.pod_by_uid(&pod.uid).is_some();
        if self.queue.contains(&pod.uid) && !is_assumed_or_bound {
            self.queue.back_off(pod, Instant::now());
        }
    }
}

/// Returns the key of the group of pods that probably have the same spec as `pod`.
///
/// The key is the UID of the pod's controlling owner. A pod without an owner is often equal to the
/// previous such pod in its namespace, so its key is the namespace.
fn pod_owner_uid_or_namespace(pod: &Pod) -> &str {
    match controlling_owner(pod) {
        Some(owner) => &owner.uid,
        None => pod.metadata.namespace.as_deref().unwrap_or_default(),
    }
}

/// Returns `true` if the pod has `spec.schedulingGates`, which forbid scheduling the pod for now.
fn has_scheduling_gates(pod: &Pod) -> bool {
    let gates = pod.spec.as_ref().and_then(|spec| spec.scheduling_gates.as_ref());
    gates.is_some_and(|gates| !gates.is_empty())
}

/// Compares the `new` version of a bound pod with its `old` version in the cache. Returns the kinds
/// of changes that may help unschedulable pods.
fn changes_caused_by_bound_pod(old: Option<&Arc<PodInfo>>, new: &PodInfo) -> ClusterChangeKinds {
    let Some(old) = old else { return ClusterChangeKinds::POD_PLACED };

    // A change of the pod's labels or node affects other pods as if the old pod were removed and a
    // new pod were placed.
    if old.labels != new.labels || old.node != new.node {
        return ClusterChangeKinds::POD_PLACED | ClusterChangeKinds::POD_GONE;
    }
    // A pod that is terminating or was resized may leave room for another pod.
    if old.terminating != new.terminating || old.requests != new.requests {
        return ClusterChangeKinds::POD_GONE;
    }
    ClusterChangeKinds::NONE
}
