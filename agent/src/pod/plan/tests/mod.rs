//! Tests of plans for running pods.

mod end;

use serde_json::{Value, json};

use super::*;
use crate::pod::model::Work;
use crate::pod::testing::{at, container, from_json, pod, sandbox};
use crate::probe::{Health, KillCause, KillRequest};

fn observed_state(containers: Vec<crate::runtime::Container>) -> Observed {
    let mut observed = Observed::new(containers);
    if observed.live_sandbox().is_some() {
        observed.ips = vec![std::net::IpAddr::from([10, 244, 0, 2])];
    }
    observed
}

/// Describes each action of a plan by a short string, such as `start a 0 0`.
fn action_summaries(plan: &Plan) -> Vec<String> {
    plan.actions
        .iter()
        .map(|action| match action {
            Action::SetUp { attempt } => format!("setup {attempt}"),
            Action::Start { container, attempt, crashes } => {
                format!("start {container} {attempt} {crashes}")
            }
            Action::Stop { container, grace, after, .. } => {
                let after: String = after.iter().map(|id| format!(" after {id}")).collect();
                format!("stop {container} {}s{after}", grace.as_secs())
            }
            Action::Resize { container, .. } => format!("resize {container}"),
            Action::Remove { ids } => format!("remove {}", ids.join(" ")),
            Action::Abandon => "abandon".into(),
            Action::ReleaseSandbox => "release".into(),
            Action::CleanUp => "clean".into(),
            Action::DeleteObject => "delete".into(),
        })
        .collect()
}

/// A test case: its name, the pod's spec, the observed state, the expected actions as short
/// strings, and the expected deadline of the plan.
type PlanCase<'a> = (&'a str, Value, Observed, &'a [&'a str], Option<i64>);

fn assert_plans(cases: Vec<PlanCase<'_>>) {
    for (name, spec, observed, expected, deadline) in cases {
        let plan = plan_pod(&pod(spec), false, &observed, None, at(1000));
        assert_eq!(action_summaries(&plan), expected, "{name}");
        assert_eq!(plan.deadline, deadline.map(at), "{name}: deadline");
    }
}

const RUNNING: State = State::Running { pid: 1, started: Timestamp::UNIX_EPOCH };

fn exited(code: i32, finished: i64) -> State {
    State::Exited {
        exit_code: code,
        oom_killed: false,
        error: String::new(),
        started: Some(at(finished - 1)),
        finished: at(finished),
    }
}

fn one_container_spec() -> Value {
    json!({"containers": [{"name": "a"}]})
}

fn spec_with_restart_policy(policy: &str) -> Value {
    json!({"containers": [{"name": "a"}, {"name": "b"}], "restartPolicy": policy})
}

#[test]
fn a_new_pod_is_set_up_and_its_containers_started() {
    let mut busy = observed_state(vec![sandbox(0, true)]);
    busy.busy.insert("a".into(), Work::Starting);
    let failed = Observed {
        setup_failure: Some(Failure {
            reason: "FailedMount",
            message: String::new(),
            at: at(995),
            count: 1,
        }),
        ..Observed::default()
    };
    let mut no_network = observed_state(vec![sandbox(0, true)]);
    no_network.ips.clear();
    assert_plans(vec![
        ("nothing there", one_container_spec(), Observed::default(), &["setup 0"], None),
        ("set-up failed, wait", one_container_spec(), failed, &[], Some(1005)),
        ("sandbox without a network", one_container_spec(), no_network, &["setup 0"], None),
        (
            "sandbox is up",
            one_container_spec(),
            observed_state(vec![sandbox(0, true)]),
            &["start a 0 0"],
            None,
        ),
        ("start under way", one_container_spec(), busy, &[], None),
        (
            "running",
            one_container_spec(),
            observed_state(vec![sandbox(0, true), container("a", 0, RUNNING)]),
            &[],
            None,
        ),
        (
            "all containers at once",
            spec_with_restart_policy("Always"),
            observed_state(vec![sandbox(0, true)]),
            &["start a 0 0", "start b 0 0"],
            None,
        ),
        (
            "left behind by an interrupted start",
            one_container_spec(),
            observed_state(vec![sandbox(0, true), container("a", 0, State::Created)]),
            &["remove a-0"],
            None,
        ),
    ]);
}

