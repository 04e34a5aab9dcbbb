//! Finds the pods of accounts that keep writing to a claim that is already full.
//!
//! A provisioned volume is usually a plain directory, so nothing stops a pod at the claim's
//! capacity. The storage quota of an account would then limit nothing, and one runaway program
//! could fill the disk of a whole class. So the agent measures such volumes.
//!
//! A pod is evicted only if its claim is too large *and* has grown since the pod got it. So the
//! user can start another pod that reads or deletes the files. The files are never touched. The new
//! pods of controllers wait for that clean-up (module `volume::overfilled`).
//!
//! Left out: telling which of several pods has written. Each pod that can write to the claim is
//! evicted.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, Pod};
use kube::{Client, ResourceExt as _};
use skiff_api::account::{is_account, unenforced_capacity};
use skiff_api::messages::CLAIM_IS_FULL;
use skiff_api::pod::{is_terminal, uid};
use skiff_client::{Api, chain};
use skiff_util::files::progress::size;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::limit_monitor::{MIN_PAUSE, pause_after};
use crate::events::{Recorder, Severity};
use crate::pod::workers::PodWorkers;
use crate::volume::driver::UnlimitedClaim;
use crate::volume::overfilled::{can_write, is_overfilled, measure_claim};

/// The pause after a pod's first measurement. The pauses then double, up to the usual length. So a
/// program that runs away from its start does not get much time to write.
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// The timeout for one measurement. It is long, because a claim with very many files must not be
/// exempt from the limit.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(1800);

/// Measures the claims of the accounts' pods on this node.
pub(super) struct ClaimMonitor {
    pub(super) client: Client,
    pub(super) workers: Arc<PodWorkers>,
    pub(super) recorder: Recorder,
    /// Receives each pod that must be evicted, with the message for its eviction.
    pub(super) offenders: mpsc::Sender<(Arc<Pod>, String)>,
}

impl ClaimMonitor {
    /// Watches each claim from the moment at which its pod gets it. Each claim has its own future,
    /// so that a large claim does not delay the first measurement of another claim.
    pub(super) async fn run(self) -> Infallible {
        let mut claims_rx = self.workers.drivers.unlimited_claims();
        let mut known = BTreeSet::new();
        let mut watches = FuturesUnordered::new();
        loop {
            let claims = claims_rx.borrow_and_update().clone();
            known.retain(|key| claims.contains_key(key));
            for (key, claim) in claims {
                if known.insert(key.clone()) {
                    watches.push(self.watch_claim(key, claim));
                }
            }
            tokio::select! {
                Ok(()) = claims_rx.changed() => {}
                Some(_) = watches.next() => {}
            }
        }
    }

    /// Measures one claim of one pod, until the pod has ended or must be evicted.
    async fn watch_claim(
        &self,
        (pod_uid, volume): (String, String),
        claim: UnlimitedClaim,
    ) -> Option<()> {
        let pod = self.active_pod(&pod_uid)?;
        if !self.belongs_to_account(&pod).await? {
            return None;
        }
        let mut limit = ClaimLimit::new(claim.capacity_bytes);
        let mut shortest_pause = FIRST_PAUSE;
        loop {
            let pod = self.active_pod(&pod_uid)?;
            let begun = Instant::now();
            // An ephemeral container can get write access later, so ask again each time.
            let used = if can_write(&pod, &volume) { measure(&claim).await } else { None };
            let pause = pause_after(begun.elapsed(), shortest_pause);
            shortest_pause = shortest_pause.saturating_mul(2).min(MIN_PAUSE);
            if let Some(used_bytes) = used {
                self.workers.drivers.claim_sizes.record(&claim, used_bytes);
                self.judge(pod, &claim, &mut limit, used_bytes).await;
            }
            sleep(pause).await;
        }
    }

