//! Tests a lab of one master and three nodes: traffic between nodes, and nodes that are killed or
//! cut off from the network.
//!
//! All tests share one guestbook application in the namespace `default`, because only one Service
//! can use the guestbook's node port.

use std::collections::BTreeSet;
use std::time::Duration;

use skiff_tests::{Lab, Master, Output, Shared, eventually, repository, run, skiffctl};

const LIMIT: Duration = Duration::from_secs(60);

static LAB: Shared<Lab> = Shared::new(|| Lab::up(3));

/// The name, IP address and node of one web server pod of the guestbook application.
pub(crate) struct WebPod {
    name: String,
    ip: String,
    node: String,
}

/// Returns the guestbook's web server pods that are running and not terminating.
fn running_web_pods(lab: &Lab) -> Vec<WebPod> {
    let query = "jsonpath={range .items[?(@.status.phase==\"Running\")]}{.metadata.name} {.status.podIP} {.spec.nodeName} {.metadata.deletionTimestamp}{\"\\n\"}{end}";
    let listed = lab.kubectl(&["get", "pods", "-l", "app=flask-app", "-o", query]).ok();
    let words = listed.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    // The row of a terminating pod has a fourth word, which is the deletion timestamp.
    let not_terminating = words.filter(|words| words.len() == 3);
    not_terminating
        .map(|words| WebPod { name: words[0].into(), ip: words[1].into(), node: words[2].into() })
        .collect()
}

fn nodes_of(pods: &[WebPod]) -> BTreeSet<&str> {
    pods.iter().map(|pod| pod.node.as_str()).collect()
}

/// Makes sure that the guestbook works, with six web server pods spread over all three nodes.
/// Returns those pods.
pub(crate) fn ensure_guestbook(lab: &Lab) -> Vec<WebPod> {
    let pods = ensure_web_pods_on_all_nodes(lab);
    // An earlier test may have left pods that are not ready yet.
    let names = Vec::from_iter(pods.iter().map(|pod| pod.name.as_str())).join(" ");
    lab.kubectl_line(&format!("wait --for=condition=Ready --timeout=60s pods {names}")).ok();
    wait_until_guestbook_responds(lab, &["node-1", "node-2", "node-3"]);
    pods
}

/// Waits until each of these nodes reaches the guestbook, both at the cluster IP and at the node's
/// local web pods. The node then has the Service rules for the web pods and for Redis.
fn wait_until_guestbook_responds(lab: &Lab, nodes: &[&str]) {
    let pods = running_web_pods(lab);
    let cluster_ip = guestbook_cluster_ip(lab);
    for node in nodes {
        let local_pods = pods.iter().filter(|pod| pod.node == *node);
        let pod_addresses = local_pods.map(|pod| format!("{}:5000", pod.ip));
        for address in pod_addresses.chain([cluster_ip.clone()]) {
            eventually(&address, LIMIT, || curl(lab, node, &format!("http://{address}/")).result());
        }
    }
}

fn ensure_web_pods_on_all_nodes(lab: &Lab) -> Vec<WebPod> {
    let pods = running_web_pods(lab);
    if pods.len() == 6 && nodes_of(&pods).len() == 3 {
        return pods;
    }
    lab.wait_for_machines(LIMIT);
    let directory = repository().join("examples/guestbook");
    let directory = directory.to_str().unwrap();
    // Create the guestbook again, because an earlier test may have left a node without web pods.
    lab.kubectl(&["delete", "--ignore-not-found", "--timeout=60s", "-f", directory]).ok();
    lab.kubectl(&["apply", "-f", directory]).ok();
    lab.kubectl(&["scale", "deployment/flask-app", "--replicas=6"]).ok();
    lab.kubectl(&["rollout", "status", "deployment/redis", "--timeout=60s"]).ok();
    lab.kubectl(&["rollout", "status", "deployment/flask-app", "--timeout=120s"]).ok();
    let pods = running_web_pods(lab);
    assert_eq!(nodes_of(&pods).len(), 3, "the scheduler spreads the pods");
    pods
}

/// Returns the cluster IP of the guestbook's Service.
fn guestbook_cluster_ip(lab: &Lab) -> String {
    lab.kubectl(&["get", "service", "flask-app", "-o", "jsonpath={.spec.clusterIP}"]).ok()
}

fn curl(lab: &Lab, machine: &str, url: &str) -> Output {
    lab.exec(machine, &["curl", "-sS", "--fail", "--max-time", "10", url])
}

fn wait_until_not_ready(lab: &Lab, node: &str) {
    lab.wait("the node is not ready", LIMIT, &["get", "node", node, "--no-headers"], |row| {
        row.contains("NotReady")
    });
}

#[test]
fn lab_status_lists_the_machines() {
    let lab = LAB.get();
    lab.wait_for_machines(LIMIT);
    let machines = lab.machines();
    let shown: Vec<(&str, &str, bool)> = (machines.iter())
        .map(|machine| {
            (
                machine["name"].as_str().unwrap(),
                machine["role"].as_str().unwrap(),
                machine["ready"].as_bool().unwrap(),
            )
        })
        .collect();
    let expected = [
        ("master-1", "master", true),
        ("node-1", "node", true),
        ("node-2", "node", true),
        ("node-3", "node", true),
    ];
    assert_eq!(shown, expected);
    assert_eq!(machines[0]["leader"], true);
}

