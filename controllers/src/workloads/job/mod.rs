//! The Job controller runs pods until enough of them have succeeded.
//!
//! It reads Jobs and the pods that they own. It writes pods and the Job's `status`. It also deletes
//! a finished Job when the Job's `ttlSecondsAfterFinished` is over.
//!
//! - `plan` decides what a pass does.
//! - `policy` applies the Job's pod failure policy and success policy.
//! - `accounting` counts each finished pod exactly once, with the help of a finalizer.
//! - `orphans` finds pods whose finalizer no Job will remove.
//!
//! If `spec.managedBy` specifies another controller, this controller does only one thing: it
//! deletes the Job when its `ttlSecondsAfterFinished` is over.
//!
//! Unlike in Kubernetes, the status of a Job does not change while the Job is terminating.

mod plan;

mod accounting;
mod conditions;
mod policy;
mod retry;

mod orphans;

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{DeleteParams, Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;
use skiff_api::job;
use skiff_api::reasons;
use skiff_api::shape::equal;

use self::orphans::{JobFinalizerState, job_finalizer_state_of_pod};
use self::plan::{JobPlan, PlannedPod, plan_job, time_until_expiry};
use self::retry::JobBackOff;
use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found};
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};
use crate::framework::triggers::find_objects_whose_selector_matches;
use crate::workloads::claim::{apply_adoptions_and_releases, plan_adoptions_and_releases};
use crate::workloads::cronjob;
use crate::workloads::pod_control::WorkloadPodWriter;

const COMPONENT: &str = "job-controller";
/// The finalizer that keeps a finished pod from being removed until the Job has counted the pod.
const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// The key of the annotation and the label that contain a pod's completion index in an indexed Job.
const COMPLETION_INDEX_KEY: &str = "batch.kubernetes.io/job-completion-index";
/// The pod annotation that counts the earlier failures of the pod's index. It is set only if the
/// Job has `backoffLimitPerIndex`.
const INDEX_FAILURES_ANNOTATION: &str = "batch.kubernetes.io/job-index-failure-count";
/// The pod annotation that counts ignored failures. These are failures of earlier pods with the
/// same completion index, which the Job's pod failure policy ignored.
const INDEX_IGNORED_FAILURES_ANNOTATION: &str =
    "batch.kubernetes.io/job-index-ignored-failure-count";

/// An entry in the work queue of the Job controller. It identifies the object that a pass
/// reconciles.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum JobQueueKey {
    /// Reconcile this Job and its pods.
    Job(Key),
    /// Check whether this pod has lost its Job. If so, its finalizer must be removed.
    Pod(Key),
}

/// Whether a pod should have the tracking finalizer.
#[derive(PartialEq, Eq)]
enum Tracking {
    On,
    Off,
}

/// The Job controller.
pub(crate) struct Jobs {
    context: Context,
    pods: WorkloadPodWriter,
    queue: Queue<JobQueueKey>,
    /// This controller's writes to Jobs that the cache does not show yet.
    job_expectations: Expectations<Key>,
    /// The UID and the back-off of each Job. The UID distinguishes a Job from an earlier Job with
    /// the same name.
    back_offs: Mutex<HashMap<Key, (String, JobBackOff)>>,
}

impl Jobs {
    /// Creates the controller and its work queue. Changes in the caches add keys to the queue.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<JobQueueKey>) {
        let queue = Queue::new();
        let caches = &context.caches;

        // Reconcile a Job when it changes. If the Job was deleted or replaced, also check its pods,
        // because their finalizers must be removed.
        let pod_cache = caches.pods.clone();
        queue.watches(&caches.jobs, move |old, new| {
            let mut keys = Vec::new();
            if let Some(job) = new.or(old) {
                keys.push(JobQueueKey::Job(Key::of(&job.metadata)));
            }
            if let Some(old) = old
                && new.is_none_or(|new| new.metadata.uid != old.metadata.uid)
            {
                let owned_pods =
                    pod_cache.find_by_index_key(&pods::index_key_for_owner(&old.metadata));
                keys.extend(owned_pods.iter().map(|pod| JobQueueKey::Pod(Key::of(&pod.metadata))));
            }
            keys
        });

