//! Plans the next writes for a StatefulSet, and computes its status. This module does no I/O.
//!
//! An ordered StatefulSet (`OrderedReady`) takes one step at a time:
//!
//! 1. It creates and replaces pods from the lowest ordinal up. Each pod waits until all pods before
//!    it are available.
//! 2. It deletes surplus pods from the highest ordinal down.
//! 3. Only then does it update pods.
//!
//! A parallel StatefulSet (`Parallel`) does all of this at once.
//!
//! A rolling update deletes outdated pods from the highest ordinal down, as many at a time as
//! `maxUnavailable` allows. Outdated pods that are not ready are deleted first, within the same
//! limit. In a parallel StatefulSet, waiting would never make these pods available. An ordered
//! StatefulSet waits for such a pod, but only if one of the pod's containers has ever started.
//!
//! An unready pod may be waiting for another pod of the StatefulSet, as a database replica waits
//! for its primary. So the controller does not wait for such an unready pod before it replaces a
//! pod that is known to be broken.
//!
//! The update strategy may lack the field `rollingUpdate`. If a pod is then deleted before the
//! update reaches it, the pod is recreated with the old template. This applies only while an
//! updated pod is unavailable. Kubernetes uses the old template during the whole update.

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

use super::identity::{claim_name, claim_templates, has_identity_labels, pod_name};
use super::retention::{is_owned_by_previous_pod, plan_claim_owner_references};
use super::stuck::{cannot_start, has_never_run, is_crashing};
use crate::framework::meta;
use crate::framework::pods::{self, Availability};
use crate::workloads::deployment::{Rounding, resolve_int_or_percent};
use crate::workloads::pod_control::MAX_PODS_PER_PASS;
use crate::workloads::revisions::REVISION_LABEL;

/// The observed state of a StatefulSet, its pods and its claims. This is the input of a plan.
pub(super) struct ObservedState<'a> {
    pub(super) set: &'a StatefulSet,
    pub(super) spec: &'a StatefulSetSpec,
    /// The name of the revision from before the update. Pods with an ordinal below the update's
    /// partition are created from this revision.
    pub(super) current_revision: &'a str,
    /// The name of the revision that contains the pod template in the StatefulSet's spec.
    pub(super) update_revision: &'a str,
    /// The StatefulSet's pods. The key is the pod's ordinal.
    pub(super) pods: &'a BTreeMap<i32, Arc<Pod>>,
    /// Looks up a PersistentVolumeClaim in the StatefulSet's namespace by its name.
    pub(super) find_claim: &'a (dyn Fn(&str) -> Option<Arc<PersistentVolumeClaim>> + Sync),
    /// Returns the time until the failed pod with the given ordinal may be replaced, or `None` if
    /// it may be replaced now.
    pub(super) remaining_back_off: &'a (dyn Fn(i32) -> Option<Duration> + Sync),
    pub(super) now: Timestamp,
}

/// One write in the plan for a StatefulSet.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum StatefulSetAction {
    /// Create the missing claims of this ordinal. Then create its pod from the revision with this
    /// name.
    CreatePod(i32, String),
    /// Create the missing claims of this ordinal, whose pod already exists and is pending.
    CreateClaims(i32),
    /// Restore the labels that contain the name and the ordinal of this pod.
    RestoreLabels(i32, Arc<Pod>),
    /// Replace the owner references of this claim with these references.
    SetClaimOwners(Arc<PersistentVolumeClaim>, Vec<OwnerReference>),
    /// Delete the failed pod with this ordinal. Its replacement is created later, after the pod is
    /// gone.
    DeleteFailedPod(i32, Arc<Pod>),
    /// Delete a pod that the StatefulSet no longer needs, or that has an outdated template.
    DeletePod(Arc<Pod>),
}

/// The writes of one pass for a StatefulSet, and the time until another pass is needed even if
/// nothing changes.
#[derive(Debug, Default, PartialEq)]
pub(super) struct StatefulSetPlan {
    pub(super) steps: Vec<StatefulSetAction>,
    pub(super) next_pass_in: Option<Duration>,
}

