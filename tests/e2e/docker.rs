//! Tests nodes that each have a separate Docker daemon. The tests transfer images between nodes,
//! and restart Docker daemons and agents while pods run.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use skiff_tests::{Dockerd, Dockers, Shared, eventually, run, scaled, skiff, skiffctl, step};

const BUSYBOX: &str = "skiff-example/busybox:latest";
const MIB: u64 = 1 << 20;
const LIMIT: Duration = Duration::from_secs(60);

/// Builds a pod for the given node. The pod's only container runs until it is stopped.
fn sleeping_pod(name: &str, node: &str, image: &str, policy: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 1, "containers": [
            shell_container("c", image, policy, "trap 'exit 0' TERM; sleep 86400 & wait")]},
    })
}

fn shell_container(name: &str, image: &str, policy: &str, script: &str) -> Value {
    json!({"name": name, "image": image, "imagePullPolicy": policy, "command": ["sh", "-c", script]})
}

fn get_object(lab: &Dockers, kind: &str, name: &str) -> Result<Value, String> {
    let output =
        run(skiffctl(&lab.kubeconfig(), &["get", kind, name, "-o", "json"]), None).result()?;
    serde_json::from_str(&output).map_err(|error| error.to_string())
}

/// Reads an object repeatedly until `accept` returns true for it, and then returns the object.
fn wait_for_object(
    lab: &Dockers,
    kind: &str,
    name: &str,
    accept: impl Fn(&Value) -> bool,
) -> Value {
    eventually(&format!("{kind} {name}"), LIMIT, || {
        let object = get_object(lab, kind, name)?;
        if accept(&object) { Ok(object) } else { Err(object["status"].to_string()) }
    })
}

fn find_condition<'a>(object: &'a Value, kind: &str) -> &'a Value {
    let conditions = object["status"]["conditions"].as_array();
    conditions
        .into_iter()
        .flatten()
        .find(|condition| condition["type"] == kind)
        .unwrap_or(&Value::Null)
}

fn is_ready(object: &Value) -> bool {
    find_condition(object, "Ready")["status"] == "True"
}

/// Returns the status of the pod's container or init container with this name, or `Null` if the pod
/// reports none.
fn container_status<'a>(pod: &'a Value, name: &str) -> &'a Value {
    let lists = ["containerStatuses", "initContainerStatuses"];
    let statuses = lists.iter().filter_map(|list| pod["status"][list].as_array()).flatten();
    statuses.into_iter().find(|status| status["name"] == name).unwrap_or(&Value::Null)
}

fn has_waiting_reason(pod: &Value, reason: &str) -> bool {
    container_status(pod, "c")["state"]["waiting"]["reason"] == reason
}

/// Returns the messages of all Events about a pod.
fn event_messages(lab: &Dockers, pod: &str) -> String {
    let field = format!("involvedObject.name={pod}");
    lab.kubectl(&["get", "events", "--field-selector", &field, "-o", "jsonpath={..message}"]).ok()
}

fn list_images(docker: &Dockerd) -> String {
    docker.docker(&["images", "--all", "--format", "{{.Repository}}:{{.Tag}}"]).ok()
}

/// Returns the number of bytes that `eth0` has sent in the network namespace of the process `pid`.
fn bytes_sent(pid: u64) -> u64 {
    let devices = std::fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap();
    let interface = devices.lines().find_map(|line| line.trim().strip_prefix("eth0:"));
    interface.and_then(|card| card.split_whitespace().nth(8)?.parse().ok()).unwrap()
}

/// Returns the process ID of a node's agent.
fn agent_pid(lab: &Dockers, node: &str) -> u64 {
    let machines = lab.machines();
    machines.iter().find(|machine| machine["name"] == node).unwrap()["pid"].as_u64().unwrap()
}

/// A lab of two nodes that both have the busybox image. On node-1, Docker's live restore is
/// enabled, so containers keep running while the Docker daemon is down.
static LAB: Shared<Dockers> = Shared::new(|| {
    let mut lab = Dockers::up(&[true, false]);
    for number in [1, 2] {
        lab.docker(number).give(BUSYBOX);
    }
    lab
});

