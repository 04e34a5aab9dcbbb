//! Starts a node. The agent runs the node's pods, and the proxy implements Services.

pub(crate) mod cluster_identity;
pub(crate) mod control_plane_role;
pub(crate) mod master_health;
pub(crate) mod name;
pub(crate) mod ready;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::FutureExt;
use kube::Client;
use skiff_agent::NamespaceLock;
use skiff_api::cluster_settings::ClusterSettings;
use skiff_client::machine_problems;
use skiff_util::ip::{Family, Ips};
use tokio::sync::watch;

use super::args::{CommonArgs, NodeArgs};
use super::supervise::Supervisor;

/// The connection to the cluster that a node belongs to, and that cluster's settings.
pub(super) struct ClusterConnection {
    /// An API client that authenticates as the node.
    pub(super) client: Client,
    pub(super) ca_pem: String,
    /// The cluster's address ranges and DNS settings.
    pub(super) info: ClusterSettings,
}

/// The name and addresses of the machine that becomes a node.
pub(super) struct NodeMachine {
    /// The lock that reserves the network namespace for this node.
    pub(super) lock: NamespaceLock,
    pub(super) name: String,
    /// The IP addresses at which other machines reach this node.
    pub(super) ips: Ips,
    /// Issues the node's serving certificates, if a master runs in the same process.
    pub(super) issuer: Option<skiff_agent::server::Issuer>,
}

/// Starts the node's agent and proxy. The returned receiver becomes true when the addresses of
/// Services and the cluster DNS work.
pub(super) fn start_agent_and_proxy(
    machine: NodeMachine,
    data_dir: &Path,
    common: &CommonArgs,
    node: &NodeArgs,
    cluster: ClusterConnection,
    supervisor: &mut Supervisor,
) -> watch::Receiver<bool> {
    let NodeMachine { lock, name, ips, issuer } = machine;
    // If the node has an IPv6 address, listen on the IPv6 wildcard, because such a socket accepts
    // both IP families.
    let wildcard = ips.get(Family::V6).map_or(Family::V4, Family::of).unspecified();
    let default = skiff_agent::Config::new(&name, data_dir);
    let agent = skiff_agent::Config {
        node_ips: ips,
        docker_socket: node.docker_socket.clone(),
        listen: SocketAddr::from((common.bind_address.unwrap_or(wildcard), node.agent_port)),
        cluster_dns: cluster.info.cluster_dns,
        cluster_domain: cluster.info.cluster_domain.clone(),
        cluster_cidr: cluster.info.cluster_cidr,
        trusted_networks: node.trusted_networks.clone(),
        static_pods: node.static_pods.clone(),
        node_labels: node.node_labels.iter().cloned().collect(),
        extended_resources: node.resources.extended_resource.iter().cloned().collect(),
        hardware_root: node.resources.hardware_root.clone(),
        thresholds: node.resources.thresholds(),
        image_gc: node.resources.image_gc(),
        reserved: node.resources.reserved(),
        max_pods: node.resources.max_pods,
        pod_pids: node.resources.pod_max_pids.filter(|limit| *limit > 0),
        // `--pod-max-pids` sets a limit for the whole pod, which replaces the default limit for
        // each container.
        container_pids: default.container_pids.filter(|_| node.resources.pod_max_pids.is_none()),
        // This cannot fail, because the periods were validated when the command line was parsed.
        shutdown: node.shutdown.periods().unwrap_or_default(),
        server_ca_pem: cluster.ca_pem,
        lease_duration: Duration::from_secs(common.node_lease_seconds.into()),
        seccomp_default: node.containers.seccomp_default(),
        single_process_oom_kill: node.containers.single_process_oom_kill(),
        allowed_unsafe_sysctls: node.containers.allowed_unsafe_sysctls.clone(),
        pods_per_shim: node.containers.pods_per_shim(),
        ..default
    };
    let proxy = skiff_proxy::Config {
        node_name: name.clone(),
        node_ips: ips,
        cluster_cidr: cluster.info.cluster_cidr,
        service_cidr: cluster.info.service_cidr,
        cluster_dns: cluster.info.cluster_dns,
        cluster_domain: cluster.info.cluster_domain,
        agent_port: node.agent_port,
        data_dir: data_dir.to_owned(),
    };
    if skiff_lab::is_machine() {
        let follow = skiff_agent::slow_motion::follow(cluster.client.clone());
        supervisor.spawn_cancellable("slow motion", follow.map(|_| Ok(())));
    }
    let firewall_watch = super::commands::check::FirewallWatch {
        client: cluster.client.clone(),
        data_dir: data_dir.to_owned(),
        node_ips: ips,
        pod_ranges: proxy.cluster_cidr,
        is_master: issuer.is_some(),
    };
    supervisor.spawn_cancellable("firewall check", firewall_watch.run());
    let events = machine_problems::record_as_events(cluster.client.clone(), name.clone());
    supervisor.spawn_cancellable("machine problems", events.map(Ok));
    let (ready_tx, ready_rx) = watch::channel(false);
    let client = cluster.client.clone();
    let cancel = supervisor.cancel.clone();
    let agent = skiff_agent::run(lock, agent, issuer, client, cancel);
    supervisor.spawn("node agent", agent);
    let client = cluster.client.clone();
    let proxied_rx = ready_rx.clone();
    supervisor.spawn_restarting("load balancers", move |cancel| {
        skiff_network_pods::announcer::run(name.clone(), client.clone(), proxied_rx.clone(), cancel)
    });
    let client = cluster.client;
    supervisor.spawn_restarting("proxy", move |cancel| {
        ready_tx.send_replace(false);
        skiff_proxy::run(proxy.clone(), client.clone(), ready_tx.clone(), cancel)
    });
    ready_rx
}
