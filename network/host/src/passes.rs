//! Records the passes of the service proxy. In a pass, the proxy loads its rules into the kernel.
//! Each record has the time of the pass, and the revisions of Services and EndpointSlices that the
//! rules included.
//!
//! The service proxy writes this journal, and the agent's server reads it for `skiffctl trace`. A
//! process runs only one node, so the journal is a global variable.
//!
//! Watches deliver changes in order. So if a pass includes one revision of a kind, it also includes
//! all earlier revisions.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::time::Instant;

use serde_json::{Value as Json, json};
use tokio::sync::watch;

/// Each time the service proxy loads new rules into the kernel, a record is kept for
/// `skiffctl trace`. This is the maximum number of records. Beyond it, the oldest record is
/// dropped.
const MAX_RECORDED_PASSES: usize = 128;

static JOURNAL: LazyLock<watch::Sender<RuleLoadHistory>> = LazyLock::new(watch::Sender::default);

/// The newest revisions of Services and of EndpointSlices that the proxy's rules include.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Revisions {
    /// The revision of the most recent change to a Service.
    pub services: u64,
    /// The revision of the most recent change to an EndpointSlice.
    pub slices: u64,
}

#[derive(Default)]
struct RuleLoadHistory {
    passes: VecDeque<(Revisions, Instant)>,
    has_failed: bool,
}

/// Records that the service proxy has loaded the rules for `revisions` into the kernel.
pub fn applied(revisions: Revisions) {
    JOURNAL.send_modify(|journal| {
        journal.has_failed = false;
        if journal.passes.back().is_none_or(|(last, _)| *last != revisions) {
            if journal.passes.len() == MAX_RECORDED_PASSES {
                journal.passes.pop_front();
            }
            journal.passes.push_back((revisions, Instant::now()));
        }
    });
}

/// Records that the service proxy's latest attempt to load its rules has failed.
pub fn failed() {
    JOURNAL.send_modify(|journal| journal.has_failed = true);
}

/// Waits until the service proxy's rules in the kernel have reached the revisions in `wanted`. The
/// rules then include all changes of Services and EndpointSlices up to these revisions.
pub async fn reached(wanted: Revisions) {
    let covers = |(last, _): &(Revisions, Instant)| {
        last.services >= wanted.services && last.slices >= wanted.slices
    };
    // Waiting fails only if the sender is dropped, which never happens to a static variable.
    let _ = JOURNAL.subscribe().wait_for(|journal| journal.passes.back().is_some_and(covers)).await;
}

/// Returns one JSON record for each recent load of new rules by the service proxy, oldest first.
/// The `bool` is true if the proxy's latest attempt to load its rules failed.
pub fn report() -> (Vec<Json>, bool) {
    let journal = JOURNAL.borrow();
    let passes = journal.passes.iter().map(|(revisions, applied_at)| {
        let age = i64::try_from(applied_at.elapsed().as_micros()).unwrap_or(i64::MAX);
        json!({"services": revisions.services, "slices": revisions.slices, "ageMicros": age})
    });
    (passes.collect(), journal.has_failed)
}
