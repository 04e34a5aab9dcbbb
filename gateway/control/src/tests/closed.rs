//! A property test that checks that the gateway fails closed.
//!
//! The test generates Ingresses and routes of two namespaces on shared ports, and makes each object
//! invalid in turn. An invalid object must never remove the protection from a request. It must also
//! never send a request to another namespace's route or backend. Whether the objects are valid or
//! not, the requests for a host that one namespace specifies must never reach a namespace that does
//! not specify the host.
//!
//! Set `PROPTEST_CASES` and `PROPTEST_RNG_SEED` to try more cases.
//!
//! Left out: an invalid regular expression without a literal start, such as `/(a`, in a namespace
//! that does not own the host. Rejecting its requests would also reject all requests for the
//! owner's site.

use std::collections::BTreeMap;

use base64::prelude::*;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};
use skiff_gateway_dataplane::table::Table;
use skiff_gateway_dataplane::telemetry::{Question, explain};

use super::Cluster;
use crate::kind::Kind;
use crate::ports::tests::restart_gateway;

/// The outcome of a request that has no credentials.
#[derive(Debug, PartialEq)]
pub(crate) enum RequestOutcome {
    /// The gateway itself responds with this status. The status is 0 if there is no listener.
    Status(u16),
    Forwarded {
        route: String,
        namespace: String,
        is_guarded: bool,
    },
}

impl Cluster {
    /// Returns the routing table with only the sockets on the node's ports.
    pub(crate) fn node_table(&self) -> Table {
        let (mut table, _) =
            self.model.plan_table(&self.objects, &[[192, 0, 2, 1].into()], &[].into());
        table.sockets.retain(|socket| socket.bind.port() != 0);
        table
    }
}

/// Simulates a GET request for `url`, and returns its outcome. All backends in `table` must be
/// named `web`.
pub(crate) fn simulate_request(table: &Table, url: &str) -> RequestOutcome {
    let question = Question { method: "GET".into(), url: url.into(), headers: Vec::new() };
    let explanation = explain(table, &question).unwrap().remove(0);
    let step = |stage: &str| {
        explanation.steps.iter().find(|step| step.0 == stage).map(|step| step.1.as_str())
    };
    let access_checks = ["authentication", "client addresses", "client certificate"];
    match step("Backend").and_then(|backend| backend.split_once("/web:80,")) {
        Some((namespace, _)) => RequestOutcome::Forwarded {
            route: step("Route").unwrap().split([' ', ',']).nth(1).unwrap().to_owned(),
            namespace: namespace.to_owned(),
            is_guarded: explanation
                .steps
                .iter()
                .any(|step| access_checks.iter().any(|check| step.1.contains(check))),
        },
        None => RequestOutcome::Status(explanation.outcome[..3].parse().unwrap_or(0)),
    }
}

/// The description of a generated Ingress or HTTPRoute that has one rule.
#[derive(Clone, Debug)]
struct GeneratedRule {
    /// For an Ingress, its class. For an HTTPRoute, the namespace of its Gateway.
    parent: &'static str,
    namespace: &'static str,
    host: &'static str,
    path: &'static str,
    path_type: &'static str,
    /// Additional features of the object. Each is an annotation, or one of the words `policy`,
    /// `fixed`, `default`, `tls` and `foreign`.
    traits: Vec<&'static str>,
}

const TRAITS: &[&str] = &[
    "policy",
    "policy",
    "fixed",
    "default",
    "tls",
    "foreign",
    "auth-secret=users",
    "allowlist-source-range=10.0.0.0/8",
    "auth-url=http://192.0.2.9/",
    "auth-tls-secret=users",
    "server-snippet=location /admin { deny all; }",
    "configuration-snippet=deny all;",
    "canary=true",
    "server-alias=o.x",
    "rewrite-target=/new",
];

