//! Tests the CronJob plans in a simulation. A pass can crash after any of its writes, Jobs finish,
//! and the clock is set forwards and backwards. Only the data that a pass has written is available
//! to the next pass.

use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::testing;
use crate::testing::{at, typed};

/// The start of each simulation: 2026-03-28 00:00 UTC, the day before daylight saving time begins
/// in Berlin.
const START_SECOND: i64 = 1_774_656_000;

struct Simulation {
    cron: CronJob,
    jobs: Vec<Job>,
    now: i64,
    /// The scheduled times of all runs that were ever started.
    started: BTreeSet<Timestamp>,
    reasons: Vec<&'static str>,
    created_jobs: usize,
}

impl Simulation {
    fn new(spec: Value) -> Self {
        let mut full_spec = json!({ "jobTemplate": { "spec": { "template": {} } },
            "successfulJobsHistoryLimit": 3, "failedJobsHistoryLimit": 1 });
        for (name, value) in spec.as_object().unwrap() {
            full_spec[name] = value.clone();
        }
        let mut metadata = testing::meta("tick");
        metadata.creation_timestamp = Some(meta::time(at(START_SECOND)));
        let cron = CronJob { metadata, spec: typed(full_spec), status: None };
        let jobs = Vec::new();
        let started = BTreeSet::new();
        let reasons = Vec::new();
        Self { cron, jobs, now: START_SECOND, started, reasons, created_jobs: 0 }
    }

    fn plan(&self) -> CronJobPlan {
        let jobs: Vec<Arc<Job>> = self.jobs.iter().cloned().map(Arc::new).collect();
        plan_cron_job(&self.cron, &jobs, None, at(self.now))
    }

    /// Runs a pass that crashes after `writes` writes. Returns the time until the next run if the
    /// pass did not crash.
    fn pass(&mut self, mut writes: usize) -> Option<Duration> {
        let mut may_write = || {
            let is_allowed = writes > 0;
            writes = writes.saturating_sub(1);
            is_allowed
        };
        let mut plan = self.plan();
        for job in &plan.replaced {
            if !may_write() {
                return None;
            }
            self.jobs.retain(|existing| existing.metadata.uid != job.metadata.uid);
        }
        if let Some(run) = &plan.start {
            if !may_write() {
                return None;
            }
            let mut job = run.job.clone();
            assert!(self.jobs.iter().all(|existing| existing.metadata.name != job.metadata.name));
            assert!(
                self.started.insert(run.scheduled_at),
                "the run of {} started twice",
                run.scheduled_at
            );
            self.created_jobs += 1;
            job.metadata.uid = Some(format!("uid-{}", self.created_jobs));
            record_started_run(&mut plan.status, &job, run.scheduled_at);
            self.jobs.push(job);
        }
        if self.cron.status.as_ref() != Some(&plan.status) {
            if !may_write() {
                return None;
            }
            self.cron.status = Some(plan.status);
        }
        self.reasons.extend(plan.notices.iter().map(|notice| notice.reason));
        for job in &plan.expired {
            if !may_write() {
                return None;
            }
            self.jobs.retain(|existing| existing.metadata.uid != job.metadata.uid);
        }
        plan.next_run_in
    }

    fn advance_clock_and_pass(&mut self, seconds: i64) -> Option<Duration> {
        self.now += seconds;
        self.pass(usize::MAX)
    }

    /// Finishes the `nth` running Job with a condition of the type `condition`.
    fn finish_job(&mut self, nth: usize, condition: &str) {
        let now = at(self.now).to_string();
        if let Some(job) = self.jobs.iter_mut().filter(|job| job::end_of(job).is_none()).nth(nth) {
            job.status = typed(json!({
                "startTime": now, "completionTime": (condition == "Complete").then_some(&now),
                "conditions": [{ "type": condition, "status": "True" }],
            }));
        }
    }

    /// Deletes the `nth` finished Job whose run is recorded, as the Job controller does when the
    /// Job's `ttlSecondsAfterFinished` is over.
    fn expire_finished_job(&mut self, nth: usize) {
        let recorded = last_recorded_run(&self.cron);
        let may_be_deleted = |job: &&Job| {
            job::end_of(job).is_some() && scheduled_time_of_job("tick", job) <= recorded
        };
        if let Some(uid) =
            self.jobs.iter().filter(may_be_deleted).nth(nth).map(|job| job.metadata.uid.clone())
        {
            self.jobs.retain(|job| job.metadata.uid != uid);
        }
    }

    fn running_job_count(&self) -> usize {
        self.jobs.iter().filter(|job| job::end_of(job).is_none()).count()
    }

