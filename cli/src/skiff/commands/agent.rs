//! `skiff agent`: joins an existing cluster through one of its masters, and runs a node.

use std::net::{SocketAddr, ToSocketAddrs};

use anyhow::{Context, bail};
use futures::FutureExt as _;
use skiff_agent::address;
use skiff_agent::cluster_settings;
use skiff_api::cluster_settings::ClusterSettings;
use skiff_lifecycle::advertised;
use skiff_lifecycle::ranges::Ranges;
use tokio_util::sync::CancellationToken;

use crate::skiff::args::AgentArgs;
use crate::skiff::node::cluster_identity::NodeClusterMembership;
use crate::skiff::node::{self, name, ready};
use crate::skiff::preflight::{self, overlaps, reachability};
use crate::skiff::supervise::{ExitOrRestart, Supervisor};

/// The port that is used if a server URL has no port.
const DEFAULT_PORT: u16 = 6443;

/// Joins the cluster if this machine has not joined yet, and runs a node until it is stopped.
pub(crate) async fn run(args: AgentArgs) -> anyhow::Result<ExitOrRestart> {
    // Run all checks before anything on this machine is changed.
    preflight::require_root("skiff agent")?;
    preflight::require_unused_data_dir(&args.common.data_dir)?;
    let lock = preflight::check_node_and_lock_namespace(&args.node, &args.common).await?;
    let servers = usable_master_addresses(
        &args.server,
        cluster_settings::remembered_masters(&args.common.data_dir),
    )?;
    let Some(server) = servers.first().copied() else {
        bail!("--server does not specify any master")
    };
    let known_ips = match args.common.node_ip {
        Some(given) => given,
        // A node that has already joined may boot before its network is up, so it waits for a route
        // to the master. A first join reports the missing route as an error instead.
        None if cluster_settings::remembered(&args.common.data_dir).is_some() => {
            address::wait_towards(server).await?;
            address::for_node(server)?.into()
        }
        None => address::for_node(server)?.into(),
    };
    advertised::warn_if_useless(known_ips.primary());
    preflight::warn_if_not_listening_on(args.common.bind_address, known_ips.primary());
    let rerouted = address::rerouted(known_ips.primary(), server);
    let name = name::choose_node_name(&args.node, &args.common.data_dir).await?;
    let data_dir = preflight::LockedDataDir::create_and_lock(&args.common.data_dir)?;
    skiff_agent::instance::keep(&data_dir.path, &args.node.docker_socket).await?;
    let mut supervisor = Supervisor::new();
    if args.common.node_ip.is_none() {
        supervisor.watch_address(known_ips.primary(), rerouted);
    }
    let node_cluster = NodeClusterMembership::load(&data_dir.path)?;
    let token = args.token.as_deref();
    let balancer = node::master_health::master_load_balancer(
        servers.clone(),
        token,
        &data_dir.path,
        &name,
        node_cluster.clone(),
    );
    balancer.follow(&cluster_settings::remembered_masters(&data_dir.path));
    let frontend = balancer.listen().await?;
    let url = format!("https://{}", frontend.address);
    supervisor.spawn("load balancer", frontend.serve(supervisor.cancel.clone()).map(Ok));
    let failover_balancer = balancer.clone();
    let lost_quorum = move |local_address| failover_balancer.lost_quorum(local_address);
    let joining = skiff_agent::join(&url, token, &data_dir.path, &name, lost_quorum.clone());
    let joined = match joining.await {
        Ok(joined) => joined,
        Err(error @ skiff_agent::JoinError::Server { .. }) => {
            // The connection goes through the local load balancer, so the error does not show why
            // the masters are unreachable. Probe the masters directly to find the reason.
            let reason = match reachability::describe_unreachable_masters(&servers).await {
                problems if problems.is_empty() => format!("{error:#}"),
                problems => format!("{problems} ({error})"),
            };
            bail!("cannot join {}: {reason}", args.server)
        }
        Err(error) => bail!("cannot join {}: {error}", args.server),
    };
    skiff_agent::name::keep(&data_dir.path, &name).context("cannot save the node's name")?;
    let client =
        node_cluster.limit_client_to_own_cluster(joined.client.clone(), &joined.server_ca_pem);
    // Make the node's load balancer switch to another master if a master responds with 503. This
    // also covers a master that belongs to another cluster, because `limit_client_to_own_cluster` reports that
    // case as a 503.
    let client = skiff_client::on_lost_quorum(client, lost_quorum);
    node_cluster.restart_when_node_changes_cluster(&mut supervisor);
    let info = cluster_settings::fetch(&client, &data_dir.path).await?;
    overlaps::check_new_node_ranges(
        &data_dir.path,
        Ranges::of(&info),
        &overlaps::ranges_used_by_machine().await?,
    )?;
    balancer.follow(&info.masters);
    let check = warn_if_pods_cannot_reach_api(servers, info.masters.clone());
    supervisor.spawn_cancellable("check of the masters' addresses", check);
    let was_single_stack = info.cluster_cidr.secondary().is_none();
    let gained_family = CancellationToken::new();
    let gained = gained_family.clone();
    let on_new_settings = move |info: &ClusterSettings| {
        balancer.follow(&info.masters);
        if was_single_stack && info.cluster_cidr.secondary().is_some() {
            gained.cancel();
        }
    };
    let settings_client = client.clone();
    let settings_dir = data_dir.path.clone();
    let cancel = supervisor.cancel.clone();
    supervisor.spawn("list of masters", async move {
        cluster_settings::follow(settings_client, &settings_dir, on_new_settings, cancel).await;
        Ok(())
    });
    let cluster = node::ClusterConnection { client, ca_pem: joined.server_ca_pem.clone(), info };
    let renewal = async move { Err(joined.renewal.keep_valid().await.into()) };
    supervisor.spawn_cancellable("certificate renewal", renewal);
    let ips = address::of_node(known_ips, cluster.info.cluster_cidr)?;
    let machine = node::NodeMachine { lock, name: name.clone(), ips, issuer: None };
    let mut proxied = node::start_agent_and_proxy(
        machine,
        &data_dir.path,
        &args.common,
        &args.node,
        cluster,
        &mut supervisor,
    );
    let announce_when_ready = async {
        proxied.wait_for(|ready| *ready).await?;
        ready::announce_ready(&format!("node {name} joined {}", args.server));
        Ok(())
    };
    let outcome = match supervisor.wait_until(announce_when_ready).await {
        Ok(Some(())) => {
            let pick_address = || address::for_node(server);
            let serving = supervisor.wait_for_stop_or_restart(
                args.common.node_ip,
                known_ips.with(ips.iter()),
                pick_address,
            );
            gained_family.run_until_cancelled(serving).await.unwrap_or_else(|| {
                tracing::info!(
                    "the cluster has gained a second IP family; restarting the agent to use it"
                );
                Ok(ExitOrRestart::StartAgain)
            })
        }
        Ok(None) => Ok(ExitOrRestart::Exit),
        Err(error) => Err(error),
    };
    let stopped = supervisor.stop().await;
    outcome?.handle_shutdown_error(stopped)
}

