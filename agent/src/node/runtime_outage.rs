//! Keeps a node ready during a short outage of the container runtime, if the containers keep
//! running.
//!
//! With Docker's option `live-restore`, pods keep serving while Docker is down. If the node became
//! not ready, these pods would be removed from their Services for no reason.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::Instant;

use crate::runtime::{Container, Runtime, State};

/// An outage of the runtime is ignored for this long, and then reported at the next heartbeat. So
/// it becomes visible within 30 seconds, as with the kubelet.
const OUTAGE_GRACE_PERIOD: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct RuntimeOutage {
    since: Option<Instant>,
}

impl RuntimeOutage {
    /// Records whether the runtime is down. Returns true if the runtime is down and the outage is
    /// still within its grace period.
    pub(super) fn update_and_check_outage_grace(&mut self, is_down: bool) -> bool {
        self.since = is_down.then(|| self.since.unwrap_or_else(Instant::now));
        self.since.is_some_and(|since| since.elapsed() < OUTAGE_GRACE_PERIOD)
    }
}

/// Returns whether the node's containers are still running while the container runtime is down.
/// This is true if the cached list of running containers is not empty, and all of their processes
/// still exist. `node` is the label selector that matches this node's containers.
pub(super) fn containers_still_running(
    runtime: &dyn Runtime,
    node: &BTreeMap<String, String>,
) -> bool {
    let process_exists = |container: &Container| match container.state {
        State::Running { pid, .. } => Path::new(&format!("/proc/{pid}")).exists(),
        _ => false,
    };
    // Poll only once and do not wait. This returns the containers only if the runtime's client has
    // them in its cache.
    let known = runtime.running(node).now_or_never().and_then(Result::ok).unwrap_or_default();
    !known.is_empty() && known.iter().all(process_exists)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_outage_has_its_own_grace_period() {
        let mut outage = RuntimeOutage::default();
        assert!(outage.update_and_check_outage_grace(true));
        tokio::time::advance(OUTAGE_GRACE_PERIOD).await;
        assert_eq!(
            [true, false, true].map(|is_down| outage.update_and_check_outage_grace(is_down)),
            [false, false, true]
        );
    }
}