    /// Acts on one measurement: evicts the pod, warns about a full claim, or does nothing.
    async fn judge(
        &self,
        pod: Arc<Pod>,
        claim: &UnlimitedClaim,
        limit: &mut ClaimLimit,
        used_bytes: u64,
    ) {
        let is_first = limit.smallest_bytes.is_none();
        if limit.is_exceeded_by(used_bytes) {
            // The user may have expanded the claim in the meantime.
            let volumes = Api::<PersistentVolume>::all(self.client.clone());
            let current_capacity = match volumes.get_opt(&claim.volume).await {
                Ok(volume) => volume.as_ref().and_then(unenforced_capacity),
                Err(error) => {
                    warn!(error = chain(&error), "cannot read the capacity of a full claim");
                    return;
                }
            };
            limit.capacity_bytes = current_capacity.unwrap_or(limit.capacity_bytes);
        }
        let state = format!(
            "The claim {:?} {CLAIM_IS_FULL}: it holds {} instead of {}",
            claim.name,
            size(used_bytes),
            size(limit.capacity_bytes),
        );
        if limit.is_exceeded_by(used_bytes) {
            let message = format!("{state}, and it has grown. Its files are kept.");
            self.offenders.send((pod, message)).await.ok();
        } else if is_first && used_bytes > limit.capacity_bytes {
            let message = format!("{state}. Delete files, because the pod is evicted if it grows.");
            self.recorder.pod(&pod, None, Severity::Warning, "ClaimFull", message);
        }
        limit.record(used_bytes);
    }

    /// Whether the pod's namespace is an account. Waits while the API server is unavailable, and
    /// returns `None` if the pod ends meanwhile.
    async fn belongs_to_account(&self, pod: &Pod) -> Option<bool> {
        let name = pod.namespace()?;
        loop {
            match Api::<Namespace>::all(self.client.clone()).get_opt(&name).await {
                Ok(namespace) => return Some(is_account(&namespace?.metadata)),
                Err(error) => warn!(error = chain(&error), name, "cannot read a pod's namespace"),
            }
            sleep(MIN_PAUSE).await;
            self.active_pod(uid(pod))?;
        }
    }

    fn active_pod(&self, pod_uid: &str) -> Option<Arc<Pod>> {
        self.workers.pods().into_iter().find(|pod| uid(pod) == pod_uid && !is_terminal(pod))
    }
}

/// Decides how large a claim may become while one pod uses it.
#[derive(Debug)]
struct ClaimLimit {
    capacity_bytes: u64,
    /// The smallest size that was measured so far. Comparing with this size, and not with the
    /// previous one, also catches a claim that grows slowly.
    smallest_bytes: Option<u64>,
}

impl ClaimLimit {
    fn new(capacity_bytes: u64) -> Self {
        Self { capacity_bytes, smallest_bytes: None }
    }

    fn is_exceeded_by(&self, used_bytes: u64) -> bool {
        is_overfilled(used_bytes, self.smallest_bytes.unwrap_or(used_bytes), self.capacity_bytes)
    }

    fn record(&mut self, used_bytes: u64) {
        self.smallest_bytes = Some(used_bytes.min(self.smallest_bytes.unwrap_or(u64::MAX)));
    }
}

/// Returns the bytes in a claim, or `None` if its volume does not respond.
async fn measure(claim: &UnlimitedClaim) -> Option<u64> {
    let measured = measure_claim(&claim.path, MEASUREMENT_TIMEOUT).await;
    measured.inspect_err(|error| warn!(%error, path = ?claim.path, "cannot measure a claim")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_claim_that_grows_exceeds_its_limit() {
        // Each case has the measured sizes in KiB of a claim of 5000 KiB, and the size that first
        // exceeds the limit.
        let cases: [(&str, &[u64], _); 6] = [
            ("within the capacity", &[0, 1000, 5000], None),
            ("one large write", &[0, 50_000], Some(50_000)),
            ("full from the start", &[50_000, 50_000, 50_100], None),
            ("cleaning up", &[50_000, 30_000, 30_010, 100, 4000], None),
            ("slow growth", &[50_000, 50_100, 50_200, 50_300], Some(50_300)),
            ("filled again", &[50_000, 100, 9000], Some(9000)),
        ];
        for (name, sizes, expected) in cases {
            let mut limit = ClaimLimit::new(5000 << 10);
            let first_excess = sizes.iter().copied().find(|used| {
                let is_exceeded = limit.is_exceeded_by(used << 10);
                limit.record(used << 10);
                is_exceeded
            });
            assert_eq!(first_excess, expected, "{name}");
        }
    }
}