/// Compares the StatefulSet's spec with its pods and claims, and decides which of them to create,
/// change or delete next.
pub(super) fn plan_stateful_set(view: &ObservedState<'_>) -> StatefulSetPlan {
    let mut plan = StatefulSetPlan::default();
    // Correct the owner references of the claims first, without waiting for any pod. During a
    // scale-down, a pod can become the owner of its claims, so that they are deleted with it. If
    // the StatefulSet was scaled up again, the pod must stop being the owner before it is deleted
    // for any other reason.
    for (ordinal, pod) in view.pods.range(view.desired_ordinals()) {
        plan.plan_claim_owners(view, *ordinal, pod);
    }

    // First create the missing pods, then delete the surplus pods, and then update the outdated
    // pods. Each of the first two functions returns false if the later work must wait.
    if !plan.plan_desired_pods(view) {
        return plan;
    }
    if !plan.plan_scale_down(view) {
        return plan;
    }
    if view.rolling_update_settings().is_some() {
        plan.plan_rolling_update(view);
    }
    plan
}

impl ObservedState<'_> {
    fn is_ordered(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }

    /// Returns the ordinals that should have a pod.
    fn desired_ordinals(&self) -> Range<i32> {
        let first = self.spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
        first..first.saturating_add(self.spec.replicas.unwrap_or(1))
    }

    /// Returns the settings for rolling updates, or `None` if the update strategy is `OnDelete`.
    fn rolling_update_settings(&self) -> Option<RollingUpdateStatefulSetStrategy> {
        let strategy = self.spec.update_strategy.as_ref();
        if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
            return None;
        }
        let settings = strategy.and_then(|strategy| strategy.rolling_update.clone());
        Some(settings.unwrap_or_default())
    }

    /// Returns the ordinals whose pods an update replaces. These are the desired ordinals from the
    /// partition upwards.
    fn ordinals_to_update(&self) -> Range<i32> {
        let Range { start, end } = self.desired_ordinals();
        let partition =
            self.rolling_update_settings().and_then(|rolling| rolling.partition).unwrap_or(0);
        start.saturating_add(partition).min(end)..end
    }

    /// Returns whether a missing pod with this `ordinal` is recreated with the old pod template
    /// instead of the new one. All of these conditions must be true:
    ///
    /// - The update strategy has no `rollingUpdate` field.
    /// - The update, which starts at the highest ordinal, has not reached this ordinal yet.
    /// - The update is waiting for an already updated pod to become available.
    fn is_recreated_with_old_template(&self, ordinal: i32) -> bool {
        let has_no_partition = self.spec.update_strategy.as_ref().is_some_and(|strategy| {
            strategy.type_.as_deref() == Some("RollingUpdate") && strategy.rolling_update.is_none()
        });
        if !has_no_partition {
            return false;
        }
        let mut higher_pods =
            self.pods.range(ordinal..self.desired_ordinals().end).map(|(_, pod)| pod);
        let is_next_pod_old =
            higher_pods.next().is_some_and(|pod| pod_revision_name(pod) == self.current_revision);
        is_next_pod_old
            && higher_pods.any(|pod| !self.has_outdated_template(pod) && !self.is_available(pod))
    }

    /// Returns whether an ordered StatefulSet replaces a stuck pod instead of waiting for it. A
    /// stuck pod is outdated and has never run, for example because of a mistyped image name. Such
    /// a pod has no state to lose.
    fn should_replace_stuck_pod(&self, ordinal: i32, pod: &Pod) -> bool {
        let is_candidate = self.is_ordered()
            && self.has_outdated_template(pod)
            && has_never_run(pod)
            && self.rolling_update_settings().is_some()
            && self.ordinals_to_update().contains(&ordinal);
        if !is_candidate {
            return false;
        }
        // The pod has neither the original template nor the desired one. So it was created for a
        // template that the user has since rolled back or corrected. Replace it at once.
        if pod_revision_name(pod) != self.current_revision {
            return true;
        }
        // The pod has the template from before the update, so it is probably just slow and not
        // broken. Replace it in only two cases: all pods with higher ordinals are already updated,
        // or its status shows an error.
        let mut higher_pods = self.pods.range(ordinal + 1..self.desired_ordinals().end);
        let has_update_reached_pod = higher_pods
            .all(|(_, higher)| !self.has_outdated_template(higher) && self.is_available(higher));
        has_update_reached_pod || self.may_start_with_new_template(ordinal, pod)
    }

    /// Returns true if `pod` cannot start, but a replacement with the new template might start.
    fn may_start_with_new_template(&self, ordinal: i32, pod: &Pod) -> bool {
        // If an updated pod has not started either, the new template itself may be broken.
        let mut others = self.pods.range(self.desired_ordinals()).map(|(_, other)| other);
        let is_update_in_doubt =
            others.any(|other| !self.has_outdated_template(other) && has_never_run(other));
        // Check whether a replacement for `pod` would be created from the old pod template too. The
        // replacement would then be stuck in the same way, and the controller would delete and
        // recreate the pod forever.
        let keeps_old_template = self.is_recreated_with_old_template(ordinal + 1);
        cannot_start(pod, self.spec.template.spec.as_ref())
            && !is_update_in_doubt
            && !keeps_old_template
    }

    /// `pod` is outdated and unready. Returns whether its update must wait for another pod of the
    /// StatefulSet.
    ///
    /// `ahead` is the ordinal of that other pod. The other pod is missing or unavailable, and its
    /// turn in the rolling update comes before the turn of `pod`.
    fn must_pod_update_wait_for_ordinal(&self, ahead: i32, pod: &Pod) -> bool {
        let Some(other) = self.pods.get(&ahead) else { return true };
        if !pods::is_active(other) {
            return true;
        }
        // `pod` is outdated. If it does not have the template from before the update either, it
        // comes from an update that the user has since rolled back or corrected.
        let is_abandoned = pod_revision_name(pod) != self.current_revision;
        let is_broken = is_crashing(pod) || cannot_start(pod, self.spec.template.spec.as_ref());
        let needs_repair = is_abandoned && is_broken;
        if self.has_outdated_template(other) {
            // The pod `other` is outdated too. If it still has the template from before the update,
            // it may be unready only because it depends on the broken `pod`. In that case, do not
            // wait for it.
            let was_never_reached = pod_revision_name(other) == self.current_revision;
            return !(needs_repair && was_never_reached);
        }
        // The pod `other` has its turn before `pod`, and it already has the desired template. It
        // may be unready only because it depends on `pod`, and waiting would then never end. So
        // there are two cases without waiting: an abandoned update broke `pod`, or `other` was
        // never replaced before a rollback.
        //
        // If `other` is newer than `pod`, it may have been replaced and may still be starting.
        let is_rollback = self.current_revision == self.update_revision;
        let is_newer = other.metadata.creation_timestamp > pod.metadata.creation_timestamp;
        let was_never_reached = is_rollback && !is_newer;
        !(was_never_reached || needs_repair)
    }

    fn availability(&self, pod: &Pod) -> Availability {
        if meta::is_deleting(&pod.metadata) {
            return Availability::Unready;
        }
        pods::availability(pod, self.min_ready_duration(), self.now)
    }

    fn is_available(&self, pod: &Pod) -> bool {
        self.availability(pod) == Availability::Available
    }

    fn min_ready_duration(&self) -> Duration {
        meta::seconds(self.spec.min_ready_seconds.unwrap_or(0))
    }

    fn has_outdated_template(&self, pod: &Pod) -> bool {
        pod_revision_name(pod) != self.update_revision
    }
}

