//! Rolling updates: chooses the nodes whose outdated pod is replaced now. Pure.
//!
//! Without `maxSurge` an old pod is deleted, and the next pass creates the new one. With it
//! the new pod is created beside the old one, which goes when the new one is available. Old
//! pods that do not serve need no permission.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::Plan;
use crate::deployment::{Rounding, scaled};

/// Numbers of nodes that limit an update.
#[derive(Clone, Copy)]
pub(super) struct Nodes {
    /// Eligible nodes.
    pub(super) desired: i32,
    /// Eligible nodes without an available pod.
    pub(super) unavailable: i32,
    /// Tainted nodes with a new pod that is not available. The status leaves them out, but
    /// the new version may be what took them down.
    pub(super) stranded: i32,
}

pub(super) struct Outdated<'a> {
    pub(super) node: &'a str,
    pub(super) pod: &'a Arc<Pod>,
    pub(super) is_available: bool,
    pub(super) successor: Successor,
}

/// The state of the second pod on a node.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Successor {
    Missing,
    /// It starts, has failed or is being deleted.
    Unavailable,
    Available,
}

/// Whether a node may have an old and a new pod at once.
pub(super) fn surges(set: &DaemonSet) -> bool {
    limits(set, 1).is_some_and(|(_, surge)| surge > 0)
}

/// Adds the next steps of the update to `plan`.
pub(super) fn plan_update(
    plan: &mut Plan,
    set: &DaemonSet,
    Nodes { desired, unavailable, stranded }: Nodes,
    outdated: &[Outdated<'_>],
) {
    let Some((max_unavailable, max_surge)) = limits(set, desired) else { return };
    let (serving, idle): (Vec<_>, Vec<_>) = outdated.iter().partition(|one| one.is_available);
    let count = |number: i32| usize::try_from(number).unwrap_or(0);
    if max_surge == 0 {
        let spare =
            count(max_unavailable.max(1).saturating_sub(unavailable).saturating_sub(stranded));
        let replaced = idle.into_iter().chain(serving.into_iter().take(spare));
        return plan.delete.extend(replaced.map(|one| Arc::clone(one.pod)));
    }
    let surging = serving.iter().filter(|one| one.successor == Successor::Unavailable).count();
    let waiting = serving.iter().filter(|one| one.successor == Successor::Missing);
    let spare = count(max_surge.saturating_sub(stranded)).saturating_sub(surging);
    plan.create.extend(waiting.take(spare).map(|one| one.node.to_owned()));
    let replaced = serving.into_iter().filter(|one| one.successor == Successor::Available);
    plan.delete.extend(idle.into_iter().chain(replaced).map(|one| Arc::clone(one.pod)));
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
