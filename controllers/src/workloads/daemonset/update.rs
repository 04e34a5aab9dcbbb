//! Rolling updates: chooses the nodes whose outdated pod is replaced now. Pure.
//!
//! Without `maxSurge` an old pod is deleted, and the next pass creates the new one. With it
//! the new pod is created beside the old one, which goes when the new one is available. Old
//! pods that do not serve need no permission.
//!
//! Tainted nodes lose their old pods and get no new ones. The status leaves them out, but
//! they count against the limits: the update may be what took them down.
//!
//! Unlike in Kubernetes, only the label `controller-revision-hash` marks a pod as updated.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::plan::Plan;
use crate::framework::pods::Availability::{self, Available, Unready};
use crate::workloads::deployment::{Rounding, scaled};

/// A node that has a pod of the set, or should have one.
pub(super) struct Slot<'a> {
    pub(super) node: &'a str,
    /// Whether it gets new pods.
    pub(super) is_eligible: bool,
    /// Whether no pod has to go before another one is created.
    pub(super) is_clear: bool,
    /// Its live pod of an earlier template.
    pub(super) old: Option<(&'a Arc<Pod>, Availability)>,
    /// The state of its live pod of the current template.
    pub(super) new: Option<Availability>,
}

impl Slot<'_> {
    fn serves(&self) -> bool {
        self.new == Some(Available) || matches!(self.old, Some((_, Available)))
    }
}

/// Whether a node may have an old and a new pod at once.
pub(super) fn surges(set: &DaemonSet) -> bool {
    limits(set, 1).is_some_and(|(_, surge)| surge > 0)
}

/// Adds the next steps of the update to `plan`.
pub(super) fn plan_update(plan: &mut Plan, set: &DaemonSet, desired: i32, slots: &[Slot<'_>]) {
    let count = |number: i32| usize::try_from(number).unwrap_or(0);
    match limits(set, desired.max(1)) {
        Some((max_unavailable, 0)) => plan_replace(plan, count(max_unavailable).max(1), slots),
        Some((_, max_surge)) => plan_surge(plan, count(max_surge), slots),
        None => {}
    }
}

fn plan_replace(plan: &mut Plan, max_unavailable: usize, slots: &[Slot<'_>]) {
    let spare = max_unavailable.saturating_sub(slots.iter().filter(|slot| !slot.serves()).count());
    let (serving, idle): (Vec<_>, Vec<_>) =
        slots.iter().filter_map(|slot| slot.old).partition(|(_, state)| *state == Available);
    let replaced = idle.into_iter().chain(serving.into_iter().take(spare));
    plan.delete.extend(replaced.map(|(pod, _)| Arc::clone(pod)));
}

fn plan_surge(plan: &mut Plan, max_surge: usize, slots: &[Slot<'_>]) {
    let mut surging = 0;
    let mut waiting = Vec::new();
    let mut leaving = Vec::new();
    for slot in slots {
        let is_starting = slot.new.map_or(!slot.is_clear, |new| new != Available);
        surging += usize::from(is_starting && (slot.old.is_some() || !slot.is_eligible));
        let Some((pod, old)) = slot.old else { continue };
        match (old, slot.new) {
            (Unready, Some(_)) | (_, Some(Available)) => plan.delete.push(Arc::clone(pod)),
            _ if is_starting => {}
            (Available, _) if slot.is_eligible => waiting.push(slot.node.to_owned()),
            _ if slot.is_eligible => plan.create.push(slot.node.to_owned()),
            (Available, _) => leaving.push(Arc::clone(pod)),
            _ => plan.delete.push(Arc::clone(pod)),
        }
    }
    plan.create.extend(waiting.into_iter().take(max_surge.saturating_sub(surging)));
    // A pod on a tainted node stands in for one that is missing elsewhere.
    let missing = slots.iter().filter(|slot| slot.is_eligible && !slot.serves()).count();
    plan.delete.extend(leaving.into_iter().skip(missing));
}

/// `maxUnavailable` and `maxSurge` for this many nodes; `None` if users replace the pods.
fn limits(set: &DaemonSet, desired: i32) -> Option<(i32, i32)> {
    let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
    if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
        return None;
    }
    let Some(rolling) = strategy.and_then(|strategy| strategy.rolling_update.as_ref()) else {
        return Some((1, 0));
    };
    let of = |bound: &Option<IntOrString>| {
        bound.as_ref().map_or(0, |bound| scaled(bound, desired, Rounding::Up))
    };
    Some((of(&rolling.max_unavailable), of(&rolling.max_surge)))
}
