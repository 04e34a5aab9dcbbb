//! Reports the progress of a soak run. The journal prints each step, and after a failure it prints
//! the seed and the steps again.

use std::any::Any;
use std::sync::{Mutex, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use super::plan::{Step, StepKind};

pub(super) struct Journal {
    pub(super) seed: u64,
    /// One line for each round, which lists the round's steps.
    rounds: Mutex<Vec<String>>,
    lines: Mutex<Vec<String>>,
    /// The first step that failed, and its panic message.
    failure: OnceLock<String>,
}

impl Journal {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, rounds: Mutex::default(), lines: Mutex::default(), failure: OnceLock::new() }
    }

    /// Prints and records a line. The line begins with the time in UTC, to match the machines'
    /// logs.
    pub(super) fn note(&self, text: &str) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let line = format!("{:02}:{:02}:{:02} {text}", now / 3600 % 24, now / 60 % 60, now % 60);
        println!("{line}");
        self.lines.lock().unwrap().push(line);
    }

    pub(super) fn begin_round(&self, number: u64, steps: &[Step]) {
        let show = |step: &Step| format!("{} after {:.0?}", step.kind, step.start_delay);
        let line = format!("round {number}: {}", Vec::from_iter(steps.iter().map(show)).join(", "));
        self.note(&format!("--- {line}"));
        self.rounds.lock().unwrap().push(line);
    }

    /// Records the panic of a step, unless another step has failed earlier.
    pub(super) fn record_failure(&self, kind: StepKind, panic: &(dyn Any + Send)) {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        self.failure.get_or_init(|| format!("{kind} failed: {text}"));
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Returns all lines that the journal has printed.
    pub(super) fn printed_text(&self) -> String {
        self.lines.lock().unwrap().join("\n") + "\n"
    }

    /// Returns a text with the seed, the steps of each round, and the failure.
    pub(super) fn summary(&self) -> String {
        let failure =
            self.failure.get().map_or("A check failed; see the panic above.", |message| message);
        format!("seed {}\n{}\n{failure}", self.seed, self.rounds.lock().unwrap().join("\n"))
    }
}
