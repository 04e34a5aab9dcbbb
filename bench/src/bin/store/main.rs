//! Compares Skiff's store with etcd, on the same machine and in the same run. The workloads are
//! synced writes of 256 bytes, linearizable reads, and a mix of both with watches. Each workload
//! runs with one member and with three members.
//!
//! Both stores sync each write to the disks of a majority of members before they respond. The
//! clients call the leader. The rounds alternate between the stores, so that other load on the
//! machine affects both equally. The table shows the medians and their ratio. A measurement fails
//! unless every watcher reports every write exactly once.
//!
//! The comparison has these limits:
//!
//! - The clients call etcd with gRPC over the loopback interface, as Kubernetes' API server would.
//!   They call Skiff's store within the same process, as Skiff's API server does.
//! - With one member, Skiff's resident memory therefore includes the load generator, but etcd's
//!   does not. With three members, the table shows the followers' memory for both stores.
//! - Skiff's members use TLS between each other, but etcd's members do not.

mod etcd;
mod load;
mod member;
mod skiff;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::{Parser, Subcommand};

use crate::load::{Measured, Row, Work};
use crate::member::Joining;

/// Compares the performance of Skiff's store with etcd from the Debian package etcd-server
#[derive(Parser)]
struct Flags {
    #[command(subcommand)]
    command: Option<ChildCommand>,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of times to repeat each measurement; the table shows the median
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Workloads to measure, separated by commas
    #[arg(long, value_enum, value_delimiter = ',', default_value = "writes,reads,mixed")]
    work: Vec<Work>,
    /// Sizes of the Raft groups to measure, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "1,3")]
    members: Vec<usize>,
    /// Numbers of concurrent clients for the workloads `writes` and `reads`
    #[arg(long, value_delimiter = ',', default_value = "1,1000")]
    clients: Vec<usize>,
    /// Number of clients in the workload `mixed`, which has the same number of watchers
    #[arg(long, default_value_t = 100)]
    mixed: usize,
    /// Directory in which the temporary data directories are created
    ///
    /// Choose a directory on the disk that the cluster will use.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Name or path of the etcd binary
    #[arg(long, default_value = "etcd")]
    etcd: PathBuf,
}

/// The hidden subcommands with which the benchmark runs Skiff's store in child processes.
#[derive(Subcommand)]
enum ChildCommand {
    /// Measure Skiff's store and print the result as JSON
    #[command(hide = true)]
    Skiff {
        #[arg(long, value_parser = parse_json_argument::<Row>)]
        row: Row,
        #[arg(long)]
        dir: PathBuf,
    },
    /// Run an additional member of the Raft group until the process is killed
    #[command(hide = true)]
    Member {
        #[arg(long, value_parser = parse_json_argument::<Joining>)]
        joining: Joining,
        #[arg(long)]
        number: usize,
        #[arg(long)]
        dir: PathBuf,
    },
}

fn parse_json_argument<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, serde_json::Error> {
    serde_json::from_str(text)
}

fn main() -> anyhow::Result<()> {
    let flags = Flags::parse();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    match flags.command {
        Some(ChildCommand::Skiff { row, dir }) => {
            let measured = runtime.block_on(skiff::measure_in_this_process(&dir, row))?;
            println!("{}", serde_json::to_string(&measured)?);
            Ok(())
        }
        Some(ChildCommand::Member { joining, number, dir }) => {
            runtime.block_on(joining.run(&dir, number))
        }
        None => runtime.block_on(compare_with_etcd(&flags)),
    }
}

impl Flags {
    /// Returns the settings for each row of the result table, from all combinations of the flags.
    fn settings_for_all_rows(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for &members in &self.members {
            for &work in &self.work {
                let row = |clients, watchers| Row {
                    work,
                    members,
                    clients,
                    watchers,
                    seconds: self.seconds,
                };
                match work {
                    Work::Writes | Work::Reads => {
                        rows.extend(self.clients.iter().map(|clients| row(*clients, 0)));
                    }
                    Work::Mixed => rows.push(row(self.mixed, self.mixed)),
                }
            }
        }
        rows
    }
}

async fn compare_with_etcd(flags: &Flags) -> anyhow::Result<()> {
    println!(
        "| members | load | clients | | calls/s | p50 | p99 | resident | disk per write |\n|---|---|---|---|---|---|---|---|---|"
    );
    // Keep all data directories until the end, because deleting files would slow down the store
    // that is measured next.
    let mut dirs = Vec::new();
    for row in flags.settings_for_all_rows() {
        let mut skiff_rounds = Vec::new();
        let mut etcd_rounds = Vec::new();
        for _ in 0..flags.rounds {
            let dir = tempfile::tempdir_in(&flags.dir).context(
                "cannot create a temporary data directory in the directory that --dir specifies",
            )?;
            wait_for_pending_disk_writes().await;
            skiff_rounds.push(skiff::measure_in_child_process(dir.path(), row).await?);
            wait_for_pending_disk_writes().await;
            etcd_rounds.push(etcd::measure_etcd(&flags.etcd, dir.path(), row).await?);
            dirs.push(dir);
        }
        let skiff = Measured::median(&skiff_rounds);
        let etcd = Measured::median(&etcd_rounds);
        print_result_row(row, "skiff", &skiff);
        print_result_row(row, "etcd", &etcd);
        let disk_ratio = match (skiff.disk_bytes_per_write, etcd.disk_bytes_per_write) {
            (Some(skiff_bytes), Some(etcd_bytes)) => format!("{:.2}", skiff_bytes / etcd_bytes),
            _ => "–".to_owned(),
        };
        println!(
            "| | | | ratio | {:.2} | {:.2} | {:.2} | {:.2} | {disk_ratio} |",
            skiff.per_second / etcd.per_second,
            skiff.p50_micros / etcd.p50_micros,
            skiff.p99_micros / etcd.p99_micros,
            skiff.rss_mib / etcd.rss_mib,
        );
    }
    Ok(())
}

/// Waits until the disk has written all pending data.
async fn wait_for_pending_disk_writes() {
    nix::unistd::sync();
    tokio::time::sleep(Duration::from_secs(1)).await;
}

fn print_result_row(row: Row, name: &str, measured: &Measured) {
    let load = match row.work {
        Work::Writes => "writes".to_owned(),
        Work::Reads => "reads".to_owned(),
        Work::Mixed => format!("¼ writes, {} watchers", row.watchers),
    };
    println!(
        "| {} | {load} | {} | {name} | {:.0} | {:.0} µs | {:.0} µs | {:.1} MiB | {} |",
        row.members,
        row.clients,
        measured.per_second,
        measured.p50_micros,
        measured.p99_micros,
        measured.rss_mib,
        measured.disk_bytes_per_write.map_or("–".to_owned(), |bytes| format!("{bytes:.0} B"))
    );
}