#[test]
fn containers_that_ended_follow_the_restart_policy() {
    let both = |a: State, b: State| {
        observed_state(vec![sandbox(0, true), container("a", 0, a), container("b", 0, b)])
    };
    assert_plans(vec![
        (
            "always, success",
            spec_with_restart_policy("Always"),
            both(exited(0, 999), RUNNING),
            &["start a 1 1"],
            None,
        ),
        (
            "always, failure",
            spec_with_restart_policy("Always"),
            both(exited(1, 999), RUNNING),
            &["start a 1 1"],
            None,
        ),
        (
            "on failure, success",
            spec_with_restart_policy("OnFailure"),
            both(exited(0, 999), RUNNING),
            &[],
            None,
        ),
        (
            "on failure, failure",
            spec_with_restart_policy("OnFailure"),
            both(exited(3, 999), RUNNING),
            &["start a 1 1"],
            None,
        ),
        ("never", spec_with_restart_policy("Never"), both(exited(3, 999), RUNNING), &[], None),
        (
            "all succeeded",
            spec_with_restart_policy("OnFailure"),
            both(exited(0, 999), exited(0, 999)),
            &["release"],
            None,
        ),
        (
            "all ended, one failed",
            spec_with_restart_policy("Never"),
            both(exited(0, 999), exited(1, 999)),
            &["release"],
            None,
        ),
    ]);
}

#[test]
fn restarts_back_off_until_a_container_runs_long_enough() {
    let crashed = |crashes: u32, ran: i64, finished: i64| {
        let state = State::Exited {
            exit_code: 1,
            oom_killed: false,
            error: String::new(),
            started: Some(at(finished - ran)),
            finished: at(finished),
        };
        let mut last = container("a", crashes, state);
        last.labels.insert(labels::CRASHES.into(), crashes.to_string());
        observed_state(vec![sandbox(0, true), last])
    };
    assert_plans(vec![
        ("first crash, at once", one_container_spec(), crashed(0, 1, 999), &["start a 1 1"], None),
        ("second waits 10 s", one_container_spec(), crashed(1, 1, 995), &[], Some(1005)),
        ("second after 10 s", one_container_spec(), crashed(1, 1, 990), &["start a 2 2"], None),
        ("fourth waits 40 s", one_container_spec(), crashed(3, 1, 995), &[], Some(1035)),
        ("tenth waits 5 min", one_container_spec(), crashed(9, 1, 995), &[], Some(1295)),
        ("ten quiet minutes", one_container_spec(), crashed(9, 600, 999), &["start a 10 1"], None),
        (
            "another image has not crashed",
            json!({"containers": [{"name": "a", "image": "other"}]}),
            crashed(9, 1, 999),
            &["start a 10 0"],
            None,
        ),
    ]);
}

#[test]
fn failed_steps_are_retried_later() {
    let failed = |reason: &'static str, count: u32, second: i64| {
        let mut state = observed_state(vec![sandbox(0, true)]);
        let failure = Failure { reason, message: String::new(), at: at(second), count };
        state.failures.insert("a".into(), failure);
        state
    };
    assert_plans(vec![
        (
            "pull just failed: shown, then waiting",
            one_container_spec(),
            failed("ErrImagePull", 1, 999),
            &[],
            Some(1002),
        ),
        (
            "pull failed: wait",
            one_container_spec(),
            failed("ErrImagePull", 1, 995),
            &[],
            Some(1005),
        ),
        (
            "pull failed: again",
            one_container_spec(),
            failed("ErrImagePull", 1, 990),
            &["start a 0 0"],
            None,
        ),
        (
            "third pull failed: wait 40 s",
            one_container_spec(),
            failed("ErrImagePull", 3, 990),
            &[],
            Some(1030),
        ),
        (
            "config error never waits long",
            one_container_spec(),
            failed("CreateContainerConfigError", 9, 990),
            &[],
            Some(1010),
        ),
        (
            "an image may be built",
            one_container_spec(),
            failed("ErrImageNeverPull", 9, 990),
            &[],
            Some(1010),
        ),
        (
            "create error",
            one_container_spec(),
            failed("CreateContainerError", 1, 999),
            &[],
            Some(1009),
        ),
    ]);
}

