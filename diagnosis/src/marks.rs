//! The history of an object: the writes that created it, changed it, or brought it to a milestone
//! such as "scheduled" or "ready".

use std::collections::HashMap;

use jiff::Timestamp;

/// A record of one write to the store: its revision, its time and the request that caused it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mark {
    /// The store's revision after the write.
    pub revision: u64,
    /// The time of the write on the master's clock, or `None` if the master no longer remembers it.
    pub time: Option<Timestamp>,
    /// The client's name and the ID of the request that caused the write. Only the master that
    /// served the request knows them.
    pub request: Option<(String, String)>,
}

/// A state that an object can reach, such as "the pod is scheduled". A trace shows when the object
/// reached it.
#[derive(PartialEq, Eq, Hash)]
pub(crate) enum Milestone {
    Scheduled,
    /// A container of the pod has started. The fields are the container's name and its restart
    /// count.
    Started(String, i64),
    Ready,
    /// The EndpointSlice lists the pod with this UID as a ready endpoint.
    Endpoint(String),
    /// A key of a ConfigMap or Secret was set to a particular value. The fields are the key and the
    /// hash of that value.
    Value(String, u64),
}

/// A change of an object's spec.
pub(crate) struct SpecChange {
    pub(crate) mark: Mark,
    /// The new number of replicas, or `None` if this change did not scale the object.
    pub(crate) scaled_to: Option<i64>,
}

/// The history of one object: the writes to the store that created it, changed it, or brought it
/// into a state such as "scheduled" or "ready".
#[derive(Default)]
pub(crate) struct ObjectHistory {
    pub(crate) created: Mark,
    pub(crate) modified: Mark,
    pub(crate) spec_changes: Vec<SpecChange>,
    /// For an EndpointSlice, the last write that changed its ready endpoints.
    pub(crate) endpoints_changed: Mark,
    /// The object's current important states, such as "scheduled" or "ready". Each state maps to
    /// the store write that caused it. The value is `None` if that write happened before the oldest
    /// known version of the object.
    pub(crate) milestones: HashMap<Milestone, Option<Mark>>,
}

impl ObjectHistory {
    /// Returns the store write that brought the object into the state `milestone`, such as "ready".
    /// Returns `None` if the object is not in that state, or if that write is unknown.
    pub(crate) fn write_that_reached_milestone(&self, milestone: &Milestone) -> Option<&Mark> {
        self.milestones.get(milestone)?.as_ref()
    }
}