/// Logs one warning if this node's pods cannot reach the API server. The future never completes.
async fn warn_if_pods_cannot_reach_api(
    given: Vec<SocketAddr>,
    advertised: Vec<SocketAddr>,
) -> anyhow::Result<()> {
    if let Some(problem) = reachability::explain_if_pods_cannot_reach_api(&given, &advertised).await
    {
        let warning = format!("{problem}; {}", reachability::FIX_FOR_POD_API_ACCESS);
        skiff_client::machine_problems::warn("ApiUnreachableFromPods", warning);
    }
    std::future::pending().await
}

/// Resolves the comma-separated `urls` to the addresses of the masters.
///
/// A DNS lookup may fail because the name server is a pod of this node, and has not started yet. So
/// a failed lookup is an error only if no other master is known from `urls` or `remembered`.
fn usable_master_addresses(
    urls: &str,
    remembered: Vec<SocketAddr>,
) -> anyhow::Result<Vec<SocketAddr>> {
    plan_master_addresses(
        urls.split(',').map(|url| resolve_server_url(url.trim())).collect(),
        remembered,
    )
}

/// Chooses the masters' addresses. `lookups` has the result of resolving each URL in `--server`. If
/// no URL was resolved, returns `remembered`, the addresses that this node saved in an earlier run.
fn plan_master_addresses(
    lookups: Vec<anyhow::Result<Vec<SocketAddr>>>,
    remembered: Vec<SocketAddr>,
) -> anyhow::Result<Vec<SocketAddr>> {
    let resolved = Vec::from_iter(lookups.iter().flatten().flatten().copied());
    let servers = if resolved.is_empty() { remembered } else { resolved };
    for error in lookups.into_iter().filter_map(Result::err) {
        if servers.is_empty() || !error.is::<std::io::Error>() {
            return Err(error);
        }
        tracing::warn!(
            error = format!("{error:#}"),
            "cannot resolve a master's name; continuing with the other known masters"
        );
    }
    Ok(servers)
}

