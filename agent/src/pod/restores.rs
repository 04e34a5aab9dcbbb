//! Tells whether the cluster was restored since this node's last list of pods.
//!
//! A restore continues at the microseconds since 1970, so the revision leaps further than writes
//! could take it. A note has that of the last list, and is as old as that list.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::time::Duration;

use serde_json::Value;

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

/// No cluster keeps up a write per millisecond, and a first restore skips at least a billion.
fn is_leap(revisions: u64, time: Duration) -> bool {
    u128::from(revisions) >= time.as_millis().clamp(100_000, 900_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_do_not_pass_for_a_restore() {
        for (case, revisions, seconds, expected) in [
            ("a burst", 20_000, 2, false),
            ("a busy month", 200_000_000, 2_600_000, false),
            ("two restores in a row", 2_000_000, 60, true),
            ("no note", skiff_store::REVISION_GAP, u64::MAX, true),
        ] {
            assert_eq!(is_leap(revisions, Duration::from_secs(seconds)), expected, "{case}");
        }
    }
}
