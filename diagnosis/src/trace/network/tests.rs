//! Tests the network findings that are hard to produce in a real cluster. The tests of all other
//! findings are in `tests/e2e/mistakes`.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::cluster::{Cluster, Key};
use crate::facts::{Facts, Listening, Sockets};
use crate::trace::tests::{compute_trace, put_object, running_pod};
use crate::traffic::Report;
use crate::verdicts::verdict;

/// Adds the pod `p` on node `a`, the Service `s` with port 80 in front of the pod, and the Ingress
/// `i` in front of the Service.
fn with_pod_service_and_ingress(mut cluster: Cluster) -> Cluster {
    let mut pod = running_pod(true);
    pod["metadata"]["labels"] = json!({"app": "web"});
    put_object(&mut cluster, Kind::Pod, "p", [1, 1], pod);
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]});
    put_object(&mut cluster, Kind::Service, "s", [2, 2], json!({"spec": spec}));
    put_object(&mut cluster, Kind::Ingress, "i", [3, 3], ingress_with_annotations(&json!({})));
    cluster
}

fn ingress_with_annotations(annotations: &Value) -> Value {
    json!({
        "metadata": {"annotations": annotations},
        "spec": {"defaultBackend": {"service": {"name": "s", "port": {"number": 80}}}},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
    })
}

fn ingress_trace_step(cluster: &Cluster, answers: &Answers, id: &str) -> Option<Step> {
    compute_trace(cluster, Kind::Ingress, "i", answers)
        .steps
        .into_iter()
        .find(|step| step.id.contains(id))
}

#[test]
fn the_socket_step_is_done_only_if_the_socket_was_seen() {
    let open = || Ok(json!({"sockets": {"tcp": ["0.0.0.0:8080"]}}));
    let cases = [
        ("open", open(), 1, State::Done),
        ("the pod has changed since", open(), 0, State::Unchecked),
        ("silent node", Err("silent".to_owned()), 1, State::Unchecked),
        ("gVisor", Ok(json!({"unseen": "hidden"})), 1, State::Unchecked),
        ("starting", Ok(json!({"sockets": {}, "ageSeconds": 0})), 1, State::Waiting),
        ("no server", Ok(json!({"sockets": {}, "ageSeconds": 60})), 1, State::Failed),
    ];
    let cluster = with_pod_service_and_ingress(Cluster::default());
    for (name, answer, revision, state) in cases {
        let answer = answer.map(|facts| serde_json::from_value(json!({"p": facts})).unwrap());
        let wanted = [("a".into(), [("p".into(), revision)].into())].into();
        let facts = Facts::answering(&wanted, [("a".into(), answer)].into());
        let answers = Answers { facts, ..Answers::default() };
        assert_eq!(
            ingress_trace_step(&cluster, &answers, "Socket").unwrap().state,
            state,
            "{name}"
        );
        let card = verdict(&cluster, &Key::new(Kind::Ingress, "n", "i"), &answers);
        assert_eq!(card.is_some(), state == State::Failed, "{name}");
    }
}

#[test]
fn a_socket_takes_its_own_addresses_and_a_node_keeps_its_ports_private() {
    let cases = [
        (json!({"tcp": ["[::]:80"]}), "10.0.0.1:80", "listens on 80/TCP"),
        (json!({"tcp": ["127.0.0.1:80", "10.0.0.1:80"]}), "10.0.0.1:80", "listens on 80/TCP"),
        (json!({"tcp": ["0.0.0.0:80"]}), "[fd00::1]:80", "listens on 0.0.0.0:80 only"),
        (json!({"tcp": ["127.0.0.1:5000"]}), "10.0.0.1:80", "listens on 127.0.0.1:5000, not on 80"),
        (
            json!({"tcp": ["0.0.0.0:22"], "ofNode": true}),
            "10.0.0.1:80",
            "does not listen on 80/TCP",
        ),
    ];
    for (sockets, address, expected) in cases {
        let sockets: Sockets = serde_json::from_value(sockets).unwrap();
        let answer = Listening::new(Ok(&sockets), "TCP", address.parse().unwrap());
        assert_eq!(answer.reason, format!("the pod {expected}"));
    }
}

