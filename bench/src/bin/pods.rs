//! Compares how quickly Skiff, plain Docker and Docker Swarm start and remove containers. All three
//! use the same Docker engine in the same run. The benchmark also measures the start of single
//! pods, and the cost of probes.
//!
//! The pods run in a lab with one master and one worker node, so that the agent is a separate
//! process. The benchmark needs root, Docker, the images of `make example-images` and the release
//! binaries. It removes everything that it creates. It refuses to run if the Docker engine already
//! belongs to a swarm.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::Parser;
use serde_json::{Value, json};
use skiff_bench::docker::{self, Pairs, Swarm};
use skiff_bench::pods::{self, Pods};
use skiff_bench::process;
use skiff_bench::report::{head, megabytes, row, spread};

#[derive(Parser)]
struct Args {
    /// Directory that contains Skiff's binaries
    #[arg(long, default_value = "target/release")]
    binaries: PathBuf,
    /// Numbers of pods to start and delete at once, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "20,100")]
    pods: Vec<usize>,
    /// Number of times to repeat each comparison; the table shows the median
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Number of pods to start one after another; 0 skips this measurement
    #[arg(long, default_value_t = 100)]
    singles: usize,
    /// Duration of the measurement with 100 pods and 300 probes, in seconds
    ///
    /// If you set 0, this measurement is skipped.
    #[arg(long, default_value_t = 60)]
    probing: u64,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let lab = Lab::up(&args.binaries)?;
    let kubeconfig = lab.dir.path().join("admin.kubeconfig");
    // The namespace must be unique, because the benchmark finds its Docker containers by the label
    // that contains their namespace.
    let namespace = format!("bench-{}", std::process::id());
    let pods = Pods { kubeconfig: &kubeconfig, namespace: &namespace };
    pods.kubectl(&["create", "namespace", &namespace], None)?;
    let swarm = Swarm::init()?;
    head();
    let agent_pid = lab.agent_pid()?;
    row(
        "agent, idle",
        &format!("{:.1} MB resident", megabytes(process::resident(agent_pid)?)),
        "32 MB",
    );
    for &count in &args.pods {
        compare_with_docker_and_swarm(pods, &swarm, count, args.rounds)?;
    }
    if args.singles > 0 {
        measure_single_pod_starts(pods, args.singles)?;
    }
    if args.probing > 0 {
        measure_probe_cost(&lab, pods, args.probing)?;
    }
    Ok(())
}

/// Measures how long plain Docker, Skiff and Swarm take to start and remove `count` pods or their
/// equivalents. Each round measures all three, so that other load on the machine affects them
/// equally.
fn compare_with_docker_and_swarm(
    pods: Pods<'_>,
    swarm: &Swarm,
    count: usize,
    rounds: usize,
) -> anyhow::Result<()> {
    let mut docker_times = StartAndRemovalTimes::default();
    let mut skiff_times = StartAndRemovalTimes::default();
    let mut swarm_times = StartAndRemovalTimes::default();
    let names: Vec<String> = (0..count).map(|number| format!("p{number}")).collect();
    for _ in 0..rounds {
        let (pairs, started) = Pairs::start(count)?;
        docker_times.push(started, pairs.remove()?);

        let started = pods.start(&Pods::plain(&names))?;
        let deleted = pods.delete(count)?;
        let begin = Instant::now();
        // The deletion is complete only when Docker has also removed the pods' containers.
        docker::wait_until_none(&format!("skiff.pod.namespace={}", pods.namespace))?;
        skiff_times.push(started, deleted + begin.elapsed());

        let started = swarm.start(count)?;
        swarm_times.push(started, swarm.remove()?);
    }
    let (docker_start, docker_removal) = docker_times.medians();
    let (skiff_start, skiff_removal) = skiff_times.medians();
    let (swarm_start, swarm_removal) = swarm_times.medians();
    let format_comparison = |skiff: f64, bare: f64, swarm: f64| {
        format!(
            "{skiff:.2} s; bare Docker {bare:.2} s, ratio {:.2}; Swarm {swarm:.2} s, ratio {:.2}",
            skiff / bare,
            skiff / swarm
        )
    };
    row(
        &format!("{count} pods, create to Running"),
        &format_comparison(skiff_start, docker_start, swarm_start),
        "1.15 × bare, 0.7 × Swarm",
    );
    row(
        &format!("{count} pods, delete to gone"),
        &format_comparison(skiff_removal, docker_removal, swarm_removal),
        "1.3 × bare",
    );
    Ok(())
}

/// The time that each round took to start and to remove its containers, in seconds.
#[derive(Default)]
struct StartAndRemovalTimes {
    starts: Vec<f64>,
    removals: Vec<f64>,
}

