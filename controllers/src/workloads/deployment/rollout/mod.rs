//! Plans the next step of a Deployment's rollout, which is the next size of each ReplicaSet.
//!
//! A rollout must replace all pods, and the application should stay available during this time. A
//! rolling update therefore replaces a few pods at a time, within two limits:
//!
//! - No step raises the total number of pods above `replicas + maxSurge`.
//! - No step lowers the number of available pods below `replicas - maxUnavailable`.
//!
//! For example, take 3 replicas with a `maxSurge` of 1 and a `maxUnavailable` of 0. The sizes of
//! the old and the new ReplicaSet change as follows. The old ReplicaSet shrinks only after another
//! new pod has become available.
//!
//! ```text
//! old  3  3  2  2  1  1  0
//! new  0  1  1  2  2  3  3
//! ```
//!
//! Each call plans one step. It uses the `spec.replicas` of the ReplicaSets and their available
//! pods, so it needs no memory of earlier steps.
//!
//! This file also plans the strategy `Recreate`, the scaling of a Deployment, and the deletion of
//! old ReplicaSets.

use std::cmp::Ordering;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::revision::{self, OwnedReplicaSets};
use super::spec::{
    available_pod_count, desired_pod_count, is_paused, live_pod_count, max_total_pod_count,
    max_unavailable, replica_set_size, saturating_sum, serving_pod_count, uses_recreate_strategy,
};
use crate::framework::meta;

/// The next step of a rollout.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum RolloutStep {
    /// Create the new ReplicaSet with this number of replicas.
    Create(i32),
    /// Change the sizes of these existing ReplicaSets.
    Resize(Vec<Resize>),
    /// Change no ReplicaSet. The rollout is complete, is paused, or waits for pods.
    Wait,
}

/// A planned change of one ReplicaSet's `spec.replicas`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Resize {
    /// The ReplicaSet as it is before the change.
    pub(crate) replica_set: Arc<ReplicaSet>,
    /// The number of replicas that the ReplicaSet must have after the change.
    pub(crate) replicas: i32,
}

impl Resize {
    fn new(replica_set: &Arc<ReplicaSet>, replicas: i32) -> Self {
        Self { replica_set: Arc::clone(replica_set), replicas }
    }
}

/// Decides which ReplicaSet of a Deployment must be created or resized next.
///
/// The callback `old_pods_running` must return true if any pod with an earlier pod template has not
/// stopped yet. It is called only for the strategy `Recreate`.
pub(crate) fn plan_rollout(
    deployment: &Deployment,
    replica_sets: &OwnedReplicaSets,
    old_pods_running: impl FnOnce() -> bool,
) -> RolloutStep {
    // A paused Deployment can still be scaled, but its rollout does not continue.
    if is_paused(deployment) {
        return resize_or_wait(plan_scale(deployment, replica_sets));
    }

    // Apply a change of `spec.replicas` before the rollout continues. The rollout would put all
    // additional pods into the new ReplicaSet, whose template may be broken.
    if was_scaled(deployment, replica_sets) {
        let resizes = plan_scale(deployment, replica_sets);
        if !resizes.is_empty() {
            return RolloutStep::Resize(resizes);
        }
    }

    if uses_recreate_strategy(deployment) {
        plan_recreate(deployment, replica_sets, old_pods_running)
    } else {
        plan_rolling_update(deployment, replica_sets)
    }
}

/// Returns the step that applies `resizes`, or the step `Wait` if the list is empty.
fn resize_or_wait(resizes: Vec<Resize>) -> RolloutStep {
    if resizes.is_empty() { RolloutStep::Wait } else { RolloutStep::Resize(resizes) }
}

/// Plans the next step of the strategy `RollingUpdate`, which replaces a few pods at a time.
fn plan_rolling_update(deployment: &Deployment, replica_sets: &OwnedReplicaSets) -> RolloutStep {
    // First, grow the new ReplicaSet as far as `maxSurge` allows.
    let next_size = next_size_of_new_replica_set(deployment, replica_sets);
    let Some(new) = &replica_sets.new else { return RolloutStep::Create(next_size) };
    if replica_set_size(new) != next_size {
        return RolloutStep::Resize(vec![Resize::new(new, next_size)]);
    }

    // If the new ReplicaSet cannot grow, shrink the old ones as far as `maxUnavailable` allows.
    resize_or_wait(plan_scale_down_of_old_replica_sets(deployment, new, replica_sets))
}

