//! Follows the steps of the tasks in Istio's documentation, and checks each step with real
//! requests.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use skiff_tests::{Sandbox, eventually, run, skiffctl, step, words};

use super::world::{LIMIT, MeshLab, WEB_PORT, accept, connect, service_manifest, wait_for_refusal};

const V1: &str = "route: [{destination: {host: reviews, subset: v1}}]";
const V2: &str = "route: [{destination: {host: reviews, subset: v2}}]";
/// An Ed25519 public key that verifies `TOKEN`.
const KEY: &str = "8iymtULPxkHUdOuzD4iZ6684VK7AdyAMQGPVQQgo9Z0";
/// A JSON Web Token with the issuer `lab`, the subject `ann` and no expiry.
const TOKEN: &str = "eyJhbGciOiJFZERTQSJ9.eyJpc3MiOiJsYWIiLCJzdWIiOiJhbm4ifQ.\
    Px6cOnvTN0Aig-VlE1Erk7YhFPYxWQ7qwh6Bm7MP-0UjFIDYXz9yNfr33QNdLqKLKLCQz10r1tSrN-0mBs3IAA";

/// The setup for Istio's tasks: a client and the Service `reviews`. The pod `server` is the
/// Service's version `v1`, and the pod `outsider` is `v2`.
struct IstioTasks<'a> {
    world: &'a MeshLab,
    client: Sandbox,
    reviews: SocketAddr,
}

#[test]
fn istios_tasks_run() {
    let world = MeshLab::get();
    world.kubectl("label pods server outsider role=reviews");
    let mut reviews = service_manifest("reviews", "", WEB_PORT);
    reviews["spec"]["selector"] = json!({"role": "reviews"});
    world.lab.apply(&[reviews]);
    let reviews = world.service_addresses("reviews", WEB_PORT)[0];
    let tasks = IstioTasks { world: &world, client: world.pod_network("client"), reviews };
    tasks.wait_for_skiffctl_output("mesh istio", "created");
    tasks.check_routing();
    tasks.check_slow_backends();
    tasks.check_access_rules();
    tasks.check_token_authentication();
}

