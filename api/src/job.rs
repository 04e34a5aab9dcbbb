//! Questions that controllers ask about a Job.

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};

/// The condition that reports the end of a job with this status.
pub fn end(status: &JobStatus) -> Option<&JobCondition> {
    let mut conditions = status.conditions.iter().flatten();
    conditions.find(|condition| {
        matches!(condition.type_.as_str(), "Complete" | "Failed") && condition.status == "True"
    })
}

/// The condition that reports how the job ended; `None` while it runs.
pub fn end_of(job: &Job) -> Option<&JobCondition> {
    end(job.status.as_ref()?)
}
