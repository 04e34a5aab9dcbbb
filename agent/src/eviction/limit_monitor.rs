//! Periodically measures the disk usage of the pods that have disk limits. While no pod has such a
//! limit, nothing is measured.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use skiff_api::pod::uid;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::limits;
use super::measure::{self, DiskUsageScope};
use crate::config::Config;
use crate::node::Kind;
use crate::pod::disk_limits::{has_disk_limits, pod_limit};
use crate::pod::workers::PodWorkers;
use crate::runtime::Runtime;

/// The shortest pause between two measurements of the pods' disk usage.
pub(super) const MIN_PAUSE: Duration = Duration::from_secs(15);
/// The pause after a measurement is this many times as long as the measurement took. This prevents
/// directories with a million files from keeping the disk busy.
const PAUSE_FACTOR: u32 = 20;
/// The longest pause between two measurements of the pods' disk usage. The pause grows with the
/// time that a measurement takes. But a measurement is also slow while Docker is busy. Without this
/// limit, one such measurement would cause a very long pause.
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(120);

/// Measures the pods in an endless loop. Sends each pod that exceeds a disk limit to `offenders`,
/// with the message for its eviction.
pub(super) async fn run(
    config: Config,
    runtime: Arc<dyn Runtime>,
    workers: Arc<PodWorkers>,
    offenders: mpsc::Sender<(Arc<Pod>, String)>,
) -> Infallible {
    let mut pause = MIN_PAUSE;
    loop {
        while !workers.pods().iter().any(|pod| has_disk_limits(pod)) {
            workers.limited_pod_changed().await;
            pause = MIN_PAUSE;
        }
        sleep(pause).await;
        let begun = Instant::now();
        for pod in workers.pods().into_iter().filter(|pod| has_disk_limits(pod)) {
            if let Some(message) = exceeded_limit_message(&config, runtime.as_ref(), &pod).await {
                offenders.send((pod, message)).await.ok();
            }
        }
        pause = pause_after(begun.elapsed(), MIN_PAUSE);
    }
}

/// Returns the pause before the next measurement, given how long the previous one took.
pub(super) fn pause_after(measurement: Duration, shortest: Duration) -> Duration {
    measurement.saturating_mul(PAUSE_FACTOR).clamp(shortest, MAX_PAUSE)
}

async fn exceeded_limit_message(
    config: &Config,
    runtime: &dyn Runtime,
    pod: &Arc<Pod>,
) -> Option<String> {
    // Set `for_ranking` to false, so that exited containers do not count against the pod's limits.
    // A pod cannot free the disk space of those containers.
    let place =
        DiskUsageScope { volumes: true, containers: pod_limit(pod).is_some(), for_ranking: false };
    match measure::disk_usage_by_pod(runtime, config, std::slice::from_ref(pod), Kind::Disk, place)
        .await
    {
        Ok(uses) => limits::exceeded(pod, uses.get(uid(pod))?),
        Err(error) => {
            warn!(%error, pod = pod.metadata.name, "cannot check the pod's disk limits");
            None
        }
    }
}
