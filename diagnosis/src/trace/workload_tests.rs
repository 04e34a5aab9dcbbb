//! Tests the findings about workloads that depend on time, on permissions or on the error messages
//! of other software. The tests of all other findings are in `tests/e2e/mistakes`.

use serde_json::{Value, json};

use super::tests::{compute_trace, put_object};
use super::*;

/// Adds the pod `p`, whose container started at the Unix time 0.
pub(super) fn put_pod(cluster: &mut Cluster, container: Value, has_crashed: bool) {
    let state = if has_crashed { "terminated" } else { "running" };
    let ready = container["readinessProbe"].is_null();
    let status = json!({
        "state": {state: {"exitCode": 1, "startedAt": "1970-01-01T00:00:00Z"}}, "started": true, "ready": ready,
    });
    let pod = json!({
        "spec": {"nodeName": "a", "serviceAccountName": "robot", "containers": [container]},
        "status": {"conditions": [{"type": "Ready", "status": "True"}], "containerStatuses": [status]},
    });
    put_object(cluster, Kind::Pod, "p", [5, 6], pod);
}

pub(super) fn last_step_of_pod_trace(cluster: &Cluster, second: i64, log: &str) -> Step {
    let logs = [(("p".into(), String::new()), log.into())].into();
    let answers = Answers { clock: Clock::at_second(second), logs, ..Answers::default() };
    compute_trace(cluster, Kind::Pod, "p", &answers).steps.pop().unwrap()
}

#[test]
fn the_source_of_a_log_changes_with_an_exit_but_not_with_the_wait_after_it() {
    let sources = |status: Value| {
        let mut cluster = Cluster::default();
        put_object(
            &mut cluster,
            Kind::Pod,
            "p",
            [5, 6],
            json!({"status": {"containerStatuses": [status]}}),
        );
        let key = crate::cluster::Key { kind: Kind::Pod, namespace: "n".into(), name: "p".into() };
        Scope::of(&cluster, &key, 1).unwrap().log_sources()
    };
    let time = "1970-01-01T00:00:01Z";
    let ended = json!({"terminated": {"startedAt": time, "finishedAt": time}});
    let at_exit = sources(json!({"state": ended}));
    assert_ne!(at_exit, sources(json!({"state": {"running": {"startedAt": time}}})));
    assert_eq!(at_exit, sources(json!({"state": {"waiting": {}}, "lastState": ended})));
}

#[test]
fn errors_in_logs_are_recognized_and_not_quoted() {
    let cases = [
        ("dial tcp: lookup db on 10.96.0.10:53: no such host", "host db,"),
        ("could not translate host name \"db.n.svc\" to address", "host db,"),
        ("Error -2 connecting to redis:6379. Name or service not known.", "host redis,"),
        ("getaddrinfo ENOTFOUND example.com", "a name does not resolve"),
        ("pods is forbidden: User \"system:serviceaccount:n:robot\"", "ServiceAccount robot"),
        ("KeyError: 'DB_NAME'", "asks for a variable"),
        ("FATAL: password authentication failed for user", "a login failed"),
        ("ModuleNotFoundError: No module named", "no module named"),
        ("invalid literal for int(): 'tcp://10.96.0.7:80'", "variable MY_API_PORT"),
        ("Module not found: Can't resolve 'react'", ""),
    ];
    let mut cluster = Cluster::default();
    put_pod(&mut cluster, json!({}), true);
    put_object(
        &mut cluster,
        Kind::Service,
        "my-api",
        [1, 1],
        json!({"spec": {"clusterIPs": ["10.96.0.7"]}}),
    );
    for (line, expected) in cases {
        let step = last_step_of_pod_trace(&cluster, 1, &format!("{line} swordfish\n"));
        let (_, cause) = step.message.split_once("code 1").unwrap();
        assert!(cause.contains(expected) && cause.is_empty() == expected.is_empty(), "{step:?}");
        assert!(!format!("{step:?}").contains("swordfish"));
    }
}

#[test]
fn a_readiness_probe_may_fail_while_the_program_starts() {
    let mut cluster = Cluster::default();
    put_pod(&mut cluster, json!({"readinessProbe": {"tcpSocket": {"port": 80}}}), false);
    let event = json!({
        "involvedObject": {"uid": "p", "fieldPath": "{}"},
        "reason": "Unhealthy", "message": "Readiness probe failed: connection refused",
    });
    put_object(&mut cluster, Kind::Event, "p.1", [7, 7], event);
    assert_eq!(
        [9, 10].map(|second| last_step_of_pod_trace(&cluster, second, "").state),
        [State::Waiting, State::Failed]
    );
}

