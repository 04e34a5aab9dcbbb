//! Describes Events that a controller has planned but not yet recorded.
//!
//! A `plan_*` function performs no I/O, so it cannot record an Event. It returns a `PlannedEvent`
//! instead, and the controller then passes that value to the client's `Recorder`.

pub(crate) use skiff_client::{Recorder, Severity};

/// A Kubernetes Event that has not been recorded yet. A `plan_*` function does no I/O, so it
/// returns this value, and the controller then records the Event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlannedEvent {
    /// The Event's type, which is `Normal` or `Warning`.
    pub(crate) severity: Severity,
    /// The Event's machine-readable reason, which is a single word.
    pub(crate) reason: &'static str,
    /// The Event's human-readable description.
    pub(crate) message: String,
}

impl PlannedEvent {
    /// Creates the description of an Event with this type, reason and message.
    pub(crate) fn new(severity: Severity, reason: &'static str, message: String) -> Self {
        Self { severity, reason, message }
    }
}
