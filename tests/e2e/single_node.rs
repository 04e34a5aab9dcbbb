//! Tests `skiff up` on a single machine: running the guestbook application, restarting Skiff, and
//! removing the cluster completely.
//!
//! All tests share one guestbook in the namespace `default`, because only one Service can use the
//! guestbook's node port.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use skiff_tests::{
    Cluster, Footprint, Load, Shared, assert_no_sandbox_image, containers_of, eventually, fetch,
    repository, run, skiff,
};

const LIMIT: Duration = Duration::from_secs(60);

static CLUSTER: Shared<Cluster> = Shared::new(Cluster::up);

fn docker(arguments: &[&str]) -> String {
    skiff_tests::docker(arguments).ok()
}

/// Runs `kubectl` with the space-separated arguments in `line`, and returns its output.
fn kubectl(cluster: &Cluster, line: &str) -> String {
    cluster.kubectl(&line.split(' ').collect::<Vec<_>>()).ok()
}

/// Applies the guestbook's manifests.
fn apply_guestbook(cluster: &Cluster) -> String {
    let directory = repository().join("examples/guestbook");
    cluster.kubectl(&["apply", "-f", directory.to_str().unwrap()]).ok()
}

/// Makes sure that the guestbook application runs with four ready web server pods.
fn ensure_guestbook(cluster: &Cluster) {
    if check_web_pods_ready(cluster, 4).is_ok() {
        return;
    }
    apply_guestbook(cluster);
    kubectl(cluster, "scale deployment/flask-app --replicas=4");
    kubectl(cluster, "rollout status deployment/redis --timeout=60s");
    wait_for_ready_web_pods(cluster, 4);
}

/// Succeeds if the guestbook has exactly `count` web server pods, and all of them are ready.
/// Otherwise, the error contains the output of `kubectl`.
fn check_web_pods_ready(cluster: &Cluster, count: usize) -> Result<(), String> {
    let pods = cluster.kubectl(&["get", "pods", "-l", "app=flask-app", "--no-headers"]).result()?;
    let ready =
        pods.lines().filter(|line| line.contains("1/1") && line.contains("Running")).count();
    if ready == count && pods.lines().count() == count { Ok(()) } else { Err(pods) }
}

fn wait_for_ready_web_pods(cluster: &Cluster, count: usize) {
    eventually("pods of flask-app", LIMIT, || check_web_pods_ready(cluster, count));
}

fn first_web_pod_name(cluster: &Cluster) -> String {
    kubectl(cluster, "get pods -l app=flask-app -o jsonpath={.items[0].metadata.name}")
}

/// Returns the cluster IP and port of the guestbook's Service.
fn guestbook_service_address(cluster: &Cluster) -> SocketAddr {
    let address = kubectl(cluster, "get service flask-app -o jsonpath={.spec.clusterIP}");
    format!("{address}:80").parse().unwrap()
}

#[test]
fn skiff_down_leaves_nothing_behind() {
    // This test compares the host's state before and after its cluster, so first remove the cluster
    // that the other tests share.
    CLUSTER.remove();
    let before = Footprint::take();
    let mut cluster = Cluster::up();
    ensure_guestbook(&cluster);
    assert_eq!(cluster.end(Signal::SIGTERM), Some(0));
    cluster.start();
    let report = cluster.down().stderr;
    assert!(report.contains("containers and the pod network; erased "), "{report}");
    assert!(!cluster.data_dir().exists());
    assert_eq!(containers_of(&cluster.data_dir(), false), Vec::<String>::new());
    Footprint::take().assert_unchanged_since(&before);
    assert_no_sandbox_image();
    let again = cluster.down();
    assert!(again.code == 0 && again.stderr.contains("nothing found in "), "{}", again.stderr);
    assert!(!cluster.log().contains("refusing certificate"), "{}", cluster.log());
}

