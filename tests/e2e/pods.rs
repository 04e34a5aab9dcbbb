//! Tests pod features that need a real Docker daemon and a real kernel: host ports, ephemeral
//! containers, in-place resize, and the resource limits of containers and pods.

use std::time::Duration;

use skiff_tests::{Lab, Shared, docker, eventually, run, scaled, step};

static LAB: Shared<Lab> = Shared::new(|| Lab::up(2));

/// Waits until `check` returns true. `what` describes the condition in the timeout message.
fn wait_until(what: &str, check: impl Fn() -> bool) {
    eventually(what, Duration::from_secs(60), || {
        if check() { Ok(()) } else { Err("not yet".to_owned()) }
    });
}

/// A web server pod on `node-1` with host ports. The pod also has a sidecar that logs a line when
/// it is stopped.
const WEB_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  nodeName: node-1
  hostname: h
  subdomain: sub
  setHostnameAsFQDN: true
  terminationGracePeriodSeconds: 5
  securityContext: {sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "79"}]}
  initContainers:
  - name: side
    image: skiff-example/busybox:latest
    imagePullPolicy: Never
    restartPolicy: Always
    command: [sh, -c, "trap 'echo told last; exit 0' TERM; while :; do sleep 0.1; done"]
  containers:
  - name: httpd
    image: skiff-example/busybox:latest
    imagePullPolicy: Never
    command: [sh, -c, "echo served > /tmp/index.html; exec httpd -f -p 80 -u 1000 -h /tmp"]
    ports:
    - {containerPort: 80, hostPort: 8080}
    - {containerPort: 80, hostPort: 8081, hostIP: 127.0.0.1}
    resources: {requests: {cpu: 100m, memory: 32Mi}, limits: {cpu: 200m, memory: 64Mi}}
    readinessProbe: {httpGet: {path: /, port: 80}, periodSeconds: 1}
"#;

const FORBIDDEN_SYSCTL_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: refused}
spec:
  nodeName: node-2
  securityContext: {sysctls: [{name: kernel.msgmax, value: "1"}]}
  containers: [{name: a, image: skiff-example/busybox:latest, command: [sleep, "60"]}]
"#;

/// Creates the pod `web` if it does not exist, and waits until it is ready. Several tests share
/// this pod, because only one pod can use its host ports.
fn ensure_web_pod(lab: &Lab) {
    if lab.kubectl_line("get pod web --ignore-not-found -o name").ok().is_empty() {
        lab.kubectl_with(&["apply", "-f", "-"], WEB_POD).ok();
    }
    lab.kubectl_line("wait --for=condition=Ready pod/web --timeout=60s").ok();
}

/// Returns a field from the status of the pod `web`. `path` is a JSONPath relative to `.status`.
fn web_pod_status(lab: &Lab, path: &str) -> String {
    lab.kubectl_line(&format!("get pod web -o jsonpath={{.status.{path}}}")).ok()
}

/// Runs a shell command in the pod `web`, and returns the output.
fn shell_in_web_pod(lab: &Lab, command: &str) -> String {
    lab.kubectl(&["exec", "web", "-c", "httpd", "--", "sh", "-c", command]).ok()
}

/// Fetches a web page with `curl` on the lab machine `from`. Returns `None` if the request fails.
fn fetch_page(lab: &Lab, from: &str, host: &str, port: u16) -> Option<String> {
    let url = format!("http://{host}:{port}/");
    let output = lab.exec(from, &["curl", "-s", "--max-time", "5", &url]);
    (output.code == 0).then(|| output.ok())
}

