//! Tests deployment strategies, such as canary and blue-green, under load. Also tests that the
//! gateways of two nodes enforce a TrafficPolicy together.

use std::process::Command;
use std::time::Duration;

use skiff_tests::{Lab, Namespace, eventually, need_root, repository, run, step};

const LIMIT: Duration = Duration::from_secs(180);

/// The users that send requests through the gateway. Each user has a separate rate limit counter. A
/// user's API key is the name in capital letters.
const USERS: [&str; 2] = ["ann", "bob"];
/// The time to wait until the gateways share their counters again. If another gateway does not
/// respond, a gateway avoids that peer for a shorter time than this.
const PEER_RECOVERY: Duration = Duration::from_secs(6);
const RATE_LIMIT_RESPONSE: &str = "429 Too Many Requests";

const POLICY: &str = "
apiVersion: gateway.skiff.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: app}
spec:
  targetRefs: [{kind: HTTPRoute, name: app}]
  apiKey: {secretRef: {name: keys}}
  rateLimits: [{requests: 5, per: 1h, key: $remote_user}]
  scaleToZero: {deployment: app, idleAfter: 3s}
  response: {body: {user: $remote_user, version: $body}}
";

#[test]
fn releases_lose_no_request_and_policies_span_nodes() {
    need_root();
    let lab = Lab::up(2);
    let api = Namespace::new(&lab, "api");
    let examples = repository().join("examples/strategies");
    for file in ["common/gateway.yaml", "recreate.yaml"] {
        api.run(&["apply", "-f", examples.join(file).to_str().unwrap()]).ok();
    }
    let keys = USERS.map(|user| format!("--from-literal={user}={}", user.to_uppercase()));
    api.kubectl(&format!("create secret generic keys {}", keys.join(" "))).ok();
    api.kubectl_with("apply -f -", POLICY).ok();

    step("strategies");
    std::thread::scope(|scope| {
        for strategy in ["recreate", "ramped", "blue-green", "canary", "ab", "shadow"] {
            let mut script = Command::new(examples.join("run"));
            script.arg(strategy).env("KUBECONFIG", lab.kubeconfig());
            // Use a new home directory, so that kubectl does not use the discovery cache of an
            // earlier lab.
            script.env("HOME", lab.path());
            scope.spawn(|| assert!(run(script, None).ok().trim_end().ends_with(" 0 failed")));
        }
    });
    check_policies_span_nodes(&lab, &api);
}

fn check_policies_span_nodes(lab: &Lab, api: &Namespace<'_>) {
    step("policies");
    // Requests to `localhost` reach this test's Gateway, because the oldest Gateway gets port 80 of
    // each node.
    let get = |node: &str, key: &str| {
        lab.exec(node, &["curl", "-s", "-H", &format!("X-API-Key: {key}"), "localhost"]).ok()
    };
    api.wait("the Deployment is scaled to zero", "get pods -o name", str::is_empty);
    assert!(get("node-1", "wrong").starts_with("401"));
    // If the peer gateway stalls for a second, a gateway counts requests on its own, and the limit
    // is not exact. In that case, the test tries again with the next user. Both counters start at 1
    // because of the rejected request above.
    let mut sent = 1;
    let mut refused = 1;
    let is_exact = USERS.iter().any(|user| {
        let nodes = ["node-1", "node-2"].into_iter().cycle().take(8);
        let responses = Vec::from_iter(nodes.map(|node| get(node, &user.to_uppercase())));
        let page = format!(r#"{{"user":"{user}","version":"v1\n"}}"#);
        assert_eq!(responses[..5], [page.as_str(); 5]);
        assert!(
            responses.iter().all(|response| *response == page || response == RATE_LIMIT_RESPONSE),
            "{responses:?}"
        );
        let refusals = responses.iter().filter(|response| *response == RATE_LIMIT_RESPONSE).count();
        sent += responses.len();
        refused += refusals;
        if refusals != 3 {
            step(&format!("{user} got {responses:?}"));
            std::thread::sleep(PEER_RECOVERY);
        }
        refusals == 3
    });
    assert!(is_exact, "the nodes share one limit");

    step("top routes and why");
    let sent = sent.to_string();
    let refused = refused.to_string();
    eventually("the counts of both nodes", LIMIT, || {
        let top = api.skiffctl("top routes --no-headers").result()?;
        let expected = ["httproute/app", sent.as_str(), refused.as_str(), "0"];
        let has_expected_counts = top.split_whitespace().take(4).eq(expected);
        if has_expected_counts { Ok(()) } else { Err(top) }
    });
    let why = api.skiffctl("why GET http://shop.test/cart").ok();
    for part in
        ["HTTPRoute api/app", "TrafficPolicy api/app: rate limit, API key", "100% of requests"]
    {
        assert!(why.contains(part), "{why}");
    }
}
