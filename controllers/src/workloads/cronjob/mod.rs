//! The CronJob controller starts a Job at each time in a CronJob's schedule.
//!
//! It reads CronJobs and the Jobs that they own. It writes Jobs, `CronJob.status`, and an
//! annotation with the time at which a schedule changed.
//!
//! Each CronJob has one timer that waits for the next run. No run is started twice, even if this
//! process crashes between any two writes. Two rules guarantee this:
//!
//! - The name of a Job contains the minute of its run, so the API server rejects a duplicate.
//! - A Job is deleted only after `status.lastScheduleTime` has recorded its run.
//!
//! If several runs were missed, only the latest run is started, as in Kubernetes.

mod plan;

use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use kube::api::{DeleteParams, PostParams};
use parking_lot::Mutex;
use skiff_api::reasons;
use skiff_api::shape::equal;
use skiff_client::Api;

use self::plan::{ScheduledRun, plan_cron_job, record_started_run, scheduled_time_of_job};
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::error::{
    ApiErrorContext, Error, chain, ignore_not_found, is_already_exists, is_namespace_terminating,
};
use crate::framework::events::PlannedEvent;
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

const COMPONENT: &str = "cronjob-controller";
/// The annotation that stores when a CronJob's schedule changed, so that the next leader knows this
/// time too. The annotation is removed after the next run, because tools such as Terraform report
/// it as a difference.
const SCHEDULE_CHANGED_AT_ANNOTATION: &str = "skiff.dev/schedule-changed-at";

/// The CronJob controller.
pub(crate) struct CronJobs {
    context: Context,
    /// This controller's writes to CronJobs that the cache does not show yet.
    cron_job_expectations: Expectations<Key>,
    /// This controller's writes to the Jobs of each CronJob that the cache does not show yet.
    job_expectations: Expectations<Key>,
    schedule_change_times: ScheduleChangeTimes,
}

/// The time at which a user last changed the schedule of each CronJob. Times of the new schedule
/// that lie before the change do not count as missed runs.
type ScheduleChangeTimes = Arc<Mutex<HashMap<Key, Timestamp>>>;

