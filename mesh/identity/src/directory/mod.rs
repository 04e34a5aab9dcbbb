//! A directory of the cluster's pods. For each address, it tells the pod's identity and whether the
//! pod is a mesh member.
//!
//! The directory reads the resource `podidentities`, which shows pods without their commands and
//! environment variables. A client uses mutual TLS if and only if the directory lists the
//! destination as a member. The client then accepts only the identity that the directory lists.
//!
//! The directory keeps its old content while the masters are unreachable, and until a new list of
//! all pods is complete.

mod pod;
mod workload;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kube::runtime::watcher::Config;
use serde_json::Value;
use skiff_api::{meta, untyped};
use skiff_client::{Api, Change, Delays, Key, Reflector};
use tokio::sync::watch;

use pod::Pod;
pub use workload::{Labels, Process, Workload};

/// A client may connect to a new pod or Service before the mesh proxy has learned about it from the
/// API server. The proxy delays such a connection for at most this long.
pub const PATIENCE: Duration = Duration::from_secs(3);
/// The number of pods in each page of a list request. A whole page is in memory at once.
const LIST_PAGE_SIZE: u32 = 50;

/// A handle to the directory of the cluster's pods. All clones share the same content.
#[derive(Clone, Default)]
pub struct Directory {
    state: watch::Sender<DirectoryState>,
    changes: watch::Sender<()>,
}

#[derive(Default)]
struct DirectoryState {
    /// The pods that readers see, or `None` until the first list request has completed.
    pods: Option<PodIndex>,
    /// The pods that a running list request has returned so far. They replace `pods` when the list
    /// is complete.
    listing: Option<PodIndex>,
}

#[derive(Default)]
struct PodIndex {
    by_name: BTreeMap<Key, Arc<Workload>>,
    /// The pods at each address. The key is either a host port, or a pod's IP address with port 0.
    ///
    /// A pod's status may still show an address that now belongs to a newer pod. Each address
    /// therefore has a list of pods. The most recently updated pod comes last.
    by_address: HashMap<SocketAddr, Vec<Arc<Workload>>>,
    proxies: HashMap<Key, Process>,
}

impl Directory {
    /// Watches the cluster's pods through the API server, and keeps this cache of pods up to date.
    /// Never returns.
    pub async fn run(self, client: kube::Client) {
        let api = Api::of_resource(client, "network.skiff.dev", "v1", "podidentities", "");
        let events = skiff_client::watch(
            api,
            Config::default().page_size(LIST_PAGE_SIZE),
            Delays::ONE_SECOND,
        );
        let mut pods = Reflector::over("podidentities", events).logging(crate::warn_seldom);
        loop {
            self.apply(pods.next().await);
        }
    }

    /// Updates this cache of the cluster's pods with a change to a Pod or a PodIdentity.
    pub fn apply(&self, change: Change<Value>) {
        if self.state.send_if_modified(|state| state.apply(change)) {
            self.changes.send_replace(());
        }
    }

    /// Whether this cache has received a complete list of the cluster's pods at least once.
    pub fn is_synced(&self) -> bool {
        self.state.borrow().pods.is_some()
    }

    /// Returns a receiver that is notified of each future change to this cache of the cluster's
    /// pods.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Returns the pod that has this IP address, or `None` if no such pod is cached.
    pub fn get(&self, ip: IpAddr) -> Option<Arc<Workload>> {
        self.read_index(|pods| pods.pod_at(SocketAddr::new(ip.to_canonical(), 0)).cloned())
    }

    /// Returns the pod that has this IP address. Waits up to [`PATIENCE`] for the pod to appear,
    /// because a client may learn a new pod's address before the watch reports it.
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

    /// If `to` is a host port of a pod, returns the pod's address and port behind that host port.
    pub fn behind_host_port(&self, to: SocketAddr) -> Option<SocketAddr> {
        self.read_index(|pods| {
            let host_ports = &pods.pod_at(to)?.host_ports;
            let (_, pod_address) =
                host_ports.iter().find(|(node_address, _)| *node_address == to)?;
            Some(*pod_address)
        })
    }

    /// Returns the pod that has this namespace and name, or `None` if no such pod is cached.
    pub fn pod(&self, namespace: &str, name: &str) -> Option<Arc<Workload>> {
        self.read_index(|pods| pods.by_name.get(&Key::new(namespace, name)).cloned())
    }

    /// Returns all pods, sorted by namespace and name. The same `Arc` is returned for a pod until
    /// the pod changes.
    pub fn all(&self) -> Vec<Arc<Workload>> {
        self.read_index(|pods| pods.by_name.values().cloned().collect())
    }

    /// Returns the mesh proxies that are ready, oldest first.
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
    /// Applies a change from the watch. Returns whether the content that readers see has changed.
    fn apply(&mut self, change: Change<Value>) -> bool {
        let (workload, process, pod) = match &change {
            Change::Put(pod) => {
                // A pod that cannot be decoded has no identity.
                let decoded = untyped::view::<Pod>(pod);
                let workload = decoded.as_ref().and_then(Workload::from_pod);
                let process = decoded.as_ref().and_then(Process::from_ready_proxy_pod);
                (workload, process, pod)
            }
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
        let key = Key::new(meta::namespace(pod), meta::name(pod));
        let Some(pods) = self.listing.as_mut().or(self.pods.as_mut()) else { return false };
        let proxy_changed = pods.update_proxy(&key, process);
        let workload_changed = pods.update_pod(key, workload);
        // While all pods are being listed again, updates go into a separate index that is not in
        // use yet. So report no change during that time.
        (proxy_changed || workload_changed) && self.listing.is_none()
    }
}

impl PodIndex {
    /// Returns the pod at an address. If several pods claim the address, a mesh member is
    /// preferred. So an ambiguous address never leads to an unencrypted connection.
    fn pod_at(&self, address: SocketAddr) -> Option<&Arc<Workload>> {
        self.by_address.get(&address)?.iter().max_by_key(|pod| pod.is_member)
    }

    /// Stores the `Workload` record that describes one pod, or removes the record if `new` is
    /// `None`. Returns whether anything has changed.
    fn update_pod(&mut self, key: Key, new: Option<Workload>) -> bool {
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

    /// Replaces a mesh proxy, or removes it if `new` is `None`. Returns whether anything has
    /// changed.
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
