//! The pod network of one node: gives each pod an IP address, and connects it to all other pods.
//!
//! Kubernetes promises that every pod has its own IP address, and that pods can reach each other
//! across nodes. But each pod runs in its own network namespace, and a new namespace is not
//! connected to anything. This crate makes the connection.
//!
//! Each node owns a part of the cluster's address range, which is called its podCIDR. To connect a
//! pod, [`PodNetwork::attach`] takes a free address from the podCIDR, and creates a veth pair
//! between the pod and the node. The node also has a route to the podCIDR of every other node. A
//! packet therefore travels from the pod to its node, then to the other node, and then to the other
//! pod.
//!
//! The crate owns these objects in the agent's network namespace:
//!
//! - one interface `skiff<10 hex digits>` for each pod (module `veth`)
//! - the VXLAN tunnel, and an interface for additional addresses of the node (`tunnel`)
//! - the routes with protocol number 115 (`routes` and `cluster_route`)
//! - the UDP port on which nodes test whether they need the tunnel (`probe`)
//! - the nftables tables `skiff-network` (`rules`), which also drop forged packets (`senders`), keep
//!   strangers away from pods (`strangers`), and keep accounts away from the servers that trust the
//!   node (`accounts`)
//! - the rules with the comment `skiff` in the host's own firewall (`firewall`)
//!
//! If other software removes one of these objects, the module `reconcile` restores it. Addresses,
//! routes and rules exist once for each IP family of the cluster (`stack`).
//!
//! The [`announcer`] runs beside the pod network. It makes the traffic of LoadBalancer Services
//! arrive at this node, and is the only part of the crate that writes to the API.
//!
//! The pod network reads Nodes. On disk, it saves only the original values of kernel settings. A
//! restarted agent finds the existing objects by their names, and adopts them. An interface's name
//! identifies the pod, and its alias contains the pod's address. Because the names are fixed,
//! several agents on one machine each need their own network namespace.
//!
//! The network works with strict reverse path filtering, because a packet and its reply use the
//! same interface.
//!
//! Left out: NetworkPolicies, and the address range of Services, which belongs to the proxy.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod accounts;
mod address;
pub mod announcer;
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
mod senders;
mod stack;
mod strangers;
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
use skiff_network_host::netlink::NetlinkError;
use skiff_network_host::nft::NftError;
use skiff_network_host::setting::SettingError;
use skiff_util::ip::{Cidrs, Family, Ips};
use tracing::info;

use cluster_route::remove_routing_rules;
use delete_batch::DeleteBatch;
use firewall::{Transit, ensure_accept_rules, remove_accept_rules};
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

/// The name of the pod network's nftables table. Each IP family has a table with this name.
const TABLE: &str = "skiff-network";

/// The default MTU (largest packet size, in bytes) for pods. It applies if the node's IP address is
/// a loopback address, or if no network interface has that address.
const DEFAULT_MTU: u32 = 1500;

/// The highest MTU (largest packet size, in bytes) that the pod network uses.
const MAX_MTU: u32 = 9000;

/// Configuration of one node's pod network.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node's InternalIP addresses. The address of the primary IP family comes first.
    pub node_ips: Ips,
    /// The address range for the pods of this node (`spec.podCIDRs` of the Node object).
    pub pod_cidr: Cidrs,
    /// The IP address range for the pods of all nodes.
    pub cluster_cidr: Cidrs,
    /// The networks outside the cluster whose clients may reach pods and cluster IPs through this
    /// node.
    pub trusted_networks: Vec<IpNet>,
    /// The node's data directory.
    pub data_dir: PathBuf,
}

/// An error that occurs while the pod network is set up, changed or removed.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// The pod's sandbox has exited. The caller should attach a new sandbox instead.
    #[error("cannot open the network namespace of the sandbox's process {pid}")]
    Sandbox {
        /// The process ID of the sandbox.
        pid: u32,
        /// The error from opening the sandbox's network namespace.
        source: io::Error,
    },
    /// All addresses of the node's podCIDR are assigned. Retry after a pod has been detached.
    #[error("cannot assign an IP address to the pod: every address of {pod_cidr} is in use")]
    NoAddress {
        /// The address range for the pods of this node.
        pod_cidr: IpNet,
    },
    /// An interface disappeared while it was being set up.
    #[error("interface {name} vanished while it was being set up")]
    Vanished {
        /// The name of the interface that disappeared.
        name: String,
    },
    /// The kernel refused a change to interfaces, addresses or routes.
    #[error("cannot {action}")]
    Netlink {
        /// The change that failed, worded so that it can follow "cannot".
        action: String,
        /// The error that the kernel returned.
        source: NetlinkError,
    },
    /// A netlink socket could not be opened.
    #[error("cannot open a netlink socket")]
    Socket {
        /// The error that the operating system returned.
        source: io::Error,
    },
    /// nftables rejected the pod network's rules, or `nft` is not installed.
    #[error("cannot change the pod network's nftables rules")]
    Firewall(#[from] NftError),
    /// A kernel setting could not be read or changed.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// The file with the original values of kernel settings could not be written or removed.
    #[error("cannot write {}", path.display())]
    Note {
        /// The path of the file with the original settings.
        path: PathBuf,
        /// The error that the file system returned.
        source: io::Error,
    },
    /// Some parts of the pod network could not be removed.
    #[error("cannot remove all parts of the pod network: {}", failures.join("; "))]
    Teardown {
        /// One error message for each object that could not be removed.
        failures: Vec<String>,
    },
}

