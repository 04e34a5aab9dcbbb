//! Measures how long the tools for learning take: tracing a broken Service, saving and resetting a
//! lab, and starting a lesson.

use std::time::Instant;

use skiff_bench::report::{head, row, spread};
use skiff_tests::{Lab, repository, run, skiff, skiffctl, words};

const ROUNDS: usize = 5;

fn main() -> anyhow::Result<()> {
    head();
    measure_lab_commands();
    let dir = tempfile::tempdir()?;
    let learn = |line: &str| {
        let mut command = skiff(&words(line));
        command.arg("--dir").arg(dir.path());
        run(command, None).ok()
    };
    for (lesson, pods, budget) in [("first-pod", "no", "3 s"), ("services", "ready", "")] {
        // The first start is not timed, because it builds the images. The timed command
        // `learn reset` removes the lab and starts the lesson again.
        learn(&format!("learn start {lesson}"));
        time_and_print_row(&format!("restart of `{lesson}`, with {pods} pods"), budget, || {
            learn("learn reset")
        });
    }
    learn("learn stop");
    Ok(())
}

fn measure_lab_commands() {
    let lab = Lab::up(2);
    lab.lab(&["save"]).ok();
    time_and_print_row("`lab reset`, without pods", "3 s", || lab.lab(&["reset"]).ok());

    let guestbook = repository().join("examples/guestbook");
    lab.kubectl(&["apply", "-f", &guestbook.to_string_lossy()]).ok();
    lab.kubectl_line("wait --for=condition=Available deployment --all --timeout=120s").ok();
    time_and_print_row("`lab save`, with the guestbook", "3 s", || lab.lab(&["save"]).ok());
    time_and_print_row("`lab reset`, until its pods are ready", "", || lab.lab(&["reset"]).ok());

    lab.kubectl_line("expose deployment flask-app --name=broken --port=80").ok();
    let trace = || run(skiffctl(&lab.kubeconfig(), &["trace", "service/broken"]), None);
    time_and_print_row("trace of a Service with the wrong port", "1 s", || trace().refused());
    lab.lab(&["kill", "--power", "node-2"]).ok();
    time_and_print_row("the same, just after a node's power cut", "1 s", trace);
}

/// Runs `action` several times, and prints a table row with the median and the range of the
/// durations.
fn time_and_print_row<T>(what: &str, budget: &str, action: impl Fn() -> T) {
    let mut seconds = [(); ROUNDS].map(|()| {
        let began = Instant::now();
        action();
        began.elapsed().as_secs_f64()
    });
    let (least, median, most) = spread(&mut seconds);
    row(what, &format!("{median:.2} s ({least:.2}–{most:.2})"), budget);
}
