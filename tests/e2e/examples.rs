//! Tests the directories of `examples/` on a lab of two nodes. Each test applies one directory with
//! `kubectl`, and waits for the results that the comments in the example describe.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{Lab, Master, Shared, eventually, repository};

const LIMIT: Duration = Duration::from_secs(60);

static LAB: Shared<Lab> = Shared::new(|| Lab::up(2));

/// Declares one test for each example. An entry gives the example's directory, the name of the
/// test, and the function that checks the applied objects.
macro_rules! examples {
    ($($directory:literal: $test:ident => $check:ident),+ $(,)?) => {
        /// The example directories for which this macro declares a test.
        const TESTED: &[&str] = &[$($directory),+];

        $(#[test]
        fn $test() {
            test_example($directory, $check);
        })+
    };
}

examples! {
    "autoscaling": autoscaling_example => check_autoscaling,
    "daemonset": daemonset_example => check_daemonset,
    "guestbook": guestbook_example => check_guestbook,
    "jobs": jobs_example => check_jobs,
    "network-policies": network_policies_example => check_network_policies,
    "pods": pods_example => check_pods,
    "scheduling": scheduling_example => check_scheduling,
    "services": services_example => check_services,
    "tutorial-2018": tutorial_2018_example => check_tutorial_2018,
}

/// The example directories that need more than `kubectl apply`, and therefore have separate tests.
const TESTED_ELSEWHERE: [&str; 14] = [
    "database",
    "extension",
    "gateway-api",
    "helm",
    "images",
    "ingress",
    "logs",
    "mesh",
    "monitoring",
    "operator",
    "registry",
    "statefulset",
    "strategies",
    "vault",
];

/// Applies the manifests in an example directory, calls `check`, and then deletes the objects.
fn test_example(directory: &str, check: fn(&Lab)) {
    let lab = LAB.get();
    let path = repository().join("examples").join(directory);
    let path = path.to_str().unwrap();
    lab.kubectl(&["apply", "-f", path]).ok();
    check(&lab);
    lab.kubectl(&["delete", "-f", path, "--timeout=60s", "--ignore-not-found"]).ok();
    kubectl_until(&lab, "no pods are left", "get pods -o name", str::is_empty);
}

/// Checks only Skiff's part of a login to Vault: Vault's ServiceAccount may review a token that has
/// the audience `vault`. The test starts no node, because Vault's image would have to come from a
/// registry.
#[test]
fn vault_example() {
    let master = Master::up();
    let manifest = std::fs::read_to_string(repository().join("examples/vault/vault.yaml")).unwrap();
    master.kubectl_with("apply -f -", &manifest).ok();
    // Request the token from the API directly, because kubectl 1.20 lacks `create token`.
    let request = "create --raw /api/v1/namespaces/vault/serviceaccounts/app/token -f -";
    let issued = master.kubectl_with(request, r#"{"spec": {"audiences": ["vault"]}}"#).ok();
    let issued: Value = serde_json::from_str(&issued).unwrap();
    let review = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
        "spec": {"token": issued["status"]["token"], "audiences": ["vault"]},
    });
    let as_vault = "create --as=system:serviceaccount:vault:vault --validate=false -f - \
                    -o jsonpath={.status.user.username}";
    let user = master.kubectl_with(as_vault, &review.to_string());
    assert_eq!(user.ok(), "system:serviceaccount:vault:app");
}

#[test]
fn every_directory_has_a_test() {
    let entries = std::fs::read_dir(repository().join("examples")).unwrap();
    let directories: BTreeSet<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| !TESTED_ELSEWHERE.contains(&name.as_str()))
        .collect();
    assert_eq!(directories, TESTED.iter().map(|name| (*name).to_owned()).collect());
}

/// Runs `kubectl` with the space-separated arguments in `line`, and returns its output.
#[track_caller]
fn kubectl(lab: &Lab, line: &str) -> String {
    lab.kubectl_line(line).ok()
}

#[track_caller]
fn kubectl_until(lab: &Lab, what: &str, line: &str, accept: impl Fn(&str) -> bool) -> String {
    lab.wait(what, LIMIT, &line.split(' ').collect::<Vec<_>>(), accept)
}