impl CronJobs {
    /// Creates the controller and its work queue. Changes in the caches add keys to the queue.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        let schedule_change_times = ScheduleChangeTimes::default();
        let change_times = Arc::clone(&schedule_change_times);
        queue.watches(&caches.cron_jobs, move |old, new| {
            let key = new.or(old).map(|cron| Key::of(&cron.metadata));
            match (old, new, &key) {
                (Some(old), Some(new), Some(key))
                    if schedule_and_time_zone(old) != schedule_and_time_zone(new) =>
                {
                    change_times.lock().insert(key.clone(), meta::now());
                }
                // The annotation `skiff.dev/schedule-changed-at` has disappeared, which happens
                // with `kubectl replace`. Keep its time in memory, so that it is not lost.
                (Some(old), Some(new), Some(key)) if annotated_schedule_change(new).is_none() => {
                    if let Some(changed_at) = annotated_schedule_change(old) {
                        change_times.lock().entry(key.clone()).or_insert(changed_at);
                    }
                }
                (_, None, Some(key)) => {
                    change_times.lock().remove(key);
                }
                _ => {}
            }
            key
        });
        queue.owns::<CronJob>(&caches.jobs);
        let controller = Self {
            context: context.clone(),
            cron_job_expectations: Expectations::new(),
            job_expectations: Expectations::new(),
            schedule_change_times,
        };
        (Arc::new(controller), queue)
    }

    /// Fetches the Jobs in `status.active` that exist on the API server but are not in the cache
    /// yet.
    async fn fetch_uncached_active_jobs(
        &self,
        key: &Key,
        cron: &CronJob,
        cached_jobs: &[Arc<Job>],
    ) -> Result<Vec<Arc<Job>>, Error> {
        let active = cron.status.iter().flat_map(|status| status.active.iter().flatten());
        let mut uncached_jobs = Vec::new();
        for reference in active {
            if cached_jobs.iter().any(|job| job.metadata.uid == reference.uid) {
                continue;
            }
            let name = reference.name.as_deref().unwrap_or_default();
            if let Some(job) = self.fetch_job(key, name).await?
                && job.metadata.uid == reference.uid
            {
                uncached_jobs.push(Arc::new(job));
            }
        }
        Ok(uncached_jobs)
    }

    /// Fetches a Job from the API server, bypassing the cache. Returns `None` if the Job does not
    /// exist.
    async fn fetch_job(&self, key: &Key, name: &str) -> Result<Option<Job>, Error> {
        ignore_not_found(self.job_api(key).get(name).await)
            .with_action_context(|| format!("get job {}/{name}", key.namespace))
    }

    fn job_api(&self, key: &Key) -> Api<Job> {
        self.context.api_in(&key.namespace)
    }

    /// Creates the Job for `run`, and returns this Job. If an earlier pass has already created the
    /// Job, returns the existing Job.
    ///
    /// Returns `None` if another object has taken the Job's name, or if the namespace is
    /// terminating.
    async fn ensure_job_for_run(
        &self,
        key: &Key,
        cron: &CronJob,
        run: &ScheduledRun,
    ) -> Result<Option<Job>, Error> {
        let name = meta::name(&run.job.metadata);
        let create_error = match self.job_api(key).create(&PostParams::default(), &run.job).await {
            Ok(job) => {
                self.job_expectations.expect_write(key, &job.metadata);
                let message = format!("Created job {name}");
                self.context.record_event(
                    COMPONENT,
                    cron,
                    Normal,
                    reasons::SUCCESSFUL_CREATE,
                    message,
                );
                return Ok(Some(job));
            }
            Err(err) if is_namespace_terminating(&err) => return Ok(None),
            Err(err) => err,
        };
        if is_already_exists(&create_error) {
            let uid = meta::uid(&cron.metadata);
            let job = self.fetch_job(key, name).await?;
            if let Some(job) = job.filter(|job| meta::is_controlled_by(&job.metadata, uid)) {
                return Ok(Some(job));
            }
        }
        let message = format!("Error creating job: {}", chain(&create_error));
        self.context.record_event(COMPONENT, cron, Warning, reasons::FAILED_CREATE, message);
        if is_already_exists(&create_error) {
            return Ok(None);
        }
        Err(create_error).with_action_context(|| format!("create job {}/{name}", key.namespace))
    }

    async fn delete_job(&self, key: &Key, cron: &CronJob, job: &Job) -> Result<(), Error> {
        let name = meta::name(&job.metadata);
        let uid = meta::uid(&job.metadata);
        self.job_expectations.expect_deletion(key, uid);
        let params =
            DeleteParams::background().preconditions(meta::same_uid_preconditions(&job.metadata));
        let result = ignore_not_found(self.job_api(key).delete(name, &params).await);
        let Err(err) = result else {
            let message = format!("Deleted job {name}");
            self.context.record_event(COMPONENT, cron, Normal, "SuccessfulDelete", message);
            return Ok(());
        };
        self.job_expectations.cancel_expected_deletion(key, uid);
        let message = format!("Deleted job: {}", chain(&err));
        self.context.record_event(COMPONENT, cron, Warning, "FailedDelete", message);
        Err(err).with_action_context(|| format!("delete job {}/{name}", key.namespace))
    }

    /// Writes the CronJob's status and the annotation with the time of its last schedule change,
    /// unless both are already up to date.
    async fn write_cron_job_status(
        &self,
        key: &Key,
        cron: &CronJob,
        status: CronJobStatus,
        schedule_changed_at: Option<Timestamp>,
    ) -> Result<(), Error> {
        let last_run = status.last_schedule_time.as_ref().map(|time| time.0);
        // The time of the schedule change is needed only until the next run has started.
        let schedule_changed_at =
            schedule_changed_at.filter(|changed_at| Some(*changed_at) > last_run);
        if schedule_changed_at == annotated_schedule_change(cron)
            && cron.status.as_ref().is_some_and(|stored| equal(stored, &status))
        {
            return Ok(());
        }
        let mut update = CronJob { status: Some(status), ..cron.clone() };
        let annotations = update.metadata.annotations.get_or_insert_default();
        match schedule_changed_at {
            Some(changed_at) => {
                annotations.insert(SCHEDULE_CHANGED_AT_ANNOTATION.into(), changed_at.to_string())
            }
            None => annotations.remove(SCHEDULE_CHANGED_AT_ANNOTATION),
        };
        let updated = self.context.write_status("cronjob", key, &update).await?;
        self.cron_job_expectations.expect_write(key, &updated.metadata);
        Ok(())
    }
}

impl Controller for CronJobs {
    type Key = Key;
    const NAME: &'static str = "cronjob";

    async fn pass(&self, key: &Key) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let cron_job_revision = caches.cron_jobs.revision();
        let job_revision = caches.jobs.revision();
        let Some(cron) = caches.cron_jobs.get(key) else {
            self.cron_job_expectations.forget(key);
            self.job_expectations.forget(key);
            return Ok(NextReconcile::OnChange);
        };
        let mut jobs = caches.jobs.find_by_index_key(&pods::index_key_for_owner(&cron.metadata));

        // Wait until the caches show the writes of the previous pass.
        let is_job_live = |uid: &str| {
            jobs.iter()
                .any(|job| meta::uid(&job.metadata) == uid && !meta::is_deleting(&job.metadata))
        };
        if let Some(wait) =
            self.cron_job_expectations.time_to_wait(key, cron_job_revision, |_| false)
        {
            return Ok(NextReconcile::After(wait));
        }
        if let Some(wait) = self.job_expectations.time_to_wait(key, job_revision, is_job_live) {
            return Ok(NextReconcile::After(wait));
        }
        let uncached_jobs = self.fetch_uncached_active_jobs(key, &cron, &jobs).await?;
        jobs.extend(uncached_jobs);

