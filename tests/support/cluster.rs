//! Starts and removes clusters for tests. A cluster is either a single `skiff up` or a lab of
//! several machines.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::command::skiff_at;
use crate::read_back::register_started_cluster;
use crate::{Output, eventually, kubectl_in, read_back, run, scaled, scaled_words, skiff, words};

/// The timeout for starting `skiff up`, which is long enough for a busy machine. The benchmarks in
/// `bench/` measure the usual start time.
const START_LIMIT: Duration = Duration::from_secs(60);

/// A single-machine cluster: one `skiff up` process, in the host's network namespace or in another
/// network namespace.
pub struct Cluster {
    dir: TempDir,
    namespace: Option<String>,
    port: u16,
    process: Option<Child>,
    /// The environment variables for the next start of the process, such as `SKIFF_CLUSTER_CIDR`.
    pub variables: Vec<(&'static str, String)>,
    /// The line that `skiff up` printed when the cluster was ready.
    pub ready_line: String,
}

impl Cluster {
    /// Starts a cluster in a new temporary directory.
    pub fn up() -> Self {
        Self::up_where(None, Vec::new())
    }

    /// Starts a cluster in a network namespace (`ip netns`).
    pub fn up_in(namespace: &str) -> Self {
        Self::up_where(Some(namespace.to_owned()), Vec::new())
    }

    /// Starts a cluster with these environment variables, and in the network namespace `namespace`
    /// if that is given.
    pub fn up_where(namespace: Option<String>, variables: Vec<(&'static str, String)>) -> Self {
        crate::need_root();
        let dir =
            tempfile::Builder::new().prefix("skiff-e2e-").tempdir().expect("a temporary directory");
        let port = crate::free_port();
        let ready_line = String::new();
        let mut cluster = Self { dir, namespace, port, process: None, variables, ready_line };
        cluster.start();
        register_started_cluster(cluster.kubeconfig(), cluster.namespace.clone());
        cluster
    }

    /// Starts or restarts the `skiff up` process, and waits until the cluster is ready.
    pub fn start(&mut self) {
        self.start_at(self.data_dir());
    }

    /// Works like [`Self::start`], but passes `data_dir`, which is another path to the same data
    /// directory.
    pub fn start_at(&mut self, data_dir: PathBuf) {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join("skiff.log"))
            .expect("the log");
        let mut process = self
            .command_at(data_dir)
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .expect("skiff starts");
        let stdout = BufReader::new(process.stdout.take().expect("it is piped"));
        self.process = Some(process);
        let (line_tx, line_rx) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                // Sending fails once the test has stopped reading lines, which does no harm.
                let _ = line_tx.send(line);
            }
        });
        match line_rx.recv_timeout(scaled(START_LIMIT)) {
            Ok(line) if line.starts_with("skiff: ready in ") => self.ready_line = line,
            other => panic!("skiff up is not ready: {other:?}\n{}", self.log()),
        }
    }

    /// Returns the `skiff up` command that starts this cluster.
    pub fn command(&self) -> Command {
        self.command_at(self.data_dir())
    }

    fn command_at(&self, data_dir: PathBuf) -> Command {
        let mut command = skiff(&[
            "up",
            "--node-name",
            "solo",
            "--api-port",
            &self.port.to_string(),
            "--data-dir",
        ]);
        command.arg(data_dir);
        // Let the master believe that it is noon, so that no nightly backup disturbs a test.
        let now = std::time::UNIX_EPOCH.elapsed().expect("the clock is after 1970");
        let hours_after_noon = (now.as_secs() / 3600 % 24).cast_signed() - 12;
        command.env("TZ", format!("NOON{hours_after_noon}"));
        self.in_cluster_namespace(command)
    }

    /// Returns `command` with the cluster's environment variables, wrapped so that it runs in the
    /// cluster's network namespace.
    fn in_cluster_namespace(&self, mut command: Command) -> Command {
        command.envs(self.variables.iter().cloned());
        let Some(namespace) = &self.namespace else { return command };
        let mut entered = Command::new("nsenter");
        entered.arg(format!("--net=/run/netns/{namespace}"));
        entered.arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => entered.env(name, value),
                None => entered.env_remove(name),
            };
        }
        entered
    }

    /// Returns the cluster's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the path of the administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.data_dir().join("admin.kubeconfig")
    }

    /// The API server's port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the process ID of `skiff up`.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("it runs").id()
    }

    /// Runs `kubectl` against this cluster.
    pub fn kubectl(&self, arguments: &[&str]) -> Output {
        run(self.in_cluster_namespace(kubectl_in(&self.kubeconfig(), arguments)), None)
    }

    /// Runs `skiff` with this cluster's data directory.
    pub fn skiff(&self, arguments: &[&str]) -> Output {
        let mut command = skiff(arguments);
        command.env("SKIFF_DATA_DIR", self.data_dir());
        run(self.in_cluster_namespace(command), None)
    }

    /// Runs `kubectl` with `input` on its standard input.
    pub fn kubectl_with(&self, arguments: &[&str], input: &str) -> Output {
        run(self.in_cluster_namespace(kubectl_in(&self.kubeconfig(), arguments)), Some(input))
    }

    /// Sends a signal to `skiff up`, and waits until the process has exited. Returns the exit code,
    /// or `None` if the signal killed the process.
    pub fn end(&mut self, signal: Signal) -> Option<i32> {
        self.read_back().expect("no panics, no damaged objects");
        let mut process = self.process.take().expect("it runs");
        kill(Pid::from_raw(process.id().cast_signed()), signal).expect("it can be signalled");
        process.wait().expect("it ends").code()
    }

    /// Removes the cluster with `skiff down`.
    pub fn down(&mut self) -> Output {
        let read = self.read_back();
        let mut command = skiff(&["down", "--purge", "--data-dir"]);
        command.arg(self.data_dir());
        let output = run(self.in_cluster_namespace(command), None);
        if let Some(mut process) = self.process.take() {
            process.wait().expect("it ends");
        }
        read.expect("no panics, no damaged objects");
        output
    }

    /// Returns the log of the `skiff up` process.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("skiff.log")).unwrap_or_default()
    }

    fn read_back(&self) -> Result<(), String> {
        // If the cluster is stopped, there is nothing to do, because `end` has already read the
        // objects back.
        self.process
            .as_ref()
            .map_or(Ok(()), |_| read_back(&self.kubeconfig(), self.namespace.as_deref()))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let tail: Vec<&str> = log.lines().rev().take(60).collect();
            eprintln!(
                "skiff's log, the last lines:\n{}",
                tail.into_iter().rev().collect::<Vec<_>>().join("\n")
            );
            eprintln!("{}", describe_cluster(&self.kubeconfig()));
        }
        let output = self.down();
        if output.code != 0 {
            eprintln!("clean-up failed: {}", output.stderr);
        }
    }
}