#[test]
fn a_route_is_judged_by_its_recent_answers() {
    let cases: [(_, &[u16], _, _); 7] = [
        ("errors", &[500, 500], 0, State::Warning),
        ("one pod of three", &[200, 502, 200], 0, State::Warning),
        ("recovered", &[500, 500, 500, 200, 200, 200, 200, 200], 0, State::Done),
        ("before the last change", &[500], 990, State::Unchecked),
        ("an icon", &[200, 404], 0, State::Done),
        ("nothing is found", &[404, 404], 0, State::Warning),
        ("nobody has logged in", &[401], 0, State::Unchecked),
    ];
    for (name, statuses, age, state) in cases {
        let answer = |status| json!({"status": status, "byGateway": false, "ageMillis": age});
        let route = json!({
            "kind": "Ingress", "namespace": "n", "name": "i", "classes": [0, 0, 0, 0, 99],
            "recent": Vec::from_iter(statuses.iter().map(answer)),
        });
        let mut report: Report = serde_json::from_value(json!({"routes": [route]})).unwrap();
        report.received = Timestamp::from_second(1).unwrap();
        let answers = Answers { reports: [("a".into(), Ok(report))].into(), ..Answers::default() };
        let step = ingress_trace_step(
            &with_pod_service_and_ingress(Cluster::default()),
            &answers,
            "Packets",
        )
        .unwrap();
        assert_eq!(step.state, state, "{name}");
    }
}

#[test]
fn a_warning_ends_with_its_cause() {
    let repairs = [
        ("Secret n/users does not exist; requests get a 503", Kind::Secret, "users", json!({})),
        (
            "annotation a has no effect",
            Kind::Ingress,
            "i",
            ingress_with_annotations(&json!({"b": "c"})),
        ),
    ];
    for (message, kind, name, repaired) in repairs {
        let mut cluster = with_pod_service_and_ingress(Cluster::default());
        let event = json!({"involvedObject": {"uid": "i"}, "type": "Warning", "message": message});
        put_object(&mut cluster, Kind::Event, "i.1", [4, 4], event);
        assert!(ingress_trace_step(&cluster, &Answers::default(), "i.1").is_some(), "{message}");
        put_object(&mut cluster, kind, name, [3, 5], repaired);
        assert_eq!(ingress_trace_step(&cluster, &Answers::default(), "i.1"), None);
    }
}

#[test]
fn egress_rules_are_judged_as_far_as_the_user_can_see() {
    let namespace = |key: &str| json!({"namespaceSelector": {"matchLabels": {key: "kube-system"}}});
    let pods = |key: &str, value| json!({"podSelector": {"matchLabels": {key: value}}});
    let public = json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}});
    let cases = [
        (namespace(policy_rules::NAMESPACE_NAME_LABEL), "/dns", State::Done),
        (namespace("name"), "/dns", State::Unchecked),
        (pods("k8s-app", "kube-dns"), "/dns", State::Warning),
        (public, "/dns", State::Warning),
        (pods("app", "web"), "/egress", State::Warning),
    ];
    for (peer, id, state) in cases {
        let mut cluster = with_pod_service_and_ingress(Cluster::of(&[Kind::NetworkPolicy]));
        let rule =
            json!({"to": [peer], "ports": [{"port": "dns", "protocol": "UDP"}, {"port": 80}]});
        let spec = json!({"policyTypes": ["Egress"], "egress": [rule]});
        put_object(&mut cluster, Kind::NetworkPolicy, "out", [4, 4], json!({"spec": spec}));
        let answers = Answers { dns: "10.96.0.10".parse().ok(), ..Answers::default() };
        assert_eq!(ingress_trace_step(&cluster, &answers, id).unwrap().state, state, "{peer}");
    }
}

