//! Computes the verdicts on the dashboard's cards. A verdict explains why an object is unhealthy.
//!
//! Each verdict is taken from a trace, so that the card and the trace report the same cause.

use serde::Serialize;

use crate::cluster::{Cluster, Key};
use crate::kind::Kind;
use crate::trace::{Answers, DEFAULT_PODS, Scope, State, Step};

/// The reason why an object is unhealthy, as the object's card in the dashboard shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verdict {
    state: State,
    message: String,
}

/// Returns the objects that have a card in the dashboard. These are the traceable objects that are
/// not owned by another traceable object.
pub fn subjects(cluster: &Cluster) -> Vec<Key> {
    // A route reaches its pods through Services, a Deployment through ReplicaSets, and a CronJob
    // through Jobs. An object's health can be judged only if the user may also read these objects
    // in between.
    let is_visible = |kind: Kind| {
        let next_kind = if kind.is_route() { Some(Kind::Service) } else { kind.intermediate() };
        kind.is_traceable()
            && kind.is_drawn()
            && next_kind.is_none_or(|next_kind| cluster.may_read(next_kind))
    };
    let has_card = |kind: &str| Kind::named(kind).is_some_and(Kind::is_traceable);
    (Kind::ALL.iter().filter(|kind| is_visible(**kind)))
        .flat_map(|kind| cluster.list(*kind, ""))
        .filter(|object| object.controller_reference().is_none_or(|owner| !has_card(&owner.kind)))
        .map(|object| Key::new(object.kind, &object.metadata.namespace, object.name()))
        .collect()
}

/// Returns the reason why the object `key` is unhealthy, or `None` if the checks of
/// `skiffctl trace` find no warning and no failure.
#[cfg(test)]
pub(crate) fn verdict(cluster: &Cluster, key: &Key, answers: &Answers) -> Option<Verdict> {
    let mut verdicts = of_trace(cluster, key, answers).into_iter();
    verdicts.rfind(|(subject, _)| subject == key).map(|(_, verdict)| verdict)
}

/// Runs the checks of `skiffctl trace` on the object `key`. Returns each object that they find
/// unhealthy, with the reason (a `Verdict`).
///
/// The result can include the object `key` itself, and related objects that the dashboard does not
/// draw, such as NetworkPolicies. If an object appears several times, its last entry applies.
pub fn of_trace(cluster: &Cluster, key: &Key, answers: &Answers) -> Vec<(Key, Verdict)> {
    let Some(scope) = Scope::of(cluster, key, DEFAULT_PODS) else { return Vec::new() };
    let trace = scope.trace_for_dashboard(answers);
    let undrawn_object_of =
        |step: &Step| scope.object_of_trace_step(step).filter(|object| !object.kind.is_drawn());
    let mut verdicts = Vec::new();
    for step in trace.steps.iter().filter(|step| step.state >= State::Warning) {
        if let Some(object) = undrawn_object_of(step) {
            let verdict = Verdict { state: step.state, message: step.message.clone() };
            verdicts.push((Key::new(object.kind, &key.namespace, object.name()), verdict));
        }
    }
    if let Some(last) = trace.steps.last().filter(|_| trace.state >= State::Warning) {
        // The problem may be caused by an object that the dashboard does not draw, such as a
        // NetworkPolicy. The user cannot see that object, so put its name into the message.
        let message = match undrawn_object_of(last) {
            Some(_) => format!("{}: {}", last.object, last.message),
            None => last.message.clone(),
        };
        verdicts.push((key.clone(), Verdict { state: last.state, message }));
    }
    verdicts
}