#[test]
fn host_ports_lead_to_the_pod_until_it_is_deleted() {
    let lab = LAB.get();
    ensure_web_pod(&lab);
    let node = web_pod_status(&lab, "hostIP");
    let served = Some("served".to_owned());
    assert_eq!(fetch_page(&lab, "node-2", &node, 8080), served, "from another node");
    assert_eq!(fetch_page(&lab, "node-1", &node, 8080), served, "from the node itself");
    assert_eq!(fetch_page(&lab, "node-1", "127.0.0.1", 8080), served, "over its loopback");
    assert_eq!(fetch_page(&lab, "node-1", "127.0.0.1", 8081), served, "on one address");
    assert_eq!(fetch_page(&lab, "node-1", &node, 8081), None, "on no other address");
    let limit = scaled(Duration::from_secs(5)).as_secs();
    let request_to_self =
        format!("printf 'GET / HTTP/1.0\r\n\r\n' | nc -w {limit} {node} 8080 | tail -n 1");
    assert_eq!(shell_in_web_pod(&lab, &request_to_self), "served", "from the pod to itself");

    lab.kubectl_line("delete pod web").ok();
    assert_eq!(fetch_page(&lab, "node-1", &node, 8080), None);
    let rules = lab.exec("node-1", &["nft", "list", "chain", "ip", "skiff-network", "host-ports"]);
    assert!(!rules.ok().contains("dnat"), "no rule is left");
}

#[test]
fn api_proxy_reaches_pods() {
    let lab = LAB.get();
    ensure_web_pod(&lab);
    // The API proxy must work although the master has no route into the pod network.
    let proxy = "/api/v1/namespaces/default/pods/http:web:80/proxy";
    let get = |path: &str| lab.kubectl_line(&format!("get --raw {path}"));
    assert_eq!(get(&format!("{proxy}/index.html")).ok(), "served");
    assert_eq!(get(proxy).ok(), "served", "after a redirect");
    assert!(get(&format!("{}/", proxy.replace("80", "81"))).refused().contains("refused"));
}

#[test]
fn the_limit_of_open_files_is_not_left_to_the_host() {
    let lab = LAB.get();
    ensure_web_pod(&lab);
    let id = web_pod_status(&lab, "containerStatuses[0].containerID").replace("docker://", "");
    let ulimits = docker(&["inspect", "-f", "{{json .HostConfig.Ulimits}}", &id]).ok();
    let soft = format!("\"Soft\":{}", shell_in_web_pod(&lab, "ulimit -n").trim());
    assert!(ulimits.contains("nofile") && ulimits.contains(&soft), "{ulimits} lacks {soft}");
}

#[test]
fn an_exec_probe_is_timed_from_its_start_to_its_exit() {
    let lab = LAB.get();
    let probes =
        [("child", "1", "sleep 3 & exit 0"), ("late", "1", "sleep 9"), ("small", "20m", ":")];
    let containers = probes.map(|(name, cpu, script)| {
        serde_json::json!({"name": name, "image": "skiff-example/busybox:latest",
            "imagePullPolicy": "Never", "command": ["sleep", "600"],
            "resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": cpu}},
            "readinessProbe": {"exec": {"command": ["sh", "-c", script]}, "periodSeconds": 1}})
    });
    lab.apply(&[serde_json::json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "probed"}, "spec": {"containers": containers}})]);
    let wait_for_text =
        |line: &str, text: &str| wait_until(text, || lab.kubectl_line(line).ok().contains(text));
    wait_for_text("get pod probed -o jsonpath={..ready}", "true false true");
    wait_for_text("describe pod probed", "sleep 9\" timed out after 1s");
    lab.kubectl_line("delete pod probed --now").ok();
}

#[test]
fn hostname_as_fqdn() {
    let lab = LAB.get();
    ensure_web_pod(&lab);
    assert_eq!(shell_in_web_pod(&lab, "hostname"), "h.sub.default.svc.cluster.local");
    assert_eq!(shell_in_web_pod(&lab, "cat /etc/hostname"), "h.sub.default.svc.cluster.local");
    assert!(
        shell_in_web_pod(&lab, "cat /etc/hosts").starts_with("# Kubernetes-managed hosts file.\n")
    );
}

#[test]
fn an_ephemeral_container_sees_the_processes_of_its_target() {
    let lab = LAB.get();
    ensure_web_pod(&lab);
    let debug = "debug web --image=skiff-example/busybox:latest --image-pull-policy=Never \
                 --target=httpd -c look -- ps";
    lab.kubectl(&debug.split_whitespace().collect::<Vec<_>>()).ok();
    wait_until("the added container ended", || {
        web_pod_status(&lab, "ephemeralContainerStatuses[0].state.terminated.exitCode") == "0"
    });
    assert!(lab.kubectl_line("logs web -c look").ok().contains("httpd -f -p 80"));
}

