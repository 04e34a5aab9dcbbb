//! Plans the next step of a CronJob. Pure.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skiff_api::job;
use skiff_api::reasons;
use skiff_api::validation::cron::{Schedule, Times, time_zone};

use crate::framework::events::Notice;
use crate::framework::events::Severity::{Normal, Warning};
use crate::framework::meta;

/// Annotation of a job: the time of its run.
const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// Number of missed runs above which a warning is recorded.
const MANY_MISSED: usize = 100;

/// The writes of one pass, in this order.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// Running jobs to delete, because the new one takes their place.
    pub(super) replaced: Vec<Arc<Job>>,
    pub(super) start: Option<Run>,
    /// The status, to which a started run is added.
    pub(super) status: CronJobStatus,
    pub(super) notices: Vec<Notice>,
    /// Finished jobs beyond the history limits.
    pub(super) expired: Vec<Arc<Job>>,
    /// Time until the next run.
    pub(super) next: Option<Duration>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Run {
    /// Its time in the schedule.
    pub(super) at: Timestamp,
    pub(super) job: Job,
}

/// Compares a CronJob with its jobs. `rescheduled` is the time at which its schedule
/// changed, if that is known.
pub(super) fn plan(
    cron: &CronJob,
    jobs: &[Arc<Job>],
    rescheduled: Option<Timestamp>,
    now: Timestamp,
) -> Plan {
    let none = CronJobSpec::default();
    let spec = cron.spec.as_ref().unwrap_or(&none);
    let mut plan = Plan { status: cron.status.clone().unwrap_or_default(), ..Plan::default() };
    plan.take_stock(cron, jobs);
    plan.expired = beyond_history(spec, jobs);
    if !meta::is_deleting(&cron.metadata)
        && let Err(notice) = plan.schedule(cron, spec, jobs, rescheduled, now)
    {
        plan.notices.push(notice);
    }
    plan
}

impl Plan {
    /// Brings the status up to date with the jobs that exist.
    fn take_stock(&mut self, cron: &CronJob, jobs: &[Arc<Job>]) {
        let recorded = last_run(cron);
        for job in jobs {
            let name = meta::name(&job.metadata);
            let run = run_of(meta::name(&cron.metadata), job).filter(|at| Some(*at) > recorded);
            if let Some(at) = run.filter(|at| Some(*at) > time_of(&self.status)) {
                self.status.last_schedule_time = Some(meta::time(at));
            }
            let active = self.status.active.get_or_insert_default();
            let listed = active.iter().position(|known| known.uid == job.metadata.uid);
            match (job::end_of(job), listed) {
                (Some(end), listed) => {
                    if let Some(at) = listed {
                        active.remove(at);
                        let message =
                            format!("Saw completed job: {name}, condition: {}", end.type_);
                        self.notices.push(Notice::new(Normal, "SawCompletedJob", message));
                    }
                    let completed =
                        job.status.as_ref().and_then(|status| status.completion_time.as_ref());
                    if end.type_ == "Complete"
                        && completed > self.status.last_successful_time.as_ref()
                    {
                        self.status.last_successful_time = completed.cloned();
                    }
                }
                (None, Some(_)) => {}
                // An earlier pass started it and could not write the status.
                (None, None) if run.is_some() => active.push(meta::object_reference(&**job)),
                (None, None) if meta::is_deleting(&job.metadata) => {}
                (None, None) => {
                    let message =
                        format!("Saw a job that the controller did not create or forgot: {name}");
                    self.notices.push(Notice::new(Warning, reasons::UNEXPECTED_JOB, message));
                }
            }
        }
        let active = self.status.active.take().unwrap_or_default();
        let (active, missing): (Vec<_>, Vec<_>) = (active.into_iter())
            .partition(|known| jobs.iter().any(|job| job.metadata.uid == known.uid));
        for job in missing {
            let name = job.name.unwrap_or_default();
            let message = format!("Active job went missing: {name}");
            self.notices.push(Notice::new(Normal, "MissingJob", message));
        }
        self.status.active = Some(active).filter(|active| !active.is_empty());
    }

