//! Plans the next step of a CronJob: which Jobs to start and delete, and the new status. This
//! module does no I/O.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skiff_api::job;
use skiff_api::reasons;
use skiff_api::validation::cron::{Schedule, Times, time_zone};

use crate::framework::events::PlannedEvent;
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::meta;

/// This annotation of a Job contains the scheduled time of its run.
const SCHEDULED_AT_ANNOTATION: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// If more runs than this were missed, the controller records a warning Event.
const MISSED_RUNS_WARNING_THRESHOLD: usize = 100;

/// The writes of one pass for a CronJob. The controller performs them in the order of the fields.
#[derive(Debug, Default, PartialEq)]
pub(super) struct CronJobPlan {
    /// The running Jobs to delete, because the new Job replaces them (concurrency policy
    /// `Replace`).
    pub(super) replaced: Vec<Arc<Job>>,
    /// The Job to create and its scheduled time, if the CronJob's schedule says that a Job must
    /// start now.
    pub(super) start: Option<ScheduledRun>,
    /// The CronJob's new status. If the controller starts a run, it adds the run to this status.
    pub(super) status: CronJobStatus,
    pub(super) notices: Vec<PlannedEvent>,
    /// The finished Jobs to delete, because they exceed the history limits.
    pub(super) expired: Vec<Arc<Job>>,
    /// The time until the next scheduled run.
    pub(super) next_run_in: Option<Duration>,
}

/// One run of a CronJob, with the Job that performs the run.
#[derive(Debug, PartialEq)]
pub(super) struct ScheduledRun {
    /// The scheduled time of the run.
    pub(super) scheduled_at: Timestamp,
    pub(super) job: Job,
}

/// Compares a CronJob with its Jobs. Decides which Jobs to create and delete, and computes the
/// CronJob's new status. `schedule_changed_at` is the time at which the schedule last changed, if
/// that time is known.
pub(super) fn plan_cron_job(
    cron: &CronJob,
    jobs: &[Arc<Job>],
    schedule_changed_at: Option<Timestamp>,
    now: Timestamp,
) -> CronJobPlan {
    let default_spec = CronJobSpec::default();
    let spec = cron.spec.as_ref().unwrap_or(&default_spec);
    let mut plan =
        CronJobPlan { status: cron.status.clone().unwrap_or_default(), ..CronJobPlan::default() };
    plan.update_status_from_jobs(cron, jobs);
    plan.expired = jobs_beyond_history_limits(spec, jobs);
    if !meta::is_deleting(&cron.metadata)
        && let Err(notice) =
            plan.plan_next_scheduled_job(cron, spec, jobs, schedule_changed_at, now)
    {
        plan.notices.push(notice);
    }
    plan
}

impl CronJobPlan {
    /// Updates the planned status from the Jobs that exist: the list of active Jobs, the time of
    /// the last run and the time of the last success.
    fn update_status_from_jobs(&mut self, cron: &CronJob, jobs: &[Arc<Job>]) {
        let last_recorded = last_recorded_run(cron);
        for job in jobs {
            let name = meta::name(&job.metadata);

            // The controller may have created this Job but then failed to write the CronJob's
            // status. In that case, update `lastScheduleTime` now from the Job's scheduled time.
            let scheduled_at = scheduled_time_of_job(meta::name(&cron.metadata), job);
            let unrecorded_run = scheduled_at.filter(|time| Some(*time) > last_recorded);
            if let Some(time) = unrecorded_run
                && Some(time) > last_schedule_time(&self.status)
            {
                self.status.last_schedule_time = Some(meta::time(time));
            }

            let active = self.status.active.get_or_insert_default();
            let position_in_active =
                active.iter().position(|reference| reference.uid == job.metadata.uid);
            match (job::end_of(job), position_in_active) {
                // The Job has finished.
                (Some(end), _) => {
                    if let Some(position) = position_in_active {
                        active.remove(position);
                        let message =
                            format!("Saw completed job: {name}, condition: {}", end.type_);
                        self.notices.push(PlannedEvent::new(Normal, "SawCompletedJob", message));
                    }
                    let completed_at =
                        job.status.as_ref().and_then(|status| status.completion_time.as_ref());
                    if end.type_ == "Complete"
                        && completed_at > self.status.last_successful_time.as_ref()
                    {
                        self.status.last_successful_time = completed_at.cloned();
                    }
                }
                // The Job is running, and the status already lists it.
                (None, Some(_)) => {}
                // An earlier pass started the Job, but could not write the status.
                (None, None) if unrecorded_run.is_some() => {
                    active.push(meta::reference_to_object(&**job))
                }
                (None, None) if meta::is_deleting(&job.metadata) => {}
                (None, None) => {
                    let message =
                        format!("Saw a job that the controller did not create or forgot: {name}");
                    self.notices.push(PlannedEvent::new(Warning, reasons::UNEXPECTED_JOB, message));
                }
            }
        }

        // Remove the references to Jobs that no longer exist.
        let references = self.status.active.take().unwrap_or_default();
        let (existing, missing): (Vec<_>, Vec<_>) = references
            .into_iter()
            .partition(|reference| jobs.iter().any(|job| job.metadata.uid == reference.uid));
        for reference in missing {
            let name = reference.name.unwrap_or_default();
            let message = format!("Active job went missing: {name}");
            self.notices.push(PlannedEvent::new(Normal, "MissingJob", message));
        }
        self.status.active = (!existing.is_empty()).then_some(existing);
    }