#[test]
fn in_place_resize_needs_no_restart() {
    let lab = LAB.get();
    ensure_web_pod(&lab);
    let resize = |cpu: &str| {
        let patch = format!(
            r#"{{"spec":{{"containers":[{{"name":"httpd","resources":{{"requests":{{"cpu":"{cpu}"}},"limits":{{"cpu":"{cpu}"}}}}}}]}}}}"#
        );
        lab.kubectl(&["patch", "pod", "web", "--subresource", "resize", "-p", &patch]).ok();
    };
    let limit = || web_pod_status(&lab, "containerStatuses[0].resources.limits.cpu");
    let quota = "cat /sys/fs/cgroup/cpu/cpu.cfs_quota_us 2>/dev/null || cut -d' ' -f1 /sys/fs/cgroup/cpu.max";
    resize("300m");
    wait_until("the new limit in the status", || limit() == "300m");
    assert_eq!(shell_in_web_pod(&lab, quota), "30000", "the kernel enforces it");
    resize("9000");
    wait_until("the resize is infeasible", || {
        web_pod_status(&lab, "conditions[?(@.type=='PodResizePending')].reason") == "Infeasible"
    });
    assert_eq!((shell_in_web_pod(&lab, quota).as_str(), limit().as_str()), ("30000", "300m"));
    resize("400m");
    wait_until("a feasible limit in the status", || limit() == "400m");
    assert_eq!(shell_in_web_pod(&lab, quota), "40000");
    assert_eq!(web_pod_status(&lab, "containerStatuses[0].restartCount"), "0");
}

#[test]
fn a_restarted_agent_adopts_running_pods() {
    let lab = LAB.get();
    ensure_web_pod(&lab);
    let node = web_pod_status(&lab, "hostIP");
    let served = Some("served".to_owned());
    let before = web_pod_status(&lab, "containerStatuses[*].containerID");
    lab.lab(&["kill", "node-1"]).ok();
    assert_eq!(fetch_page(&lab, "node-2", &node, 8080), served, "while no agent runs");
    lab.lab(&["start", "node-1"]).ok();
    lab.kubectl_line("wait --for=condition=Ready pod/web node/node-1 --timeout=60s").ok();
    eventually("the new agent", Duration::from_secs(60), || lab.kubectl_line("logs web").result());
    assert_eq!(fetch_page(&lab, "node-2", &node, 8080), served);
    assert_eq!(web_pod_status(&lab, "containerStatuses[*].containerID"), before);
    assert_eq!(web_pod_status(&lab, "containerStatuses[0].restartCount"), "0");
}

#[test]
fn forbidden_sysctls_are_rejected() {
    let lab = LAB.get();
    lab.kubectl_with(&["apply", "-f", "-"], FORBIDDEN_SYSCTL_POD).ok();
    wait_until("the rejection", || {
        lab.kubectl_line("get pod refused -o jsonpath={.status.phase}/{.status.reason}").ok()
            == "Failed/SysctlForbidden"
    });
}

/// The manifests of three pods that try to use too many resources, and of the pod `bystander`,
/// which must not be affected by them.
const GREEDY_PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: bystander}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: httpd
    image: skiff-example/busybox:latest
    imagePullPolicy: Never
    command: [sh, -c, "echo served > /tmp/index.html; exec httpd -f -p 8080 -h /tmp"]
    readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: hoarder}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: skiff-example/busybox:latest
    imagePullPolicy: Never
    command: [sh, -c, "dd if=/dev/zero of=/scratch/file bs=1M count=4; sleep 3600"]
    volumeMounts: [{name: scratch, mountPath: /scratch}]
  volumes: [{name: scratch, emptyDir: {sizeLimit: 1Mi}}]
---
apiVersion: v1
kind: Pod
metadata: {name: flood}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: skiff-example/busybox:latest
    imagePullPolicy: Never
    command: [sh, -c, "head -c 1000000 /dev/zero | tr '\\0' x >/tmp/x; for i in $(seq 100); do cat /tmp/x; done; echo; echo the end; sleep 3600"]
