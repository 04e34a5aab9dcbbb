//! Tests `skiff server --store etcd://…`, which runs Skiff's API server with Debian's etcd as the
//! store.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skiff_tests::{Output, eventually, free_port, kubectl_in, read_back, run, skiff, step};

const LIMIT: Duration = Duration::from_secs(60);

/// A process that is killed at the end of the test.
struct ProcessKilledOnDrop(Child);

impl ProcessKilledOnDrop {
    fn start(mut command: Command) -> Self {
        Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }

    fn signal_and_wait(&mut self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for ProcessKilledOnDrop {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn etcd_command(dir: &Path, port: u16) -> Command {
    let mut command = Command::new("etcd");
    let client = format!("http://127.0.0.1:{port}");
    let peer = format!("http://127.0.0.1:{}", free_port());
    command
        .args(["--name", "test", "--data-dir", dir.to_str().unwrap()])
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &format!("test={peer}")]);
    command
}

fn server_command(dir: &Path, port: u16, etcd_port: u16) -> Command {
    let mut command = skiff(&["server", "--data-dir", dir.to_str().unwrap()]);
    command.args(["--api-port", &port.to_string()]);
    command.args(["--store", &format!("etcd://127.0.0.1:{etcd_port}")]);
    command
}

fn kubectl(data_dir: &Path, words: &str) -> Output {
    let words: Vec<_> = words.split(' ').collect();
    run(kubectl_in(&data_dir.join("admin.kubeconfig"), &words), None)
}

fn wait_until_ready(data_dir: &Path) {
    eventually("the server is ready", LIMIT, || kubectl(data_dir, "get --raw /readyz").result());
}

#[test]
fn etcd_as_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    let etcd_port = free_port();

    step("without etcd, the server reports an error and exits");
    let refused = run(server_command(&data_dir, free_port(), etcd_port), None).refused();
    assert!(refused.contains(&etcd_port.to_string()) && refused.lines().count() == 1, "{refused}");

    step("with etcd, API server and controllers work");
    let _etcd = ProcessKilledOnDrop::start(etcd_command(&dir.path().join("etcd"), etcd_port));
    eventually("etcd listens", LIMIT, || {
        std::net::TcpStream::connect(("127.0.0.1", etcd_port)).map_err(|error| error.to_string())
    });
    let mut first = ProcessKilledOnDrop::start(server_command(&data_dir, free_port(), etcd_port));
    wait_until_ready(&data_dir);
    kubectl(&data_dir, "create namespace shop").ok();
    eventually("the namespace's default ServiceAccount", LIMIT, || {
        kubectl(&data_dir, "get serviceaccount default -n shop").result()
    });
    assert!(!data_dir.join("store").exists());
    let backup = dir.path().join("backup");
    let mut command = skiff(&["backup", backup.to_str().unwrap(), "--data-dir"]);
    command.arg(&data_dir);
    assert!(run(command, None).ok().starts_with("skiff: backup of "));

    step("a second server with the same keys takes over");
    let other = dir.path().join("other");
    std::fs::create_dir(&other).unwrap();
    let mut copy_keys = Command::new("cp");
    copy_keys.arg("-a").arg(data_dir.join("pki")).arg(&other);
    run(copy_keys, None).ok();
    let port = free_port();
    let _second = ProcessKilledOnDrop::start(server_command(&other, port, etcd_port));
    wait_until_ready(&other);
    kubectl(&other, "delete configmap skiff-cluster -n kube-public --wait=false").ok();
    eventually("the cluster's ConfigMap lists the second server", LIMIT, || {
        let output =
            kubectl(&other, "get configmap skiff-cluster -n kube-public -o yaml").result()?;
        if output.contains(&format!(":{port}")) { Ok(()) } else { Err(output) }
    });
    let status = run(skiff(&["status", "--data-dir", other.to_str().unwrap()]), None).ok();
    assert!(status.contains("store     etcd"), "{status}");
    first.signal_and_wait(Signal::SIGKILL);
    kubectl(&other, "get namespace shop").ok();
    kubectl(&other, "create namespace again").ok();
    eventually("the second server runs the controllers", LIMIT, || {
        kubectl(&other, "get serviceaccount default -n again").result()
    });
    read_back(&other.join("admin.kubeconfig"), None).unwrap();
}

#[test]
fn a_data_directory_refuses_another_store() {
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name);
    let [cluster_etcd, other_etcd] = [free_port(), free_port()];
    let _etcds = [cluster_etcd, other_etcd].map(|port| {
        let running = ProcessKilledOnDrop::start(etcd_command(&path_of(&port.to_string()), port));
        eventually("etcd listens", LIMIT, || {
            std::net::TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string())
        });
        running
    });
    let master = |name: &str, etcd: Option<u16>| {
        let mut command = skiff(&["server", "--api-port", &free_port().to_string(), "--data-dir"]);
        command
            .arg(path_of(name))
            .args(etcd.map(|port| format!("--store=etcd://127.0.0.1:{port}")));
        command
    };
    let assert_starts = |name, etcd| {
        let mut running = ProcessKilledOnDrop::start(master(name, etcd));
        wait_until_ready(&path_of(name));
        read_back(&path_of(name).join("admin.kubeconfig"), None).unwrap();
        running.signal_and_wait(Signal::SIGTERM);
    };
    let assert_refuses = |name, etcd, expected| {
        let error = run(master(name, etcd), None).refused();
        assert!(error.contains(expected) && error.contains("store.json"), "{expected}: {error}");
    };
    assert_starts("built-in", None);
    assert_refuses("built-in", Some(cluster_etcd), "leave --store out");
    std::fs::write(path_of("built-in/store.json"), r#"{"member": 1, "group": "1"}"#).unwrap();
    assert_refuses("built-in", Some(cluster_etcd), "holds no cluster");

    assert_starts("a", Some(cluster_etcd));
    for step_name in ["with a marker", "without one, as early versions left it"] {
        step(step_name);
        assert_refuses("a", None, "has its state in etcd");
        assert_refuses("a", Some(other_etcd), "holds no cluster");
        for file in ["a/store.json", "a/store.known"] {
            std::fs::remove_file(path_of(file)).unwrap();
        }
    }
    assert_starts("a", Some(cluster_etcd));

    step("a master switches to another etcd, and then refuses the etcd of its former cluster");
    std::fs::remove_file(path_of("a/store.json")).unwrap();
    assert_starts("a", Some(other_etcd));
    assert_refuses("a", Some(cluster_etcd), "holds another cluster");
}
