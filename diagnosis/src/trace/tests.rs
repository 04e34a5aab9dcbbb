use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::cluster::{Mark, Version};
use crate::otlp;

/// Adds a version of an object to the namespace `n`, and uses the object's name as its UID.
/// `revisions` contains the revisions of its creation and of this version. The time of each
/// revision is 10 ms multiplied by its number.
pub(super) fn put_object(
    cluster: &mut Cluster,
    kind: Kind,
    name: &str,
    revisions: [u64; 2],
    mut object: Value,
) {
    for (field, value) in [("name", name), ("uid", name), ("namespace", "n")] {
        object["metadata"][field] = value.into();
    }
    let [created, modified] = revisions.map(|revision| Mark {
        revision,
        time: Timestamp::from_millisecond(10 * revision.cast_signed()).ok(),
        request: None,
    });
    cluster
        .put(
            &Key::new(kind, "n", name),
            Version { json: object.to_string().as_bytes(), created, modified },
        )
        .unwrap();
}

pub(super) fn compute_trace(cluster: &Cluster, kind: Kind, name: &str, answers: &Answers) -> Trace {
    Scope::of(cluster, &Key::new(kind, "n", name), 1).unwrap().trace(answers)
}

fn pod_with_container_state(state: Value, ready: bool) -> Value {
    json!({
        "metadata": {"ownerReferences": [{"kind": "Job", "name": "job", "uid": "job", "controller": true}]},
        "spec": {"nodeName": "a", "containers": [{"name": "c", "readinessProbe": {"exec": {}}}]},
        "status": {
            "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}],
            "containerStatuses": [{"name": "c", "state": state, "started": true, "ready": ready}],
        },
    })
}

pub(super) fn running_pod(ready: bool) -> Value {
    pod_with_container_state(json!({"running": {}}), ready)
}

#[test]
fn steps_and_spans_have_the_time_of_the_first_version_that_shows_them() {
    let mut cluster = Cluster::default();
    let versions = [
        json!({}),
        pod_with_container_state(json!({}), false),
        running_pod(false),
        running_pod(true),
        running_pod(true),
    ];
    for (revision, version) in (1..).zip(versions) {
        put_object(&mut cluster, Kind::Pod, "p", [1, revision], version);
    }
    let trace = compute_trace(&cluster, Kind::Pod, "p", &Answers::default());
    let elapsed: Vec<_> = trace.steps.iter().map(|step| step.elapsed_millis).collect();
    assert_eq!(elapsed, [Some(0), Some(10), None, Some(20), Some(30)]);

    let since = Timestamp::from_millisecond(35).unwrap();
    let spans: Vec<_> = otlp::spans(&trace, "n", since, since).into_values().collect();
    let [span] = &spans[..] else { panic!("{spans:?}") };
    assert_eq!(
        ["name", "startTimeUnixNano", "endTimeUnixNano"].map(|key| &span[key]),
        ["Probe", "30000000", "40000000"]
    );
}

#[test]
fn milestones_before_the_history_have_no_exact_time() {
    let mut cluster = Cluster::default();
    put_object(&mut cluster, Kind::Pod, "p", [1, 8], running_pod(true));
    put_object(&mut cluster, Kind::Pod, "p", [1, 9], running_pod(true));
    let trace = compute_trace(&cluster, Kind::Pod, "p", &Answers::default());
    assert_eq!((trace.state, trace.steps.len()), (State::Done, 5));
    assert!(trace.steps[1..].iter().all(|step| !step.exact && step.revision.is_none()));
}

