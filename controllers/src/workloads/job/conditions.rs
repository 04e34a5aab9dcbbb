//! Sets the conditions in the status of a Job.
//!
//! As in Kubernetes, a Job finishes in two steps. First, `SuccessCriteriaMet` or `FailureTarget`
//! reports why the Job will finish. Then, when no pod is left to stop or count, `Complete` or
//! `Failed` reports that the Job has finished.

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{JobCondition, JobStatus};
use skiff_api::conditions;

use crate::framework::meta;

/// Whether a Job has succeeded or failed, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JobOutcome {
    /// True if the Job has succeeded, and false if it has failed.
    pub(super) is_success: bool,
    /// The machine-readable reason, which is one word, such as `BackoffLimitExceeded`.
    pub(super) reason: String,
    /// A text for users that explains why the Job has succeeded or failed.
    pub(super) message: String,
}

impl JobOutcome {
    /// Creates the outcome of a Job that has failed.
    pub(super) fn failure(reason: &str, message: &str) -> Self {
        Self { is_success: false, reason: reason.into(), message: message.into() }
    }

    /// Creates the outcome of a Job that has succeeded.
    pub(super) fn success(reason: &str, message: &str) -> Self {
        Self { is_success: true, reason: reason.into(), message: message.into() }
    }

    /// Returns the outcome that the Job's conditions already report, or `None` if the outcome is
    /// still open.
    pub(super) fn from_conditions(status: &JobStatus) -> Option<Self> {
        let outcome_from_condition = |type_, is_success| {
            let all_conditions = status.conditions.as_ref()?;
            let condition = conditions::find(all_conditions, type_)?;
            if condition.status != "True" {
                return None;
            }
            Some(Self {
                is_success,
                reason: condition.reason.clone().unwrap_or_default(),
                message: condition.message.clone().unwrap_or_default(),
            })
        };
        outcome_from_condition("SuccessCriteriaMet", true)
            .or_else(|| outcome_from_condition("FailureTarget", false))
    }

    /// Sets the condition that reports why the Job finishes. Unless `has_pods_left` is true, also
    /// sets the final condition, `Complete` or `Failed`.
    pub(super) fn set_conditions(
        &self,
        status: &mut JobStatus,
        has_pods_left: bool,
        now: Timestamp,
    ) {
        let (interim_condition, final_condition) = if self.is_success {
            ("SuccessCriteriaMet", "Complete")
        } else {
            ("FailureTarget", "Failed")
        };
        set_condition(status, interim_condition, "True", &self.reason, &self.message, now);
        if has_pods_left {
            return;
        }
        set_condition(status, final_condition, "True", &self.reason, &self.message, now);
        // A suspended Job has no start time yet. The completion time must not be earlier than the
        // start time, even if the clock was set back.
        let start = status.start_time.get_or_insert_with(|| meta::time(now));
        if self.is_success {
            status.completion_time = Some(meta::time(now.max(start.0)));
        }
    }
}

/// Updates the condition `Suspended` if the Job is suspended or has just been resumed. A suspended
/// Job also loses its start time.
pub(super) fn update_suspended_condition(status: &mut JobStatus, suspended: bool, now: Timestamp) {
    if suspended {
        status.start_time = None;
        set_condition(status, "Suspended", "True", "JobSuspended", "Job suspended", now);
    } else if is_suspended(status) {
        set_condition(status, "Suspended", "False", "JobResumed", "Job resumed", now);
    }
}

/// Returns whether the Job's condition `Suspended` is true.
pub(super) fn is_suspended(status: &JobStatus) -> bool {
    conditions::is_true(status.conditions.iter().flatten(), "Suspended")
}

/// Sets the condition `type_` to the status `value`, unless the condition already has this status.
fn set_condition(
    status: &mut JobStatus,
    type_: &str,
    value: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let all_conditions = status.conditions.get_or_insert_default();
    if conditions::has(&*all_conditions, type_, value) {
        return;
    }
    let condition = JobCondition {
        type_: type_.into(),
        status: value.into(),
        reason: Some(reason.into()),
        message: Some(message.into()),
        last_probe_time: Some(meta::time(now)),
        last_transition_time: Some(meta::time(now)),
    };
    conditions::set_last(all_conditions, condition);
}
