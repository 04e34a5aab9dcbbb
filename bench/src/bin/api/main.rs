//! Measures the API server over TLS, and compares the results with two baselines.
//!
//! The API server runs in a separate process with a store on disk, and syncs each write before it
//! responds. The clients run on the same machine and compete with it for the CPU. So the table
//! compares each rate with the rate of the `hello` server, which uses only hyper and rustls and
//! returns a constant response. The baseline for writes is a loop that calls `fdatasync`.
//!
//! The cost of a request is the CPU time of the server's process, which does not include the
//! clients' work.

mod client;
mod custom;
mod fanout;
mod floor;
mod load;
mod pods;
mod serve;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Parser, Subcommand};

use crate::client::TargetServer;
use crate::load::{Measurement, Workload};
use crate::serve::ServerProcess;

/// Measures the API server.
#[derive(Parser)]
struct Flags {
    #[command(subcommand)]
    side: Option<ServerCommand>,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Numbers of concurrent connections to measure, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "1,64")]
    connections: Vec<usize>,
    /// Number of pods to store and list.
    #[arg(long, default_value_t = 10_000)]
    pods: usize,
    /// Number of watches that are opened on one ConfigMap
    #[arg(long, default_value_t = 1_000)]
    watches: usize,
    /// Number of times that the watched ConfigMap is changed
    #[arg(long, default_value_t = 100)]
    changes: usize,
    /// Directory in which the temporary data directory is created
    ///
    /// Choose a directory on the disk that the cluster will use.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
}

/// The hidden subcommands with which the benchmark starts a server in a child process. The server
/// prints its address, and exits when its standard input is closed.
#[derive(Subcommand)]
enum ServerCommand {
    /// Run the API server that the benchmark measures
    #[command(hide = true)]
    Serve {
        #[arg(long)]
        dir: PathBuf,
    },
    /// Run the baseline server, which returns a constant response
    #[command(hide = true)]
    Hello {
        #[arg(long)]
        dir: PathBuf,
    },
}

fn main() -> anyhow::Result<()> {
    let flags = Flags::parse();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    match &flags.side {
        Some(ServerCommand::Serve { dir }) => runtime.block_on(serve::run_api_server(dir)),
        Some(ServerCommand::Hello { dir }) => runtime.block_on(serve::run_hello_server(dir)),
        None => runtime.block_on(run_all_measurements(&flags)),
    }
}

async fn run_all_measurements(flags: &Flags) -> anyhow::Result<()> {
    let dir = tempfile::tempdir_in(&flags.dir).context(
        "cannot create a temporary data directory in the directory that --dir specifies",
    )?;
    let api = ServerProcess::start("serve", dir.path()).await?;
    let hello = ServerProcess::start("hello", dir.path()).await?;
    let target = TargetServer::from_kubeconfig(&dir.path().join("admin.kubeconfig"), api.address)?;
    let baseline_target = target.with_address(hello.address);
    let duration = Duration::from_secs(flags.seconds);

    let syncs = floor::measure_synced_writes(dir.path(), duration.min(Duration::from_secs(3)))?;
    println!(
        "disk floor: {:.0} fdatasync/s of one block each, median {:.0} us",
        syncs.per_second, syncs.p50_micros
    );
    println!();
    println!(
        "{:>11} {:>5} {:>9} {:>9} {:>9} {:>12} {:>9} {:>14}",
        "", "conns", "per s", "p50 us", "p99 us", "server us", "hello/s", "ratio to hello"
    );
    for &connections in &flags.connections {
        for work in [Workload::Create, Workload::Get, Workload::Update, Workload::CreateCustom] {
            let baseline =
                load::measure_workload(&baseline_target, &hello, work, connections, duration)
                    .await?;
            let measured =
                load::measure_workload(&target, &api, work, connections, duration).await?;
            print_result_row(work, connections, &measured, &baseline);
        }
    }
    println!();
    pods::measure_memory_and_lists(&target, &api, &baseline_target, flags.pods).await?;
    println!();
    fanout::measure_watch_delays(&target, &api, flags.watches, flags.changes).await?;
    hello.stop().await?;
    api.stop().await
}

fn print_result_row(
    work: Workload,
    connections: usize,
    measured: &Measurement,
    baseline: &Measurement,
) {
    println!(
        "{:>11} {connections:>5} {:>9.0} {:>9.0} {:>9.0} {:>12.0} {:>9.0} {:>14.2}",
        work.name(),
        measured.per_second,
        measured.p50_micros,
        measured.p99_micros,
        measured.server_micros,
        baseline.per_second,
        measured.per_second / baseline.per_second,
    );
}