/// Returns the name of the revision that was used to create the pod. Returns an empty string if the
/// pod lacks the label.
pub(super) fn pod_revision_name(pod: &Pod) -> &str {
    meta::label(&pod.metadata, REVISION_LABEL).unwrap_or_default()
}

impl StatefulSetPlan {
    /// Plans to create or repair the pod of each desired ordinal. Returns whether this pass may
    /// continue with the surplus pods and the outdated pods.
    fn plan_desired_pods(&mut self, view: &ObservedState<'_>) -> bool {
        for ordinal in view.desired_ordinals() {
            let is_available = match view.pods.get(&ordinal) {
                None => {
                    self.plan_create_pod(view, ordinal);
                    false
                }
                Some(pod) => self.plan_existing_pod(view, ordinal, pod),
            };
            let must_wait_for_pod = view.is_ordered() && !is_available;
            let is_plan_full = self.steps.len() >= MAX_PODS_PER_PASS;
            if must_wait_for_pod || is_plan_full {
                return false;
            }
        }
        true
    }

    /// Plans to create the pod with this `ordinal`, unless one of its claims is about to be
    /// deleted together with the previous pod.
    fn plan_create_pod(&mut self, view: &ObservedState<'_>, ordinal: i32) {
        let set_name = meta::name(&view.set.metadata);
        let name = pod_name(set_name, ordinal);
        let has_stale_claim = claim_templates(view.set).iter().any(|template| {
            let claim = (view.find_claim)(&claim_name(set_name, template, ordinal));
            claim.is_some_and(|claim| is_owned_by_previous_pod(view.set, &name, &claim))
        });
        if has_stale_claim {
            return;
        }
        let gets_new_template = view.ordinals_to_update().contains(&ordinal)
            && !view.is_recreated_with_old_template(ordinal);
        let revision = if gets_new_template { view.update_revision } else { view.current_revision };
        self.steps.push(StatefulSetAction::CreatePod(ordinal, revision.to_owned()));
    }

