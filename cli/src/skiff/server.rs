//! `skiff server`: runs a master, the first of a cluster or an additional one.

use std::future::pending;
use std::net::SocketAddr;

use skiff_apiserver::config::Limits;
use skiff_controllers::Without;
use skiff_ip::Family;

use super::args::ServerArgs;
use super::control_plane::{ControlPlane, Identity, own_ips};
use super::join::Membership;
use super::supervise::{Next, Supervisor};
use super::{advertised, overlaps, preflight, ready};

/// Runs a master until it is stopped.
pub(super) async fn run(
    mut args: ServerArgs,
    limits: Limits,
    without: Without,
) -> anyhow::Result<Next> {
    // All checks come before the first change.
    preflight::need_unused(&args.common.data_dir)?;
    preflight::need_free_port(args.cluster.api_port)?;
    if args.join.is_none() {
        overlaps::check_founder(&args.common.data_dir, &args.cluster).await?;
    }
    let joins_by_ipv6 = args.join.as_ref().is_some_and(|url| url.contains('['));
    let family = args.cluster.ranges.family().or(joins_by_ipv6.then_some(Family::V6));
    let address = own_ips(&args.common, family)?.primary();
    advertised::warn_if_useless(address);
    let name = args.master_name.clone().map_or_else(preflight::host_name, Ok)?;
    let data_dir = preflight::DataDir::take(&args.common.data_dir)?;
    let serving = SocketAddr::new(address, args.cluster.api_port);
    let membership = Membership::ensure(&args, &data_dir.path, &name, serving).await?;
    if let Some(membership) = &membership {
        membership.adjust(&mut args.cluster);
    }
    let identity = Identity {
        name,
        join: membership.as_ref().and_then(|membership| membership.flags(&args)),
        joined_as: membership.map(|membership| membership.id),
        force_new_group: args.force_new_group,
        moved: args.peer.clone(),
    };
    let mut supervisor = Supervisor::new();
    if args.common.node_ip.is_none() {
        supervisor.watch_own_address(address);
    }
    let control_plane = ControlPlane::start(
        &data_dir.path,
        address,
        identity,
        &args.cluster,
        limits,
        &mut supervisor,
    )
    .await?;
    let ended = match control_plane.ready(&args.common, without, &mut supervisor).await {
        Ok(Some(())) => {
            ready::announce(&format!(
                "serving on https://{serving}, kubeconfig {}",
                data_dir.path.join("admin.kubeconfig").display()
            ));
            supervisor.wait_until(pending::<anyhow::Result<()>>()).await.map(|_| Next::Exit)
        }
        Ok(None) => Ok(Next::Exit),
        Err(error) => Err(error),
    };
    let stopped = supervisor.stop().await;
    let closed = control_plane.stop().await;
    ended?.unless(stopped.and(closed))
}