#[track_caller]
fn wait_until_ready(lab: &Lab, pod: &str) {
    kubectl(lab, &format!("wait --for=condition=Ready pod/{pod} --timeout=60s"));
}

#[track_caller]
fn wait_for_rollout(lab: &Lab, workload: &str) {
    kubectl(lab, &format!("rollout status {workload} --timeout=60s"));
}

/// Runs a shell command in a pod.
fn shell_in_pod(lab: &Lab, pod: &str, command: &str) -> skiff_tests::Output {
    lab.kubectl(&["exec", pod, "--", "sh", "-c", command])
}

/// Returns, for each node, the number of its pods that match the label selector.
fn pods_per_node(lab: &Lab, selector: &str) -> BTreeMap<String, usize> {
    let query = "jsonpath={range .items[*]}{.spec.nodeName}{\"\\n\"}{end}";
    let output = lab.kubectl(&["get", "pods", "-l", selector, "-o", query]).ok();
    let mut counts = BTreeMap::new();
    for node in output.lines() {
        *counts.entry(node.to_owned()).or_default() += 1;
    }
    counts
}

fn node_of(lab: &Lab, pod: &str) -> String {
    kubectl(lab, &format!("get pod {pod} -o jsonpath={{.spec.nodeName}}"))
}

/// Fetches a URL with `curl` on node-1, and retries until the request succeeds.
#[track_caller]
fn fetch_page(lab: &Lab, url: &str) -> String {
    eventually(url, LIMIT, || {
        lab.exec("node-1", &["curl", "-sS", "--fail", "--max-time", "5", url]).result()
    })
}

fn check_autoscaling(lab: &Lab) {
    wait_for_rollout(lab, "deployment/work");
    let replicas = "get deployment work -o jsonpath={.spec.replicas}";
    kubectl_until(lab, "more replicas under load", replicas, |count| count == "4");
    kubectl(lab, "delete pod load");
    kubectl_until(lab, "one replica without load", replicas, |count| count == "1");
}

fn check_daemonset(lab: &Lab) {
    wait_for_rollout(lab, "daemonset/node-page");
    let expected = [("node-1".to_owned(), 1), ("node-2".to_owned(), 1)];
    assert_eq!(pods_per_node(lab, "app=node-page"), expected.into());
    for machine in lab.machines().iter().filter(|machine| machine["role"] == "node") {
        let url = format!("http://{}:8099/", machine["address"].as_str().unwrap());
        assert_eq!(fetch_page(lab, &url), machine["name"].as_str().unwrap());
    }
    kubectl(lab, "set env daemonset/node-page RELEASE=2");
    let history = "rollout history daemonset/node-page";
    kubectl_until(lab, "a second revision", history, |output| output.contains("\n2 "));
    kubectl(lab, "rollout undo daemonset/node-page");
    kubectl_until(lab, "a third revision", history, |output| output.contains("\n3 "));
    wait_for_rollout(lab, "daemonset/node-page");
    assert!(!kubectl(lab, "get daemonset node-page -o jsonpath={.spec}").contains("RELEASE"));
}

fn check_guestbook(lab: &Lab) {
    wait_for_rollout(lab, "deployment/redis");
    wait_for_rollout(lab, "deployment/flask-app");
    let address = kubectl(lab, "get service flask-app -o jsonpath={.spec.clusterIP}");
    let response = fetch_page(lab, &format!("http://{address}/"));
    assert!(response.contains("Redis counter value="), "{response}");
}

fn check_jobs(lab: &Lab) {
    kubectl(lab, "wait --for=condition=complete job/parallel --timeout=60s");
    let logs = kubectl(lab, "logs -l job-name=parallel");
    let numbers: BTreeSet<&str> = logs.lines().collect();
    let expected: Vec<String> = (0..6).map(|number| format!("number {number}")).collect();
    assert_eq!(numbers, expected.iter().map(String::as_str).collect());
    kubectl(lab, "wait --for=condition=failed job/failing --timeout=60s");
    assert_eq!(kubectl(lab, "get job failing -o jsonpath={.status.failed}"), "2");
    // Use `skiffctl` here, because kubectl 1.20 does not support CronJobs of version `batch/v1`.
    let create = ["create", "job", "now", "--from=cronjob/every-minute"];
    skiff_tests::run(skiff_tests::skiffctl(&lab.kubeconfig(), &create), None).ok();
    kubectl(lab, "wait --for=condition=complete job/now --timeout=60s");
}

