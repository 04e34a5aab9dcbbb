//! Serves `/skiff/picture[?namespace=]`, which streams the dashboard's data as lines of JSON.
//!
//! There are three types of lines:
//!
//! - `{"items": {ID: ITEM}}` contains all objects in the first line, and only the changed objects
//!   in later lines. A deleted object is `null`.
//! - `{"packets": {ID: COUNT}, "seconds": N}` contains the packet counts of Services and routes,
//!   and the time since the previous poll of the nodes. The first such line has 0 seconds.
//! - `{"verdicts": {ID: VERDICT}}` contains the verdicts that have changed. A verdict gives the
//!   cause of an object's problem.
//!
//! An item is sent after each write to its object, even if the item is unchanged. While no object
//! and no count changes, the stream is silent.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use http::Response;
use serde_json::json;
use skiff_diagnosis::kind::Kind;
use skiff_diagnosis::picture;
use skiff_diagnosis::trace::Answers;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::ask::DiagnosticDataFetcher;
use super::mirror::{ObjectSelection, WatchedObjectCache};
use super::verdicts::DashboardDiagnosisTracker;
use super::{TraceAndDashboardService, TraceOrDashboardRequest};
use crate::error::ApiError;
use crate::request::user::UserInfo;

pub(super) async fn serve_dashboard_data(
    request: TraceOrDashboardRequest<'_>,
) -> Result<Response<Body>, ApiError> {
    let namespace = request.query_parameter("namespace");
    request.require_read_access(Kind::Pod, &namespace, true).await?;
    let mut kinds = Vec::new();
    for &kind in Kind::ALL {
        if request.require_read_access(kind, &namespace, true).await.is_ok() {
            kinds.push(kind);
        }
    }
    // Leave out Services if the user may not read EndpointSlices, because the Services would then
    // look broken.
    if !kinds.contains(&Kind::EndpointSlice) {
        kinds.retain(|kind| *kind != Kind::Service);
    }
    let selection = ObjectSelection { kinds, namespace };
    let state = Arc::clone(request.state);
    let permit = request
        .acquire_concurrency_permit(true, selection.estimate_cache_size_mib(&state.registry))
        .await?;
    let mirror = WatchedObjectCache::load(&state.registry, selection, 0, permit).await?;
    Ok(request.respond_with_lines(|lines_tx| {
        stream_dashboard_updates(state, request.user.clone(), mirror, lines_tx).boxed()
    }))
}

async fn stream_dashboard_updates(
    state: Arc<TraceAndDashboardService>,
    user: UserInfo,
    mut mirror: WatchedObjectCache,
    lines_tx: mpsc::Sender<String>,
) -> Option<()> {
    mirror.changed.retain(|key| key.kind.is_drawn());
    lines_tx.send(take_changed_items_as_json(&mut mirror)?).await.ok()?;
    let fact_collector = DiagnosticDataFetcher::for_stream(&state, &user);
    let mut pending_answers = Fuse::terminated();
    let mut next_round_at = Instant::now();
    let mut packet_lines = PacketLines::default();
    let mut verdicts = DashboardDiagnosisTracker::default();
    loop {
        let is_idle = pending_answers.is_terminated();
        tokio::select! {
            advanced = mirror.apply_next_changes() => advanced.ok()?,
            () = sleep_until(next_round_at), if is_idle => {
                let questions = verdicts.choose_next_objects_to_diagnose(&mirror.cluster);
                pending_answers = fact_collector.fetch_data_for_trace("", questions).fuse();
            }
            answers = &mut pending_answers => {
                let answers: Answers = answers;
                let packets = picture::packets(&mirror.cluster, &answers.reports);
                if let Some(line) = packet_lines.line_after_poll(packets) {
                    lines_tx.send(line).await.ok()?;
                }
                let changed = verdicts.diagnose_chosen_objects(&mirror.cluster, answers).await;
                if !changed.is_empty() {
                    lines_tx.send(json!({"verdicts": changed}).to_string()).await.ok()?;
                }
                next_round_at = state.shared_questions.next_node_poll_time();
            }
        }
        if !mirror.changed.is_empty() {
            verdicts.note_changed_objects();
        }
        mirror.changed.retain(|key| key.kind.is_drawn());
        if !mirror.changed.is_empty() {
            lines_tx.send(take_changed_items_as_json(&mut mirror)?).await.ok()?;
        }
    }
}

fn take_changed_items_as_json(mirror: &mut WatchedObjectCache) -> Option<String> {
    let changed = std::mem::take(&mut mirror.changed);
    let items: BTreeMap<_, _> =
        changed.iter().map(|key| (picture::id(key), picture::item(&mirror.cluster, key))).collect();
    Some(format!("{{\"items\":{}}}", serde_json::to_string(&items).ok()?))
}

/// Decides which polls of the nodes are reported to the dashboard with a `packets` line.
#[derive(Default)]
struct PacketLines {
    counts: BTreeMap<String, u64>,
    /// The time of the previous poll, or `None` before the first poll.
    polled_at: Option<Instant>,
    had_changed: bool,
}

impl PacketLines {
    /// Returns a line for the first poll, and for each poll whose `counts` have changed. One more
    /// line follows when the counts stop changing, so that the dashboard's rates fall to zero.
    fn line_after_poll(&mut self, counts: BTreeMap<String, u64>) -> Option<String> {
        let previous_poll = self.polled_at.replace(Instant::now());
        let has_changed = previous_poll.is_some() && counts != self.counts;
        let is_needed = previous_poll.is_none() || has_changed || self.had_changed;
        self.counts = counts;
        self.had_changed = has_changed;

        let seconds = previous_poll.map_or(0.0, |time| time.elapsed().as_secs_f64());
        is_needed.then(|| json!({"packets": self.counts, "seconds": seconds}).to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn counts_are_sent_while_they_change_and_once_more() {
        let mut lines = PacketLines::default();
        let polls =
            [(5, Some(0.0)), (5, None), (8, Some(3.0)), (9, Some(3.0)), (9, Some(3.0)), (9, None)];
        for (count, seconds) in polls {
            let line = lines.line_after_poll([("a".to_owned(), count)].into());
            let expected =
                seconds.map(|seconds| json!({"packets": {"a": count}, "seconds": seconds}));
            assert_eq!(line, expected.map(|line| line.to_string()));
            tokio::time::advance(Duration::from_secs(3)).await;
        }
    }
}
