//! CPU time and latency of all proxies under the same load.
//!
//! The machine's speed drifts more than the proxies differ. So they take short turns, in
//! a rotating order, and a ratio compares only turns of the same round.

use std::time::Duration;

use anyhow::ensure;
use skiff_bench::{process, report};
use tokio_util::sync::CancellationToken;

use crate::load::{self, Client, Mode, Target};
use crate::{Args, Process};

/// One proxy's connections, and its results by round.
struct Series<'a> {
    process: &'a Process,
    target: &'a Target,
    clients: Vec<Client>,
    cpu_micros: Vec<f64>,
    p99_millis: Vec<f64>,
}

/// Prints the rows for one number of routes. Skiff is the first proxy.
pub(crate) async fn run(args: &Args, proxies: &[(&Process, Target)]) -> anyhow::Result<()> {
    let routes = proxies[0].1.routes;
    for (_, target) in proxies {
        target.await_routes(0..routes).await?;
    }
    for (name, mode) in [("plain", Mode::Plain), ("TLS", Mode::Tls), ("HTTP/2", Mode::Http2)] {
        let mut all = Vec::new();
        for (process, target) in proxies {
            let (clients, cpu_micros, p99_millis) = (target.clients(mode).await?, vec![], vec![]);
            all.push(Series { process, target, clients, cpu_micros, p99_millis });
        }
        for round in 0..args.turns {
            for turn in 0..proxies.len() {
                all[(round + turn) % proxies.len()].take_turn(args).await?;
            }
        }
        print!("| {routes} routes, {name} |");
        for Series { cpu_micros, p99_millis, .. } in &all {
            print!(" {:.1} µs, {:.2} ms |", median(cpu_micros), median(p99_millis));
        }
        let cpu = ratio(&Vec::from_iter(all.iter().map(|series| &*series.cpu_micros)));
        let p99 = ratio(&Vec::from_iter(all.iter().map(|series| &*series.p99_millis)));
        println!(" {cpu:.2}, {p99:.2} |");
    }
    print!("| {routes} routes, resident memory |");
    for (process, _) in proxies {
        print!(" {:.1} MB |", report::megabytes(process::resident(process.0.id())?));
    }
    println!(" |");
    Ok(())
}

impl Series<'_> {
    async fn take_turn(&mut self, args: &Args) -> anyhow::Result<()> {
        let (before, stop) = (self.process.cpu_micros()?, CancellationToken::new());
        let (outcome, ()) = tokio::join!(
            load::run(&mut self.clients, self.target.routes, args.rate, stop.clone()),
            async {
                tokio::time::sleep(Duration::from_secs_f64(args.seconds)).await;
                stop.cancel();
            }
        );
        let (failed, ports) = (outcome.failed, self.target.ports);
        ensure!(failed == 0, "{failed} requests failed on ports {ports:?}");
        self.cpu_micros.push((self.process.cpu_micros()? - before) / outcome.millis.len() as f64);
        self.p99_millis.push(outcome.millis[outcome.millis.len() * 99 / 100]);
        Ok(())
    }
}

/// Returns the median of Skiff's ratio by round, against the peer that makes it highest.
fn ratio(series: &[&[f64]]) -> f64 {
    let against = |peer: &&[f64]| {
        median(&Vec::from_iter(series[0].iter().zip(*peer).map(|(own, peer)| own / peer)))
    };
    series[1..].iter().map(against).fold(0.0, f64::max)
}

fn median(samples: &[f64]) -> f64 {
    report::spread(&mut samples.to_vec()).1
}
