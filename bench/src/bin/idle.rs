//! Measures the CPU time, memory and disk writes of each master and each worker node while a lab is
//! idle.

use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use skiff_bench::process;
use skiff_bench::report::megabytes;
use skiff_tests::Lab;

/// The longest time to wait until all machines of the lab are ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Parser)]
struct Args {
    /// Number of control-plane nodes
    #[arg(long, default_value_t = 3)]
    masters: u32,
    /// Number of worker nodes
    #[arg(long, default_value_t = 1)]
    nodes: u32,
    /// Duration of the measurement, in seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

/// A process of the lab, with its CPU time and written bytes at the start of the measurement.
struct MeasuredProcess {
    what: String,
    pid: u32,
    cpu: Duration,
    written: u64,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let lab = Lab::up_with(args.masters, args.nodes);
    lab.wait_for_machines(READY_TIMEOUT);
    // Wait until the cluster has finished its start-up work, such as renewing new Leases.
    std::thread::sleep(Duration::from_secs(15));
    let mut processes = Vec::new();
    for machine in lab.machines() {
        let role = machine["role"]
            .as_str()
            .context("the lab's status does not contain the role of a machine")?;
        let what = if machine["leader"] == true { "leading master" } else { role };
        let pid = machine["pid"]
            .as_u64()
            .context("a machine of the lab has no running process")?
            .try_into()?;
        let cpu = process::cpu(pid)?;
        let written = process::written(pid)?;
        processes.push(MeasuredProcess { what: what.to_owned(), pid, cpu, written });
    }
    std::thread::sleep(Duration::from_secs(args.seconds));
    println!("| idle over {} s | CPU | resident | written |", args.seconds);
    println!("|---|---|---|---|");
    for initial in processes {
        let cpu = process::cpu(initial.pid)? - initial.cpu;
        let share = cpu.as_secs_f64() / args.seconds as f64 * 100.0;
        let resident = megabytes(process::resident(initial.pid)?);
        let written = (process::written(initial.pid)? - initial.written) / 1024;
        println!("| {} | {share:.2}% of a core | {resident:.1} MB | {written} kB |", initial.what);
    }
    Ok(())
}
