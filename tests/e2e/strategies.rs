//! Deployment strategies under load, and API gateway policies across two nodes.

use std::process::Command;
use std::time::Duration;

use skiff_tests::{Lab, Namespace, eventually, need_root, repository, run, step};

const LIMIT: Duration = Duration::from_secs(180);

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
    api.kubectl("create secret generic keys --from-literal=ann=secret").ok();
    api.kubectl_with("apply -f -", POLICY).ok();

    step("strategies");
    std::thread::scope(|scope| {
        for strategy in ["recreate", "ramped", "blue-green", "canary", "ab", "shadow"] {
            let mut script = Command::new(examples.join("run"));
            script.arg(strategy).env("KUBECONFIG", lab.kubeconfig());
            // Keeps kubectl's discovery cache apart from that of earlier labs.
            script.env("HOME", lab.path());
            scope.spawn(|| assert!(run(script, None).ok().trim_end().ends_with(" 0 failed")));
        }
    });
    policies_span_nodes(&lab, &api);
}

fn policies_span_nodes(lab: &Lab, api: &Namespace<'_>) {
    step("policies");
    // The oldest Gateway has port 80 of each node.
    let get = |node, key| {
        lab.exec(node, &["curl", "-s", "-H", &format!("X-API-Key: {key}"), "localhost"]).ok()
    };
    api.wait("the Deployment sleeps", "get pods -o name", str::is_empty);
    assert!(get("node-1", "wrong").starts_with("401"));
    for (count, node) in ["node-1", "node-2"].into_iter().cycle().take(8).enumerate() {
        let expected =
            if count < 5 { r#"{"user":"ann","version":"v1\n"}"# } else { "429 Too Many Requests" };
        assert_eq!(get(node, "secret").trim(), expected, "request {count}");
    }

    step("top routes and why");
    eventually("the counts of both nodes", LIMIT, || {
        let top = api.skiffctl("top routes --no-headers").result()?;
        top.split_whitespace().take(4).eq(["httproute/app", "9", "4", "0"]).then_some(()).ok_or(top)
    });
    let why = api.skiffctl("why GET http://shop.test/cart").ok();
    for part in
        ["HTTPRoute api/app", "TrafficPolicy api/app: rate limit, API key", "100% of requests"]
    {
        assert!(why.contains(part), "{why}");
    }
}
