//! The writes at which an object changed or reached a milestone.

use std::collections::HashMap;

use jiff::Timestamp;

/// One write to the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mark {
    /// Its revision.
    pub revision: u64,
    /// Its time on the master's clock, if that is still known.
    pub time: Option<Timestamp>,
    /// Program and id of its request, if this master served it.
    pub request: Option<(String, String)>,
}

/// A state that an object reaches.
#[derive(PartialEq, Eq, Hash)]
pub(crate) enum Milestone {
    Scheduled,
    /// The container of this name has started, with its restart count.
    Started(String, i64),
    Ready,
    /// The slice has the pod with this UID as a ready endpoint.
    Endpoint(String),
    /// A key of a ConfigMap or Secret has the value with this hash.
    Value(String, u64),
}

/// A change of an object's spec.
pub(crate) struct SpecChange {
    pub(crate) mark: Mark,
    /// The new number of replicas, if it changed.
    pub(crate) scaled_to: Option<i64>,
}

/// The history of one object.
#[derive(Default)]
pub(crate) struct ObjectHistory {
    pub(crate) created: Mark,
    pub(crate) modified: Mark,
    pub(crate) spec_changes: Vec<SpecChange>,
    /// The last write that changed the ready endpoints of a slice.
    pub(crate) endpoints_changed: Mark,
    /// Milestones that hold now. `None`: reached before the first known version.
    pub(crate) milestones: HashMap<Milestone, Option<Mark>>,
}

impl ObjectHistory {
    pub(crate) fn when_reached(&self, milestone: &Milestone) -> Option<&Mark> {
        self.milestones.get(milestone)?.as_ref()
    }
}
