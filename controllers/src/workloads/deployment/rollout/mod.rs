//! Rollout: plans the next size of each ReplicaSet of a Deployment.
//!
//! One call is one step; the next follows when the pods have caught up. All
//! sizes are computed from `spec.replicas` of the sets and their available pods,
//! so no step can take the Deployment below `replicas - maxUnavailable` available
//! pods or above `replicas + maxSurge` pods.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::revision::{self, Sets};
use super::spec::{
    actual, available, is_paused, is_recreate, max_surge, max_unavailable, replicas, serving, size,
    sum,
};
use crate::framework::meta;

/// A set and its new size.
pub(crate) type Resize = (Arc<ReplicaSet>, i32);

/// The next step of a rollout.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    /// Create the new set with this size.
    Create(i32),
    /// Resize these sets.
    Resize(Vec<Resize>),
    /// Wait for pods.
    Wait,
}

/// The next step of the Deployment. Only `Recreate` calls `old_pods_running`: it
/// waits until the last old pod has ended.
pub(crate) fn plan_rollout(
    deployment: &Deployment,
    sets: &Sets,
    old_pods_running: impl FnOnce() -> bool,
) -> Step {
    // Scaling comes before a rollout, and is all that a paused Deployment does.
    if is_paused(deployment) || was_scaled(deployment, sets) {
        let sizes = plan_scale(deployment, sets);
        if is_paused(deployment) || !sizes.is_empty() {
            return resize(sizes);
        }
    }
    if is_recreate(deployment) {
        plan_recreate(deployment, sets, old_pods_running)
    } else {
        plan_rolling(deployment, sets)
    }
}

fn resize(sizes: Vec<Resize>) -> Step {
    if sizes.is_empty() { Step::Wait } else { Step::Resize(sizes) }
}

/// Whether `spec.replicas` changed since the sets were sized. Rolling on would
/// put all new pods into the new set, which may not work.
fn was_scaled(deployment: &Deployment, sets: &Sets) -> bool {
    let mut active = sets.all().filter(|set| size(set) > 0);
    active.any(|set| {
        revision::desired_replicas(set).is_some_and(|desired| desired != replicas(deployment))
    })
}

fn plan_recreate(
    deployment: &Deployment,
    sets: &Sets,
    old_pods_running: impl FnOnce() -> bool,
) -> Step {
    let down: Vec<Resize> =
        sets.old.iter().filter(|set| size(set) > 0).map(|set| (Arc::clone(set), 0)).collect();
    if !down.is_empty() {
        return Step::Resize(down);
    }
    // A set may have pods that the cache does not show yet.
    if !sets.old.iter().all(|set| is_empty(set)) || old_pods_running() {
        return Step::Wait;
    }
    let desired = replicas(deployment);
    match &sets.new {
        None => Step::Create(desired),
        Some(new) if size(new) != desired => Step::Resize(vec![(Arc::clone(new), desired)]),
        Some(_) => Step::Wait,
    }
}

fn plan_rolling(deployment: &Deployment, sets: &Sets) -> Step {
    // Grow the new set as far as `maxSurge` allows.
    let desired = new_set_size(deployment, sets);
    match &sets.new {
        None => Step::Create(desired),
        Some(new) if size(new) != desired => Step::Resize(vec![(Arc::clone(new), desired)]),
        // Then shrink the old sets as far as `maxUnavailable` allows.
        Some(new) => resize(plan_old_sets(deployment, new, sets)),
    }
}

/// As many new pods as the surge leaves room for.
fn new_set_size(deployment: &Deployment, sets: &Sets) -> i32 {
    let desired = replicas(deployment);
    let current = sets.new.as_ref().map_or(0, |new| size(new));
    if current >= desired {
        return desired;
    }
    let total = sum(sets.all().map(|set| size(set)));
    let most = desired.saturating_add(max_surge(deployment));
    let room = most.saturating_sub(total).max(0);
    current.saturating_add(room.min(desired.saturating_sub(current)))
}

/// Shrinks the old sets: first by pods that do not serve, then by as many serving
/// pods as the new ones have replaced.
fn plan_old_sets(deployment: &Deployment, new: &ReplicaSet, sets: &Sets) -> Vec<Resize> {
    let minimum = replicas(deployment).saturating_sub(max_unavailable(deployment));
    let total = sum(sets.all().map(|set| size(set)));
    let new_unavailable = size(new).saturating_sub(serving(new));
    // New pods that are not available yet do not replace old ones.
    let mut excess = total.saturating_sub(minimum).saturating_sub(new_unavailable);
    let total_serving = sum(sets.all().map(|set| serving(set)));

    let mut sizes: Vec<i32> = sets.old.iter().map(|set| size(set)).collect();
    for (set, size) in sets.old.iter().zip(&mut sizes) {
        let idle = size.saturating_sub(serving(set)).clamp(0, excess.max(0));
        *size -= idle;
        excess -= idle;
    }
    let mut spare = total_serving.saturating_sub(minimum).min(excess);
    for size in &mut sizes {
        let step = (*size).min(spare).max(0);
        *size -= step;
        spare -= step;
    }
    let changed = sets.old.iter().zip(sizes).filter(|(set, desired)| size(set) != *desired);
    changed.map(|(set, desired)| (Arc::clone(set), desired)).collect()
}

