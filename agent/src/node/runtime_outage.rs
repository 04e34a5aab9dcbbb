//! Keeps a node ready during a short outage of the runtime that its containers survive.
//!
//! With Docker's `live-restore` the pods go on serving, and an unready node would take them out
//! of their Services.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::Instant;

use crate::runtime::{Container, Runtime, State};

/// The next heartbeat ends it, so an outage shows within the kubelet's 30 seconds.
const OUTAGE_GRACE_PERIOD: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct RuntimeOutage {
    since: Option<Instant>,
}

impl RuntimeOutage {
    /// Notes whether the runtime is down, and tests whether it went down a short time ago.
    pub(super) fn is_recent(&mut self, is_down: bool) -> bool {
        self.since = is_down.then(|| self.since.unwrap_or_else(Instant::now));
        self.since.is_some_and(|since| since.elapsed() < OUTAGE_GRACE_PERIOD)
    }
}

/// Whether the node had running containers, and their processes still exist.
pub(super) fn containers_still_running(
    runtime: &dyn Runtime,
    node: &BTreeMap<String, String>,
) -> bool {
    let process_exists = |container: &Container| match container.state {
        State::Running { pid, .. } => Path::new(&format!("/proc/{pid}")).exists(),
        _ => false,
    };
    // Only remembered containers are there at once.
    let known = runtime.running(node).now_or_never().and_then(Result::ok).unwrap_or_default();
    !known.is_empty() && known.iter().all(process_exists)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_outage_has_its_own_grace_period() {
        let mut outage = RuntimeOutage::default();
        assert!(outage.is_recent(true));
        tokio::time::advance(OUTAGE_GRACE_PERIOD).await;
        assert_eq!(
            [true, false, true].map(|is_down| outage.is_recent(is_down)),
            [false, false, true]
        );
    }
}