        // When a pod changes, reconcile the Job that owns it. If the pod has the Job tracking
        // finalizer, also check whether that finalizer is still needed.
        queue.watches(&caches.pods, |old, new| {
            let owner_key =
                |pod: &Arc<Pod>| meta::controller_key::<Job>(&pod.metadata).map(JobQueueKey::Job);
            let job_keys = old.into_iter().chain(new).filter_map(owner_key);
            let tracked_pod =
                new.filter(|pod| meta::has_finalizer(&pod.metadata, TRACKING_FINALIZER));
            let pod_key = tracked_pod.map(|pod| JobQueueKey::Pod(Key::of(&pod.metadata)));
            job_keys.chain(pod_key).collect::<Vec<_>>()
        });

        // When a pod without a controlling owner changes, reconcile the Jobs that could adopt it.
        let job_cache = caches.jobs.clone();
        queue.watches(&caches.pods, move |_, new| {
            let orphan = new.filter(|pod| meta::controller_of(&pod.metadata).is_none());
            find_objects_whose_selector_matches(&job_cache, None, orphan, orphans::would_adopt_pod)
                .into_iter()
                .map(JobQueueKey::Job)
        });

        let controller = Self {
            context: context.clone(),
            pods: WorkloadPodWriter::new(context, COMPONENT),
            queue: queue.clone(),
            job_expectations: Expectations::new(),
            back_offs: Mutex::default(),
        };
        (Arc::new(controller), queue)
    }

    async fn write_status(&self, key: &Key, job: &Job, desired: JobStatus) -> Result<(), Error> {
        let update = Job { status: Some(desired), ..job.clone() };
        let updated = self.context.write_status("job", key, &update).await?;
        self.job_expectations.expect_write(key, &updated.metadata);
        self.record_status_events(job, &updated);
        Ok(())
    }

    /// Records an Event if the status update has suspended, resumed or finished the Job.
    fn record_status_events(&self, job: &Job, updated: &Job) {
        let record = |severity, reason, message| {
            self.context.record_event(COMPONENT, job, severity, reason, message);
        };
        let empty_status = JobStatus::default();
        let old_status = job.status.as_ref().unwrap_or(&empty_status);
        let new_status = updated.status.as_ref().unwrap_or(&empty_status);
        match (conditions::is_suspended(old_status), conditions::is_suspended(new_status)) {
            (false, true) => record(Normal, "Suspended", "Job suspended".to_owned()),
            (true, false) => record(Normal, "Resumed", "Job resumed".to_owned()),
            _ => {}
        }
        let Some(end) = job::end(new_status) else { return };
        let was_already_finished = job::end(old_status).is_some();
        if was_already_finished {
            return;
        }
        if end.type_ == "Complete" {
            let completions = job.spec.as_ref().and_then(|spec| spec.completions);
            if completions.is_some_and(|completions| new_status.succeeded > Some(completions)) {
                let message = "Too many succeeded pods running after completion count reached";
                record(Warning, "TooManySucceededPods", message.to_owned());
            }
            return record(Normal, "Completed", "Job completed".to_owned());
        }
        const FAILURE_REASONS: [&str; 5] = [
            "BackoffLimitExceeded",
            reasons::DEADLINE_EXCEEDED,
            "PodFailurePolicy",
            "MaxFailedIndexesExceeded",
            "FailedIndexes",
        ];
        let reason =
            FAILURE_REASONS.into_iter().find(|reason| end.reason.as_deref() == Some(*reason));
        record(Warning, reason.unwrap_or("Failed"), end.message.clone().unwrap_or_default());
    }

    /// Removes the tracking finalizer from a pod of the Job `key`, if the pod has this finalizer.
    async fn remove_tracking_finalizer(&self, key: &Key, pod: &Pod) -> Result<(), Error> {
        if accounting::has_tracking_finalizer(pod)
            && let Some(patched) = self.set_tracking_finalizer(pod, Tracking::Off).await?
        {
            self.pods.expectations.expect_write(key, &patched.metadata);
        }
        Ok(())
    }

    /// Adds the tracking finalizer to `pod`, or removes it. The write fails if the pod has changed
    /// since it was read.
    ///
    /// Returns the updated pod, or `None` if the pod no longer exists.
    async fn set_tracking_finalizer(
        &self,
        pod: &Pod,
        tracking: Tracking,
    ) -> Result<Option<Pod>, Error> {
        let mut finalizers = pod.metadata.finalizers.clone().unwrap_or_default();
        finalizers.retain(|finalizer| finalizer != TRACKING_FINALIZER);
        if tracking == Tracking::On {
            finalizers.push(TRACKING_FINALIZER.to_owned());
        }
        let key = Key::of(&pod.metadata);
        let patch = json!({ "metadata": {
            "uid": pod.metadata.uid,
            "resourceVersion": pod.metadata.resource_version,
            "finalizers": finalizers,
        }});
        let api = self.context.api_in::<Pod>(&key.namespace);
        let patched = api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await;
        ignore_not_found(patched).with_action_context(|| format!("set finalizers of pod {key}"))
    }

    /// Removes finalizers, deletes pods and creates pods, as `plan` specifies.
    async fn apply_plan(&self, key: &Key, job: &Job, plan: JobPlan) -> Result<(), Error> {
        // Surplus pods lose their finalizer before they are deleted, so that the Job does not
        // count them as failed.
        let pods_to_untrack = plan.surplus.iter().chain(&plan.untrack);
        let untrack_results =
            join_all(pods_to_untrack.map(|pod| self.remove_tracking_finalizer(key, pod))).await;

        // Delete every surplus pod whose tracking finalizer was just removed, even if the removal
        // failed for other pods. Without the finalizer, the Job would never count whether such a
        // pod succeeded or failed.
        let mut pods_to_delete = Vec::new();
        for (pod, result) in plan.surplus.into_iter().zip(&untrack_results) {
            if result.is_ok() {
                pods_to_delete.push(pod);
            }
        }
        let untrack_result = untrack_results.into_iter().collect::<Result<(), _>>();
        let pods = self.pods.for_owner(key, job);

        // A conflict during the removal of a finalizer means that the cached pods are stale. The
        // remaining deletions and creations in `plan` may then be wrong, so skip them. Other errors
        // may be permanent, so they must not block the work on the other pods.
        if untrack_result.as_ref().is_err_and(Error::is_routine_failure) {
            pods.delete(&pods_to_delete).await?;
            return untrack_result;
        }
        pods_to_delete.extend(plan.delete);
        let delete_result = pods.delete(&pods_to_delete).await;
        let new_pods: Vec<Pod> =
            plan.create.iter().filter_map(|planned| build_job_pod(job, key, planned)).collect();
        let create_result = pods.create(new_pods).await;
        untrack_result.and(delete_result).and(create_result)
    }

    async fn delete_expired_job(&self, key: &Key, job: &Job) -> Result<(), Error> {
        let api = self.context.api_in::<Job>(&key.namespace);
        let params = DeleteParams::foreground()
            .preconditions(meta::same_version_preconditions(&job.metadata));
        let result = ignore_not_found(api.delete(&key.name, &params).await);
        result.with_action_context(|| format!("delete job {key}"))?;
        Ok(())
    }

    /// Removes the tracking finalizer from the pod `key` if no Job will ever count the pod.
    async fn reconcile_tracked_pod(&self, key: &Key) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let Some(pod) = caches.pods.get(key) else { return Ok(NextReconcile::OnChange) };
        let keeps_finalizer =
            match job_finalizer_state_of_pod(&pod, &caches.jobs.in_namespace(&key.namespace)) {
                JobFinalizerState::KeepFinalizer => true,
                JobFinalizerState::JobMissing(job_name) => {
                    self.live_job_controls_pod(&key.namespace, &job_name, &pod).await?
                }
                JobFinalizerState::Orphaned => false,
            };
        if !keeps_finalizer {
            self.set_tracking_finalizer(&pod, Tracking::Off).await?;
        }
        Ok(NextReconcile::OnChange)
    }

    /// Asks the API server, and not the cache, whether the Job with the name `job` exists and
    /// controls `pod`.
    async fn live_job_controls_pod(
        &self,
        namespace: &str,
        job: &str,
        pod: &Pod,
    ) -> Result<bool, Error> {
        let api = self.context.api_in::<Job>(namespace);
        let live_job = ignore_not_found(api.get(job).await)
            .with_action_context(|| format!("get job {namespace}/{job}"))?;
        Ok(live_job
            .is_some_and(|job| meta::is_controlled_by(&pod.metadata, meta::uid(&job.metadata))))
    }

    /// Reconciles the Job `key` once: writes its status, and creates and deletes its pods.
    async fn reconcile_job(&self, key: &Key) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let job_revision = caches.jobs.revision();
        let pod_revision = caches.pods.revision();
        let Some(job) = caches.jobs.get(key) else {
            self.pods.expectations.forget(key);
            self.job_expectations.forget(key);
            self.back_offs.lock().remove(key);
            return Ok(NextReconcile::OnChange);
        };
        let uid = meta::uid(&job.metadata);
        let candidates = pods::owned_or_orphaned(&caches.pods, &key.namespace, uid);
        // Wait until the caches show the writes of the previous pass.
        let wait = self.job_expectations.time_to_wait(key, job_revision, |_| false);
        let wait = wait.or_else(|| {
            self.pods.expectations.time_to_wait(key, pod_revision, |uid| {
                pods::has_non_terminating_pod(&candidates, uid)
            })
        });
        if let Some(wait) = wait {
            return Ok(NextReconcile::After(wait));
        }
        let Some(spec) = &job.spec else { return Ok(NextReconcile::OnChange) };
        let is_managed_here = is_managed_by_this_controller(spec.managed_by.as_deref());
        if !is_managed_here && meta::is_deleting(&job.metadata) {
            return Ok(NextReconcile::OnChange);
        }
        // Delete a finished Job when its `ttlSecondsAfterFinished` is over.
        let expires_in = time_until_expiry(&job, meta::now());
        if expires_in.is_some_and(|remaining| remaining.is_zero())
            && !meta::is_deleting(&job.metadata)
        {
            if !cronjob::is_run_recorded(&caches.cron_jobs, &job) {
                return Err(Error::Unfinished(
                    "cannot delete the expired Job, because its CronJob has not recorded the \
                     run yet"
                        .into(),
                ));
            }
            self.delete_expired_job(key, &job).await?;
            return Ok(NextReconcile::OnChange);
        }
        if !is_managed_here {
            return Ok(expires_in.into());
        }
        let selector = meta::selector(spec.selector.as_ref().unwrap_or(&LabelSelector::default()))?;
        if meta::is_deleting(&job.metadata) {
            // The Job is terminating, so it no longer needs to count its succeeded and failed pods.
            // Remove the pods' tracking finalizers, so that the pods can be deleted together with
            // the Job.
            let owned_pods =
                candidates.iter().filter(|pod| meta::is_controlled_by(&pod.metadata, uid));
            let results =
                join_all(owned_pods.map(|pod| self.remove_tracking_finalizer(key, pod))).await;
            results.into_iter().collect::<Result<(), _>>()?;
            return Ok(NextReconcile::OnChange);
        }
        // Adopt and release pods. A finished Job adopts no pod, because it would delete the adopted
        // pod.
        let mut claim =
            plan_adoptions_and_releases(uid, job::end_of(&job).is_some(), &selector, candidates);
        for pod in claim.adopt.iter_mut().filter(|pod| !accounting::has_tracking_finalizer(pod)) {
            // Add the tracking finalizer before adopting the pod. The Job's status counts a pod as
            // succeeded or failed only if the pod has this finalizer.
            if let Some(tracked) = self.set_tracking_finalizer(pod, Tracking::On).await? {
                *pod = Arc::new(tracked);
            }
        }
        let owned_pods = apply_adoptions_and_releases(&self.context.client, &*job, claim).await?;

        // Load the Job's back-off state, which delays the replacement of failed pods. Start with a
        // new state if the stored one belongs to an earlier Job with the same name.
        let previous = self.back_offs.lock().remove(key);
        let mut back_off = match previous {
            Some((previous_uid, back_off)) if previous_uid == uid => back_off,
            _ => JobBackOff::default(),
        };
        let plan = plan_job(&job, &owned_pods, &mut back_off, meta::now());
        self.back_offs.lock().insert(key.clone(), (uid.to_owned(), back_off));
        if !job.status.as_ref().is_some_and(|status| equal(status, &plan.status)) {
            self.write_status(key, &job, plan.status.clone()).await?;
        }

        // Schedule the Job's next reconciliation now, before any pod is created or deleted. If the
        // API server rejects a pod, this function returns an error, and the retry may come later
        // than the Job's deadline.
        let earliest_timer = [plan.next_pass_in, expires_in].into_iter().flatten().min();
        if let Some(delay) = earliest_timer {
            self.queue.add_after(JobQueueKey::Job(key.clone()), delay);
        }
        self.apply_plan(key, &job, plan).await?;
        Ok(NextReconcile::OnChange)
    }
}