#[test]
fn the_pod_in_trouble_is_followed_without_its_output() {
    let crashed = pod_with_container_state(
        json!({"terminated": {"exitCode": 1, "message": "swordfish"}}),
        false,
    );
    let event = json!({
        "involvedObject":
            {"kind": "Pod", "name": "old", "uid": "old", "fieldPath": "spec.containers{c}"},
        "reason": "Unhealthy", "message": "Readiness probe failed: swordfish",
    });
    for (troubled, stage) in [(crashed, Stage::Container), (running_pod(false), Stage::Probe)] {
        let mut cluster = Cluster::default();
        put_object(&mut cluster, Kind::Job, "job", [1, 1], json!({}));
        put_object(&mut cluster, Kind::Pod, "old", [2, 2], troubled);
        put_object(&mut cluster, Kind::Pod, "new", [3, 3], running_pod(true));
        put_object(&mut cluster, Kind::Event, "old.1", [4, 4], event.clone());
        let trace = compute_trace(&cluster, Kind::Job, "job", &Answers::default());
        let last = trace.steps.last().unwrap();
        assert_eq!((&*last.object, last.stage, last.state), ("pod/old", stage, State::Failed));
        assert!(!format!("{trace:?}").contains("swordfish"));
        assert_eq!(
            cluster.affected(&Key::new(Kind::Event, "n", "old.1")),
            [Key::new(Kind::Job, "n", "job")]
        );
    }
}

#[test]
fn a_stray_service_and_a_refused_route_are_pointed_out() {
    let mut cluster = Cluster::default();
    put_object(&mut cluster, Kind::Pod, "p", [1, 1], running_pod(true));
    put_object(&mut cluster, Kind::Service, "p", [2, 2], json!({"spec": {"selector": {"a": "b"}}}));
    let refusal = json!({"type": "Accepted", "status": "False", "reason": "NoMatchingParent"});
    let route = json!({
        "spec": {"rules": [{"backendRefs": [{"name": "absent", "port": 80}]}]},
        "status": {"parents": [{"conditions": [refusal]}]},
    });
    put_object(&mut cluster, Kind::HTTPRoute, "p", [3, 3], route);
    let cases = [
        (Kind::Pod, State::Failed, "a=b matches no pod"),
        (Kind::HTTPRoute, State::Failed, "NoMatchingParent"),
        (Kind::HTTPRoute, State::Failed, "absent does not exist"),
    ];
    for (kind, state, part) in cases {
        let trace = compute_trace(&cluster, kind, "p", &Answers::default());
        assert!(
            trace.steps.iter().any(|step| step.state == state && step.message.contains(part)),
            "{trace:?}"
        );
    }
}

#[test]
fn a_pod_stops_at_a_missing_or_silent_node() {
    let mut cluster = Cluster::default();
    put_object(&mut cluster, Kind::Pod, "p", [1, 1], running_pod(true));
    for (node, message) in [("b", "Node a does not exist"), ("a", "Node a is not ready")] {
        let version = Version { json: b"{}", created: Mark::default(), modified: Mark::default() };
        cluster.put(&Key::new(Kind::Node, "", node), version).unwrap();
        assert_eq!(
            compute_trace(&cluster, Kind::Pod, "p", &Answers::default())
                .steps
                .last()
                .unwrap()
                .message,
            message
        );
    }
}

#[test]
fn a_report_confirms_an_earlier_one_unless_it_has_news_for_this_cluster() {
    let mut cluster = Cluster::default();
    let service = json!({"spec": {"clusterIPs": ["10.96.0.1"], "ports": [{"port": 80}]}});
    put_object(&mut cluster, Kind::Service, "s", [1, 1], service);
    put_object(&mut cluster, Kind::Ingress, "mine", [2, 2], json!({}));
    let wanted = crate::traffic::Revisions { services: 1, slices: 5 };

    let flow = |address| json!({"address": address, "port": 80, "endpoint": "e", "packets": 1});
    let route = |name| {
        let recent = [json!({"status": 500, "byGateway": false, "ageMillis": 0})];
        json!({
            "kind": "Ingress", "namespace": "n", "name": name,
            "classes": [0, 0, 0, 0, 1], "recent": recent,
        })
    };
    let first_report = json!({
        "passes": [{"services": 1, "slices": 5, "ageMicros": 0}],
        "failed": false,
        "flows": [flow("10.96.0.1"), flow("10.96.0.2")],
        "routes": [route("mine"), route("other")],
    });
    let answers_with = |report: Value| {
        let reports = [("a".into(), Ok(serde_json::from_value(report).unwrap()))].into();
        Answers { reports, ..Answers::default() }
    };
    let earlier = answers_with(first_report.clone());

    let cases = [
        ("/passes/0/ageMicros", json!(3_000_000), true),
        ("/passes/0/slices", json!(9), true),
        ("/passes/0/slices", json!(4), false),
        ("/failed", json!(true), false),
        ("/flows/0/packets", json!(2), false),
        ("/flows/1/packets", json!(2), true),
        ("/routes/0/classes/1", json!(1), false),
        ("/routes/1/classes/1", json!(1), true),
        ("/routes/0/recent/0/ageMillis", json!(3_000), true),
        ("/routes/0/recent/0/ageMillis", json!(601_000), false),
    ];
    for (pointer, value, expected) in cases {
        let mut report = first_report.clone();
        *report.pointer_mut(pointer).unwrap() = value.clone();
        let answers = answers_with(report);
        let is_confirmed = answers.confirm(&earlier, &cluster, wanted)
            && answers.has_same_packet_counts(&earlier, &cluster);
        assert_eq!(is_confirmed, expected, "{pointer} = {value}");
    }
}

