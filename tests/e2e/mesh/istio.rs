//! The steps of Istio's tasks, with real requests.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use skiff_tests::{Sandbox, eventually, run, skiffctl, step, words};

use super::world::{LIMIT, WEB, World, accept, connect, service, wait_for_refusal};

const V1: &str = "route: [{destination: {host: reviews, subset: v1}}]";
const V2: &str = "route: [{destination: {host: reviews, subset: v2}}]";
/// An Ed25519 key, and a token that it verifies: issuer `lab`, subject `ann`, no expiry.
const KEY: &str = "8iymtULPxkHUdOuzD4iZ6684VK7AdyAMQGPVQQgo9Z0";
const TOKEN: &str = "eyJhbGciOiJFZERTQSJ9.eyJpc3MiOiJsYWIiLCJzdWIiOiJhbm4ifQ.\
    Px6cOnvTN0Aig-VlE1Erk7YhFPYxWQ7qwh6Bm7MP-0UjFIDYXz9yNfr33QNdLqKLKLCQz10r1tSrN-0mBs3IAA";

/// The Service `reviews`, with the pod `server` as `v1` and `outsider` as `v2`.
struct Lesson<'a> {
    world: &'a World,
    client: Sandbox,
    reviews: SocketAddr,
}

#[test]
fn istios_tasks_run() {
    let world = World::get();
    world.kubectl("label pods server outsider role=reviews");
    let mut reviews = service("reviews", "", WEB);
    reviews["spec"]["selector"] = json!({"role": "reviews"});
    world.lab.apply(&[reviews]);
    let reviews = world.service("reviews", WEB)[0];
    let lesson = Lesson { world: &world, client: world.pod("client"), reviews };
    lesson.shows("mesh istio", "created");
    lesson.routing();
    lesson.slow_backends();
    lesson.guards();
    lesson.tokens();
}

