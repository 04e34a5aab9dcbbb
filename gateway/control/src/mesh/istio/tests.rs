//! Tests that follow the tasks in Istio's documentation. They feed in watch events, and check the
//! routes, the access decisions and the Events.

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use skiff_gateway_dataplane::table::policy::{Balance, Caller, Guards};
use skiff_gateway_dataplane::table::{Filter, Route};

use super::{definitions, fields, is_own};
use crate::kind::Kind::{
    self, AuthorizationPolicy, DestinationRule, PeerAuthentication, RequestAuthentication,
    VirtualService,
};
use crate::mesh::tests::TestMesh;
use crate::publish::PlannedWrite;

/// The addresses of three clients: mesh members in the namespaces `a` and `b`, and a client outside
/// the mesh.
const A: &str = "10.0.1.1";
const B: &str = "10.0.1.2";
const PLAIN: &str = "10.0.1.3";

const V1: &str = "route: [{destination: {host: web, subset: v1}}]";
const V2: &str = "route: [{destination: {host: web.a.svc.cluster.local, subset: v2}}]";
const SUBSETS: &str = "subsets: [{name: v1, labels: {v: '1'}}, {name: v2, labels: {v: '2'}}]";

/// A test mesh in which the Service `a/web` has two pods: 10.0.0.1 in the subset `v1`, and 10.0.0.2
/// in the subset `v2`.
struct IstioFixture(TestMesh);

impl IstioFixture {
    fn new() -> Self {
        let mut mesh = TestMesh::new();
        mesh.put_member_pod("a/client", A, "app: front");
        mesh.put_member_pod("b/client", B, "");
        mesh.put_service("a/web", "clusterIPs: [10.96.0.1], selector: {app: web}");
        let endpoints = [1, 2].map(|n| {
            mesh.put_member_pod(
                &format!("a/v{n}"),
                &format!("10.0.0.{n}"),
                &format!("app: web, v: '{n}'"),
            );
            format!("{{addresses: [10.0.0.{n}], targetRef: {{name: v{n}}}}}")
        });
        mesh.put_endpoints("a/web", "IPv4", &endpoints.join(", "));
        let mut lesson = Self(mesh);
        assert_eq!(lesson.put(DestinationRule, "a/web", &format!("host: web, {SUBSETS}")), "");
        lesson
    }

    /// Stores an object, and returns the Events that the mesh would write for it as text.
    fn put(&mut self, kind: Kind, path: &str, spec: &str) -> String {
        self.0.put(kind, path, &format!("spec: {{{spec}}}"));
        self.0
            .planned_writes(kind, path)
            .iter()
            .filter(|write| matches!(write, PlannedWrite::Event(_)))
            .map(|write| format!("{write:?}"))
            .collect::<Vec<_>>()
            .concat()
    }

    fn put_http_rules(&mut self, rules: &str) -> String {
        self.put(VirtualService, "a/web", &format!("hosts: [web], http: [{rules}]"))
    }

    fn describe_routing(&self, client: &str, port: u16, call: &str) -> String {
        let to = ([10, 96, 0, 1], port).into();
        let routing =
            self.0.explainer().route(client.parse().unwrap(), to, Some(&parse_request(call)));
        routing.map_or("unrouted".into(), |routing| {
            format!("{} {:?}", routing.rules[0], routing.endpoints)
        })
    }

    fn first_route(&mut self) -> Arc<Route> {
        let client = self.0.put_member_pod("a/client", A, "");
        let destination = self.0.table().outbound(&client, ([10, 96, 0, 1], 80).into()).unwrap();
        destination.routes.as_ref().unwrap().iter().next().unwrap().clone()
    }

    /// Returns whether the pod `v1` accepts (`+`) or refuses (`-`) a call from each of [`A`], [`B`]
    /// and [`PLAIN`].
    fn access_decisions(&self, port: u16, call: &str) -> String {
        let request = (!call.is_empty()).then(|| parse_request(call));
        String::from_iter([A, B, PLAIN].map(|client| {
            let from = client.parse().unwrap();
            let to = ([10, 0, 0, 1], port).into();
            if self.0.explainer().admit(from, to, request.as_ref()).unwrap().0 { '+' } else { '-' }
        }))
    }
}

