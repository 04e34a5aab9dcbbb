//! Plans the next writes for a StatefulSet, and its status. Pure.
//!
//! An ordered set (`OrderedReady`) takes one step at a time. It creates and replaces
//! pods from the lowest ordinal up, each once all before it are available. Then it
//! deletes surplus pods from the highest ordinal down, and only then updates pods. A
//! parallel set does all this at once.
//!
//! A rolling update deletes outdated pods from the highest ordinal down, as many at a
//! time as `maxUnavailable` allows. Outdated pods that are not ready go first, within
//! the same bound: in a parallel set they would never become available by waiting.
//! An ordered set waits for such a pod, unless none of its containers has ever started.
//!
//! An unready pod may be waiting for another pod of the set, as a replica waits for its primary.
//! So a pod that is known to be broken does not wait for its turn behind such a pod.
//!
//! Without `rollingUpdate`, a pod that the update has not reached comes back with the old
//! template only while an updated pod is unavailable. Kubernetes uses it during the whole update.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{
    RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetSpec, StatefulSetStatus,
};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use super::identity::{claim_name, claim_templates, has_identity, pod_name};
use super::retention::{is_stale, plan_owners};
use super::stuck::{cannot_start, has_never_run, is_crashing};
use crate::framework::meta;
use crate::framework::pods::{self, Availability};
use crate::workloads::deployment::{Rounding, scaled};
use crate::workloads::pod_control::BURST;
use crate::workloads::revisions::REVISION_LABEL;

/// The observed state of a set.
pub(super) struct View<'a> {
    pub(super) set: &'a StatefulSet,
    pub(super) spec: &'a StatefulSetSpec,
    /// Name of the revision from which the pods below the partition are made.
    pub(super) current: &'a str,
    /// Name of the revision with the set's template.
    pub(super) update: &'a str,
    /// The set's pods by ordinal.
    pub(super) pods: &'a BTreeMap<i32, Arc<Pod>>,
    /// Looks up a claim by name.
    pub(super) claim: &'a (dyn Fn(&str) -> Option<Arc<PersistentVolumeClaim>> + Sync),
    /// Remaining back-off of a failed pod.
    pub(super) rest: &'a (dyn Fn(i32) -> Option<Duration> + Sync),
    pub(super) now: Timestamp,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    /// Create the pod of this ordinal from the revision of this name, after its claims.
    Create(i32, String),
    /// Create the missing claims of an ordinal whose pod is pending.
    Claim(i32),
    /// Give the pod of this ordinal its identity labels back.
    Label(i32, Arc<Pod>),
    /// Set the owners of a claim.
    Own(Arc<PersistentVolumeClaim>, Vec<OwnerReference>),
    /// Delete the failed pod of this ordinal, which the next pass replaces.
    Replace(i32, Arc<Pod>),
    /// Delete a pod that is surplus or outdated.
    Delete(Arc<Pod>),
}

/// The next writes, and the time until another pass is needed without an event.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) next: Option<Duration>,
}

/// Plans the next writes.
pub(super) fn plan(view: &View<'_>) -> Plan {
    let mut plan = Plan::default();
    // This waits for nothing: a pod that was surplus a moment ago still owns its claims,
    // and would take them with it.
    for (ordinal, pod) in view.pods.range(view.ordinals()) {
        plan.own_claims(view, *ordinal, pod);
    }
    if plan.complete(view) && plan.scale_down(view) && view.rolling_update().is_some() {
        plan.update(view);
    }
    plan
}