#[test]
fn facts_confirm_earlier_facts_until_a_port_opens_or_the_start_is_over() {
    let answers_with = |age_seconds: i64, tcp: &[&str]| {
        let pods = json!({"p": {"sockets": {"tcp": tcp}, "ageSeconds": age_seconds}});
        let nodes = [("a".into(), Ok(serde_json::from_value(pods).unwrap()))];
        Answers { facts: crate::facts::Facts(nodes.into()), ..Answers::default() }
    };
    let earlier = answers_with(60, &[]);
    assert!(answers_with(63, &[]).has_same_findings(&earlier));
    assert!(!answers_with(63, &["0.0.0.0:80"]).has_same_findings(&earlier));
    assert!(!earlier.has_same_findings(&answers_with(1, &[])));
}

#[test]
fn rules_and_packets_come_from_reports() {
    let mut cluster = Cluster::default();
    let service =
        json!({"spec": {"clusterIPs": ["fd00::1"], "ports": [{"port": 80, "nodePort": 30080}]}});
    put_object(&mut cluster, Kind::Service, "s", [1, 1], service);
    let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "s"}}, "endpoints": [{}], "ports": [{}]});
    put_object(&mut cluster, Kind::EndpointSlice, "s-1", [2, 5], slice);
    let passes = |slices| json!([{"services": 1, "slices": slices, "ageMicros": 0}]);
    let flows = [("fd00::1", 80, 1), ("fd00::9", 30080, 2), ("fd00::2", 80, 4)]
        .map(|(address, port, packets)| json!({"address": address, "port": port, "endpoint": "e", "packets": packets}));
    let cases = [
        (Ok(json!({"passes": passes(4)})), State::Waiting, "has not loaded"),
        (Ok(json!({"passes": passes(5)})), State::Done, "1 ready endpoint"),
        (Ok(json!({"passes": passes(5), "flows": flows})), State::Done, "3 packets"),
        (Ok(json!({"passes": passes(5), "failed": true})), State::Failed, "cannot load"),
        (Err("silent".to_owned()), State::Unchecked, "silent"),
    ];
    for (report, state, part) in cases {
        let reports =
            [("a".into(), report.map(|json| serde_json::from_value(json).unwrap()))].into();
        let trace =
            compute_trace(&cluster, Kind::Service, "s", &Answers { reports, ..Answers::default() });
        assert!(
            trace.steps.iter().any(|step| step.state == state && step.message.contains(part)),
            "{trace:?}"
        );
    }
}

