//! Tests of the task that schedules probes and reports their results.

use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;
use tokio::time::Instant;

use super::*;
use crate::pod::fake_api::FakeApi;
use crate::pod::testing::from_json;
use crate::runtime::ContainerSpec;
use crate::runtime::fake::FakeRuntime;

/// Returns a fake runtime with one running container, and the id of that container.
async fn runtime_with_running_container() -> (Arc<FakeRuntime>, String) {
    let runtime = Arc::new(FakeRuntime::new());
    runtime.add_image("img:1");
    let spec =
        ContainerSpec { name: "c".into(), image: "img:1".into(), ..ContainerSpec::default() };
    let id = runtime.create(&spec).await.unwrap();
    runtime.start(&id).await.unwrap();
    (runtime, id)
}

#[tokio::test(start_paused = true)]
async fn stopping_containers_have_only_readiness_probes() {
    let (runtime, id) = runtime_with_running_container().await;
    let cancel = CancellationToken::new();
    let (recorder, _events) = Recorder::new(FakeApi::new().client(), "n1".into(), cancel.clone());
    let (health_tx, mut health_rx) = mpsc::unbounded_channel();
    let report: Report = Arc::new(move |_: &str, _: &str, health| drop(health_tx.send(health)));
    let (probes, task) = Probes::new(runtime.clone(), recorder, report, cancel.clone());
    let task = tokio::spawn(task);
    let probe = |command: &str| {
        json!({
            "exec": {"command": [command]}, "periodSeconds": 1, "failureThreshold": 1,
        })
    };
    let container: Container = from_json(json!({
        "name": "c", "readinessProbe": probe("ready"), "livenessProbe": probe("live"),
    }));
    let known = initial_health(&container, None);
    let about = About::default();
    probes
        .watch(Target {
            about,
            container,
            id: id.clone(),
            host: None,
            known,
            age: Duration::ZERO,
            pause_gate: PauseGate::default(),
        })
        .await;
    while health_rx.recv().await.unwrap().ready != Some(true) {}
    probes.end(&id).await;
    runtime.set_exec_code("live", 1);
    runtime.set_exec_code("ready", 1);
    let mut health = health_rx.recv().await.unwrap();
    while health.ready != Some(false) {
        health = health_rx.recv().await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(health.kill_request, None);
    assert!(health_rx.try_recv().is_err(), "no further change of health is reported");
    cancel.cancel();
    task.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_late_first_failure_neither_kills_nor_costs_a_long_period() {
    let (runtime, id) = runtime_with_running_container().await;
    let (health_tx, mut health_rx) = mpsc::unbounded_channel();
    let report: Report = Arc::new(move |_: &str, _: &str, health| drop(health_tx.send(health)));
    let (probes, task) =
        Probes::new(runtime.clone(), Recorder::silent(), report, CancellationToken::new());
    tokio::spawn(task);
    let probe = json!({"exec": {"command": ["ask"]}, "periodSeconds": 600, "failureThreshold": 1});
    let container: Container =
        from_json(json!({"name": "c", "readinessProbe": probe, "livenessProbe": probe}));
    let known = initial_health(&container, None);
    let about = About::default();
    let age = Duration::from_secs(900);
    let started_at = Instant::now();
    runtime.set_exec_code("ask", 1);
    let pause_gate = PauseGate::default();
    probes.watch(Target { about, container, id, host: None, known, age, pause_gate }).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    runtime.set_exec_code("ask", 0);
    assert_eq!(health_rx.recv().await, Some(Health { ready: Some(true), ..Health::default() }));
    assert_eq!(started_at.elapsed().as_secs(), 60);
}

#[tokio::test(start_paused = true)]
async fn only_changed_results_are_reported() {
    let (runtime, id) = runtime_with_running_container().await;
    let report_count = Arc::new(AtomicUsize::new(0));
    let report: Report = {
        let report_count = report_count.clone();
        Arc::new(move |_, _, _| {
            report_count.fetch_add(1, Ordering::Relaxed);
        })
    };
    let cancel = CancellationToken::new();
    let (probes, task) = Probes::new(runtime.clone(), Recorder::silent(), report, cancel.clone());
    let task = tokio::spawn(task);
    let container: Container = from_json(json!({"name": "c", "readinessProbe":
            {"exec": {"command": ["ask"]}, "periodSeconds": 10, "failureThreshold": 2}}));
    let known = initial_health(&container, None);
    let about = About::default();
    let age = Duration::ZERO;
    let pause_gate = PauseGate::default();
    probes.watch(Target { about, container, id, host: None, known, age, pause_gate }).await;
    let probe_count = || runtime.calls().iter().filter(|call| call.starts_with("exec ")).count();
    tokio::time::sleep(Duration::from_secs(95)).await;
    assert_eq!(
        (probe_count(), report_count.load(Ordering::Relaxed)),
        (10, 1),
        "the container became ready"
    );
    runtime.set_exec_code("ask", 1);
    tokio::time::sleep(Duration::from_secs(50)).await;
    assert_eq!(
        (probe_count(), report_count.load(Ordering::Relaxed)),
        (15, 2),
        "the container is no longer ready"
    );
    cancel.cancel();
    task.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn probes_keep_their_period_and_count_their_delay_from_the_containers_start() {
    let (runtime, id) = runtime_with_running_container().await;
    let cancel = CancellationToken::new();
    let (killed_tx, mut killed_rx) = mpsc::unbounded_channel();
    let report: Report = Arc::new(move |_: &str, _: &str, health: Health| {
        if health.kill_request.is_some() {
            killed_tx.send(Instant::now()).unwrap();
        }
    });
    let (probes, task) = Probes::new(runtime.clone(), Recorder::silent(), report, cancel.clone());
    let task = tokio::spawn(task);
    // The command `sleep` hangs, so each run of the probe times out.
    let container: Container = from_json(json!({"name": "c", "livenessProbe":
            {"exec": {"command": ["sleep"]}, "initialDelaySeconds": 60, "periodSeconds": 5,
             "timeoutSeconds": 5, "failureThreshold": 3}}));
    let known = initial_health(&container, None);
    let about = About::default();
    let age = Duration::from_secs(50);
    let started_at = Instant::now();
    let pause_gate = PauseGate::default();
    probes.watch(Target { about, container, id, host: None, known, age, pause_gate }).await;
    let time_until_kill = killed_rx.recv().await.unwrap() - started_at;
    assert_eq!(time_until_kill.as_secs(), 10 + (1 + 3) * 5, "the first failure does not count");
    cancel.cancel();
    task.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_time_of_a_pause_does_not_exist_for_probes() {
    // Each run takes 5 s and fails. Without a pause, the runs begin after 10 s and 20 s, and the
    // second run kills the container after 25 s.
    for (name, pause_begins, seconds_until_kill) in
        [("in the initial delay", 2, 25 + 4), ("during a run", 23, 23 + 4 + 5)]
    {
        let (runtime, id) = runtime_with_running_container().await;
        let dir = tempfile::tempdir().unwrap();
        let config = crate::Config::new("n1", dir.path());
        let gates = crate::pause::PauseGates::default();
        let pause_gate = gates.of("uid");
        let cancel = CancellationToken::new();
        let pauses = crate::pause::PodPauses::new(runtime.clone(), gates, &config, cancel.clone());
        let (health_tx, mut health_rx) = mpsc::unbounded_channel();
        let report: Report = Arc::new(move |_: &str, _: &str, health| drop(health_tx.send(health)));
        let (probes, task) = Probes::new(runtime, Recorder::silent(), report, cancel);
        tokio::spawn(task);
        let container: Container = from_json(json!({"name": "c", "livenessProbe":
                {"exec": {"command": ["sleep"]}, "initialDelaySeconds": 10, "periodSeconds": 10,
                 "timeoutSeconds": 5, "failureThreshold": 1}}));
        let known = initial_health(&container, None);
        let about = About::default();
        let age = Duration::ZERO;
        let started_at = Instant::now();
        probes.watch(Target { about, container, id, host: None, known, age, pause_gate }).await;

        tokio::time::sleep(Duration::from_secs(pause_begins)).await;
        let _pause = pauses.pause(&["uid".to_owned()], Duration::from_secs(4)).await.unwrap();
        assert!(health_rx.recv().await.unwrap().kill_request.is_some(), "{name}");
        assert_eq!(started_at.elapsed().as_secs(), seconds_until_kill, "{name}");
    }
}
