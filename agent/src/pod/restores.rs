//! Detects whether the cluster was restored from a backup since this node last listed its pods.
//!
//! A restore increases the cluster's revision by far more than normal writes could. So after each
//! list of pods, the agent saves the revision in a file. The file's modification time tells how
//! long ago that list was received.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::time::Duration;

use serde_json::Value;
use skiff_api::restore::is_leap;

use super::context::Context;

/// The file in which the agent saves the cluster's `resourceVersion` after it has listed its pods.
/// The path is relative to the data directory. A purge of the data deletes `agent/shared` as a
/// whole, and so this file too.
const SAVED_REVISION_FILE: &str = "agent/shared/revision";
/// The timeout of the agent's request for the cluster's revision. The pod manager handles no pods
/// while it waits.
const REVISION_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the cluster's current revision from the API server. Returns `None` if the request fails or
/// times out.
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

/// Returns whether the cluster was restored from a backup since the agent last listed its pods. A
/// restore shows as a very large jump from the saved revision to the current `revision`.
///
/// The file with the saved revision may be missing. In that case, any restore since the cluster was
/// created counts.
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

/// Saves the cluster's revision in a file. After the next list of pods, the agent compares the new
/// revision with this one, to detect the restore of a backup. A failure is only logged.
pub(super) fn save_revision(ctx: &Context, revision: u64) {
    let file = ctx.config.data_dir.join(SAVED_REVISION_FILE);
    let dir_created = match file.parent() {
        Some(dir) => fs::DirBuilder::new().recursive(true).mode(0o700).create(dir),
        None => Ok(()),
    };
    if let Err(error) = dir_created.and_then(|()| fs::write(file, revision.to_string())) {
        tracing::debug!(
            %error,
            "cannot save the cluster's revision, which is used to detect restores"
        );
    }
}