/// Returns the largest size that `maxSurge` allows for the new ReplicaSet now. The result is never
/// above the Deployment's `spec.replicas`.
fn next_size_of_new_replica_set(deployment: &Deployment, replica_sets: &OwnedReplicaSets) -> i32 {
    let desired = desired_pod_count(deployment);
    let current_size = match &replica_sets.new {
        Some(new) => replica_set_size(new),
        None => 0,
    };
    if current_size >= desired {
        return desired;
    }

    // Add the missing pods to the new ReplicaSet. But all ReplicaSets together must not exceed
    // `replicas + maxSurge` pods.
    let missing = desired.saturating_sub(current_size);
    let total_size = replica_sets.sum_over_all(replica_set_size);
    let room = max_total_pod_count(deployment).saturating_sub(total_size).max(0);
    current_size.saturating_add(missing.min(room))
}

/// Decides how many replicas can be removed from each old ReplicaSet. At most `maxUnavailable` pods
/// may be unavailable. The result lists only the ReplicaSets whose `spec.replicas` changes.
fn plan_scale_down_of_old_replica_sets(
    deployment: &Deployment,
    new: &ReplicaSet,
    replica_sets: &OwnedReplicaSets,
) -> Vec<Resize> {
    // Compute how many old pods may be removed in total. A new pod that is not available yet
    // cannot replace an old pod.
    let min_available = desired_pod_count(deployment).saturating_sub(max_unavailable(deployment));
    let total_size = replica_sets.sum_over_all(replica_set_size);
    let new_unavailable = replica_set_size(new).saturating_sub(serving_pod_count(new));
    let mut removable = total_size.saturating_sub(min_available).saturating_sub(new_unavailable);

    // First remove the old pods that are not serving, because this does not reduce availability.
    let mut reduced_sizes: Vec<i32> = Vec::with_capacity(replica_sets.old.len());
    for replica_set in &replica_sets.old {
        let size = replica_set_size(replica_set);
        let not_serving = size.saturating_sub(serving_pod_count(replica_set));
        let removed = not_serving.clamp(0, removable.max(0));
        removable -= removed;
        reduced_sizes.push(size - removed);
    }

    // The unavailable old pods were removed above. Now also remove available old pods, as long as
    // `replicas - maxUnavailable` pods stay available.
    let total_serving = replica_sets.sum_over_all(serving_pod_count);
    let mut removable_serving = total_serving.saturating_sub(min_available).min(removable);
    let mut resizes = Vec::new();
    for (replica_set, reduced_size) in replica_sets.old.iter().zip(reduced_sizes) {
        let removed = reduced_size.min(removable_serving).max(0);
        removable_serving -= removed;

        let next_size = reduced_size - removed;
        if next_size != replica_set_size(replica_set) {
            resizes.push(Resize::new(replica_set, next_size));
        }
    }
    resizes
}

/// Plans the next step of the strategy `Recreate`, which stops all old pods before it creates any
/// new pod.
fn plan_recreate(
    deployment: &Deployment,
    replica_sets: &OwnedReplicaSets,
    old_pods_running: impl FnOnce() -> bool,
) -> RolloutStep {
    // First, scale all old ReplicaSets to zero.
    let resizes = plan_zero_size_for_old_replica_sets(replica_sets);
    if !resizes.is_empty() {
        return RolloutStep::Resize(resizes);
    }

    // Then wait until all old pods have stopped. Check the status of each ReplicaSet too, because
    // a ReplicaSet may have pods that the pod cache does not show yet.
    let all_scaled_to_zero = replica_sets.old.iter().all(|old| is_fully_scaled_to_zero(old));
    if !all_scaled_to_zero || old_pods_running() {
        return RolloutStep::Wait;
    }

    // Finally, give the new ReplicaSet all replicas at once.
    let desired = desired_pod_count(deployment);
    let Some(new) = &replica_sets.new else { return RolloutStep::Create(desired) };
    if replica_set_size(new) != desired {
        return RolloutStep::Resize(vec![Resize::new(new, desired)]);
    }
    RolloutStep::Wait
}

