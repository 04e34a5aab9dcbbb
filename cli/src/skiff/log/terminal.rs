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
const SLOW: Duration = Duration::from_secs(5);
/// Time in which a line is not repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(600);
/// Number of lines that are held back; later ones are dropped.
const HELD_LINES: usize = 20;

/// Modules whose warnings also appear in a healthy cluster.
const ROUTINE: &[&str] = &[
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
const ROUTINE_AT_START: &[&str] = &["skiff_agent::server", "skiff_apiserver::error"];

/// Exists only while the layer is in use.
static SCREEN: OnceLock<Mutex<Screen>> = OnceLock::new();

/// The layer; it writes to stderr, and expects only warnings and errors.
pub(crate) struct Problems(&'static Mutex<Screen>);

impl Problems {
    pub(crate) fn install() -> Self {
        Self(SCREEN.get_or_init(Mutex::default))
    }
}

impl<S: Subscriber> Layer<S> for Problems {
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
        let mut screen = self.0.lock();
        let is_routine = is_routine(level, target, screen.phase);
        let shown = screen.admit(line, is_routine, Instant::now());
        drop(screen);
        if let Some(line) = shown {
            eprintln!("{line}");
        }
    }
}

/// Whether the log is replaced by this layer.
pub(crate) fn is_used() -> bool {
    SCREEN.get().is_some()
}

/// Notes the thing that the start waits for from now on.
pub(crate) fn waits_for(what: &'static str) {
    if let Some(screen) = SCREEN.get() {
        screen.lock().awaited = Some(what);
    }
}

/// Ends the start, and drops the lines that were held back.
pub(crate) fn ready() {
    if let Some(screen) = SCREEN.get() {
        screen.lock().enter(Phase::Ready);
    }
}

/// Shows the lines that a failed start has held back.
pub(crate) fn failed() {
    let held = SCREEN.get().map(|screen| screen.lock().enter(Phase::Slow));
    held.into_iter().flatten().for_each(|line| eprintln!("{line}"));
}

/// Waits, and tells the user if the start has not ended by then.
pub(crate) async fn explain_slow_start() {
    let Some(screen) = SCREEN.get() else { return };
    tokio::time::sleep(SLOW).await;
    let mut screen = screen.lock();
    if screen.phase == Phase::Starting {
        let what = screen.awaited.unwrap_or("Docker and the checks of this machine");
        eprintln!("skiff: still waiting for {what}; a start with `--log info` shows every step");
        screen.enter(Phase::Slow).into_iter().for_each(|line| eprintln!("{line}"));
    }
}

/// Libraries count as routine, because Skiff reports their failures itself.
fn is_routine(level: Level, target: &str, phase: Phase) -> bool {
    let is_in = |modules: &[&str]| modules.iter().any(|module| target.starts_with(*module));
    !target.starts_with("skiff")
        || level == Level::WARN
            && (is_in(ROUTINE) || phase != Phase::Ready && is_in(ROUTINE_AT_START))
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Starting,
    Slow,
    Ready,
}

#[derive(Default)]
struct Screen {
    phase: Phase,
    awaited: Option<&'static str>,
    held: Vec<String>,
    /// Recent lines, with the time of their first appearance.
    seen: HashMap<String, Instant>,
}

impl Screen {
    /// Returns a line if it is to be shown now.
    fn admit(&mut self, line: String, is_routine: bool, now: Instant) -> Option<String> {
        self.seen.retain(|_, at| now.duration_since(*at) < REPEAT_AFTER);
        if is_routine && self.phase == Phase::Ready || self.seen.contains_key(&line) {
            return None;
        }
        self.seen.insert(line.clone(), now);
        if is_routine && self.phase == Phase::Starting {
            self.held.push(line);
            self.held.truncate(HELD_LINES);
            return None;
        }
        Some(line)
    }

    /// Changes the phase, and returns the lines that were held back.
    fn enter(&mut self, phase: Phase) -> Vec<String> {
        self.phase = phase;
        std::mem::take(&mut self.held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routine_lines_appear_only_in_a_slow_start() {
        let mut screen = Screen::default();
        let now = Instant::now();
        assert_eq!(screen.admit("retry".into(), true, now), None);
        assert!(screen.admit("problem".into(), false, now).is_some());
        assert_eq!(screen.enter(Phase::Slow), ["retry"]);
        assert!(screen.admit("second retry".into(), true, now).is_some());
        screen.enter(Phase::Ready);
        assert_eq!(screen.admit("third retry".into(), true, now), None);
        assert_eq!(screen.admit("problem".into(), false, now), None);
        assert!(screen.admit("problem".into(), false, now + REPEAT_AFTER).is_some());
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
            assert_eq!(is_routine(level, target, Phase::Ready), expected, "{level} {target}");
        }
        assert!(is_routine(Level::WARN, "skiff_apiserver::error", Phase::Starting));
    }
}