/// Pairs of a text and its replacement. Applying a pair to an object's JSON makes the object
/// invalid.
const FAULTS: &[(&str, &str)] = &[
    (".*", ".*("),
    (r#""web""#, r#""missing""#),
    (r#""users""#, r#""missing""#),
    (r#""basic""#, r#""unknown""#),
    (r#""cert""#, r#""missing""#),
    (r#""inner""#, r#""missing""#),
    (r#""data""#, r#""lost""#),
    (r#""ports""#, r#""lost""#),
    (r#"canary":"true""#, r#"canary":"yes?""#),
    (r#""filters":[]"#, r#""filters":[{"type":"ExtensionRef"}]"#),
    (r#""sessionName":"s""#, r#""sessionName":"s s""#),
    (r#""kind":"Service""#, r#""kind":"Unknown""#),
    (r#""kinds":[]"#, r#""kinds":[{"kind":"Unknown"}]"#),
    (r#""addresses":[]"#, r#""addresses":[{"type":"Unknown","value":"a"}]"#),
    (r#""status":403"#, r#""status":4030"#),
    ("deny all;", "deny al;"),
    ("deny all;", "deny all; {"),
    ("HTTPS", "https"),
    ("10.0.0.0/8", "10.0.0.0/88"),
    ("http://192", "://192"),
    ("/new", "/$unknown"),
];

prop_compose! {
    fn rule()(
        parent in select(&["skiff", "skiff", "nginx", "nginx", "a", "a", "b"][..]),
        namespace in select(&["a", "b"][..]),
        host in select(&["h.x", "h.x", "h.x", "o.x", "*.x", ""][..]),
        path in select(&["/", "/", "/admin", "/admin/", "/admin/a", "/admin/.*", "/ad.*", "/.*"][..]),
        path_type in select(&["Prefix", "Prefix", "ImplementationSpecific", "Exact"][..]),
        traits in prop::collection::vec(select(TRAITS), 0..3),
    ) -> GeneratedRule {
        GeneratedRule { parent, namespace, host, path, path_type, traits }
    }
}

type TestObject = (Kind, String, Value);

impl GeneratedRule {
    fn to_objects(&self, name: usize) -> Vec<TestObject> {
        let path = format!("{}/{name}", self.namespace);
        let (kind, object) = match self.parent {
            "skiff" | "nginx" => (Kind::Ingress, self.to_ingress()),
            _ => (Kind::HttpRoute, self.to_http_route()),
        };
        let target = json!({"kind": kind.name(), "name": name.to_string()});
        let policy = self.has_trait("policy").then(|| basic_auth_policy(&path, &target));
        let fixed = json!({"spec": {"targetRefs": [target], "fixedResponse": {"status": 403}}});
        let fixed =
            self.has_trait("fixed").then(|| (Kind::TrafficPolicy, format!("{path}-f"), fixed));
        policy.into_iter().chain(fixed).chain([(kind, path, object)]).collect()
    }

    fn has_trait(&self, name: &str) -> bool {
        self.traits.contains(&name)
    }

    fn to_ingress(&self) -> Value {
        let pairs = self.traits.iter().filter_map(|text| text.split_once('='));
        let pairs = pairs
            .chain(self.has_trait("auth-secret=users").then_some(("auth-type", "basic")))
            .chain(self.path.contains('*').then_some(("use-regex", "true")));
        let annotations: Value = pairs
            .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), value))
            .collect();
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let path = json!({"path": self.path, "pathType": self.path_type, "backend": backend});
        json!({"metadata": {"annotations": annotations}, "spec": {
            "ingressClassName": self.parent,
            "rules": [{"host": self.host, "http": {"paths": [path]}}],
            "defaultBackend": self.has_trait("default").then_some(&backend),
            "tls": self.has_trait("tls").then(|| json!([{"secretName": "cert"}])),
        }})
    }

    fn to_http_route(&self) -> Value {
        let path_type = match self.path_type {
            _ if self.path.contains('*') => "RegularExpression",
            "Exact" => "Exact",
            _ => "PathPrefix",
        };
        let namespace = if self.has_trait("foreign") { "b" } else { self.namespace };
        json!({"spec": {
            "parentRefs": [{"namespace": self.parent, "name": "gw"}],
            "hostnames": Vec::from_iter(self.host.split_whitespace()),
            "rules": [{
                "matches": [{"path": {"type": path_type, "value": self.path}}],
                "filters": [],
                "sessionPersistence": {"sessionName": "s"},
                "backendRefs": [{"namespace": namespace, "name": "web", "port": 80}],
            }],
        }})
    }
}

fn basic_auth_policy(path: &str, target: &Value) -> TestObject {
    let spec = json!({"targetRefs": [target], "basicAuth": {"secretRef": {"name": "users"}}});
    (Kind::TrafficPolicy, path.to_owned(), json!({"spec": spec}))
}

/// Returns a Gateway that listens for all hosts, and a TrafficPolicy that protects the Gateway's
/// additional listener for `host` with a password.
fn gateway_with_policy(namespace: &str, host: &str) -> [TestObject; 2] {
    let listener = |name: &str, host: &str, protocol: &str, port: u16| {
        json!({
            "name": format!("{name}-{port}"), "hostname": host, "protocol": protocol, "port": port,
            "tls": {"certificateRefs": [{"name": name}]},
            "allowedRoutes": {"namespaces": {"from": "All"}, "kinds": (name == "inner").then(|| json!([]))},
        })
    };
    let listeners = [
        listener("cert", "", "HTTP", 80),
        listener("cert", "", "HTTPS", 443),
        listener("inner", host, "HTTPS", 443),
    ];
    let spec = json!({"gatewayClassName": "skiff", "addresses": [], "listeners": listeners});
    let path = format!("{namespace}/gw");
    let target = json!({"kind": "Gateway", "name": "gw", "sectionName": "inner-443"});
    [basic_auth_policy(&path, &target), (Kind::Gateway, path, json!({"spec": spec}))]
}

/// Returns all objects of a test case, sorted from oldest to newest.
fn build_all_objects(rules: &[GeneratedRule], inner_host: &str) -> Vec<TestObject> {
    let generated = rcgen::generate_simple_self_signed(["*.x".to_owned()]).unwrap();
    let [chain, key, users] =
        [generated.cert.pem(), generated.signing_key.serialize_pem(), "ann:{PLAIN}pw".to_owned()]
            .map(|text| BASE64_STANDARD.encode(text));
    let secret =
        json!({"data": {"tls.crt": chain, "tls.key": key, "ca.crt": chain, "auth": users}});
    let from = json!({"group": Kind::HttpRoute.group(), "kind": "HTTPRoute", "namespace": "a"});
    let mut objects: Vec<TestObject> = vec![
        (
            Kind::Namespace,
            "/kube-system".into(),
            json!({"metadata": {"annotations": {skiff_api::gateway::NGINX_DEFAULTS: "true"}}}),
        ),
        (
            Kind::GatewayClass,
            "/skiff".into(),
            json!({"spec": {"controllerName": "skiff.dev/gateway"}}),
        ),
        (
            Kind::ReferenceGrant,
            "b/g".into(),
            json!({"spec": {"from": [from], "to": [{"kind": "Service"}]}}),
        ),
    ];
    for namespace in ["a", "b"] {
        objects.push((
            Kind::Service,
            format!("{namespace}/web"),
            json!({"spec": {"ports": [{"port": 80}]}}),
        ));
        objects.extend(
            ["users", "cert", "inner"]
                .map(|name| (Kind::Secret, format!("{namespace}/{name}"), secret.clone())),
        );
    }
    for (index, rule) in rules.iter().enumerate() {
        if matches!(rule.parent, "a" | "b")
            && rules[..index].iter().all(|older| older.parent != rule.parent)
        {
            objects.extend(gateway_with_policy(rule.parent, inner_host));
        }
        objects.extend(rule.to_objects(index));
    }
    for (year, (_, _, object)) in (1980..).zip(&mut objects) {
        object["metadata"]["creationTimestamp"] = json!(format!("{year}-01-01T00:00:00Z"));
    }
    objects
}

/// Requests a fixed set of URLs as a client that follows redirects to HTTPS. Returns the outcome
/// for each URL.
fn outcomes_by_url(cluster: &mut Cluster, restarts: bool) -> BTreeMap<String, RequestOutcome> {
    if restarts {
        restart_gateway(cluster);
    }
    let table = cluster.node_table();
    let sites = ["http://h.x", "https://h.x", "https://o.x", "https://w.x", "http://deep.h.x"];
    let paths = ["/", "/admin", "/admin.php", "/admin/a", "/admin%2Fa", "/ADMIN/b", "/ads"];
    let urls = sites.into_iter().flat_map(|site| paths.map(|path| format!("{site}{path}")));
    let follow = |url: &str| match simulate_request(&table, url) {
        RequestOutcome::Status(308) => simulate_request(&table, &url.replace("http:", "https:")),
        other => other,
    };
    urls.map(|url| (url.clone(), follow(&url))).collect()
}

fn stays_protected(
    before: &BTreeMap<String, RequestOutcome>,
    url: &str,
    after: &RequestOutcome,
) -> bool {
    let RequestOutcome::Forwarded { route, namespace, is_guarded } = after else { return true };
    match &before[url] {
        // A route with a body limit also rejects an ambiguous path. That limit disappears together
        // with the route, so compare with the outcome for the unambiguous path.
        RequestOutcome::Status(400) => matches!(
            &before[&url.replace("%2F", "/")],
            RequestOutcome::Forwarded { is_guarded: was_guarded, .. } if is_guarded >= was_guarded
        ),
        RequestOutcome::Status(_) => false,
        RequestOutcome::Forwarded { route: old, namespace: reached, is_guarded: was_guarded } => {
            old[..1] == route[..1] && reached == namespace && is_guarded >= was_guarded
        }
    }
}

/// Finds a request for `h.x` that reaches one namespace, although only the other namespace
/// specifies that host.
fn find_misrouted_request<'a>(
    rules: &[GeneratedRule],
    inner_host: &str,
    answers: &'a BTreeMap<String, RequestOutcome>,
) -> Option<(&'a String, &'a RequestOutcome)> {
    // A route also specifies a host if its listener has that host name.
    let inherits = |rule: &GeneratedRule| inner_host == "h.x" && matches!(rule.parent, "a" | "b");
    let specifies_host = |rule: &&GeneratedRule| rule.host == "h.x" || inherits(rule);
    rules.iter().find(|rule| rule.host == "h.x")?;
    answers.iter().filter(|(url, _)| url.contains("//h.x")).find(|(_, answer)| {
        matches!(answer, RequestOutcome::Forwarded { route, .. }
            if !rules.iter().filter(specifies_host).any(|rule| route.starts_with(rule.namespace)))
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 32,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn an_invalid_object_opens_nothing(
        rules in prop::collection::vec(rule(), 2..7),
        inner_host in select(&["o.x", "h.x", "*.x"][..]),
        restarts in prop::bool::weighted(0.25),
    ) {
        let mut cluster = Cluster::default();
        let objects = build_all_objects(&rules, inner_host);
        for (kind, path, object) in &objects {
            cluster.put(*kind, path, &object.to_string());
        }
        let before = outcomes_by_url(&mut cluster, restarts);
        prop_assert_eq!(find_misrouted_request(&rules, inner_host, &before), None);
        for (kind, path, object) in &objects {
            let valid = object.to_string();
            for &(from, to) in FAULTS.iter().filter(|fault| valid.contains(fault.0)) {
                cluster.put(*kind, path, &valid.replace(from, to));
                for (url, new) in outcomes_by_url(&mut cluster, restarts) {
                    let old = &before[&url];
                    prop_assert!(stays_protected(&before, &url, &new), "{kind:?} {path} with {to}: {url} was {old:?}, is {new:?}");
                }
            }
            cluster.put(*kind, path, &valid);
        }
        prop_assert_eq!(outcomes_by_url(&mut cluster, restarts), before, "the repair restores every answer");
    }
}

#[test]
fn the_generated_objects_are_valid() {
    for parent in ["skiff", "nginx", "a"] {
        for (traits, is_guarded) in [
            (vec![], false),
            (vec!["policy"], true),
            (vec!["auth-tls-secret=users"], parent != "a"),
        ] {
            let rule = GeneratedRule {
                parent,
                namespace: "b",
                host: "h.x",
                path: "/.*",
                path_type: "Prefix",
                traits,
            };
            let mut cluster = Cluster::default();
            for (kind, path, object) in build_all_objects(&[rule], "o.x") {
                cluster.put(kind, &path, &object.to_string());
            }
            let expected = RequestOutcome::Forwarded {
                route: "b/0".into(),
                namespace: "b".into(),
                is_guarded,
            };
            assert_eq!(
                simulate_request(&cluster.node_table(), "https://h.x/"),
                expected,
                "{parent}"
            );
        }
    }
}
