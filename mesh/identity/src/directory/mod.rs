//! Directory of the cluster's pods: the identity and membership at each address.
//!
//! Reads `podidentities`, which have no commands or environment. A client uses mutual TLS exactly
//! if the directory calls the destination a member, and accepts only the identity named here.
//!
//! The directory keeps its content while the masters are away, and until a new list is complete.

mod workload;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kube::runtime::watcher::Config;
use serde_json::Value;
use skiff_client::{Api, Change, Delays, Key, Reflector, watch_with};
use tokio::sync::watch;

use workload::string_or_empty;
pub use workload::{Labels, Process, Workload};

/// Time that a connection waits for the watch to bring its destination.
pub const PATIENCE: Duration = Duration::from_secs(3);
/// Pods in one page of a list, which is in memory as a whole.
const LIST_PAGE_SIZE: u32 = 50;

/// A handle on the directory.
#[derive(Clone, Default)]
pub struct Directory {
    state: watch::Sender<DirectoryState>,
    changes: watch::Sender<()>,
}

#[derive(Default)]
struct DirectoryState {
    /// `None` before the first complete list.
    pods: Option<PodIndex>,
    listing: Option<PodIndex>,
}

#[derive(Default)]
struct PodIndex {
    by_name: BTreeMap<Key, Arc<Workload>>,
    /// By host port, and by pod address with port 0. A pod's status may still name an address that
    /// a newer pod has, so each has a list, with the latest claim last.
    by_address: HashMap<SocketAddr, Vec<Arc<Workload>>>,
    proxies: HashMap<Key, Process>,
}

impl Directory {
    /// Follows the cluster's pods forever.
    pub async fn run(self, client: kube::Client) {
        let api = Api::of_resource(client, "network.skiff.dev", "v1", "podidentities", "");
        let events =
            watch_with(api, Config::default().page_size(LIST_PAGE_SIZE), Delays::ONE_SECOND);
        let mut pods = Reflector::over("podidentities", events).logging(crate::warn_seldom);
        loop {
            self.apply(pods.next().await);
        }
    }

    /// Applies a change of a Pod or PodIdentity.
    pub fn apply(&self, change: Change<Value>) {
        if self.state.send_if_modified(|state| state.apply(change)) {
            self.changes.send_replace(());
        }
    }

    /// Whether a list was ever complete.
    pub fn is_synced(&self) -> bool {
        self.state.borrow().pods.is_some()
    }

    /// Signals each later change.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// The pod at an address.
    pub fn get(&self, ip: IpAddr) -> Option<Arc<Workload>> {
        self.read_index(|pods| pods.pod_at(SocketAddr::new(ip.to_canonical(), 0)).cloned())
    }

    /// The pod at an address. Waits up to [`PATIENCE`]: a client may know it before the watch does.
    pub async fn wait_for(&self, ip: IpAddr) -> io::Result<Arc<Workload>> {
        let mut changes = self.changes();
        let pod_appears = async {
            loop {
                match self.get(ip) {
                    Some(pod) => return pod,
                    None => _ = changes.changed().await,
                }
            }
        };
        tokio::time::timeout(PATIENCE, pod_appears).await.map_err(|_| {
            io::Error::new(io::ErrorKind::HostUnreachable, format!("no pod has the address {ip}"))
        })
    }

    /// The pod's address behind a host port.
    pub fn behind_host_port(&self, to: SocketAddr) -> Option<SocketAddr> {
        self.read_index(|pods| {
            let host_ports = &pods.pod_at(to)?.host_ports;
            let (_, pod_address) =
                host_ports.iter().find(|(node_address, _)| *node_address == to)?;
            Some(*pod_address)
        })
    }

    /// The pod with a name.
    pub fn pod(&self, namespace: &str, name: &str) -> Option<Arc<Workload>> {
        self.read_index(|pods| pods.by_name.get(&Key::new(namespace, name)).cloned())
    }

    /// All pods, by namespace and name. A pod keeps its `Arc` until it changes.
    pub fn all(&self) -> Vec<Arc<Workload>> {
        self.read_index(|pods| pods.by_name.values().cloned().collect())
    }

    /// The mesh's ready processes, oldest first.
    pub fn processes(&self) -> Vec<Process> {
        let mut proxies: Vec<_> = self.read_index(|pods| pods.proxies.values().cloned().collect());
        proxies.sort();
        proxies
    }

    fn read_index<T: Default>(&self, read: impl FnOnce(&PodIndex) -> T) -> T {
        self.state.borrow().pods.as_ref().map(read).unwrap_or_default()
    }
}

impl DirectoryState {
    /// Returns whether readers see a difference.
    fn apply(&mut self, change: Change<Value>) -> bool {
        let (workload, process, pod) = match change {
            Change::Put(pod) => (Workload::of(&pod), Process::from_ready_proxy_pod(&pod), pod),
            Change::Delete(pod) => (None, None, pod),
            Change::Listing => {
                self.listing = Some(PodIndex::default());
                return false;
            }
            Change::Listed(_) => {
                self.pods = Some(self.listing.take().unwrap_or_default());
                return true;
            }
        };
        let metadata = &pod["metadata"];
        let key = Key {
            namespace: string_or_empty(&metadata["namespace"]),
            name: string_or_empty(&metadata["name"]),
        };
        let Some(pods) = self.listing.as_mut().or(self.pods.as_mut()) else { return false };
        let proxy_changed = pods.update_proxy(&key, process);
        let workload_changed = pods.update_workload(key, workload);
        // Readers see the changes of a running list request only when the list is complete.
        (proxy_changed || workload_changed) && self.listing.is_none()
    }
}

impl PodIndex {
    /// A member wins a contested address, so that doubt never leads to plain text.
    fn pod_at(&self, address: SocketAddr) -> Option<&Arc<Workload>> {
        self.by_address.get(&address)?.iter().max_by_key(|pod| pod.is_member)
    }

    fn update_workload(&mut self, key: Key, new: Option<Workload>) -> bool {
        if self.by_name.get(&key).map(Arc::as_ref) == new.as_ref() {
            return false;
        }
        if let Some(old) = self.by_name.remove(&key) {
            for address in claimed_addresses(&old) {
                let pods = self.by_address.entry(address).or_default();
                pods.retain(|pod| !Arc::ptr_eq(pod, &old));
                if pods.is_empty() {
                    self.by_address.remove(&address);
                }
            }
        }
        if let Some(new) = new.map(Arc::new) {
            for address in claimed_addresses(&new) {
                self.by_address.entry(address).or_default().push(new.clone());
            }
            self.by_name.insert(key, new);
        }
        true
    }

    fn update_proxy(&mut self, key: &Key, new: Option<Process>) -> bool {
        let has_changed = self.proxies.remove(key) != new;
        self.proxies.extend(new.map(|new| (key.clone(), new)));
        has_changed
    }
}

fn claimed_addresses(pod: &Workload) -> impl Iterator<Item = SocketAddr> {
    let pod_addresses = pod.addresses.iter().map(|ip| SocketAddr::new(*ip, 0));
    pod_addresses.chain(pod.host_ports.iter().map(|(node_address, _)| *node_address))
}

#[cfg(test)]
mod tests;