impl View<'_> {
    fn is_ordered(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }

    /// The ordinals that the set wants.
    fn ordinals(&self) -> Range<i32> {
        let first = self.spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
        first..first.saturating_add(self.spec.replicas.unwrap_or(1))
    }

    /// Settings of rolling updates; `None` if the user deletes outdated pods.
    fn rolling_update(&self) -> Option<RollingUpdateStatefulSetStrategy> {
        let strategy = self.spec.update_strategy.as_ref();
        let is_manual = strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete");
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.clone());
        (!is_manual).then(|| rolling.unwrap_or_default())
    }

    /// The ordinals that an update changes.
    fn updated_ordinals(&self) -> Range<i32> {
        let Range { start, end } = self.ordinals();
        let partition = self.rolling_update().and_then(|rolling| rolling.partition).unwrap_or(0);
        start.saturating_add(partition).min(end)..end
    }

    /// Whether the update waits for a new pod and has not reached this ordinal. In a strategy
    /// that names no partition, such a pod comes back with its old template.
    fn spares(&self, ordinal: i32) -> bool {
        let has_no_partition = self.spec.update_strategy.as_ref().is_some_and(|strategy| {
            strategy.type_.as_deref() == Some("RollingUpdate") && strategy.rolling_update.is_none()
        });
        let mut above = self.pods.range(ordinal..self.ordinals().end).map(|(_, pod)| pod);
        has_no_partition
            && above.next().is_some_and(|pod| revision_of(pod) == self.current)
            && above.any(|pod| !self.is_outdated(pod) && !self.is_available(pod))
    }

    /// Whether an ordered set replaces this pod instead of waiting for it, as after a mistyped
    /// image. A pod that has never run has nothing to lose.
    fn gives_up_on(&self, ordinal: i32, pod: &Pod) -> bool {
        // A pod of the current revision may only be slow, so it waits for its turn, unless its
        // status shows an error.
        let has_turn = || {
            let mut above = self.pods.range(ordinal + 1..self.ordinals().end);
            above.all(|(_, pod)| !self.is_outdated(pod) && self.is_available(pod))
        };
        self.is_ordered()
            && self.is_outdated(pod)
            && has_never_run(pod)
            && self.rolling_update().is_some()
            && self.updated_ordinals().contains(&ordinal)
            && (revision_of(pod) != self.current
                || has_turn()
                || self.update_may_help(ordinal, pod))
    }

    /// Whether this pod cannot start, and a pod with the new template might.
    fn update_may_help(&self, ordinal: i32, pod: &Pod) -> bool {
        // While an updated pod has not started either, the new template may be the broken one.
        let mut others = self.pods.range(self.ordinals()).map(|(_, other)| other);
        let is_update_in_doubt =
            others.any(|other| !self.is_outdated(other) && has_never_run(other));
        // A pod that comes back with its old template would be deleted again and again.
        let keeps_old_template = self.spares(ordinal + 1);
        cannot_start(pod, self.spec.template.spec.as_ref())
            && !is_update_in_doubt
            && !keeps_old_template
    }

    /// Whether the unavailable ordinal `ahead` delays the replacement of `pod`, which is outdated
    /// and unready.
    fn delays(&self, ahead: i32, pod: &Pod) -> bool {
        let Some(other) = self.pods.get(&ahead) else { return true };
        if !pods::is_active(other) {
            return true;
        }
        // The user has given up the template of a failed update, by a rollback or a correction.
        let is_abandoned = revision_of(pod) != self.current;
        let is_broken = is_crashing(pod) || cannot_start(pod, self.spec.template.spec.as_ref());
        let needs_repair = is_abandoned && is_broken;
        if self.is_outdated(other) {
            // A pod that the failed update never reached may be unready only because it needs `pod`.
            let was_never_reached = revision_of(other) == self.current;
            return !(needs_repair && was_never_reached);
        }
        // The other pod has the right template, and may also be unready only because it needs `pod`.
        // If it is newer than `pod`, it may instead be a replacement that is still starting.
        let is_rollback = self.current == self.update;
        let is_newer = other.metadata.creation_timestamp > pod.metadata.creation_timestamp;
        let was_never_reached = is_rollback && !is_newer;
        !(was_never_reached || needs_repair)
    }

    fn availability(&self, pod: &Pod) -> Availability {
        if meta::is_deleting(&pod.metadata) {
            return Availability::Unready;
        }
        pods::availability(pod, self.min_ready(), self.now)
    }

    fn is_available(&self, pod: &Pod) -> bool {
        self.availability(pod) == Availability::Available
    }

    fn min_ready(&self) -> Duration {
        meta::seconds(self.spec.min_ready_seconds.unwrap_or(0))
    }

    fn is_outdated(&self, pod: &Pod) -> bool {
        revision_of(pod) != self.update
    }
}

/// Name of the revision from which the pod was made.
pub(super) fn revision_of(pod: &Pod) -> &str {
    meta::label(&pod.metadata, REVISION_LABEL).unwrap_or_default()
}