    /// Finds the run that is due and the time of the next one, or the reason why there
    /// is none.
    fn schedule(
        &mut self,
        cron: &CronJob,
        spec: &CronJobSpec,
        jobs: &[Arc<Job>],
        rescheduled: Option<Timestamp>,
        now: Timestamp,
    ) -> Result<(), Notice> {
        let zone = zone_of(spec)?;
        if spec.suspend == Some(true) {
            return Ok(());
        }
        let text = &spec.schedule;
        let schedule = Schedule::parse(text).map_err(|error| {
            let message = format!("unparseable schedule: {text:?} : {error}");
            Notice::new(Warning, reasons::UNPARSEABLE_SCHEDULE, message)
        })?;
        let created = cron.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let since = time_of(&self.status).or(created).max(rescheduled).unwrap_or(now);
        let times = Times { schedule: &schedule, zone: &zone, since };
        let next = times.after(now).next().ok_or_else(|| {
            let message = format!("invalid schedule: {text} : it has no time in the next years");
            Notice::new(Warning, reasons::INVALID_SCHEDULE, message)
        })?;
        self.next = Some(skiff_clock::elapsed(now, next));

        let Some(due) = times.last(now) else { return Ok(()) };
        let name = job_name(meta::name(&cron.metadata), due);
        if jobs.iter().any(|job| meta::name(&job.metadata) == name) {
            // `@every 10s`: there is at most one run per minute.
            return Ok(());
        }
        let deadline = spec.starting_deadline_seconds.map(meta::seconds);
        let earliest = deadline.map_or(since, |limit| skiff_clock::earlier(now, limit).max(since));
        if due <= earliest {
            let at = due.strftime("%a, %d %b %Y %H:%M:%S +0000");
            let message = format!("Missed scheduled time to start a job: {at}");
            return Err(Notice::new(Warning, reasons::MISS_SCHEDULE, message));
        }
        let missed = times.after(earliest).take_while(|at| *at <= now);
        if missed.take(MANY_MISSED.saturating_add(1)).count() > MANY_MISSED {
            let message = "too many missed start times. Set or decrease \
                           .spec.startingDeadlineSeconds or check clock skew";
            self.notices.push(Notice::new(Warning, "TooManyMissedTimes", message.into()));
        }
        if self.status.active.is_some() {
            match spec.concurrency_policy.as_deref() {
                Some("Forbid") => {
                    let message = "Not starting job because prior execution is running and \
                                   concurrency policy is Forbid";
                    return Err(Notice::new(Normal, reasons::JOB_ALREADY_ACTIVE, message.into()));
                }
                // A job is the only trace of a run that the stored status lacks. This
                // pass writes the status, which queues the pass that replaces the job.
                Some("Replace") if time_of(&self.status) > last_run(cron) => return Ok(()),
                Some("Replace") => {
                    let active = self.status.active.take().unwrap_or_default();
                    let is_active = |job: &&Arc<Job>| {
                        active.iter().any(|known| known.uid == job.metadata.uid)
                            && !meta::is_deleting(&job.metadata)
                    };
                    self.replaced = jobs.iter().filter(is_active).cloned().collect();
                }
                _ => {}
            }
        }
        self.start = Some(Run { at: due, job: new_job(cron, spec, name, due, &zone) });
        Ok(())
    }
}

/// The time zone of the schedule. Without one it is UTC, whatever the zone of the
/// machine: another master may have another.
fn zone_of(spec: &CronJobSpec) -> Result<TimeZone, Notice> {
    let Some(name) = &spec.time_zone else { return Ok(TimeZone::UTC) };
    time_zone(name).ok_or_else(|| {
        let message = format!("invalid timeZone: {name:?}: unknown time zone {name}");
        Notice::new(Warning, "UnknownTimeZone", message)
    })
}

/// The finished jobs that the history limits leave no room for, the oldest first.
fn beyond_history(spec: &CronJobSpec, jobs: &[Arc<Job>]) -> Vec<Arc<Job>> {
    let limits = [
        ("Complete", spec.successful_jobs_history_limit),
        ("Failed", spec.failed_jobs_history_limit),
    ];
    let mut beyond = Vec::new();
    for (end, limit) in limits {
        let Some(limit) = limit else { continue };
        let ended = |job: &&Arc<Job>| job::end_of(job).is_some_and(|known| known.type_ == end);
        let mut finished: Vec<&Arc<Job>> = jobs.iter().filter(ended).collect();
        finished.sort_by_key(|job| {
            let start = job.status.as_ref().and_then(|status| status.start_time.as_ref());
            (start.is_none(), start.map(|time| time.0), meta::name(&job.metadata))
        });
        let kept = usize::try_from(limit).unwrap_or(0);
        finished.truncate(finished.len().saturating_sub(kept));
        beyond
            .extend(finished.into_iter().filter(|job| !meta::is_deleting(&job.metadata)).cloned());
    }
    beyond
}

/// Adds a started run to the status.
pub(super) fn record(status: &mut CronJobStatus, job: &Job, at: Timestamp) {
    let active = status.active.get_or_insert_default();
    if job::end_of(job).is_none() && active.iter().all(|known| known.uid != job.metadata.uid) {
        active.push(meta::object_reference(job));
    }
    status.active.take_if(|active| active.is_empty());
    status.last_schedule_time = Some(meta::time(at));
}

/// The time of the latest run that the CronJob's status records.
pub(super) fn last_run(cron: &CronJob) -> Option<Timestamp> {
    time_of(cron.status.as_ref()?)
}

fn time_of(status: &CronJobStatus) -> Option<Timestamp> {
    status.last_schedule_time.as_ref().map(|time| time.0)
}

/// The time of the run of the CronJob `cron` for which this job was created; `None`
/// for a job that somebody else created.
pub(super) fn run_of(cron: &str, job: &Job) -> Option<Timestamp> {
    let at: Timestamp = meta::annotation(&job.metadata, SCHEDULED_AT)?.parse().ok()?;
    (meta::name(&job.metadata) == job_name(cron, at)).then_some(at)
}

/// Name of the job of a run: unique per minute, so that the server refuses a second one.
fn job_name(cron: &str, at: Timestamp) -> String {
    format!("{cron}-{}", at.as_second().div_euclid(60))
}

fn new_job(
    cron: &CronJob,
    spec: &CronJobSpec,
    name: String,
    at: Timestamp,
    zone: &TimeZone,
) -> Job {
    let template = spec.job_template.metadata.clone().unwrap_or_default();
    let mut annotations = template.annotations.unwrap_or_default();
    let wall = at.to_zoned(zone.clone());
    let offset =
        if wall.offset().is_zero() { "Z".into() } else { wall.strftime("%:z").to_string() };
    annotations.insert(SCHEDULED_AT.into(), format!("{}{offset}", wall.strftime("%FT%T")));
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
