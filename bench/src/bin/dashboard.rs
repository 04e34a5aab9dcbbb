//! Measures the dashboard's download size, response times and CPU use. The dashboard runs in
//! Chromium, and shows a lab with one real node and several hollow (simulated) nodes.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use serde_json::json;
use skiff_bench::process;
use skiff_bench::report::{head, row, spread};
use skiff_tests::{Browser, Lab, dashboard};

const ROUNDS: u32 = 7;

/// JavaScript that defines the function `painted(test)`. The function waits until `test` returns
/// true, and yields the time at which the browser has painted the next frame.
const PAINT_TIMER_SCRIPT: &str = "
    window.painted = (test) => new Promise((resolve) => new MutationObserver((_, observer) => {
        if (!test()) return;
        observer.disconnect();
        requestAnimationFrame(() => setTimeout(() => resolve(performance.now())));
    }).observe(document, {childList: true, subtree: true}));
    window.firstPicture = painted(() => document.querySelector('.pod'));";

/// JavaScript that adds up the sizes of the dashboard's files, in bytes.
const PAGE_SIZE_SCRIPT: &str = "performance.getEntries()
    .filter((entry) => entry.name.includes('/ui/'))
    .reduce((sum, entry) => sum + entry.decodedBodySize, 0)";

#[derive(Parser)]
struct Args {
    /// Number of pods that the dashboard shows
    #[arg(long, default_value_t = 1000)]
    pods: u32,
    /// Duration of each measurement of CPU use, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Directory that contains the binaries `skiff` and `skiffctl`
    #[arg(long, default_value = "target/release")]
    binaries: PathBuf,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    // SAFETY: No other thread is running yet, so nothing reads the environment concurrently.
    unsafe { std::env::set_var("TEST_BINARIES", args.binaries.canonicalize()?) };
    let lab = Lab::planned();
    lab.lab(&["up", "--nodes", "1", "--hollow", &(args.pods / 100 + 1).to_string()]).ok();
    let kubectl = |line: &str| lab.kubectl(&line.split(' ').collect::<Vec<_>>()).ok();
    kubectl("cordon node-1");
    kubectl(&format!("create deployment many --image=any --replicas={}", args.pods));
    kubectl("rollout status deployment/many");
    kubectl("expose deployment/many --port=80");
    let (relay, url) = dashboard(&lab.kubeconfig(), &[]);
    let mut pids: Vec<u64> =
        lab.machines().iter().filter_map(|machine| machine["pid"].as_u64()).collect();
    pids.push(relay.pid().into());
    // Wait until the cluster has finished its start-up work.
    std::thread::sleep(Duration::from_secs(15));
    let cpu_without_page = measure_cpu_percent(&pids, args.seconds)?;

    let mut browser = Browser::open(&url);
    browser.see(".paths", "many");
    browser.call("Page.addScriptToEvaluateOnNewDocument", json!({"source": PAINT_TIMER_SCRIPT}));
    let first_picture_time = measure_rounds_and_format(|_| {
        browser.eval("window.firstPicture = null; location.reload()");
        browser.until("window.firstPicture != null");
        browser.eval("firstPicture").as_f64()
    })?;
    browser.click("[data-id='Deployment/default/many']");
    browser.see(".steps", "Packets");
    let cpu_with_page = measure_cpu_percent(&pids, args.seconds)?;
    let scale_step_time = measure_rounds_and_format(|round| {
        time_scaling_in_dashboard(&mut browser, args.pods + round + 1)
    })?;
    let bytes = browser
        .eval(PAGE_SIZE_SCRIPT)
        .as_f64()
        .context("the browser did not report the size of the dashboard's files")?;

    head();
    row("files of the page", &format!("{:.0} kB", bytes / 1e3), "");
    row(&format!("first picture with {} pods", args.pods), &first_picture_time, "≤ 300 ms");
    row("click on Scale until its step is painted", &scale_step_time, "≤ 200 ms");
    row("CPU of the lab without a page", &format!("{cpu_without_page:.2}% of a core"), "");
    row(
        "more with overview and trace open",
        &format!("{:.2}% of a core", cpu_with_page - cpu_without_page),
        "≤ 1%",
    );
    Ok(())
}

/// Calls `measure` once for each round, and formats the median and the range of the milliseconds
/// that it returns.
fn measure_rounds_and_format(measure: impl FnMut(u32) -> Option<f64>) -> anyhow::Result<String> {
    let mut millis = (0..ROUNDS)
        .map(measure)
        .collect::<Option<Vec<_>>>()
        .context("the dashboard page did not return a measured time")?;
    let (least, median, most) = spread(&mut millis);
    Ok(format!("{median:.0} ms ({least:.0}–{most:.0})"))
}

/// Scales the Deployment with the dashboard's form. Returns the milliseconds until the trace shows
/// the new number of replicas, or `None` if the page reports no time.
fn time_scaling_in_dashboard(browser: &mut Browser, replicas: u32) -> Option<f64> {
    browser.fill("[aria-label=Replicas]", &replicas.to_string());
    let millis = browser.eval(&format!(
        "{{ const began = performance.now();
        document.querySelector('aside form').requestSubmit();
        painted(() => document.querySelector('.steps').textContent.includes('to {replicas} '))
            .then((end) => end - began) }}"
    ));
    browser.see(".steps", &format!("{replicas} ready endpoints"));
    millis.as_f64()
}

/// Measures the total CPU use of the processes for `seconds`, as a percentage of one core. The
/// result includes their child processes, such as `nft`.
fn measure_cpu_percent(pids: &[u64], seconds: u64) -> anyhow::Result<f64> {
    let used = || {
        pids.iter()
            .map(|pid| process::cpu_with_children((*pid).try_into()?))
            .sum::<anyhow::Result<Duration>>()
    };
    let before = used()?;
    std::thread::sleep(Duration::from_secs(seconds));
    Ok((used()? - before).as_secs_f64() / seconds as f64 * 100.0)
}
