//! CronJob controller: starts a Job whenever the schedule says so.
//!
//! Reads CronJobs and the Jobs they own. Writes Jobs, `CronJob.status` and the time at which
//! a schedule changed.
//!
//! One timer per CronJob waits for its next run. No run is started twice, even if
//! this process dies between any two writes: the Job's name contains the minute of
//! its run, and a Job is deleted only after `status.lastScheduleTime` has recorded
//! the run.
//!
//! As upstream, of several missed runs only the latest is made up for.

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

use self::plan::{Run, plan, record, run_of};
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::error::{
    Doing, Error, chain, ignore_not_found, is_already_exists, is_namespace_terminating,
};
use crate::framework::events::Notice;
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::expectations::Expectations;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, Next};

const COMPONENT: &str = "cronjob-controller";
/// Annotation of a CronJob that keeps its entry of `Rescheduled` for the next leader. It goes
/// after the next run, because tools such as Terraform report it as a difference.
const RESCHEDULED_AT: &str = "skiff.dev/schedule-changed-at";

pub(crate) struct CronJobs {
    context: Context,
    /// Writes to the CronJobs themselves.
    own: Expectations<Key>,
    /// Writes to the jobs of each CronJob.
    jobs: Expectations<Key>,
    rescheduled: Rescheduled,
}

/// When a user last changed the schedule of each CronJob. Runs that the new schedule
/// would have had before do not count as missed.
type Rescheduled = Arc<Mutex<HashMap<Key, Timestamp>>>;