#[test]
fn pods_services_and_names_are_reached_across_nodes() {
    let lab = LAB.get();
    let pods = ensure_guestbook(&lab);
    let cluster_ip = guestbook_cluster_ip(&lab);
    for from in &pods {
        let wget =
            |url: &str| lab.kubectl(&["exec", &from.name, "--", "wget", "-q", "-O", "-", url]);
        let other = pods.iter().find(|pod| pod.node != from.node).unwrap();
        let direct = wget(&format!("http://{}:5000/", other.ip)).ok();
        assert!(direct.starts_with(&format!("[{}]", other.name)), "{direct}");
        for url in [
            format!("http://{cluster_ip}/"),
            "http://flask-app/".into(),
            "http://flask-app.default.svc.cluster.local/".into(),
        ] {
            let response = wget(&url).ok();
            assert!(
                response.contains("Redis counter value="),
                "{url} from {}: {response}",
                from.name
            );
        }
    }
    let machines = lab.machines();
    let address = machines[3]["address"].as_str().unwrap();
    for machine in ["node-1", "node-2", "node-3"] {
        curl(&lab, machine, &format!("http://{cluster_ip}/")).ok();
        curl(&lab, machine, &format!("http://{address}:30080/")).ok();
    }
    let unused = curl(&lab, "node-1", "http://10.96.200.200/");
    assert!(unused.code != 0, "a request to a cluster IP without a Service must fail");
}

#[test]
fn logs_and_exec_reach_pods_on_every_node() {
    let lab = LAB.get();
    let pods = ensure_guestbook(&lab);
    for pod in &pods {
        assert!(lab.kubectl(&["logs", &pod.name]).ok().contains("Running on"));
        assert_eq!(lab.kubectl(&["exec", &pod.name, "--", "hostname"]).ok(), pod.name);
    }
    assert_ne!(lab.kubectl(&["exec", &pods[0].name, "--", "sh", "-c", "exit 7"]).code, 0);
}

#[test]
fn replaces_pods_of_a_killed_node() {
    let lab = LAB.get();
    ensure_guestbook(&lab);
    let cluster_ip = guestbook_cluster_ip(&lab);
    lab.lab(&["kill", "node-2"]).ok();
    wait_until_not_ready(&lab, "node-2");
    lab.wait(
        "replacements",
        LIMIT,
        &["get", "pods", "-l", "app=flask-app", "-o", "wide", "--no-headers"],
        |rows| {
            let ready = rows.lines().filter(|row| {
                row.contains("1/1") && row.contains("Running") && !row.contains("node-2")
            });
            ready.count() == 6
        },
    );
    lab.kubectl(&["rollout", "status", "deployment/redis", "--timeout=60s"]).ok();
    lab.wait(
        "endpoints without node-2",
        LIMIT,
        &[
            "get",
            "endpointslices",
            "-l",
            "kubernetes.io/service-name=flask-app",
            "-o",
            "jsonpath={.items[*].endpoints[?(@.conditions.ready==true)].nodeName}",
        ],
        |nodes| nodes.split_whitespace().count() == 6 && !nodes.contains("node-2"),
    );
    wait_until_guestbook_responds(&lab, &["node-1", "node-3"]);
    for _ in 0..10 {
        curl(&lab, "node-1", &format!("http://{cluster_ip}/")).ok();
    }

    // When node-2 starts again, it must delete the pods that were replaced while it was down.
    lab.lab(&["start", "node-2"]).ok();
    lab.kubectl(&["wait", "--for=condition=Ready", "node/node-2", "--timeout=60s"]).ok();
    lab.wait(
        "six pods in all",
        LIMIT,
        &["get", "pods", "-l", "app=flask-app", "--no-headers"],
        |rows| rows.lines().count() == 6,
    );
}

#[test]
fn partitioned_nodes_join_again() {
    let lab = LAB.get();
    lab.lab(&["partition", "node-3"]).ok();
    wait_until_not_ready(&lab, "node-3");
    lab.lab(&["heal"]).ok();
    lab.kubectl(&["wait", "--for=condition=Ready", "node/node-3", "--timeout=60s"]).ok();
}

#[test]
fn nodes_stay_while_the_control_plane_restarts() {
    let lab = LAB.get();
    ensure_guestbook(&lab);
    let cluster_ip = guestbook_cluster_ip(&lab);
    lab.lab(&["kill", "master-1"]).ok();
    lab.lab(&["start", "master-1"]).ok();
    lab.wait("three nodes", LIMIT, &["get", "nodes", "--no-headers"], |rows| {
        rows.lines().filter(|row| row.contains(" Ready")).count() == 3
    });
    curl(&lab, "node-1", &format!("http://{cluster_ip}/")).ok();
}