#[test]
fn init_containers_run_in_order_before_the_others() {
    let spec =
        || json!({"initContainers": [{"name": "i"}, {"name": "j"}], "containers": [{"name": "a"}]});
    let never = || json!({"initContainers": [{"name": "i"}, {"name": "j"}], "containers": [{"name": "a"}], "restartPolicy": "Never"});
    let with = |containers: Vec<crate::runtime::Container>| {
        observed_state(std::iter::once(sandbox(0, true)).chain(containers).collect())
    };
    assert_plans(vec![
        ("the first", spec(), with(vec![]), &["start i 0 0"], None),
        ("running", spec(), with(vec![container("i", 0, RUNNING)]), &[], None),
        (
            "the second",
            spec(),
            with(vec![container("i", 0, exited(0, 999))]),
            &["start j 0 0"],
            None,
        ),
        (
            "failed: again",
            spec(),
            with(vec![container("i", 0, exited(1, 999))]),
            &["start i 1 1"],
            None,
        ),
        (
            "failed for good",
            never(),
            with(vec![container("i", 0, exited(1, 999))]),
            &["release"],
            None,
        ),
        (
            "all done",
            spec(),
            with(vec![container("i", 0, exited(0, 998)), container("j", 0, exited(0, 999))]),
            &["start a 0 0"],
            None,
        ),
        (
            "not again once a main container ran",
            spec(),
            with(vec![container("a", 0, RUNNING)]),
            &[],
            None,
        ),
    ]);
}

#[test]
fn sidecars_run_with_main_containers_and_stop_last() {
    let spec = || {
        json!({"initContainers": [{"name": "s", "restartPolicy": "Always"}, {"name": "t", "restartPolicy": "Always"}],
               "containers": [{"name": "a"}], "restartPolicy": "Never"})
    };
    let with = |containers: Vec<crate::runtime::Container>| {
        observed_state(std::iter::once(sandbox(0, true)).chain(containers).collect())
    };
    let mut not_started = with(vec![container("s", 0, RUNNING)]);
    not_started.health.insert("s-0".into(), Health { started: Some(false), ..Health::default() });
    let run = |name: &str| container(name, 0, RUNNING);
    assert_plans(vec![
        ("first", spec(), with(vec![]), &["start s 0 0"], None),
        ("its startup probe holds up the others", spec(), not_started, &[], None),
        ("then the second", spec(), with(vec![run("s")]), &["start t 0 0"], None),
        ("then the pod", spec(), with(vec![run("s"), run("t")]), &["start a 0 0"], None),
        (
            "a sidecar is restarted whatever the policy",
            spec(),
            with(vec![container("s", 0, exited(1, 999)), run("t"), run("a")]),
            &["start s 1 1"],
            None,
        ),
        (
            "the pod is done: the last sidecar goes first, the hooks of both begin",
            spec(),
            with(vec![run("s"), run("t"), container("a", 0, exited(0, 999))]),
            &["stop t 30s", "stop s 30s after t-0"],
            None,
        ),
        (
            "then the first",
            spec(),
            with(vec![
                run("s"),
                container("t", 0, exited(0, 999)),
                container("a", 0, exited(0, 999)),
            ]),
            &["stop s 30s"],
            None,
        ),
    ]);
}