impl Controller for Jobs {
    type Key = JobQueueKey;
    const NAME: &'static str = "job";

    async fn pass(&self, queue_key: &JobQueueKey) -> Result<NextReconcile, Error> {
        match queue_key {
            JobQueueKey::Job(key) => self.reconcile_job(key).await,
            JobQueueKey::Pod(key) => self.reconcile_tracked_pod(key).await,
        }
    }
}

/// Returns whether this controller manages a Job with the given `spec.managedBy`. That field can
/// specify another controller.
fn is_managed_by_this_controller(managed_by: Option<&str>) -> bool {
    matches!(managed_by, None | Some("kubernetes.io/job-controller"))
}

/// Returns whether the Job is indexed, which means that each of its pods has a completion index.
fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

/// Builds a pod from the Job's template. A pod of an indexed Job also gets its index in its name,
/// labels, annotations, host name and environment.
fn build_job_pod(job: &Job, key: &Key, planned: &PlannedPod) -> Option<Pod> {
    let template: &PodTemplateSpec = &job.spec.as_ref()?.template;
    let mut pod =
        pods::from_template(template, &key.namespace, &key.name, meta::controller_reference(job));
    pod.metadata.finalizers.get_or_insert_default().push(TRACKING_FINALIZER.into());
    let Some(index) = planned.index else { return Some(pod) };
    // The API server appends five random characters to `generateName`, and truncates a prefix that
    // is too long. Shorten the Job's name here, so that the index is not cut off.
    let prefix = meta::name_with_suffix(&key.name, &format!("{index}-"), meta::LONGEST_LABEL - 5);
    pod.metadata.generate_name = Some(prefix);
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(COMPLETION_INDEX_KEY.into(), index.to_string());
    if let Some((failures, ignored)) = planned.failures {
        annotations.insert(INDEX_FAILURES_ANNOTATION.into(), failures.to_string());
        if ignored > 0 {
            annotations.insert(INDEX_IGNORED_FAILURES_ANNOTATION.into(), ignored.to_string());
        }
    }
    pod.metadata
        .labels
        .get_or_insert_default()
        .insert(COMPLETION_INDEX_KEY.into(), index.to_string());
    let pod_spec = pod.spec.get_or_insert_default();
    pod_spec.hostname = Some(format!("{}-{index}", key.name));
    let index_label = ObjectFieldSelector {
        field_path: format!("metadata.labels['{COMPLETION_INDEX_KEY}']"),
        api_version: None,
    };
    let source = EnvVarSource { field_ref: Some(index_label), ..EnvVarSource::default() };
    let containers =
        pod_spec.containers.iter_mut().chain(pod_spec.init_containers.iter_mut().flatten());
    for container in containers {
        let variables = container.env.get_or_insert_default();
        if variables.iter().all(|variable| variable.name != "JOB_COMPLETION_INDEX") {
            variables.push(EnvVar {
                name: "JOB_COMPLETION_INDEX".into(),
                value_from: Some(source.clone()),
                ..EnvVar::default()
            });
        }
    }
    Some(pod)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn exactly_the_released_surplus_pods_are_deleted() {
        let (client, requests) = testing::fake_server([403, 200, 404]);
        let surplus = ["a", "b"].map(|name| {
            let mut pod = testing::pod(name);
            pod.metadata.finalizers = Some(vec![TRACKING_FINALIZER.into()]);
            Arc::new(pod)
        });
        let plan = JobPlan { surplus: surplus.into(), ..JobPlan::default() };
        let (jobs, _) = Jobs::new(&testing::context(client));
        jobs.apply_plan(&Key::new("default", "sum"), &Job::default(), plan).await.unwrap_err();
        let asked: Vec<_> = requests.lock().iter().map(|request| request.0.clone()).collect();
        assert_eq!(asked[2..], [asked[1].replace("PATCH", "DELETE")]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_whose_pods_are_refused_gets_a_pass_at_its_deadline() {
        let context = testing::context(testing::fake_server([200, 403]).0);
        let spec = json!({ "activeDeadlineSeconds": 5, "template": {} });
        let job = json!({ "metadata": testing::meta("sum"), "spec": spec });
        context.caches.jobs.apply(testing::typed(job));
        let (jobs, queue) = Jobs::new(&context);
        let task = JobQueueKey::Job(Key::new("default", "sum"));
        jobs.pass(&task).await.unwrap_err();
        assert_eq!(tokio::time::timeout(meta::seconds(6), queue.next()).await, Ok(task));
    }
}
