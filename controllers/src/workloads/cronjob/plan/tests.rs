//! Simulated CronJobs: passes end after any of their writes, jobs end, and the clock
//! goes forth and back. Only what is written survives from one pass to the next.

use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::testing;
use crate::testing::{at, typed};

/// 2026-03-28 00:00, the day before clocks change in Berlin.
const START: i64 = 1_774_656_000;

struct World {
    cron: CronJob,
    jobs: Vec<Job>,
    now: i64,
    /// The times of all runs that were ever started.
    started: BTreeSet<Timestamp>,
    reasons: Vec<&'static str>,
    made: usize,
}

impl World {
    fn new(spec: Value) -> Self {
        let mut with = json!({ "jobTemplate": { "spec": { "template": {} } },
            "successfulJobsHistoryLimit": 3, "failedJobsHistoryLimit": 1 });
        for (name, value) in spec.as_object().unwrap() {
            with[name] = value.clone();
        }
        let mut metadata = testing::meta("tick");
        metadata.creation_timestamp = Some(meta::time(at(START)));
        let cron = CronJob { metadata, spec: typed(with), status: None };
        let jobs = Vec::new();
        let started = BTreeSet::new();
        let reasons = Vec::new();
        Self { cron, jobs, now: START, started, reasons, made: 0 }
    }

    fn plan(&self) -> Plan {
        let jobs: Vec<Arc<Job>> = self.jobs.iter().cloned().map(Arc::new).collect();
        plan(&self.cron, &jobs, None, at(self.now))
    }

    /// Runs a pass that dies after this many writes.
    fn pass(&mut self, mut writes: usize) -> Option<Duration> {
        let mut may_write = || {
            let may = writes > 0;
            writes = writes.saturating_sub(1);
            may
        };
        let mut plan = self.plan();
        for job in &plan.replaced {
            if !may_write() {
                return None;
            }
            self.jobs.retain(|known| known.metadata.uid != job.metadata.uid);
        }
        if let Some(run) = &plan.start {
            if !may_write() {
                return None;
            }
            let mut job = run.job.clone();
            assert!(self.jobs.iter().all(|known| known.metadata.name != job.metadata.name));
            assert!(self.started.insert(run.at), "the run of {} started twice", run.at);
            self.made += 1;
            job.metadata.uid = Some(format!("uid-{}", self.made));
            record(&mut plan.status, &job, run.at);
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
            self.jobs.retain(|known| known.metadata.uid != job.metadata.uid);
        }
        plan.next
    }

    fn advance(&mut self, seconds: i64) -> Option<Duration> {
        self.now += seconds;
        self.pass(usize::MAX)
    }

    /// Ends the nth job that runs.
    fn end(&mut self, nth: usize, condition: &str) {
        let now = at(self.now).to_string();
        if let Some(job) = self.jobs.iter_mut().filter(|job| job::end_of(job).is_none()).nth(nth) {
            job.status = typed(json!({
                "startTime": now, "completionTime": (condition == "Complete").then_some(&now),
                "conditions": [{ "type": condition, "status": "True" }],
            }));
        }
    }

    /// Deletes the nth finished job, as the Job controller does after its
    /// `ttlSecondsAfterFinished`.
    fn expire(&mut self, nth: usize) {
        let recorded = last_run(&self.cron);
        let may = |job: &&Job| job::end_of(job).is_some() && run_of("tick", job) <= recorded;
        if let Some(uid) = self.jobs.iter().filter(may).nth(nth).map(|job| job.metadata.uid.clone())
        {
            self.jobs.retain(|job| job.metadata.uid != uid);
        }
    }

    fn running(&self) -> usize {
        self.jobs.iter().filter(|job| job::end_of(job).is_none()).count()
    }

    fn active(&self) -> usize {
        self.cron.status.as_ref().unwrap().active.as_ref().map_or(0, Vec::len)
    }
}

