//! Replaces the full log when `skiff up` runs in a terminal. Only warnings and errors are shown,
//! and repeated lines are left out.
//!
//! Some warnings are routine, because a retry fixes the failure or an Event reports it. During the
//! start, routine warnings are held back. They are shown if the start fails or is slow, because
//! they may explain the reason.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::{Context, Layer};

/// If `skiff up` is not ready after this time, it tells the user what it is waiting for.
const SLOW_START_THRESHOLD: Duration = Duration::from_secs(5);
/// After a warning or error was printed to the terminal, identical log lines are hidden for this
/// long.
const REPEAT_AFTER: Duration = Duration::from_secs(600);
/// The maximum number of routine warnings that are held back during the start. Later warnings are
/// dropped.
const MAX_HELD_LINES: usize = 20;

/// The modules whose warnings are routine, because they also appear in a healthy cluster.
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

/// The modules whose warnings are normal while Skiff starts. These warnings are hidden at first.
/// After the start they are shown, because they then report a lost quorum or a certificate that is
/// not renewed.
const MODULES_ROUTINE_AT_START: &[&str] = &["skiff_agent::server", "skiff_apiserver::error"];

/// The state of the terminal log. It is set only if `TerminalWarningsLayer` is installed.
static TERMINAL_LOG: OnceLock<Mutex<TerminalLog>> = OnceLock::new();

/// The tracing layer that prints problems to standard error. It expects to receive only warnings
/// and errors.
pub(crate) struct TerminalWarningsLayer(&'static Mutex<TerminalLog>);

impl TerminalWarningsLayer {
    pub(crate) fn install() -> Self {
        Self(TERMINAL_LOG.get_or_init(Mutex::default))
    }
}

impl<S: Subscriber> Layer<S> for TerminalWarningsLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let target = event.metadata().target();
        // Skip the supervisor's error, because the process prints the same error when it exits.
        if level == Level::ERROR && target == "skiff_cli::skiff::supervise" {
            return;
        }
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = DefaultFields::new().format_fields(Writer::new(&mut text), event);
        let line = format!("{}: {text}", if level == Level::ERROR { "error" } else { "warning" });
        let mut log = self.0.lock();
        let is_routine = is_routine_log_line(level, target, log.phase);
        let shown = log.filter_line(line, is_routine, Instant::now());
        drop(log);
        if let Some(line) = shown {
            eprintln!("{line}");
        }
    }
}

/// Whether this process prints only warnings and errors to the terminal, instead of its whole log.
/// `skiff up` does that when it runs in a terminal.
pub(crate) fn is_installed() -> bool {
    TERMINAL_LOG.get().is_some()
}

/// Records what `skiff up` is currently waiting for while it starts. If the start takes long, this
/// text is shown to the user.
pub(crate) fn record_waiting_for(what: &'static str) {
    if let Some(log) = TERMINAL_LOG.get() {
        log.lock().awaited = Some(what);
    }
}

/// Records that `skiff up` is ready, and discards the harmless warnings of its start. These
/// warnings were collected to be printed if the start failed.
pub(crate) fn record_start_succeeded() {
    if let Some(log) = TERMINAL_LOG.get() {
        log.lock().enter_phase(StartPhase::Ready);
    }
}

/// Prints the warnings that were held back during the start. Call this if the start has failed.
pub(crate) fn print_held_warnings() {
    let held = TERMINAL_LOG.get().map(|log| log.lock().enter_phase(StartPhase::Slow));
    held.into_iter().flatten().for_each(|line| eprintln!("{line}"));
}

/// Waits for `SLOW_START_THRESHOLD`. If the start has not finished by then, tells the user what it
/// is waiting for, and prints the warnings that were held back.
pub(crate) async fn print_reason_if_start_is_slow() {
    let Some(log) = TERMINAL_LOG.get() else { return };
    tokio::time::sleep(SLOW_START_THRESHOLD).await;
    let mut log = log.lock();
    if log.phase == StartPhase::Starting {
        let what = log.awaited.unwrap_or("Docker and the checks of this machine");
        eprintln!("skiff: still waiting for {what}; a start with `--log info` shows every step");
        log.enter_phase(StartPhase::Slow).into_iter().for_each(|line| eprintln!("{line}"));
    }
}

/// Whether a log line is routine, and so is normally hidden. All lines from third-party libraries
/// are routine, because Skiff reports their failures itself.
fn is_routine_log_line(level: Level, target: &str, phase: StartPhase) -> bool {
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
    /// The warnings and errors that were logged recently, each with the time when it first
    /// appeared. They are used to hide repeated log lines.
    seen: HashMap<String, Instant>,
}

impl TerminalLog {
    /// Returns the log line if it should be printed now. Returns `None` if the same line appeared
    /// recently.
    ///
    /// `is_routine` marks a warning that also occurs in a healthy cluster. While Skiff starts, such
    /// a line is saved in case the start fails or is slow. Once Skiff is ready, it is dropped.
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

    /// Records that Skiff's start has reached a new `phase`. Returns the warnings that were saved
    /// instead of printed so far, and forgets them.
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
            assert_eq!(
                is_routine_log_line(level, target, StartPhase::Ready),
                expected,
                "{level} {target}"
            );
        }
        assert!(is_routine_log_line(Level::WARN, "skiff_apiserver::error", StartPhase::Starting));
    }
}
