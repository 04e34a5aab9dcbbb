//! The Service proxy and the cluster's DNS server, which run on every node.
//!
//! Pods come and go, so clients connect to a Service instead of a pod. But no network interface has
//! the cluster IP of a Service. The proxy therefore loads nftables rules into the kernel, which
//! redirect each new connection to one of the Service's endpoints. The DNS server lets clients find
//! the Service by its name.
//!
//! Read the modules in this order:
//!
//! 1. [`view`] caches the Services and their endpoints.
//! 2. [`rules`] converts the view into a ruleset.
//! 3. `applied` computes the difference between that ruleset and the ruleset in the kernel.
//! 4. [`sync`] applies the difference.
//! 5. `watch` is the main loop, which repeats these steps after every change.
//! 6. [`dns`] responds to DNS queries from the same view.
//!
//! The proxy has one watch each for Services, EndpointSlices, the labels of its Node, and the
//! ConfigMap with the DNS settings. The proxy writes nothing to the API, and sends no requests to
//! Docker. In its network namespace, the proxy owns:
//!
//! - an nftables table `skiff-proxy` for each IP family,
//! - a route to the service range (protocol 116) for each IP family,
//! - a DNS server at the node's private address, which receives the queries that are sent to the
//!   cluster's DNS address,
//! - the health check node ports.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

pub mod view;

pub mod rules;

mod applied;
mod external_ips;
pub mod sync;

pub mod host;
pub mod loopback;

pub mod dns;
mod health;
pub mod master_dns;
mod watch;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use kube::Client;
use parking_lot::RwLock;
use skiff_network_host::nft;
use skiff_util::ip::{Cidrs, Family, Ips};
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
    /// The address range of all pods (default 10.244.0.0/16).
    pub cluster_cidr: Cidrs,
    /// The service range, which contains all cluster IPs (default 10.96.0.0/16).
    pub service_cidr: Cidrs,
    /// The cluster's DNS address (default 10.96.0.10).
    pub cluster_dns: IpAddr,
    /// The cluster's domain (default `cluster.local`).
    pub cluster_domain: String,
    /// The port on which the agent of every node listens (default 10250). No Service may use this
    /// port on a node.
    pub agent_port: u16,
    /// The node's data directory. Before the proxy changes a kernel setting, it saves the original
    /// value in this directory.
    pub data_dir: PathBuf,
}

/// Runs the proxy until it is cancelled.
///
/// `ready` becomes true when the rules and DNS names of all existing Services work. The rules
/// remain in the kernel after this function returns, so that running pods keep working.
pub async fn run(
    config: Config,
    client: Client,
    ready: tokio::sync::watch::Sender<bool>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let serve_result = serve_until_cancelled(&config, client, ready, cancel).await;

    // Restore the kernel setting `route_localnet` even if the proxy has failed. This setting allows
    // routing of loopback addresses.
    let restore_result = loopback::restore_settings_except_for_pods(&config.data_dir).await;
    serve_result.and(restore_result)
}

