//! Service proxy with nftables, and cluster DNS.
//!
//! Reads Services, EndpointSlices, the labels of its Node and the ConfigMap with the settings of
//! DNS, one watch each. Writes nothing to the API. Owns, in the network namespace it runs in: an nftables table
//! `skiff-proxy` and a route to the service range (protocol 116) for each IP family, a
//! DNS server at the node's private address behind the cluster's DNS address, and the health check
//! node ports.
//!
//! In reading order: [`view`] caches Services and endpoints; [`rules`] converts them to
//! a ruleset, `applied` computes the difference to the current one, and [`sync`]
//! applies it; [`dns`] answers queries from the same view.
//!
//! Left out: requests to Docker.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

pub mod view;

pub mod rules;

mod applied;
mod external_ips;
pub mod sync;

pub mod host;
mod loopback;

pub mod dns;
mod health;
pub mod master_dns;
mod watch;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};

use anyhow::Context as _;
use kube::Client;
use skiff_hostnet::nft;
use skiff_ip::{Cidrs, Family, Ips};
use tokio_util::sync::CancellationToken;
use tracing::info;

use dns::DnsServer;
use dns::answer::Zone;
use health::HealthChecks;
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
    /// This node's InternalIPs.
    pub node_ips: Ips,
    /// The network all pods live in (default 10.244.0.0/16).
    pub cluster_cidr: Cidrs,
    /// The network all cluster IPs come from (default 10.96.0.0/16).
    pub service_cidr: Cidrs,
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
    let ended = serve(&config, client, ready, cancel).await;
    ended.and(loopback::leave_to_pods(&config.data_dir).await)
}

async fn serve(
    config: &Config,
    client: Client,
    ready: tokio::sync::watch::Sender<bool>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let view = Arc::new(RwLock::new(View::default()));
    let zone = Zone::new(
        &config.cluster_domain,
        config.cluster_dns,
        config.cluster_cidr,
        config.service_cidr,
    );
    let (listed, listed_rx) = tokio::sync::watch::channel(false);
    let server = DnsServer::bind(zone, Arc::clone(&view), listed_rx)
        .context("cannot start the DNS server")?;
    let mut tables = Vec::new();
    for family in config.service_cidr.families() {
        tables.push(start_family(config, family, server.address()).await?);
    }
    let health = HealthChecks::new(&config.node_name, config.service_cidr);
    info!(service_cidr = %config.service_cidr, dns = %server.address(), "proxy started");

    // If one part ends, all end: a node without DNS or without updates should restart.
    let cancel = cancel.child_token();
    let copy = config.data_dir.join("network/dns.json");
    let serving = server.serve_cluster(client.clone(), Some(copy), cancel.clone());
    let names = async {
        let ended = serving.await.context("the DNS server ended");
        cancel.cancel();
        ended
    };
    let packets = async {
        let stages = watch::Stages { listed, ready };
        let ended =
            watch::run(&config.node_name, tables, health, view, client, stages, cancel.clone())
                .await;
        cancel.cancel();
        ended
    };
    let route = async {
        let kept = host::keep_routes(config.service_cidr, config.node_ips, cancel.clone()).await;
        cancel.cancel();
        kept
    };
    let (names, packets, route) = tokio::join!(names, packets, route);
    names.and(packets).and(route)
}

/// Loads the base rules and adds the routes of one IP family.
async fn start_family(
    config: &Config,
    family: Family,
    dns_server: SocketAddr,
) -> anyhow::Result<Rules> {
    let ranges = config.cluster_cidr.get(family).zip(config.service_cidr.get(family));
    let (cluster_cidr, service_cidr) = ranges
        .with_context(|| format!("the cluster has {family} services but no {family} pods"))?;
    let saved = match family {
        Family::V4 => host::former_settings(&config.data_dir).await?,
        Family::V6 => Vec::new(),
    };
    let cluster_dns = config.cluster_dns;
    let base = BaseConfig { cluster_cidr, service_cidr, cluster_dns, dns_server, saved };
    let node = NodeContext {
        node_name: config.node_name.clone(),
        zone: None,
        ips: config.node_ips.iter().collect(),
        cluster_cidr,
        service_cidr,
        cluster_dns,
        agent_port: config.agent_port,
    };
    let is_loopback = family == Family::V4 && config.node_ips.primary().is_loopback();
    if !is_loopback && host::uplink(family, config.node_ips)?.is_none() {
        anyhow::bail!("this machine lacks an address of {}; correct --node-ip", config.node_ips);
    }
    let mut rules = Rules::new(base, node);
    rules.follow_host().await;
    rules.apply_base().await.context("cannot load the proxy's rules")?;
    let routed = host::ensure_routes(service_cidr, config.node_ips).await;
    // An IPv6 route fails during duplicate address detection; `keep_routes` retries.
    if family == Family::V4 {
        routed?;
        // The table that was just loaded has the guard rules for this setting.
        host::open_loopback()?;
    }
    Ok(rules)
}

/// Removes the tables and the routes, and restores the kernel settings from before the
/// proxy with this data directory. Does nothing if they are missing.
pub async fn teardown(data_dir: &Path) -> anyhow::Result<()> {
    let route = host::remove_service_routes().await.context("the service route stays");
    let rules = remove_rules(data_dir).await.context("the proxy's rules stay");
    route.and(rules)
}

async fn remove_rules(data_dir: &Path) -> anyhow::Result<()> {
    host::restore_settings(data_dir).await?;
    for family in Family::ALL.map(Family::nft) {
        if nft::observe(&["list", "chain", family, TABLE, "saved"]).await?.is_some() {
            nft::apply(vec![nft::Table { family, name: TABLE }.itself("delete")]).await?;
        }
    }
    Ok(())
}
