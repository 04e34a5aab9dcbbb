//! Measures how much the accounts of `skiff user` have really written to their claims.
//!
//! A quota counts only the storage that claims request. A volume can hold more than that, so the
//! quota alone would mislead an administrator who looks for the cause of a full disk.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Client;
use skiff_lifecycle::backup::volumes::{self, Agent, claim, home_among};
use tokio::time::{Instant, timeout_at};

/// The time that the nodes get for all measurements together. A node may be switched off.
const TIMEOUT: Duration = Duration::from_secs(20);
const CONCURRENT_MEASUREMENTS: usize = 8;

/// The size of the files in one claim.
pub(crate) struct ClaimUsage {
    pub(crate) namespace: String,
    pub(crate) volume: PersistentVolume,
    /// The size, or `None` if the volume's node did not report it.
    pub(crate) bytes: Option<u64>,
}

/// Measures the claims in `namespaces` whose volumes are stored on the cluster's nodes.
pub(crate) async fn measure(
    client: &Client,
    namespaces: &BTreeSet<String>,
) -> anyhow::Result<Vec<ClaimUsage>> {
    let nodes = &volumes::nodes(client).await?;
    let with_namespace = |volume: PersistentVolume| {
        let namespace = namespaces.get(claim(&volume)?.0)?.clone();
        Some((namespace, volume))
    };
    let claimed = volumes::list(client).await?.into_iter().filter_map(with_namespace);
    let deadline = skiff_util::clock::after(Instant::now(), TIMEOUT);
    let measure = async |(namespace, volume): (String, PersistentVolume)| {
        let ask = async { Agent::new(client, home_among(&volume, nodes)?, &volume)?.usage().await };
        let bytes = timeout_at(deadline, ask).await.ok().and_then(Result::ok);
        ClaimUsage { namespace, volume, bytes }
    };
    let measurements = futures::stream::iter(claimed).map(measure);
    Ok(measurements.buffer_unordered(CONCURRENT_MEASUREMENTS).collect().await)
}
