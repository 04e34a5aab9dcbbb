//! Warnings and audit annotations of one request.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

/// Number and bytes of warnings after which further ones are dropped.
const MAX_WARNINGS: usize = 1_000;
const MAX_WARNING_BYTES: usize = 1 << 20;

/// Records warnings for the client and annotations for the audit log. Shared by
/// everything that works on the request.
#[derive(Debug, Default)]
pub struct Recorder(Mutex<RecordedData>);

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::RefUnwindSafe for Recorder {}

#[derive(Debug, Default)]
struct RecordedData {
    warnings: Vec<String>,
    warning_bytes: usize,
    /// Time for which admission policies have computed.
    policy_time: Duration,
    annotations: BTreeMap<String, String>,
    /// Annotations with parts of the object.
    content_annotations: BTreeMap<String, String>,
}

impl Recorder {
    /// Adds a warning, unless it is there already: a write that lost a race passes
    /// admission again.
    pub fn warn(&self, warning: impl Into<String>) {
        let warning = warning.into();
        let mut records = self.0.lock();
        let has_room =
            records.warnings.len() < MAX_WARNINGS && records.warning_bytes < MAX_WARNING_BYTES;
        if has_room && !records.warnings.contains(&warning) {
            records.warning_bytes += warning.len();
            records.warnings.push(warning);
        }
    }

    /// Adds an annotation to the request's audit event.
    pub fn annotate(&self, key: &str, value: impl Into<String>) {
        self.0.lock().annotations.insert(key.to_owned(), value.into());
    }

    /// Adds an annotation that has parts of the object, so that only audit events with
    /// objects may contain it.
    pub(crate) fn annotate_with_object_content(&self, key: &str, value: impl Into<String>) {
        self.0.lock().content_annotations.insert(key.to_owned(), value.into());
    }

    /// Adds to the time for which policies have computed, and returns the sum.
    pub(super) fn add_policy_time(&self, time: Duration) -> Duration {
        let mut records = self.0.lock();
        records.policy_time = records.policy_time.saturating_add(time);
        records.policy_time
    }

    /// The warnings so far.
    pub fn warnings(&self) -> Vec<String> {
        self.0.lock().warnings.clone()
    }

    /// The annotations so far.
    pub fn annotations(&self) -> BTreeMap<String, String> {
        self.0.lock().annotations.clone()
    }

    /// The annotations with parts of the object.
    pub(crate) fn content_annotations(&self) -> BTreeMap<String, String> {
        self.0.lock().content_annotations.clone()
    }
}