/// Parses a request of the form `METHOD TARGET NAME=VALUE…`, in which each `NAME=VALUE` is a
/// header.
fn parse_request(call: &str) -> Parts {
    let mut words = call.split(' ');
    let start = http::Request::builder().method(words.next().unwrap()).uri(words.next().unwrap());
    let headers = words.filter_map(|word| word.split_once('='));
    headers
        .fold(start, |builder, (name, value)| builder.header(name, value))
        .body(())
        .unwrap()
        .into_parts()
        .0
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

#[test]
fn the_api_server_takes_the_definitions() {
    let [_, group, version, plural] = Kind::Definition.names();
    let behaviour = &skiff_api::catalogue::find(group, version, plural).unwrap().behaviour;
    for mut definition in definitions() {
        behaviour.default(&mut definition);
        let errors = behaviour.validate_create(&definition);
        assert!(errors.is_empty() && is_own(&definition), "{errors:?}");
    }
}

#[test]
fn the_first_matching_rule_takes_a_request() {
    let mut lesson = IstioFixture::new();
    for (matched, taken, left) in [
        ("headers: {end-user: {exact: jason}}", "GET /long end-user=jason", "GET / end-user=jo"),
        ("headers: {x: {}}", "GET / x=1", "GET /"),
        ("withoutHeaders: {x: {prefix: a}}", "GET /", "GET / x=ab"),
        ("uri: {prefix: /l}", "GET /long", "GET /Long"),
        ("uri: {exact: /a.b}, ignoreUriCase: true", "GET /A.B", "GET /axb"),
        ("uri: {regex: '/[0-9]+'}", "GET /12", "GET /12/x"),
        ("method: {regex: PUT|POST}, scheme: {exact: http}", "POST /", "GET /"),
        ("queryParams: {v: {exact: '2'}}", "GET /?v=2", "GET /?v=3"),
        ("authority: {prefix: web}", "GET / host=web:80", "GET / host=x"),
    ] {
        let later = format!("{{match: [{{uri: {{exact: /long}}}}], {V1}}}, {{{V1}}}");
        assert_eq!(
            lesson.put_http_rules(&format!("{{match: [{{{matched}}}], {V2}}}, {later}")),
            ""
        );
        assert_contains(
            &lesson.describe_routing(A, 80, taken),
            "rule 0: 100% to a/web:80/v2 {10.0.0.2:8080}",
        );
        assert_contains(&lesson.describe_routing(A, 80, left), "v1 {10.0.0.1:8080}");
    }
    for source in ["sourceLabels: {app: front}", "sourceNamespace: a"] {
        lesson.put_http_rules(&format!("{{match: [{{{source}, method: {{exact: GET}}}}], {V2}}}"));
        assert_contains(&lesson.describe_routing(A, 80, "GET /"), "v2");
        assert_contains(&lesson.describe_routing(A, 80, "PUT /"), "404");
        assert_eq!(lesson.describe_routing(B, 80, "GET /"), "unrouted");
    }
}

#[test]
fn weights_shift_requests_and_connections() {
    let mut lesson = IstioFixture::new();
    let to = |subset, weight| {
        format!("{{destination: {{host: web, subset: {subset}}}, weight: {weight}}}")
    };
    let route = format!("route: [{}, {}]", to("v1", 80), to("v3", 20));
    let spec =
        format!("hosts: [web], http: [{{{route}}}], tcp: [{{match: [{{port: 82}}], {route}}}]");
    assert_contains(&lesson.put(VirtualService, "a/web", &spec), "a subset v3");
    assert_contains(
        &lesson.describe_routing(B, 80, "GET /"),
        "80% to a/web:80/v1, 20% refused with 503",
    );
    lesson.put(DestinationRule, "a/more", "host: web, subsets: [{name: v3, labels: {v: '3'}}]");
    assert_contains(&lesson.describe_routing(B, 82, "GET /"), "20% to a/web:82/v3 (no endpoints)");
    lesson.0.put_member_pod("a/v2", "10.0.0.2", "v: '3'");
    assert_contains(&lesson.describe_routing(B, 82, "GET /"), "v3 {10.0.0.1:82, 10.0.0.2:82}");
}

#[test]
fn a_rule_has_faults_limits_and_mirrors() {
    let mut lesson = IstioFixture::new();
    let rule = "timeout: 0.5s, retries: {attempts: 3, retryOn: 'gateway-error,429'}, \
        fault: {delay: {percent: 100, fixedDelay: 7s}, abort: {grpcStatus: UNAVAILABLE}}, \
        mirror: {host: web, subset: v2}, mirrorPercentage: {value: 25.0}";
    assert_eq!(lesson.put_http_rules(&format!("{{{rule}, {V1}}}")), "");
    let extras = "injects faults; times out after 500ms; retries: 3; 25% copied to a/web:80/v2";
    assert_contains(&lesson.describe_routing(A, 80, "GET /"), extras);
    let route = lesson.first_route();
    assert_eq!(route.timeouts.request, Some(Duration::from_millis(500)));
    assert_eq!(route.retry.as_ref().unwrap().codes, [502, 503, 504, 429]);
    assert!(matches!(&route.filters[..], [Filter::Mirror(to, 0.25)] if to.name == "a/web:80/v2"));
    for (text, millis) in [("1m30s", Some(90_000)), ("180.000s", Some(180_000)), ("0s", None)] {
        assert_eq!(fields::parse_duration(text), millis.map(Duration::from_millis));
    }
}

#[test]
fn a_subset_and_a_port_override_the_general_policy() {
    let spec = skiff_text::yaml::read(
        "{trafficPolicy: {loadBalancer: {simple: RANDOM}, outlierDetection: {consecutive5xxErrors: 1},
            portLevelSettings: [{port: {number: 81}, loadBalancer: {simple: LEAST_CONN}}]},
          subsets: [{name: v1, trafficPolicy: {loadBalancer: {simple: ROUND_ROBIN}}}]}",
    );
    let host = fields::HostPattern::parse("web", "a").unwrap();
    let spec = crate::resources::decode(&spec.unwrap());
    let rule = super::DestinationRule { host, spec, wrong_type: None };
    let key = crate::tests::key(DestinationRule, "a/web");
    for (port, subset, balance, failures) in [
        (80, "", Balance::Random, Some(1)),
        (80, "v1", Balance::RoundRobin, Some(1)),
        (81, "", Balance::LeastRequest, None),
    ] {
        let policy = super::ServiceDestinationRules(vec![(&key, &rule)])
            .policy_for_subset(port, subset)
            .unwrap();
        let delivery = &policy.delivery;
        assert_eq!(delivery.balance, Some(balance));
        assert_eq!(
            delivery.ejection.as_ref().map(|ejection| ejection.consecutive_failures),
            failures
        );
    }
}

