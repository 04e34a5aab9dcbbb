//! Serves cluster DNS on the leading master, for nodes that run Kubernetes' kubelet and kube-proxy
//! instead of Skiff's agent.
//!
//! The server and its watches run only while the cluster has such a node. The server's port is open
//! to the network, so the server refuses all clients except these nodes and the cluster's pods.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::dns::answer::Zone;
use crate::dns::{DnsServer, PREFERRED_PORT};

/// The UDP and TCP port on which the master serves cluster DNS.
pub const PORT: u16 = PREFERRED_PORT;

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Serves cluster DNS for `zone` at `address` whenever the set `kubelets` is not empty. The set
/// contains the addresses of the nodes that run Kubernetes' kubelet.
pub async fn run(
    zone: Zone,
    address: SocketAddr,
    client: Client,
    mut kubelets: watch::Receiver<BTreeSet<IpAddr>>,
) {
    while kubelets.wait_for(|addresses| !addresses.is_empty()).await.is_ok() {
        let serving = run_dns_server(zone.clone(), address, client.clone(), kubelets.clone());
        let error = tokio::select! {
            Err(error) = serving => error,
            _ = kubelets.wait_for(BTreeSet::is_empty) => continue,
        };
        warn!(
            %address,
            %error,
            "cannot serve cluster DNS for the pods on kubelet nodes (nodes that run Kubernetes' \
             kubelet instead of Skiff's agent), will try again"
        );
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Runs the DNS server, and the watch of Services that provides its data. Returns only after an
/// error.
async fn run_dns_server(
    zone: Zone,
    address: SocketAddr,
    client: Client,
    kubelets: watch::Receiver<BTreeSet<IpAddr>>,
) -> anyhow::Result<Infallible> {
    let view = Arc::default();
    let (listed_tx, listed_rx) = watch::channel(false);
    let server = DnsServer::bind_at(address, zone, Arc::clone(&view), listed_rx, Some(kubelets))?;
    info!(%address, "serving cluster DNS for kubelets");
    tokio::select! {
        result = server.serve_and_watch_dns_settings(client.clone(), None, CancellationToken::new()) => result?,
        never = crate::watch::follow_services(client, view, listed_tx) => match never {},
    }
    anyhow::bail!("the DNS server stopped unexpectedly")
}
