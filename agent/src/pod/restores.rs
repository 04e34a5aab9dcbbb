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
const SAVED_REVISION_FILE: &str = "agent/shared/revision";
/// Time for the API to tell its revision. No pod is handled meanwhile.
const REVISION_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster's present revision.
pub(super) async fn fetch_cluster_revision(ctx: &Context) -> Option<u64> {
    // The response to a list request contains the revision. This list has at most one Node.
    let path = format!("/api/v1/nodes?fieldSelector=metadata.name%3D{}", ctx.config.node_name);
    let request = http::Request::get(path).body(Vec::new()).ok()?;
    let response = ctx.client.request_text(request);
    let Ok(Ok(text)) = tokio::time::timeout(REVISION_REQUEST_TIMEOUT, response).await else {
        return None;
    };
    let list = serde_json::from_str::<Value>(&text).ok()?;
    list["metadata"]["resourceVersion"].as_str()?.parse().ok()
}

/// Without a note, as after an older agent, any restore in the cluster's life counts.
pub(super) fn was_restored_since_last_list(ctx: &Context, revision: u64) -> bool {
    let file = ctx.config.data_dir.join(SAVED_REVISION_FILE);
    let read_saved_revision = || -> Option<(u64, Duration)> {
        let modified_at = file.metadata().ok()?.modified().ok()?;
        let age = modified_at.elapsed().unwrap_or_default();
        let saved_revision = fs::read_to_string(&file).ok()?.parse().ok()?;
        Some((saved_revision, age))
    };
    let (saved_revision, age) = read_saved_revision().unwrap_or((0, Duration::MAX));
    is_leap(revision.abs_diff(saved_revision), age)
}

pub(super) fn save_revision(ctx: &Context, revision: u64) {
    let file = ctx.config.data_dir.join(SAVED_REVISION_FILE);
    let dir_created = match file.parent() {
        Some(dir) => fs::DirBuilder::new().recursive(true).mode(0o700).create(dir),
        None => Ok(()),
    };
    if let Err(error) = dir_created.and_then(|()| fs::write(file, revision.to_string())) {
        tracing::debug!(%error, "the cluster's revision is not noted");
    }
}
