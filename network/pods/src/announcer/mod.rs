//! The announcer makes the traffic of LoadBalancer Services arrive at this node. The service proxy
//! then forwards that traffic to the pods.
//!
//! A LoadBalancer Service uses either the nodes' own addresses, or an address from the cluster's
//! address pool.
//!
//! Reads the Services of type LoadBalancer and this node's Node object. If a Service with a pool
//! address has `externalTrafficPolicy: Local`, it also reads EndpointSlices. Writes one annotation
//! of the Node.
//!
//! - `view` works out which ports this node must reserve, and which addresses it may announce.
//! - `ports` reserves the ports on the node's own addresses.
//! - `election` picks one node for each pool address.
//! - `speaker` answers ARP and IPv6 neighbour discovery (NDP) requests on the elected node.
//! - `link` has the sockets for these requests, and `packets` has the packet formats.
//!
//! The announcer never adds an address to an interface. So a killed agent leaves no address behind,
//! and the host's own servers do not listen on a pool address.
//!
//! Left out: BGP, and assigning addresses to Services. A controller assigns the addresses.

mod view;

mod ports;

mod election;
mod speaker;

mod link;
mod packets;

use anyhow::Context as _;
use kube::Client;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Runs the announcer until it is cancelled. The announcer first waits until `proxy_ready_rx` is
/// true, so that no traffic arrives before the service proxy has loaded its rules.
pub async fn run(
    node_name: String,
    client: Client,
    mut proxy_ready_rx: watch::Receiver<bool>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    if proxy_ready_rx.wait_for(|ready| *ready).await.is_err() {
        // The service proxy has stopped. It reports the reason itself, so no error is returned
        // here.
        cancel.cancelled().await;
        return Ok(());
    }
    let (duties_tx, duties_rx) = watch::channel(view::LoadBalancerPortsAndAddresses::default());
    // Watch the Services, reserve their ports and announce their addresses concurrently. In this
    // way, a slow API server never delays the heartbeats that this node sends to other nodes.
    tokio::select! {
        () = cancel.cancelled() => Ok(()),
        () = view::watch_load_balancer_services(&node_name, client.clone(), duties_tx) => Ok(()),
        () = ports::reconcile_port_reservations(&node_name, client, duties_rx.clone()) => Ok(()),
        result = speaker::announce_addresses(duties_rx) => result.context("cannot watch the node's network interfaces"),
    }
}