/// Resolves a comma-separated list of `https://HOST:PORT` URLs to one address for each URL.
pub(crate) fn server_addresses(urls: &str) -> anyhow::Result<Vec<SocketAddr>> {
    urls.split(',').map(|url| resolve_first_address(url.trim())).collect()
}

/// Adds Skiff's default port to a server URL that has no port. Without it, clients other than a
/// node would connect to port 443.
pub(super) fn with_default_port(url: &str) -> String {
    let parsed = url.parse::<http::Uri>().ok().filter(|uri| uri.port().is_none());
    match parsed.as_ref().and_then(|uri| uri.scheme_str().zip(uri.host())) {
        Some((scheme, host)) => format!("{scheme}://{host}:{DEFAULT_PORT}"),
        None => url.to_owned(),
    }
}

fn resolve_first_address(url: &str) -> anyhow::Result<SocketAddr> {
    resolve_server_url(url)?
        .first()
        .copied()
        .with_context(|| format!("{url} does not resolve to any IP address"))
}

/// Resolves `https://HOST:PORT` to all of its addresses. One host name may refer to several
/// masters.
fn resolve_server_url(url: &str) -> anyhow::Result<Vec<SocketAddr>> {
    let usage = || format!("--server {url} is not of the form https://HOST:PORT");
    let parsed: http::Uri = url.parse().with_context(usage)?;
    let is_https = parsed.scheme_str() == Some("https");
    let Some(host) = parsed.host().filter(|_| is_https) else { bail!(usage()) };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let port = parsed.port_u16().unwrap_or(DEFAULT_PORT);
    let addresses =
        (host, port).to_socket_addrs().with_context(|| format!("cannot find the server {host}"))?;
    Ok(addresses.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_urls() {
        assert_eq!(resolve_first_address("https://10.0.0.1").unwrap().to_string(), "10.0.0.1:6443");
        assert_eq!(resolve_first_address("https://[::1]:7443").unwrap().to_string(), "[::1]:7443");
        for url in ["http://10.0.0.1", "10.0.0.1:6443", "", "https://"] {
            assert!(resolve_first_address(url).is_err(), "{url}");
        }
        assert_eq!(with_default_port("https://[::1]/"), "https://[::1]:6443");
        assert_eq!(with_default_port("https://master:443"), "https://master:443");
        let both = server_addresses("https://10.0.0.1, https://10.0.0.2:7443").unwrap();
        assert_eq!(both.len(), 2);
        assert!(server_addresses("https://10.0.0.1,").is_err());
    }

    #[test]
    fn an_unresolved_name_is_left_out_if_another_master_is_known() {
        let master = SocketAddr::from(([10, 0, 0, 1], 6443));
        let unresolved = || Err(std::io::Error::other("no name server")).context("cannot find");
        assert_eq!(
            plan_master_addresses(vec![unresolved(), Ok(vec![master])], vec![]).unwrap(),
            [master]
        );
        assert_eq!(plan_master_addresses(vec![unresolved()], vec![master]).unwrap(), [master]);
        plan_master_addresses(vec![unresolved()], vec![]).unwrap_err();
        usable_master_addresses("10.0.0.1", vec![master]).unwrap_err();
    }
}
