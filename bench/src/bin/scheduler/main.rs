//! Measures the scheduler in two ways. The first part times only the scheduler's decisions. The
//! second part times pods from their creation until they are bound, in a lab of hollow (simulated)
//! nodes.

mod core;
mod through_api;

use clap::Parser;

/// Measures the scheduler.
#[derive(Parser)]
struct Flags {
    /// Numbers of nodes for timing decisions without an API server
    ///
    /// Separate the numbers with commas. If you set 0, this measurement is skipped.
    #[arg(long, value_delimiter = ',', default_value = "100,1000,5000,10000")]
    nodes: Vec<usize>,
    /// Number of scheduling decisions in each measurement
    #[arg(long, default_value_t = 5_000)]
    decisions: usize,
    /// Number of pods to create through the API server; 0 skips this measurement
    #[arg(long, default_value_t = 10_000)]
    pods: usize,
    /// Number of hollow (simulated) nodes for the measurement with an API server
    #[arg(long, default_value_t = 5_000)]
    api_nodes: usize,
}

fn main() -> anyhow::Result<()> {
    let flags = Flags::parse();
    if flags.nodes != [0] {
        core::measure_decisions(&flags.nodes, flags.decisions)?;
    }
    if flags.pods == 0 {
        return Ok(());
    }
    println!();
    through_api::measure_scheduling_rate(flags.api_nodes, flags.pods)
}