/// Sizes after a change of `spec.replicas`, possibly during a rollout: each set
/// grows or shrinks in proportion, so that the share of new pods, and with it the
/// risk taken so far, stays the same.
fn plan_scale(deployment: &Deployment, sets: &Sets) -> Vec<Resize> {
    let desired = replicas(deployment);
    let active: Vec<&Arc<ReplicaSet>> = sets.all().filter(|set| size(set) > 0).collect();
    if active.len() <= 1 {
        let latest = sets.new.as_ref().or_else(|| sets.old.last());
        let only = active.first().copied().or(latest);
        return only.into_iter().flat_map(|set| resized(deployment, set, desired)).collect();
    }
    // The rollout is complete; only the old sets are left to shrink.
    if let Some(new) = &sets.new
        && is_saturated(new, desired)
    {
        return sets
            .old
            .iter()
            .filter(|set| size(set) > 0)
            .map(|set| (Arc::clone(set), 0))
            .collect();
    }
    if is_recreate(deployment) {
        return Vec::new();
    }
    scale_in_proportion(deployment, active)
}

fn is_saturated(set: &ReplicaSet, desired: i32) -> bool {
    revision::desired_replicas(set) == Some(desired)
        && size(set) == desired
        && available(set) == desired
}

fn scale_in_proportion(deployment: &Deployment, mut active: Vec<&Arc<ReplicaSet>>) -> Vec<Resize> {
    let desired = replicas(deployment);
    let total = sum(active.iter().map(|set| size(set)));
    let most = desired.saturating_add(max_surge(deployment));
    let allowed = if desired > 0 { most } else { 0 };
    let to_add = allowed.saturating_sub(total);
    // Largest first. Among equals the newer one grows and the older shrinks.
    active.sort_by(|one, two| {
        let by_age = one.metadata.creation_timestamp.cmp(&two.metadata.creation_timestamp);
        size(two).cmp(&size(one)).then(if to_add > 0 { by_age.reverse() } else { by_age })
    });
    let mut added = 0;
    let mut sizes = Vec::with_capacity(active.len());
    for set in &active {
        let left = to_add.saturating_sub(added);
        let part = match left {
            0 => 0,
            1.. => share(set, deployment).min(left),
            _ => share(set, deployment).max(left),
        };
        added = added.saturating_add(part);
        sizes.push(size(set).saturating_add(part));
    }
    // The largest set gets the rest from rounding.
    if let Some(first) = sizes.first_mut() {
        *first = first.saturating_add(to_add.saturating_sub(added)).max(0);
    }
    active.iter().zip(sizes).flat_map(|(set, desired)| resized(deployment, set, desired)).collect()
}

/// The change of size that keeps a set's share of the Deployment.
fn share(set: &ReplicaSet, deployment: &Deployment) -> i32 {
    let desired = replicas(deployment);
    if desired == 0 {
        return size(set).saturating_neg();
    }
    let reported = deployment.status.as_ref().and_then(|status| status.replicas).unwrap_or(0);
    let before = revision::max_replicas(set).unwrap_or(reported);
    if before <= 0 {
        return 0;
    }
    let most = desired.saturating_add(max_surge(deployment));
    let after = f64::from(size(set)) * f64::from(most) / f64::from(before);
    // A value out of range saturates.
    #[allow(clippy::cast_possible_truncation)]
    let after = after.round() as i32;
    after.saturating_sub(size(set))
}

/// The resize, unless size and its annotations are right already.
fn resized(deployment: &Deployment, set: &Arc<ReplicaSet>, desired: i32) -> Option<Resize> {
    let annotated = revision::size_annotations(deployment)
        .iter()
        .all(|(name, value)| meta::annotation(&set.metadata, name) == Some(value.as_str()));
    (size(set) != desired || !annotated).then(|| (Arc::clone(set), desired))
}

/// Old sets beyond `revisionHistoryLimit`, the oldest revision first. A set stays
/// while it has or gets pods, or while its controller has not observed it.
pub(crate) fn plan_cleanup(deployment: &Deployment, sets: &Sets) -> Vec<Arc<ReplicaSet>> {
    let limit = deployment.spec.as_ref().and_then(|spec| spec.revision_history_limit);
    let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else {
        return Vec::new();
    };
    let mut old: Vec<_> = sets.old.iter().filter(|set| !meta::is_deleting(&set.metadata)).collect();
    old.sort_by_key(|set| revision::revision_of(&set.metadata));
    let surplus = old.len().saturating_sub(limit);
    old.into_iter().take(surplus).filter(|set| is_empty(set)).cloned().collect()
}

fn is_empty(set: &ReplicaSet) -> bool {
    let observed = set.status.as_ref().and_then(|status| status.observed_generation).unwrap_or(0);
    size(set) == 0 && actual(set) == 0 && observed >= set.metadata.generation.unwrap_or(0)
}

#[cfg(test)]
mod tests;
