//! `skiff up`: runs a master and a node together in one foreground process.

use std::time::{Duration, Instant};

use anyhow::Context;
use skiff_agent::address;
use skiff_apiserver::recovery;
use skiff_apiserver::user::UserInfo;
use skiff_lifecycle::disk;

use super::server::{self, Daemon};
use crate::skiff::args::{NodeArgs, ServerArgs};
use crate::skiff::guidance;
use crate::skiff::log::terminal;
use crate::skiff::master::{ControlPlane, MasterIdentity};
use crate::skiff::node::cluster_identity::NodeClusterMembership;
use crate::skiff::node::{self, control_plane_role, name, ready};
use crate::skiff::preflight;
use crate::skiff::supervise::{ExitOrRestart, Supervisor};

/// A new master normally gets its vote in the Raft group only after its own node is ready. In a lab
/// (a test cluster), it gets the vote after this delay at the latest. A lab's node may stay unready
/// for long: the user may have paused the cluster, or may assign the nodes' pod CIDRs by hand.
const LAB_VOTE_DELAY: Duration = Duration::from_secs(15);

/// Runs a master and a node until the process is stopped. The pods keep running after that, and the
/// next start adopts them.
pub(crate) async fn run(
    args: ServerArgs,
    node: NodeArgs,
    recovery: recovery::Settings,
) -> anyhow::Result<ExitOrRestart> {
    // Report a slow start from a separate task, because the start-up checks block the current task.
    let slow_start = tokio::spawn(terminal::print_reason_if_start_is_slow());
    let outcome = run_master_and_node(args, node, recovery)
        .await
        .inspect_err(|_| terminal::print_held_warnings());
    slow_start.abort();
    outcome
}

