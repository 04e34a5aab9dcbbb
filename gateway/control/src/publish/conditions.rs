//! Builds lists of status conditions.

use serde_json::{Value, json};
use skiff_api::conditions;
use skiff_api::mesh::LAST_SELECTORS;

use crate::json::Json as _;
use crate::kind::ObjectKey;
use crate::objects::CachedObject;
use crate::problem::Problem;
use crate::resources::Metadata;
use crate::resources::route::RawParents;

pub(crate) struct Condition {
    /// The condition's `type`, such as `Accepted`.
    name: &'static str,
    is_true: bool,
    reason: &'static str,
    message: String,
}

impl Condition {
    pub(super) fn new(
        name: &'static str,
        is_true: bool,
        reason: &'static str,
        message: &str,
    ) -> Self {
        Self { name, is_true, reason, message: format!("{message:.1000}") }
    }

    /// Creates a condition that is `True` unless there is a problem.
    pub(super) fn true_unless_problem(name: &'static str, problem: Option<&Problem>) -> Self {
        match problem {
            Some(problem) => Self::new(name, false, problem.reason, &problem.message),
            None => Self::new(name, true, name, ""),
        }
    }

    /// Creates a condition whose message contains data that other processes parse. Such a message
    /// is never truncated.
    pub(super) fn with_data(name: &'static str, data: String) -> Self {
        Self { name, is_true: true, reason: "Recorded", message: data }
    }

    /// Creates a condition that is `True` because of a problem, such as `Conflicted`.
    pub(super) fn true_with_problem_as_reason(name: &'static str, problem: &Problem) -> Self {
        Self::new(name, true, problem.reason, &problem.message)
    }
}

/// An object whose status is being planned, together with the current time.
#[derive(Clone, Copy)]
pub(crate) struct ObjectForStatusUpdate<'a> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) stored: &'a CachedObject,
    pub(crate) metadata: &'a Metadata,
    /// The status that the object has now.
    pub(crate) observed: &'a Value,
    pub(crate) now: &'a str,
}

impl ObjectForStatusUpdate<'_> {
    /// Returns the entries of a route's `parentRefs` exactly as they are written.
    pub(crate) fn parent_references(self) -> Vec<Value> {
        self.stored.decode::<RawParents>().spec.parent_refs
    }

    /// Returns the list that replaces the `conditions` of `observed`.
    ///
    /// A condition keeps its `lastTransitionTime` as long as its status does not change. The
    /// conditions of other controllers, which have a domain in their type, are kept.
    pub(super) fn merged_conditions(self, observed: &Value, desired: Vec<Condition>) -> Value {
        let observed = conditions::of(observed);
        let updated =
            desired.into_iter().map(|new| conditions::keeping_time(observed, self.to_json(new)));
        let foreign = observed.iter().filter(|old| {
            let name = old["type"].text();
            name.contains('/') && name != LAST_SELECTORS
        });
        updated.chain(foreign.cloned()).collect()
    }

    /// Returns a condition of this object as JSON, with the current time.
    pub(super) fn to_json(self, condition: Condition) -> Value {
        json!({
            "type": condition.name, "status": conditions::status(condition.is_true),
            "reason": condition.reason, "message": condition.message,
            "observedGeneration": self.metadata.generation, "lastTransitionTime": self.now,
        })
    }
}