#[test]
fn a_route_that_nobody_serves_is_not_healthy() {
    let parents = |name: &str| json!({"parentRefs": [{"name": name}]});
    let verdict = |name: &str, status: &str| json!({"parents": [{"conditions": [{"type": name, "status": status, "reason": "Why"}]}]});
    let address = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    let cases = [
        (Kind::TCPRoute, parents("absent"), json!({}), State::Failed, "Gateway absent does not"),
        (Kind::HTTPRoute, parents("gw"), json!({}), State::Warning, "No Gateway has accepted"),
        (Kind::GRPCRoute, parents("gw"), verdict("ResolvedRefs", "False"), State::Failed, "(Why)"),
        (
            Kind::HTTPRoute,
            parents("gw"),
            verdict("PartiallyInvalid", "True"),
            State::Warning,
            "(Why)",
        ),
        (Kind::HTTPRoute, parents("gw"), verdict("Accepted", "True"), State::Done, "Created"),
        (
            Kind::Ingress,
            json!({"ingressClassName": "traefik"}),
            json!({}),
            State::Failed,
            "traefik",
        ),
        (Kind::Ingress, json!({}), json!({}), State::Waiting, "address yet"),
        (Kind::Ingress, json!({"ingressClassName": "traefik"}), address, State::Done, "Created"),
    ];
    for (kind, spec, status, state, part) in cases {
        let mut cluster = Cluster::default();
        put_object(&mut cluster, Kind::Gateway, "gw", [1, 1], json!({}));
        put_object(&mut cluster, kind, "r", [2, 2], json!({"spec": spec, "status": status}));
        let trace = compute_trace(&cluster, kind, "r", &Answers::default());
        assert!(
            trace.state == state && trace.steps.last().unwrap().message.contains(part),
            "{trace:?}"
        );
    }
}

#[test]
fn a_pod_shows_its_policies_and_the_route_in_front_of_it() {
    let mut cluster = Cluster::default();
    let mut pod = running_pod(true);
    pod["metadata"]["labels"] = json!({"a": "b"});
    put_object(&mut cluster, Kind::Pod, "p", [1, 1], pod);
    let service = json!({"spec": {"selector": {"a": "b"}, "ports": [{"port": 80}]}});
    put_object(&mut cluster, Kind::Service, "s", [2, 2], service);
    let ingress = json!({
        "spec": {"defaultBackend": {"service": {"name": "s", "port": {"number": 80}}}},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
    });
    put_object(&mut cluster, Kind::Ingress, "i", [3, 3], ingress);
    let policy = |value: &str, rules: Value| json!({"spec": {"podSelector": {"matchLabels": {"a": value}}, "policyTypes": ["Ingress"], "ingress": rules}});
    put_object(&mut cluster, Kind::NetworkPolicy, "deny", [4, 4], policy("b", json!([])));
    put_object(&mut cluster, Kind::NetworkPolicy, "other", [5, 5], policy("c", json!([{}])));
    let routes =
        json!([{"kind": "Ingress", "namespace": "n", "name": "i", "classes": [0, 3, 0, 0, 1]}]);
    let report =
        |node: &str| (node.into(), Ok(serde_json::from_value(json!({"routes": routes})).unwrap()));
    let answers = Answers { reports: [report("a"), report("b")].into(), ..Answers::default() };
    let assert_has_step = |cluster: &Cluster, state, part: &str| {
        let trace = compute_trace(cluster, Kind::Pod, "p", &answers);
        assert!(
            trace.steps.iter().any(|step| step.state == state && step.message.contains(part)),
            "{trace:?}"
        );
    };
    assert_has_step(&cluster, State::Done, "port 80 of Service s");
    assert_has_step(&cluster, State::Unchecked, "8 requests, 2 with a server error");
    assert_has_step(&cluster, State::Warning, "No rule in deny admits the gateway");
    put_object(
        &mut cluster,
        Kind::NetworkPolicy,
        "empty",
        [6, 6],
        json!({"spec": {"podSelector": {}}}),
    );
    assert_has_step(&cluster, State::Warning, "No rule in deny, empty admits");
    put_object(&mut cluster, Kind::NetworkPolicy, "some", [6, 6], policy("b", json!([{}])));
    assert_has_step(&cluster, State::Unchecked, "need a rule in deny, empty, some");
}