fn check_network_policies(lab: &Lab) {
    ["db", "web", "visitor"].iter().for_each(|pod| wait_until_ready(lab, pod));
    kubectl_until(lab, "web reaches db", "exec web -- timeout 2 wget -qO- db", |page| {
        page == "orders"
    });
    lab.kubectl(&["exec", "visitor", "--", "timeout", "1", "wget", "-qO-", "db"]).refused();
    for (pod, to, reason) in [
        ("visitor", "db:80", "no rule matches in default/db-from-web, default/only-dns"),
        ("web", "db:80", "policy default/db-from-web, rule spec.ingress[0]"),
        ("web", "10.96.0.10:53/udp", "policy default/only-dns, rule spec.egress[0]"),
    ] {
        let why = skiff_tests::skiffctl(&lab.kubeconfig(), &["why", "connect", pod, to]);
        let explanation = skiff_tests::run(why, None).ok();
        assert!(explanation.contains(reason), "{explanation}");
    }
}

fn check_pods(lab: &Lab) {
    for pod in ["probes", "init-and-sidecar", "volumes", "security-context"] {
        wait_until_ready(lab, pod);
    }
    check_probes(lab);

    assert_eq!(kubectl(lab, "logs init-and-sidecar -c prepare"), "");
    kubectl_until(
        lab,
        "the sidecar reads what both others wrote",
        "logs init-and-sidecar -c log-reader",
        |log| log.starts_with("prepared\n"),
    );

    let variables =
        shell_in_pod(lab, "volumes", "echo $COLOR, $PASSWORD, $GREETING, $MEMORY_LIMIT").ok();
    let node = node_of(lab, "volumes");
    assert_eq!(variables, format!("green, open-sesame, I run on {node}, 33554432"));
    let files = "cat /config/color; echo; cat /secret/password; echo; cat /about/labels; echo; \
                 cat /everything/color /everything/name /everything/password; echo; \
                 cat /etc/app.properties; stat -Lc %a /secret/password";
    let expected = "green\nopen-sesame\napp=\"volumes\"\ntier=\"example\"\n\
                    greenvolumesopen-sesame\ncolor.fallback = grey\n400";
    assert_eq!(shell_in_pod(lab, "volumes", files).ok(), expected);

    assert_eq!(
        shell_in_pod(lab, "security-context", "id").ok(),
        "uid=1000 gid=1000 groups=1000,2000"
    );
    assert!(shell_in_pod(lab, "security-context", "touch /file").refused().contains("Read-only"));
    shell_in_pod(lab, "security-context", "touch /data/file").ok();
    let granted =
        shell_in_pod(lab, "security-context", "grep -E 'CapBnd|NoNewPrivs' /proc/1/status").ok();
    assert_eq!(
        granted.split_whitespace().collect::<Vec<_>>(),
        ["CapBnd:", "0000000000000000", "NoNewPrivs:", "1"]
    );
}

/// Checks that a failed liveness probe restarts the container, and that a failed readiness probe
/// does not.
fn check_probes(lab: &Lab) {
    shell_in_pod(lab, "probes", "rm /www/ready").ok();
    kubectl(lab, "wait --for=condition=Ready=false pod/probes --timeout=60s");
    let restarts = "get pod probes -o jsonpath={.status.containerStatuses[0].restartCount}";
    assert_eq!(kubectl(lab, restarts), "0");
    shell_in_pod(lab, "probes", "rm /tmp/alive").ok();
    kubectl_until(lab, "a restart", restarts, |count| count == "1");
    wait_until_ready(lab, "probes");
}

