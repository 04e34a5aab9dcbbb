//! Helpers that find, test and set the status conditions of objects. They work on typed conditions
//! and on JSON.
//!
//! A list has at most one condition of each type. A condition's `lastTransitionTime` is the time at
//! which its `status` last changed. A new reason or message does not change that time.

use k8s_openapi::api::{apps, autoscaling, batch, certificates, core};
use k8s_openapi::apimachinery::pkg::apis::meta;
use serde_json::Value;

use crate::untyped::{Place as _, text};

/// Read access to a status condition, for objects of any kind.
pub trait Condition {
    /// The type of the condition, such as `Ready`.
    fn type_(&self) -> &str;
    /// The status of the condition: `True`, `False` or `Unknown`.
    fn status(&self) -> &str;
}

/// A status condition whose `lastTransitionTime` can be changed.
pub trait Transition: Condition {
    /// Copies `lastTransitionTime` from the condition `old`. Does nothing if `old` has no such
    /// time.
    fn keep_time(&mut self, old: &Self);
}

/// Finds the condition with the given type in a list of conditions.
pub fn find<'a, C: Condition>(all: impl IntoIterator<Item = &'a C>, type_: &str) -> Option<&'a C> {
    all.into_iter().find(|condition| condition.type_() == type_)
}

/// Whether the list of status conditions `all` has a condition with this type and status, such as
/// `Ready` and `False`.
pub fn has<'a, C: Condition + 'a>(
    all: impl IntoIterator<Item = &'a C>,
    type_: &str,
    status: &str,
) -> bool {
    all.into_iter().any(|condition| condition.type_() == type_ && condition.status() == status)
}

/// Whether the list has a condition with the given type and the status `True`.
pub fn is_true<'a, C: Condition + 'a>(all: impl IntoIterator<Item = &'a C>, type_: &str) -> bool {
    has(all, type_, "True")
}

/// Returns the text for the `status` field of a Kubernetes condition: `"True"` if `holds` is true,
/// and otherwise `"False"`.
pub fn status(holds: bool) -> &'static str {
    if holds { "True" } else { "False" }
}

/// Returns the conditions of an object, given the object's `status` as JSON. The result is empty if
/// `status.conditions` is missing.
pub fn of(status: &Value) -> &[Value] {
    status["conditions"].as_array().map_or(&[], Vec::as_slice)
}

/// Returns the conditions of an object as a mutable list, given the object's `status` as JSON. If
/// `status.conditions` is missing or is not a list, it is first set to an empty list.
pub fn of_mut(status: &mut Value) -> &mut Vec<Value> {
    let all = status.place(&["conditions"]);
    if !all.is_array() {
        *all = Value::Array(Vec::new());
    }
    all.as_array_mut().expect("it is a list by now")
}

/// Returns the condition `new` with the correct `lastTransitionTime`.
///
/// The caller must set the time in `new` to the current time. If `old` has a condition with the
/// same type and status, nothing has changed. The result then gets the time of that old condition.
pub fn keeping_time<C: Transition>(old: &[C], mut new: C) -> C {
    if let Some(old) = find(old, new.type_()).filter(|old| old.status() == new.status()) {
        new.keep_time(old);
    }
    new
}

/// Replaces the condition that has the same type as `new`. Appends `new` if the list has no such
/// condition. The transition time is kept if the status is unchanged; see [`keeping_time`].
pub fn set<C: Transition>(all: &mut Vec<C>, new: C) {
    let new = keeping_time(all, new);
    match all.iter_mut().find(|old| old.type_() == new.type_()) {
        Some(old) => *old = new,
        None => all.push(new),
    }
}

/// Like [`set`], but always moves the condition to the end of the list. For some kinds, Kubernetes
/// lists the newest condition last.
pub fn set_last<C: Transition>(all: &mut Vec<C>, new: C) {
    let new = keeping_time(all, new);
    remove(all, new.type_());
    all.push(new);
}

/// Removes the condition with the given type from the list.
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
                // The time is an `Option` in all condition types except `meta::v1::Condition`. The
                // calls of `into` make this code work for both forms.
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