    /// If an existing pod has finished or is stuck, plans to delete it. Otherwise, plans to repair
    /// its claims and labels. Returns whether the pod is available.
    fn plan_existing_pod(
        &mut self,
        view: &ObservedState<'_>,
        ordinal: i32,
        pod: &Arc<Pod>,
    ) -> bool {
        if meta::is_deleting(&pod.metadata) {
            return false;
        }
        if pods::is_terminal(pod) {
            match (view.remaining_back_off)(ordinal) {
                Some(back_off) => self.reconcile_again_after(back_off),
                None => {
                    self.steps.push(StatefulSetAction::DeleteFailedPod(ordinal, Arc::clone(pod)))
                }
            }
            return false;
        }
        if view.should_replace_stuck_pod(ordinal, pod) {
            self.steps.push(StatefulSetAction::DeletePod(Arc::clone(pod)));
            return false;
        }
        let set_name = meta::name(&view.set.metadata);
        let lacks_claim = || {
            let mut templates = claim_templates(view.set).iter();
            templates.any(|template| {
                (view.find_claim)(&claim_name(set_name, template, ordinal)).is_none()
            })
        };
        if pods::phase(pod) == "Pending" && lacks_claim() {
            self.steps.push(StatefulSetAction::CreateClaims(ordinal));
        }
        if !has_identity_labels(pod, ordinal) {
            self.steps.push(StatefulSetAction::RestoreLabels(ordinal, Arc::clone(pod)));
        }
        view.is_available(pod)
    }