        let remembered_change = self.schedule_change_times.lock().get(key).copied();
        let schedule_changed_at = remembered_change.or_else(|| annotated_schedule_change(&cron));
        let mut plan = plan_cron_job(&cron, &jobs, schedule_changed_at, skiff_clock::now());
        for job in &plan.replaced {
            self.delete_job(key, &cron, job).await?;
        }
        // If the new Job cannot be created, keep the error for later. The old Jobs must still be
        // deleted, because they may be what fills the quota.
        let mut start_result = Ok(());
        if let Some(run) = &plan.start {
            match self.ensure_job_for_run(key, &cron, run).await {
                Ok(Some(job)) => record_started_run(&mut plan.status, &job, run.scheduled_at),
                Ok(None) => {}
                Err(error) => start_result = Err(error),
            }
        }
        self.write_cron_job_status(key, &cron, plan.status, schedule_changed_at).await?;
        for PlannedEvent { severity, reason, message } in plan.notices {
            self.context.record_event(COMPONENT, &*cron, severity, reason, message);
        }
        for job in &plan.expired {
            self.delete_job(key, &cron, job).await?;
        }
        start_result?;
        Ok(plan.next_run_in.into())
    }
}

/// Returns whether the CronJob that started `job` has recorded the run in its status. Until then,
/// the Job must not be deleted, because the CronJob would start the same run again.
///
/// Also returns `true` if the Job is not a scheduled run of an existing CronJob.
pub(crate) fn is_run_recorded(cron_jobs: &Cache<CronJob>, job: &Job) -> bool {
    let Some(key) = meta::controller_key::<CronJob>(&job.metadata) else { return true };
    let cron = cron_jobs.get(&key);
    let cron = cron.filter(|cron| meta::is_controlled_by(&job.metadata, meta::uid(&cron.metadata)));
    let Some(cron) = cron else { return true };
    let Some(scheduled_at) = scheduled_time_of_job(&key.name, job) else { return true };
    plan::last_recorded_run(&cron).is_some_and(|last_run| scheduled_at <= last_run)
}

/// Reads the time of the last schedule change from the CronJob's annotation.
fn annotated_schedule_change(cron: &CronJob) -> Option<Timestamp> {
    meta::annotation(&cron.metadata, SCHEDULE_CHANGED_AT_ANNOTATION)?.parse().ok()
}

fn schedule_and_time_zone(cron: &CronJob) -> Option<(&str, Option<&str>)> {
    cron.spec.as_ref().map(|spec| (spec.schedule.as_str(), spec.time_zone.as_deref()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{self, typed};

    /// Returns a CronJob that was created in 1970 and has never run.
    fn cron_job_with_schedule(schedule: &str) -> CronJob {
        let spec = json!({ "schedule": schedule, "failedJobsHistoryLimit": 0, "jobTemplate": {} });
        typed(json!({ "metadata": testing::meta("tick"), "spec": spec, "status": {} }))
    }

    #[tokio::test]
    async fn the_history_is_cleared_though_the_next_job_is_refused() {
        let (client, requests) = testing::fake_server([403, 404]);
        let context = testing::context(client);
        let mut old = testing::meta("old");
        old.owner_references = Some(testing::controlled_by("CronJob", "uid-tick"));
        let status = json!({ "conditions": [{ "type": "Failed", "status": "True" }] });
        context.caches.jobs.apply(typed(json!({ "metadata": old, "status": status })));
        context.caches.cron_jobs.apply(cron_job_with_schedule("@yearly"));
        CronJobs::new(&context).0.pass(&Key::new("default", "tick")).await.unwrap_err();
        assert_eq!(requests.lock()[1].0, "DELETE /apis/batch/v1/namespaces/default/jobs/old");
    }

    #[tokio::test]
    async fn the_next_leader_knows_when_the_schedule_changed() {
        let pass_as_new_leader = async |versions: Vec<CronJob>| {
            let (client, requests) = testing::fake_server([200]);
            let context = testing::context(client);
            let (controller, _) = CronJobs::new(&context);
            versions.into_iter().for_each(|cron| context.caches.cron_jobs.apply(cron));
            controller.pass(&Key::new("default", "tick")).await.unwrap();
            requests.lock().clone()
        };
        let written = pass_as_new_leader(vec![
            cron_job_with_schedule("@yearly"),
            cron_job_with_schedule("@every 24h"),
        ])
        .await;
        let stored: CronJob = typed(written[0].1.clone());
        assert!(pass_as_new_leader(vec![stored.clone()]).await.is_empty());
        assert_eq!(
            pass_as_new_leader(vec![stored.clone(), cron_job_with_schedule("@every 24h")]).await,
            written,
            "after a replacement"
        );

        let mut after_run = stored;
        after_run.status.as_mut().unwrap().last_schedule_time = Some(meta::time(meta::now()));
        let cleared: CronJob =
            typed(pass_as_new_leader(vec![after_run.clone()]).await[0].1.clone());
        assert_eq!(annotated_schedule_change(&cleared), None, "after the next run");
        assert!(
            pass_as_new_leader(vec![after_run, cleared]).await.is_empty(),
            "it does not come back"
        );
    }
}