#[test]
fn a_service_is_missing_only_for_those_who_may_list_services() {
    for (kinds, state) in [(Kind::ALL, State::Warning), (&[Kind::Pod], State::Done)] {
        let mut cluster = Cluster::of(kinds);
        put_pod(&mut cluster, json!({"env": [{"name": "DB_HOST", "value": "db"}]}), false);
        assert_eq!(last_step_of_pod_trace(&cluster, 1, "").state, state);
    }
}

#[test]
fn a_secret_from_before_the_history_is_judged_by_its_value_and_its_managers() {
    let cases = [
        ("YQo=", "f:metadata", "ends with a newline"),
        ("YQ==", "f:data", "has changed since"),
        ("YQ==", "f:metadata", "Ready"),
    ];
    for (value, written, expected) in cases {
        let mut cluster = Cluster::default();
        put_pod(&mut cluster, json!({"envFrom": [{"secretRef": {"name": "s"}}]}), false);
        let managers = json!([{"time": "1970-01-01T00:01:00Z", "fieldsV1": {written: {}}}]);
        let secret = json!({"metadata": {"managedFields": managers}, "data": {"key": value}});
        put_object(&mut cluster, Kind::Secret, "s", [1, 9], secret);
        let step = last_step_of_pod_trace(&cluster, 99, "");
        assert!(step.message.contains(expected), "{step:?}");
    }
}

/// An end-to-end test cannot cover this case. In a cluster with several nodes, such as a lab, the
/// node would fetch the image from another node.
#[test]
fn an_image_on_the_node_needs_another_policy_and_no_secret() {
    let local = "access denied; an image myapp is on this node; to use it, set imagePullPolicy: IfNotPresent";
    for (message, expected) in
        [(local, "Set imagePullPolicy"), ("access denied", "imagePullSecrets")]
    {
        let pod = json!({
            "spec": {"nodeName": "a", "containers": [{"image": "myapp", "imagePullPolicy": "Always"}]},
            "status": {"containerStatuses": [{"state": {"waiting": {"reason": "ErrImagePull", "message": message}}}]},
        });
        let mut cluster = Cluster::default();
        put_object(&mut cluster, Kind::Pod, "p", [1, 1], pod);
        assert!(
            last_step_of_pod_trace(&cluster, 1, "").advice.unwrap().contains(expected),
            "{message}"
        );
    }
}

#[test]
fn a_replica_set_without_a_controller_is_pointed_out() {
    let mut cluster = Cluster::default();
    put_object(&mut cluster, Kind::Deployment, "d", [1, 1], json!({"spec": {"replicas": 1}}));
    let metadata = json!({"generation": 1, "ownerReferences": [{"uid": "d", "controller": true}]});
    put_object(&mut cluster, Kind::ReplicaSet, "r", [2, 2], json!({"metadata": metadata}));
    let answers = Answers { clock: Clock::at_second(10), ..Answers::default() };
    let step = compute_trace(&cluster, Kind::Deployment, "d", &answers).steps.pop().unwrap();
    assert!(step.message.starts_with("The ReplicaSet controller has not"), "{step:?}");
}

#[test]
fn variables_come_from_config_maps_and_never_from_secrets() {
    let map = json!({"configMapRef": {"name": "c"}});
    let secret = json!({"secretRef": {"name": "c"}});
    let key = json!({"configMapKeyRef": {"name": "c", "key": "DB_HOST"}});
    let cases = [
        (json!({"envFrom": [map]}), "DB_HOST refers to the host db,"),
        (json!({"env": [{"name": "PGHOST", "valueFrom": key}]}), "PGHOST refers to the host db,"),
        (json!({"envFrom": [map], "env": [{"name": "DB_HOST", "value": "a.example"}]}), "Ready"),
        (json!({"envFrom": [map, secret]}), "Ready"),
        (json!({"env": [{"name": "RABBITMQ_VIRTUAL_HOST", "value": "shop"}]}), "Ready"),
        (json!({"envFrom": [{"configMapRef": {"name": "file"}}]}), "whole file .env"),
        (json!({"env": [{"name": "PATH", "value": "/app:$PATH"}]}), "is not expanded"),
        (json!({"env": [{"name": "A"}, {"name": "B", "value": "${A}"}]}), "Ready"),
    ];
    for (container, expected) in cases {
        let mut cluster = Cluster::default();
        put_object(&mut cluster, Kind::ConfigMap, "c", [1, 1], json!({"data": {"DB_HOST": "db"}}));
        put_object(&mut cluster, Kind::Secret, "c", [2, 2], json!({"data": {"DB_HOST": "abcd"}}));
        put_object(&mut cluster, Kind::ConfigMap, "file", [3, 3], json!({"data": {".env": "A=1"}}));
        put_pod(&mut cluster, container, false);
        let step = last_step_of_pod_trace(&cluster, 99, "");
        assert!(step.message.contains(expected), "{expected}: {step:?}");
    }
}