#[test]
fn a_part_that_is_not_obeyed_is_named() {
    let mut lesson = IstioFixture::new();
    for (rule, event, result) in [
        (format!("match: [{{urn: {{}}}}], {V2}"), "spec.http[0].match[0].urn", "rule 1"),
        (format!("match: [{{statPrefix: x}}], {V2}"), "statPrefix", "rule 0"),
        ("match: [{uri: {regex: (}}], directResponse: {status: 403}".into(), "always", "rule 0"),
        (format!("headers: {{request: {{set: {{x: '%HOSTNAME%'}}}}}}, {V2}"), "variable", "rule 0"),
        ("delegate: {name: x}".into(), "spec.http[0].delegate", "refused with 500"),
    ] {
        assert_contains(&lesson.put_http_rules(&format!("{{{rule}}}, {{{V1}}}")), event);
        [80, 81]
            .iter()
            .for_each(|port| assert_contains(&lesson.describe_routing(A, *port, "GET /"), result));
    }
    let spec = format!("hosts: [web], gateways: [edge], http: [{{{V1}}}]");
    assert_contains(&lesson.put(VirtualService, "a/web", &spec), "spec.gateways edge");
    assert_eq!(lesson.describe_routing(A, 80, "GET /"), "unrouted");
    assert_contains(&lesson.put(DestinationRule, "a/x", "host: shop.test"), "is not a Service");
    lesson.put_http_rules(&format!("{{{V1}}}"));
    let spec = format!("host: web, {SUBSETS}, trafficPolicy: {{tls: {{mode: SIMPLE}}}}");
    assert_contains(&lesson.put(DestinationRule, "a/web", &spec), "tls.mode SIMPLE");
    assert_contains(&lesson.describe_routing(A, 80, "GET /"), "refused");
    // The DestinationRule also applies when a Gateway API route handles the request.
    lesson.put(Kind::HttpRoute, "a/web", "parentRefs: [{kind: Service, name: web}], rules: [{}]");
    assert_contains(
        &lesson.describe_routing(A, 80, "GET /"),
        "HTTPRoute a/web, rule 0: 100% refused",
    );
}

#[test]
fn an_object_that_cannot_be_decoded_fails_its_calls() {
    let mut lesson = IstioFixture::new();
    let events = lesson.put_http_rules(&format!("{{timeout: 5, {V1}}}"));
    assert_contains(&events, "spec.http[0].timeout cannot be the number 5");
    assert_contains(&lesson.describe_routing(A, 80, "GET /"), "refused with 500");

    assert_eq!(lesson.put_http_rules(&format!("{{{V1}}}")), "");
    let spec = format!("host: web, {SUBSETS}, trafficPolicy: {{tls: MUTUAL}}");
    assert_contains(&lesson.put(DestinationRule, "a/web", &spec), "tls cannot be a string");
    assert_contains(&lesson.describe_routing(A, 80, "GET /"), "refused with 503");
}

