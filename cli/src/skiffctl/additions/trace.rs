//! Implements `trace`, which prints the steps from the creation of an object to its network
//! packets.
//!
//! The API server computes the steps, and this file only formats them.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use futures::{AsyncBufReadExt, StreamExt};
use jiff::tz::TimeZone;
use skiff_diagnosis::kind::Kind;
use skiff_diagnosis::trace::{Diagnosis, Excerpt, Stage, State, Step};
use skiff_util::advice::{complete, complete_remedy};

use crate::skiffctl::FAILED;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::errors::is_unknown_path;
use crate::skiffctl::shared::output::{escape_controls, print_yaml};

/// The delay before `trace --watch` reconnects after its stream has ended.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// A trace shows the steps from an object's creation to its traffic. If a step has not finished
/// yet, `trace --watch` prints it only after this much time without an update. That hides very
/// short waits.
const BRIEF_WAIT: Duration = Duration::from_secs(1);
/// The extra width of the `OBJECT` column, in addition to the traced name. It leaves room for the
/// kind and the name suffix of objects that appear later.
const OBJECT_COLUMN_EXTRA_WIDTH: usize = 22;
const VERSION_MISMATCH: &str =
    "cannot parse the server's response, because the server has another version; update skiffctl";

/// The arguments of `skiffctl trace`.
#[derive(Debug, Args)]
pub(crate) struct TraceArgs {
    /// POD, or TYPE/NAME of a workload, Service, Ingress, route, claim, autoscaler or disruption budget
    #[arg(required = true, num_args = 1..=2)]
    target: Vec<String>,
    /// Print steps as they happen, even if the object does not exist yet
    #[arg(short, long)]
    watch: bool,
    /// Number of pods to follow; pods with problems come first, then the newest
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pods: u32,
    /// Output format
    #[arg(short, long, value_parser = ["json", "yaml"])]
    output: Option<String>,
}

pub(crate) async fn run(session: &Session, args: TraceArgs) -> anyhow::Result<ExitCode> {
    super::paused::print_notice_if_cluster_paused(session).await;
    let target = args.target.join("/");
    let (type_name, name) = target.split_once('/').unwrap_or(("pods", &target));
    crate::skiffctl::shared::request::check_name(name)?;
    let kind = session.kinds().await?.find(type_name)?;
    if !Kind::of_resource(&kind.group, &kind.plural).is_some_and(Kind::is_traceable) {
        bail!(
            "{target} has no trace; specify a pod, a workload, a Service, an Ingress, a route, \
             a claim, an autoscaler or a disruption budget"
        );
    }
    let path = format!(
        "/skiff/trace?kind={}&namespace={}&name={}&pods={}&watch={}",
        kind.kind,
        percent_encode(&session.namespace),
        percent_encode(name),
        args.pods,
        args.watch
    );
    let mut printer = TracePrinter { output: args.output, ..TracePrinter::default() };
    if args.watch {
        printer.object_column_width = name.len() + OBJECT_COLUMN_EXTRA_WIDTH;
        return watch_trace(session, &path, printer).await;
    }
    let answer = match session.send_raw_request(http::Request::get(path).body(Vec::new())?).await {
        Ok(answer) => answer,
        Err(error) => {
            return Err(super::suggest::add_not_found_hint(
                session,
                kind,
                name,
                explain_missing_trace_api(error),
            )
            .await);
        }
    };
    let diagnosis: Diagnosis = serde_json::from_slice(&answer).context(VERSION_MISMATCH)?;
    printer.print(&diagnosis)?;
    let trace = diagnosis.trace;
    if printer.output.is_none() {
        // The trace's last line summarizes the object's state. Start it with a note if any step has
        // failed. The line may report ready pods although the network path to them is broken.
        let verdict = if trace.state == State::Failed { "A step has failed. " } else { "" };
        println!("\n{verdict}{}", trace.summary);
    }
    Ok(if trace.state == State::Failed { ExitCode::from(FAILED) } else { ExitCode::SUCCESS })
}

