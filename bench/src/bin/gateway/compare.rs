//! Compares the CPU time and the latency of all proxies under the same load.
//!
//! The speed of the machine varies over time by more than the proxies differ. So each proxy is
//! measured only for a short period in each round, and the order of the proxies rotates. A ratio
//! compares only samples from the same round. Each round covers all protocols, so that a minute of
//! other load on the machine does not distort just one row of the table.

use std::time::Duration;

use anyhow::ensure;
use skiff_bench::{process, report};
use tokio_util::sync::CancellationToken;

use crate::load::{self, Client, Protocol, ProxyTarget};
use crate::{Args, Process, Proxy};

/// The connections to one proxy, and the proxy's results for each round.
struct ProxySamples<'a> {
    process: &'a Process,
    target: &'a ProxyTarget,
    clients: Vec<Client>,
    cpu_micros: Vec<f64>,
    p99_millis: Vec<f64>,
}

/// Measures all proxies with their current number of routes, and prints the result table. The first
/// of the `proxies` must be Skiff's gateway.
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
    /// Sends requests to the proxy for a short period, and records the proxy's CPU time per request
    /// and the 99th percentile of the latency.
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
            // Skiff and Envoy write their access logs in batches, after 100 ms. Wait for that
            // write, so that its CPU time is included.
            tokio::time::sleep(Duration::from_millis(120)).await;
        }
        let failed = outcome.failed;
        let ports = self.target.ports;
        ensure!(failed == 0, "{failed} requests failed for the proxy on ports {ports:?}");
        self.cpu_micros.push((self.process.cpu_micros()? - before) / outcome.millis.len() as f64);
        self.p99_millis.push(outcome.millis[outcome.millis.len() * 99 / 100]);
        Ok(())
    }
}

/// Divides Skiff's result by the other proxy's result for each round. Formats the median of these
/// ratios with its 95% confidence interval.
fn format_median_ratio(skiff: &[f64], peer: &[f64]) -> String {
    let mut ratios = Vec::from_iter(skiff.iter().zip(peer).map(|(skiff, peer)| skiff / peer));
    ratios.sort_by(f64::total_cmp);
    let (low, high) = confidence_interval(&ratios);
    format!("{:.2} ({low:.2}–{high:.2})", median(&ratios))
}

/// Returns the lower and upper bound of the 95% confidence interval for the median. At least 6
/// samples are needed.
///
/// The method works for any distribution of the samples, because the number of samples below the
/// true median is always binomial, with a standard deviation of √n ÷ 2.
fn confidence_interval(sorted: &[f64]) -> (f64, f64) {
    let count = sorted.len() as f64;
    let skipped_at_each_end = ((count - 1.96 * count.sqrt()) / 2.0 - 1.0).round().max(0.0) as usize;
    (sorted[skipped_at_each_end], sorted[sorted.len() - 1 - skipped_at_each_end])
}

pub(crate) fn median(samples: &[f64]) -> f64 {
    report::spread(&mut samples.to_vec()).1
}