impl Plan {
    /// Creates and repairs the pods that the set wants. Returns whether to go on with
    /// surplus and outdated ones.
    fn complete(&mut self, view: &View<'_>) -> bool {
        for ordinal in view.ordinals() {
            let is_settled = match view.pods.get(&ordinal) {
                None => self.create(view, ordinal),
                Some(pod) => self.keep(view, ordinal, pod),
            };
            if (view.is_ordered() && !is_settled) || self.steps.len() >= BURST {
                return false;
            }
        }
        true
    }

    fn create(&mut self, view: &View<'_>, ordinal: i32) -> bool {
        let set = meta::name(&view.set.metadata);
        let name = pod_name(set, ordinal);
        let is_blocked = claim_templates(view.set).iter().any(|template| {
            let claim = (view.claim)(&claim_name(set, template, ordinal));
            claim.is_some_and(|claim| is_stale(view.set, &name, &claim))
        });
        if !is_blocked {
            let is_updated = view.updated_ordinals().contains(&ordinal) && !view.spares(ordinal);
            let revision = if is_updated { view.update } else { view.current };
            self.steps.push(Step::Create(ordinal, revision.to_owned()));
        }
        false
    }

    /// Repairs an existing pod. Returns whether it is available.
    fn keep(&mut self, view: &View<'_>, ordinal: i32, pod: &Arc<Pod>) -> bool {
        if meta::is_deleting(&pod.metadata) {
            return false;
        }
        if pods::is_terminal(pod) {
            match (view.rest)(ordinal) {
                Some(rest) => self.wake_after(rest),
                None => self.steps.push(Step::Replace(ordinal, Arc::clone(pod))),
            }
            return false;
        }
        if view.gives_up_on(ordinal, pod) {
            self.steps.push(Step::Delete(Arc::clone(pod)));
            return false;
        }
        let set = meta::name(&view.set.metadata);
        let lacks_claim = || {
            let mut templates = claim_templates(view.set).iter();
            templates.any(|template| (view.claim)(&claim_name(set, template, ordinal)).is_none())
        };
        if pods::phase(pod) == "Pending" && lacks_claim() {
            self.steps.push(Step::Claim(ordinal));
        }
        if !has_identity(pod, ordinal) {
            self.steps.push(Step::Label(ordinal, Arc::clone(pod)));
        }
        view.is_available(pod)
    }

    /// Deletes the pods that the set no longer wants. Returns whether to go on with
    /// outdated ones.
    fn scale_down(&mut self, view: &View<'_>) -> bool {
        let surplus: Vec<(i32, &Arc<Pod>)> = view
            .pods
            .iter()
            .filter(|(ordinal, _)| !view.ordinals().contains(ordinal))
            .map(|(ordinal, pod)| (*ordinal, pod))
            .collect();
        for (ordinal, pod) in &surplus {
            self.own_claims(view, *ordinal, pod);
        }
        // An ordered set waits for unavailable pods, except for the lowest one: the
        // others may need all that are left. A pod that has ended would never come back.
        let is_awaited = |pod: &Pod| !view.is_available(pod) && !pods::is_terminal(pod);
        let first_awaited = surplus.iter().find(|(_, pod)| is_awaited(pod));
        let first_awaited = first_awaited.map(|(ordinal, _)| *ordinal);
        for (ordinal, pod) in surplus.iter().rev() {
            let is_deleting = meta::is_deleting(&pod.metadata);
            let waits = is_awaited(pod) && first_awaited != Some(*ordinal);
            if view.is_ordered() && (is_deleting || waits) {
                return false;
            }
            if !is_deleting {
                self.steps.push(Step::Delete(Arc::clone(pod)));
            }
            if view.is_ordered() {
                return false;
            }
        }
        true
    }