---
apiVersion: v1
kind: Pod
metadata: {name: bomb}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: skiff-example/busybox:latest
    imagePullPolicy: Never
    command: [sh, -c, "cat /sys/fs/cgroup/pids/pids.max 2>/dev/null || cat /sys/fs/cgroup/pids.max; bomb() { bomb | bomb & }; bomb; sleep 3600"]
    resources: {limits: {cpu: 500m, memory: 32Mi}}
"#;

/// Returns the resident memory (RSS) of a process, in bytes.
fn resident_memory_bytes(pid: u64) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

/// Returns the total size of a container's log file and of its rotated log files, in bytes.
fn log_bytes(container: &str) -> u64 {
    let inspected =
        docker(&["inspect", "-f", "{{.LogPath}}", container.trim_start_matches("docker://")]);
    let log = std::path::PathBuf::from(inspected.ok());
    let name = log.file_name().unwrap().to_str().unwrap();
    let files = std::fs::read_dir(log.parent().unwrap()).unwrap().map(Result::unwrap);
    let logs = files.filter(|file| file.file_name().to_str().unwrap().starts_with(name));
    logs.map(|file| file.metadata().unwrap().len()).sum()
}

#[test]
fn pods_that_exceed_their_limits_do_not_affect_others() {
    LAB.remove();
    let lab = Lab::up(1);
    let kubectl = |line: &str| lab.kubectl_line(line);
    let field = |pod: &str, path: &str| {
        kubectl(&format!("get pod {pod} -o jsonpath={{.status.{path}}}")).ok()
    };
    let machines = lab.machines();
    let node = machines.iter().find(|machine| machine["name"] == "node-1").unwrap();
    let agent_pid = node["pid"].as_u64().unwrap();
    lab.kubectl_with(&["apply", "-f", "-"], GREEDY_PODS).ok();
    kubectl("wait --for=condition=Ready pod/bystander pod/flood --timeout=60s").ok();

    step("a very long log is rotated, and the agent's memory does not grow with the log");
    let before = resident_memory_bytes(agent_pid);
    wait_until("the flood is over", || kubectl("logs flood --tail=1").ok() == "the end");
    let id = field("flood", "containerStatuses[0].containerID");
    let log_size = log_bytes(&id);
    assert!(log_size > 1 << 20, "some of it is kept: {log_size}");
    assert!(log_size <= 55 << 20, "{log_size} bytes are kept");
    assert!(kubectl("logs flood").ok().len() > 1 << 20);
    let grown = resident_memory_bytes(agent_pid).saturating_sub(before);
    assert!(grown < 16 << 20, "the agent has grown by {grown} bytes");

    step("a fork bomb stays within its limits");
    let [max_pids, max_threads] = ["pid_max", "threads-max"].map(|name| -> u64 {
        std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap().trim().parse().unwrap()
    });
    wait_until("the fork bomb has started", || !kubectl("logs bomb").stdout.is_empty());
    let first = kubectl("logs bomb").ok().lines().next().unwrap_or_default().to_owned();
    assert_eq!(first, (max_pids.min(max_threads) / 4).to_string(), "the kernel's limit");
    // This command returns only when all processes of the pod are gone, however many the fork bomb
    // has started.
    kubectl("delete pod bomb").ok();

    step("a pod that exceeds the limit of its volume is evicted with its files");
    wait_until("the pod `hoarder` is evicted", || field("hoarder", "reason") == "Evicted");
    assert_eq!(field("hoarder", "phase"), "Failed");
    let expected_message = r#"Usage of EmptyDir volume "scratch" exceeds the limit "1Mi". "#;
    assert_eq!(field("hoarder", "message"), expected_message.trim_end());
    let target = "conditions[?(@.type=='DisruptionTarget')].reason";
    assert_eq!(
        field("hoarder", target),
        "",
        "a pod that exceeds its limit is not a target of a disruption"
    );
    let uid = kubectl("get pod hoarder -o jsonpath={.metadata.uid}").ok();
    wait_until("its containers are gone", || {
        docker(&["ps", "-aq", "--filter", &format!("label=skiff.pod.uid={uid}")]).ok().is_empty()
    });
    assert!(kubectl("get events").ok().contains("Evicted"));

    step("the bystander is not affected");
    assert_eq!(field("bystander", "containerStatuses[0].restartCount"), "0");
    let ready = "conditions[?(@.type=='Ready')]";
    assert_eq!(field("bystander", &format!("{ready}.status")), "True");
    assert_eq!(
        kubectl("get node node-1 -o jsonpath={.status.conditions[?(@.type=='Ready')].status}").ok(),
        "True"
    );
    kubectl("delete pod --all").ok();
}

