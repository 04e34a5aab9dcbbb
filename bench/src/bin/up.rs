//! Measures a single-node cluster: its start-up time, the size of the binary, and its resource use
//! while idle. The benchmark also compares the start of pods with the start of plain Docker
//! containers.
//!
//! It prints a table of the results and their targets (budgets). It needs root, Docker, the images
//! of `make example-images` and the release binaries. It removes everything that it creates.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::Parser;
use skiff_bench::docker::Pairs;
use skiff_bench::pods::Pods;
use skiff_bench::process;
use skiff_bench::report::{head, megabytes, row, spread};

#[derive(Parser)]
struct Args {
    /// Directory that contains Skiff's binaries
    #[arg(long, default_value = "target/release")]
    binaries: PathBuf,
    /// Number of times that the start of the cluster is timed
    #[arg(long, default_value_t = 5)]
    starts: usize,
    /// Duration of the measurement of the idle cluster, in seconds
    #[arg(long, default_value_t = 60)]
    idle: u64,
    /// Number of pods that are started at once
    #[arg(long, default_value_t = 20)]
    pods: usize,
    /// Number of times to start the pods; the table shows the median
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let skiff = args
        .binaries
        .join("skiff")
        .canonicalize()
        .context("cannot find the binary `skiff`; build the release binaries first")?;
    head();
    let size = std::fs::metadata(&skiff)?.len();
    row("stripped binary", &format!("{:.1} MB", megabytes(size)), "50 MB");

    let mut starts = Vec::new();
    for _ in 0..args.starts {
        let cluster = Cluster::start(&skiff)?;
        starts.push(cluster.started_in.as_secs_f64());
    }
    let (fastest, median, slowest) = spread(&mut starts);
    row(
        "`skiff up` to ready, empty data directory",
        &format!("{median:.2} s (median of {}, {fastest:.2}–{slowest:.2})", args.starts),
        "0.5 s",
    );

    let mut cluster = Cluster::start(&skiff)?;
    cluster.restart(&skiff)?;
    row(
        "`skiff up` to ready, again on its data",
        &format!("{:.2} s", cluster.started_in.as_secs_f64()),
        "0.5 s",
    );
    // Wait until the cluster has finished its start-up work, such as renewing new Leases.
    std::thread::sleep(Duration::from_secs(10));
    let pid = cluster.process.id();
    let cpu_before = process::cpu(pid)?;
    let written_before = process::written(pid)?;
    std::thread::sleep(Duration::from_secs(args.idle));
    let cpu = process::cpu(pid)? - cpu_before;
    let written = process::written(pid)? - written_before;
    row(
        "resident memory, idle",
        &format!(
            "{:.1} MB (of it private {:.1} MB)",
            megabytes(process::resident(pid)?),
            megabytes(process::memory(pid, "Private_Dirty")?)
        ),
        "55 MB",
    );
    let share = cpu.as_secs_f64() / args.idle as f64 * 100.0;
    row(&format!("CPU, idle, over {} s", args.idle), &format!("{share:.2}% of a core"), "0.2%");
    row(
        &format!("written to disk, idle, over {} s", args.idle),
        &format!("{} kB", written / 1024),
        "leases only",
    );

    let mut pod_times = Vec::new();
    let mut docker_times = Vec::new();
    for _ in 0..args.rounds {
        let (pairs, took) = Pairs::start(args.pods)?;
        docker_times.push(took.as_secs_f64());
        pairs.remove()?;
        pod_times.push(cluster.time_pod_starts(args.pods)?.as_secs_f64());
    }
    let (_, docker_time, _) = spread(&mut docker_times);
    let (_, pods_time, _) = spread(&mut pod_times);
    row(
        &format!("{} one-container pods, create to Running", args.pods),
        &format!(
            "{pods_time:.2} s; bare Docker {docker_time:.2} s; ratio {:.2}",
            pods_time / docker_time
        ),
        "1.15 ×",
    );
    row(
        "resident memory after the pods",
        &format!("{:.1} MB", megabytes(process::resident(pid)?)),
        "",
    );
    Ok(())
}

/// A single-node cluster that `skiff up` runs in a temporary directory.
struct Cluster {
    dir: tempfile::TempDir,
    skiff: PathBuf,
    process: Child,
    started_in: Duration,
    port: u16,
}

impl Cluster {
    fn start(skiff: &Path) -> anyhow::Result<Self> {
        let dir =
            tempfile::Builder::new().prefix("skiff-bench-").disable_cleanup(true).tempdir()?;
        let port = skiff_tests::free_port();
        let (process, started_in) = start_skiff_up(skiff, dir.path(), port)?;
        Ok(Self { dir, skiff: skiff.to_owned(), process, started_in, port })
    }

    fn restart(&mut self, skiff: &Path) -> anyhow::Result<()> {
        nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(self.process.id().cast_signed()),
            nix::sys::signal::Signal::SIGTERM,
        )?;
        self.process.wait()?;
        (self.process, self.started_in) = start_skiff_up(skiff, self.dir.path(), self.port)?;
        Ok(())
    }

    /// Starts `count` pods, and then deletes them. Returns the time from `kubectl apply` until all
    /// pods were in the phase `Running`.
    fn time_pod_starts(&self, count: usize) -> anyhow::Result<Duration> {
        let kubeconfig = self.dir.path().join("data/admin.kubeconfig");
        let pods = Pods { kubeconfig: &kubeconfig, namespace: "default" };
        let names: Vec<String> = (0..count).map(|number| format!("p{number}")).collect();
        let took = pods.start(&Pods::plain(&names))?;
        pods.delete(count)?;
        Ok(took)
    }
}

/// Runs `skiff up`. Returns the process, and the time until the process reported that it is ready.
fn start_skiff_up(skiff: &Path, dir: &Path, port: u16) -> anyhow::Result<(Child, Duration)> {
    let log = std::fs::File::create(dir.join("log"))?;
    let begin = Instant::now();
    let mut process = Command::new(skiff)
        .args(["up", "--node-name", "bench", "--api-port", &port.to_string(), "--data-dir"])
        .arg(dir.join("data"))
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()?;
    let mut line = String::new();
    BufReader::new(process.stdout.take().context("cannot read the standard output of `skiff up`")?)
        .read_line(&mut line)?;
    if !line.starts_with("skiff: ready") {
        bail!(
            "`skiff up` did not report that it is ready; it printed {line:?}, and its log is:\n{}",
            std::fs::read_to_string(dir.join("log"))?
        );
    }
    Ok((process, begin.elapsed()))
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let down = Command::new(&self.skiff)
            .args(["down", "--purge", "--data-dir"])
            .arg(self.dir.path().join("data"))
            .status();
        if !down.is_ok_and(|status| status.success()) {
            eprintln!("cannot clean up the cluster: `skiff down --purge` failed");
        }
        // `skiff down` has already stopped the process. Waiting only collects the exit status, so
        // that no zombie process remains.
        let _ = self.process.wait();
        if let Err(error) = skiff_util::files::remove_tree(self.dir.path()) {
            eprintln!("cannot remove the cluster's directory: {error}");
        }
    }
}
