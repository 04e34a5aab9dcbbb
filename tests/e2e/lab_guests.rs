//! Tests how a student runs self-written components in a lab: vacant machines, and the environment
//! of `skiff lab exec`.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use skiff_tests::{Lab, Output, containers_of, docker, eventually, run, skiff, step, words};

const LIMIT: Duration = Duration::from_secs(60);

/// A pod on node-2 that has a persistent volume.
const POD_WITH_VOLUME: &str = r#"---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: keeper}
spec:
  nodeSelector: {kubernetes.io/hostname: node-2}
  tolerations: [{operator: Exists}]
  terminationGracePeriodSeconds: 1
  containers:
    - name: keeper
      image: skiff-example/busybox
      imagePullPolicy: Never
      command: [sleep, "9999"]
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
"#;

/// Leaves behind what a node agent would: a container, a veth pair, a route, an address and an
/// nftables table. At the end, the script drops the environment of `lab exec`, and keeps running.
const GUEST_SCRIPT: &str = r#"
    docker --host "unix://$SKIFF_LAB_DOCKER_SOCKET" run --detach --network none \
        --label "$SKIFF_LAB_CONTAINER_LABEL" skiff-example/busybox sleep 9999
    ip link add guest0 type veth peer name guest1 || true
    ip route replace blackhole 192.0.2.0/24
    ip address replace 198.51.100.1/32 dev lo
    nft add table ip guest
    exec env -i sleep 9999"#;

/// A program that `lab exec` has started, in the place of a student's agent.
struct Guest {
    process: Child,
    label: String,
}

impl Guest {
    fn start(lab: &Lab, machine: &str) -> Self {
        let label = shell(lab, machine, "echo $SKIFF_LAB_CONTAINER_LABEL");
        let mut command = exec_command(lab, machine, GUEST_SCRIPT);
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
        let name_file = format!("/proc/{}/comm", process.id());
        let guest = Self { process, label };
        eventually("the end of the guest's script", LIMIT, || {
            let name = std::fs::read_to_string(&name_file).unwrap();
            if name == "sleep\n" { Ok(()) } else { Err(name) }
        });
        guest
    }

    fn is_running(&mut self) -> bool {
        self.process.try_wait().unwrap().is_none()
    }

    /// Returns the states of the containers that have the guest's label, such as `running`.
    fn container_states(&self) -> String {
        let filter = format!("label={}", self.label);
        docker(&["ps", "--all", "--filter", &filter, "--format", "{{.State}}"]).ok()
    }