impl CronJobs {
    /// The controller and the queue that the caches feed.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<Key>) {
        let queue = Queue::new();
        let caches = &context.caches;
        let rescheduled = Rescheduled::default();
        let changes = Arc::clone(&rescheduled);
        queue.watches(&caches.cron_jobs, move |old, new| {
            let key = new.or(old).map(|cron| Key::of(&cron.metadata));
            match (old, new, &key) {
                (Some(old), Some(new), Some(key)) if schedule_of(old) != schedule_of(new) => {
                    changes.lock().insert(key.clone(), meta::now());
                }
                // `kubectl replace` drops the annotation.
                (Some(old), Some(new), Some(key)) if stored_change(new).is_none() => {
                    if let Some(at) = stored_change(old) {
                        changes.lock().entry(key.clone()).or_insert(at);
                    }
                }
                (_, None, Some(key)) => drop(changes.lock().remove(key)),
                _ => {}
            }
            key
        });
        queue.owns::<CronJob>(&caches.jobs);
        let own = Expectations::new();
        let jobs = Expectations::new();
        (Arc::new(Self { context: context.clone(), own, jobs, rescheduled }), queue)
    }

    /// The active jobs that the server has and the cache does not show yet.
    async fn unseen_jobs(
        &self,
        key: &Key,
        cron: &CronJob,
        seen: &[Arc<Job>],
    ) -> Result<Vec<Arc<Job>>, Error> {
        let active = cron.status.iter().flat_map(|status| status.active.iter().flatten());
        let mut unseen = Vec::new();
        for reference in active {
            if seen.iter().any(|job| job.metadata.uid == reference.uid) {
                continue;
            }
            let name = reference.name.as_deref().unwrap_or_default();
            let job = self.job(key, name).await?;
            unseen.extend(job.filter(|job| job.metadata.uid == reference.uid).map(Arc::new));
        }
        Ok(unseen)
    }

    /// The job of this name, from the server.
    async fn job(&self, key: &Key, name: &str) -> Result<Option<Job>, Error> {
        ignore_not_found(self.jobs_of(key).get(name).await)
            .doing(|| format!("get job {}/{name}", key.namespace))
    }

    fn jobs_of(&self, key: &Key) -> Api<Job> {
        self.context.api_in(&key.namespace)
    }

    /// Creates the job of a run. Returns the job of the run, also if an earlier pass
    /// created it; `None` if another object has taken its name.
    async fn start(&self, key: &Key, cron: &CronJob, run: &Run) -> Result<Option<Job>, Error> {
        let name = meta::name(&run.job.metadata);
        let refused = match self.jobs_of(key).create(&PostParams::default(), &run.job).await {
            Ok(job) => {
                self.jobs.wrote(key, &job.metadata);
                let message = format!("Created job {name}");
                self.context.record(COMPONENT, cron, Normal, reasons::SUCCESSFUL_CREATE, message);
                return Ok(Some(job));
            }
            Err(err) if is_namespace_terminating(&err) => return Ok(None),
            Err(err) => err,
        };
        if is_already_exists(&refused) {
            let uid = meta::uid(&cron.metadata);
            let job = self.job(key, name).await?;
            if let Some(job) = job.filter(|job| meta::is_controlled_by(&job.metadata, uid)) {
                return Ok(Some(job));
            }
        }
        let message = format!("Error creating job: {}", chain(&refused));
        self.context.record(COMPONENT, cron, Warning, reasons::FAILED_CREATE, message);
        if is_already_exists(&refused) {
            return Ok(None);
        }
        Err(refused).doing(|| format!("create job {}/{name}", key.namespace))
    }

    async fn delete(&self, key: &Key, cron: &CronJob, job: &Job) -> Result<(), Error> {
        let name = meta::name(&job.metadata);
        let uid = meta::uid(&job.metadata);
        self.jobs.deleting(key, uid);
        let params = DeleteParams::background().preconditions(meta::identity(&job.metadata));
        let Err(err) = ignore_not_found(self.jobs_of(key).delete(name, &params).await) else {
            let message = format!("Deleted job {name}");
            self.context.record(COMPONENT, cron, Normal, "SuccessfulDelete", message);
            return Ok(());
        };
        self.jobs.kept(key, uid);
        let message = format!("Deleted job: {}", chain(&err));
        self.context.record(COMPONENT, cron, Warning, "FailedDelete", message);
        Err(err).doing(|| format!("delete job {}/{name}", key.namespace))
    }

    async fn write_status(
        &self,
        key: &Key,
        cron: &CronJob,
        status: CronJobStatus,
        rescheduled: Option<Timestamp>,
    ) -> Result<(), Error> {
        let last_run = status.last_schedule_time.as_ref().map(|time| time.0);
        let rescheduled = rescheduled.filter(|at| Some(*at) > last_run);
        if rescheduled == stored_change(cron)
            && cron.status.as_ref().is_some_and(|known| equal(known, &status))
        {
            return Ok(());
        }
        let mut update = CronJob { status: Some(status), ..cron.clone() };
        let annotations = update.metadata.annotations.get_or_insert_default();
        match rescheduled {
            Some(at) => annotations.insert(RESCHEDULED_AT.into(), at.to_string()),
            None => annotations.remove(RESCHEDULED_AT),
        };
        let updated = self.context.write_status("cronjob", key, &update).await?;
        self.own.wrote(key, &updated.metadata);
        Ok(())
    }
}

impl Controller for CronJobs {
    type Key = Key;
    const NAME: &'static str = "cronjob";

    async fn pass(&self, key: &Key) -> Result<Next, Error> {
        let caches = &self.context.caches;
        let own = caches.cron_jobs.revision();
        let observed = caches.jobs.revision();
        let Some(cron) = caches.cron_jobs.get(key) else {
            self.own.forget(key);
            self.jobs.forget(key);
            return Ok(Next::OnChange);
        };
        let mut jobs = caches.jobs.indexed(&pods::controlled_by(&cron.metadata));
        let is_staying = |uid: &str| {
            jobs.iter()
                .any(|job| meta::uid(&job.metadata) == uid && !meta::is_deleting(&job.metadata))
        };
        let wait = self.own.wait(key, own, |_| false);
        if let Some(wait) = wait.or_else(|| self.jobs.wait(key, observed, is_staying)) {
            return Ok(Next::After(wait));
        }
        let unseen = self.unseen_jobs(key, &cron, &jobs).await?;
        jobs.extend(unseen);

        let rescheduled =
            self.rescheduled.lock().get(key).copied().or_else(|| stored_change(&cron));
        let mut plan = plan(&cron, &jobs, rescheduled, skiff_clock::now());
        for job in &plan.replaced {
            self.delete(key, &cron, job).await?;
        }
        // The history is cleared even if the start fails: it may be what fills the quota.
        let mut started = Ok(());
        if let Some(run) = &plan.start {
            match self.start(key, &cron, run).await {
                Ok(Some(job)) => record(&mut plan.status, &job, run.at),
                other => started = other.map(drop),
            }
        }
        self.write_status(key, &cron, plan.status, rescheduled).await?;
        for Notice { severity, reason, message } in plan.notices {
            self.context.record(COMPONENT, &*cron, severity, reason, message);
        }
        for job in &plan.expired {
            self.delete(key, &cron, job).await?;
        }
        started?;
        Ok(plan.next.into())
    }
}