#[test]
fn a_deployment_that_the_gateway_wakes_may_have_no_pods() {
    let mut cluster = with_pod_service_and_ingress(Cluster::default());
    cluster.remove(&Key::new(Kind::Pod, "n", "p"));
    let asleep = json!({"replicas": 0, "template": {"metadata": {"labels": {"app": "web"}}}});
    for (kind, spec, state) in [
        (Kind::Deployment, asleep, State::Failed),
        (Kind::TrafficPolicy, json!({"scaleToZero": {"deployment": "d"}}), State::Unchecked),
    ] {
        put_object(&mut cluster, kind, "d", [4, 4], json!({"spec": spec}));
        assert_eq!(
            ingress_trace_step(&cluster, &Answers::default(), "Endpoint").unwrap().state,
            state
        );
    }
}

#[test]
fn a_route_with_many_backends_hides_none() {
    let mut cluster = with_pod_service_and_ingress(Cluster::default());
    let names = Vec::from_iter(('a'..='l').map(String::from));
    for name in &names[..=MAX_SERVICES] {
        put_object(
            &mut cluster,
            Kind::Service,
            name,
            [4, 4],
            json!({"spec": {"ports": [{"port": 80}]}}),
        );
    }
    let path = |name| json!({"backend": {"service": {"name": name, "port": {"number": 80}}}});
    let rules = json!([{"http": {"paths": Vec::from_iter(names.iter().map(path))}}]);
    put_object(&mut cluster, Kind::Ingress, "i", [3, 5], json!({"spec": {"rules": rules}}));
    let message = |id| ingress_trace_step(&cluster, &Answers::default(), id).unwrap().message;
    assert_eq!(message("l:80"), "Service l does not exist");
    assert_eq!(message("limits"), "Too many Services or ports to check; left out: service/k");
}

#[test]
fn a_node_port_needs_a_rule_for_more_than_pods() {
    for (kind, peer, warns) in [
        ("NodePort", json!({"podSelector": {}}), true),
        ("NodePort", json!({"ipBlock": {"cidr": "192.0.2.0/24"}}), false),
        ("ClusterIP", json!({"podSelector": {}}), false),
    ] {
        let mut cluster = with_pod_service_and_ingress(Cluster::default());
        let spec = json!({"type": kind, "selector": {"app": "web"}, "ports": [{"port": 81}]});
        put_object(&mut cluster, Kind::Service, "s", [2, 4], json!({"spec": spec}));
        let policy = json!({"spec": {"ingress": [{"from": [peer]}]}});
        put_object(&mut cluster, Kind::NetworkPolicy, "in", [5, 5], policy);
        let state = ingress_trace_step(&cluster, &Answers::default(), "p/ingress").unwrap().state;
        assert_eq!(state == State::Warning, warns, "{kind} {peer}");
    }
}

#[test]
fn a_busy_port_is_reported_until_the_ingress_has_the_address_of_its_node() {
    let mut cluster = with_pod_service_and_ingress(Cluster::default());
    let event = json!({"involvedObject": {"uid": "i"}, "type": "Warning", "reason": "PortUnavailable",
        "message": "port 80 of b, a is not available: the LoadBalancer Service n/s has it"});
    put_object(&mut cluster, Kind::Event, "i.1", [4, 4], event);
    for (address, revision, is_reported) in [("192.0.2.9", 5, true), ("192.0.2.1", 6, false)] {
        let node = json!({"status": {"addresses": [{"address": address}]}}).to_string();
        let mark = crate::cluster::Mark { revision, ..Default::default() };
        let version = crate::cluster::Version {
            json: node.as_bytes(),
            created: mark.clone(),
            modified: mark,
        };
        cluster.put(&crate::cluster::Key::new(Kind::Node, "", "a"), version).unwrap();
        assert_eq!(ingress_trace_step(&cluster, &Answers::default(), "i.1").is_some(), is_reported);
    }
}
