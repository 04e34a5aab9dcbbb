//! Waits for the changes of slow motion that an open dashboard shows.
//!
//! The steps describe objects of all namespaces, so only a user who may steer the lab follows the
//! queue. Every other user follows only the list of paused parts.

use std::time::Duration;

use serde_json::json;
use skiff_diagnosis::slow::Progress;

use super::ComponentPauser;

/// One step changes the queue several times. The changes within this time are reported together.
const GATHER_TIME: Duration = Duration::from_millis(50);

impl ComponentPauser {
    /// Returns the queue's progress as soon as it differs from `known`. Returns `None` if the
    /// leader changes or this master stops.
    pub(crate) async fn next_progress(&self, known: Option<&Progress>) -> Option<Progress> {
        let known_version = known.map(|known| known.version.as_str());
        if known.is_some() {
            tokio::time::sleep(GATHER_TIME).await;
        }
        loop {
            // The operation also responds without a change, when its time is up.
            let answer = self.run_on_leader::<Progress>("progress", json!(known_version)).await;
            let progress = answer.ok()?;
            if known_version != Some(progress.version.as_str()) {
                return Some(progress);
            }
        }
    }

    /// Returns a `Progress` that has only the paused parts, as soon as these differ from the parts
    /// in `known`. Returns `None` if this master stops.
    pub(crate) async fn next_paused_parts(&self, known: Option<&Progress>) -> Option<Progress> {
        let has_changed = || known.is_none_or(|known| known.paused != self.paused_parts());
        tokio::select! {
            () = self.wait_for_pause_state(has_changed) => {}
            () = self.registry.closing.cancelled() => return None,
        }
        Some(Progress { paused: self.paused_parts(), ..Progress::default() })
    }
}