/// Starts the proxy, and then runs its three tasks. They serve DNS, update the rules (the main
/// loop), and repair routes.
async fn serve_until_cancelled(
    config: &Config,
    client: Client,
    ready: tokio::sync::watch::Sender<bool>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    // This cache contains all Services and their endpoints. The main loop updates the cache, and
    // the DNS server reads it.
    let view = Arc::new(RwLock::new(View::default()));

    // Bind the DNS server first, because the nftables rules that redirect DNS queries need the
    // server's address.
    let zone = Zone::new(
        &config.cluster_domain,
        config.cluster_dns,
        config.cluster_cidr,
        config.service_cidr,
    );
    let (listed_tx, listed_rx) = tokio::sync::watch::channel(false);
    let server = DnsServer::bind(zone, Arc::clone(&view), listed_rx)
        .context("cannot start the DNS server")?;

    // Each IP family gets a separate nftables table.
    let mut tables = Vec::new();
    for family in config.service_cidr.families() {
        let rules = set_up_ip_family(config, family, server.address()).await?;
        tables.push(rules);
    }
    let health = HealthChecks::new(&config.node_name, config.service_cidr);
    info!(service_cidr = %config.service_cidr, dns = %server.address(), "proxy started");

    // When one task stops, it cancels the other two tasks. A node should restart if it has no DNS,
    // or if its rules are no longer updated.
    let cancel = cancel.child_token();
    let dns_settings_file = config.data_dir.join("network/dns.json");
    let serving = server.serve_and_watch_dns_settings(
        client.clone(),
        Some(dns_settings_file),
        cancel.clone(),
    );
    let dns_task = async {
        let result = serving.await.context("the DNS server stopped");
        cancel.cancel();
        result
    };
    let rules_task = async {
        let signals = watch::StartupProgressSenders { listed_tx, ready_tx: ready };
        let result =
            watch::run(&config.node_name, tables, health, view, client, signals, cancel.clone())
                .await;
        cancel.cancel();
        result
    };
    let routes_task = async {
        let result = host::keep_routes(config.service_cidr, config.node_ips, cancel.clone()).await;
        cancel.cancel();
        result
    };
    let (dns_result, rules_result, routes_result) = tokio::join!(dns_task, rules_task, routes_task);
    dns_result.and(rules_result).and(routes_result)
}

/// Loads the base rules and adds the routes of one IP family.
async fn set_up_ip_family(
    config: &Config,
    family: Family,
    dns_server: SocketAddr,
) -> anyhow::Result<Rules> {
    let ranges = config.cluster_cidr.get(family).zip(config.service_cidr.get(family));
    let (cluster_cidr, service_cidr) = ranges.with_context(|| {
        format!("the cluster has an {family} service range, but no {family} pod range")
    })?;

    // Collect the parameters of the nftables rules. They include the original value of the kernel
    // setting `route_localnet`, which the proxy changes only for IPv4.
    let saved = match family {
        Family::V4 => loopback::former_settings(&config.data_dir).await?,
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

    // An interface of this machine must have the node's address.
    let is_loopback = family == Family::V4 && config.node_ips.primary().is_loopback();
    if !is_loopback && host::interface_with_node_ip(family, config.node_ips)?.is_none() {
        anyhow::bail!(
            "this machine lacks an address that is configured as a node IP ({}); correct \
             --node-ip",
            config.node_ips
        );
    }

    // Load the rules that do not depend on any Service.
    let mut rules = Rules::new(base, node);
    rules.refresh_host_networks().await;
    rules.apply_base().await.context("cannot load the proxy's rules for Services into nftables")?;

    // Add the routes. A failure is ignored for IPv6, because an IPv6 route cannot be added during
    // duplicate address detection. `keep_routes` tries again later.
    let routes_result = host::ensure_routes(service_cidr, config.node_ips).await;
    if family == Family::V4 {
        routes_result?;
        // Routing loopback addresses is safe now, because the chain `loopback-guard` is loaded.
        loopback::open_loopback()?;
    }
    Ok(rules)
}

/// Removes the proxy's tables and routes. Also restores the kernel settings that were changed by
/// the proxy with this data directory. Anything that is already missing is skipped.
pub async fn teardown(data_dir: &Path) -> anyhow::Result<()> {
    let routes_result =
        host::remove_service_routes().await.context("cannot remove the route to the service range");
    let rules_result = remove_proxy_nftables_tables(data_dir)
        .await
        .context("cannot remove the proxy's rules for Services from nftables");
    routes_result.and(rules_result)
}

/// Restores the kernel settings, and then deletes the proxy's table of each IP family.
async fn remove_proxy_nftables_tables(data_dir: &Path) -> anyhow::Result<()> {
    loopback::restore_settings(data_dir).await?;
    for family in Family::ALL.map(Family::nft) {
        let saved_chain = nft::observe(&["list", "chain", family, TABLE, "saved"]).await?;
        if saved_chain.is_some() {
            let table = nft::Table { family, name: TABLE };
            nft::apply(vec![table.itself("delete")]).await?;
        }
    }
    Ok(())
}
