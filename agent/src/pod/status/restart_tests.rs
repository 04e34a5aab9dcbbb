//! Tests of what the status shows between two runs of a container.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use super::*;
use crate::pod::testing::{at, container, pod, sandbox};
use crate::probe::{KillCause, KillRequest};
use crate::runtime::labels;

/// The time at which the container of each test exits, in seconds.
const EXIT_SECOND: i64 = 1000;

/// A pod with the container `a`, whose status is computed again after each change.
struct WatchedPod {
    pod: Pod,
    observed: Observed,
}

impl WatchedPod {
    fn new(restart_policy: &str) -> Self {
        let pod = pod(json!({"containers": [{"name": "a"}], "restartPolicy": restart_policy}));
        Self { pod, observed: Observed::new([sandbox(0, true)]) }
    }

    /// Sets the state of the run `number`. All earlier runs count as crashes.
    fn set_run(&mut self, number: u32, state: State) {
        let mut run = container("a", number, state);
        run.labels.insert(labels::CRASHES.into(), number.to_string());
        self.observed.insert(run);
        self.observed.busy.clear();
    }

    fn start(&mut self, number: u32) {
        self.set_run(number, State::Running { pid: 1, started: at(EXIT_SECOND - 5) });
    }

    fn exit(&mut self, number: u32, exit_code: i32, oom_killed: bool) {
        let started = Some(at(EXIT_SECOND - 5));
        let finished = at(EXIT_SECOND);
        let error = String::new();
        self.set_run(number, State::Exited { exit_code, oom_killed, error, started, finished });
    }

    fn request_kill(&mut self, number: u32, cause: KillCause) {
        let health = self.observed.health.entry(format!("a-{number}")).or_default();
        health.kill_request = Some(KillRequest { message: "m".into(), cause, grace_seconds: None });
    }

    fn set_hook_pending(&mut self, number: u32, is_pending: bool) {
        self.observed.health.entry(format!("a-{number}")).or_default().hook_pending = is_pending;
    }

    fn begin_next_start(&mut self) {
        self.observed.busy.insert("a".into(), Work::Starting);
    }

    /// Computes and stores the status, `seconds` after the exit. Returns the container's state and
    /// its restart count, as kubectl shows them.
    fn row_after(&mut self, seconds: i64) -> String {
        let status = compute(&self.pod, &self.observed, &[], at(EXIT_SECOND + seconds));
        let container = status.container_statuses.clone().unwrap().remove(0);
        self.pod.status = Some(status);

        let state = container.state.unwrap();
        let waiting_reason = state.waiting.and_then(|waiting| waiting.reason);
        let exit_reason = state.terminated.and_then(|terminated| terminated.reason);
        let shown = waiting_reason.or(exit_reason).unwrap_or_else(|| "Running".into());
        format!("{shown} {}", container.restart_count)
    }

    fn status(&self) -> &PodStatus {
        self.pod.status.as_ref().unwrap()
    }
}

#[test]
fn the_cause_of_a_crash_shows_before_the_back_off() {
    // Each case has the number of restarts so far, the time at which the status changes to the
    // back-off, and the length of the back-off.
    for (restarts, changes_at, delay) in [(1, 7, 10), (2, 15, 20), (3, 15, 40), (6, 15, 300)] {
        for (exit_code, oom_killed, cause) in
            [(1, false, "Error"), (137, true, "OOMKilled"), (0, false, "Completed")]
        {
            let mut watched = WatchedPod::new("Always");
            watched.exit(restarts, exit_code, oom_killed);
            let wake_up = next_back_off_shown_at(&watched.pod, &watched.observed, at(EXIT_SECOND));
            assert_eq!(wake_up, Some(at(EXIT_SECOND + changes_at)));

            let back_off = format!("CrashLoopBackOff {restarts}");
            assert_eq!(watched.row_after(0), format!("{cause} {restarts}"));
            assert_eq!(watched.row_after(changes_at - 1), format!("{cause} {restarts}"));
            assert_eq!(watched.row_after(changes_at), back_off);
            watched.begin_next_start();
            assert_eq!(watched.row_after(delay), back_off, "the cause does not return");
        }
    }
}