    /// Deletes outdated pods for their successors.
    fn update(&mut self, view: &View<'_>) {
        let ordinals = view.updated_ordinals();
        let wanted = view.ordinals().len();
        let unavailable = view.rolling_update().and_then(|rolling| rolling.max_unavailable);
        let bound = unavailable.map_or(1, |bound| {
            scaled(&bound, i32::try_from(wanted).unwrap_or(i32::MAX), Rounding::Down).max(1)
        });
        let bound = usize::try_from(bound).unwrap_or(1);
        // All ordinals count, with or without a pod, and below the partition too.
        let (available, mut unavailable): (Vec<i32>, Vec<i32>) = (view.ordinals().rev())
            .partition(|ordinal| view.pods.get(ordinal).is_some_and(|pod| view.is_available(pod)));
        let outdated = |ordinal: &i32| {
            let pod = view.pods.get(ordinal).filter(|_| ordinals.contains(ordinal));
            pod.filter(|pod| view.is_outdated(pod) && pods::is_active(pod))
        };
        // A replaced pod keeps its turn until its successor is available. In a rollback the
        // highest ordinals go first: the update may never have touched the lower ones.
        if view.current != view.update {
            let is_untouched = |pod: &Arc<Pod>| view.is_outdated(pod) && pods::is_active(pod);
            unavailable.sort_by_key(|ordinal| view.pods.get(ordinal).is_some_and(is_untouched));
        }
        // A pod that is ready serves, even before `minReadySeconds` have passed.
        let idle = unavailable.iter().enumerate().filter_map(|(position, ordinal)| {
            let pod = outdated(ordinal)?;
            let delaying = unavailable[..position].iter().filter(|ahead| view.delays(**ahead, pod));
            let has_turn = delaying.take(bound).count() < bound;
            (has_turn && view.availability(pod) == Availability::Unready).then_some(pod)
        });
        let spare = bound.saturating_sub(unavailable.len());
        let chosen = idle.chain(available.iter().filter_map(outdated).take(spare));
        self.steps.extend(chosen.map(|pod| Step::Delete(Arc::clone(pod))));
    }

    fn own_claims(&mut self, view: &View<'_>, ordinal: i32, pod: &Pod) {
        let set = meta::name(&view.set.metadata);
        let is_surplus = !view.ordinals().contains(&ordinal);
        for template in claim_templates(view.set) {
            let Some(claim) = (view.claim)(&claim_name(set, template, ordinal)) else { continue };
            if let Some(owners) = plan_owners(view.set, pod, is_surplus, &claim) {
                self.steps.push(Step::Own(claim, owners));
            }
        }
    }

    fn wake_after(&mut self, delay: Duration) {
        self.next = Some(self.next.map_or(delay, |known| known.min(delay)));
    }
}

/// The status that follows from the pods, and the time until it changes without an
/// event.
pub(super) fn plan_status(view: &View<'_>) -> (StatefulSetStatus, Option<Duration>) {
    let known = view.set.status.as_ref();
    let [mut replicas, mut ready, mut available, mut current, mut updated] = [0_i32; 5];
    let count = |counter: &mut i32, counts: bool| {
        *counter = counter.saturating_add(i32::from(counts));
    };
    let mut next: Option<Duration> = None;
    for pod in view.pods.values() {
        let is_running = pods::phase(pod) == "Running";
        let is_staying = !meta::is_deleting(&pod.metadata);
        count(&mut replicas, true);
        count(&mut ready, is_running && pods::is_ready(pod));
        match pods::availability(pod, view.min_ready(), view.now) {
            Availability::Available => count(&mut available, is_running),
            Availability::In(wait) => next = Some(next.map_or(wait, |known| known.min(wait))),
            Availability::Unready => {}
        }
        count(&mut current, is_staying && revision_of(pod) == view.current);
        count(&mut updated, is_staying && revision_of(pod) == view.update);
    }
    let mut status = StatefulSetStatus {
        replicas,
        ready_replicas: Some(ready),
        available_replicas: Some(available),
        current_replicas: Some(current),
        updated_replicas: Some(updated),
        current_revision: Some(view.current.to_owned()),
        update_revision: Some(view.update.to_owned()),
        observed_generation: view.set.metadata.generation,
        collision_count: Some(known.and_then(|status| status.collision_count).unwrap_or(0)),
        conditions: known.and_then(|status| status.conditions.clone()),
    };
    // The update is complete: the next one begins at this revision.
    let wanted = view.spec.replicas.unwrap_or(1);
    if view.rolling_update().is_some() && [replicas, ready, updated].iter().all(|n| *n == wanted) {
        status.current_revision = Some(view.update.to_owned());
        status.current_replicas = Some(updated);
    }
    (status, next)
}
