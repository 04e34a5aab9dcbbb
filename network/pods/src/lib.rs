//! Pod network: an address and a veth pair for every pod, and routes between nodes.
//!
//! Owns these objects in the agent's network namespace: the interfaces `skiff<10 hex>`
//! (one per pod, `veth`) and those of `tunnel`, the routes with protocol 115 (`routes`,
//! `cluster_route`), the UDP port of `probe`, the
//! nftables tables `skiff-network` (`rules`), and rules with the comment `skiff` in the
//! host's own firewall (`firewall`). `reconcile` restores what other programs remove.
//! Reads Nodes. Writes nothing to the API, and to disk only the earlier values of
//! kernel settings.
//!
//! Objects are found again by name, so a restarted agent adopts them: an interface's
//! name identifies the pod, its alias holds the address. Several agents on one machine
//! each need their own network namespace.
//!
//! Strict reverse path filtering works: packets arrive on the interface that replies
//! leave by.
//!
//! Addresses, routes and rules exist once for each IP family of the cluster (`stack`).
//!
//! Left out: network policies, and the service range, which the proxy owns.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod address;
mod cluster_route;
mod delete_batch;
pub mod features;
pub mod firewall;
mod host_ports;
mod netlink;
mod nodes;
mod probe;
mod reconcile;
mod routes;
mod rules;
mod stack;
mod sysctl;
#[cfg(test)]
mod tests;
mod tunnel;
mod veth;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use parking_lot::Mutex;
use rtnetlink::Handle;
use skiff_client::chain;
use skiff_hostnet::nft::NftError;
use skiff_hostnet::setting::SettingError;
use skiff_ip::{Cidrs, Family, Ips};
use tracing::info;

use cluster_route::remove_routing_rules;
use delete_batch::DeleteBatch;
use firewall::{ensure_accept_rules, remove_accept_rules};
use netlink::{
    connect_netlink, delete_link, delete_route, find_link, list_addresses, list_links,
    list_pod_network_routes,
};
use stack::{IpFamilyStack, remove_table_and_restore_settings};
use veth::{PodNamespace, VethPair, ensure_veth_pair};

pub use host_ports::HostPort;
pub use probe::PROBE_PORT;
pub use routes::{internal_ips, pod_cidrs};
pub use tunnel::{HOST_INTERFACE, TUNNEL_PORT};

/// The name of our nftables tables.
const TABLE: &str = "skiff-network";

/// The MTU (largest packet size, in bytes) if the node's address is on no real network interface.
const DEFAULT_MTU: u32 = 1500;

/// The highest MTU (largest packet size, in bytes) that the pod network uses.
const MAX_MTU: u32 = 9000;

/// Configuration of one node's pod network.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node's InternalIPs, that of the primary family first.
    pub node_ips: Ips,
    /// The node's part of the cluster network (`spec.podCIDRs` of its Node).
    pub pod_cidr: Cidrs,
    /// The network of all pods.
    pub cluster_cidr: Cidrs,
    /// The node's data directory.
    pub data_dir: PathBuf,
}

