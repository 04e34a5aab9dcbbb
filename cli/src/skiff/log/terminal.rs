//! Stands in for the log of `skiff up` on a terminal: shows only problems, and each of them once.
//!
//! Some components warn of failures that a retry mends, or that Events report. Their warnings are
//! held back during the start, and shown if it fails or is slow, because they may tell the reason.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::{Context, Layer};

/// Time after which a start counts as slow.
const SLOW_START_THRESHOLD: Duration = Duration::from_secs(5);
/// Time in which a line is not repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(600);
/// Number of lines that are held back; later ones are dropped.
const MAX_HELD_LINES: usize = 20;

/// Modules whose warnings also appear in a healthy cluster.
const MODULES_WITH_ROUTINE_WARNINGS: &[&str] = &[
    "skiff_agent::pod::hooks",
    "skiff_agent::pod::worker",
    "skiff_agent::runtime::docker::calls",
    "skiff_apiserver::admission",
    "skiff_apiserver::bootstrap::attempt",
    "skiff_client",
    "skiff_controllers::framework",
    "skiff_controllers::gc",
    "skiff_proxy::dns::wire",
    "skiff_scheduler",
    "skiff_store::stats",
];

/// Modules whose warnings are routine only during the start. Later they tell of a lost quorum,
/// or of a certificate that is not renewed.
const MODULES_ROUTINE_AT_START: &[&str] = &["skiff_agent::server", "skiff_apiserver::error"];

/// Exists only while the layer is in use.
static TERMINAL_LOG: OnceLock<Mutex<TerminalLog>> = OnceLock::new();

/// The layer; it writes to stderr, and expects only warnings and errors.
pub(crate) struct ProblemsLayer(&'static Mutex<TerminalLog>);

impl ProblemsLayer {
    pub(crate) fn install() -> Self {
        Self(TERMINAL_LOG.get_or_init(Mutex::default))
    }
}

impl<S: Subscriber> Layer<S> for ProblemsLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let target = event.metadata().target();
        // The program ends with the same error.
        if level == Level::ERROR && target == "skiff_cli::skiff::supervise" {
            return;
        }
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = DefaultFields::new().format_fields(Writer::new(&mut text), event);
        let line = format!("{}: {text}", if level == Level::ERROR { "error" } else { "warning" });
        let mut log = self.0.lock();
        let is_routine = is_routine(level, target, log.phase);
        let shown = log.filter_line(line, is_routine, Instant::now());
        drop(log);
        if let Some(line) = shown {
            eprintln!("{line}");
        }
    }
}

/// Whether the log is replaced by this layer.
pub(crate) fn is_installed() -> bool {
    TERMINAL_LOG.get().is_some()
}

/// Notes the thing that the start waits for from now on.
pub(crate) fn record_waiting_for(what: &'static str) {
    if let Some(log) = TERMINAL_LOG.get() {
        log.lock().awaited = Some(what);
    }
}

/// Ends the start, and drops the lines that were held back.
pub(crate) fn record_start_succeeded() {
    if let Some(log) = TERMINAL_LOG.get() {
        log.lock().enter_phase(StartPhase::Ready);
    }
}

/// Shows the lines that a failed start has held back.
pub(crate) fn print_held_warnings() {
    let held = TERMINAL_LOG.get().map(|log| log.lock().enter_phase(StartPhase::Slow));
    held.into_iter().flatten().for_each(|line| eprintln!("{line}"));
}

/// Waits, and tells the user if the start has not ended by then.
pub(crate) async fn explain_slow_start() {
    let Some(log) = TERMINAL_LOG.get() else { return };
    tokio::time::sleep(SLOW_START_THRESHOLD).await;
    let mut log = log.lock();
    if log.phase == StartPhase::Starting {
        let what = log.awaited.unwrap_or("Docker and the checks of this machine");
        eprintln!("skiff: still waiting for {what}; a start with `--log info` shows every step");
        log.enter_phase(StartPhase::Slow).into_iter().for_each(|line| eprintln!("{line}"));
    }
}

/// Libraries count as routine, because Skiff reports their failures itself.
fn is_routine(level: Level, target: &str, phase: StartPhase) -> bool {
    let is_in = |modules: &[&str]| modules.iter().any(|module| target.starts_with(*module));
    if !target.starts_with("skiff") {
        return true;
    }
    if level != Level::WARN {
        return false;
    }
    let is_starting = phase != StartPhase::Ready;
    is_in(MODULES_WITH_ROUTINE_WARNINGS) || (is_starting && is_in(MODULES_ROUTINE_AT_START))
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum StartPhase {
    #[default]
    Starting,
    Slow,
    Ready,
}

#[derive(Default)]
struct TerminalLog {
    phase: StartPhase,
    awaited: Option<&'static str>,
    held: Vec<String>,
    /// Recent lines, with the time of their first appearance.
    seen: HashMap<String, Instant>,
}

impl TerminalLog {
    /// Returns a line if it is to be shown now.
    fn filter_line(&mut self, line: String, is_routine: bool, now: Instant) -> Option<String> {
        self.seen.retain(|_, first_seen| now.duration_since(*first_seen) < REPEAT_AFTER);
        if is_routine && self.phase == StartPhase::Ready || self.seen.contains_key(&line) {
            return None;
        }
        self.seen.insert(line.clone(), now);
        if is_routine && self.phase == StartPhase::Starting {
            self.held.push(line);
            self.held.truncate(MAX_HELD_LINES);
            return None;
        }
        Some(line)
    }

    /// Changes the phase, and returns the lines that were held back.
    fn enter_phase(&mut self, phase: StartPhase) -> Vec<String> {
        self.phase = phase;
        std::mem::take(&mut self.held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routine_lines_appear_only_in_a_slow_start() {
        let mut log = TerminalLog::default();
        let now = Instant::now();
        assert_eq!(log.filter_line("retry".into(), true, now), None);
        assert!(log.filter_line("problem".into(), false, now).is_some());
        assert_eq!(log.enter_phase(StartPhase::Slow), ["retry"]);
        assert!(log.filter_line("second retry".into(), true, now).is_some());
        log.enter_phase(StartPhase::Ready);
        assert_eq!(log.filter_line("third retry".into(), true, now), None);
        assert_eq!(log.filter_line("problem".into(), false, now), None);
        assert!(log.filter_line("problem".into(), false, now + REPEAT_AFTER).is_some());
    }

    #[test]
    fn errors_of_skiff_are_never_routine() {
        for (level, target, expected) in [
            (Level::WARN, "skiff_client::reflector", true),
            (Level::ERROR, "skiff_client::watch", false),
            (Level::WARN, "skiff_agent::pod::manager", false),
            (Level::WARN, "skiff_cli::skiff::commands::up", false),
            (Level::WARN, "skiff_apiserver::error", false),
            (Level::WARN, "skiff_store::disk::force", false),
            (Level::ERROR, "hickory_server::server", true),
        ] {
            assert_eq!(is_routine(level, target, StartPhase::Ready), expected, "{level} {target}");
        }
        assert!(is_routine(Level::WARN, "skiff_apiserver::error", StartPhase::Starting));
    }
}