/// Plans a size of zero for each old ReplicaSet that still requests pods.
fn plan_zero_size_for_old_replica_sets(replica_sets: &OwnedReplicaSets) -> Vec<Resize> {
    let mut resizes = Vec::new();
    for replica_set in &replica_sets.old {
        if replica_set_size(replica_set) > 0 {
            resizes.push(Resize::new(replica_set, 0));
        }
    }
    resizes
}

/// Returns true if the ReplicaSet has finished scaling to zero: both `spec.replicas` and
/// `status.replicas` are 0, and the status belongs to the current spec.
fn is_fully_scaled_to_zero(replica_set: &ReplicaSet) -> bool {
    let status = replica_set.status.as_ref();
    let observed_generation = status.and_then(|status| status.observed_generation).unwrap_or(0);
    let status_is_current = observed_generation >= replica_set.metadata.generation.unwrap_or(0);
    replica_set_size(replica_set) == 0 && live_pod_count(replica_set) == 0 && status_is_current
}

/// Returns true if the Deployment's `spec.replicas` has changed since one of its active
/// ReplicaSets was last resized.
fn was_scaled(deployment: &Deployment, replica_sets: &OwnedReplicaSets) -> bool {
    let desired = desired_pod_count(deployment);
    replica_sets.active().any(|replica_set| {
        let previously_desired = revision::annotated_desired_replicas(replica_set);
        previously_desired.is_some_and(|previous| previous != desired)
    })
}

/// Plans the sizes of the ReplicaSets after the Deployment's `spec.replicas` has changed. This
/// change can also happen in the middle of a rollout.
fn plan_scale(deployment: &Deployment, replica_sets: &OwnedReplicaSets) -> Vec<Resize> {
    let desired = desired_pod_count(deployment);
    let active: Vec<&Arc<ReplicaSet>> = replica_sets.active().collect();

    // Usually only one ReplicaSet is active, and this ReplicaSet gets all replicas. If none is
    // active, the latest ReplicaSet gets all replicas.
    if active.len() <= 1 {
        let latest = replica_sets.new.as_ref().or_else(|| replica_sets.old.last());
        let Some(replica_set) = active.first().copied().or(latest) else { return Vec::new() };
        return Vec::from_iter(plan_resize_if_outdated(deployment, replica_set, desired));
    }

    // If the new ReplicaSet already has all desired pods, the old pods are no longer needed.
    if let Some(new) = &replica_sets.new
        && has_all_desired_pods(new, desired)
    {
        return plan_zero_size_for_old_replica_sets(replica_sets);
    }

    // Only a rolling update divides the replicas between several ReplicaSets.
    if uses_recreate_strategy(deployment) {
        return Vec::new();
    }
    plan_proportional_scale(deployment, active)
}

/// Returns true if the ReplicaSet has exactly `desired` replicas, and all of them are available.
/// Its annotation `desired-replicas` must also be `desired`. This shows that the ReplicaSet was
/// last resized for the Deployment's current number of replicas.
fn has_all_desired_pods(replica_set: &ReplicaSet, desired: i32) -> bool {
    revision::annotated_desired_replicas(replica_set) == Some(desired)
        && replica_set_size(replica_set) == desired
        && available_pod_count(replica_set) == desired
}

/// Scales all `active` ReplicaSets by the same factor. The share of pods with the new template
/// stays the same, so scaling does not increase the risk of an unfinished rollout.
fn plan_proportional_scale(
    deployment: &Deployment,
    mut active: Vec<&Arc<ReplicaSet>>,
) -> Vec<Resize> {
    // Compute how many pods to add in total. A negative number means that pods are removed.
    let current_total =
        saturating_sum(active.iter().map(|replica_set| replica_set_size(replica_set)));
    let allowed_total =
        if desired_pod_count(deployment) > 0 { max_total_pod_count(deployment) } else { 0 };
    let total_change = allowed_total.saturating_sub(current_total);

    // Handle the largest ReplicaSet first. If two sizes are equal, prefer to add pods to the newer
    // ReplicaSet, and to remove pods from the older ReplicaSet.
    active.sort_by(|left, right| {
        let larger_first = replica_set_size(right).cmp(&replica_set_size(left));
        let older_first = left.metadata.creation_timestamp.cmp(&right.metadata.creation_timestamp);
        let by_age = if total_change > 0 { older_first.reverse() } else { older_first };
        larger_first.then(by_age)
    });

    // Divide the pods to add or remove (`total_change`) among the ReplicaSets, in proportion to
    // their sizes. Never add or remove more than `total_change` pods in total.
    let mut distributed: i32 = 0;
    let mut next_sizes = Vec::with_capacity(active.len());
    for replica_set in &active {
        let remaining = total_change.saturating_sub(distributed);
        let change = match remaining.cmp(&0) {
            Ordering::Equal => 0,
            Ordering::Greater => proportional_size_change(replica_set, deployment).min(remaining),
            Ordering::Less => proportional_size_change(replica_set, deployment).max(remaining),
        };
        distributed = distributed.saturating_add(change);
        next_sizes.push(replica_set_size(replica_set).saturating_add(change));
    }

    // Rounding may leave some of the pods to add or remove unassigned. Assign them to the largest
    // ReplicaSet.
    if let Some(largest_size) = next_sizes.first_mut() {
        let remaining = total_change.saturating_sub(distributed);
        *largest_size = largest_size.saturating_add(remaining).max(0);
    }

    let mut resizes = Vec::new();
    for (replica_set, next_size) in active.iter().zip(next_sizes) {
        if let Some(resize) = plan_resize_if_outdated(deployment, replica_set, next_size) {
            resizes.push(resize);
        }
    }
    resizes
}