/// Creates a new image that exists only in this Docker daemon. The image contains busybox and, if
/// `file` is given, a copy of that file.
fn make_image(docker: &Dockerd, name: &str, file: Option<&Path>) {
    docker.docker(&["create", "--name", "made", BUSYBOX]).ok();
    if let Some(file) = file {
        docker.docker(&["cp", file.to_str().unwrap(), "made:/blob"]).ok();
    }
    docker.docker(&["commit", "--change", &format!("LABEL made={name}"), "made", name]).ok();
    docker.docker(&["rm", "made"]).ok();
}

#[test]
fn images_come_from_other_nodes() {
    let mut lab = LAB.get();
    make_image(lab.docker(1), "fetched:1", None);
    lab.apply(&[sleeping_pod("fetched", "node-2", "fetched:1", "IfNotPresent")]);
    wait_for_object(&lab, "pod", "fetched", is_ready);
    let messages = event_messages(&lab, "fetched");
    assert!(messages.contains("pulled image \"fetched:1\" from node node-1"), "{messages}");

    let remove = ["image", "rm", "fetched:1", "--node", "node-2"];
    let refused = run(skiffctl(&lab.kubeconfig(), &remove), None).refused();
    let expected = "error: cannot remove fetched:1 from node node-2: conflict: ";
    assert!(refused.starts_with(expected), "a container uses it: {refused}");
}

#[test]
fn pull_policies() {
    let mut lab = LAB.get();
    lab.docker(2).docker(&["tag", BUSYBOX, "own:1"]).ok();
    // If an image is specified by digest, a node cannot get it from other nodes.
    let digest = format!("skiff-example/busybox@sha256:{}", "1".repeat(64));
    let never = ["nowhere:1", "Never"];
    let always = ["own:1", "Always"];
    let cases = [
        ("here", ["own:1", "Never"], "", ""),
        ("never", never, "ErrImageNeverPull", "is not present with pull policy of Never"),
        // The policy `Always` pulls even an image that is present. The pull fails, because no
        // registry exists.
        ("always", always, "ErrImagePull", "Failed to pull image \"own:1\""),
        ("digest", [&digest, "IfNotPresent"], "ErrImagePull", "Failed to pull image"),
    ];
    let pods: Vec<Value> = cases
        .iter()
        .map(|(name, [image, policy], ..)| sleeping_pod(name, "node-2", image, policy))
        .collect();
    lab.apply(&pods);
    wait_for_object(&lab, "pod", "here", is_ready);
    for (name, _, reason, message) in &cases[1..] {
        wait_for_object(&lab, "pod", name, |pod| {
            has_waiting_reason(pod, reason) || has_waiting_reason(pod, "ImagePullBackOff")
        });
        eventually(name, LIMIT, || {
            let messages = event_messages(&lab, name);
            if messages.contains(message) { Ok(()) } else { Err(messages) }
        });
    }
}

#[test]
fn skiffctl_loads_and_removes_images() {
    let mut lab = LAB.get();
    let archive = lab.path().join("loaded.tar");
    let archive = archive.to_str().unwrap();
    lab.docker(2).docker(&["tag", BUSYBOX, "loaded:1"]).ok();
    lab.docker(2).docker(&["save", "--output", archive, "loaded:1"]).ok();
    lab.docker(2).docker(&["rmi", "loaded:1"]).ok();
    let kubeconfig = lab.kubeconfig();
    let image =
        |arguments: &[&str]| run(skiffctl(&kubeconfig, &[&["image"], arguments].concat()), None);
    image(&["load", archive]).ok();
    let listed = image(&["ls"]).ok();
    let on_both = |line: &str| line.starts_with("loaded:1") && line.ends_with("node-1,node-2");
    assert!(listed.lines().any(on_both), "{listed}");
    image(&["rm", "loaded:1"]).ok();
    for number in [1, 2] {
        let remaining_images = list_images(lab.docker(number));
        assert!(
            !remaining_images.contains("loaded:1") && remaining_images.contains(BUSYBOX),
            "node-{number}: {remaining_images}"
        );
    }
}