    fn active_job_count(&self) -> usize {
        self.cron.status.as_ref().unwrap().active.as_ref().map_or(0, Vec::len)
    }
}

#[test]
fn a_run_starts_on_time_and_is_recorded() {
    let mut world =
        Simulation::new(json!({ "schedule": "*/5 * * * *", "timeZone": "Europe/Berlin" }));
    assert_eq!(world.pass(9), Some(Duration::from_secs(300)));
    assert_eq!(world.advance_clock_and_pass(299), Some(Duration::from_secs(1)));
    assert!(world.jobs.is_empty());
    assert_eq!(world.advance_clock_and_pass(1), Some(Duration::from_secs(300)));
    let job = &world.jobs[0];
    assert_eq!(meta::name(&job.metadata), format!("tick-{}", (START_SECOND + 300) / 60));
    assert_eq!(
        meta::annotation(&job.metadata, SCHEDULED_AT_ANNOTATION),
        Some("2026-03-28T01:05:00+01:00")
    );
    assert_eq!(
        (world.active_job_count(), last_recorded_run(&world.cron)),
        (1, Some(at(START_SECOND + 300)))
    );
    world.now += 60;
    world.finish_job(0, "Complete");
    world.pass(9);
    let successful = world.cron.status.as_ref().unwrap().last_successful_time.clone();
    assert_eq!(
        (world.active_job_count(), successful),
        (0, Some(meta::time(at(START_SECOND + 360))))
    );
    assert_eq!(world.reasons, ["SawCompletedJob"]);
}

#[test]
fn concurrency_policies() {
    for (policy, running, started, reasons) in [
        ("Allow", 2, 2, vec![]),
        ("Forbid", 1, 1, vec!["JobAlreadyActive"]),
        ("Replace", 1, 2, vec![]),
    ] {
        let mut world =
            Simulation::new(json!({ "schedule": "* * * * *", "concurrencyPolicy": policy }));
        world.advance_clock_and_pass(60);
        world.advance_clock_and_pass(60);
        let counts = (world.running_job_count(), world.active_job_count(), world.started.len());
        assert_eq!(counts, (running, running, started), "{policy}");
        assert_eq!(world.reasons, reasons, "{policy}");
    }
}

#[test]
fn a_job_is_replaced_only_after_its_run_is_recorded() {
    let mut world =
        Simulation::new(json!({ "schedule": "* * * * *", "concurrencyPolicy": "Replace" }));
    // Two passes crash after their first write. Then the clock is set back.
    for _ in 0..2 {
        world.now += 60;
        world.pass(1);
    }
    assert_eq!(
        (world.running_job_count(), last_recorded_run(&world.cron)),
        (1, Some(at(START_SECOND + 60)))
    );
    world.advance_clock_and_pass(-60);
    assert_eq!(world.started.len(), 1);
    world.advance_clock_and_pass(60);
    assert_eq!((world.running_job_count(), world.started.len()), (1, 2));
}

#[test]
fn missed_runs() {
    let every_minute = |extra_fields: Value| {
        let mut spec = json!({ "schedule": "* * * * *" });
        spec.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
        Simulation::new(spec)
    };
    let mut world = every_minute(json!({}));
    world.advance_clock_and_pass(90 * 60 + 20);
    assert_eq!(world.started, [at(START_SECOND + 90 * 60)].into(), "the latest one");
    assert!(world.reasons.is_empty());
    world.advance_clock_and_pass(101 * 60);
    assert_eq!((world.started.len(), world.reasons.as_slice()), (2, &["TooManyMissedTimes"][..]));

    let mut world = every_minute(json!({ "startingDeadlineSeconds": 15 }));
    world.advance_clock_and_pass(9 * 60 + 20);
    assert_eq!((world.started.len(), world.reasons.as_slice()), (0, &["MissSchedule"][..]));
    world.advance_clock_and_pass(45);
    assert_eq!(world.started, [at(START_SECOND + 600)].into());

    let mut world = every_minute(json!({ "suspend": true }));
    assert_eq!(world.advance_clock_and_pass(600), None);
    world.cron.spec.as_mut().unwrap().suspend = Some(false);
    world.advance_clock_and_pass(30);
    assert_eq!(world.started, [at(START_SECOND + 600)].into(), "it resumes with the latest one");
}

#[test]
fn a_new_schedule_begins_when_it_is_set() {
    let mut world = Simulation::new(json!({ "schedule": "0 12 * * *" }));
    world.now += 15 * 3600;
    let plan = |rescheduled| plan_cron_job(&world.cron, &[], rescheduled, at(world.now)).start;
    assert!(plan(Some(at(world.now))).is_none());
    assert!(plan(Some(at(START_SECOND + 3600))).is_some());
}