#[test]
fn a_shells_syntax_needs_a_shell() {
    let cases = [
        (json!(["make", "&&", "run"]), "only a shell understands"),
        (json!(["sleep", "$(TIME)"]), "env does not define"),
        (json!(["sh", "-c", "make && sleep $(TIME)"]), "code 1"),
    ];
    for (command, expected) in cases {
        let mut cluster = Cluster::default();
        put_pod(&mut cluster, json!({"command": command}), true);
        assert!(last_step_of_pod_trace(&cluster, 1, "").message.ends_with(expected), "{command}");
    }
}

#[test]
fn a_command_line_in_a_start_error_is_not_quoted() {
    let message = r#"exec: "/bin/db -p swordfish": stat /bin/db -p swordfish: no such file"#;
    let pod = json!({
        "spec": {"nodeName": "a", "containers": [{}]},
        "status": {"containerStatuses": [{"state": {"waiting": {"message": message}}}]},
    });
    let mut cluster = Cluster::default();
    put_object(&mut cluster, Kind::Pod, "p", [1, 1], pod);
    let step = format!("{:?}", last_step_of_pod_trace(&cluster, 1, ""));
    assert!(step.contains("Split the string") && !step.contains("swordfish"), "{step}");
}

#[test]
fn a_long_delay_of_a_probe_is_named() {
    for (delay, state) in [(60, State::Waiting), (5000, State::Warning)] {
        let mut cluster = Cluster::default();
        put_pod(&mut cluster, json!({"readinessProbe": {"initialDelaySeconds": delay}}), false);
        let step = last_step_of_pod_trace(&cluster, 20, "");
        assert!(step.state == state && step.message.contains("initialDelaySeconds"), "{step:?}");
    }
}

#[test]
fn a_failed_liveness_probe_warns_until_its_next_run() {
    let mut cluster = Cluster::default();
    put_pod(&mut cluster, json!({"livenessProbe": {"periodSeconds": 10}}), false);
    let event = json!({
        "involvedObject": {"uid": "p", "fieldPath": "{}"}, "lastTimestamp": "1970-01-01T00:00:10Z",
        "reason": "Unhealthy", "message": "Liveness probe failed",
    });
    put_object(&mut cluster, Kind::Event, "p.1", [7, 7], event);
    let states = [20, 21].map(|second| last_step_of_pod_trace(&cluster, second, "").state);
    assert_eq!(states, [State::Warning, State::Done]);
}

#[test]
fn a_job_without_a_controller_is_pointed_out() {
    for (modified, second, is_named) in [(1, 10, true), (1, 9, false), (2, 10, false)] {
        let mut cluster = Cluster::default();
        put_object(&mut cluster, Kind::Job, "j", [1, modified], json!({}));
        let answers = Answers { clock: Clock::at_second(second), ..Answers::default() };
        let step = compute_trace(&cluster, Kind::Job, "j", &answers).steps.pop().unwrap();
        assert_eq!(step.message.starts_with("The Job controller has not"), is_named, "{step:?}");
    }
}

#[test]
fn a_suspended_cron_job_fails_only_with_its_last_job() {
    let mut cluster = Cluster::default();
    let state =
        |cluster: &Cluster| compute_trace(cluster, Kind::CronJob, "c", &Answers::default()).state;
    put_object(&mut cluster, Kind::CronJob, "c", [1, 1], json!({"spec": {"suspend": true}}));
    assert_eq!(state(&cluster), State::Warning);
    let job = json!({
        "metadata": {"ownerReferences": [{"uid": "c", "controller": true}]},
        "status": {"conditions": [{"type": "Failed", "status": "True"}]},
    });
    put_object(&mut cluster, Kind::Job, "j", [2, 3], job);
    assert_eq!(state(&cluster), State::Failed);
}
