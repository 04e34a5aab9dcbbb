//! Collects the warnings and audit annotations of one request.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

/// The maximum number of warnings for one request. Further warnings are dropped.
const MAX_WARNINGS: usize = 1_000;
/// Further warnings are dropped once the warnings of a request have this many bytes in total.
const MAX_WARNING_BYTES: usize = 1 << 20;

/// Records warnings for the client and annotations for the audit log. All code that handles a
/// request shares one recorder.
#[derive(Debug, Default)]
pub(crate) struct Recorder(Mutex<WarningsAndAuditAnnotations>);

#[derive(Debug, Default)]
struct WarningsAndAuditAnnotations {
    warnings: Vec<String>,
    warning_bytes: usize,
    /// The total time that admission policies have spent computing for this request.
    policy_time: Duration,
    annotations: BTreeMap<String, String>,
    /// Audit annotations that contain parts of the request's object.
    content_annotations: BTreeMap<String, String>,
}

impl Recorder {
    /// Adds a warning for the client. Duplicates are dropped, because a write that conflicts with
    /// another write is retried and passes through admission again.
    pub(crate) fn warn(&self, warning: impl Into<String>) {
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
    pub(crate) fn annotate(&self, key: &str, value: impl Into<String>) {
        self.0.lock().annotations.insert(key.to_owned(), value.into());
    }

    /// Adds an audit annotation that contains parts of the request's object. The annotation is
    /// logged only if the audit level includes objects.
    pub(crate) fn annotate_with_object_content(&self, key: &str, value: impl Into<String>) {
        self.0.lock().content_annotations.insert(key.to_owned(), value.into());
    }

    /// Adds `time` to the total time that admission policies have spent on this request, and
    /// returns the new total.
    pub(super) fn add_time_spent_on_policies(&self, time: Duration) -> Duration {
        let mut records = self.0.lock();
        records.policy_time = records.policy_time.saturating_add(time);
        records.policy_time
    }

    /// Returns the warnings that have been recorded so far.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.0.lock().warnings.clone()
    }

    /// Returns the audit annotations that have been recorded so far.
    pub(crate) fn annotations(&self) -> BTreeMap<String, String> {
        self.0.lock().annotations.clone()
    }

    /// Returns the audit annotations that contain parts of the request's object.
    pub(crate) fn audit_annotations_with_object_content(&self) -> BTreeMap<String, String> {
        self.0.lock().content_annotations.clone()
    }
}