#[test]
fn a_second_skiff_up_is_refused() {
    let cluster = CLUSTER.get();
    assert!(
        cluster.ready_line.ends_with(cluster.kubeconfig().to_str().unwrap()),
        "{}",
        cluster.ready_line
    );
    let refused = run(cluster.command(), None).refused();
    assert!(refused.contains("in use") && refused.contains("--data-dir"), "{refused}");
    assert_eq!(refused.lines().count(), 1, "{refused}");
    let other = tempfile::tempdir().unwrap();
    let port = cluster.port().to_string();
    let other_dir = other.path().to_str().unwrap();
    let on_same_port = skiff(&["up", "--api-port", &port, "--data-dir", other_dir]);
    let taken = run(on_same_port, None).refused();
    assert!(taken.contains(&port) && taken.contains("--api-port"), "{taken}");
}

#[test]
fn guestbook_is_reached_by_cluster_ip_node_port_and_name() {
    let cluster = CLUSTER.get();
    let applied = apply_guestbook(&cluster);
    assert_eq!(applied.lines().count(), 4, "{applied}");
    let again = apply_guestbook(&cluster);
    assert!(again.lines().all(|line| line.ends_with("unchanged")), "{again}");
    kubectl(&cluster, "rollout status deployment/redis --timeout=60s");
    // An earlier test may have scaled the Deployment to four pods. The manifest has two replicas,
    // so wait until the extra pods are deleted.
    wait_for_ready_web_pods(&cluster, 2);

    let node_ip = kubectl(&cluster, "get node solo -o jsonpath={.status.addresses[0].address}");
    let node_port: SocketAddr = format!("{node_ip}:30080").parse().unwrap();
    let count =
        |response: &str| response.trim().rsplit_once('=').unwrap().1.parse::<u64>().unwrap();
    let first = fetch(guestbook_service_address(&cluster), "/").unwrap();
    assert!(
        first.starts_with("[flask-app-") && first.contains("] Redis counter value="),
        "{first}"
    );
    let second = fetch(node_port, "/").unwrap();
    let pod = first_web_pod_name(&cluster);
    let third = kubectl(&cluster, &format!("exec {pod} -- wget -q -O - http://flask-app"));
    assert_eq!([count(&second), count(&third)], [count(&first) + 1, count(&first) + 2]);
}

#[test]
fn a_rolling_update_fails_no_request() {
    let cluster = CLUSTER.get();
    ensure_guestbook(&cluster);
    let service_address = guestbook_service_address(&cluster);
    let load = Load::start(service_address, 4, 300);
    kubectl(&cluster, "set image deployment/flask-app flask-app=skiff-example/flask-web:v2");
    kubectl(&cluster, "rollout status deployment/flask-app --timeout=120s");
    wait_for_ready_web_pods(&cluster, 4);
    let (good, failures) = load.stop();
    assert!(
        failures.is_empty() && good > 50,
        "{good} good, {} failed: {failures:?}",
        failures.len()
    );
    assert_eq!(fetch(service_address, "/version").unwrap().trim(), "v2");
    kubectl(&cluster, "rollout undo deployment/flask-app");
    kubectl(&cluster, "rollout status deployment/flask-app --timeout=120s");
    wait_for_ready_web_pods(&cluster, 4);
    assert_eq!(fetch(service_address, "/version").unwrap().trim(), "v1");
}