#[test]
fn a_run_starts_on_time_and_is_recorded() {
    let mut world = World::new(json!({ "schedule": "*/5 * * * *", "timeZone": "Europe/Berlin" }));
    assert_eq!(world.pass(9), Some(Duration::from_secs(300)));
    assert_eq!(world.advance(299), Some(Duration::from_secs(1)));
    assert!(world.jobs.is_empty());
    assert_eq!(world.advance(1), Some(Duration::from_secs(300)));
    let job = &world.jobs[0];
    assert_eq!(meta::name(&job.metadata), format!("tick-{}", (START + 300) / 60));
    assert_eq!(meta::annotation(&job.metadata, SCHEDULED_AT), Some("2026-03-28T01:05:00+01:00"));
    assert_eq!((world.active(), last_run(&world.cron)), (1, Some(at(START + 300))));
    world.now += 60;
    world.end(0, "Complete");
    world.pass(9);
    let successful = world.cron.status.as_ref().unwrap().last_successful_time.clone();
    assert_eq!((world.active(), successful), (0, Some(meta::time(at(START + 360)))));
    assert_eq!(world.reasons, ["SawCompletedJob"]);
}

#[test]
fn concurrency_policies() {
    for (policy, running, started, reasons) in [
        ("Allow", 2, 2, vec![]),
        ("Forbid", 1, 1, vec!["JobAlreadyActive"]),
        ("Replace", 1, 2, vec![]),
    ] {
        let mut world = World::new(json!({ "schedule": "* * * * *", "concurrencyPolicy": policy }));
        world.advance(60);
        world.advance(60);
        let counts = (world.running(), world.active(), world.started.len());
        assert_eq!(counts, (running, running, started), "{policy}");
        assert_eq!(world.reasons, reasons, "{policy}");
    }
}

#[test]
fn a_job_is_replaced_only_after_its_run_is_recorded() {
    let mut world = World::new(json!({ "schedule": "* * * * *", "concurrencyPolicy": "Replace" }));
    // Two passes die after their first write, and then the clock is set back.
    for _ in 0..2 {
        world.now += 60;
        world.pass(1);
    }
    assert_eq!((world.running(), last_run(&world.cron)), (1, Some(at(START + 60))));
    world.advance(-60);
    assert_eq!(world.started.len(), 1);
    world.advance(60);
    assert_eq!((world.running(), world.started.len()), (1, 2));
}

#[test]
fn missed_runs() {
    let every_minute = |more: Value| {
        let mut spec = json!({ "schedule": "* * * * *" });
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        World::new(spec)
    };
    let mut world = every_minute(json!({}));
    world.advance(90 * 60 + 20);
    assert_eq!(world.started, [at(START + 90 * 60)].into(), "the latest one");
    assert!(world.reasons.is_empty());
    world.advance(101 * 60);
    assert_eq!((world.started.len(), world.reasons.as_slice()), (2, &["TooManyMissedTimes"][..]));

    let mut world = every_minute(json!({ "startingDeadlineSeconds": 15 }));
    world.advance(9 * 60 + 20);
    assert_eq!((world.started.len(), world.reasons.as_slice()), (0, &["MissSchedule"][..]));
    world.advance(45);
    assert_eq!(world.started, [at(START + 600)].into());

    let mut world = every_minute(json!({ "suspend": true }));
    assert_eq!(world.advance(600), None);
    world.cron.spec.as_mut().unwrap().suspend = Some(false);
    world.advance(30);
    assert_eq!(world.started, [at(START + 600)].into(), "it resumes with the latest one");
}

#[test]
fn a_new_schedule_begins_when_it_is_set() {
    let mut world = World::new(json!({ "schedule": "0 12 * * *" }));
    world.now += 15 * 3600;
    let plan = |rescheduled| plan(&world.cron, &[], rescheduled, at(world.now)).start;
    assert!(plan(Some(at(world.now))).is_none());
    assert!(plan(Some(at(START + 3600))).is_some());
}