async fn run_master_and_node(
    args: ServerArgs,
    node: NodeArgs,
    recovery: recovery::Settings,
) -> anyhow::Result<ExitOrRestart> {
    let started = Instant::now();
    // Run all checks before anything on this machine is changed.
    preflight::require_root("skiff up")?;
    preflight::require_unused_data_dir(&args.common.data_dir)?;
    preflight::require_free_api_port(args.common.bind_address, args.cluster.api_port)?;
    let lock = preflight::check_node_and_lock_namespace(&node, &args.common).await?;
    let known_ips = server::check_addresses(&args, Daemon::MasterAndNode).await?;
    let address = known_ips.primary();
    let name = name::choose_node_name(&node, &args.common.data_dir).await?;
    let data_dir = preflight::LockedDataDir::create_and_lock(&args.common.data_dir)?;
    skiff_agent::instance::keep(&data_dir.path, &node.docker_socket).await?;
    // Add Skiff's fixed fallback IP address to this machine. A machine without a network uses it as
    // its own address. With IPv6, the address is always added. The host's connections to DNS and to
    // the API server then have a source address that never changes.
    if address == known_ips.family().offline() || address.is_ipv6() {
        let added = skiff_network_pods::add_offline_address(known_ips.family()).await;
        added.context("cannot give this machine an address; connect it to a network")?;
    }
    terminal::record_waiting_for("the store and a quorum of masters");
    let identity = MasterIdentity { name: name.clone(), address, runs_node: true };
    let mut supervisor = Supervisor::new();
    let control_plane =
        ControlPlane::start(&data_dir.path, identity, &args, recovery, &mut supervisor).await?;
    let Some(control_plane) = control_plane else { return Ok(ExitOrRestart::Exit) };
    let node_cluster = disk::has_joined(&data_dir.path)
        .then(|| NodeClusterMembership::load(&data_dir.path))
        .transpose()?;
    skiff_agent::name::keep(&data_dir.path, &name).context("cannot save the node's name")?;
    let admin = control_plane.api.client(UserInfo::loopback());
    let mut serving = control_plane.bootstrap_and_lead(&args.common, &mut supervisor).await;
    if skiff_lab::is_machine() && matches!(serving, Ok(Some(()))) {
        serving =
            supervisor.wait_until(control_plane_role::ensure_node(admin.clone(), &name)).await;
    }
    match serving {
        Ok(Some(())) => {}
        ended => {
            return ended.and(control_plane.stop(supervisor).await).map(|()| ExitOrRestart::Exit);
        }
    }
    let user =
        UserInfo::new(&format!("system:node:{name}"), ["system:nodes", "system:authenticated"]);
    let mut cluster = node::ClusterConnection {
        client: control_plane.api.client(user),
        ca_pem: control_plane.api.pki().ca_pem().to_owned(),
        info: control_plane.info.clone(),
    };
    // This master may have joined its cluster while its node still had pods of a previous cluster.
    // So make the node's API client check which cluster answers its requests. Restart if the node
    // is moved to another cluster.
    if let Some(node_cluster) = node_cluster {
        cluster.client = node_cluster.limit_client_to_own_cluster(cluster.client, &cluster.ca_pem);
        node_cluster.restart_when_node_changes_cluster(&mut supervisor);
    }
    let ips = address::of_node(known_ips, cluster.info.cluster_cidr)?;
    // A network may assign the IPv4 and the IPv6 address some seconds apart, so watch for the
    // missing one.
    let missing_family =
        cluster.info.cluster_cidr.families().find(|family| ips.get(*family).is_none());
    if let Some(family) = missing_family.filter(|_| args.common.node_ip.is_none()) {
        supervisor.watch_address(address, address::gained(address, family));
    }
    let node_started = skiff_util::clock::now();
    let issuer = Some(control_plane.node_certificate_issuer());
    let machine = node::NodeMachine { lock, name: name.clone(), ips, issuer };
    let mut proxied = node::start_agent_and_proxy(
        machine,
        &data_dir.path,
        &args.common,
        &node,
        cluster,
        &mut supervisor,
    );

    if skiff_lab::is_machine() && !control_plane.has_vote() {
        let api = control_plane.api.clone();
        supervisor.spawn_cancellable("request for a vote", async move {
            tokio::time::sleep(LAB_VOTE_DELAY).await;
            api.obtain_vote().await?;
            std::future::pending().await
        });
    }
    terminal::record_waiting_for("the node to become Ready and the cluster DNS to answer");
    let names = [name];
    let all_ready = async {
        tokio::try_join!(ready::wait_for_ready_nodes(admin.clone(), &names), async {
            proxied.wait_for(|ready| *ready).await?;
            ready::wait_for_cluster_dns(
                control_plane.info.cluster_dns,
                &control_plane.info.cluster_domain,
            )
            .await
        })?;
        if !control_plane.has_vote() {
            ready::wait_for_heartbeat(admin, &names[0], node_started).await;
        }
        // Become a voter last, because a voter that fails during its start can cost the cluster its
        // quorum.
        Ok(control_plane.api.obtain_vote().await?)
    };
    let outcome = match supervisor.wait_until(all_ready).await {
        Ok(Some(())) => {
            terminal::record_start_succeeded();
            let kubeconfig = data_dir.path.join("admin.kubeconfig");
            ready::announce_ready(&format!(
                "ready in {:.2}s, kubeconfig {}",
                started.elapsed().as_secs_f64(),
                kubeconfig.display()
            ));
            guidance::print_first_steps(&data_dir.path);
            // Wait for a stop signal, or for a change of the machine's IP address, which causes a
            // restart. Pass `known_ips` as the addresses to ignore: either the user has set them
            // with a flag, or another task already watches them for changes.
            supervisor
                .wait_for_stop_or_restart(Some(known_ips), known_ips.with(ips.iter()), || {
                    Ok(address)
                })
                .await
        }
        Ok(None) => Ok(ExitOrRestart::Exit),
        Err(error) => Err(control_plane.explain_error_of_joining_master(error)),
    };
    let stopped = control_plane.stop(supervisor).await;
    outcome?.handle_shutdown_error(stopped)
}