impl IstioTasks<'_> {
    fn check_routing(&self) {
        step("subsets, headers, weights and faults");
        let subsets = "{name: v1, labels: {app: server}}, {name: v2, labels: {app: outsider}}";
        self.apply_istio_object("DestinationRule", &format!("host: reviews, subsets: [{subsets}]"));
        self.apply_http_routes(&[
            &format!("match: [{{headers: {{end-user: {{exact: jason}}}}}}], {V2}"),
            &format!("match: [{{uri: {{prefix: /old/}}}}], rewrite: {{uri: /}}, {V2}"),
            "match: [{uri: {exact: /moved}}], redirect: {uri: /new}",
            "match: [{uri: {exact: /own}}], directResponse: {status: 200, body: {string: $5}}",
            V1,
        ]);
        self.wait_for_response("/old/index.html", "outsider");
        self.wait_for_response("/", "\r\n\r\nserver");
        self.wait_for_response("/moved?a", "http://reviews/new?a");
        self.wait_for_response("/own", "\r\n$5");
        for (user, pod) in [("jason", "outsider"), ("ann", "server")].repeat(3) {
            assert!(
                read_response(self.send_request("/", &format!("end-user: {user}")))
                    .trim()
                    .ends_with(pod),
                "{user}"
            );
        }
        self.wait_for_skiffctl_output(
            "why connect client http://reviews:8080 -H end-user:jason",
            "8080/v2",
        );
        let fault = "fault: {delay: {fixedDelay: 0.3s, percent: 100}, \
            abort: {httpStatus: 500, percentage: {value: 100}}}";
        self.apply_http_routes(&[&format!("{fault}, {V1}")]);
        assert!(self.wait_for_response("/", "fault filter abort") >= Duration::from_millis(300));
        let half = |to| format!("{{destination: {{host: reviews, subset: {to}}}, weight: 50}}");
        self.apply_http_routes(&[&format!("colour: red, route: [{}, {}]", half("v1"), half("v2"))]);
        self.wait_for_response("/", "\r\n\r\nserver");
        self.wait_for_response("/", "\r\n\r\noutsider");
        self.wait_for_skiffctl_output("get events", "spec.http[0].colour is not supported");
    }

    fn check_slow_backends(&self) {
        step("mirrors, time-outs and circuit breaking");
        let (listener, addresses) = self.world.listen_behind_service("silent");
        let silent = format!("{{host: silent, port: {{number: {}}}}}", addresses[0].port());
        self.apply_http_routes(&[&format!(
            "mirror: {silent}, headers: {{response: {{set: {{a: copied}}}}}}, {V1}"
        )]);
        self.wait_for_response("/", "copied");
        let mut copy = BufReader::new(accept(&listener)).lines().map_while(Result::ok);
        assert!(copy.any(|line| line.eq_ignore_ascii_case("host: reviews-shadow")));
        self.apply_http_routes(&[&format!("timeout: 0.5s, route: [{{destination: {silent}}}]")]);
        self.wait_for_response("/", " 504 ");
        let pool = "tcp: {maxConnections: 1}, http: {http1MaxPendingRequests: 1}";
        self.apply_istio_object(
            "DestinationRule",
            &format!("host: silent, trafficPolicy: {{connectionPool: {{{pool}}}}}"),
        );
        eventually("some of three requests overflow", LIMIT, || {
            let all =
                ["/"; 3].map(|path| self.send_request(path, "a: b")).map(read_response).concat();
            if all.contains(" 503 ") && all.contains(" 504 ") { Ok(()) } else { Err(all) }
        });
        self.apply_http_routes(&["route: [{destination: {host: server}}]"]);
        self.wait_for_response("/", " 200 ");
    }

    fn check_access_rules(&self) {
        step("mutual TLS and authorization");
        self.apply_istio_object("PeerAuthentication", "mtls: {mode: STRICT}");
        wait_for_refusal(
            &self.world.pod_network("outsider"),
            self.world.service_addresses("server", WEB_PORT)[0],
            "",
        );
        self.wait_for_skiffctl_output("why connect outsider server:8080", "requires mutual TLS");
        self.apply_istio_object(
            "AuthorizationPolicy",
            "targetRefs: [{kind: Service, name: server}]",
        );
        self.wait_for_response("/", "RBAC: access denied");
        self.wait_for_skiffctl_output(
            "get authorizationpolicies -o yaml",
            "skiff.dev/LastSelectors",
        );
        let from = "from: [{source: {principals: [cluster.local/ns/default/sa/client]}}]";
        self.apply_istio_object(
            "AuthorizationPolicy",
            &format!("rules: [{{{from}, to: [{{operation: {{paths: [/]}}}}]}}]"),
        );
        self.wait_for_response("/", " 200 ");
        self.wait_for_response("/index.html", " 403 ");
        self.wait_for_skiffctl_output(
            "why connect client GET http://server:8080/index.html",
            "no allow rule",
        );
        // The exit code is ignored. The trace correctly reports failures, because the listeners
        // behind `silent` and similar Services are closed by now.
        eventually("the policy in the trace", LIMIT, || {
            let output =
                run(skiffctl(&self.world.lab.kubeconfig(), &["trace", "pod/server"]), None);
            let is_named = output.stdout.contains("authorizationpolicy/lesson");
            if is_named { Ok(()) } else { Err(output.stdout + &output.stderr) }
        });
    }

    fn check_token_authentication(&self) {
        step("optional and required tokens");
        let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": KEY}]});
        let issuers = ["other", "lab"].map(|name| format!("{{issuer: {name}, jwks: '{keys}'}}"));
        self.apply_istio_object(
            "RequestAuthentication",
            &format!("jwtRules: [{}]", issuers.join(", ")),
        );
        let valid = format!("Authorization: Bearer {TOKEN}");
        let forged = valid.replace(".eyJ", ".fyJ");
        let twice = format!("{valid}\r\n{valid}");
        let required = "from: [{source: {requestPrincipals: [lab/ann]}}]";
        for (rule, expected) in [("", "200 200 401 400"), (required, "403 200 401 400")] {
            self.apply_istio_object("AuthorizationPolicy", &format!("rules: [{{{rule}}}]"));
            eventually(expected, LIMIT, || {
                let all = ["a: b", &valid, &forged, &twice]
                    .map(|header| read_response(self.send_request("/", header)));
                let codes = all.iter().filter_map(|text| text.split(' ').nth(1));
                if codes.eq(expected.split(' ')) { Ok(()) } else { Err(all.concat()) }
            });
        }
    }

    fn apply_istio_object(&self, kind: &str, spec: &str) {
        let group = if kind.contains("Auth") { "security" } else { "networking" };
        let spec: Value = serde_yaml::from_str(&format!("{{{spec}}}")).unwrap();
        let version = format!("{group}.istio.io/v1beta1");
        let metadata = json!({"name": "lesson"});
        let object =
            json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec});
        self.world.lab.apply(&[object]);
    }

    fn apply_http_routes(&self, rules: &[&str]) {
        self.apply_istio_object(
            "VirtualService",
            &format!("hosts: [reviews], http: [{{{}}}]", rules.join("}, {")),
        );
    }

    fn send_request(&self, path: &str, header: &str) -> Option<TcpStream> {
        let mut stream = connect(&self.client, self.reviews).ok()?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: reviews\r\n{header}\r\n\r\n");
        stream.write_all(request.as_bytes()).ok().and(Some(stream))
    }

    /// Repeats a request until its response contains `part`, and returns how long that last request
    /// took.
    #[track_caller]
    fn wait_for_response(&self, path: &str, part: &str) -> Duration {
        eventually(part, LIMIT, || {
            let began = Instant::now();
            let text = read_response(self.send_request(path, "end-user: ann"));
            if text.contains(part) { Ok(began.elapsed()) } else { Err(text) }
        })
    }

    #[track_caller]
    fn wait_for_skiffctl_output(&self, command: &str, part: &str) {
        eventually(command, LIMIT, || {
            let output =
                run(skiffctl(&self.world.lab.kubeconfig(), &words(command)), None).result()?;
            if output.contains(part) { Ok(()) } else { Err(output) }
        });
    }
}

impl Drop for IstioTasks<'_> {
    fn drop(&mut self) {
        let _ = self.world.lab.kubectl_line("delete crd,gatewayclass -l skiff.dev/istio");
    }
}

/// Reads text from the stream until the connection is closed or an error occurs.
fn read_response(stream: Option<TcpStream>) -> String {
    let mut text = String::new();
    let _ = stream.map(|mut stream| stream.read_to_string(&mut text));
    text
}
