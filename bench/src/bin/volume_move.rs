//! Compares the speed of `skiffctl volume move` with a copy by `tar | nc` between the same two
//! nodes of a lab.
//!
//! Both methods read the data from the page cache, and both are timed until the copy is safely on
//! disk. For `tar | nc`, the time ends after a `sync`. For the move, the time ends when `skiffctl`
//! reports that the volume has switched to the new node. Neither time includes the deletion of the
//! old data.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Parser;
use serde_json::json;
use skiff_bench::report;
use skiff_tests::{Lab, eventually, run, skiffctl, words};

const PORT: u16 = 7070;

#[derive(Parser)]
struct Args {
    /// Number of times that each volume is moved
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Size of the large test file, in MiB
    ///
    /// The small test files together have a fifth of this size.
    #[arg(long, default_value_t = 1000)]
    size: u64,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let lab = Lab::up(2);
    report::head();
    for (claim, files, kib) in [("large", 1, args.size << 10), ("small", args.size * 25, 8)] {
        let name = create_empty_volume(&lab, claim);
        let dir = |node: &str| lab.path().join(node).join("volumes").join(&name);
        let mut from = "node-1";
        let mut to = "node-2";
        let fill = format!("head -c {}K /dev/urandom | split -a 5 -b {kib}K", files * kib);
        run_script_on_node(&lab, from, &dir(from), &fill);
        let mut move_times = Vec::new();
        let mut pipe_times = Vec::new();
        for _ in 0..args.rounds {
            run_script_on_node(&lab, from, &dir(from), "tar -c . | wc -c; sync");
            pipe_times.push(time_copy_with_tar_and_nc(&lab, from, to, &dir(from))?);
            run_script_on_node(&lab, from, &dir(from), "sync");
            move_times.push(time_volume_move(&lab, claim, to)?);
            (from, to) = (to, from);
        }
        let moved = report::spread(&mut move_times).1;
        let piped = report::spread(&mut pipe_times).1;
        let measured = format!("{moved:.2} s; `tar \\| nc` {piped:.2} s; {:.2}", piped / moved);
        report::row(&format!("move of {files} × {kib} KiB"), &measured, "0.8 of its speed");
    }
    Ok(())
}

/// Creates an empty volume on node-1, and returns its name.
fn create_empty_volume(lab: &Lab, claim: &str) -> String {
    lab.apply(&[json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": claim},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "9Gi"}}},
    })]);
    let import = format!("volume import {claim} --node node-1");
    run(skiffctl(&lab.kubeconfig(), &words(&import)), Some(&"\0".repeat(1024))).ok();
    lab.kubectl(&["get", "pvc", claim, "-o=jsonpath={.spec.volumeName}"]).ok()
}

fn run_script_on_node(lab: &Lab, node: &str, dir: &Path, script: &str) -> String {
    lab.exec(node, &["sh", "-ec", &format!("cd \"$0\"; {script}"), &dir.to_string_lossy()]).ok()
}

/// Moves the volume of `claim` to the node `to`. Returns the seconds until `skiffctl` prints its
/// first line.
fn time_volume_move(lab: &Lab, claim: &str, to: &str) -> anyhow::Result<f64> {
    let mut command = skiffctl(&lab.kubeconfig(), &["volume", "move", claim, "--to", to]);
    let start = Instant::now();
    let mut moving = command.stdout(Stdio::piped()).spawn()?;
    let line = moving.stdout.as_mut().and_then(|out| BufReader::new(out).lines().next());
    let seconds = start.elapsed().as_secs_f64();
    ensure!(
        moving.wait()?.success(),
        "`skiffctl volume move` failed; its first line of output was {line:?}"
    );
    Ok(seconds)
}

/// Copies the directory `source` between two nodes with `tar | nc`, and returns the duration in
/// seconds. The shell scripts read the clock themselves, so that the time to start the shells is
/// not included.
fn time_copy_with_tar_and_nc(
    lab: &Lab,
    from: &str,
    to: &str,
    source: &Path,
) -> anyhow::Result<f64> {
    let copy = tempfile::tempdir_in(lab.path())?;
    let address = "-o=jsonpath={.status.addresses[?(@.type==\"InternalIP\")].address}";
    let address = lab.kubectl(&["get", "node", to, address]).ok();
    let receive = format!("nc -dl {PORT} | tar -x; sync -f .; date +%s.%N");
    let (start, end) = std::thread::scope(|scope| {
        let end = scope.spawn(|| run_script_on_node(lab, to, copy.path(), &receive));
        let listens = format!("ss -ltn | grep :{PORT}");
        eventually("`nc` listens on the receiving node", Duration::from_secs(10), || {
            lab.exec(to, &["sh", "-c", &listens]).result()
        });
        let send = format!("date +%s.%N; tar -c . | nc -N {address} {PORT}");
        (run_script_on_node(lab, from, source, &send), end.join().unwrap_or_default())
    });
    Ok(end.parse::<f64>()? - start.parse::<f64>()?)
}