    /// Plans to delete the pods whose ordinals are no longer desired. Returns true if the caller
    /// may now go on to plan the rolling update, and false if the scale-down must finish first.
    fn plan_scale_down(&mut self, view: &ObservedState<'_>) -> bool {
        let surplus: Vec<(i32, &Arc<Pod>)> = view
            .pods
            .iter()
            .filter(|(ordinal, _)| !view.desired_ordinals().contains(ordinal))
            .map(|(ordinal, pod)| (*ordinal, pod))
            .collect();
        for (ordinal, pod) in &surplus {
            self.plan_claim_owners(view, *ordinal, pod);
        }
        // An ordered StatefulSet normally deletes a surplus pod only when that pod is available.
        // There are two exceptions:
        //
        // - The unavailable pod with the lowest ordinal is deleted without waiting. For the other
        //   unavailable pods it waits, because the application may need all pods that are left.
        // - A finished pod is deleted without waiting, because it would never become available.
        let may_become_available = |pod: &Pod| !view.is_available(pod) && !pods::is_terminal(pod);
        let lowest_unavailable = surplus.iter().find(|(_, pod)| may_become_available(pod));
        let lowest_unavailable_ordinal = lowest_unavailable.map(|(ordinal, _)| *ordinal);
        for (ordinal, pod) in surplus.iter().rev() {
            let is_deleting = meta::is_deleting(&pod.metadata);
            let must_wait =
                may_become_available(pod) && lowest_unavailable_ordinal != Some(*ordinal);
            if view.is_ordered() && (is_deleting || must_wait) {
                return false;
            }
            if !is_deleting {
                self.steps.push(StatefulSetAction::DeletePod(Arc::clone(pod)));
            }
            if view.is_ordered() {
                return false;
            }
        }
        true
    }

    /// Plans to delete outdated pods, as far as `maxUnavailable` allows. Later passes recreate the
    /// pods with the new template.
    fn plan_rolling_update(&mut self, view: &ObservedState<'_>) {
        let ordinals_to_update = view.ordinals_to_update();
        let desired_replicas = i32::try_from(view.desired_ordinals().len()).unwrap_or(i32::MAX);
        let configured_limit =
            view.rolling_update_settings().and_then(|settings| settings.max_unavailable);
        let max_unavailable = match configured_limit {
            Some(limit) => resolve_int_or_percent(&limit, desired_replicas, Rounding::Down).max(1),
            None => 1,
        };
        let max_unavailable = usize::try_from(max_unavailable).unwrap_or(1);

        // Split the desired ordinals into two lists, `available` and `unavailable`, each with the
        // highest ordinal first. Every unavailable ordinal counts against `maxUnavailable`, even if
        // it has no pod or is below the partition.
        let has_available_pod =
            |ordinal: &i32| view.pods.get(ordinal).is_some_and(|pod| view.is_available(pod));
        let (available, mut unavailable): (Vec<i32>, Vec<i32>) =
            view.desired_ordinals().rev().partition(has_available_pod);

        // The order of `unavailable` decides which pods may be replaced first. Move the ordinals
        // whose pods are already being replaced to the front of that list, so that other pods wait
        // for them.
        //
        // During a rollback, keep the highest ordinals first instead, because the failed update may
        // never have changed the pods with lower ordinals.
        if view.current_revision != view.update_revision {
            let is_not_replaced_yet =
                |pod: &Arc<Pod>| view.has_outdated_template(pod) && pods::is_active(pod);
            unavailable
                .sort_by_key(|ordinal| view.pods.get(ordinal).is_some_and(is_not_replaced_yet));
        }

        let outdated_pod = |ordinal: &i32| {
            if !ordinals_to_update.contains(ordinal) {
                return None;
            }
            view.pods
                .get(ordinal)
                .filter(|pod| view.has_outdated_template(pod) && pods::is_active(pod))
        };

        // First delete the outdated pods that are unready. A pod may have to wait for pods that
        // come before it in the list `unavailable`. Skip the pod if it must wait for
        // `maxUnavailable` or more of them.
        for (position, ordinal) in unavailable.iter().enumerate() {
            let Some(pod) = outdated_pod(ordinal) else { continue };
            let delaying_ordinals = unavailable[..position]
                .iter()
                .filter(|ahead| view.must_pod_update_wait_for_ordinal(**ahead, pod));
            let is_within_limit = delaying_ordinals.take(max_unavailable).count() < max_unavailable;
            // Do not delete a pod here if it is ready but not yet available. It already serves
            // requests, even before its `minReadySeconds` have passed.
            let is_unready = view.availability(pod) == Availability::Unready;
            if is_within_limit && is_unready {
                self.steps.push(StatefulSetAction::DeletePod(Arc::clone(pod)));
            }
        }

        // Then delete as many available outdated pods as the limit still allows.
        let allowed_deletions = max_unavailable.saturating_sub(unavailable.len());
        for pod in available.iter().filter_map(outdated_pod).take(allowed_deletions) {
            self.steps.push(StatefulSetAction::DeletePod(Arc::clone(pod)));
        }
    }

