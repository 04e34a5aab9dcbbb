//! Runs a lab in which each node has its own Docker daemon. A test can stop, pause and kill these
//! daemons, and can give each daemon different images.

use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use skiff_lab::Machine;
use tempfile::TempDir;

use crate::{Lab, Output, SmallDisk, eventually, run, scaled, skiff};

/// The timeout for starting a Docker daemon.
const START_LIMIT: Duration = Duration::from_secs(60);

/// A lab with one master, in which each node has its own Docker daemon.
pub struct Dockers {
    // `lab` must be dropped before `nodes`, because the lab's clean-up needs the Docker daemons.
    lab: Lab,
    nodes: Vec<Dockerd>,
    _dir: TempDir,
}

impl Dockers {
    /// Starts the lab. `live_restore` has one entry for each node, which says whether containers
    /// keep running when the node's Docker daemon stops.
    pub fn up(live_restore: &[bool]) -> Self {
        let mut dockers = Self::planned(live_restore, None);
        dockers.begin(1, u32::try_from(live_restore.len()).expect("a few nodes"));
        dockers
    }

    /// Starts the Docker daemons, but not the lab. If `disk` is a size in MiB, each daemon gets its
    /// own disk of that size.
    pub fn planned(live_restore: &[bool], disk: Option<u32>) -> Self {
        let lab = Lab::planned();
        let dir = tempfile::Builder::new().prefix("skiff-docker-").tempdir().expect("a directory");
        let socket = format!("{}/{{node}}/docker.sock", dir.path().display());
        let count = u32::try_from(live_restore.len()).expect("a few nodes");
        let program = PathBuf::from(skiff(&[]).get_program());
        // Create the lab's network first, because the Docker daemons run in the nodes' network
        // namespaces.
        let size = skiff_lab::Size { masters: 1, nodes: count, hollow: 0 };
        let planned = skiff_lab::Lab::create(&lab.path(), size, Some(&socket), &program);
        let planned = planned.expect("a plan");
        planned.ensure_network().expect("the lab's network");
        let mut nodes: Vec<Dockerd> = planned
            .plan
            .nodes()
            .zip(live_restore)
            .map(|(node, live)| Dockerd::new(dir.path(), node, &json!({"live-restore": live})))
            .collect();
        for node in &mut nodes {
            node.disk =
                disk.map(|mebibytes| SmallDisk::mount(&node.directory.join("data"), mebibytes));
            node.start();
        }
        Self { lab, nodes, _dir: dir }
    }

    /// The Docker daemon of `node-NUMBER`.
    pub fn docker(&mut self, number: usize) -> &mut Dockerd {
        &mut self.nodes[number - 1]
    }

    /// Runs `docker` against the daemon of `node-NUMBER`.
    pub fn docker_on(&self, number: usize, arguments: &[&str]) -> Output {
        self.nodes[number - 1].docker(arguments)
    }
}

impl Deref for Dockers {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        &self.lab
    }
}

impl DerefMut for Dockers {
    fn deref_mut(&mut self) -> &mut Lab {
        &mut self.lab
    }
}

impl Drop for Dockers {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.resume();
            if !node.is_running()
                && let Err(error) = node.try_start()
            {
                eprintln!("{error}");
            }
        }
        if std::thread::panicking() {
            for node in &self.nodes {
                let log = node.log();
                let last: Vec<&str> = log.lines().rev().take(20).collect();
                let last = last.into_iter().rev().collect::<Vec<_>>().join("\n");
                eprintln!("== {}/log\n{last}", node.directory.display());
            }
        }
    }
}

/// A Docker daemon in the network namespace of a node.
pub struct Dockerd {
    directory: PathBuf,
    namespace: String,
    process: Option<Child>,
    disk: Option<SmallDisk>,
}

impl Dockerd {
    /// Prepares a daemon with `config` as its `daemon.json`, but does not start it. The daemon's
    /// socket and log are in `dir/NODE`.
    pub fn new(dir: &Path, node: &Machine, config: &Value) -> Self {
        let directory = dir.join(&node.name);
        std::fs::create_dir_all(&directory).expect("a directory");
        // The daemon needs its own configuration file, because Docker rejects options that are both
        // in the host's file and in its flags.
        std::fs::write(directory.join("daemon.json"), config.to_string()).expect("its settings");
        Self { directory, namespace: node.namespace.clone(), process: None, disk: None }
    }

    fn socket(&self) -> String {
        format!("unix://{}/docker.sock", self.directory.display())
    }

    /// Starts or restarts the daemon, and waits until it responds.
    pub fn start(&mut self) {
        self.try_start().expect("a Docker");
    }

