//! Checks that a restriction of the Gateway API, of Istio or of a TrafficPolicy is never ignored.
//!
//! The tables ask what happens if a newer CRD adds a field, if the object that the restriction
//! refers to is deleted, and if the client is on the server's node. The tests in
//! `skiff_api::mesh::coverage` ask what happens if the mesh is off, and those in
//! `skiff_api::gateway::coverage` ask what happens if another controller serves a route.

use serde_json::{Value, json};
use skiff_client::Change;
use skiff_gateway_dataplane::table::Protocol;

use super::closed::{RequestOutcome, simulate_request};
use super::{Cluster, condition_reasons, key, named_object};
use crate::kind::Kind;
use crate::mesh::tests::TestMesh;
use crate::publish::PlannedWrite;

const BACKEND: &str = "backendRefs: [{name: web, port: 80}]";

/// Returns objects that serve `http://one.test/admin`, `http://set.test/admin` and TCP port 5432.
/// Each request could also fall through to a less specific listener or rule.
fn open_objects() -> Vec<(Kind, &'static str, Value)> {
    let listener =
        |name, host| format!("{{name: {name}, protocol: HTTP, port: 80, hostname: '{host}'}}");
    let gateway = format!(
        "gatewayClassName: skiff, allowedListeners: {{namespaces: {{from: Same}}}}, \
         addresses: [{{type: IPAddress}}], infrastructure: {{}}, \
         listeners: [{}, {}, {{name: db, protocol: TCP, port: 5432}}]",
        listener("one", "one.test"),
        listener("all", "*.test"),
    );
    let route = format!(
        "parentRefs: [{{name: gw}}, {{kind: ListenerSet, name: set}}], rules: [\
         {{matches: [{{path: {{value: /admin}}}}], \
           filters: [{{type: RequestHeaderModifier, requestHeaderModifier: {{}}}}], {BACKEND}}}, \
         {{matches: [{{path: {{value: /plain}}}}], {BACKEND}}}, \
         {{matches: [{{path: {{value: /far}}}}], backendRefs: [{{namespace: b, name: web, port: 80}}]}}, \
         {{{BACKEND}}}]"
    );
    let set = format!("parentRef: {{name: gw}}, listeners: [{}]", listener("set", "set.test"));
    let grant = "from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: a}], \
        to: [{kind: Service}]";
    let policy = "targetRefs: [{kind: Gateway, name: gw, sectionName: one}], compression: {}";
    [
        (Kind::GatewayClass, "/skiff", "controllerName: skiff.dev/gateway".to_owned()),
        (Kind::Gateway, "a/gw", gateway),
        (Kind::ListenerSet, "a/set", set),
        (Kind::HttpRoute, "a/r", route),
        (Kind::TcpRoute, "a/r", format!("parentRefs: [{{name: gw}}], rules: [{{{BACKEND}}}]")),
        (Kind::ReferenceGrant, "b/g", grant.to_owned()),
        (Kind::TrafficPolicy, "a/p", policy.to_owned()),
    ]
    .map(|(kind, path, spec)| (kind, path, named_object(path, &format!("spec: {{{spec}}}"))))
    .into()
}

/// Returns the names of the requests that reach no backend.
fn rejected_requests(cluster: &Cluster) -> String {
    let table = cluster.node_table();
    let mut rejected = Vec::new();
    for (name, url) in [
        ("admin", "http://one.test/admin"),
        ("plain", "http://one.test/plain"),
        ("far", "http://one.test/far"),
        ("set", "http://set.test/"),
        ("other", "http://other.test/"),
    ] {
        if matches!(simulate_request(&table, url), RequestOutcome::Status(_)) {
            rejected.push(name);
        }
    }
    let mut ports = table.sockets.iter().map(|socket| &socket.port);
    let serves_tcp = ports.any(|port| {
        matches!(&port.protocol, Protocol::Tcp(route)
            if !route.backends.is_empty() && route.admits([192, 0, 2, 1].into()))
    });
    rejected.extend((!serves_tcp).then_some("tcp"));
    rejected.join(" ")
}

