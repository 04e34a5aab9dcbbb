//! Tests of the plans for pods that are deleted, evicted or stopped for another reason.

use super::*;
use crate::pod::testing::from_json;

#[test]
fn the_active_deadline_ends_the_pod() {
    let spec = || json!({"containers": [{"name": "a"}], "activeDeadlineSeconds": 60});
    let running = || observed_state(vec![sandbox(0, true), container("a", 0, RUNNING)]);
    let cases = [(950, vec![], Some(1010)), (940, vec!["stop a 30s"], None)];
    for (start, expected, deadline) in cases {
        let mut pod = pod(spec());
        pod.status = Some(from_json(json!({"startTime": at(start).to_string()})));
        let plan = plan_pod(&pod, false, &running(), None, at(1000));
        assert_eq!(action_summaries(&plan), expected, "started at {start}");
        assert_eq!(plan.deadline, deadline.map(at));
    }
}

#[test]
fn a_deleted_pod_is_stopped_cleaned_up_and_deleted() {
    let running = || observed_state(vec![sandbox(0, true), container("a", 0, RUNNING)]);
    let ended = || observed_state(vec![sandbox(0, true), container("a", 0, exited(0, 999))]);
    let busy = |work| {
        let mut state = running();
        state.busy.insert("a".into(), work);
        state
    };
    let mut pulling = observed_state(vec![sandbox(0, true)]);
    pulling.busy.insert("a".into(), Work::Starting);
    let cleaned = Observed { cleaned: true, ..Observed::default() };
    // The deletion at second 990 had a grace period of 30 s, so 20 s are left at second 1000.
    let cases = vec![
        ("the time left", 30, running(), vec!["stop a 20s"]),
        ("at once", 0, running(), vec!["stop a 0s"]),
        ("a stop is under way", 30, busy(Work::Stopping(at(1020))), vec![]),
        ("a stop that takes too long now", 0, busy(Work::Stopping(at(1020))), vec!["stop a 0s"]),
        ("a pull is given up", 30, pulling, vec!["abandon"]),
        ("all ended", 30, ended(), vec!["clean"]),
        ("nothing ever ran", 30, Observed::default(), vec!["clean"]),
        ("cleaned", 30, cleaned, vec!["delete"]),
    ];
    for (name, grace, mut observed, expected) in cases {
        observed.ending_since = Some(at(990));
        let mut pod = pod(one_container_spec());
        pod.metadata.deletion_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(1020)));
        pod.metadata.deletion_grace_period_seconds = Some(grace);
        assert_eq!(
            action_summaries(&plan_pod(&pod, false, &observed, None, at(1000))),
            expected,
            "{name}"
        );
    }
}

#[test]
fn the_grace_period_counts_by_the_nodes_clock() {
    let deleted_at = |seen| Observed { ending_since: Some(at(seen)), ..one_running_container() };
    let cases = [
        ("seen just now", deleted_at(1000), "stop a 30s"),
        ("half of it is over", deleted_at(985), "stop a 15s"),
        ("all of it is over", deleted_at(900), "stop a 1s"),
        ("the clock was set back since", deleted_at(5000), "stop a 30s"),
    ];
    // The deletion timestamp comes from the API server's clock, so it must not affect the plan.
    for deadline in [1, 1030, 9000] {
        let mut pod = pod(one_container_spec());
        pod.metadata.deletion_timestamp = Some(crate::time::to_api_time(at(deadline)));
        pod.metadata.deletion_grace_period_seconds = Some(30);
        for (name, observed, expected) in &cases {
            let plan = action_summaries(&plan_pod(&pod, false, observed, None, at(1000)));
            assert_eq!(plan, [*expected], "{name}, deadline {deadline}");
        }
    }
}

#[test]
fn a_stop_continues_when_the_clock_is_set_back() {
    let mut pod = pod(one_container_spec());
    let mut observed = one_running_container();
    pod.metadata.deletion_grace_period_seconds = Some(30);
    observed.busy.insert("a".into(), Work::Stopping(at(5030)));
    observed.shift_stop_deadlines(at(1000).duration_since(at(5000)));
    assert!(plan_pod(&pod, true, &observed, None, at(1000)).actions.is_empty());
}