#[test]
fn a_killed_container_is_restarted_and_a_deleted_pod_replaced() {
    let cluster = CLUSTER.get();
    ensure_guestbook(&cluster);
    let pod = first_web_pod_name(&cluster);
    let field = |path: &str| {
        let query = format!("jsonpath={{.status.containerStatuses[0].{path}}}");
        cluster.kubectl(&["get", "pod", &pod, "-o", &query]).result()
    };
    let restarts = || field("restartCount").map(|count| count.parse::<u32>().unwrap());
    let before = restarts().unwrap();
    docker(&["kill", field("containerID").unwrap().strip_prefix("docker://").unwrap()]);
    eventually("a restart", LIMIT, || {
        let now = (restarts()?, field("ready")?);
        if now == (before + 1, "true".to_owned()) { Ok(()) } else { Err(format!("{now:?}")) }
    });
    assert_eq!(field("lastState.terminated.exitCode").unwrap(), "137");

    kubectl(&cluster, &format!("delete pod {pod}"));
    assert!(cluster.kubectl(&["get", "pod", &pod]).refused().contains("NotFound"));
    wait_for_ready_web_pods(&cluster, 4);
    eventually("four endpoints", LIMIT, || {
        let query = "jsonpath={.subsets[*].addresses[*].ip}";
        let addresses =
            cluster.kubectl(&["get", "endpoints", "flask-app", "-o", query]).result()?;
        if addresses.split_whitespace().count() == 4 { Ok(()) } else { Err(addresses) }
    });
}

#[test]
fn pods_run_on_while_skiff_restarts() {
    let mut cluster = CLUSTER.get();
    ensure_guestbook(&cluster);
    let running = containers_of(&cluster.data_dir(), true);
    assert_eq!(running.len(), 10, "five pods of a sandbox and a container each");
    let restarts = "get pods -o jsonpath={.items[*].status.containerStatuses[0].restartCount}";
    let restarts_before = kubectl(&cluster, restarts);
    let service_address = guestbook_service_address(&cluster);
    assert_eq!(cluster.end(Signal::SIGTERM), Some(0));
    assert_eq!(containers_of(&cluster.data_dir(), true), running, "a stop leaves the pods alone");
    // Request `/version` instead of the counter page. The counter needs cluster DNS, which is down
    // while Skiff is stopped.
    fetch(service_address, "/version").expect("service addresses work without the control plane");
    cluster.start();
    wait_for_ready_web_pods(&cluster, 4);
    assert_eq!(containers_of(&cluster.data_dir(), true), running, "a start leaves the pods alone");
    assert_eq!(kubectl(&cluster, restarts), restarts_before);
}

#[test]
fn pods_without_a_recorded_id_are_adopted_under_another_spelling() {
    let mut cluster = CLUSTER.get();
    ensure_guestbook(&cluster);
    let data_dir = cluster.data_dir();
    let running = containers_of(&data_dir, true);
    let record = data_dir.join("agent/instance.json");
    let recorded = std::fs::read_to_string(&record).unwrap();
    cluster.end(Signal::SIGTERM);
    std::fs::remove_file(&record).unwrap();
    cluster.start_at(data_dir.join("../data/"));
    wait_for_ready_web_pods(&cluster, 4);
    assert_eq!(std::fs::read_to_string(&record).unwrap(), recorded);
    assert_eq!(containers_of(&data_dir, true), running);
}

#[test]
fn a_killed_skiff_loses_nothing() {
    let mut cluster = CLUSTER.get();
    ensure_guestbook(&cluster);
    let running = containers_of(&cluster.data_dir(), true);
    let created = kubectl(&cluster, "create configmap kept --from-literal=a=1");
    assert_eq!(created, "configmap/kept created");
    assert_eq!(cluster.end(Signal::SIGKILL), None);
    cluster.start();
    assert_eq!(kubectl(&cluster, "get configmap kept -o jsonpath={.data.a}"), "1");
    wait_for_ready_web_pods(&cluster, 4);
    assert_eq!(containers_of(&cluster.data_dir(), true), running);
}

#[test]
fn secrets_are_encrypted_on_the_disk() {
    let cluster = CLUSTER.get();
    kubectl(&cluster, "create secret generic s --from-literal=key=correct-horse-battery");
    let mut grep = Command::new("grep");
    // Search the store for the Secret's value, both as plain text and in base64, which is the form
    // that the object contains.
    grep.args(["-rlE", "Y29ycmVjdC1ob3JzZS1iYXR0ZXJ5|correct-horse-battery"])
        .arg(cluster.data_dir().join("store"));
    assert_eq!(run(grep, None).stdout, "");
}
