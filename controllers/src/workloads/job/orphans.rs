//! Finds pods that have the tracking finalizer, but no Job.
//!
//! No Job will count such a pod and remove its finalizer. So this controller removes the finalizer,
//! unless a Job is about to adopt the pod.
//!
//! A Job that is missing from the cache may have just been created. The controller therefore checks
//! with the API server before it removes the finalizer from the pod of such a Job.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;

use super::TRACKING_FINALIZER;
use crate::framework::meta;

/// Whether a Job will count a pod. This decides whether the pod keeps its tracking finalizer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TrackingState {
    /// Nothing has to be done. A Job will count or adopt the pod, or this controller does not track
    /// the pod.
    KeepFinalizer,
    /// The pod's Job, which has this name, is not in the cache. The Job may have been deleted, or
    /// another Job may have taken its name.
    JobMissing(String),
    /// The pod has no controller, and no Job would adopt the pod.
    Orphaned,
}

/// Decides whether a Job will count `pod`. `jobs` contains the Jobs in the pod's namespace.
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

/// Returns whether `job` would adopt `pod` if the pod had no controller.
pub(super) fn would_adopt_pod(job: &Job, pod: &Pod) -> bool {
    let selector = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    // An invalid selector matches no pod. The Job's own pass adopts nothing in this case either.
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