/// Returns the observed state of a pod that has a single running container.
fn one_running_container() -> Observed {
    observed_state(vec![sandbox(0, true), container("a", 0, RUNNING)])
}

#[test]
fn ready_pods_keep_serving_briefly_after_deletion() {
    let running = |since| {
        let mut state = observed_state(vec![sandbox(0, true), container("a", 0, RUNNING)]);
        state.ending_since = Some(since);
        state.served = true;
        state
    };
    let mut ended = observed_state(vec![sandbox(0, true), container("a", 0, exited(0, 999))]);
    ended.ending_since = Some(at(1000));
    ended.served = true;
    let unserved = Observed { served: false, ..running(at(1000)) };
    let until = at(1000) + SETTLE;
    let over = at(1000) - SETTLE;
    let cases = vec![
        ("just asked", "True", 30, false, running(at(1000)), vec![], Some(until)),
        ("settled", "True", 30, false, running(over), vec!["stop a 29s"], None),
        ("clock set back", "True", 30, false, running(at(5000)), vec!["stop a 30s"], None),
        ("not ready", "False", 30, false, running(at(1000)), vec!["stop a 30s"], None),
        ("no grace", "True", 0, false, running(at(1000)), vec!["stop a 0s"], None),
        ("its object is gone", "True", 30, true, running(at(1000)), vec!["stop a 30s"], None),
        ("no service leads there", "True", 30, false, unserved, vec!["stop a 30s"], None),
        ("ended meanwhile", "True", 30, false, ended, vec!["clean"], None),
    ];
    for (name, ready, grace, gone, observed, expected, deadline) in cases {
        let mut pod = pod(one_container_spec());
        pod.metadata.deletion_timestamp =
            Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(1020)));
        pod.metadata.deletion_grace_period_seconds = Some(grace);
        pod.status = from_json(json!({"conditions": [{"type": "Ready", "status": ready}]}));
        let plan = plan_pod(&pod, gone, &observed, None, at(1000));
        assert_eq!(action_summaries(&plan), expected, "{name}");
        assert_eq!(plan.deadline, deadline, "{name}: deadline");
    }
}

#[test]
fn pods_missing_in_the_api_are_only_cleaned_up() {
    let cases = vec![
        (
            "running",
            observed_state(vec![sandbox(0, true), container("a", 0, RUNNING)]),
            vec!["stop a 1s"],
        ),
        ("ended", observed_state(vec![sandbox(0, true)]), vec!["clean"]),
        ("cleaned", Observed { cleaned: true, ..Observed::default() }, vec![]),
    ];
    for (name, observed, expected) in cases {
        assert_eq!(
            action_summaries(&plan_pod(
                &pod(one_container_spec()),
                true,
                &observed,
                None,
                at(1000)
            )),
            expected,
            "{name}"
        );
    }
}

#[test]
fn evicted_pods_are_removed_after_their_status_is_reported() {
    let spec = || json!({"containers": [{"name": "a"}], "terminationGracePeriodSeconds": 60});
    let evicted_within = |seconds, containers| Observed {
        disruption: Some(Disruption::Evicted {
            message: "why".into(),
            grace: Duration::from_secs(seconds),
        }),
        ..observed_state(containers)
    };
    let evicted = |containers| evicted_within(1, containers);
    let alive = || vec![sandbox(0, true), container("a", 0, RUNNING)];
    let running = || evicted(alive());
    let ended = || evicted(vec![sandbox(0, true), container("a", 0, exited(143, 900))]);
    let mut starting = running();
    starting.busy.insert("b".into(), Work::Starting);
    assert_plans(vec![
        ("it is told to stop", spec(), running(), &["stop a 1s"], None),
        ("it has more time", spec(), evicted_within(20, alive()), &["stop a 20s"], None),
        ("not more than its own", spec(), evicted_within(90, alive()), &["stop a 60s"], None),
        ("what starts is dropped", spec(), starting, &["abandon"], None),
        ("its network goes", spec(), ended(), &["release"], None),
    ]);
    let failed = |reason: &str| {
        let mut pod = pod(spec());
        let status = json!({"phase": "Failed", "reason": reason});
        pod.status = from_json(status);
        pod
    };
    let plan = |pod: &Pod, observed: &Observed| {
        action_summaries(&plan_pod(pod, false, observed, None, at(1000)))
    };
    assert_eq!(plan(&failed("Evicted"), &ended()), ["clean"]);
    assert_eq!(plan(&failed("Evicted"), &Observed { cleaned: true, ..ended() }), [""; 0]);
    assert_eq!(
        plan(&failed("Error"), &observed_state(vec![])),
        [""; 0],
        "others keep their containers"
    );
}

