//! Tracks the signing requests that are waiting until a node reports the requested addresses. When
//! these addresses change in a Node's status, the requests are processed again.
//!
//! Nodes are only watched while at least one request is waiting.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::runtime::watcher::Config;
use skiff_client::{Api, Change, Reflector};

/// The requests for serving certificates that are waiting until their node reports the requested
/// addresses.
#[derive(Default)]
pub(super) struct WaitingRequests {
    /// The CertificateSigningRequests that wait until their node reports the requested IP
    /// addresses. Maps the name of each request to these addresses.
    pub(super) requests: HashMap<String, Vec<IpAddr>>,
    /// The names of the CertificateSigningRequests that must be processed again, because a node's
    /// addresses have changed.
    due: Vec<String>,
    nodes: Option<Reflector<Node>>,
    /// The addresses that each node reports in its status, by the node's name.
    reported: HashMap<String, HashSet<IpAddr>>,
}

impl WaitingRequests {
    /// Waits until a node gains or loses an IP address that a waiting CertificateSigningRequest
    /// asks for. Returns the name of that request. This method is cancel-safe.
    pub(super) async fn next_signing_request_to_recheck(&mut self, api: &Api<Node>) -> String {
        if self.requests.is_empty() {
            *self = Self::default();
            return std::future::pending().await;
        }
        let nodes =
            self.nodes.get_or_insert_with(|| Reflector::new(api.clone(), Config::default()));
        loop {
            if let Some(name) = self.due.pop() {
                return name;
            }
            let changed = match nodes.next().await {
                Change::Put(node) => {
                    let new: HashSet<_> = reported_addresses(&node).collect();
                    let old =
                        self.reported.insert(node.name_any(), new.clone()).unwrap_or_default();
                    // The symmetric difference contains the added and the removed addresses.
                    &old ^ &new
                }
                Change::Delete(node) => self.reported.remove(&node.name_any()).unwrap_or_default(),
                Change::Listing => {
                    self.reported.clear();
                    continue;
                }
                // All Nodes have just been listed, and earlier changes to them may have been
                // missed. So treat every address that a signing request asks for as changed.
                Change::Listed(_) => self.requests.values().flatten().copied().collect(),
            };
            for (name, requested) in &self.requests {
                if !nodes.is_listing() && requested.iter().any(|address| changed.contains(address))
                {
                    self.due.push(name.clone());
                }
            }
        }
    }
}

/// Returns the IP addresses in a Node's status.
pub(super) fn reported_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses
        .filter(|address| address.type_.ends_with("IP"))
        .filter_map(|address| address.address.parse().ok())
        .map(|address: IpAddr| address.to_canonical())
}
