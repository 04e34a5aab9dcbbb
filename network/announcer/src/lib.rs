//! Attracts the traffic of LoadBalancer Services to this node. The proxy forwards it.
//!
//! Reads Services of type LoadBalancer, the own Node, and EndpointSlices while a Service
//! of the pool has `externalTrafficPolicy: Local`. Writes one annotation of the Node.
//!
//! `view` derives this node's duties. `ports` reserves ports of the node's own addresses.
//! For addresses of the pool, `election` picks one node, and there `speaker` answers ARP
//! and NDP, with the sockets of `link` and the formats of `packets`.
//!
//! Everything ends with the process: no interface gets an address, so a killed agent
//! leaves none behind, and the host's own servers do not listen on it.
//!
//! Left out: assigning addresses, which a controller does, and BGP.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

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

/// Runs until cancelled. Starts when `proxy_ready_rx` is true, so that no traffic
/// arrives before its rules.
pub async fn run(
    node_name: String,
    client: Client,
    mut proxy_ready_rx: watch::Receiver<bool>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    if proxy_ready_rx.wait_for(|ready| *ready).await.is_err() {
        // The proxy has ended and reports why.
        cancel.cancelled().await;
        return Ok(());
    }
    let (duties_tx, duties_rx) = watch::channel(view::LoadBalancerDuties::default());
    // The parts run side by side, so that a slow API server never delays a heartbeat.
    tokio::select! {
        () = cancel.cancelled() => Ok(()),
        () = view::watch_and_publish_duties(&node_name, client.clone(), duties_tx) => Ok(()),
        () = ports::reconcile_port_reservations(&node_name, client, duties_rx.clone()) => Ok(()),
        result = speaker::announce_addresses(duties_rx) => result.context("cannot follow the node's interfaces"),
    }
}
