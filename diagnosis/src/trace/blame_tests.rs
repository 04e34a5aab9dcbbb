//! Tests that traces and the dashboard's cards attribute each fault to the object that must be
//! changed.

use serde_json::{Value, json};

use super::tests::{compute_trace, put_object, running_pod};
use super::{Answers, State};
use crate::cluster::{Cluster, Key};
use crate::facts::Facts;
use crate::kind::Kind;
use crate::verdicts;

/// Builds a cluster with the StatefulSet `web` and the working Service `good` in front of it. The
/// StatefulSet's pod listens only on `socket`.
fn stateful_set_listening_on(socket: &str) -> (Cluster, Answers) {
    let mut cluster = Cluster::default();
    put_object(&mut cluster, Kind::StatefulSet, "web", [1, 1], json!({"spec": {"replicas": 1}}));
    let mut pod = running_pod(true);
    let owner = json!({"kind": "StatefulSet", "name": "web", "uid": "web", "controller": true});
    pod["metadata"] = json!({"labels": {"app": "web"}, "ownerReferences": [owner]});
    put_object(&mut cluster, Kind::Pod, "p", [2, 2], pod);
    put_object(
        &mut cluster,
        Kind::Service,
        "good",
        [3, 3],
        json!({"spec": service_spec(json!(5000))}),
    );
    let facts = serde_json::from_value(json!({"p": {"sockets": {"tcp": [socket]}}})).unwrap();
    let facts = Facts([("a".into(), Ok(facts))].into());
    (cluster, Answers { facts, ..Answers::default() })
}

fn service_spec(target_port: Value) -> Value {
    json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": target_port}]})
}

/// Returns the names of all objects that get a verdict in the dashboard.
fn names_with_verdict(cluster: &Cluster, answers: &Answers) -> Vec<String> {
    let subjects = verdicts::subjects(cluster);
    let all_verdicts = subjects.iter().flat_map(|key| verdicts::of_trace(cluster, key, answers));
    let mut names = Vec::from_iter(all_verdicts.map(|(key, _)| key.name));
    names.sort();
    names.dedup();
    names
}

#[test]
fn the_fault_of_a_neighbour_leaves_a_workload_healthy() {
    let backend = json!({"service": {"name": "good", "port": {"number": 81}}});
    let budget = json!({"selector": {}});
    let closed = json!({"podSelector": {}, "ingress": [{"ports": [{"port": 80}]}]});
    let cases: [(_, _, &[&str]); 5] = [
        (Kind::Service, service_spec(json!(80)), &["broken"]),
        (Kind::Service, service_spec(json!("http")), &["broken"]),
        (Kind::Ingress, json!({"defaultBackend": backend}), &["broken"]),
        (Kind::PodDisruptionBudget, budget, &["broken"]),
        // The NetworkPolicy blocks the traffic from the Service `good` to the pod, so both get a
        // verdict.
        (Kind::NetworkPolicy, closed, &["broken", "good"]),
    ];
    for (kind, spec, expected) in cases {
        let (mut cluster, answers) = stateful_set_listening_on("0.0.0.0:5000");
        let status = json!({"expectedPods": 1, "desiredHealthy": 1});
        put_object(&mut cluster, kind, "broken", [4, 4], json!({"spec": spec, "status": status}));
        assert_eq!(names_with_verdict(&cluster, &answers), expected, "{spec}");
        let title = format!("{}/broken", kind.name().to_lowercase());
        // If the Ingress is broken, its requests cannot reach the pods by any other path.
        let is_cut_off = kind == Kind::Ingress;
        for (kind, name) in [(Kind::StatefulSet, "web"), (Kind::Pod, "p")] {
            let trace = compute_trace(&cluster, kind, name, &answers);
            let last = trace.steps.last().unwrap();
            let is_spared = trace.state < State::Warning && trace.summary.contains(&title);
            assert!(if is_cut_off { trace.state == State::Failed } else { is_spared }, "{trace:?}");
            assert_eq!(last.object, title);
            assert!(last.advice.as_ref().unwrap().starts_with(&format!("For {title}: ")));
        }
    }
}

#[test]
fn the_only_service_fails_the_trace_of_its_workload_but_not_the_card() {
    let (mut cluster, answers) = stateful_set_listening_on("0.0.0.0:5000");
    put_object(
        &mut cluster,
        Kind::Service,
        "good",
        [3, 4],
        json!({"spec": service_spec(json!(80))}),
    );
    let trace = compute_trace(&cluster, Kind::StatefulSet, "web", &answers);
    assert_eq!(
        (trace.state, &*trace.steps.last().unwrap().object),
        (State::Failed, "service/good")
    );
    assert_eq!(names_with_verdict(&cluster, &answers), ["good"]);
}

#[test]
fn a_server_on_the_loopback_is_the_fault_of_its_workload() {
    let (cluster, answers) = stateful_set_listening_on("127.0.0.1:5000");
    for (kind, name) in [(Kind::StatefulSet, "web"), (Kind::Pod, "p"), (Kind::Service, "good")] {
        let trace = compute_trace(&cluster, kind, name, &answers);
        let last = trace.steps.last().unwrap();
        assert_eq!((trace.state, &*last.object), (State::Failed, "statefulset/web"), "{name}");
        assert!(last.advice.as_ref().unwrap().starts_with("For statefulset/web: "), "{last:?}");
    }
}

#[test]
fn of_several_policies_the_one_with_the_wrong_rule_is_marked() {
    let (mut cluster, answers) = stateful_set_listening_on("0.0.0.0:5000");
    for (name, ports) in [("a", json!([{"port": 9090}])), ("b", json!([{"port": 80}]))] {
        let spec = json!({"podSelector": {}, "ingress": [{"ports": ports}]});
        put_object(&mut cluster, Kind::NetworkPolicy, name, [4, 4], json!({"spec": spec}));
    }
    assert_eq!(names_with_verdict(&cluster, &answers), ["b", "good"]);
}

#[test]
fn a_governing_service_carries_its_own_fault() {
    let (mut cluster, answers) = stateful_set_listening_on("0.0.0.0:5000");
    let stateful_set = json!({"spec": {"replicas": 1, "serviceName": "peers"}});
    put_object(&mut cluster, Kind::StatefulSet, "web", [1, 4], stateful_set);
    assert!(
        verdicts::verdict(&cluster, &Key::new(Kind::StatefulSet, "n", "web"), &answers).is_some()
    );
    let mut spec = service_spec(json!(5000));
    spec["clusterIPs"] = json!(["10.96.0.7"]);
    put_object(&mut cluster, Kind::Service, "peers", [5, 5], json!({"spec": spec}));
    assert_eq!(names_with_verdict(&cluster, &answers), ["peers"]);
}