#[test]
fn a_field_that_skiff_cannot_enforce_closes_its_part() {
    const ALL: &str = "admin plain far set other tcp";
    const HTTP: &str = "admin plain far set other";
    const ONE: &str = "admin plain far";
    let on_tcp = json!([{"kind": "Gateway", "name": "gw", "sectionName": "db"}]);
    let on_all = json!([{"kind": "Gateway", "name": "gw"}]);
    for (kind, parent, addition, expected) in [
        (Kind::Gateway, "", json!({}), ""),
        (Kind::GatewayClass, "", json!({"new": 1}), ALL),
        (Kind::Gateway, "", json!({"new": 1}), ALL),
        (Kind::Gateway, "", json!({"defaultScope": "All"}), ""),
        (Kind::Gateway, "/addresses/0", json!({"routability": "Cluster"}), ALL),
        (Kind::Gateway, "/infrastructure", json!({"new": 1}), ALL),
        (Kind::Gateway, "", json!({"tls": {"frontend": {"new": 1}}}), ALL),
        (Kind::Gateway, "/listeners/0", json!({"filters": {"requests": [{}]}}), ONE),
        (Kind::Gateway, "/listeners/0", json!({"allowedRoutes": {"new": 1}}), ONE),
        (Kind::Gateway, "/listeners/0", json!({"tls": {"mode": "Mutual"}}), ONE),
        (Kind::Gateway, "/listeners/0", json!({"tls": {"options": {"a.io/mode": "MUTUAL"}}}), ONE),
        (Kind::Gateway, "/listeners/2", json!({"filters": {}}), "tcp"),
        (Kind::Gateway, "/listeners/0", json!({"allowedRoutes": "Same"}), ONE),
        (Kind::Gateway, "/listeners/0", json!({"allowedRoutes": null}), ""),
        (Kind::ListenerSet, "", json!({"new": 1}), "set"),
        (Kind::ListenerSet, "/listeners/0", json!({"filters": {}}), "set"),
        (Kind::HttpRoute, "", json!({"new": 1}), HTTP),
        (Kind::HttpRoute, "/parentRefs/0", json!({"new": 1}), HTTP),
        (Kind::HttpRoute, "/rules/1", json!({"new": 1}), "plain"),
        (Kind::HttpRoute, "/rules/1", json!({"retry": {"new": 1}}), ""),
        (Kind::HttpRoute, "/rules/1/matches/0", json!({"sourceIPs": []}), "plain"),
        (Kind::HttpRoute, "/rules/1/matches/0/path", json!({"type": "Glob"}), "plain"),
        (Kind::HttpRoute, "/rules/1/backendRefs/0", json!({"new": 1}), "plain"),
        (Kind::HttpRoute, "/rules/0/filters/0/requestHeaderModifier", json!({"new": 1}), "admin"),
        (Kind::HttpRoute, "", json!({"hostnames": "one.test"}), HTTP),
        (Kind::HttpRoute, "/rules/1", json!({"filters": "ExternalAuth"}), "plain"),
        (Kind::HttpRoute, "/rules/1", json!({"filters": null}), ""),
        (Kind::TcpRoute, "", json!({"new": 1}), "tcp"),
        (Kind::TcpRoute, "/rules/0", json!({"filters": []}), "tcp"),
        (Kind::ReferenceGrant, "", json!({"new": 1}), "far"),
        (Kind::ReferenceGrant, "/from/0", json!({"name": "other"}), "far"),
        (Kind::ReferenceGrant, "/to/0", json!({"port": 81}), "far"),
        (Kind::TrafficPolicy, "", json!({"oidc": {}}), ONE),
        (Kind::TrafficPolicy, "", json!({"targetRefs": on_all, "apiKey": {}}), ALL),
        (
            Kind::TrafficPolicy,
            "",
            json!({"rateLimits": [{"requests": 1, "per": "1s", "new": 1}]}),
            ONE,
        ),
        (Kind::TrafficPolicy, "", json!({"targetRefs": on_tcp, "new": 1}), "tcp"),
        (
            Kind::TrafficPolicy,
            "",
            json!({"targetRefs": on_tcp, "fixedResponse": {"status": 403}}),
            "tcp",
        ),
    ] {
        let mut cluster = Cluster::new();
        for (own_kind, _, mut object) in open_objects() {
            if own_kind == kind {
                let part = object.pointer_mut(&format!("/spec{parent}")).unwrap();
                part.as_object_mut().unwrap().extend(addition.as_object().unwrap().clone());
            }
            cluster.apply_event(own_kind, Change::Put(object));
        }
        let case = format!("{kind:?} with {addition} in spec{parent}");
        assert_eq!(rejected_requests(&cluster), expected, "{case}");

        if let Some((_, path, _)) = open_objects().iter().find(|(own, ..)| *own == kind)
            && !matches!(kind, Kind::GatewayClass | Kind::ReferenceGrant | Kind::TrafficPolicy)
        {
            let has_event = cluster.planned_writes(kind, path).iter().any(
                |write| matches!(write, PlannedWrite::Event(event) if event["reason"] == "UnsupportedValue"),
            );
            assert_eq!(has_event, !expected.is_empty(), "{case}");
        }
    }
}

#[test]
fn an_ingress_that_cannot_be_decoded_rejects_its_requests() {
    for allowlist in [json!(["10.0.0.0/8"]), Value::Null] {
        let is_list = allowlist.is_array();
        let mut ingress = crate::ingress::tests::ingress_from_words(0, "shop.x/");
        ingress["metadata"]["annotations"]["nginx.ingress.kubernetes.io/allowlist-source-range"] =
            allowlist;
        let mut cluster = Cluster::new();
        cluster.put(Kind::Ingress, "a/i", &ingress.to_string());
        let outcome = simulate_request(&cluster.node_table(), "http://shop.x/");
        assert!(outcome == RequestOutcome::Status(503), "{ingress}");
        let writes = format!("{:?}", cluster.planned_writes(Kind::Ingress, "a/i"));
        assert_eq!(writes.contains("source-range cannot be a list"), is_list, "{writes}");
    }
}

