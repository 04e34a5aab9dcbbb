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

use workload::text;
pub use workload::{Labels, Process, Workload};

/// Time that a connection waits for the watch to bring its destination.
pub const PATIENCE: Duration = Duration::from_secs(3);
/// Pods in one page of a list, which is in memory as a whole.
const PAGE: u32 = 50;

/// A handle on the directory.
#[derive(Clone, Default)]
pub struct Directory {
    state: watch::Sender<State>,
    changes: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// `None` before the first complete list.
    pods: Option<Pods>,
    listing: Option<Pods>,
}

#[derive(Default)]
struct Pods {
    by_name: BTreeMap<Key, Arc<Workload>>,
    /// By host port, and by pod address with port 0. A pod's status may still name an address that
    /// a newer pod has, so each has a list, with the latest claim last.
    by_address: HashMap<SocketAddr, Vec<Arc<Workload>>>,
    processes: HashMap<Key, Process>,
}

impl Directory {
    /// Follows the cluster's pods forever.
    pub async fn run(self, client: kube::Client) {
        let api = Api::of_resource(client, "network.skiff.dev", "v1", "podidentities", "");
        let events = watch_with(api, Config::default().page_size(PAGE), Delays::ONE_SECOND);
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
        self.read(|pods| pods.at(SocketAddr::new(ip.to_canonical(), 0)).cloned())
    }

    /// The pod at an address. Waits up to [`PATIENCE`]: a client may know it before the watch does.
    pub async fn wait_for(&self, ip: IpAddr) -> io::Result<Arc<Workload>> {
        let mut changes = self.changes();
        let found = async {
            loop {
                match self.get(ip) {
                    Some(pod) => return pod,
                    None => _ = changes.changed().await,
                }
            }
        };
        tokio::time::timeout(PATIENCE, found).await.map_err(|_| {
            io::Error::new(io::ErrorKind::HostUnreachable, format!("no pod has the address {ip}"))
        })
    }

    /// The pod's address behind a host port.
    pub fn behind_host_port(&self, to: SocketAddr) -> Option<SocketAddr> {
        self.read(|pods| Some(pods.at(to)?.host_ports.iter().find(|it| it.0 == to)?.1))
    }

    /// The pod with a name.
    pub fn pod(&self, namespace: &str, name: &str) -> Option<Arc<Workload>> {
        self.read(|pods| pods.by_name.get(&Key::new(namespace, name)).cloned())
    }

    /// All pods, by namespace and name. A pod keeps its `Arc` until it changes.
    pub fn all(&self) -> Vec<Arc<Workload>> {
        self.read(|pods| pods.by_name.values().cloned().collect())
    }

    /// The mesh's ready processes, oldest first.
    pub fn processes(&self) -> Vec<Process> {
        let mut all: Vec<_> = self.read(|pods| pods.processes.values().cloned().collect());
        all.sort();
        all
    }

    fn read<T: Default>(&self, read: impl FnOnce(&Pods) -> T) -> T {
        self.state.borrow().pods.as_ref().map(read).unwrap_or_default()
    }
}

impl State {
    /// Returns whether readers see a difference.
    fn apply(&mut self, change: Change<Value>) -> bool {
        let (workload, process, pod) = match change {
            Change::Put(pod) => (Workload::of(&pod), Process::of(&pod), pod),
            Change::Delete(pod) => (None, None, pod),
            Change::Listing => {
                self.listing = Some(Pods::default());
                return false;
            }
            Change::Listed(_) => {
                self.pods = Some(self.listing.take().unwrap_or_default());
                return true;
            }
        };
        let metadata = &pod["metadata"];
        let key = Key { namespace: text(&metadata["namespace"]), name: text(&metadata["name"]) };
        let pods = self.listing.as_mut().or(self.pods.as_mut());
        pods.is_some_and(|pods| pods.put_process(&key, process) | pods.put(key, workload))
            && self.listing.is_none()
    }
}

impl Pods {
    /// A member wins a contested address, so that doubt never leads to plain text.
    fn at(&self, address: SocketAddr) -> Option<&Arc<Workload>> {
        self.by_address.get(&address)?.iter().max_by_key(|pod| pod.is_member)
    }

    fn put(&mut self, key: Key, new: Option<Workload>) -> bool {
        if self.by_name.get(&key).map(Arc::as_ref) == new.as_ref() {
            return false;
        }
        if let Some(old) = self.by_name.remove(&key) {
            for address in claims(&old) {
                let pods = self.by_address.entry(address).or_default();
                pods.retain(|pod| !Arc::ptr_eq(pod, &old));
                if pods.is_empty() {
                    self.by_address.remove(&address);
                }
            }
        }
        if let Some(new) = new.map(Arc::new) {
            for address in claims(&new) {
                self.by_address.entry(address).or_default().push(new.clone());
            }
            self.by_name.insert(key, new);
        }
        true
    }

    fn put_process(&mut self, key: &Key, new: Option<Process>) -> bool {
        let has_changed = self.processes.remove(key) != new;
        self.processes.extend(new.map(|new| (key.clone(), new)));
        has_changed
    }
}

fn claims(pod: &Workload) -> impl Iterator<Item = SocketAddr> {
    let own = pod.addresses.iter().map(|ip| SocketAddr::new(*ip, 0));
    own.chain(pod.host_ports.iter().map(|(outer, _)| *outer))
}

#[cfg(test)]
mod tests;