#[test]
fn interrupted_image_transfers_are_repeated() {
    let mut lab = LAB.get();
    let blob = tempfile::NamedTempFile::new().unwrap();
    // Use random data that cannot be compressed, because the containerd image store compresses the
    // layers that it sends.
    let mut random = std::io::Read::take(std::fs::File::open("/dev/urandom").unwrap(), 200 * MIB);
    std::io::copy(&mut random, &mut blob.as_file()).unwrap();
    make_image(lab.docker(1), "heavy:1", Some(blob.path()));
    let sender_pid = agent_pid(&lab, "node-1");
    let before = bytes_sent(sender_pid);
    lab.apply(&[sleeping_pod("heavy", "node-2", "heavy:1", "IfNotPresent")]);
    let deadline = Instant::now() + scaled(LIMIT);
    while bytes_sent(sender_pid) < before + 20 * MIB {
        assert!(Instant::now() < deadline, "the image transfer did not start");
        std::thread::sleep(Duration::from_millis(1));
    }
    kill(Pid::from_raw(i32::try_from(sender_pid).unwrap()), Signal::SIGKILL).unwrap();
    let broken = wait_for_object(&lab, "pod", "heavy", |pod| {
        has_waiting_reason(pod, "ErrImagePull") || has_waiting_reason(pod, "ImagePullBackOff")
    });
    let message =
        container_status(&broken, "c")["state"]["waiting"]["message"].as_str().unwrap().to_owned();
    assert!(message.contains("from node node-1: "), "{message}");
    assert!(
        !list_images(lab.docker(2)).contains("heavy"),
        "a partly transferred image must not be listed"
    );
    lab.lab(&["start", "node-1"]).ok();
    wait_for_object(&lab, "pod", "heavy", is_ready);
    let messages = event_messages(&lab, "heavy");
    assert!(messages.contains("pulled image \"heavy:1\" from node node-1"), "{messages}");
}

/// Builds a container that records each of its starts as a line in `/ran/NAME`, and then runs the
/// script `then`.
fn start_recording_container(name: &str, then: &str) -> Value {
    let mut recorder =
        shell_container(name, BUSYBOX, "Never", &format!("echo {name} >> /ran/{name}; {then}"));
    recorder["volumeMounts"] = json!([{"name": "ran", "mountPath": "/ran"}]);
    recorder
}

const SLEEP_SCRIPT: &str = "sleep 86400 & wait";

/// Builds a web server pod for a node, and a Service for that pod. The pod has an init container, a
/// sidecar and probes.
fn web_pod_and_service(node: &str) -> [Value; 2] {
    let name = format!("web-{node}");
    let serve = format!("trap 'exit 0' TERM; echo here > index.html; httpd -p 80; {SLEEP_SCRIPT}");
    let mut sidecar =
        start_recording_container("side", &format!("trap 'exit 0' TERM; {SLEEP_SCRIPT}"));
    sidecar["restartPolicy"] = json!("Always");
    let mut server = start_recording_container("c", &serve);
    server["workingDir"] = json!("/tmp");
    server["readinessProbe"] =
        json!({"httpGet": {"path": "/index.html", "port": 80}, "periodSeconds": 1});
    server["livenessProbe"] = json!({"exec": {"command": ["true"]}, "periodSeconds": 1,
        "failureThreshold": 2, "timeoutSeconds": 5});
    let mut web = sleeping_pod(&name, node, BUSYBOX, "Never");
    web["metadata"]["labels"] = json!({"app": name});
    web["spec"]["volumes"] = json!([{"name": "ran", "emptyDir": {}}]);
    web["spec"]["initContainers"] = json!([start_recording_container("init", "true"), sidecar]);
    web["spec"]["containers"] = json!([server]);
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": 80}]}});
    [web, service]
}

/// Starts a web server on each node, unless an earlier test has already started it.
fn ensure_web_servers(lab: &Dockers) {
    lab.apply(&NODES.map(web_pod_and_service).concat());
    for node in NODES {
        wait_for_object(lab, "pod", &format!("web-{node}"), is_ready);
        wait_until_reached(lab, node);
    }
}

const NODES: [&str; 2] = ["node-1", "node-2"];

/// Returns how often each container of a node's web server pod has started, in this order: the init
/// container, the sidecar, the server.
fn start_counts(lab: &Dockers, node: &str) -> [usize; 3] {
    ["init", "side", "c"].map(|name| {
        let read =
            ["exec", &format!("web-{node}"), "-c", "c", "--", "cat", &format!("/ran/{name}")];
        lab.kubectl(&read).ok().lines().count()
    })
}

/// Returns the restart counts in the status of a node's web server pod, in this order: the init
/// container, the sidecar, the server.
fn restart_counts(lab: &Dockers, node: &str) -> [u64; 3] {
    let web = get_object(lab, "pod", &format!("web-{node}")).unwrap();
    ["init", "side", "c"].map(|name| container_status(&web, name)["restartCount"].as_u64().unwrap())
}

