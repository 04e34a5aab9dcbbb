//! Conditions of a Job. As upstream, it ends in two steps: first the reason for the
//! end (`SuccessCriteriaMet`, `FailureTarget`), then, once no pod is left, the end
//! itself (`Complete`, `Failed`).

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{JobCondition, JobStatus};
use skiff_api::conditions;

use crate::framework::meta;

/// Result and reason of a job's end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JobOutcome {
    /// Whether the job succeeded.
    pub(super) is_success: bool,
    /// The reason for programs, one word.
    pub(super) reason: String,
    /// The reason for people.
    pub(super) message: String,
}

impl JobOutcome {
    /// A job that has failed.
    pub(super) fn failure(reason: &str, message: &str) -> Self {
        Self { is_success: false, reason: reason.into(), message: message.into() }
    }

    /// A job that has succeeded.
    pub(super) fn success(reason: &str, message: &str) -> Self {
        Self { is_success: true, reason: reason.into(), message: message.into() }
    }

    /// The ending that the status reports already.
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

    /// Reports the reason for the end, and the end itself unless pods are `has_pods_left`.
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
        // A suspended job has no start, and a clock that was set may be behind it.
        let start = status.start_time.get_or_insert_with(|| meta::time(now));
        if self.is_success {
            status.completion_time = Some(meta::time(now.max(start.0)));
        }
    }
}

/// Reports that the job is suspended, or resumed after that.
pub(super) fn update_suspended_condition(status: &mut JobStatus, suspended: bool, now: Timestamp) {
    if suspended {
        status.start_time = None;
        set_condition(status, "Suspended", "True", "JobSuspended", "Job suspended", now);
    } else if is_suspended(status) {
        set_condition(status, "Suspended", "False", "JobResumed", "Job resumed", now);
    }
}

/// Whether the status reports the job as suspended.
pub(super) fn is_suspended(status: &JobStatus) -> bool {
    conditions::is_true(status.conditions.iter().flatten(), "Suspended")
}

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