    fn try_start(&mut self) -> Result<(), String> {
        let path = |name: &str| self.directory.join(name);
        let log = File::options().create(true).append(true).open(path("log")).expect("its log");
        // Remove the PID file that a killed daemon leaves, because another process may have that
        // PID now.
        let _ = std::fs::remove_file(path("pid"));
        let mut command = self.beside("dockerd");
        command.args(["--host", &self.socket()]);
        command.arg("--config-file").arg(path("daemon.json"));
        command.arg("--data-root").arg(path("data"));
        command.arg("--exec-root").arg(path("exec"));
        command.arg("--pidfile").arg(path("pid"));
        // All Docker daemons share the host's containerd, if the host has one. So each daemon gets
        // its own containerd namespaces.
        command.args(["--containerd-namespace", &self.namespace]);
        command.args(["--containerd-plugins-namespace", &format!("{}-plugins", self.namespace)]);
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("its log")).stderr(log);
        self.process = Some(command.spawn().expect("dockerd starts"));
        let deadline = Instant::now() + scaled(START_LIMIT);
        while Instant::now() < deadline && self.is_running() {
            if self.docker(&["version"]).code == 0 {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Err(format!("Docker does not answer: {}", self.log()))
    }

    /// Returns a command that runs `program` in the network namespace of this daemon's node.
    pub fn beside(&self, program: &str) -> Command {
        skiff_lab::process::command(&self.namespace, Path::new(program))
            .expect("the node's namespace")
    }

    /// Returns whether the daemon's process is running.
    fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| matches!(process.try_wait(), Ok(None)))
    }

    /// Stops the daemon with SIGTERM, as an upgrade of Docker would.
    pub fn stop(&mut self) {
        self.signal_and_wait(Signal::SIGTERM);
    }

    /// Kills the daemon, and waits until its containerd has exited. Otherwise the next daemon would
    /// use the old containerd.
    pub fn kill(&mut self) {
        let containerd_pid =
            std::fs::read_to_string(self.directory.join("exec/containerd/containerd.pid"));
        self.signal_and_wait(Signal::SIGKILL);
        // If the host has a containerd, Docker does not start its own, and there is no PID file.
        let Ok(pid) = containerd_pid else { return };
        let process = PathBuf::from(format!("/proc/{}", pid.trim()));
        eventually("containerd ends", START_LIMIT, || {
            if process.exists() { Err(format!("{} is there", process.display())) } else { Ok(()) }
        });
    }

    /// Suspends the daemon.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP);
    }

    /// Resumes the daemon.
    pub fn resume(&self) {
        self.signal(Signal::SIGCONT);
    }

    fn signal(&self, signal: Signal) {
        let Some(process) = &self.process else { return };
        match kill(Pid::from_raw(process.id().cast_signed()), signal) {
            // The daemon may have exited already.
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(error) => panic!("cannot signal Docker: {error}"),
        }
    }

    fn signal_and_wait(&mut self, signal: Signal) {
        self.signal(signal);
        if let Some(mut process) = self.process.take() {
            process.wait().expect("it ends");
        }
    }

    /// Runs `docker` against this daemon.
    pub fn docker(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new("docker");
        command.args(["--host", &self.socket()]).args(arguments);
        run(command, None)
    }

    /// Copies an image from the host's Docker daemon into this daemon.
    pub fn give(&self, image: &str) {
        let mut command = Command::new("sh");
        command.args(["-c", "docker save \"$1\" | docker --host \"$2\" load", "give", image]);
        command.arg(self.socket());
        run(command, None).ok();
    }

    /// Lists all containers of this daemon as sorted lines. `format` is a template for
    /// `docker ps --format`.
    pub fn containers(&self, format: &str) -> Vec<String> {
        let output = self.docker(&["ps", "--all", "--no-trunc", "--format", format]).ok();
        let mut lines: Vec<String> = output.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }
}

impl Drop for Dockerd {
    fn drop(&mut self) {
        if self.is_running() {
            // Remove the remaining containers. If the lab was not cleaned up, they would keep
            // running.
            let left = self.docker(&["ps", "--all", "--quiet"]).stdout;
            let left: Vec<&str> = left.lines().collect();
            if !left.is_empty() {
                self.docker(&[&["rm", "--force", "--volumes"], &left[..]].concat());
            }
            self.stop();
        }
        drop(self.disk.take());
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        // Go through the mounts in reverse order, so that inner mounts are unmounted first.
        let places = mounts.lines().rev().filter_map(|line| line.split(' ').nth(1));
        for place in places.filter(|place| Path::new(place).starts_with(&self.directory)) {
            if let Err(error) = umount2(place, MntFlags::MNT_DETACH) {
                eprintln!("{place} stays mounted: {error}");
            }
        }
    }
}
