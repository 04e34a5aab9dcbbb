//! The CronJob controller starts a Job at each time in a CronJob's schedule.
//!
//! It reads CronJobs and the Jobs that they own. It writes Jobs and `CronJob.status`. The module
//! `schedule_changes` also records when a schedule was changed.
//!
//! Each CronJob has one timer that waits for the next run. No run is started twice, even if this
//! process crashes between any two writes. Two rules guarantee this:
//!
//! - The name of a Job contains the minute of its run, so the API server rejects a duplicate.
//! - A Job is deleted only after `status.lastScheduleTime` has recorded its run.
//!
//! If several runs were missed, only the latest run is started, as in Kubernetes.

mod plan;
mod schedule_changes;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use kube::api::{DeleteParams, PostParams};
use skiff_api::reasons;
use skiff_api::shape::equal;
use skiff_client::Api;

use self::plan::{ScheduledRun, plan_cron_job, record_started_run, scheduled_time_of_job};
use self::schedule_changes::ScheduleChanges;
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
/// If the time of a schedule's change cannot be saved, the controller tries again after this delay.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The CronJob controller.
pub(crate) struct CronJobs {
    context: Context,
    /// This controller's writes to CronJobs that the cache does not show yet.
    cron_job_expectations: Expectations<Key>,
    /// This controller's writes to the Jobs of each CronJob that the cache does not show yet.
    job_expectations: Expectations<Key>,
    schedule_changes: ScheduleChanges,
}