#[test]
fn a_lost_sandbox_is_replaced_with_all_containers() {
    let never = || json!({"containers": [{"name": "a"}], "restartPolicy": "Never"});
    let moved = {
        let mut state = observed_state(vec![sandbox(1, true), container("a", 0, exited(137, 999))]);
        state.sandbox.as_mut().unwrap().number = 1;
        state
    };
    assert_plans(vec![
        (
            "what still runs in it is stopped",
            one_container_spec(),
            observed_state(vec![sandbox(0, false), container("a", 0, RUNNING)]),
            &["stop a 30s"],
            None,
        ),
        (
            "then a new one",
            one_container_spec(),
            observed_state(vec![sandbox(0, false), container("a", 0, exited(137, 999))]),
            &["setup 1"],
            None,
        ),
        (
            "its containers did not crash by themselves",
            one_container_spec(),
            moved,
            &["start a 1 0"],
            None,
        ),
        (
            "not where nothing is restarted",
            never(),
            observed_state(vec![sandbox(0, false), container("a", 0, exited(137, 999))]),
            &["release"],
            None,
        ),
        (
            "what runs without any is stopped",
            one_container_spec(),
            observed_state(vec![container("a", 0, RUNNING)]),
            &["stop a 30s"],
            None,
        ),
        (
            "the sandbox was removed by hand",
            one_container_spec(),
            observed_state(vec![container("a", 0, exited(137, 999))]),
            &["setup 1"],
            None,
        ),
    ]);
}

#[test]
fn condemned_and_changed_containers_are_stopped_and_replaced() {
    let kill_request = |grace_seconds| {
        let mut state = observed_state(vec![sandbox(0, true), container("a", 0, RUNNING)]);
        let kill_request =
            Some(KillRequest { message: "m".into(), cause: KillCause::FailedProbe, grace_seconds });
        state.health.insert("a-0".into(), Health { kill_request, ..Health::default() });
        state
    };
    let never = || json!({"containers": [{"name": "a", "image": "new"}], "restartPolicy": "Never"});
    assert_plans(vec![
        ("a probe failed", one_container_spec(), kill_request(None), &["stop a 30s"], None),
        (
            "the probe has its own grace",
            one_container_spec(),
            kill_request(Some(3)),
            &["stop a 3s"],
            None,
        ),
        (
            "the image changed",
            never(),
            observed_state(vec![sandbox(0, true), container("a", 0, RUNNING)]),
            &["stop a 30s"],
            None,
        ),
        (
            "one that had ended stays so",
            never(),
            observed_state(vec![sandbox(0, true), container("a", 0, exited(0, 999))]),
            &["release"],
            None,
        ),
    ]);
}

#[test]
fn only_the_last_two_attempts_are_kept() {
    let all = vec![
        sandbox(0, true),
        container("a", 0, exited(1, 900)),
        container("a", 1, exited(1, 950)),
        container("a", 2, RUNNING),
    ];
    let twice = vec![sandbox(0, true), container("a", 0, RUNNING), container("a", 1, RUNNING)];
    assert_plans(vec![
        ("the oldest goes", one_container_spec(), observed_state(all), &["remove a-0"], None),
        (
            "only the newest may run",
            one_container_spec(),
            observed_state(twice),
            &["remove a-0"],
            None,
        ),
    ]);
}

#[test]
fn later_containers_wait_for_the_post_start_hook() {
    let spec = || {
        let hook = json!({"postStart": {"exec": {"command": ["wait"]}}});
        json!({"containers": [{"name": "a"}, {"name": "proxy", "lifecycle": hook}, {"name": "b"}]})
    };
    let with = |containers: Vec<crate::runtime::Container>| {
        observed_state(std::iter::once(sandbox(0, true)).chain(containers).collect())
    };
    let started = || with(vec![container("a", 0, RUNNING), container("proxy", 0, RUNNING)]);
    let mut pending = started();
    pending.health.insert("proxy-0".into(), Health { hook_pending: true, ..Health::default() });
    let mut starting = with(vec![container("a", 0, RUNNING)]);
    starting.busy.insert("proxy".into(), Work::Starting);
    let mut failed = with(vec![container("a", 0, RUNNING)]);
    let failure = Failure { reason: "ErrImagePull", message: String::new(), at: at(995), count: 1 };
    failed.failures.insert("proxy".into(), failure);
    let job = json!({"containers": spec()["containers"], "restartPolicy": "OnFailure"});
    let rebooted = observed_state(vec![sandbox(1, true), container("proxy", 0, exited(0, 900))]);
    assert_plans(vec![
        ("it has succeeded", job, rebooted, &["start a 0 0", "start b 0 0"], None),
        (
            "those before it do not wait",
            spec(),
            with(vec![]),
            &["start a 0 0", "start proxy 0 0"],
            None,
        ),
        ("it starts", spec(), starting, &[], None),
        ("its hook runs", spec(), pending, &[], None),
        ("its hook has ended", spec(), started(), &["start b 0 0"], None),
        ("it cannot start", spec(), failed, &["start b 0 0"], Some(1005)),
    ]);
}

