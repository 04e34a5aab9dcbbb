//! Tells whether the cluster was restored since this node's last list of pods.
//!
//! A note has the revision of the last list, and is as old as that list.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::time::Duration;

use serde_json::Value;
use skiff_api::restore::is_leap;

use super::context::Context;

/// Every release purges its directory whole.
const NOTE: &str = "agent/shared/revision";
/// Time for the API to tell its revision. No pod is handled meanwhile.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster's present revision.
pub(super) async fn revision(ctx: &Context) -> Option<u64> {
    let path = format!("/api/v1/nodes?fieldSelector=metadata.name%3D{}", ctx.config.node_name);
    let answer = ctx.client.request_text(http::Request::get(path).body(Vec::new()).ok()?);
    let text = tokio::time::timeout(TIMEOUT, answer).await.ok()?.ok()?;
    serde_json::from_str::<Value>(&text).ok()?["metadata"]["resourceVersion"].as_str()?.parse().ok()
}

/// Without a note, as after an older agent, any restore in the cluster's life counts.
pub(super) fn is_restored(ctx: &Context, revision: u64) -> bool {
    let file = ctx.config.data_dir.join(NOTE);
    let read = || -> Option<(u64, Duration)> {
        let age = file.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_default();
        Some((fs::read_to_string(&file).ok()?.parse().ok()?, age))
    };
    let (noted, age) = read().unwrap_or((0, Duration::MAX));
    is_leap(revision.abs_diff(noted), age)
}

pub(super) fn note(ctx: &Context, revision: u64) {
    let file = ctx.config.data_dir.join(NOTE);
    let made = file
        .parent()
        .map_or(Ok(()), |dir| fs::DirBuilder::new().recursive(true).mode(0o700).create(dir));
    if let Err(error) = made.and_then(|()| fs::write(file, revision.to_string())) {
        tracing::debug!(%error, "the cluster's revision is not noted");
    }
}
