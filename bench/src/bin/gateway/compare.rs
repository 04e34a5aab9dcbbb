//! CPU time and latency of all proxies under the same load.
//!
//! The machine's speed drifts more than the proxies differ. So they take short turns, in
//! a rotating order, and a ratio compares only turns of the same round. Each round covers all
//! protocols, so that a noisy minute does not spoil one row.

use std::time::Duration;

use anyhow::ensure;
use skiff_bench::{process, report};
use tokio_util::sync::CancellationToken;

use crate::load::{self, Client, Protocol, ProxyTarget};
use crate::{Args, Process, Proxy};

/// One proxy's connections, and its results by round.
struct ProxySamples<'a> {
    process: &'a Process,
    target: &'a ProxyTarget,
    clients: Vec<Client>,
    cpu_micros: Vec<f64>,
    p99_millis: Vec<f64>,
}

/// Prints the rows for one number of routes. Skiff is the first proxy.
pub(crate) async fn compare_proxies(args: &Args, proxies: &[Proxy<'_>]) -> anyhow::Result<()> {
    let routes = proxies[0].target.routes;
    let names = Vec::from_iter(proxies.iter().map(|proxy| proxy.name));
    println!("\n| {routes} routes | {} |\n|---|{}", names.join(" | "), "---|".repeat(names.len()));
    for Proxy { target, .. } in proxies {
        target.wait_for_routes(0..routes).await?;
    }
    let mut rows = Vec::new();
    for (name, protocol) in Protocol::ALL {
        let mut samples = Vec::new();
        for Proxy { process, target, .. } in proxies {
            let clients = target.connect_clients(protocol).await?;
            let cpu_micros = vec![];
            let p99_millis = vec![];
            samples.push(ProxySamples { process, target, clients, cpu_micros, p99_millis });
        }
        rows.push((name, samples));
    }
    for round in 0..args.turns {
        for (_, samples) in &mut rows {
            for position in 0..proxies.len() {
                samples[(round + position) % proxies.len()].measure_round(args).await?;
            }
        }
    }
    for (name, samples) in rows {
        print!("| {name} |");
        for ProxySamples { cpu_micros, p99_millis, .. } in &samples {
            print!(" {:.0} µs, {:.2} ms |", median(cpu_micros), median(p99_millis));
        }
        print!("\n| CPU time, Skiff ÷ peer | |");
        for peer in &samples[1..] {
            print!(" {} |", format_median_ratio(&samples[0].cpu_micros, &peer.cpu_micros));
        }
        println!();
    }
    print!("| resident memory |");
    for Proxy { process, .. } in proxies {
        print!(" {:.1} MB |", report::megabytes(process::resident(process.0.id())?));
    }
    println!();
    Ok(())
}

impl ProxySamples<'_> {
    async fn measure_round(&mut self, args: &Args) -> anyhow::Result<()> {
        let before = self.process.cpu_micros()?;
        let stop = CancellationToken::new();
        let (outcome, ()) = tokio::join!(
            load::send_at_fixed_rate(
                &mut self.clients,
                self.target.routes,
                args.rate,
                stop.clone()
            ),
            async {
                tokio::time::sleep(Duration::from_secs_f64(args.seconds)).await;
                stop.cancel();
            }
        );
        if !args.no_access_log {
            // Skiff and Envoy write their logs in batches, after 100 ms.
            tokio::time::sleep(Duration::from_millis(120)).await;
        }
        let failed = outcome.failed;
        let ports = self.target.ports;
        ensure!(failed == 0, "{failed} requests failed on ports {ports:?}");
        self.cpu_micros.push((self.process.cpu_micros()? - before) / outcome.millis.len() as f64);
        self.p99_millis.push(outcome.millis[outcome.millis.len() * 99 / 100]);
        Ok(())
    }
}

/// Formats the median of the ratios by round, and its interval.
fn format_median_ratio(skiff: &[f64], peer: &[f64]) -> String {
    let mut ratios = Vec::from_iter(skiff.iter().zip(peer).map(|(skiff, peer)| skiff / peer));
    ratios.sort_by(f64::total_cmp);
    let (low, high) = confidence_interval(&ratios);
    format!("{:.2} ({low:.2}–{high:.2})", median(&ratios))
}

/// Returns the 95% interval of the median, whatever the distribution: the number of samples
/// below the median is binomial, with a standard deviation of √n ÷ 2. Needs 6 samples.
fn confidence_interval(sorted: &[f64]) -> (f64, f64) {
    let count = sorted.len() as f64;
    let skipped_at_each_end = ((count - 1.96 * count.sqrt()) / 2.0 - 1.0).round().max(0.0) as usize;
    (sorted[skipped_at_each_end], sorted[sorted.len() - 1 - skipped_at_each_end])
}

pub(crate) fn median(samples: &[f64]) -> f64 {
    report::spread(&mut samples.to_vec()).1
}