/// Prints the updates of a trace until an error occurs. Reconnects whenever the stream ends.
async fn watch_trace(
    session: &Session,
    path: &str,
    mut printer: TracePrinter,
) -> anyhow::Result<ExitCode> {
    loop {
        let stream = session
            .get_stream(path, "application/json")
            .await
            .map_err(explain_missing_trace_api)?;
        let mut lines = std::pin::pin!(stream.lines());
        // A read error only ends the inner loop. If the server is down, the next request reports
        // that error.
        let mut next = lines.next().await;
        while let Some(Ok(line)) = next {
            let diagnosis: Diagnosis =
                serde_json::from_slice(line.as_bytes()).context(VERSION_MISMATCH)?;
            printer.print(&printer.without_unprinted_pending_trace_steps(&diagnosis))?;
            next = match tokio::time::timeout(BRIEF_WAIT, lines.next()).await {
                Ok(next) => next,
                Err(_) => {
                    if printer.output.is_none() && !diagnosis.trace.steps.is_empty() {
                        printer.print(&diagnosis)?;
                    }
                    lines.next().await
                }
            };
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Replaces the error for an unknown API path by an error that says that the server has no traces.
/// Other errors, such as an unknown object, are returned unchanged.
fn explain_missing_trace_api(error: anyhow::Error) -> anyhow::Error {
    if is_unknown_path(&error) {
        return anyhow!(
            "the server does not support traces; it is either not a Skiff server or too old"
        );
    }
    error
}

/// Prints a trace. In the table format, it prints only the steps that are new or have changed since
/// the previous update.
#[derive(Default)]
struct TracePrinter {
    output: Option<String>,
    /// The width of the `OBJECT` column.
    object_column_width: usize,
    /// The steps of the trace as the API server last reported them, by step ID. `trace --watch`
    /// compares each new report with them, and prints only what has changed.
    previous_steps: BTreeMap<String, Step>,
    /// The log excerpts of the previous update, by step ID.
    previous_logs: BTreeMap<String, Excerpt>,
}

impl TracePrinter {
    fn print(&mut self, diagnosis: &Diagnosis) -> anyhow::Result<()> {
        match self.output.as_deref() {
            Some("yaml") => {
                println!("---");
                print_yaml(&serde_json::to_value(diagnosis)?)?;
            }
            Some(_) => println!("{}", serde_json::to_string(diagnosis)?),
            None => print!("{}", self.render_changed_trace_steps(diagnosis)),
        }
        Ok(())
    }

    /// Returns a copy of a trace report for printing. Steps that are still in the state `Waiting`
    /// are removed from the copy, unless they were already printed. For JSON and YAML output,
    /// nothing is removed.
    fn without_unprinted_pending_trace_steps(&self, diagnosis: &Diagnosis) -> Diagnosis {
        let mut diagnosis = diagnosis.clone();
        if self.output.is_none() {
            diagnosis.trace.steps.retain(|step| {
                step.state != State::Waiting || self.previous_steps.get(&step.id) == Some(step)
            });
        }
        diagnosis
    }

    fn render_changed_trace_steps(&mut self, diagnosis: &Diagnosis) -> String {
        let Diagnosis { trace, logs, .. } = diagnosis;
        let earlier_logs = std::mem::replace(&mut self.previous_logs, logs.clone());
        let current = trace.steps.iter().map(|step| (step.id.clone(), step.clone())).collect();
        let earlier_steps = std::mem::replace(&mut self.previous_steps, current);
        if trace.steps.is_empty() {
            return format!("{}\n", trace.summary);
        }
        self.object_column_width = trace
            .steps
            .iter()
            .map(|step| step.object.len())
            .fold(self.object_column_width, usize::max);
        let mut text = String::new();
        if earlier_steps.is_empty() {
            text += &self.format_row(["TIME", "AFTER", " ", "STEP", "OBJECT", "MESSAGE"]);
        }
        let is_new = |step: &&Step| {
            earlier_steps.get(&step.id).is_none_or(|old| {
                let may_change = step.state != State::Done
                    || matches!(step.stage, Stage::Packets | Stage::Container);
                let has_new_log =
                    logs.get(&step.id).is_some_and(|log| earlier_logs.get(&step.id) != Some(log));
                has_new_log
                    || old.state != step.state
                    || (may_change && old.message != step.message)
            })
        };
        let mut steps = trace.steps.iter().filter(is_new).peekable();
        while let Some(step) = steps.next() {
            text += &complete(&self.format_step(step));
            // The rows for the replicas of a workload often have the same log excerpt and the same
            // advice. If neighbouring rows share such a text, print it only once, below the last of
            // these rows.
            if let Some(log) = logs.get(&step.id)
                && steps.peek().is_none_or(|next| logs.get(&next.id) != Some(log))
            {
                for line in &log.lines {
                    text += &format!("{:>24} {line}\n", "log|");
                }
            }
            if let Some(advice) = &step.advice
                && steps.peek().is_none_or(|next| next.advice != step.advice)
            {
                text += &format!("{:>24} {}\n", "→", complete_remedy(advice));
            }
        }
        text
    }

    fn format_step(&self, step: &Step) -> String {
        let time = step.time.map(|time| {
            let zoned = time.to_zoned(TimeZone::system());
            let format = match step.exact {
                _ if zoned.date() != jiff::Zoned::now().date() => "%b %d %H:%M",
                true => "%H:%M:%S%.3f",
                false => "%H:%M:%S",
            };
            zoned.strftime(format).to_string()
        });
        let after = step.elapsed_millis.map(|millis| match millis {
            ..10_000 => format!("+{millis}ms"),
            _ => format!("+{}s", millis / 1000),
        });
        let sign = state_symbol(step.state);
        let time = time.unwrap_or_default();
        let after = after.unwrap_or_default();
        let stage = if step.is_call() { "Call".to_owned() } else { format!("{:?}", step.stage) };
        self.format_row([
            &time,
            &after,
            sign,
            &stage,
            &step.object,
            &step.message.replace('\n', " "),
        ])
    }

    fn format_row(&self, cells: [&str; 6]) -> String {
        let [time, after, sign, stage, object, message] = cells.map(escape_controls);
        let width = self.object_column_width.min(80);
        format!("{time:12} {after:>8}  {sign} {stage:10}  {object:width$}  {message}\n")
    }
}

pub(crate) fn state_symbol(state: State) -> &'static str {
    match state {
        State::Done => "✓",
        State::Unchecked => "?",
        State::Waiting => "…",
        State::Warning => "!",
        State::Failed => "✗",
    }
}