    #[track_caller]
    fn assert_is_gone(&mut self) {
        assert!(!self.is_running());
        assert_eq!(self.container_states(), "");
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn run_lab_command(lab: &Lab, line: &str) -> Output {
    lab.lab(&words(line))
}

fn exec_command(lab: &Lab, machine: &str, script: &str) -> Command {
    let mut command = skiff(&["lab", "--dir"]);
    command.arg(lab.path()).args(["exec", machine, "--", "sh", "-ec", script]);
    command.env_remove("KUBECONFIG");
    command
}

#[track_caller]
fn shell(lab: &Lab, machine: &str, script: &str) -> String {
    run(exec_command(lab, machine, script), None).ok()
}

/// Returns a `skiff lab` command as a line for a shell.
fn lab_command_line(lab: &Lab, arguments: &str) -> String {
    let command = skiff(&[]);
    let program = command.get_program().display();
    format!("'{program}' lab --dir '{}' {arguments}", lab.path().display())
}

fn network_state(lab: &Lab, machine: &str) -> String {
    let script = "ip -brief address; ip -4 route show table all; ip rule; nft list tables";
    shell(lab, machine, script)
}

/// Returns the names of the vacant machines, and checks that Skiff runs on exactly the others.
#[track_caller]
fn vacant_names(lab: &Lab) -> String {
    let mut names = Vec::new();
    for machine in lab.machines() {
        assert_eq!(machine["vacant"] == true, machine["pid"].is_null(), "{machine}");
        if machine["vacant"] == true {
            names.push(machine["name"].as_str().unwrap().to_owned());
        }
    }
    names.join(" ")
}

/// Whether a machine answers packets from master-1. A closed port answers with a refusal.
fn answers_packets(lab: &Lab, machine_address: &str) -> bool {
    let url = format!("{machine_address}:9");
    let output = lab.exec("master-1", &["curl", "-v", "--max-time", "2", "--noproxy", "*", &url]);
    output.refused().contains("refused")
}

#[test]
fn a_vacant_node_is_left_to_its_guest_until_it_is_started() {
    let lab = Lab::up(2);
    lab.kubectl_with(&words("apply -f -"), POD_WITH_VOLUME).ok();
    lab.kubectl_line("wait --for=condition=Ready pod/keeper --timeout=90s").ok();
    lab.kubectl(&["exec", "keeper", "--", "sh", "-c", "echo kept > /data/file"]).ok();

    step("nothing of Skiff is left on a vacant node");
    assert!(run_lab_command(&lab, "vacate node-2 node-9").refused().contains("no machine node-9"));
    assert_eq!(vacant_names(&lab), "");
    run_lab_command(&lab, "vacate node-2").ok();
    assert_eq!(containers_of(&lab.path().join("node-2"), false), [""; 0]);
    let network = network_state(&lab, "node-2");
    assert!(!network.contains("skiff") && !network.contains("10.244."), "{network}");
    assert!(network.contains("172.29.1.2/16"), "{network}");

    step("other commands leave the guest alone");
    let mut guest = Guest::start(&lab, "node-2");
    for line in ["vacate node-2", "stop node-1 node-2", "kill node-2", "up --without job", "save"] {
        run_lab_command(&lab, line).ok();
    }
    assert_eq!(vacant_names(&lab), "node-2");
    assert!(guest.is_running());
    assert_eq!(guest.container_states(), "running");

    step("a new node routes directly to the vacant node, which answers no probes");
    run_lab_command(&lab, "add node").ok();
    let pod_range = lab.kubectl_line("get node node-2 -o jsonpath={.spec.podCIDR}").ok();
    for node in ["node-1", "node-3"] {
        eventually("the direct route", LIMIT, || {
            let route = shell(&lab, node, &format!("ip route show {pod_range}"));
            if route.contains("via 172.29.1.2 dev eth0") { Ok(()) } else { Err(route) }
        });
    }

    step("a power cut");
    run_lab_command(&lab, "kill --power node-2").ok();
    assert!(!guest.is_running());
    assert_eq!(guest.container_states(), "exited");
    assert!(!answers_packets(&lab, "172.29.1.2"));
    run_lab_command(&lab, "vacate node-2").ok();
    eventually("the link", LIMIT, || {
        answers_packets(&lab, "172.29.1.2").then_some(()).ok_or("no answer".to_owned())
    });

    step("a reset removes the guest, and keeps the vacancy");
    let mut guest = Guest::start(&lab, "node-2");
    run_lab_command(&lab, "reset").ok();
    guest.assert_is_gone();
    assert_eq!(vacant_names(&lab), "node-2");

    step("a start removes the guest, and keeps a partition and the volume");
    let mut guest = Guest::start(&lab, "node-2");
    run_lab_command(&lab, "partition node-2").ok();
    run_lab_command(&lab, "start node-2").ok();
    guest.assert_is_gone();
    let network = network_state(&lab, "node-2");
    for leftover in ["guest", "192.0.2.0", "198.51.100.1"] {
        assert!(!network.contains(leftover), "{network}");
    }
    assert!(!answers_packets(&lab, "172.29.1.2"));
    run_lab_command(&lab, "heal").ok();
    lab.wait("the volume", LIMIT, &words("exec keeper -- cat /data/file"), |text| text == "kept");

    step("the removal of a machine and of the lab");
    let mut guest = Guest::start(&lab, "node-1");
    run_lab_command(&lab, "remove node-1").ok();
    guest.assert_is_gone();
    let mut guest = Guest::start(&lab, "master-1");
    run_lab_command(&lab, "down").ok();
    guest.assert_is_gone();
    assert!(!lab.path().exists());
}

#[test]
fn all_machines_can_be_vacant() {
    let lab = Lab::up_with(3, 1);
    lab.kubectl_line("create configmap kept").ok();
    run_lab_command(&lab, "save").ok();

    step("two of three masters still serve");
    run_lab_command(&lab, "vacate master-1").ok();
    run_lab_command(&lab, "up").ok();
    assert_eq!(vacant_names(&lab), "master-1");
    shell(&lab, "master-1", "kubectl get configmap kept");

    step("`lab up` finishes an interrupted vacate");
    std::fs::write(lab.path().join("node-1.vacant"), "cleaning\n").unwrap();
    assert!(lab.exec("node-1", &["true"]).stderr.contains("has not finished"));
    run_lab_command(&lab, "up").ok();
    assert_eq!(vacant_names(&lab), "master-1 node-1");

    step("without a master");
    let all = "master-1 master-2 master-3 node-1";
    run_lab_command(&lab, &format!("vacate {all}")).ok();
    let mut guest = Guest::start(&lab, "master-1");
    run_lab_command(&lab, "up").ok();
    for line in ["add node", "reset"] {
        let error = run_lab_command(&lab, line).refused();
        assert!(error.contains("lab start master-1 master-2 master-3"), "{error}");
    }
    assert_eq!(vacant_names(&lab), all);

    run_lab_command(&lab, "start node-1 master-3 master-2 master-1").ok();
    guest.assert_is_gone();
    lab.wait_for_machines(LIMIT);
    lab.wait("the data", LIMIT, &words("get configmap kept"), |_| true);
}

#[test]
fn lab_exec_describes_the_machine_and_passes_signals_on() {
    let lab = Lab::up(1);
    let script = "echo $SKIFF_LAB_MACHINE $SKIFF_LAB_ADDRESS; test -S $SKIFF_LAB_DOCKER_SOCKET";
    assert_eq!(shell(&lab, "node-1", script), "node-1 172.29.1.1");
    assert_eq!(shell(&lab, "node-1", "kubectl get nodes -o name"), "node/node-1");
    let kubeconfig = shell(&lab, "node-1", "echo $SKIFF_LAB_KUBECONFIG");
    assert_eq!(std::fs::metadata(&kubeconfig).unwrap().permissions().mode() & 0o777, 0o600);

    step("only the lab's own kubeconfig is replaced");
    for (given, expected) in [(lab.kubeconfig(), kubeconfig.as_str()), ("/own".into(), "/own")] {
        let mut command = exec_command(&lab, "node-1", "echo $KUBECONFIG");
        command.env("KUBECONFIG", given);
        assert_eq!(run(command, None).ok(), expected);
    }

    step("a nested `lab exec` replaces the kubeconfig of the outer one");
    let nested = lab_command_line(&lab, "exec master-1 -- printenv KUBECONFIG");
    assert_eq!(shell(&lab, "node-1", &nested), shell(&lab, "master-1", "echo $KUBECONFIG"));

    step("the user's default kubeconfig is kept only if it names a server in the lab");
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join(".kube")).unwrap();
    for (source, expected) in [(lab.kubeconfig(), &*kubeconfig), ((&kubeconfig).into(), "")] {
        std::fs::copy(source, home.path().join(".kube/config")).unwrap();
        let mut command = exec_command(&lab, "node-1", "echo $KUBECONFIG");
        command.env("HOME", home.path());
        assert_eq!(run(command, None).ok(), expected);
    }

    step("a signal reaches the command");
    let mut guest = Guest::start(&lab, "node-1");
    let mut kill = Command::new("kill");
    kill.args(["-TERM", &guest.process.id().to_string()]);
    run(kill, None).ok();
    assert_eq!(guest.process.wait().unwrap().signal(), Some(15));

    step("`lab vacate` removes the containers of an earlier guest");
    assert_eq!(guest.container_states(), "running");
    run_lab_command(&lab, "vacate node-1").ok();
    guest.assert_is_gone();
}

#[test]
fn lab_down_on_a_machine_spares_its_pipeline_and_the_users_files() {
    let lab = Lab::up(0);
    let own_file = lab.path().join("master-1.kubeconfig");
    std::fs::write(&own_file, "mine").unwrap();

    let down = lab_command_line(&lab, "down 2>&1 | cat | cat");
    let report = shell(&lab, "master-1", &down);
    assert!(report.contains("removed the lab"), "{report}");
    assert_eq!(std::fs::read_to_string(&own_file).unwrap(), "mine");
    std::fs::remove_file(&own_file).unwrap();
}

#[test]
fn a_lab_without_nodes_does_not_need_docker_after_lab_exec() {
    let dir = tempfile::tempdir().unwrap();
    let stale_socket = dir.path().join("docker.sock");
    drop(UnixListener::bind(&stale_socket).unwrap());
    let lab = Lab::up(0);
    lab.lab(&["up", "--docker-socket", stale_socket.to_str().unwrap()]).ok();

    lab.exec("master-1", &["true"]).ok();
    run_lab_command(&lab, "kill --power master-1").ok();
    run_lab_command(&lab, "up").ok();
    run_lab_command(&lab, "down").ok();
}
