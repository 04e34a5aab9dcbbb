//! Verdicts for the dashboard's cards. Each is taken from a trace, so both name the same cause.

use serde::Serialize;

use crate::cluster::{Cluster, Key};
use crate::kind::Kind;
use crate::trace::{Answers, DEFAULT_PODS, Scope, State, Step};

/// The cause of an object's trouble.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verdict {
    state: State,
    message: String,
}

/// The objects that have a card: those that can be traced and that no other card owns.
pub fn subjects(cluster: &Cluster) -> Vec<Key> {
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

/// The verdict on an object whose trace has a warning or a failure.
pub fn verdict(cluster: &Cluster, key: &Key, answers: &Answers) -> Option<Verdict> {
    let mut verdicts = of_trace(cluster, key, answers).into_iter();
    verdicts.rfind(|(subject, _)| subject == key).map(|(_, verdict)| verdict)
}

/// The verdicts that follow from one trace: that on its object, and those on objects that have
/// no item in the picture, such as NetworkPolicies. Of several on one object the last counts.
pub fn of_trace(cluster: &Cluster, key: &Key, answers: &Answers) -> Vec<(Key, Verdict)> {
    let Some(scope) = Scope::of(cluster, key, DEFAULT_PODS) else { return Vec::new() };
    let trace = scope.trace_for_card(answers);
    let undrawn_object_of =
        |step: &Step| scope.object_of_step(step).filter(|object| !object.kind.is_drawn());
    let mut verdicts = Vec::new();
    for step in trace.steps.iter().filter(|step| step.state >= State::Warning) {
        if let Some(object) = undrawn_object_of(step) {
            let verdict = Verdict { state: step.state, message: step.message.clone() };
            verdicts.push((Key::new(object.kind, &key.namespace, object.name()), verdict));
        }
    }
    if let Some(last) = trace.steps.last().filter(|_| trace.state >= State::Warning) {
        // No path in the picture leads to such an object, so the card names it.
        let message = match undrawn_object_of(last) {
            Some(_) => format!("{}: {}", last.object, last.message),
            None => last.message.clone(),
        };
        verdicts.push((key.clone(), Verdict { state: last.state, message }));
    }
    verdicts
}