/// Waits until the web server pod of the other node can reach the web server on `node`, both by pod
/// IP and by cluster IP.
fn wait_until_reached(lab: &Dockers, node: &str) {
    let name = format!("web-{node}");
    let client = format!("web-{}", if node == "node-1" { "node-2" } else { "node-1" });
    let field = |kind: &str, path: &str| {
        let object = get_object(lab, kind, &name).unwrap();
        object.pointer(path).unwrap().as_str().unwrap().to_owned()
    };
    for host in [field("pod", "/status/podIP"), field("service", "/spec/clusterIP")] {
        let url = format!("http://{host}/index.html");
        let wget_arguments =
            ["exec", &client, "-c", "side", "--", "timeout", "5", "wget", "-q", "-O", "-", &url];
        eventually(&url, LIMIT, || lab.kubectl(&wget_arguments).result());
    }
}

/// Lists all containers of a Docker daemon with their IDs, states and names.
fn list_containers(docker: &Dockerd) -> Vec<String> {
    docker.containers("{{.ID}} {{.State}} {{.Names}}")
}

#[test]
fn docker_stops_and_returns() {
    let mut lab = LAB.get();
    ensure_web_servers(&lab);
    let never_restarted_pods = NODES.map(|node| {
        let mut pod = sleeping_pod(&format!("once-{node}"), node, BUSYBOX, "Never");
        pod["spec"]["restartPolicy"] = json!("Never");
        pod["spec"]["containers"] = json!([
            shell_container("c", BUSYBOX, "Never", &format!("trap 'exit 3' TERM; {SLEEP_SCRIPT}")),
            shell_container("done", BUSYBOX, "Never", "true")
        ]);
        pod
    });
    lab.apply(&never_restarted_pods);
    let job = json!({
        "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "job"},
        "spec": {"template": {"spec": {"nodeName": "node-2", "restartPolicy": "Never",
            "containers": [shell_container("c", BUSYBOX, "Never", "true")]}}},
    });
    lab.apply(&[job]);
    wait_for_object(&lab, "job", "job", |job| find_condition(job, "Complete")["status"] == "True");
    for node in NODES {
        wait_for_object(&lab, "pod", &format!("once-{node}"), |pod| {
            container_status(pod, "c")["started"] == true
                && container_status(pod, "done")["state"]["terminated"].is_object()
        });
    }
    let before = NODES.map(|node| (start_counts(&lab, node), restart_counts(&lab, node)));
    let containers_before = list_containers(lab.docker(1));

    step("without Docker, the node and its pods are not ready");
    for number in [1, 2] {
        lab.docker(number).stop();
    }
    for node in NODES {
        let node_object = wait_for_object(&lab, "node", node, |node| !is_ready(node));
        let message = find_condition(&node_object, "Ready")["message"].as_str().unwrap();
        assert!(message.starts_with("container runtime is down: "), "{message}");
        wait_for_object(&lab, "pod", &format!("web-{node}"), |pod| !is_ready(pod));
        let healthy =
            lab.kubectl(&["get", "--raw", &format!("/api/v1/nodes/{node}/proxy/healthz")]);
        assert_eq!(healthy.ok(), "ok", "the agent answers");
    }
    for number in [1, 2] {
        lab.docker(number).start();
    }
    for node in NODES {
        wait_for_object(&lab, "node", node, is_ready);
        wait_for_object(&lab, "pod", &format!("web-{node}"), is_ready);
    }

    step("running containers are adopted");
    assert_eq!((start_counts(&lab, "node-1"), restart_counts(&lab, "node-1")), before[0]);
    assert_eq!(list_containers(lab.docker(1)), containers_before);
    assert_eq!(get_object(&lab, "pod", "once-node-1").unwrap()["status"]["phase"], "Running");

    step("stopped containers restart once, in a new sandbox");
    let ([init, side, server], [_, side_restarts, server_restarts]) = before[1];
    assert_eq!(start_counts(&lab, "node-2"), [init + 1, side + 1, server + 1]);
    assert_eq!(restart_counts(&lab, "node-2")[1..], [side_restarts + 1, server_restarts + 1]);
    let failed_pod =
        wait_for_object(&lab, "pod", "once-node-2", |pod| pod["status"]["phase"] == "Failed");
    assert_eq!(container_status(&failed_pod, "c")["state"]["terminated"]["exitCode"], 3);
    assert_eq!(container_status(&failed_pod, "done")["state"]["terminated"]["exitCode"], 0);
    let job = get_object(&lab, "job", "job").unwrap();
    assert_eq!((&job["status"]["succeeded"], &job["status"]["failed"]), (&json!(1), &Value::Null));
    let containers = lab.docker(2).containers("{{.State}} {{.Names}}");
    let running: Vec<&str> =
        containers.iter().filter(|line| line.starts_with("running ")).map(String::as_str).collect();
    let web_count = running.iter().filter(|line| line.contains("_web-node-2_")).count();
    let once_count = running.iter().filter(|line| line.contains("_once-node-2_")).count();
    assert_eq!((web_count, once_count), (3, 0), "{running:?}");
    NODES.iter().for_each(|node| wait_until_reached(&lab, node));
}