#[test]
fn bad_arguments_of_lab_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let lab = |arguments: &[&str]| {
        let mut command = skiff_tests::skiff(&["lab", "--dir", dir.path().to_str().unwrap()]);
        command.args(arguments);
        skiff_tests::run(command, None)
    };
    assert!(lab(&["status"]).refused().contains("skiff lab up"));
    assert!(lab(&["kill", "node-1"]).refused().contains("there is no lab"));
    assert!(lab(&["up", "--masters", "2"]).code > 0);
    assert!(lab(&["up", "--nodes", "1000"]).refused().contains("at most"));
    assert_eq!(lab(&["bogus"]).code, 2);
    assert!(lab(&["heal"]).refused().contains(&format!("up --dir {}`", dir.path().display())));
    let down = lab(&["down"]);
    assert_eq!(down.ok(), "");
    assert!(down.stderr.contains("there was no lab"), "{}", down.stderr);
}

#[test]
fn an_exported_lab_applies_to_another_cluster() {
    let lab = Lab::up(1);
    let kubectl = |line: &str| lab.kubectl_line(line).ok();
    kubectl("label node node-1 disk=ssd");
    kubectl("apply -f ../examples/helm/crds -f ../examples/statefulset");
    let note = "apiVersion: example.com/v1\nkind: Note\nmetadata: {name: one}\ntext: \"yes\"";
    lab.kubectl_with(&["apply", "-f", "-"], note).ok();
    let outside = "apiVersion: v1\nkind: Endpoints\nmetadata: {name: outside}";
    lab.kubectl_with(&["apply", "-f", "-"], outside).ok();
    kubectl("label note one app.kubernetes.io/name=notes");

    let other = Master::up();
    let folder = other.directory().join("exported");
    lab.lab(&["export", "vagrant", folder.to_str().unwrap()]).ok();
    let machines = std::fs::read_to_string(folder.join("machines.json")).unwrap();
    assert!(machines.contains("ssd") && !machines.contains("hostname"), "{machines}");
    let program = folder.join(format!("skiff-{}", std::env::consts::ARCH));
    assert!(
        std::process::Command::new(program).arg("--version").output().unwrap().status.success()
    );
    let manifests = folder.join("manifests");
    run(skiffctl(&other.kubeconfig(), &["apply", "-f", manifests.to_str().unwrap()]), None).ok();
    let text = other.kubectl("get notes -l app.kubernetes.io/name -o jsonpath={.items[0].text}");
    assert_eq!(text.ok(), "yes");
    let files = std::fs::read_dir(&manifests).unwrap().map(|file| file.unwrap().path());
    let all_manifests: String = files.map(|file| std::fs::read_to_string(file).unwrap()).collect();
    let counts = ["PersistentVolume", "Endpoints", "EndpointSlice"]
        .map(|kind| all_manifests.matches(&format!("\nkind: {kind}\n")).count());
    assert_eq!(counts, [0, 1, 0], "only the objects that a user created are exported");
    let get_statefulset_spec = "get statefulsets -o jsonpath={.items[0].spec}";
    assert_eq!(other.kubectl(get_statefulset_spec).ok(), kubectl(get_statefulset_spec));
}

#[test]
fn a_deleted_node_keeps_its_pod_range_unless_another_has_it() {
    LAB.remove();
    let lab = Lab::up(1);
    let kubectl = |words: &str| lab.kubectl_line(words);
    let create_node = |name: &str, range: &str| {
        let node = serde_json::json!({"apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name}, "spec": {"podCIDR": range}});
        lab.kubectl_with(&["create", "-f", "-"], &node.to_string())
    };
    let wait_for_field = |object, field: &str, prefix: &str| {
        let query = ["get", object, "-o", &format!("jsonpath={{{field}}}")];
        lab.wait(field, LIMIT, &query, |value| value.starts_with(prefix))
    };
    let pod = r#"run p --image=skiff-example/busybox:latest --image-pull-policy=Never --overrides={"spec":{"terminationGracePeriodSeconds":1}} -- sleep 999"#;
    eventually("a pod", LIMIT, || kubectl(pod).result());
    wait_for_field("pod/p", ".status.phase", "Running");
    for taken in ["10.244.0.0/24", "10.244.0.128/25", "10.244.0.0/16"] {
        assert!(create_node("other", taken).refused().contains("node-1"), "{taken}");
    }

    lab.lab(&["partition", "node-1"]).ok();
    kubectl("delete node node-1").ok();
    create_node("other", "10.244.0.0/24").ok();
    lab.lab(&["heal"]).ok();
    let address = wait_for_field("pod/p", ".status.podIP", "10.244.1.");
    kubectl("wait --for=condition=Ready pod/p --timeout=60s").ok();

    // Free the lowest pod range. When node-1 registers again, it must keep its current range
    // instead of taking the lowest.
    kubectl("delete node other").ok();
    kubectl("delete node node-1 --wait=false").ok();
    wait_for_field("node/node-1", ".spec.podCIDR", "10.244.1.0/24");
    wait_for_field("pod/p", ".status.podIP", &address);
    kubectl("wait --for=condition=Ready pod/p --timeout=60s").ok();
}