    /// Plans a new Job if the CronJob's schedule says that one must start now. Also computes the
    /// time until the next scheduled Job.
    ///
    /// If something prevents the start, such as an invalid schedule, returns `Err` with an Event
    /// that explains the reason to the user.
    fn plan_next_scheduled_job(
        &mut self,
        cron: &CronJob,
        spec: &CronJobSpec,
        jobs: &[Arc<Job>],
        schedule_changed_at: Option<Timestamp>,
        now: Timestamp,
    ) -> Result<(), PlannedEvent> {
        let zone = schedule_time_zone(spec)?;
        if spec.suspend == Some(true) {
            return Ok(());
        }
        let text = &spec.schedule;
        let schedule = Schedule::parse(text).map_err(|error| {
            let message = format!("unparseable schedule: {text:?} : {error}");
            PlannedEvent::new(Warning, reasons::UNPARSEABLE_SCHEDULE, message)
        })?;

        // Find the time `since`. Only scheduled times after it are considered. It is the time of
        // the last scheduled Job, or the CronJob's creation time if there was none. If the schedule
        // was changed later than that, it is the time of that change.
        let created_at = cron.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let last_run_or_creation = last_schedule_time(&self.status).or(created_at);
        let since = last_run_or_creation.max(schedule_changed_at).unwrap_or(now);
        let times = Times { schedule: &schedule, zone: &zone, since };
        let next_run = times.after(now).next().ok_or_else(|| {
            let message = format!(
                "invalid schedule: {text} : the schedule matches no time in the next years"
            );
            PlannedEvent::new(Warning, reasons::INVALID_SCHEDULE, message)
        })?;
        self.next_run_in = Some(skiff_util::clock::elapsed(now, next_run));

        let Some(due) = times.last(now) else { return Ok(()) };
        let name = job_name_for_run(meta::name(&cron.metadata), due);
        if jobs.iter().any(|job| meta::name(&job.metadata) == name) {
            // The Job for this minute already exists. Even a schedule such as `@every 10s` starts
            // at most one run per minute.
            return Ok(());
        }

        // A run that is older than `startingDeadlineSeconds` is not started any more.
        let starting_deadline = spec.starting_deadline_seconds.map(meta::seconds);
        let earliest = match starting_deadline {
            Some(deadline) => skiff_util::clock::earlier(now, deadline).max(since),
            None => since,
        };
        if due <= earliest {
            let due_text = due.strftime("%a, %d %b %Y %H:%M:%S +0000");
            let message = format!("Missed scheduled time to start a job: {due_text}");
            return Err(PlannedEvent::new(Warning, reasons::MISS_SCHEDULE, message));
        }
        let missed_runs = times.after(earliest).take_while(|time| *time <= now);
        let missed_count =
            missed_runs.take(MISSED_RUNS_WARNING_THRESHOLD.saturating_add(1)).count();
        if missed_count > MISSED_RUNS_WARNING_THRESHOLD {
            let message = "too many missed start times. Set or decrease \
                           .spec.startingDeadlineSeconds or check clock skew";
            self.notices.push(PlannedEvent::new(Warning, "TooManyMissedTimes", message.into()));
        }
        if self.status.active.is_some() {
            match spec.concurrency_policy.as_deref() {
                Some("Forbid") => {
                    let message = "Not starting job because prior execution is running and \
                                   concurrency policy is Forbid";
                    return Err(PlannedEvent::new(
                        Normal,
                        reasons::JOB_ALREADY_ACTIVE,
                        message.into(),
                    ));
                }
                // Do not replace the active Job while the stored `lastScheduleTime` does not record
                // its start. If the Job were deleted now, nothing would show that it ever ran. The
                // controller first writes the status. That write triggers another reconciliation,
                // which replaces the Job.
                Some("Replace") if last_schedule_time(&self.status) > last_recorded_run(cron) => {
                    return Ok(());
                }
                Some("Replace") => {
                    let active = self.status.active.take().unwrap_or_default();
                    let is_active = |job: &&Arc<Job>| {
                        active.iter().any(|reference| reference.uid == job.metadata.uid)
                            && !meta::is_deleting(&job.metadata)
                    };
                    self.replaced = jobs.iter().filter(is_active).cloned().collect();
                }
                _ => {}
            }
        }
        self.start = Some(ScheduledRun {
            scheduled_at: due,
            job: build_job_for_run(cron, spec, name, due, &zone),
        });
        Ok(())
    }
}