#[test]
fn removed_containers_still_count_as_restarts() {
    let mut pod = pod(one_container_spec());
    let ended = json!({"terminated": {"exitCode": 1}});
    let waits = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    let container_status = json!({"name": "a", "image": "", "imageID": "", "ready": false, "restartCount": 4,
        "state": waits, "lastState": ended});
    pod.status = from_json(json!({"containerStatuses": [container_status]}));
    let state = observed_state(vec![sandbox(0, true)]);
    assert_eq!(action_summaries(&plan_pod(&pod, false, &state, None, at(1000))), ["start a 5 0"]);
}

#[test]
fn containers_stopped_for_a_restart_return_even_after_exit_code_0() {
    let cases = [
        ("OnFailure", None, KillCause::FailedProbe, "start a 1 1"),
        ("OnFailure", None, KillCause::FailedHook, "release"),
        ("Never", None, KillCause::FailedProbe, "release"),
        ("Never", Some("new"), KillCause::BegunRestart, "start a 1 0"),
    ];
    for (policy, image, cause, expected) in cases {
        let mut pod =
            pod(json!({"containers": [{"name": "a", "image": image}], "restartPolicy": policy}));
        let mut state = observed_state(vec![sandbox(0, true), container("a", 0, exited(0, 999))]);
        let kill_request = Some(KillRequest { message: "m".into(), cause, grace_seconds: None });
        state.health.insert("a-0".into(), Health { kill_request, ..Health::default() });
        for agent in 0..3 {
            let plan = plan_pod(&pod, false, &state, None, at(1000));
            assert_eq!(action_summaries(&plan), [expected], "{policy}, {cause:?}, agent {agent}");
            pod.status = Some(crate::pod::status::compute(&pod, &state, &[], at(1000)));
            state.health.clear();
        }
    }
}

#[test]
fn init_containers_run_once_in_each_sandbox() {
    let spec = |policy: &str| {
        let inits = json!([{"name": "i", "restartPolicy": "Never"}, {"name": "j", "image": "new"}]);
        json!({"initContainers": inits, "containers": [{"name": "a"}], "restartPolicy": policy})
    };
    let done = || container("i", 0, exited(0, 900));
    let runs = || container("j", 0, RUNNING);
    let cases: [(_, _, _, &[&str]); 5] = [
        ("rebooted", "Always", vec![sandbox(1, true), done()], &["start i 1 0"]),
        ("the first was pruned", "Always", vec![sandbox(0, true), runs()], &[]),
        ("a new image", "Always", vec![sandbox(0, true), done(), runs()], &[]),
        ("the pod fails", "Never", vec![sandbox(0, false), done()], &["release"]),
        ("and gets no other sandbox", "Never", vec![done()], &[]),
    ];
    assert_plans(
        cases
            .map(|(name, policy, all, plan)| (name, spec(policy), observed_state(all), plan, None))
            .into(),
    );
}

#[test]
fn a_kill_announces_a_restart_only_if_one_follows() {
    let full = "failed, will be restarted";
    let mut state = observed_state(vec![sandbox(0, true), container("a", 0, RUNNING)]);
    let kill_request = Some(KillRequest {
        message: "failed".into(),
        cause: KillCause::FailedProbe,
        grace_seconds: None,
    });
    state.health.insert("a-0".into(), Health { kill_request, ..Health::default() });
    for (policy, expected) in [("OnFailure", full), ("Never", "failed")] {
        let plan = plan_pod(&pod(spec_with_restart_policy(policy)), false, &state, None, at(1000));
        assert!(matches!(&plan.actions[0], Action::Stop { message, .. } if message == expected));
    }
}