#[test]
fn suspended_docker_delays_only_new_pods() {
    let mut lab = LAB.get();
    ensure_web_servers(&lab);
    let before = restart_counts(&lab, "node-2");
    lab.kubectl(&["delete", "events", "--all"]).ok();
    lab.docker(2).pause();
    lab.apply(&[sleeping_pod("late", "node-2", BUSYBOX, "Never")]);
    wait_for_object(&lab, "pod", "late", |pod| has_waiting_reason(pod, "ContainerCreating"));
    // Wait long enough for the exec probe to time out twice. Two failed probes would restart the
    // container.
    std::thread::sleep(Duration::from_secs(14));
    assert!(is_ready(&get_object(&lab, "pod", "web-node-2").unwrap()));
    lab.docker(2).resume();
    wait_for_object(&lab, "pod", "late", is_ready);
    assert_eq!(restart_counts(&lab, "node-2"), before);
}

#[test]
fn killed_docker_leaves_containers_running() {
    let mut lab = LAB.get();
    ensure_web_servers(&lab);
    let containers_before = list_containers(lab.docker(1));
    lab.docker(1).kill();
    lab.docker(1).start();
    wait_for_object(&lab, "node", "node-1", is_ready);
    wait_for_object(&lab, "pod", "web-node-1", is_ready);
    assert_eq!(list_containers(lab.docker(1)), containers_before);
    wait_until_reached(&lab, "node-1");
}

#[test]
fn killed_agent_starts_each_pod_once() {
    let mut lab = LAB.get();
    let names: Vec<String> = (0..10).map(|number| format!("ten-{number}")).collect();
    let pods: Vec<Value> =
        names.iter().map(|name| sleeping_pod(name, "node-2", BUSYBOX, "Never")).collect();
    lab.apply(&pods);
    eventually("the first containers of the ten pods", LIMIT, || {
        let container_names = lab.docker(2).containers("{{.Names}}");
        if container_names.iter().any(|name| name.contains("_ten-")) {
            Ok(())
        } else {
            Err("none".to_owned())
        }
    });
    lab.lab(&["kill", "node-2"]).ok();
    lab.lab(&["start", "node-2"]).ok();
    for name in &names {
        let pod = wait_for_object(&lab, "pod", name, is_ready);
        assert_eq!(container_status(&pod, "c")["restartCount"], 0, "{name}");
    }
    let container_names = lab.docker(2).containers("{{.Names}}");
    assert_eq!(
        container_names.iter().filter(|name| name.contains("_ten-")).count(),
        20,
        "{container_names:?}"
    );
}

#[test]
fn skiff_down_with_another_docker_keeps_running_pods() {
    let mut lab = LAB.get();
    ensure_web_servers(&lab);
    let containers_before = list_containers(lab.docker(1));
    let data_dir = lab.path().join("node-1");
    lab.lab(&["stop", "node-1"]).ok();
    std::fs::remove_file(data_dir.join("agent/instance.json")).unwrap();
    let program = skiff(&[]).get_program().to_str().unwrap().to_owned();
    let down = [&program, "down", "--data-dir", data_dir.to_str().unwrap()];
    let refused = lab.exec("node-1", &down).refused();
    assert!(refused.contains("--docker-socket"), "{refused}");
    assert!(lab.exec("node-1", &["nft", "list", "tables"]).ok().contains("skiff-proxy"));
    lab.lab(&["start", "node-1"]).ok();
    wait_until_reached(&lab, "node-1");
    assert_eq!(list_containers(lab.docker(1)), containers_before);
}