#[test]
fn a_volume_fails_until_it_is_attached_and_mounted() {
    let mut cluster = Cluster::default();
    put_object(&mut cluster, Kind::Pod, "p", [1, 1], pod_with_container_state(json!({}), false));
    let events = [
        ("FailedAttachVolume", "Multi-Attach error for volume \"a\"", Some("Release")),
        ("SuccessfulAttachVolume", "volume \"b\"", Some("Release")),
        ("SuccessfulAttachVolume", "volume \"a\"", None),
        ("FailedMapVolume", "rpc error", Some("Check")),
    ];
    for (revision, (reason, message, expected)) in (2..).zip(events) {
        let event = json!({"involvedObject": {"uid": "p"}, "reason": reason, "message": message});
        put_object(&mut cluster, Kind::Event, &format!("p.{revision}"), [revision; 2], event);
        let advice = compute_trace(&cluster, Kind::Pod, "p", &Answers::default())
            .steps
            .pop()
            .unwrap()
            .advice;
        assert_eq!(
            advice.as_deref().and_then(|text| text.split(' ').next()),
            expected,
            "{message}"
        );
    }
}

#[test]
fn a_mesh_member_shows_its_policies_and_routes() {
    let mut cluster = Cluster::default();
    let target = json!([{"kind": "Service", "name": "web"}]);
    for (kind, name, spec) in [
        (Kind::Service, "web", json!({"selector": {"app": "a"}})),
        (Kind::TrafficPolicy, "own", json!({"targetRefs": target, "mutualTLS": "Strict"})),
        (Kind::AuthorizationPolicy, "all", json!({})),
        (Kind::AuthorizationPolicy, "other", json!({"selector": {"matchLabels": {"app": "b"}}})),
        (Kind::VirtualService, "split", json!({"hosts": ["web.n.svc.cluster.local"]})),
        (Kind::VirtualService, "far", json!({"hosts": ["web.m"]})),
    ] {
        put_object(&mut cluster, kind, name, [1, 1], json!({"spec": spec}));
    }
    let all = ["pod/p", "trafficpolicy/own", "authorizationpolicy/all", "virtualservice/split"];
    for (status, state, shown) in [("False", State::Warning, 1), ("True", State::Done, 4)] {
        let mut pod = running_pod(true);
        pod["metadata"]["labels"] = json!({"app": "a"});
        pod["status"]["conditions"] = json!([{"type": "skiff.dev/Mesh", "status": status}]);
        put_object(&mut cluster, Kind::Pod, "p", [1, 1 + shown as u64], pod);
        let steps =
            network::mesh::steps(&Scope::of(&cluster, &Key::new(Kind::Pod, "n", "p"), 1).unwrap());
        assert_eq!(Vec::from_iter(steps.iter().map(|step| &*step.object)), all[..shown]);
        assert_eq!(steps[0].state, state);
    }
}

#[test]
fn two_budgets_for_one_pod_cause_a_warning() {
    let mut cluster = Cluster::default();
    let kind = Kind::PodDisruptionBudget;
    put_object(&mut cluster, Kind::Pod, "p", [1, 1], running_pod(true));
    for name in ["a", "b"] {
        put_object(&mut cluster, kind, name, [2, 2], json!({"spec": {"selector": {}}}));
    }
    let steps = compute_trace(&cluster, kind, "a", &Answers::default()).steps;
    assert!(steps.iter().any(|step| step.message.starts_with("Budget b selects")), "{steps:?}");
}

#[test]
fn a_deployment_scaled_to_zero_by_a_policy_causes_no_warning() {
    let mut cluster = Cluster::default();
    put_object(&mut cluster, Kind::Deployment, "d", [1, 1], json!({"spec": {"replicas": 0}}));
    let state = |cluster: &Cluster| {
        compute_trace(cluster, Kind::Deployment, "d", &Answers::default()).state
    };
    assert_eq!(state(&cluster), State::Warning);
    let policy = json!({"spec": {"scaleToZero": {"deployment": "d"}}});
    put_object(&mut cluster, Kind::TrafficPolicy, "t", [2, 2], policy);
    assert_ne!(state(&cluster), State::Warning);
}