    /// Plans to correct the owner references of the pod's claims, according to the retention
    /// policy.
    fn plan_claim_owners(&mut self, view: &ObservedState<'_>, ordinal: i32, pod: &Pod) {
        let set_name = meta::name(&view.set.metadata);
        let is_surplus = !view.desired_ordinals().contains(&ordinal);
        for template in claim_templates(view.set) {
            let Some(claim) = (view.find_claim)(&claim_name(set_name, template, ordinal)) else {
                continue;
            };
            if let Some(owners) = plan_claim_owner_references(view.set, pod, is_surplus, &claim) {
                self.steps.push(StatefulSetAction::SetClaimOwners(claim, owners));
            }
        }
    }

    fn reconcile_again_after(&mut self, delay: Duration) {
        self.next_pass_in = Some(self.next_pass_in.map_or(delay, |earlier| earlier.min(delay)));
    }
}

/// Computes the StatefulSet's status from its pods. Also returns the time until the next pod
/// becomes available, because the status then changes without a watch event.
pub(super) fn plan_status(view: &ObservedState<'_>) -> (StatefulSetStatus, Option<Duration>) {
    let stored_status = view.set.status.as_ref();
    let mut replicas = 0_i32;
    let mut ready = 0_i32;
    let mut available = 0_i32;
    let mut current = 0_i32;
    let mut updated = 0_i32;
    let increment_if = |counter: &mut i32, condition: bool| {
        *counter = counter.saturating_add(i32::from(condition));
    };
    let mut next_change_in: Option<Duration> = None;
    for pod in view.pods.values() {
        let is_running = pods::phase(pod) == "Running";
        let is_not_terminating = !meta::is_deleting(&pod.metadata);
        increment_if(&mut replicas, true);
        increment_if(&mut ready, is_running && pods::is_ready(pod));
        match pods::availability(pod, view.min_ready_duration(), view.now) {
            Availability::Available => increment_if(&mut available, is_running),
            Availability::In(wait) => {
                next_change_in = Some(next_change_in.map_or(wait, |earlier| earlier.min(wait)))
            }
            Availability::Unready => {}
        }
        increment_if(
            &mut current,
            is_not_terminating && pod_revision_name(pod) == view.current_revision,
        );
        increment_if(
            &mut updated,
            is_not_terminating && pod_revision_name(pod) == view.update_revision,
        );
    }
    let mut status = StatefulSetStatus {
        replicas,
        ready_replicas: Some(ready),
        available_replicas: Some(available),
        current_replicas: Some(current),
        updated_replicas: Some(updated),
        current_revision: Some(view.current_revision.to_owned()),
        update_revision: Some(view.update_revision.to_owned()),
        observed_generation: view.set.metadata.generation,
        collision_count: Some(stored_status.and_then(|status| status.collision_count).unwrap_or(0)),
        conditions: stored_status.and_then(|status| status.conditions.clone()),
    };

    // When the rolling update is complete, the update revision becomes the current revision.
    let desired = view.spec.replicas.unwrap_or(1);
    let are_all_pods_updated_and_ready =
        replicas == desired && ready == desired && updated == desired;
    if view.rolling_update_settings().is_some() && are_all_pods_updated_and_ready {
        status.current_revision = Some(view.update_revision.to_owned());
        status.current_replicas = Some(updated);
    }
    (status, next_change_in)
}