/// Returns the time zone of the schedule. The default is UTC and not the zone of this machine,
/// because the masters may be in different zones.
fn schedule_time_zone(spec: &CronJobSpec) -> Result<TimeZone, PlannedEvent> {
    let Some(name) = &spec.time_zone else { return Ok(TimeZone::UTC) };
    time_zone(name).ok_or_else(|| {
        let message = format!("invalid timeZone: {name:?}: unknown time zone {name}");
        PlannedEvent::new(Warning, "UnknownTimeZone", message)
    })
}

/// Returns the finished Jobs that exceed the CronJob's history limits. The completed Jobs come
/// before the failed Jobs, and each group begins with its oldest Job.
fn jobs_beyond_history_limits(spec: &CronJobSpec, jobs: &[Arc<Job>]) -> Vec<Arc<Job>> {
    let limits = [
        ("Complete", spec.successful_jobs_history_limit),
        ("Failed", spec.failed_jobs_history_limit),
    ];
    let mut expired_jobs = Vec::new();
    for (condition_type, limit) in limits {
        let Some(limit) = limit else { continue };
        let has_condition =
            |job: &&Arc<Job>| job::end_of(job).is_some_and(|end| end.type_ == condition_type);
        let mut finished: Vec<&Arc<Job>> = jobs.iter().filter(has_condition).collect();

        // Sort the oldest Jobs first. A Job without a start time counts as the newest.
        finished.sort_by_key(|job| {
            let start = job.status.as_ref().and_then(|status| status.start_time.as_ref());
            (start.is_none(), start.map(|time| time.0), meta::name(&job.metadata))
        });
        let jobs_to_keep = usize::try_from(limit).unwrap_or(0);
        let excess_count = finished.len().saturating_sub(jobs_to_keep);
        let oldest = finished.into_iter().take(excess_count);
        expired_jobs.extend(oldest.filter(|job| !meta::is_deleting(&job.metadata)).cloned());
    }
    expired_jobs
}

/// Records a started run in the CronJob's status. Sets `lastScheduleTime`, and lists the Job as
/// active unless it has already finished.
pub(super) fn record_started_run(status: &mut CronJobStatus, job: &Job, scheduled_at: Timestamp) {
    let active = status.active.get_or_insert_default();
    let is_listed = active.iter().any(|reference| reference.uid == job.metadata.uid);
    if job::end_of(job).is_none() && !is_listed {
        active.push(meta::reference_to_object(job));
    }
    status.active.take_if(|active| active.is_empty());
    status.last_schedule_time = Some(meta::time(scheduled_at));
}

/// Returns the scheduled time of the latest run that the CronJob's stored status records.
pub(super) fn last_recorded_run(cron: &CronJob) -> Option<Timestamp> {
    last_schedule_time(cron.status.as_ref()?)
}

fn last_schedule_time(status: &CronJobStatus) -> Option<Timestamp> {
    status.last_schedule_time.as_ref().map(|time| time.0)
}

/// Returns the scheduled time of `job`, if the CronJob `cron_job_name` created it for a run.
/// Returns `None` if somebody else created the Job.
pub(super) fn scheduled_time_of_job(cron_job_name: &str, job: &Job) -> Option<Timestamp> {
    let scheduled_at: Timestamp =
        meta::annotation(&job.metadata, SCHEDULED_AT_ANNOTATION)?.parse().ok()?;
    (meta::name(&job.metadata) == job_name_for_run(cron_job_name, scheduled_at))
        .then_some(scheduled_at)
}

/// Returns the name of the Job for a run. The name contains the minute of the run, so that the API
/// server rejects a second Job for the same run.
fn job_name_for_run(cron_job_name: &str, scheduled_at: Timestamp) -> String {
    format!("{cron_job_name}-{}", scheduled_at.as_second().div_euclid(60))
}

fn build_job_for_run(
    cron: &CronJob,
    spec: &CronJobSpec,
    name: String,
    scheduled_at: Timestamp,
    zone: &TimeZone,
) -> Job {
    let template = spec.job_template.metadata.clone().unwrap_or_default();
    let mut annotations = template.annotations.unwrap_or_default();
    let local_time = scheduled_at.to_zoned(zone.clone());
    let offset = if local_time.offset().is_zero() {
        "Z".into()
    } else {
        local_time.strftime("%:z").to_string()
    };
    annotations.insert(
        SCHEDULED_AT_ANNOTATION.into(),
        format!("{}{offset}", local_time.strftime("%FT%T")),
    );
    Job {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: cron.metadata.namespace.clone(),
            labels: template.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![meta::controller_reference(cron)]),
            ..ObjectMeta::default()
        },
        spec: spec.job_template.spec.clone(),
        status: None,
    }
}

#[cfg(test)]
mod tests;