/// A cluster of simulated machines that `skiff lab` runs. The lab is removed when this value is
/// dropped.
pub struct Lab {
    dir: TempDir,
    variables: Vec<(&'static str, String)>,
    /// The line that `skiff lab up` printed when the lab was ready.
    pub ready_line: String,
}

impl Lab {
    /// Starts a lab of one master and `nodes` nodes.
    pub fn up(nodes: u32) -> Self {
        Self::up_with(1, nodes)
    }

    /// Starts a lab with the given numbers of masters and nodes.
    pub fn up_with(masters: u32, nodes: u32) -> Self {
        let mut lab = Self::planned();
        lab.begin(masters, nodes);
        lab
    }

    /// Returns a lab that is not started yet, so that a test can first prepare its directory.
    pub fn planned() -> Self {
        crate::need_root();
        let dir =
            tempfile::Builder::new().prefix("skiff-lab-").tempdir().expect("a temporary directory");
        Self { dir, variables: Vec::new(), ready_line: String::new() }
    }

    /// Sets an environment variable for the lab's machines, such as `SKIFF_EVICTION_HARD`.
    pub fn set(&mut self, name: &'static str, value: impl Into<String>) {
        self.variables.push((name, value.into()));
    }

    /// Starts the lab with the given numbers of masters and nodes.
    pub fn begin(&mut self, masters: u32, nodes: u32) {
        let masters = masters.to_string();
        let nodes = nodes.to_string();
        let output = self.lab(&["up", "--masters", &masters, "--nodes", &nodes]);
        assert_eq!(output.code, 0, "lab up failed: {}\n{}", output.stderr, self.log_tails());
        self.ready_line = output.ok();
        register_started_cluster(self.kubeconfig(), None);
    }

    /// The lab's directory.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("lab")
    }