impl CronJobs {
    /// Creates the controller and its work queue. Changes in the caches add keys to the queue.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        let schedule_changes = ScheduleChanges::new(context);
        let observer = schedule_changes.observer();
        queue.watches(&caches.cron_jobs, move |old, new| {
            observer.observe(old.map(Arc::as_ref), new.map(Arc::as_ref));
            new.or(old).map(|cron| Key::of(&cron.metadata))
        });
        queue.owns::<CronJob>(&caches.jobs);
        let controller = Self {
            context: context.clone(),
            cron_job_expectations: Expectations::new(),
            job_expectations: Expectations::new(),
            schedule_changes,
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

    /// Writes the CronJob's status, unless the status is already up to date.
    async fn write_cron_job_status(
        &self,
        key: &Key,
        cron: &CronJob,
        status: CronJobStatus,
    ) -> Result<(), Error> {
        let is_up_to_date = cron.status.as_ref().is_some_and(|stored| equal(stored, &status));
        if is_up_to_date {
            return Ok(());
        }
        let mut update = CronJob { status: Some(status), ..cron.clone() };
        schedule_changes::remove_outdated_annotation(&mut update);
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

        let schedule_changed_at = self.schedule_changes.last_change(key, &cron);
        let mut plan = plan_cron_job(&cron, &jobs, schedule_changed_at, skiff_util::clock::now());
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
        self.write_cron_job_status(key, &cron, plan.status).await?;
        for PlannedEvent { severity, reason, message } in plan.notices {
            self.context.record_event(COMPONENT, &*cron, severity, reason, message);
        }
        for job in &plan.expired {
            self.delete_job(key, &cron, job).await?;
        }
        // Save a change of the schedule last, so that a slow or failing write cannot delay a run.
        let mut next_pass_in = plan.next_run_in;
        if let Err(error) = self.schedule_changes.ensure_saved(key, &cron).await {
            tracing::warn!(
                cronjob = %key,
                error = chain(&error),
                "cannot save when a schedule was changed, so the next leader may start an extra Job"
            );
            next_pass_in = next_pass_in.into_iter().chain([SAVE_RETRY_DELAY]).min();
        }
        start_result?;
        Ok(next_pass_in.into())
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

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::{Value, json};

    use super::schedule_changes::OLD_ANNOTATION;
    use super::*;
    use crate::testing::{self, typed};

    const CREATE_CONFIG_MAP: &str = "POST /api/v1/namespaces/kube-system/configmaps";
    const CREATE_JOB: &str = "POST /apis/batch/v1/namespaces/default/jobs";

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

    /// Starts a controller, shows it the `versions` of one CronJob, and runs one pass. `saved` is
    /// the ConfigMap that an earlier leader has written. Returns the controller's requests.
    async fn pass_as_new_leader(
        saved: Option<&Value>,
        versions: Vec<CronJob>,
    ) -> Vec<(String, Value)> {
        let (client, requests) = testing::fake_server([200]);
        let context = testing::context(client);
        let (controller, _) = CronJobs::new(&context);
        if let Some(config_map) = saved {
            context.caches.schedule_changes.apply(typed(config_map.clone()));
        }
        for cron in versions {
            context.caches.cron_jobs.apply(cron);
        }
        controller.pass(&Key::new("default", "tick")).await.unwrap();
        requests.lock().clone()
    }

    fn request_lines(requests: &[(String, Value)]) -> Vec<&str> {
        requests.iter().map(|(line, _)| line.as_str()).collect()
    }

    /// Returns a CronJob whose annotation says that its schedule was changed at `changed_at`.
    fn annotated_cron_job(changed_at: Timestamp) -> CronJob {
        let mut cron = cron_job_with_schedule("@every 24h");
        let annotation = (OLD_ANNOTATION.to_owned(), changed_at.to_string());
        cron.metadata.annotations = Some([annotation].into());
        cron
    }

    #[tokio::test]
    async fn the_next_leader_knows_when_the_schedule_changed() {
        let before = cron_job_with_schedule("@yearly");
        let after = cron_job_with_schedule("@every 24h");
        let requests = pass_as_new_leader(None, vec![before, after.clone()]).await;
        assert_eq!(request_lines(&requests), [CREATE_CONFIG_MAP], "the CronJob is not written");

        let saved = &requests[0].1;
        let requests = pass_as_new_leader(Some(saved), vec![after.clone()]).await;
        assert!(requests.is_empty(), "{requests:?}");

        let requests = pass_as_new_leader(None, vec![after]).await;
        assert_eq!(request_lines(&requests)[0], CREATE_JOB, "without the record, a run is missed");
    }

    #[tokio::test]
    async fn the_annotation_is_obeyed_but_never_restored() {
        let annotated = annotated_cron_job(meta::now());
        let requests = pass_as_new_leader(None, vec![annotated.clone()]).await;
        assert!(!request_lines(&requests).contains(&CREATE_JOB), "{requests:?}");

        let cleaned = cron_job_with_schedule("@every 24h");
        let requests = pass_as_new_leader(None, vec![annotated, cleaned]).await;
        assert_eq!(request_lines(&requests), [CREATE_CONFIG_MAP]);
    }

    #[tokio::test]
    async fn the_annotation_ends_with_the_next_run() {
        let long_ago = "2000-01-01T00:00:00Z".parse().unwrap();
        let requests = pass_as_new_leader(None, vec![annotated_cron_job(long_ago)]).await;
        assert!(request_lines(&requests).contains(&CREATE_JOB), "{requests:?}");
        let (_, written) = requests.last().unwrap();
        assert_eq!(written["kind"], "CronJob");
        assert!(written["metadata"]["annotations"].get(OLD_ANNOTATION).is_none(), "{written}");
    }

    #[tokio::test]
    async fn the_record_forgets_deleted_cron_jobs_and_a_failed_write_is_repeated() {
        let metadata = json!({ "namespace": "kube-system", "name": "skiff-schedule-changes" });
        let data = json!({ "default.gone": "2000-01-01T00:00:00Z" });
        let saved = json!({ "metadata": metadata, "data": data });
        let versions = ["@yearly", "@every 24h"].map(cron_job_with_schedule);
        let (client, requests) = testing::fake_server([503]);
        let context = testing::context(client);
        let (controller, _) = CronJobs::new(&context);
        context.caches.schedule_changes.apply(typed(saved));
        for cron in versions {
            context.caches.cron_jobs.apply(cron);
        }

        let next_pass = controller.pass(&Key::new("default", "tick")).await.unwrap();
        assert!(matches!(next_pass, NextReconcile::After(delay) if delay <= SAVE_RETRY_DELAY));
        let (_, patch) = requests.lock()[0].clone();
        assert_eq!(patch["data"].get("default.gone"), Some(&Value::Null), "{patch}");
        assert!(patch["data"]["default.tick"].is_string(), "{patch}");
    }
}
