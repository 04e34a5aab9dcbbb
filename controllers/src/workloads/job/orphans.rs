//! Finds tracked pods that have no job.
//!
//! No job will count such a pod and remove its finalizer, so this controller does,
//! unless a job is about to adopt the pod.
//!
//! A job missing in the cache may be new, so the server is asked before its pod
//! loses the finalizer.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;

use super::TRACKING_FINALIZER;
use crate::framework::meta;

/// Whether a job will count a tracked pod.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TrackingState {
    /// Its job counts or adopts it, or the pod is not tracked by this controller.
    KeepFinalizer,
    /// The job of this name is gone, or another job has taken its name.
    JobMissing(String),
    /// It has no controller, and no job selects it.
    Orphaned,
}

/// Judges a pod by the jobs of its namespace.
pub(super) fn pod_tracking_state(pod: &Pod, jobs: &[Arc<Job>]) -> TrackingState {
    if !meta::has_finalizer(&pod.metadata, TRACKING_FINALIZER) {
        return TrackingState::KeepFinalizer;
    }
    match meta::controller_of(&pod.metadata) {
        Some(owner) if owner.kind != "Job" || !owner.api_version.starts_with("batch/") => {
            TrackingState::KeepFinalizer
        }
        Some(owner) if jobs.iter().any(|job| meta::uid(&job.metadata) == owner.uid) => {
            TrackingState::KeepFinalizer
        }
        Some(owner) => TrackingState::JobMissing(owner.name.clone()),
        None if jobs.iter().any(|job| would_adopt_pod(job, pod)) => TrackingState::KeepFinalizer,
        None => TrackingState::Orphaned,
    }
}

/// Whether this job would adopt the pod.
pub(super) fn would_adopt_pod(job: &Job, pod: &Pod) -> bool {
    let selector = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    // An unreadable selector selects nothing, in the job's pass too.
    let Some(Ok(selector)) = selector.map(meta::selector) else { return false };
    !meta::is_deleting(&job.metadata)
        && skiff_api::job::end_of(job).is_none()
        && super::is_managed_by_this_controller(
            job.spec.as_ref().and_then(|spec| spec.managed_by.as_deref()),
        )
        && !meta::is_deleting(&pod.metadata)
        && meta::selects(&selector, &pod.metadata)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::batch::v1::JobSpec;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

    use super::*;
    use crate::testing;

    fn job_selecting_app(name: &str, app: &str, deleting: bool) -> Arc<Job> {
        let mut metadata = testing::meta(name);
        metadata.deletion_timestamp = deleting.then(|| meta::time(meta::now()));
        let selector = LabelSelector {
            match_labels: testing::labels(&[("app", app)]),
            ..LabelSelector::default()
        };
        let spec = JobSpec { selector: Some(selector), ..JobSpec::default() };
        Arc::new(Job { metadata, spec: Some(spec), ..Job::default() })
    }

    fn tracked_pod(owner: Option<(&str, &str)>) -> Pod {
        let mut pod = testing::pod("sum-1");
        pod.metadata.finalizers = Some(vec![TRACKING_FINALIZER.into()]);
        pod.metadata.owner_references = owner.map(|(api_version, uid)| {
            let mut owners = testing::controlled_by("Job", uid);
            owners[0].api_version = api_version.into();
            owners
        });
        pod
    }

    #[test]
    fn a_pod_keeps_its_finalizer_while_a_job_counts_or_adopts_it() {
        let untracked = testing::pod("sum-1");
        let mut deleting = tracked_pod(None);
        deleting.metadata.deletion_timestamp = Some(meta::time(meta::now()));
        let owned = || tracked_pod(Some(("batch/v1", "uid-sum")));
        let gone = || TrackingState::JobMissing("sum".into());
        let cases = [
            ("untracked", untracked, vec![], TrackingState::KeepFinalizer),
            (
                "its job lives",
                owned(),
                vec![job_selecting_app("sum", "web", false)],
                TrackingState::KeepFinalizer,
            ),
            (
                "its job counts to the end",
                owned(),
                vec![job_selecting_app("sum", "web", true)],
                TrackingState::KeepFinalizer,
            ),
            ("its job is gone", owned(), vec![job_selecting_app("other", "web", false)], gone()),
            (
                "somebody else's kind",
                tracked_pod(Some(("x.io/v1", "uid-sum"))),
                vec![],
                TrackingState::KeepFinalizer,
            ),
            (
                "to be adopted",
                tracked_pod(None),
                vec![job_selecting_app("sum", "web", false)],
                TrackingState::KeepFinalizer,
            ),
            (
                "the adopter is deleting",
                tracked_pod(None),
                vec![job_selecting_app("sum", "web", true)],
                TrackingState::Orphaned,
            ),
            (
                "another's labels",
                tracked_pod(None),
                vec![job_selecting_app("sum", "db", false)],
                TrackingState::Orphaned,
            ),
            (
                "deleting itself",
                deleting,
                vec![job_selecting_app("sum", "web", false)],
                TrackingState::Orphaned,
            ),
            ("left alone", tracked_pod(None), vec![], TrackingState::Orphaned),
        ];
        for (name, pod, jobs, expected) in cases {
            assert_eq!(pod_tracking_state(&pod, &jobs), expected, "{name}");
        }
    }
}
