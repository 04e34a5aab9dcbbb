//! `skiff up`: a master and a node in one foreground process.

use std::time::Instant;

use anyhow::Context;
use skiff_agent::address;
use skiff_agent::config::ContainerOptions;
use skiff_apiserver::user::UserInfo;

use super::server;
use crate::skiff::args::master::MasterOptions;
use crate::skiff::args::{NodeArgs, ServerArgs};
use crate::skiff::guidance;
use crate::skiff::log::terminal;
use crate::skiff::master::control_plane::ControlPlane;
use crate::skiff::master::ranges::Ranges;
use crate::skiff::master::recovery_hint::NeedsRepair;
use crate::skiff::node::cluster_identity::NodeCluster;
use crate::skiff::node::{self, control_plane_role, name, ready};
use crate::skiff::preflight::{self, overlaps};
use crate::skiff::supervise::{Next, Supervisor};

/// Addition to the instructions for a master that cannot go on.
const ALSO_A_NODE: &str = "This machine is also a node: use `skiff up` in place of `skiff server`, \
    or `skiff agent --server URL --token TOKEN` to keep only the node";

/// Runs a master and a node until it is stopped. Pods keep running, and the
/// next start adopts them.
pub(crate) async fn run(
    args: ServerArgs,
    node: NodeArgs,
    master: MasterOptions,
    options: ContainerOptions,
) -> anyhow::Result<Next> {
    // A task of its own, because the checks block this one.
    let slow_start = tokio::spawn(terminal::explain_slow_start());
    let ended = serve(args, node, master, options).await.inspect_err(|_| terminal::failed());
    slow_start.abort();
    ended.map_err(|error| match error.is::<NeedsRepair>() {
        true => NeedsRepair(format!("{error:#}. {ALSO_A_NODE}")).into(),
        false => error,
    })
}

async fn serve(
    mut args: ServerArgs,
    node: NodeArgs,
    master: MasterOptions,
    options: ContainerOptions,
) -> anyhow::Result<Next> {
    let started = Instant::now();
    // All checks come before the first change.
    preflight::need_root("skiff up")?;
    preflight::need_unused(&args.common.data_dir)?;
    let bind = master.bind;
    preflight::need_free_port(bind, args.cluster.api_port)?;
    let lock = preflight::lock_namespace(&node, bind, &args.common.data_dir).await?;
    let known = server::check_addresses(&args, &master).await?;
    let address = known.primary();
    if bind.is_some_and(|bind| bind.is_loopback()) {
        tracing::warn!(
            "pods cannot reach the API at a loopback --bind-address, so Ingresses, the mesh and operators will not work"
        );
    }
    let name = name::choose(&node, &args.common.data_dir).await?;
    let data_dir = preflight::DataDir::take(&args.common.data_dir)?;
    skiff_agent::instance::keep(&data_dir.path, &node.docker_socket).await?;
    terminal::waits_for("the store and a quorum of masters");
    let identity = server::join(&mut args, &data_dir.path, address, name.clone(), true).await?;
    let own_cluster = identity.joined_as.map(|_| NodeCluster::load(&data_dir.path)).transpose()?;
    if let Some(id) = identity.joined_as {
        // Before the store starts: a master that fails with a vote can cost the quorum.
        let (ranges, used) =
            (Ranges::plan(args.cluster.ranges, None, &[])?, overlaps::used().await?);
        overlaps::check_node(&data_dir.path, ranges, &used).with_context(|| {
            format!(
                "this machine has joined as master {id}, which `skiff member remove {id}` undoes"
            )
        })?;
    }
    skiff_agent::name::keep(&data_dir.path, &name).context("cannot keep the node's name")?;

    let mut supervisor = Supervisor::new();
    let control_plane =
        ControlPlane::start(&data_dir.path, identity, &args, master, &mut supervisor).await?;
    let admin = control_plane.api.client(UserInfo::loopback());
    let mut serving = control_plane.ready(&args.common, &mut supervisor).await;
    if skiff_lab::is_machine() && matches!(serving, Ok(Some(()))) {
        serving =
            supervisor.wait_until(control_plane_role::ensure_node(admin.clone(), &name)).await;
    }
    match serving {
        Ok(Some(())) => {}
        ended => return ended.and(control_plane.stop(supervisor).await).map(|()| Next::Exit),
    }
    let user =
        UserInfo::new(&format!("system:node:{name}"), ["system:nodes", "system:authenticated"]);
    let mut cluster = node::Cluster {
        client: control_plane.api.client(user),
        ca_pem: control_plane.api.pki().ca_pem().to_owned(),
        info: control_plane.info.clone(),
    };
    // The node may have pods of another cluster than the one that its master has joined.
    if let Some(own_cluster) = own_cluster {
        cluster.client = own_cluster.guard(cluster.client, &cluster.ca_pem);
        own_cluster.restart_when_moved(&mut supervisor);
    }
    let ips = address::of_node(known, cluster.info.cluster_cidr)?;
    let machine = node::Machine { lock, name: name.clone(), ips, bind, options };
    let mut proxied =
        node::start(machine, &data_dir.path, &args.common, &node, cluster, &mut supervisor);

    terminal::waits_for("the node to become Ready and the cluster DNS to answer");
    let names = [name];
    let all_ready = async {
        tokio::try_join!(ready::nodes(admin, &names), async {
            proxied.wait_for(|ready| *ready).await?;
            ready::dns(control_plane.info.cluster_dns, &control_plane.info.cluster_domain).await
        })
    };
    let ended = match supervisor.wait_until(all_ready).await {
        Ok(Some(_)) => {
            terminal::ready();
            let kubeconfig = data_dir.path.join("admin.kubeconfig");
            ready::announce(&format!(
                "ready in {:.2}s, kubeconfig {}",
                started.elapsed().as_secs_f64(),
                kubeconfig.display()
            ));
            guidance::ready(&data_dir.path);
            // The known addresses are given, or watched already.
            supervisor.serve(Some(known), known.with(ips.iter()), || Ok(address)).await
        }
        Ok(None) => Ok(Next::Exit),
        Err(error) => Err(error),
    };
    let stopped = control_plane.stop(supervisor).await;
    ended?.unless(stopped)
}