/// Whether the CronJob that started this job has recorded the run. Before that, the
/// job must stay, or its run would start again.
pub(crate) fn is_recorded(cron_jobs: &Cache<CronJob>, job: &Job) -> bool {
    let Some(key) = meta::controller_key::<CronJob>(&job.metadata) else { return true };
    let cron = cron_jobs.get(&key);
    let cron = cron.filter(|cron| meta::is_controlled_by(&job.metadata, meta::uid(&cron.metadata)));
    match (cron, run_of(&key.name, job)) {
        (Some(cron), Some(at)) => plan::last_run(&cron).is_some_and(|last| at <= last),
        _ => true,
    }
}

fn stored_change(cron: &CronJob) -> Option<Timestamp> {
    meta::annotation(&cron.metadata, RESCHEDULED_AT)?.parse().ok()
}

fn schedule_of(cron: &CronJob) -> Option<(&str, Option<&str>)> {
    cron.spec.as_ref().map(|spec| (spec.schedule.as_str(), spec.time_zone.as_deref()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{self, typed};

    /// A CronJob of 1970 that has never run.
    fn cron(schedule: &str) -> CronJob {
        let spec = json!({ "schedule": schedule, "failedJobsHistoryLimit": 0, "jobTemplate": {} });
        typed(json!({ "metadata": testing::meta("tick"), "spec": spec, "status": {} }))
    }

    #[tokio::test]
    async fn the_history_is_cleared_though_the_next_job_is_refused() {
        let (client, asked) = testing::server([403, 404]);
        let context = testing::context(client);
        let mut old = testing::meta("old");
        old.owner_references = Some(testing::controlled_by("CronJob", "uid-tick"));
        let status = json!({ "conditions": [{ "type": "Failed", "status": "True" }] });
        context.caches.jobs.apply(typed(json!({ "metadata": old, "status": status })));
        context.caches.cron_jobs.apply(cron("@yearly"));
        CronJobs::new(&context).0.pass(&Key::new("default", "tick")).await.unwrap_err();
        assert_eq!(asked.lock()[1].0, "DELETE /apis/batch/v1/namespaces/default/jobs/old");
    }

    #[tokio::test]
    async fn the_next_leader_knows_when_the_schedule_changed() {
        let lead = async |versions: Vec<CronJob>| {
            let (client, asked) = testing::server([200]);
            let context = testing::context(client);
            let (controller, _) = CronJobs::new(&context);
            versions.into_iter().for_each(|cron| context.caches.cron_jobs.apply(cron));
            controller.pass(&Key::new("default", "tick")).await.unwrap();
            asked.lock().clone()
        };
        let written = lead(vec![cron("@yearly"), cron("@every 24h")]).await;
        let stored: CronJob = typed(written[0].1.clone());
        assert!(lead(vec![stored.clone()]).await.is_empty());
        assert_eq!(
            lead(vec![stored.clone(), cron("@every 24h")]).await,
            written,
            "after a replacement"
        );

        let mut ran = stored;
        ran.status.as_mut().unwrap().last_schedule_time = Some(meta::time(meta::now()));
        let cleared: CronJob = typed(lead(vec![ran.clone()]).await[0].1.clone());
        assert_eq!(stored_change(&cleared), None, "after the next run");
        assert!(lead(vec![ran, cleared]).await.is_empty(), "it does not come back");
    }
}
