//! Recent passes of the service proxy: the revisions that the kernel has, and since when.
//!
//! The proxy writes this journal and the agent's server reads it for traces. A process
//! runs one node, so there is one journal. Watches deliver changes in order, so the
//! newest revision of a kind stands for all earlier ones.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::time::Instant;

use serde_json::{Value as Json, json};
use tokio::sync::watch;

/// Number of passes that are kept.
const MAX_RECORDED_PASSES: usize = 128;

static JOURNAL: LazyLock<watch::Sender<Journal>> = LazyLock::new(watch::Sender::default);

/// Revisions of the newest Service and EndpointSlice.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Revisions {
    /// Of Services.
    pub services: u64,
    /// Of EndpointSlices.
    pub slices: u64,
}

#[derive(Default)]
struct Journal {
    passes: VecDeque<(Revisions, Instant)>,
    has_failed: bool,
}

/// Records that the kernel has the rules for `revisions`.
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

/// Records a failed pass.
pub fn failed() {
    JOURNAL.send_modify(|journal| journal.has_failed = true);
}

/// Waits until the kernel has the rules for `wanted`.
pub async fn reached(wanted: Revisions) {
    let covers = |(last, _): &(Revisions, Instant)| {
        last.services >= wanted.services && last.slices >= wanted.slices
    };
    // The sender is never dropped.
    let _ = JOURNAL.subscribe().wait_for(|journal| journal.passes.back().is_some_and(covers)).await;
}

/// The passes, the oldest first, and whether the last attempt failed.
pub fn report() -> (Vec<Json>, bool) {
    let journal = JOURNAL.borrow();
    let passes = journal.passes.iter().map(|(revisions, applied_at)| {
        let age = i64::try_from(applied_at.elapsed().as_micros()).unwrap_or(i64::MAX);
        json!({"services": revisions.services, "slices": revisions.slices, "ageMicros": age})
    });
    (passes.collect(), journal.has_failed)
}