/// Errors of the pod network.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// The sandbox ended. Attach a new one instead.
    #[error("the sandbox's process {pid} has no network namespace any more")]
    Sandbox {
        /// The sandbox's process id.
        pid: u32,
        /// Error from opening its namespace.
        source: io::Error,
    },
    /// All addresses of the podCIDR are assigned. Retry after a pod has ended.
    #[error("every address of {pod_cidr} is in use")]
    NoAddress {
        /// The node's podCIDR.
        pod_cidr: IpNet,
    },
    /// An interface disappeared while it was being set up.
    #[error("interface {name} vanished while it was being set up")]
    Vanished {
        /// The interface.
        name: String,
    },
    /// The kernel refused a change to interfaces, addresses or routes.
    #[error("cannot {action}")]
    Netlink {
        /// The attempted change.
        action: String,
        /// The kernel's answer.
        source: rtnetlink::Error,
    },
    /// A netlink socket could not be opened.
    #[error("cannot open a netlink socket")]
    Socket {
        /// The kernel's answer.
        source: io::Error,
    },
    /// nftables refused our rules, or `nft` is not installed.
    #[error("cannot change the pod network's rules")]
    Firewall(#[from] NftError),
    /// A kernel setting could not be read or changed.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// The earlier value of a kernel setting could not be stored.
    #[error("cannot write {}", path.display())]
    Note {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Teardown was incomplete.
    #[error("the pod network is not entirely removed: {}", failures.join("; "))]
    Teardown {
        /// One message for each object that remains.
        failures: Vec<String>,
    },
}

/// The running pod network of this node.
#[derive(Debug)]
pub struct PodNetwork {
    config: Config,
    netlink: Handle,
    /// The MTU of the interface that carries the first InternalIP.
    mtu: u32,
    /// The primary family first.
    stacks: Vec<IpFamilyStack>,
    /// The namespaces of attached pods by UID, to connect them again. Never held across
    /// an await.
    attached_pods: Mutex<BTreeMap<String, PodNamespace>>,
    /// Read-locked while a pod is attached or detached, write-locked to look for veth
    /// pairs without a route.
    veth_repair_lock: tokio::sync::RwLock<()>,
    delete_batch: DeleteBatch,
}

impl PodNetwork {
    /// Sets up interfaces, routes and rules, and adopts the attached pods.
    pub async fn open(config: Config) -> Result<Self, NetworkError> {
        let netlink = connect_netlink()?;
        let mtu = uplink_mtu(&netlink, config.node_ips.primary()).await?;

        // Set up each IP family in which this node has a podCIDR.
        let mut stacks = Vec::new();
        for cluster_cidr in config.cluster_cidr.iter() {
            if let Some(pod_cidr) = config.pod_cidr.get(Family::of(cluster_cidr)) {
                let stack = IpFamilyStack::open(&netlink, &config, pod_cidr, cluster_cidr).await?;
                stacks.push(stack);
            }
        }

        // Let the pods' packets through the host's firewall. The rules for traffic that only
        // passes through this node are added later, when other nodes are known.
        let accepts_transit = false;
        ensure_accept_rules(config.cluster_cidr, accepts_transit).await?;
        info!(pod_cidr = %config.pod_cidr, mtu, "pod network open");
        Ok(Self {
            config,
            netlink,
            mtu,
            stacks,
            attached_pods: Mutex::default(),
            veth_repair_lock: tokio::sync::RwLock::default(),
            delete_batch: DeleteBatch::default(),
        })
    }

    /// Assigns addresses to the pod, connects its sandbox, and forwards the node's
    /// `ports` to it. A pod keeps its addresses; a new sandbox is connected in place of
    /// the old one.
    pub async fn attach(
        &self,
        pod_uid: &str,
        sandbox_pid: u32,
        ports: &[HostPort],
    ) -> Result<Ips, NetworkError> {
        let pair = VethPair::for_pod(pod_uid);
        let _no_repair_guard = self.veth_repair_lock.read().await;

        // Address: take one address of each IP family from the node's podCIDR. If a later step
        // fails, the pod keeps the addresses for the next attempt. Only `detach` releases them.
        let pod_ips = self.assign_addresses(&pair.key)?;

        // Connect: create a veth pair between the sandbox and the node, with a route on each side.
        let (namespace, namespace_file) = PodNamespace::open(sandbox_pid)?;
        ensure_veth_pair(&self.netlink, &pair, pod_uid, namespace_file, pod_ips, self.mtu).await?;
        self.attached_pods.lock().insert(pod_uid.to_owned(), namespace);

        // Forward: redirect connections to the pod's host ports from the node to the pod.
        for stack in &self.stacks {
            stack.set_host_ports(&pair.key, ports).await?;
        }
        Ok(pod_ips)
    }

    /// Disconnects the pod and releases its address. Safe to repeat.
    pub async fn detach(&self, pod_uid: &str) -> Result<(), NetworkError> {
        let pair = VethPair::for_pod(pod_uid);
        let _no_repair_guard = self.veth_repair_lock.read().await;
        self.attached_pods.lock().remove(pod_uid);

        // Stop forwarding host ports to the pod.
        for stack in &self.stacks {
            stack.set_host_ports(&pair.key, &[]).await?;
        }

        // Delete the veth pair. The kernel deletes the pair's routes with it.
        if let Some(link) = find_link(&self.netlink, &pair.name).await? {
            self.delete_batch.delete_veth_pair(&self.netlink, link).await?;
        }

        // Release the addresses last, so that no other pod gets an address that is still in use.
        for stack in &self.stacks {
            stack.pool.lock().release(&pair.key);
        }
        Ok(())
    }

    /// Whether the pod has an address outside the node's podCIDR.
    pub fn is_stray(&self, pod_uid: &str) -> bool {
        let key = VethPair::for_pod(pod_uid).key;
        self.stacks.iter().any(|stack| {
            let pod_ip = stack.pool.lock().address_of(&key);
            pod_ip.is_some_and(|ip| !stack.pod_cidr.contains(&ip))
        })
    }

    /// The addresses that the pod holds now.
    pub fn addresses(&self, pod_uid: &str) -> Option<Ips> {
        self.assigned_addresses(&VethPair::for_pod(pod_uid).key)
    }

    /// Assigns one address of each IP family to the pod whose veth pair has this key. A pod that
    /// already has an address keeps that address.
    fn assign_addresses(&self, key: &str) -> Result<Ips, NetworkError> {
        for stack in &self.stacks {
            let pod_ip = stack.pool.lock().assign(key);
            if pod_ip.is_none() {
                return Err(NetworkError::NoAddress { pod_cidr: stack.pod_cidr });
            }
        }

        let pod_cidr = self.config.pod_cidr.primary();
        self.assigned_addresses(key).ok_or(NetworkError::NoAddress { pod_cidr })
    }

    /// The addresses of the pod with this key.
    fn assigned_addresses(&self, key: &str) -> Option<Ips> {
        let pod_ips = self.stacks.iter().filter_map(|stack| stack.pool.lock().address_of(key));
        Ips::first_of(pod_ips)
    }
}

/// Gives the machine [`Family::offline`], until [`teardown`]: containers may have learnt it as
/// their host's address.
pub async fn add_offline_address(family: Family) -> Result<(), NetworkError> {
    tunnel::ensure_host_address(&connect_netlink()?, family.offline(), &[]).await
}

/// Removes all interfaces, routes and rules of the pod network in the current network
/// namespace, and restores kernel settings. Running pods lose their network. Carries on
/// past failures and returns them all.
pub async fn teardown(data_dir: &Path) -> Result<(), NetworkError> {
    let netlink = connect_netlink()?;
    let mut failures = Vec::new();
    let mut record_failure = |result: Result<(), NetworkError>| {
        if let Err(err) = result {
            failures.push(chain(&err));
        }
    };

    // Delete the pod network's interfaces, including the veth pairs and the tunnel.
    match list_links(&netlink).await {
        Ok(links) => {
            for link in links.iter().filter(|link| is_pod_network_interface(&link.name)) {
                record_failure(delete_link(&netlink, link).await);
            }
        }
        Err(err) => record_failure(Err(err)),
    }

    // Remove Skiff's accept rules from the host's firewall.
    record_failure(remove_accept_rules().await);

    // Remove the routes, routing rules and nftables table of both IP families.
    for family in Family::ALL {
        match list_pod_network_routes(&netlink, family).await {
            Ok(routes) => {
                for route in routes {
                    record_failure(delete_route(&netlink, route).await);
                }
            }
            Err(err) => record_failure(Err(err)),
        }
        record_failure(remove_routing_rules(&netlink, family).await);
        record_failure(remove_table_and_restore_settings(family, data_dir).await);
    }

    if !failures.is_empty() {
        return Err(NetworkError::Teardown { failures });
    }
    Ok(())
}

/// Whether the pod with this UID is attached in the current network namespace.
pub async fn is_plugged_in(pod_uid: &str) -> Result<bool, NetworkError> {
    let netlink = connect_netlink()?;
    let link = find_link(&netlink, &VethPair::for_pod(pod_uid).name).await?;
    Ok(link.is_some())
}

/// The name of the node's side of the veth pair of the pod with this UID.
pub fn interface_name(pod_uid: &str) -> String {
    VethPair::for_pod(pod_uid).name
}

fn is_pod_network_interface(name: &str) -> bool {
    let is_veth_pair = VethPair::key_in_interface_name(name).is_some();
    is_veth_pair || name == tunnel::TUNNEL_INTERFACE || name == HOST_INTERFACE
}

/// The MTU of the interface with the node's address. More than 9,000 counts as 9,000.
async fn uplink_mtu(netlink: &Handle, node_ip: IpAddr) -> Result<u32, NetworkError> {
    let addresses = list_addresses(netlink).await?;
    let links = list_links(netlink).await?;

    // The loopback interface has an MTU of 65536, which is too large for all other interfaces.
    if node_ip.is_loopback() {
        return Ok(DEFAULT_MTU);
    }

    let Some(address) = addresses.iter().find(|address| address.net.addr() == node_ip) else {
        return Ok(DEFAULT_MTU);
    };
    match links.iter().find(|link| link.index == address.link) {
        Some(uplink) => Ok(uplink.mtu.min(MAX_MTU)),
        None => Ok(DEFAULT_MTU),
    }
}