#[test]
fn schedules_that_cannot_run_say_why() {
    for (spec, reason) in [
        (json!({ "schedule": "* * *" }), "UnparseableSchedule"),
        (json!({ "schedule": "0 0 30 2 *" }), "InvalidSchedule"),
        (json!({ "schedule": "* * * * *", "timeZone": "Mars/Olympus" }), "UnknownTimeZone"),
    ] {
        let mut world = Simulation::new(spec);
        assert_eq!(world.advance_clock_and_pass(600), None);
        assert_eq!(world.reasons, [reason]);
    }
}

#[test]
fn the_history_keeps_the_newest_jobs_of_each_kind() {
    let mut world = Simulation::new(json!({ "schedule": "* * * * *" }));
    for condition in ["Failed", "Complete", "Complete", "Failed", "Complete", "Complete"] {
        world.advance_clock_and_pass(60);
        world.finish_job(0, condition);
    }
    world.pass(99);
    let minutes: Vec<i64> = (world.jobs.iter())
        .map(|job| (scheduled_time_of_job("tick", job).unwrap().as_second() - START_SECOND) / 60)
        .collect();
    assert_eq!(minutes, [3, 4, 5, 6]);
}

#[test]
fn jobs_of_others_are_reported_and_left_alone() {
    let mut world = Simulation::new(json!({ "schedule": "0 0 1 1 *" }));
    world.jobs.push(Job { metadata: testing::meta("by-hand"), ..Job::default() });
    world.pass(9);
    assert_eq!((world.active_job_count(), world.reasons.as_slice()), (0, &["UnexpectedJob"][..]));

    let mut world = Simulation::new(json!({ "schedule": "* * * * *" }));
    world.advance_clock_and_pass(60);
    world.jobs.clear();
    world.advance_clock_and_pass(1);
    assert_eq!((world.active_job_count(), world.reasons.as_slice()), (0, &["MissingJob"][..]));
}

#[derive(Debug, Clone)]
enum SimulationEvent {
    /// The clock moves by this many seconds (backwards if the number is negative). Then a pass
    /// runs, and crashes after this many writes.
    Pass(i64, usize),
    End(usize, bool),
    Expire(usize),
}

fn arbitrary_event() -> impl Strategy<Value = SimulationEvent> {
    prop_oneof![
        4 => (0..400_i64, 0..6_usize).prop_map(|(seconds, writes)| SimulationEvent::Pass(seconds, writes)),
        1 => (-4000..9000_i64, 0..6_usize).prop_map(|(seconds, writes)| SimulationEvent::Pass(seconds, writes)),
        3 => (0..3_usize, any::<bool>()).prop_map(|(nth, succeeds)| SimulationEvent::End(nth, succeeds)),
        1 => (0..3_usize).prop_map(SimulationEvent::Expire),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn no_run_is_lost_or_doubled(
        events in proptest::collection::vec(arbitrary_event(), 1..60),
        schedule in prop_oneof!["\\*/2 \\* \\* \\* \\*", "7 \\* \\* \\* \\*", "@every 5m"],
        policy in prop_oneof!["Allow", "Forbid", "Replace"],
        history in 0..3,
    ) {
        let mut world = Simulation::new(json!({
            "schedule": schedule, "concurrencyPolicy": policy,
            "successfulJobsHistoryLimit": history, "failedJobsHistoryLimit": history,
        }));
        let mut latest = START_SECOND;
        for event in events {
            match event {
                SimulationEvent::Pass(seconds, writes) => {
                    world.now += seconds;
                    world.pass(writes);
                }
                SimulationEvent::End(nth, true) => world.finish_job(nth, "Complete"),
                SimulationEvent::End(nth, false) => world.finish_job(nth, "Failed"),
                SimulationEvent::Expire(nth) => world.expire_finished_job(nth),
            }
            latest = latest.max(world.now);
        }
        // After all Jobs have finished and one pass has run without a crash, the latest run must
        // have started.
        world.now = latest;
        while world.running_job_count() > 0 {
            world.finish_job(0, "Complete");
        }
        world.pass(usize::MAX);
        let parsed = Schedule::parse(&schedule).unwrap();
        let times = Times { schedule: &parsed, zone: &TimeZone::UTC, since: at(START_SECOND) };
        if !schedule.starts_with('@') {
            prop_assert_eq!(times.last(at(latest)), last_recorded_run(&world.cron));
        }
        prop_assert_eq!(world.started.last().copied(), last_recorded_run(&world.cron));
    }
}
