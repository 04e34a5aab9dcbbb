//! Helpers that tell controllers whether a Job has finished, and how.

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};

/// Returns the true `Complete` or `Failed` condition in a Job's status. Returns `None` if the Job
/// has not finished.
pub fn end(status: &JobStatus) -> Option<&JobCondition> {
    let mut conditions = status.conditions.iter().flatten();
    conditions.find(|condition| {
        matches!(condition.type_.as_str(), "Complete" | "Failed") && condition.status == "True"
    })
}

/// Returns the Job's true `Complete` or `Failed` condition. Returns `None` if the Job has not
/// finished.
pub fn end_of(job: &Job) -> Option<&JobCondition> {
    end(job.status.as_ref()?)
}
