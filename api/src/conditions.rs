//! Status conditions of all kinds, typed or as JSON: finding, testing and setting them.
//!
//! A list has at most one condition of each type. Its `lastTransitionTime` is the time of the
//! last change of its `status`; a new reason or message does not move it.

use k8s_openapi::api::{apps, autoscaling, batch, certificates, core};
use k8s_openapi::apimachinery::pkg::apis::meta;
use serde_json::Value;

use crate::untyped::{Place as _, text};

/// A condition of any kind.
pub trait Condition {
    /// The aspect that it reports, such as `Ready`.
    fn type_(&self) -> &str;
    /// `True`, `False` or `Unknown`.
    fn status(&self) -> &str;
}

/// A condition that can be written.
pub trait Transition: Condition {
    /// Takes the `lastTransitionTime` of `old`, if that has one.
    fn keep_time(&mut self, old: &Self);
}

/// The condition of this type.
pub fn find<'a, C: Condition>(all: impl IntoIterator<Item = &'a C>, type_: &str) -> Option<&'a C> {
    all.into_iter().find(|condition| condition.type_() == type_)
}

/// Whether the condition of this type has this status.
pub fn has<'a, C: Condition + 'a>(
    all: impl IntoIterator<Item = &'a C>,
    type_: &str,
    status: &str,
) -> bool {
    all.into_iter().any(|condition| condition.type_() == type_ && condition.status() == status)
}

/// Whether the condition of this type is true.
pub fn is_true<'a, C: Condition + 'a>(all: impl IntoIterator<Item = &'a C>, type_: &str) -> bool {
    has(all, type_, "True")
}

/// The status of a condition that holds or not.
pub fn status(holds: bool) -> &'static str {
    if holds { "True" } else { "False" }
}

/// The conditions of a status in JSON.
pub fn of(status: &Value) -> &[Value] {
    status["conditions"].as_array().map_or(&[], Vec::as_slice)
}

/// The conditions of a status in JSON, to change them. Anything but a list becomes an empty one.
pub fn of_mut(status: &mut Value) -> &mut Vec<Value> {
    let all = status.place(&["conditions"]);
    if !all.is_array() {
        *all = Value::Array(Vec::new());
    }
    all.as_array_mut().expect("it is a list by now")
}

/// `new`, with the transition time of its predecessor in `old` if the status is the same.
/// The caller gives `new` the present time.
pub fn keeping_time<C: Transition>(old: &[C], mut new: C) -> C {
    if let Some(old) = find(old, new.type_()).filter(|old| old.status() == new.status()) {
        new.keep_time(old);
    }
    new
}

/// Sets a condition in the place of its predecessor, or else at the end; see [`keeping_time`].
pub fn set<C: Transition>(all: &mut Vec<C>, new: C) {
    let new = keeping_time(all, new);
    match all.iter_mut().find(|old| old.type_() == new.type_()) {
        Some(old) => *old = new,
        None => all.push(new),
    }
}

/// [`set`] for the kinds whose newest condition comes last, as upstream writes them.
pub fn set_last<C: Transition>(all: &mut Vec<C>, new: C) {
    let new = keeping_time(all, new);
    remove(all, new.type_());
    all.push(new);
}

/// Removes the condition of this type.
pub fn remove<C: Condition>(all: &mut Vec<C>, type_: &str) {
    all.retain(|condition| condition.type_() != type_);
}

macro_rules! typed {
    ($($condition:ty),+) => {$(
        impl Condition for $condition {
            fn type_(&self) -> &str {
                &self.type_
            }

            fn status(&self) -> &str {
                &self.status
            }
        }

        impl Transition for $condition {
            fn keep_time(&mut self, old: &Self) {
                // The time is optional in all types but that of `meta`.
                if let Some::<meta::v1::Time>(time) = old.last_transition_time.clone().into() {
                    self.last_transition_time = time.into();
                }
            }
        }
    )+};
}

typed!(
    meta::v1::Condition,
    core::v1::PodCondition,
    core::v1::NodeCondition,
    core::v1::NamespaceCondition,
    core::v1::PersistentVolumeClaimCondition,
    core::v1::ReplicationControllerCondition,
    apps::v1::DeploymentCondition,
    apps::v1::ReplicaSetCondition,
    batch::v1::JobCondition,
    autoscaling::v2::HorizontalPodAutoscalerCondition,
    certificates::v1::CertificateSigningRequestCondition
);

impl Condition for Value {
    fn type_(&self) -> &str {
        text(&self["type"])
    }

    fn status(&self) -> &str {
        text(&self["status"])
    }
}

impl Transition for Value {
    fn keep_time(&mut self, old: &Self) {
        if let (Some(new), time @ Self::String(_)) =
            (self.as_object_mut(), &old[TRANSITION_TIME_FIELD])
        {
            new.insert(TRANSITION_TIME_FIELD.to_owned(), time.clone());
        }
    }
}

const TRANSITION_TIME_FIELD: &str = "lastTransitionTime";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_new_status_moves_the_transition_time() {
        let ready =
            |status, time| json!({"type": "Ready", "status": status, TRANSITION_TIME_FIELD: time});
        let other = json!({"type": "Other"});
        let mut all = vec![ready("True", "first"), other.clone()];
        set(&mut all, ready("True", "second"));
        assert_eq!(all, [ready("True", "first"), other.clone()]);
        set_last(&mut all, ready("False", "third"));
        assert_eq!(all, [other, ready("False", "third")]);
    }
}