#[test]
fn neither_a_newer_object_nor_another_namespace_takes_over_a_service() {
    let mut lesson = IstioFixture::new();
    lesson.put_http_rules(&format!("{{{V1}}}"));
    let spec = format!("hosts: [web.a.svc.cluster.local], http: [{{{V2}}}]");
    assert_contains(
        &lesson.put(VirtualService, "a/younger", &spec),
        "the older VirtualService a/web",
    );
    assert_contains(&lesson.put(VirtualService, "b/web", &spec), "only clients in b");
    assert_contains(&lesson.describe_routing(A, 80, "GET /"), "v1");
    assert_contains(&lesson.describe_routing(B, 80, "GET /"), "v2");
}

#[test]
fn rules_leave_the_ports_of_the_other_protocol_alone() {
    let mut lesson = IstioFixture::new();
    let spec = format!("hosts: [web], tcp: [{{{V2}}}]");
    assert_eq!(lesson.put(VirtualService, "a/web", &spec), "");
    assert_eq!(lesson.describe_routing(A, 80, "GET /"), "unrouted");
    [81, 82]
        .iter()
        .for_each(|port| assert_contains(&lesson.describe_routing(A, *port, "GET /"), "v2"));
    lesson.put(Kind::Service, "a/web", "clusterIPs: [10.96.0.1], ports: [{name: tcp, port: 80}]");
    assert_contains(
        &lesson.put_http_rules(&format!("{{{V1}}}")),
        "spec.http: no port of Service a/web",
    );
}

#[test]
fn a_policy_for_istios_gateway_makes_members_refuse_skiffs_gateway() {
    let mut lesson = IstioFixture::new();
    let spec = "selector: {matchLabels: {app: istio-ingressgateway}}, rules: [{}]";
    assert_contains(
        &lesson.put(AuthorizationPolicy, "istio-system/edge", spec),
        "refuse the gateway",
    );
    assert_eq!(lesson.access_decisions(8080, "GET /"), "+++");
    let server = lesson.0.put_member_pod("a/v1", "10.0.0.1", "");
    let identity = Some("spiffe://cluster.local/ns/kube-system/sa/skiff-gateway");
    let gateway = Caller { identity, address: PLAIN.parse().unwrap(), destination: None };
    assert!(Guards(&lesson.0.table().guards(&server, 8080)).may_admit(&gateway).is_err());
}

#[test]
fn a_dry_run_ends_with_its_annotation() {
    let mut lesson = IstioFixture::new();
    for (is_dry, expected) in [(true, "+++"), (false, "---")] {
        let object = format!("metadata: {{annotations: {{istio.io/dry-run: '{is_dry}'}}}}");
        lesson.0.put(AuthorizationPolicy, "a/p", &object);
        assert_eq!(lesson.access_decisions(8080, ""), expected);
    }
}

#[test]
fn issuers_add_up_and_fail_closed() {
    let mut lesson = IstioFixture::new();
    for (path, rule, event, expected) in [
        ("a/p", "issuer: x", "set one of", "---"),
        ("a/p", "jwks: x", "not a JSON Web Key Set", "---"),
        ("a/p", "jwksUri: 'http://own.b.svc/'", "ReferenceGrant", "---"),
        ("a/p", "jwksUri: 'http://x.test/', outputPayloadToHeader: x", "outputPayload", "---"),
        ("a/p", "jwksUri: 'http://x.test/', timeout: 1s", "timeout", "+++"),
        ("istio-system/p", "jwksUri: 'http://y.test/'", "", "+++"),
    ] {
        assert_contains(
            &lesson.put(RequestAuthentication, path, &format!("jwtRules: [{{{rule}}}]")),
            event,
        );
        assert_eq!(
            [8080, 82].map(|port| lesson.access_decisions(port, "GET /")),
            [expected; 2],
            "{rule}"
        );
    }
    let server = lesson.0.put_member_pod("a/v1", "10.0.0.1", "");
    let [joined] = &lesson.0.table().guards(&server, 8080)[..] else { panic!("one guard") };
    assert_eq!(joined.access.issuers.len(), 2);
}

