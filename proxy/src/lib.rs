//! Service proxy with nftables, and cluster DNS.
//!
//! Reads Services and EndpointSlices, one watch each. Writes nothing to the
//! API. Owns, in the network namespace it runs in: the nftables table
//! `ip skiff-proxy`, the route to the service range (protocol 116), and a DNS
//! server on the loopback behind the cluster's DNS address.
//!
//! In reading order: [`view`] caches Services and endpoints; [`rules`] converts them to
//! a ruleset, `applied` computes the difference to the current one, and [`sync`]
//! applies it; [`dns`] answers queries from the same view.
//!
//! Left out: IPv6, health check node ports, topology hints, and requests to Docker.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod view;

pub mod rules;

mod applied;
pub mod sync;

pub mod host;

pub mod dns;
mod progress;
mod watch;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};

use anyhow::Context as _;
use ipnet::Ipv4Net;
use kube::Client;
use serde_json::json;
use skiff_hostnet::nft;
use tokio_util::sync::CancellationToken;
use tracing::info;

use dns::DnsServer;
use dns::answer::Zone;
use rules::TABLE;
use rules::base::BaseConfig;
use rules::service::NodeContext;
use sync::Rules;
use view::View;

/// Configuration of one node's proxy.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node's name, which identifies local endpoints.
    pub node_name: String,
    /// This node's addresses, the InternalIP first.
    pub node_ips: Vec<IpAddr>,
    /// The network all pods live in (default 10.244.0.0/16).
    pub cluster_cidr: Ipv4Net,
    /// The network all cluster IPs come from (default 10.96.0.0/16).
    pub service_cidr: Ipv4Net,
    /// The cluster's DNS address (default 10.96.0.10).
    pub cluster_dns: IpAddr,
    /// The cluster's domain (default `cluster.local`).
    pub cluster_domain: String,
    /// The agents' port on every node. No Service may use it (default 10250).
    pub agent_port: u16,
    /// The node's data directory. The proxy stores earlier values of kernel settings
    /// there.
    pub data_dir: PathBuf,
}

/// Runs the proxy until cancelled. `ready` becomes true when rules and names of all
/// existing Services are served. After the return all rules stay in place, so that
/// running pods keep working.
pub async fn run(
    config: Config,
    client: Client,
    ready: tokio::sync::watch::Sender<bool>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let is_v4 = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => Some(*ip),
        IpAddr::V6(_) => None,
    };
    let node_ip = config.node_ips.iter().find_map(is_v4).context("the node has no IPv4 address")?;
    let cluster_dns = is_v4(&config.cluster_dns).context("cluster DNS has no IPv4 address")?;

    let view = Arc::new(RwLock::new(View::default()));
    let zone =
        Zone::new(&config.cluster_domain, cluster_dns, config.cluster_cidr, config.service_cidr);
    let server =
        DnsServer::bind(zone, Arc::clone(&view)).await.context("cannot start the DNS server")?;
    let base = BaseConfig {
        cluster_cidr: config.cluster_cidr,
        service_cidr: config.service_cidr,
        cluster_dns,
        dns_server: server.address(),
        saved: host::former_settings(&config.data_dir).await?,
    };
    let node = NodeContext {
        node_name: config.node_name,
        ips: config.node_ips.iter().filter_map(is_v4).collect(),
        cluster_cidr: config.cluster_cidr,
        service_cidr: config.service_cidr,
        cluster_dns,
        agent_port: config.agent_port,
    };
    let rules = Rules::new(base, node);
    rules.apply_base().await.context("cannot load the proxy's rules")?;
    // The table that was just loaded has the guard rules for this setting.
    host::open_loopback()?;
    host::ensure_service_route(config.service_cidr, node_ip).await?;
    info!(service_cidr = %config.service_cidr, dns = %server.address(), "proxy started");

    // If one part ends, all end: a node without DNS or without updates should restart.
    let cancel = cancel.child_token();
    let names = async {
        let ended = server.serve(cancel.clone()).await.context("the DNS server ended");
        cancel.cancel();
        ended
    };
    let packets = async {
        let ended = watch::run(rules, view, client, ready, cancel.clone()).await;
        cancel.cancel();
        ended
    };
    let route = async {
        let kept = host::keep_service_route(config.service_cidr, node_ip, cancel.clone()).await;
        cancel.cancel();
        kept
    };
    let (names, packets, route) = tokio::join!(names, packets, route);
    names.and(packets).and(route)
}

/// Removes the table and the route, and restores the kernel settings from before the
/// proxy with this data directory. Does nothing if they are missing.
pub async fn teardown(data_dir: &Path) -> anyhow::Result<()> {
    let route = host::remove_service_routes().await.context("the service route stays");
    let rules = remove_rules(data_dir).await.context("the proxy's rules stay");
    route.and(rules)
}

async fn remove_rules(data_dir: &Path) -> anyhow::Result<()> {
    host::restore_settings(data_dir).await?;
    if nft::observe(&["list", "chain", "ip", TABLE, "saved"]).await?.is_none() {
        return Ok(());
    }
    let table = json!({"delete": {"table": {"family": "ip", "name": TABLE}}});
    nft::apply(vec![table]).await.map_err(Into::into)
}