#[test]
fn on_shutdown_pods_get_the_time_left_for_their_group() {
    let spec =
        |grace: i64| json!({"containers": [{"name": "a"}], "terminationGracePeriodSeconds": grace});
    let ending = |until, containers| Observed {
        disruption: Some(Disruption::Shutdown { until }),
        ..observed_state(containers)
    };
    let running = |until| ending(until, vec![sandbox(0, true), container("a", 0, RUNNING)]);
    let until = |second| Some(at(second));
    assert_plans(vec![
        ("all of it", spec(60), running(until(1020)), &["stop a 20s"], None),
        ("what it asks for", spec(5), running(until(1020)), &["stop a 5s"], None),
        ("its turn is over", spec(60), running(until(900)), &["stop a 1s"], None),
        ("nobody has said", spec(60), running(None), &["stop a 60s"], None),
        (
            "it stays as it ended",
            spec(60),
            ending(until(1020), vec![container("a", 0, exited(0, 900))]),
            &[],
            None,
        ),
    ]);
    let mut deleted = pod(spec(60));
    deleted.metadata.deletion_timestamp = Some(crate::time::to_api_time(at(1500)));
    deleted.metadata.deletion_grace_period_seconds = Some(600);
    let plan = plan_pod(&deleted, false, &running(until(1020)), None, at(1000));
    assert_eq!(action_summaries(&plan), ["stop a 20s"], "a deletion does not give it more");
}

#[test]
fn sidecars_run_pre_stop_hooks_with_the_others_and_stop_last() {
    let spec = json!({"initContainers": [{"name": "s", "restartPolicy": "Always"}, {"name": "t", "restartPolicy": "Always"}],
        "containers": [{"name": "a"}, {"name": "b"}], "ephemeralContainers": [{"name": "e"}]});
    let mut pod = pod(spec);
    pod.metadata.deletion_timestamp = Some(crate::time::to_api_time(at(1030)));
    let names = ["s", "t", "a", "b", "e"].map(|name| container(name, 0, RUNNING));
    let state = observed_state(std::iter::once(sandbox(0, true)).chain(names).collect());
    assert_eq!(
        action_summaries(&plan_pod(&pod, false, &state, None, at(1000))),
        [
            "stop a 30s",
            "stop b 30s",
            "stop e 30s",
            "stop t 30s after a-0 after b-0",
            "stop s 30s after a-0 after b-0 after t-0",
        ]
    );
}

#[test]
fn a_removed_static_pod_has_its_grace_period() {
    let mut pod = pod(one_container_spec());
    pod.metadata.annotations = from_json(json!({"kubernetes.io/config.source": "file"}));
    assert_eq!(
        action_summaries(&plan_pod(&pod, true, &one_running_container(), None, at(1000))),
        ["stop a 30s"]
    );
}

#[test]
fn the_active_deadline_ends_a_pull() {
    let mut pod = pod(json!({"containers": [{"name": "a"}], "activeDeadlineSeconds": 60}));
    pod.status = from_json(json!({"startTime": at(0).to_string()}));
    let mut pulling = observed_state(vec![sandbox(0, true)]);
    pulling.busy.insert("a".into(), Work::Starting);
    assert_eq!(action_summaries(&plan_pod(&pod, false, &pulling, None, at(1000))), ["abandon"]);
}