#[test]
fn schedules_that_cannot_run_say_why() {
    for (spec, reason) in [
        (json!({ "schedule": "* * *" }), "UnparseableSchedule"),
        (json!({ "schedule": "0 0 30 2 *" }), "InvalidSchedule"),
        (json!({ "schedule": "* * * * *", "timeZone": "Mars/Olympus" }), "UnknownTimeZone"),
    ] {
        let mut world = World::new(spec);
        assert_eq!(world.advance(600), None);
        assert_eq!(world.reasons, [reason]);
    }
}

#[test]
fn the_history_keeps_the_newest_jobs_of_each_kind() {
    let mut world = World::new(json!({ "schedule": "* * * * *" }));
    for condition in ["Failed", "Complete", "Complete", "Failed", "Complete", "Complete"] {
        world.advance(60);
        world.end(0, condition);
    }
    world.pass(99);
    let minutes: Vec<i64> = (world.jobs.iter())
        .map(|job| (run_of("tick", job).unwrap().as_second() - START) / 60)
        .collect();
    assert_eq!(minutes, [3, 4, 5, 6]);
}

#[test]
fn jobs_of_others_are_reported_and_left_alone() {
    let mut world = World::new(json!({ "schedule": "0 0 1 1 *" }));
    world.jobs.push(Job { metadata: testing::meta("by-hand"), ..Job::default() });
    world.pass(9);
    assert_eq!((world.active(), world.reasons.as_slice()), (0, &["UnexpectedJob"][..]));

    let mut world = World::new(json!({ "schedule": "* * * * *" }));
    world.advance(60);
    world.jobs.clear();
    world.advance(1);
    assert_eq!((world.active(), world.reasons.as_slice()), (0, &["MissingJob"][..]));
}

#[derive(Debug, Clone)]
enum Event {
    /// Time passes, or the clock is set; then a pass dies after this many writes.
    Pass(i64, usize),
    End(usize, bool),
    Expire(usize),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (0..400_i64, 0..6_usize).prop_map(|(seconds, writes)| Event::Pass(seconds, writes)),
        1 => (-4000..9000_i64, 0..6_usize).prop_map(|(seconds, writes)| Event::Pass(seconds, writes)),
        3 => (0..3_usize, any::<bool>()).prop_map(|(nth, succeeds)| Event::End(nth, succeeds)),
        1 => (0..3_usize).prop_map(Event::Expire),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn no_run_is_lost_or_doubled(
        events in proptest::collection::vec(event(), 1..60),
        schedule in prop_oneof!["\\*/2 \\* \\* \\* \\*", "7 \\* \\* \\* \\*", "@every 5m"],
        policy in prop_oneof!["Allow", "Forbid", "Replace"],
        history in 0..3,
    ) {
        let mut world = World::new(json!({
            "schedule": schedule, "concurrencyPolicy": policy,
            "successfulJobsHistoryLimit": history, "failedJobsHistoryLimit": history,
        }));
        let mut latest = START;
        for event in events {
            match event {
                Event::Pass(seconds, writes) => {
                    world.now += seconds;
                    world.pass(writes);
                }
                Event::End(nth, true) => world.end(nth, "Complete"),
                Event::End(nth, false) => world.end(nth, "Failed"),
                Event::Expire(nth) => world.expire(nth),
            }
            latest = latest.max(world.now);
        }
        // All jobs end and the controller works again: the latest run has started.
        world.now = latest;
        while world.running() > 0 {
            world.end(0, "Complete");
        }
        world.pass(usize::MAX);
        let parsed = Schedule::parse(&schedule).unwrap();
        let times = Times { schedule: &parsed, zone: &TimeZone::UTC, since: at(START) };
        if !schedule.starts_with('@') {
            prop_assert_eq!(times.last(at(latest)), last_run(&world.cron));
        }
        prop_assert_eq!(world.started.last().copied(), last_run(&world.cron));
    }
}