#[test]
fn the_closest_mode_counts() {
    let mut lesson = IstioFixture::new();
    let selector = "selector: {matchLabels: {app: web}}";
    for (path, spec, expected) in [
        ("b/default", "mtls: {mode: STRICT}", "+++ +++"),
        ("istio-system/default", "mtls: {mode: STRICT}", "++- ++-"),
        ("a/web", &format!("{selector}, portLevelMtls: {{'82': {{mode: DISABLE}}}}"), "++- +++"),
        ("a/default", "mtls: {mode: PERMISSIVE}", "+++ +++"),
        ("a/web", &format!("{selector}, mTLS: {{mode: STRICT}}"), "++- ++-"),
        ("a/web", &format!("{selector}, mtls: PERMISSIVE"), "++- ++-"),
    ] {
        lesson.put(PeerAuthentication, path, spec);
        assert_eq!(
            [8080, 82].map(|port| lesson.access_decisions(port, "")).join(" "),
            expected,
            "{spec}"
        );
    }
}

#[test]
fn authorization_follows_the_tasks_and_fails_closed() {
    // Each line has three columns: the expected decisions, a part of the expected Event, and the
    // policy's spec. The decisions are for `GET /`, a POST with a token, an unspecified request,
    // and a TCP connection.
    let cases = "\
--- --- --- ---||
+++ +++ +++ +++||rules: [{}]
+++ +++ +++ +++||selector: {matchLabels: {app: other}}
+++ --- +++ ---||rules: [{to: [{operation: {methods: [GET]}}]}]
+-- +-- +-- +--||rules: [{from: [{source: {principals: [cluster.local/ns/a/*]}}]}]
-+- -+- -+- -+-||targetRefs: [{kind: Service, name: web}], rules: [{from: [{source: {namespaces: [b]}}]}]
--- --- --- +++||rules: [{to: [{operation: {ports: ['82']}}]}]
--- +++ +++ ---||action: DENY, rules: [{to: [{operation: {methods: [GET]}}]}]
--- +++ +++ +++||action: DENY, rules: [{to: [{operation: {methods: [GET], ports: ['8080']}}]}]
--- +++ +++ ---||action: DENY, rules: [{when: [{key: 'request.headers[x-token]', notValues: [admin]}]}]
++- ++- ++- ++-||action: DENY, rules: [{from: [{source: {notPrincipals: ['*']}}]}]
+++ +++ +++ +++||action: DENY
--- --- --- ---|source.principal is|rules: [{from: [{source: {principal: [x]}}]}]
--- --- --- ---|empty|rules: [{from: [{source: {principals: []}}]}, {to: []}]
--- --- --- ---|rules[0].form|rules: [{form: []}]
--- --- --- ---|CIDR|rules: [{from: [{source: {notIpBlocks: [x]}}]}]
+-+ +-+ +-+ +-+|remoteIpBlocks|action: DENY, rules: [{from: [{source: {namespaces: [b], remoteIpBlocks: [x]}}]}]
--- --- --- ---|connection.sni|action: DENY, rules: [{when: [{key: connection.sni, values: [x]}]}]
--- --- --- ---|spec.rule is|action: DENY, rule: [{}]
--- --- --- ---|principals as a string|action: DENY, rules: [{from: [{source: {principals: x}}]}]
--- --- --- ---|spec.rules as an object|action: DENY, rules: {}
--- --- --- ---|cannot be the number 1|selector: {matchLabels: {v: 1}}, rules: [{}]
--- --- --- ---|Gateway edge|targetRefs: [{kind: Gateway, name: edge}], rules: [{}]
+++ --- +++ ---|CUSTOM|action: CUSTOM, rules: [{to: [{operation: {paths: [/ip]}}]}]
+++ +++ +++ +++|AUDIT|action: AUDIT";
    let mut lesson = IstioFixture::new();
    for case in cases.lines() {
        let [expected, event, spec] = Vec::from_iter(case.split('|'))[..] else { panic!("{case}") };
        let events = lesson.put(AuthorizationPolicy, "a/p", spec);
        assert!(
            events.contains(event) && events.is_empty() == event.is_empty(),
            "{spec}: {events}"
        );
        let calls = [(8080, "GET /"), (8080, "POST /ip x-token=admin"), (8080, ""), (82, "")];
        assert_eq!(
            calls.map(|(port, call)| lesson.access_decisions(port, call)).join(" "),
            expected,
            "{spec}"
        );
    }
    for (path, expected) in [("b/p", "+++"), ("istio-system/p", "---")] {
        lesson.put(AuthorizationPolicy, path, "");
        assert_eq!(lesson.access_decisions(8080, ""), expected);
    }
}
