//! Tests the examples that store data in volumes: an rsyslog server, an image registry and
//! PostgreSQL.

use std::time::Duration;

use skiff_tests::{Dockers, Lab, Shared, docker, eventually, repository, run, skiffctl, words};

const LIMIT: Duration = Duration::from_secs(90);
const BUSYBOX: &str = "skiff-example/busybox:latest";
const NODES: [&str; 2] = ["node-1", "node-2"];

static LAB: Shared<Lab> = Shared::new(|| Lab::up(2));

/// Applies a manifest from `examples/`, and waits until the given workload has one ready replica.
fn start_example(lab: &Lab, file: &str, workload: &str) {
    let text = std::fs::read_to_string(repository().join("examples").join(file)).unwrap();
    let root = docker(&["info", "--format", "{{.DockerRootDir}}"]).ok();
    lab.kubectl_with(&words("apply -f -"), &text.replace("/var/lib/docker", root.trim())).ok();
    wait_for_one_ready_replica(lab, workload);
}

fn wait_for_one_ready_replica(lab: &Lab, workload: &str) {
    let query = ["get", workload, "-o", "jsonpath={.status.readyReplicas}"];
    lab.wait(workload, LIMIT, &query, |count| count == "1");
}

/// Starts a pod on `node` that prints `hello`. The pod has the same name as the node.
fn run_hello_pod(lab: &Lab, node: &str, image: &str) {
    let place = format!(r#"--overrides={{"apiVersion":"v1","spec":{{"nodeName":"{node}"}}}}"#);
    let flags = format!("--image={image} --image-pull-policy=IfNotPresent --restart=Never");
    lab.kubectl_line(&format!("run {node} {flags} {place} -- echo hello")).ok();
}

#[test]
fn logs_of_all_nodes_reach_one_server() {
    let lab = LAB.get();
    start_example(&lab, "logs/logs.yaml", "deploy/log-server");
    NODES.iter().for_each(|node| run_hello_pod(&lab, node, BUSYBOX));
    for node in NODES {
        let read = format!("exec deploy/log-server -- cat /logs/default/{node}.log");
        lab.wait("the pod's line, once", LIMIT, &words(&read), |text| {
            text.trim().split_once(' ').is_some_and(|line| line.1 == format!("{node} {node} hello"))
        });
    }
    lab.kubectl_line("delete deploy/log-server ds/log-collector").ok();
}

#[test]
fn all_nodes_pull_from_the_registry() {
    const IMAGE: &str = "localhost:30500/hello:1";
    let mut lab = Dockers::up(&[false, false]);
    lab.docker(1).give("skiff-example/registry:v1");
    lab.docker(2).give("skiff-example/registry:v1");
    lab.kubectl_line("cordon node-2").ok();
    start_example(&lab, "registry/registry.yaml", "deploy/registry");
    lab.kubectl_line("rollout status daemonset/registry-localhost --timeout=90s").ok();
    let pusher = lab.docker(2);
    pusher.give(BUSYBOX);
    pusher.docker(&["tag", BUSYBOX, IMAGE]).ok();
    eventually("the push", LIMIT, || pusher.docker(&["push", IMAGE]).result());
    // Specify the image by its digest. Nodes do not copy such images from each other, so each node
    // must pull from the registry.
    let repo_digest = pusher.docker(&["inspect", "-f", "{{index .RepoDigests 0}}", IMAGE]).ok();
    let digest_reference =
        format!("localhost:30500/hello@{}", repo_digest.trim().split_once('@').unwrap().1);
    pusher.docker(&["rmi", BUSYBOX, IMAGE]).ok();
    NODES.iter().for_each(|node| run_hello_pod(&lab, node, &digest_reference));
    for node in NODES {
        lab.wait("the greeting", LIMIT, &["logs", node], |log| log.trim() == "hello");
    }

    // The registry's policy admits only the pods of its namespace, and its pod's own node.
    let service = lab.kubectl_line("get service registry -o jsonpath={.spec.clusterIP}").ok();
    let url = format!("http://{}:5000/v2/", service.trim());
    let fetch = |node| lab.exec(node, &["curl", "-sS", "--fail", "--max-time", "2", &url]).result();
    eventually("the registry's own node", LIMIT, || fetch("node-1"));
    assert!(fetch("node-2").is_err());
}

#[test]
fn a_database_survives_the_drain_of_its_node() {
    let lab = LAB.get();
    start_example(&lab, "database/postgres.yaml", "statefulset/db");
    let sql = |text| ["exec", "db-0", "--", "psql", "-Atc", text];
    lab.kubectl(&sql("create table notes as select 'kept' as note")).ok();
    let from = lab.kubectl_line("get pod db-0 -o jsonpath={.spec.nodeName}").ok();
    let to = NODES.into_iter().find(|node| *node != from).unwrap();
    lab.kubectl_line(&format!("drain {from} --pod-selector=app=db")).ok();
    run(skiffctl(&lab.kubeconfig(), &["volume", "move", "data-db-0", "--to", to]), None).ok();
    lab.wait("the row", LIMIT, &sql("table notes"), |rows| rows.trim() == "kept");
    let disk = lab.kubectl_line("exec db-0 -- df /data").ok();
    assert!(
        disk.contains("/dev/loop"),
        "the volume must keep its size limit on the new node: {disk}"
    );
    lab.kubectl_line(&format!("uncordon {from}")).ok();
}