#[test]
fn a_login_for_a_whole_gateway_closes_the_listeners_without_http() {
    let web = "{name: web, protocol: HTTP, port: 80}";
    for protocol in ["TCP", "UDP", "TLS, tls: {mode: Passthrough}"] {
        for (section, rule, is_closed) in [
            ("", "externalAuth: {url: 'http://192.0.2.9/'}", true),
            ("", "fixedResponse: {status: 403}", true),
            ("web", "externalAuth: {url: 'http://192.0.2.9/'}", false),
            ("", "allow: [10.0.0.0/8]", false),
        ] {
            let mut cluster = Cluster::new();
            let stream = format!("{{name: db, port: 5432, protocol: {protocol}}}");
            cluster.put_gateway("a/gw", &format!("{web}, {stream}"));
            let target = format!("{{kind: Gateway, name: gw, sectionName: '{section}'}}");
            let policy = format!("spec: {{targetRefs: [{target}], {rule}}}");
            cluster.put(Kind::TrafficPolicy, "a/p", &policy);

            let case = format!("{protocol}, {policy}");
            let gateway = key(Kind::Gateway, "a/gw");
            let ports = &cluster.model.frontend(&gateway).unwrap().ports;
            assert!(ports.iter().any(|port| port.number == 80), "{case}");
            assert_eq!(ports.iter().all(|port| port.number != 5432), is_closed, "{case}");
            assert_eq!(cluster.model.warnings.contains_key(&gateway), is_closed, "{case}");
            let reason = condition_reasons(&cluster.planned_status(Kind::TrafficPolicy, "a/p"));
            assert_eq!(reason != "Accepted", is_closed, "{case}");
        }
    }
}

#[test]
fn a_policy_that_is_reported_as_bypassed_is_not_accepted() {
    let mut cluster = Cluster::new();
    let policy = "{spec: {targetRefs: [{kind: Gateway, name: gw}], allow: [192.0.2.0/24]}, status: \
        {conditions: [{type: skiff.dev/Enforced, status: 'False', reason: NotServed, message: m}]}}";
    cluster.put(Kind::TrafficPolicy, "a/p", policy);
    let status = cluster.planned_status(Kind::TrafficPolicy, "a/p");
    assert_eq!(condition_reasons(&status), "NotServed NotServed");
}

#[test]
fn a_policy_keeps_out_every_client_even_without_its_service() {
    let service = "targetRefs: [{kind: Service, name: db}]";
    for (kind, spec) in [
        (Kind::TrafficPolicy, format!("{service}, mutualTLS: Strict")),
        (Kind::TrafficPolicy, format!("{service}, authorization: {{allow: []}}")),
        (Kind::TrafficPolicy, format!("{service}, allow: [198.51.100.0/24]")),
        (Kind::TrafficPolicy, format!("{service}, jwt: {{configMapRef: {{name: deleted}}}}")),
        (Kind::TrafficPolicy, format!("{service}, newRestriction: {{}}")),
        (Kind::AuthorizationPolicy, service.to_owned()),
        (Kind::AuthorizationPolicy, "targetRef: {kind: Service, name: db}".to_owned()),
        (Kind::AuthorizationPolicy, format!("{service}, action: DENY, rules: [{{}}]")),
        (Kind::AuthorizationPolicy, format!("{service}, rules: [{{}}], newRestriction: {{}}")),
        (Kind::RequestAuthentication, format!("{service}, jwtRules: [{{newRestriction: {{}}}}]")),
    ] {
        let start = |policy: Value| {
            let mut mesh = TestMesh::new();
            mesh.put_member_pod("a/db", "10.0.0.7", "app: db");
            mesh.put_member_pod("a/web", "10.0.0.8", "app: web");
            mesh.apply_event(kind, Change::Put(policy));
            mesh
        };
        // The clients are a pod on another node, a pod on the server's node, and that node itself.
        let assert_protects_db = |mesh: &TestMesh, when: &str| {
            for client in ["10.0.1.1", "10.0.0.9", "192.0.2.1"] {
                let admitted = ["10.0.0.7:82", "10.0.0.8:82"].map(|server| {
                    let client = client.parse().unwrap();
                    let server = server.parse().unwrap();
                    mesh.explainer().admit(client, server, None).unwrap().0
                });
                assert_eq!(admitted, [false, true], "{kind:?} {spec}, {when}, from {client}");
            }
        };
        let mut policy = named_object("a/p", &format!("spec: {{{spec}}}"));
        let mut mesh = start(policy.clone());
        mesh.put_service("a/db", "selector: {app: db}");
        assert_protects_db(&mesh, "with the Service");
        policy["status"] = mesh.planned_status(kind, "a/p");

        mesh.put_service("a/db", "selector: {}");
        assert_protects_db(&mesh, "without the selector");
        mesh.apply_event(Kind::Service, Change::Delete(named_object("a/db", "{}")));
        assert_protects_db(&mesh, "without the Service");

        let restarted = start(policy);
        assert_protects_db(&restarted, "after a restart");
        let writes = format!("{:?}", restarted.planned_writes(kind, "a/p"));
        assert!(writes.contains("still protects") || writes.contains("Invalid"), "{writes}");
    }
}