#[test]
fn a_container_that_the_agent_replaces_keeps_running_but_is_not_ready() {
    for (policy, exit_code) in [("Always", 137), ("OnFailure", 0)] {
        let mut watched = WatchedPod::new(policy);
        watched.start(0);
        assert_eq!(watched.row_after(-1), "Running 0");
        watched.request_kill(0, KillCause::FailedProbe);
        watched.exit(0, exit_code, false);
        watched.begin_next_start();
        assert_eq!(watched.row_after(0), "Running 0", "{policy}");

        let container = &watched.status().container_statuses.as_ref().unwrap()[0];
        assert!(!container.ready);
        assert_eq!(container.last_state, Some(ContainerState::default()));

        watched.start(1);
        assert_eq!(watched.row_after(1), "Running 1", "{policy}");
    }
}

#[test]
fn a_failed_probe_shows_its_back_off_at_once() {
    let mut watched = WatchedPod::new("Always");
    watched.request_kill(2, KillCause::FailedProbe);
    watched.exit(2, 137, false);
    assert_eq!(watched.row_after(0), "CrashLoopBackOff 2");

    // A restarted agent does not know the kill request.
    watched.observed.health.clear();
    assert_eq!(watched.row_after(1), "CrashLoopBackOff 2");
}

#[test]
fn a_failed_probe_causes_a_back_off_only_if_the_previous_exit_was_recent() {
    // Each case has the number of restarts so far, the seconds between the last two exits, and the
    // back-off in seconds.
    for (restarts, seconds_between, delay) in [(1, 5, 0), (2, 9, 10), (4, 75, 0), (5, 75, 80)] {
        let mut watched = WatchedPod::new("Always");
        let finished = at(EXIT_SECOND - seconds_between);
        let error = String::new();
        let exit =
            State::Exited { exit_code: 137, oom_killed: false, error, started: None, finished };
        watched.set_run(restarts - 1, exit);
        watched.request_kill(restarts, KillCause::FailedProbe);
        watched.exit(restarts, 137, false);
        watched.observed.ips = vec![IpAddr::from([10, 244, 0, 2])];

        let plan = crate::pod::plan::plan_pod(
            &watched.pod,
            false,
            &watched.observed,
            None,
            at(EXIT_SECOND),
        );
        let back_off_end = (delay > 0).then(|| at(EXIT_SECOND + delay));
        assert_eq!(plan.deadline, back_off_end, "{restarts} restarts");
        assert_eq!(plan.actions.is_empty(), delay > 0, "{restarts} restarts");
    }
}

#[test]
fn a_stopped_container_of_a_deleted_pod_shows_as_terminated() {
    let mut watched = WatchedPod::new("Always");
    watched.request_kill(2, KillCause::FailedProbe);
    watched.exit(2, 137, false);
    watched.pod.metadata.deletion_timestamp = Some(Time(at(EXIT_SECOND + 30)));
    assert_eq!(watched.row_after(0), "Error 2");
}

#[test]
fn a_container_is_being_created_until_its_hook_has_succeeded() {
    let mut watched = WatchedPod::new("Always");
    watched.start(0);
    watched.set_hook_pending(0, true);
    assert_eq!(watched.row_after(0), "ContainerCreating 0");
    assert_eq!(watched.status().phase.as_deref(), Some("Pending"));

    watched.set_hook_pending(0, false);
    assert_eq!(watched.row_after(1), "Running 0");
    assert_eq!(watched.status().phase.as_deref(), Some("Running"));
}

#[test]
fn a_failing_hook_shows_its_error_and_then_the_back_off() {
    let mut watched = WatchedPod::new("Always");
    watched.request_kill(0, KillCause::FailedHook);
    watched.exit(0, 137, false);
    assert_eq!(watched.row_after(0), "PostStartHookError 0");

    watched.start(1);
    watched.set_hook_pending(1, true);
    assert_eq!(watched.row_after(0), "PostStartHookError 1");

    watched.request_kill(1, KillCause::FailedHook);
    watched.exit(1, 137, false);
    assert_eq!(watched.row_after(0), "PostStartHookError 1");
    assert_eq!(watched.row_after(3), "CrashLoopBackOff 1");
}