    /// Runs `skiff lab …` for this lab.
    pub fn lab(&self, arguments: &[&str]) -> Output {
        self.lab_of(Path::new(skiff(&[]).get_program()), arguments)
    }

    /// Works like [`Self::lab`], but runs the `skiff` binary at `program`. Machines that the
    /// command starts also run that binary.
    pub fn lab_of(&self, program: &Path, arguments: &[&str]) -> Output {
        let mut command = skiff_at(program, &["lab", "--dir"]);
        command.arg(self.path()).args(scaled_words(arguments));
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
        let read = if arguments == ["down"] { read_back(&self.kubeconfig(), None) } else { Ok(()) };
        let output = run(command, None);
        read.expect("no panics, no damaged objects");
        output
    }

    /// Runs a command on one machine.
    pub fn exec(&self, machine: &str, words: &[&str]) -> Output {
        self.lab(&[&["exec", machine, "--"], words].concat())
    }

    /// Returns the lab's machines, as `skiff lab status -o json` shows them.
    pub fn machines(&self) -> Vec<Value> {
        let text = self.lab(&["status", "-o", "json"]).ok();
        let status: Value = serde_json::from_str(&text).expect("the status is JSON");
        status["machines"].as_array().expect("machines are a list").clone()
    }

    /// Returns the path of the administrator's kubeconfig, which works on the host.
    pub fn kubeconfig(&self) -> PathBuf {
        self.path().join("admin.kubeconfig")
    }

    /// Runs `kubectl` on the host.
    pub fn kubectl(&self, arguments: &[&str]) -> Output {
        run(kubectl_in(&self.kubeconfig(), arguments), None)
    }

    /// Runs `kubectl` on the host with `input` on its standard input.
    pub fn kubectl_with(&self, arguments: &[&str], input: &str) -> Output {
        run(kubectl_in(&self.kubeconfig(), arguments), Some(input))
    }

    /// Runs `kubectl` on the host. `line` contains the arguments, separated by spaces.
    pub fn kubectl_line(&self, line: &str) -> Output {
        self.kubectl(&words(line))
    }

    /// Creates or updates objects with `kubectl apply`.
    #[track_caller]
    pub fn apply(&self, objects: &[Value]) {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        self.kubectl_with(&["apply", "-f", "-"], &list.to_string()).ok();
    }

    /// Waits until all machines are ready.
    #[track_caller]
    pub fn wait_for_machines(&self, limit: Duration) {
        eventually("all machines", limit, || {
            let machines = self.machines();
            let ready = machines.iter().all(|machine| machine["ready"] == true);
            if ready { Ok(()) } else { Err(format!("{machines:?}")) }
        });
    }

    /// Repeats a `kubectl` command until `accept` returns true for its output, and returns that
    /// output.
    #[track_caller]
    pub fn wait(
        &self,
        what: &str,
        limit: Duration,
        arguments: &[&str],
        accept: impl Fn(&str) -> bool,
    ) -> String {
        eventually(what, limit, || {
            let output = self.kubectl(arguments).result()?;
            if accept(&output) { Ok(output) } else { Err(output) }
        })
    }

    fn log_tails(&self) -> String {
        let mut text = String::new();
        for entry in std::fs::read_dir(self.path()).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                text.push_str(&format!("== {}\n{}\n", path.display(), last_log_lines(&path)));
            }
        }
        text
    }
}

/// Lists a cluster's main objects and its Events, for the output of a failed test.
fn describe_cluster(kubeconfig: &Path) -> String {
    // Without a kubeconfig, kubectl would connect to any server that listens on localhost:8080.
    if !kubeconfig.exists() {
        return String::new();
    }
    let run_kubectl = |line: &str| {
        let output = run(kubectl_in(kubeconfig, &words(line)), None);
        format!("== kubectl {line}\n{}{}\n", output.stdout, output.stderr)
    };
    [
        "get nodes,pods,deployments,replicasets -A -o wide --request-timeout=5s",
        "get events -A --sort-by=.metadata.creationTimestamp --request-timeout=5s",
    ]
    .map(run_kubectl)
    .concat()
}

fn last_log_lines(path: &Path) -> String {
    let log = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = log.lines().rev().take(40).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the lab's logs, the last lines:\n{}", self.log_tails());
            eprintln!("{}", describe_cluster(&self.kubeconfig()));
        }
        let output = self.lab(&["down"]);
        if output.code != 0 {
            eprintln!("clean-up failed: {}", output.stderr);
        }
    }
}
