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
use firewall::{ensure_accepts, remove_accepts};
use netlink::{addresses, connect, delete_link, delete_route, link_named, links, our_routes};
use stack::{Stack, remove_rules};
use veth::{PodNamespace, VethPair, ensure_veth_pair};

pub use host_ports::HostPort;
pub use probe::PROBE_PORT;
pub use routes::{internal_ips, pod_cidrs};
pub use tunnel::{HOST_INTERFACE, TUNNEL_PORT};

/// The name of our nftables tables.
const TABLE: &str = "skiff-network";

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
    node: Handle,
    /// The MTU of the interface that carries the first InternalIP.
    mtu: u32,
    /// The primary family first.
    stacks: Vec<Stack>,
    /// The namespaces of attached pods by UID, to connect them again. Never held across
    /// an await.
    attached: Mutex<BTreeMap<String, PodNamespace>>,
    /// Read-locked while a pod is attached or detached, write-locked to look for veth
    /// pairs without a route.
    plugging: tokio::sync::RwLock<()>,
    delete_batch: DeleteBatch,
}

impl PodNetwork {
    /// Sets up interfaces, routes and rules, and adopts the attached pods.
    pub async fn open(config: Config) -> Result<Self, NetworkError> {
        let node = connect()?;
        let mtu = uplink_mtu(&node, config.node_ips.primary()).await?;
        let mut stacks = Vec::new();
        for cluster_cidr in config.cluster_cidr.iter() {
            if let Some(pod_cidr) = config.pod_cidr.get(Family::of(cluster_cidr)) {
                stacks.push(Stack::open(&node, &config, pod_cidr, cluster_cidr).await?);
            }
        }
        ensure_accepts(config.cluster_cidr, false).await?;
        info!(pod_cidr = %config.pod_cidr, mtu, "pod network open");
        Ok(Self {
            config,
            node,
            mtu,
            stacks,
            attached: Mutex::default(),
            plugging: tokio::sync::RwLock::default(),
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
        let pair = VethPair::of(pod_uid);
        let _plugging = self.plugging.read().await;

        // Address: take one of each family from the node's range. After a failure the pod
        // keeps them for the next attempt; `detach` releases them.
        for stack in &self.stacks {
            stack
                .pool
                .lock()
                .assign(&pair.key)
                .ok_or(NetworkError::NoAddress { pod_cidr: stack.pod_cidr })?;
        }
        let pod_cidr = self.config.pod_cidr.primary();
        let ips = self.held(&pair.key).ok_or(NetworkError::NoAddress { pod_cidr })?;

        // Connect: a veth pair from the sandbox to the node, with a route on each side.
        let (namespace, file) = PodNamespace::open(sandbox_pid)?;
        ensure_veth_pair(&self.node, &pair, pod_uid, file, ips, self.mtu).await?;
        self.attached.lock().insert(pod_uid.to_owned(), namespace);

        // Forward: lead the node's host ports to the pod.
        for stack in &self.stacks {
            stack.forward(&pair.key, ports).await?;
        }
        Ok(ips)
    }

    /// Disconnects the pod and releases its address. Safe to repeat.
    pub async fn detach(&self, pod_uid: &str) -> Result<(), NetworkError> {
        let pair = VethPair::of(pod_uid);
        let _plugging = self.plugging.read().await;
        self.attached.lock().remove(pod_uid);
        for stack in &self.stacks {
            stack.forward(&pair.key, &[]).await?;
        }
        if let Some(link) = link_named(&self.node, &pair.name).await? {
            self.delete_batch.delete(&self.node, link).await?;
        }
        // Released last: an address must not be reassigned while a veth pair has it.
        self.stacks.iter().for_each(|stack| stack.pool.lock().release(&pair.key));
        Ok(())
    }

    /// Whether the pod has an address outside the node's podCIDR.
    pub fn is_stray(&self, pod_uid: &str) -> bool {
        let key = VethPair::of(pod_uid).key;
        let is_outside = |stack: &Stack| {
            stack.pool.lock().held(&key).is_some_and(|ip| !stack.pod_cidr.contains(&ip))
        };
        self.stacks.iter().any(is_outside)
    }

    /// The addresses that the pod holds now.
    pub fn addresses(&self, pod_uid: &str) -> Option<Ips> {
        self.held(&VethPair::of(pod_uid).key)
    }

    /// The addresses of the pod with this key.
    fn held(&self, key: &str) -> Option<Ips> {
        Ips::first_of(self.stacks.iter().filter_map(|stack| stack.pool.lock().held(key)))
    }
}

/// Gives the machine [`Family::offline`], until [`teardown`]: containers may have learnt it as
/// their host's address.
pub async fn add_offline_address(family: Family) -> Result<(), NetworkError> {
    tunnel::ensure_host_address(&connect()?, family.offline(), &[]).await
}

/// Removes all interfaces, routes and rules of the pod network in the current network
/// namespace, and restores kernel settings. Running pods lose their network. Carries on
/// past failures and returns them all.
pub async fn teardown(data_dir: &Path) -> Result<(), NetworkError> {
    let node = connect()?;
    let mut failures = Vec::new();
    let mut note = |result: Result<(), NetworkError>| {
        if let Err(err) = result {
            failures.push(chain(&err));
        }
    };
    match links(&node).await {
        Ok(links) => {
            for link in links.iter().filter(|link| is_ours(&link.name)) {
                note(delete_link(&node, link).await);
            }
        }
        Err(err) => note(Err(err)),
    }
    note(remove_accepts().await);
    for family in Family::ALL {
        match our_routes(&node, family).await {
            Ok(routes) => {
                for route in routes {
                    note(delete_route(&node, route).await);
                }
            }
            Err(err) => note(Err(err)),
        }
        note(remove_routing_rules(&node, family).await);
        note(remove_rules(family, data_dir).await);
    }
    if failures.is_empty() { Ok(()) } else { Err(NetworkError::Teardown { failures }) }
}

/// Whether the pod with this UID is attached in the current network namespace.
pub async fn is_plugged_in(pod_uid: &str) -> Result<bool, NetworkError> {
    Ok(link_named(&connect()?, &VethPair::of(pod_uid).name).await?.is_some())
}

/// The name of the node's side of the veth pair of the pod with this UID.
pub fn interface_name(pod_uid: &str) -> String {
    VethPair::of(pod_uid).name
}

fn is_ours(name: &str) -> bool {
    [tunnel::TUNNEL, HOST_INTERFACE].contains(&name) || VethPair::key_in_name(name).is_some()
}

/// The MTU of the interface with the node's address. More than 9,000 counts as 9,000.
async fn uplink_mtu(node: &Handle, node_ip: IpAddr) -> Result<u32, NetworkError> {
    let carriers = addresses(node).await?;
    let carrier = carriers.iter().find(|address| address.net.addr() == node_ip);
    let links = links(node).await?;
    Ok(links
        .iter()
        .find(|link| Some(link.index) == carrier.map(|carrier| carrier.link))
        // The loopback's MTU of 65536 does not apply to other paths.
        .filter(|_| !node_ip.is_loopback())
        .map_or(1500, |link| link.mtu.min(9000)))
}
