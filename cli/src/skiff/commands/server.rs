//! `skiff server`: runs a master. It is either the first master of a cluster, or an additional one.

use std::future::pending;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::ensure;
use skiff_apiserver::recovery;
use skiff_lifecycle::{advertised, disk};
use skiff_util::ip::{Family, Ips};

use crate::skiff::args::{DATA_DIR, ServerArgs};
use crate::skiff::master::{ControlPlane, MasterIdentity};
use crate::skiff::node::ready;
use crate::skiff::preflight::{self, overlaps};
use crate::skiff::supervise::{ExitOrRestart, Supervisor};

/// What the process of a master runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Daemon {
    Master,
    MasterAndNode,
}

/// Runs a master until it is stopped.
pub(crate) async fn run(
    args: ServerArgs,
    recovery: recovery::Settings,
) -> anyhow::Result<ExitOrRestart> {
    // Validate the flags, the data directory and the API port first, so that a failed check leaves
    // this machine unchanged.
    if args.api_only {
        require_separate_test_store(&args)?;
    }
    preflight::require_unused_data_dir(&args.common.data_dir)?;
    preflight::require_free_api_port(args.common.bind_address, args.cluster.api_port)?;
    let address = check_addresses(&args, Daemon::Master).await?.primary();
    if !args.api_only {
        advertised::warn_if_useless(address);
    }
    let name = args.master_name.clone().map_or_else(preflight::host_name, Ok)?;
    let data_dir = preflight::LockedDataDir::create_and_lock(&args.common.data_dir)?;
    let identity = MasterIdentity { name, address, runs_node: false };
    let mut supervisor = Supervisor::new();
    let control_plane =
        ControlPlane::start(&data_dir.path, identity, &args, recovery, &mut supervisor).await?;
    let Some(control_plane) = control_plane else { return Ok(ExitOrRestart::Exit) };
    let mut serving = control_plane.bootstrap_and_lead(&args.common, &mut supervisor).await;
    if matches!(serving, Ok(Some(()))) {
        serving = supervisor.wait_until(async { Ok(control_plane.api.obtain_vote().await?) }).await;
    }
    let outcome = match serving {
        Ok(Some(())) => {
            ready::announce_ready(&format!(
                "serving on https://{}, kubeconfig {}",
                SocketAddr::new(address, args.cluster.api_port),
                data_dir.path.join("admin.kubeconfig").display()
            ));
            supervisor
                .wait_until(pending::<anyhow::Result<()>>())
                .await
                .map(|_| ExitOrRestart::Exit)
        }
        Ok(None) => Ok(ExitOrRestart::Exit),
        Err(error) => Err(control_plane.explain_error_of_joining_master(error)),
    };
    let stopped = control_plane.stop(supervisor).await;
    outcome?.handle_shutdown_error(stopped)
}

/// Checks the IP ranges of a new cluster, and returns this master's addresses. The address of the
/// cluster's primary IP family comes first.
pub(crate) async fn check_addresses(args: &ServerArgs, daemon: Daemon) -> anyhow::Result<Ips> {
    let runs_node = daemon == Daemon::MasterAndNode;
    if args.joining.join.is_none() && !args.api_only {
        overlaps::check_new_cluster_ranges(&args.common.data_dir, &args.cluster).await?;
    }
    let joins_by_ipv6 = args.joining.join.as_ref().is_some_and(|url| url.contains('['));
    let family = args
        .cluster
        .ranges
        .requested_address_ranges()
        .family()
        .or(joins_by_ipv6.then_some(Family::V6));
    let family = family.unwrap_or(disk::family(&args.common.data_dir));
    let ips = match args.common.node_ip {
        Some(given) => given.get(family).map_or(given, |first| Ips::from(first).with(given.iter())),
        None => match skiff_agent::address::own_in(family) {
            Ok(ip) if runs_node && ip.is_loopback() => family.offline().into(),
            // The machine has no address of this IP family, so use Skiff's fixed address for
            // machines without a network. Do this only if the data directory already uses this
            // family. For a new cluster, a request for a missing family is more likely a mistake.
            Err(_) if runs_node && disk::family(&args.common.data_dir) == family => {
                family.offline().into()
            }
            lookup => lookup?.into(),
        },
    };
    preflight::warn_if_not_listening_on(args.common.bind_address, ips.primary());
    Ok(ips)
}

/// `--api-only` is for tests, and must not touch a real cluster. Fails if it is combined with
/// `--join` or `--store`. Also fails if the data directory is the default one, or contains a real
/// cluster.
fn require_separate_test_store(args: &ServerArgs) -> anyhow::Result<()> {
    let dir = &args.common.data_dir;
    ensure!(
        args.joining.join.is_none() && args.cluster.store.store.is_none(),
        "--api-only has a store of its own, so it cannot be combined with --join or --store"
    );
    ensure!(
        dir != Path::new(DATA_DIR) && !disk::has_real_cluster(dir),
        "{} belongs to a real cluster; give --api-only a new --data-dir, such as $(mktemp -d)",
        dir.display()
    );
    Ok(())
}