impl StartAndRemovalTimes {
    fn push(&mut self, start: Duration, removal: Duration) {
        self.starts.push(start.as_secs_f64());
        self.removals.push(removal.as_secs_f64());
    }

    /// Returns the median start time and the median removal time.
    fn medians(mut self) -> (f64, f64) {
        (spread(&mut self.starts).1, spread(&mut self.removals).1)
    }
}

fn measure_single_pod_starts(pods: Pods<'_>, count: usize) -> anyhow::Result<()> {
    let mut times = Vec::new();
    for number in 0..count {
        let started = pods.start(&Pods::plain(&[format!("single-{number}")]))?;
        times.push(started.as_secs_f64());
        pods.delete(1)?;
    }
    let (_, median, slowest) = spread(&mut times);
    let p99 = times[(times.len() * 99).div_ceil(100) - 1];
    row(
        &format!("one pod at a time, {count} times, `kubectl apply` included"),
        &format!("p50 {median:.2} s, p99 {p99:.2} s, slowest {slowest:.2} s"),
        "p99 2 s",
    );
    Ok(())
}

/// Measures the agent's CPU use and memory while it probes 150 containers in 100 pods. Each
/// container has an HTTP readiness probe and a TCP liveness probe, which both run every 10 s.
fn measure_probe_cost(lab: &Lab, pods: Pods<'_>, seconds: u64) -> anyhow::Result<()> {
    let container_with_probes = |name: &str, port: u16| -> Value {
        let mut container = pods::container(name);
        let serve =
            format!("mkdir /www; echo ok >/www/index.html; exec httpd -f -p {port} -h /www");
        container["command"] = json!(["sh", "-c", serve]);
        container["readinessProbe"] =
            json!({"httpGet": {"path": "/", "port": port}, "periodSeconds": 10});
        container["livenessProbe"] = json!({"tcpSocket": {"port": port}, "periodSeconds": 10});
        container
    };
    let pod = |number: u32| {
        let mut containers = vec![container_with_probes("a", 8080)];
        if number.is_multiple_of(2) {
            containers.push(container_with_probes("b", 8081));
        }
        pods::pod(&format!("probed-{number}"), containers)
    };
    pods.start(&pods::list((0..100).map(pod).collect()))?;
    pods.kubectl(&["wait", "--for=condition=Ready", "pods", "--all", "--timeout=120s"], None)?;
    let agent_pid = lab.agent_pid()?;
    let before = process::cpu(agent_pid)?;
    std::thread::sleep(Duration::from_secs(seconds));
    let share = (process::cpu(agent_pid)? - before).as_secs_f64() / seconds as f64 * 100.0;
    row(
        &format!("agent with 100 pods and 300 probes every 10 s, over {seconds} s"),
        &format!(
            "{share:.2}% of a core, {:.1} MB resident",
            megabytes(process::resident(agent_pid)?)
        ),
        "2%, 40 MB",
    );
    pods.delete(100)?;
    Ok(())
}

/// A lab with one master and one worker node. Dropping this value stops the lab and removes its
/// directory.
struct Lab {
    dir: tempfile::TempDir,
    skiff: PathBuf,
}

impl Lab {
    fn up(binaries: &Path) -> anyhow::Result<Self> {
        let skiff = binaries
            .join("skiff")
            .canonicalize()
            .context("cannot find the binary `skiff`; build the release binaries first")?;
        let lab = Self {
            dir: tempfile::Builder::new().prefix("skiff-bench-").disable_cleanup(true).tempdir()?,
            skiff,
        };
        lab.run_lab_command(&["up", "--nodes", "1"])?;
        Ok(lab)
    }

    fn run_lab_command(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.skiff);
        command.arg("lab").args(arguments).arg("--dir").arg(self.dir.path());
        let output = command.output()?;
        if !output.status.success() {
            bail!(
                "skiff lab {arguments:?} failed: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Returns the process ID of the worker node's agent.
    fn agent_pid(&self) -> anyhow::Result<u32> {
        let status: Value =
            serde_json::from_str(&self.run_lab_command(&["status", "-o", "json"])?)?;
        let machines = status["machines"]
            .as_array()
            .context("the output of `skiff lab status` has no list of machines")?;
        let node = machines
            .iter()
            .find(|machine| machine["role"] == "node")
            .context("the lab has no worker node")?;
        Ok(node["pid"]
            .as_u64()
            .context("the lab's worker node has no running process")?
            .try_into()?)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if let Err(error) = self.run_lab_command(&["down"]) {
            eprintln!("cannot stop the lab: {error:#}");
        }
        if let Err(error) = skiff_util::files::remove_tree(self.dir.path()) {
            eprintln!("cannot remove the lab's directory: {error}");
        }
    }
}
