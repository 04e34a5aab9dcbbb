//! Finds pods that have the tracking finalizer, but no Job.
//!
//! No Job will count such a pod and remove its finalizer. So this controller removes the finalizer,
//! unless a Job is about to adopt the pod.
//!
//! A Job that is missing from the cache may have just been created. The controller therefore asks
//! the API server first, and only then removes the finalizer from that Job's pod.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;

use super::TRACKING_FINALIZER;
use crate::framework::meta;

/// Whether a Job will count a pod. This decides whether the pod keeps its tracking finalizer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum JobFinalizerState {
    /// Nothing has to be done. A Job will count or adopt the pod, or this controller does not track
    /// the pod.
    KeepFinalizer,
    /// The pod's Job, which has this name, is not in the cache. The Job may have been deleted, or
    /// another Job may have taken its name.
    JobMissing(String),
    /// The pod has no controller, and no Job would adopt the pod.
    Orphaned,
}

/// Decides whether `pod` still needs its Job tracking finalizer. The pod needs it if a Job will
/// still record the pod's success or failure in its status. `jobs` contains the Jobs in the pod's
/// namespace.
pub(super) fn job_finalizer_state_of_pod(pod: &Pod, jobs: &[Arc<Job>]) -> JobFinalizerState {
    if !meta::has_finalizer(&pod.metadata, TRACKING_FINALIZER) {
        return JobFinalizerState::KeepFinalizer;
    }
    match meta::controller_of(&pod.metadata) {
        Some(owner) if owner.kind != "Job" || !owner.api_version.starts_with("batch/") => {
            JobFinalizerState::KeepFinalizer
        }
        Some(owner) if jobs.iter().any(|job| meta::uid(&job.metadata) == owner.uid) => {
            JobFinalizerState::KeepFinalizer
        }
        Some(owner) => JobFinalizerState::JobMissing(owner.name.clone()),
        None if jobs.iter().any(|job| would_adopt_pod(job, pod)) => {
            JobFinalizerState::KeepFinalizer
        }
        None => JobFinalizerState::Orphaned,
    }
}

/// Returns whether `job` would adopt `pod` if the pod had no controller.
pub(super) fn would_adopt_pod(job: &Job, pod: &Pod) -> bool {
    let selector = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    // A Job with an invalid selector adopts no pods when it is reconciled, so return false for such
    // a Job.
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
        let gone = || JobFinalizerState::JobMissing("sum".into());
        let cases = [
            ("untracked", untracked, vec![], JobFinalizerState::KeepFinalizer),
            (
                "its job lives",
                owned(),
                vec![job_selecting_app("sum", "web", false)],
                JobFinalizerState::KeepFinalizer,
            ),
            (
                "its job counts to the end",
                owned(),
                vec![job_selecting_app("sum", "web", true)],
                JobFinalizerState::KeepFinalizer,
            ),
            ("its job is gone", owned(), vec![job_selecting_app("other", "web", false)], gone()),
            (
                "somebody else's kind",
                tracked_pod(Some(("x.io/v1", "uid-sum"))),
                vec![],
                JobFinalizerState::KeepFinalizer,
            ),
            (
                "to be adopted",
                tracked_pod(None),
                vec![job_selecting_app("sum", "web", false)],
                JobFinalizerState::KeepFinalizer,
            ),
            (
                "the adopter is deleting",
                tracked_pod(None),
                vec![job_selecting_app("sum", "web", true)],
                JobFinalizerState::Orphaned,
            ),
            (
                "another's labels",
                tracked_pod(None),
                vec![job_selecting_app("sum", "db", false)],
                JobFinalizerState::Orphaned,
            ),
            (
                "deleting itself",
                deleting,
                vec![job_selecting_app("sum", "web", false)],
                JobFinalizerState::Orphaned,
            ),
            ("left alone", tracked_pod(None), vec![], JobFinalizerState::Orphaned),
        ];
        for (name, pod, jobs, expected) in cases {
            assert_eq!(job_finalizer_state_of_pod(&pod, &jobs), expected, "{name}");
        }
    }
}