fn check_scheduling(lab: &Lab) {
    wait_for_rollout(lab, "deployment/spread");
    let two_each = [("node-1".to_owned(), 2), ("node-2".to_owned(), 2)];
    assert_eq!(pods_per_node(lab, "app=spread"), two_each.into());
    wait_for_rollout(lab, "deployment/anti-affinity");
    let one_each = [("node-1".to_owned(), 1), ("node-2".to_owned(), 1)];
    assert_eq!(pods_per_node(lab, "app=anti-affinity"), one_each.into());
    wait_until_ready(lab, "node-affinity");
    wait_until_ready(lab, "pod-affinity");
    assert_eq!(node_of(lab, "pod-affinity"), node_of(lab, "node-affinity"));

    // An Event reports why the pod is pending. The pod starts as soon as a node matches its
    // selector.
    kubectl_until(
        lab,
        "the reason",
        "get events --field-selector reason=FailedScheduling,involvedObject.name=node-selector",
        |events| {
            events.contains(
                "0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector",
            )
        },
    );
    kubectl(lab, "label node node-2 disk=ssd");
    wait_until_ready(lab, "node-selector");
    assert_eq!(node_of(lab, "node-selector"), "node-2");

    kubectl(lab, "taint node node-1 dedicated=gpu:NoSchedule");
    kubectl(lab, "label node node-1 dedicated=gpu");
    wait_until_ready(lab, "tolerates");
    assert_eq!(node_of(lab, "tolerates"), "node-1");
    // The pod `keeps-away` was scheduled before the taint existed, so delete it and create it
    // again.
    let file = repository().join("examples/scheduling/tolerations.yaml");
    lab.kubectl(&["replace", "--force", "-f", file.to_str().unwrap()]).ok();
    wait_until_ready(lab, "keeps-away");
    assert_eq!(node_of(lab, "keeps-away"), "node-2");
    for line in
        ["taint node node-1 dedicated-", "label node node-1 dedicated-", "label node node-2 disk-"]
    {
        kubectl(lab, line);
    }
}

fn check_services(lab: &Lab) {
    wait_for_rollout(lab, "deployment/who");
    wait_until_ready(lab, "client");
    let names = kubectl(lab, "get pods -l app=who -o jsonpath={.items[*].metadata.name}");
    let names: BTreeSet<&str> = names.split(' ').collect();
    let fetch_from_client = |url: &str| {
        eventually(url, LIMIT, || {
            // Use `timeout` instead of `wget -T`, because the static busybox in this image aborts
            // with that flag.
            lab.kubectl_line(&format!("exec client -- timeout 5 wget -q -O - {url}")).result()
        })
    };
    for url in ["http://cluster-ip/", "http://alias/", "http://headless:8080/"] {
        assert!(names.contains(fetch_from_client(url).as_str()), "{url}");
    }
    let responding_pods: BTreeSet<String> =
        (0..8).map(|_| fetch_from_client("http://sticky/")).collect();
    assert_eq!(responding_pods.len(), 1, "one client must always reach the same pod");
    let node = kubectl(lab, "get node node-2 -o jsonpath={.status.addresses[0].address}");
    assert!(names.contains(fetch_page(lab, &format!("http://{node}:30081/")).as_str()));

    let mut addresses: Vec<String> =
        kubectl(lab, "get pods -l app=who -o jsonpath={.items[*].status.podIP}")
            .split(' ')
            .map(str::to_owned)
            .collect();
    let lookup_output =
        shell_in_pod(lab, "client", "nslookup headless.default.svc.cluster.local").ok();
    let mut resolved: Vec<String> = (lookup_output.lines())
        .filter_map(|line| line.strip_prefix("Address: "))
        .map(|address| address.trim().to_owned())
        .collect();
    addresses.sort();
    resolved.sort();
    assert_eq!(resolved, addresses);
}

fn check_tutorial_2018(lab: &Lab) {
    wait_for_rollout(lab, "deployment/tutorial");
    assert_eq!(kubectl(lab, "get deployment tutorial -o jsonpath={.apiVersion}"), "apps/v1");
    let selector = kubectl(lab, "get deployment tutorial -o jsonpath={.spec.selector.matchLabels}");
    assert_eq!(selector, r#"{"run":"tutorial"}"#);
    let port = kubectl(lab, "get service tutorial -o jsonpath={.spec.ports[0].nodePort}");
    let node = kubectl(lab, "get node node-1 -o jsonpath={.status.addresses[0].address}");
    assert_eq!(fetch_page(lab, &format!("http://{node}:{port}/healthz")), "ok");
}