/// A template for a pod with a pod-level memory limit. Each container alone stays within the pod's
/// limits, but two containers together exceed them.
const POD_LEVEL_LIMIT_TEMPLATE: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 0
  resources: {limits: {memory: 96Mi}}
  containers: [CONTAINERS]
"#;

/// Returns the manifest of a pod that has a pod-level memory limit and the given number of
/// identical containers.
fn pod_with_identical_containers(
    name: &str,
    containers: usize,
    image: &str,
    command: &str,
) -> String {
    let command = serde_json::json!(["sh", "-c", command]);
    let container_yaml = |index| {
        format!("{{name: c{index}, image: {image}, imagePullPolicy: Never, command: {command}}}")
    };
    let container_list: Vec<_> = (0..containers).map(container_yaml).collect();
    POD_LEVEL_LIMIT_TEMPLATE.replace("NAME", name).replace("CONTAINERS", &container_list.join(", "))
}

#[test]
fn pod_limits_apply_to_the_sum_of_its_containers() {
    LAB.remove();
    let mut lab = Lab::planned();
    lab.set("SKIFF_POD_MAX_PIDS", "30");
    lab.begin(1, 1);
    let kubectl = |line: &str| lab.kubectl_line(line);
    let get = |pod: &str, path: &str| kubectl(&format!("get pod {pod} -o jsonpath={path}")).ok();
    let forks = "i=0; while [ $i -lt 20 ]; do sleep 3600 & i=$((i+1)); done; echo all; wait";
    let allocates = "exec python3 -c 'import time; x = bytearray(50 << 20); print(\"all\", flush=True); time.sleep(3600)'";
    let images = ["skiff-example/busybox:latest", "skiff-example/python:latest"];
    let pods = [(images[0], "forks", forks), (images[1], "takes", allocates)];
    for (image, name, command) in pods {
        for (suffix, containers) in [("one", 1), ("two", 2)] {
            let pod = pod_with_identical_containers(
                &format!("{name}-{suffix}"),
                containers,
                image,
                command,
            );
            lab.kubectl_with(&["apply", "-f", "-"], &pod).ok();
        }
    }

    step("one container stays within the limits");
    for pod in ["forks-one", "takes-one"] {
        wait_until("the container gets all the processes or memory that it needs", || {
            kubectl(&format!("logs {pod}")).stdout.trim() == "all"
        });
        assert_eq!(get(pod, "{.status.phase}"), "Running", "{pod}");
    }

    step("two containers exceed them");
    let ended = "{.status.containerStatuses[*].state.terminated.reason}";
    wait_until("a container cannot start enough processes", || {
        get("forks-two", ended).contains("Error")
    });
    let logs = kubectl("logs forks-two --all-containers").ok();
    assert!(logs.contains("can't fork"), "{logs}");
    wait_until("a container runs out of memory", || get("takes-two", ended).contains("OOMKilled"));

    step("their cgroups are removed");
    let uids = kubectl("get pod -o jsonpath={.items[*].metadata.uid}").ok();
    let count_cgroups = || {
        let mut find = std::process::Command::new("find");
        find.args(["/sys/fs/cgroup", "-type", "d"]);
        let folders = run(find, None).stdout;
        let belongs_to_pod = |cgroup: &&str| {
            let cgroup = cgroup.replace('_', "-");
            cgroup.contains("skiff") && uids.split(' ').any(|uid| cgroup.contains(uid))
        };
        folders.lines().filter(belongs_to_pod).count()
    };
    assert!(count_cgroups() > 0, "each has a cgroup");
    kubectl("delete pod --all").ok();
    wait_until("the cgroups are gone", || count_cgroups() == 0);
}