impl Lesson<'_> {
    fn routing(&self) {
        step("subsets, headers, weights and faults");
        let subsets = "{name: v1, labels: {app: server}}, {name: v2, labels: {app: outsider}}";
        self.put("DestinationRule", &format!("host: reviews, subsets: [{subsets}]"));
        self.rules(&[
            &format!("match: [{{headers: {{end-user: {{exact: jason}}}}}}], {V2}"),
            &format!("match: [{{uri: {{prefix: /old/}}}}], rewrite: {{uri: /}}, {V2}"),
            "match: [{uri: {exact: /moved}}], redirect: {uri: /new}",
            "match: [{uri: {exact: /own}}], directResponse: {status: 200, body: {string: $5}}",
            V1,
        ]);
        self.wait_for("/old/index.html", "outsider");
        self.wait_for("/", "\r\n\r\nserver");
        self.wait_for("/moved?a", "http://reviews/new?a");
        self.wait_for("/own", "\r\n$5");
        for (user, pod) in [("jason", "outsider"), ("ann", "server")].repeat(3) {
            assert!(
                answer(self.send("/", &format!("end-user: {user}"))).trim().ends_with(pod),
                "{user}"
            );
        }
        self.shows("why connect client http://reviews:8080 -H end-user:jason", "8080/v2");
        let fault = "fault: {delay: {fixedDelay: 0.3s, percent: 100}, \
            abort: {httpStatus: 500, percentage: {value: 100}}}";
        self.rules(&[&format!("{fault}, {V1}")]);
        assert!(self.wait_for("/", "fault filter abort") >= Duration::from_millis(300));
        let half = |to| format!("{{destination: {{host: reviews, subset: {to}}}, weight: 50}}");
        self.rules(&[&format!("colour: red, route: [{}, {}]", half("v1"), half("v2"))]);
        self.wait_for("/", "\r\n\r\nserver");
        self.wait_for("/", "\r\n\r\noutsider");
        self.shows("get events", "spec.http[0].colour is not supported");
    }

    fn slow_backends(&self) {
        step("mirrors, time-outs and circuit breaking");
        let (listener, addresses) = self.world.expose("silent");
        let silent = format!("{{host: silent, port: {{number: {}}}}}", addresses[0].port());
        self.rules(&[&format!(
            "mirror: {silent}, headers: {{response: {{set: {{a: copied}}}}}}, {V1}"
        )]);
        self.wait_for("/", "copied");
        let mut copy = BufReader::new(accept(&listener)).lines().map_while(Result::ok);
        assert!(copy.any(|line| line.eq_ignore_ascii_case("host: reviews-shadow")));
        self.rules(&[&format!("timeout: 0.5s, route: [{{destination: {silent}}}]")]);
        self.wait_for("/", " 504 ");
        let pool = "tcp: {maxConnections: 1}, http: {http1MaxPendingRequests: 1}";
        self.put(
            "DestinationRule",
            &format!("host: silent, trafficPolicy: {{connectionPool: {{{pool}}}}}"),
        );
        eventually("some of three requests overflow", LIMIT, || {
            let all = ["/"; 3].map(|path| self.send(path, "a: b")).map(answer).concat();
            if all.contains(" 503 ") && all.contains(" 504 ") { Ok(()) } else { Err(all) }
        });
        self.rules(&["route: [{destination: {host: server}}]"]);
        self.wait_for("/", " 200 ");
    }

    fn guards(&self) {
        step("mutual TLS and authorization");
        self.put("PeerAuthentication", "mtls: {mode: STRICT}");
        wait_for_refusal(&self.world.pod("outsider"), self.world.service("server", WEB)[0], "");
        self.shows("why connect outsider server:8080", "requires mutual TLS");
        self.put("AuthorizationPolicy", "");
        self.wait_for("/", "RBAC: access denied");
        let from = "from: [{source: {principals: [cluster.local/ns/default/sa/client]}}]";
        self.put(
            "AuthorizationPolicy",
            &format!("rules: [{{{from}, to: [{{operation: {{paths: [/]}}}}]}}]"),
        );
        self.wait_for("/", " 200 ");
        self.wait_for("/index.html", " 403 ");
        self.shows("why connect client GET http://server:8080/index.html", "no allow rule");
        // The trace has faults, rightly: the listeners behind `silent` and its like are closed by now.
        eventually("the policy in the trace", LIMIT, || {
            let said = run(skiffctl(&self.world.lab.kubeconfig(), &["trace", "pod/server"]), None);
            let is_named = said.stdout.contains("authorizationpolicy/lesson");
            if is_named { Ok(()) } else { Err(said.stdout + &said.stderr) }
        });
    }

    fn tokens(&self) {
        step("optional and required tokens");
        let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": KEY}]});
        let issuers = ["other", "lab"].map(|name| format!("{{issuer: {name}, jwks: '{keys}'}}"));
        self.put("RequestAuthentication", &format!("jwtRules: [{}]", issuers.join(", ")));
        let valid = format!("Authorization: Bearer {TOKEN}");
        let forged = valid.replace(".eyJ", ".fyJ");
        let twice = format!("{valid}\r\n{valid}");
        let required = "from: [{source: {requestPrincipals: [lab/ann]}}]";
        for (rule, expected) in [("", "200 200 401 400"), (required, "403 200 401 400")] {
            self.put("AuthorizationPolicy", &format!("rules: [{{{rule}}}]"));
            eventually(expected, LIMIT, || {
                let all = ["a: b", &valid, &forged, &twice].map(|it| answer(self.send("/", it)));
                let codes = all.iter().filter_map(|text| text.split(' ').nth(1));
                if codes.eq(expected.split(' ')) { Ok(()) } else { Err(all.concat()) }
            });
        }
    }

    fn put(&self, kind: &str, spec: &str) {
        let group = if kind.contains("Auth") { "security" } else { "networking" };
        let spec: Value = serde_yaml::from_str(&format!("{{{spec}}}")).unwrap();
        let version = format!("{group}.istio.io/v1beta1");
        let metadata = json!({"name": "lesson"});
        let object =
            json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec});
        self.world.lab.apply(&[object]);
    }

    fn rules(&self, rules: &[&str]) {
        self.put(
            "VirtualService",
            &format!("hosts: [reviews], http: [{{{}}}]", rules.join("}, {")),
        );
    }

    fn send(&self, path: &str, header: &str) -> Option<TcpStream> {
        let mut stream = connect(&self.client, self.reviews).ok()?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: reviews\r\n{header}\r\n\r\n");
        stream.write_all(request.as_bytes()).ok().and(Some(stream))
    }

    /// Returns the duration of the first request whose answer has `part`.
    #[track_caller]
    fn wait_for(&self, path: &str, part: &str) -> Duration {
        eventually(part, LIMIT, || {
            let began = Instant::now();
            let text = answer(self.send(path, "end-user: ann"));
            if text.contains(part) { Ok(began.elapsed()) } else { Err(text) }
        })
    }

    #[track_caller]
    fn shows(&self, command: &str, part: &str) {
        eventually(command, LIMIT, || {
            let said =
                run(skiffctl(&self.world.lab.kubeconfig(), &words(command)), None).result()?;
            if said.contains(part) { Ok(()) } else { Err(said) }
        });
    }
}

impl Drop for Lesson<'_> {
    fn drop(&mut self) {
        let _ = self.world.lab.kubectl_line("delete crd,gatewayclass -l skiff.dev/istio");
    }
}

/// The text up to the end of the connection, or up to an error.
fn answer(stream: Option<TcpStream>) -> String {
    let mut text = String::new();
    let _ = stream.map(|mut stream| stream.read_to_string(&mut text));
    text
}