/// Returns how many pods the ReplicaSet must gain to keep its share of the scaled Deployment. A
/// negative result means that the ReplicaSet must lose pods.
fn proportional_size_change(replica_set: &ReplicaSet, deployment: &Deployment) -> i32 {
    let size = replica_set_size(replica_set);
    if desired_pod_count(deployment) == 0 {
        return size.saturating_neg();
    }

    // An annotation records the Deployment's maximum number of pods before the scaling. If the
    // annotation is missing, use the number of pods in the Deployment's status.
    let reported_total = deployment.status.as_ref().and_then(|status| status.replicas).unwrap_or(0);
    let previous_max = revision::annotated_max_replicas(replica_set).unwrap_or(reported_total);
    if previous_max <= 0 {
        return 0;
    }

    // Scale the ReplicaSet by the same factor as the Deployment's maximum number of pods.
    let current_max = max_total_pod_count(deployment);
    let exact_size = f64::from(size) * f64::from(current_max) / f64::from(previous_max);
    // The cast is safe, because a value outside the range of `i32` becomes the nearest limit.
    #[allow(clippy::cast_possible_truncation)]
    let next_size = exact_size.round() as i32;
    next_size.saturating_sub(size)
}

/// Plans to give the ReplicaSet the size `next_size`. Returns `None` if the ReplicaSet already has
/// this size, and its annotations already record the Deployment's current size.
fn plan_resize_if_outdated(
    deployment: &Deployment,
    replica_set: &Arc<ReplicaSet>,
    next_size: i32,
) -> Option<Resize> {
    let desired_annotations = revision::replica_count_annotations(deployment);
    let annotations_are_current = desired_annotations
        .iter()
        .all(|(name, value)| meta::annotation(&replica_set.metadata, name) == Some(value.as_str()));
    if replica_set_size(replica_set) == next_size && annotations_are_current {
        return None;
    }
    Some(Resize::new(replica_set, next_size))
}

/// Returns the old ReplicaSets to delete because they exceed the `revisionHistoryLimit`. The
/// ReplicaSet with the lowest revision number comes first.
pub(crate) fn plan_cleanup(
    deployment: &Deployment,
    replica_sets: &OwnedReplicaSets,
) -> Vec<Arc<ReplicaSet>> {
    // If the limit is missing or negative, keep all old ReplicaSets.
    let limit = deployment.spec.as_ref().and_then(|spec| spec.revision_history_limit);
    let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else {
        return Vec::new();
    };

    // Terminating ReplicaSets do not count towards `revisionHistoryLimit`.
    let mut history: Vec<_> =
        replica_sets.old.iter().filter(|old| !meta::is_deleting(&old.metadata)).collect();
    history.sort_by_key(|old| revision::revision_of(&old.metadata));
    let surplus_count = history.len().saturating_sub(limit);
    let surplus = history.into_iter().take(surplus_count);

    // Of the ReplicaSets beyond `revisionHistoryLimit`, delete only those that have finished
    // scaling to zero: `spec.replicas` is 0, and an up-to-date status shows no pods.
    surplus.filter(|old| is_fully_scaled_to_zero(old)).cloned().collect()
}

#[cfg(test)]
mod tests;
