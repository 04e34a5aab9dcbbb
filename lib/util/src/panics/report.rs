//! Defines the error, the log line and the metric that report a caught panic.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::metrics::Family;

/// The name of the metric that counts caught panics.
pub const METRIC: &str = "skiff_panics_total";
/// The message that is logged when a panic is caught.
pub const LOG_MESSAGE: &str = "recovered from a panic; please report this bug";

/// Says what Skiff was doing when it caught a panic, such as handling a request or running a
/// controller. Only that activity fails, and the process keeps running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// The panic happened while the API server, an agent or cluster DNS was handling a request.
    Request,
    /// The panic happened while a controller was reconciling or watching objects.
    Controller,
    /// A decision of the scheduler.
    Scheduling,
    /// The panic happened while a node was admitting a pod, managing it, or running one of its
    /// probes.
    Pod,
    /// A connection or request that is proxied.
    Connection,
}

/// The values of the metric label `work`, in the same order as the variants of [`Work`].
const WORK_LABELS: [&str; 5] = ["request", "controller", "scheduling", "pod", "connection"];
static PANIC_COUNTS: [AtomicU64; WORK_LABELS.len()] =
    [const { AtomicU64::new(0) }; WORK_LABELS.len()];

impl Work {
    pub(crate) fn metric_label(self) -> &'static str {
        WORK_LABELS[self as usize]
    }
}

/// The error for a panic that has already been logged and counted. The panic's message may quote a
/// Secret, so it appears only in the log and not in this error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a bug in Skiff caused a panic; see Skiff's log for the details")]
pub struct Panicked;

impl Panicked {
    /// Continues the panic, so that an enclosing `catch` or `guard` also fails. The panic is not
    /// added to the metric `skiff_panics_total` a second time.
    pub fn resume(self) -> ! {
        std::panic::resume_unwind(Box::new(self))
    }
}

/// Returns the metric that counts the panics caught in this process, for the `/metrics` endpoint.
pub fn metric() -> Family {
    let mut family =
        Family::counter(METRIC, "Panics that interrupted a task. Each panic is a bug.");
    for (label, count) in WORK_LABELS.iter().zip(&PANIC_COUNTS) {
        family.add(&[("work", label)], count.load(Relaxed));
    }
    family
}

pub(crate) fn count_and_log_panic(work: Work, object: &str, panic: Option<&str>) {
    PANIC_COUNTS[work as usize].fetch_add(1, Relaxed);
    tracing::error!(work = work.metric_label(), object, panic, "{LOG_MESSAGE}");
}