/// The running pod network of this node.
#[derive(Debug)]
pub struct PodNetwork {
    config: Config,
    /// The netlink connection for changing the node's interfaces and routes.
    netlink: Handle,
    /// The MTU (largest packet size) of the pods' interfaces. It is taken from the interface that
    /// has the node's primary InternalIP.
    mtu: u32,
    /// The addresses and rules of each IP family. The primary family comes first.
    stacks: Vec<IpFamilyStack>,
    /// The network namespace of each attached pod, by pod UID. The namespace is needed to create a
    /// deleted veth pair again. The lock is never held across an `await`.
    attached_pods: Mutex<BTreeMap<String, PodNamespace>>,
    /// Keeps the repair of veth pairs from running while a pod is being attached or detached.
    /// `attach` and `detach` take the read lock, and the repair takes the write lock.
    veth_repair_lock: tokio::sync::RwLock<()>,
    /// The queue of veth pairs that wait to be deleted.
    delete_batch: DeleteBatch,
}

impl PodNetwork {
    /// Sets up the node's routes and nftables rules, and adopts the pods that are already attached.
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
        ensure_accept_rules(config.cluster_cidr, Transit::NotNeeded).await?;
        info!(pod_cidr = %config.pod_cidr, mtu, "the pod network is set up");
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

    /// Connects a pod's sandbox to the network, and forwards the host ports in `ports` to the pod.
    /// Returns the pod's IP addresses.
    ///
    /// If the pod was attached before, it keeps its addresses, and the new sandbox is connected in
    /// place of the old sandbox.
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

        // Load the rules that check the pod's packets, before the pod can send any packet.
        for stack in &self.stacks {
            stack.ensure_pods_in_table().await?;
        }

        // Create a veth pair between the pod's sandbox and the node, with a route on each side.
        let (namespace, namespace_file) = PodNamespace::open(sandbox_pid)?;
        ensure_veth_pair(&self.netlink, &pair, pod_uid, namespace_file, pod_ips, self.mtu).await?;
        self.attached_pods.lock().insert(pod_uid.to_owned(), namespace);

        // Forward: redirect connections to the pod's host ports from the node to the pod.
        for stack in &self.stacks {
            stack.set_host_ports(&pair.key, ports).await?;
        }
        Ok(pod_ips)
    }

    /// Disconnects the pod from the network, and releases its IP addresses. The call is safe to
    /// repeat.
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
            stack.account_pods.lock().remove(&pair.key);
        }
        Ok(())
    }

    /// Records that the pod belongs to an account. From the next [`Self::attach`] until
    /// [`Self::detach`], the pod cannot reach a cloud's metadata service or an outside NFS server.
    pub fn mark_as_account_pod(&self, pod_uid: &str) {
        for stack in &self.stacks {
            stack.account_pods.lock().insert(VethPair::for_pod(pod_uid).key);
        }
    }

    /// Returns whether the pod has an address outside the node's podCIDR. This happens if the pod
    /// was attached while the node had a different podCIDR.
    pub fn is_stray(&self, pod_uid: &str) -> bool {
        let key = VethPair::for_pod(pod_uid).key;
        self.stacks.iter().any(|stack| {
            let pod_ip = stack.pool.lock().address_of(&key);
            pod_ip.is_some_and(|ip| !stack.pod_cidr.contains(&ip))
        })
    }

    /// Returns the IP addresses that are assigned to the pod, or `None` if the pod has none.
    pub fn addresses(&self, pod_uid: &str) -> Option<Ips> {
        self.assigned_addresses(&VethPair::for_pod(pod_uid).key)
    }

    /// Assigns one address of each IP family to a pod. `key` is the hash of the pod's UID. A pod
    /// that already has an address keeps that address.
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

    /// Returns the IP addresses of a pod, or `None` if the pod has none. `key` is the hash of the
    /// pod's UID.
    fn assigned_addresses(&self, key: &str) -> Option<Ips> {
        let pod_ips = self.stacks.iter().filter_map(|stack| stack.pool.lock().address_of(key));
        Ips::first_of(pod_ips)
    }
}

/// Gives this machine an IP address although it is not connected to any network. The address is the
/// constant [`Family::offline`], which such a machine uses as its InternalIP.
///
/// The address is kept until [`teardown`], because running containers may still use it as the
/// address of their host.
pub async fn add_offline_address(family: Family) -> Result<(), NetworkError> {
    tunnel::ensure_host_address(&connect_netlink()?, family.offline(), &[]).await
}

/// Removes all interfaces, routes and rules of the pod network from the current network namespace,
/// and restores the original kernel settings. Running pods lose their network.
///
/// If a step fails, the remaining steps still run, and the returned error lists all failures.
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

/// Returns whether the pod with this UID has a veth pair in the current network namespace.
pub async fn is_plugged_in(pod_uid: &str) -> Result<bool, NetworkError> {
    let netlink = connect_netlink()?;
    let link = find_link(&netlink, &VethPair::for_pod(pod_uid).name).await?;
    Ok(link.is_some())
}

/// Returns the name of the interface on the node that leads to the pod with this UID.
pub fn interface_name(pod_uid: &str) -> String {
    VethPair::for_pod(pod_uid).name
}

/// Returns whether the interface with this name was created by the pod network.
fn is_pod_network_interface(name: &str) -> bool {
    let is_veth_pair = VethPair::key_in_interface_name(name).is_some();
    is_veth_pair || name == tunnel::TUNNEL_INTERFACE || name == HOST_INTERFACE
}

/// Returns the MTU (largest packet size) of the interface that has the address `node_ip`, but at
/// most `MAX_MTU`.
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
