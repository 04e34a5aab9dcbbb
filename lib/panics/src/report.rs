//! The error, log line and metric of a caught panic.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use skiff_metrics::Family;

/// Name of the counter of caught panics.
pub const METRIC: &str = "skiff_panics_total";
/// Message of the log line of a caught panic.
pub const LOG_MESSAGE: &str = "recovered from a panic; please report this bug";

/// The kinds of work to which a panic is confined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// A request to the API server, an agent or cluster DNS.
    Request,
    /// A controller's pass or watch.
    Controller,
    /// A decision of the scheduler.
    Scheduling,
    /// A pod's admission, worker or probe.
    Pod,
    /// A connection or request that is proxied.
    Connection,
}

/// Label values, in the order of [`Work`].
const WORK_LABELS: [&str; 5] = ["request", "controller", "scheduling", "pod", "connection"];
static PANIC_COUNTS: [AtomicU64; WORK_LABELS.len()] =
    [const { AtomicU64::new(0) }; WORK_LABELS.len()];

impl Work {
    pub(crate) fn metric_label(self) -> &'static str {
        WORK_LABELS[self as usize]
    }
}

/// A panic that is logged and counted. Its message may quote a Secret, so only the log has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a bug in Skiff caused a panic; its log has the details")]
#[non_exhaustive]
pub struct Panicked;

impl Panicked {
    /// Goes on unwinding to the next guard, which does not count the panic again.
    pub fn resume(self) -> ! {
        std::panic::resume_unwind(Box::new(self))
    }
}

/// The caught panics of this process, for `/metrics`.
pub fn metric() -> Family {
    let mut family = Family::counter(METRIC, "Panics that ended a piece of work. Each is a bug.");
    for (label, count) in WORK_LABELS.iter().zip(&PANIC_COUNTS) {
        family.add(&[("work", label)], count.load(Relaxed));
    }
    family
}

pub(crate) fn count_and_log_panic(work: Work, object: &str, panic: Option<&str>) {
    PANIC_COUNTS[work as usize].fetch_add(1, Relaxed);
    tracing::error!(work = work.metric_label(), object, panic, "{LOG_MESSAGE}");
}
