//! Decides which of their `externalIPs` the Services do not get.
//!
//! A Service with an external IP receives the cluster's connections to that address. Two limits
//! apply:
//!
//! - The Service of an account from `skiff user` gets no external IP. The API server rejects such
//!   addresses, so this limit concerns only Services that were stored earlier.
//! - At the address of a node, a Service never gets a port that is the node port of an older
//!   Service.
//!
//! This module watches Nodes and the namespaces of the accounts, but only while at least one
//! Service has external IPs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, UdpSocket};

use k8s_openapi::api::core::v1::{Namespace, Node};
use kube::Client;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::Config;
use skiff_api::account;
use skiff_api::load_balancer::node_addresses;
use skiff_client::{Api, Cache, Reflector, warnings};
use skiff_network_host::local;

use crate::view::{DeniedExternalPorts, ObjectName, Protocol, Service, View};

/// Decides which ports at their external IPs the Services get no nftables rules for.
pub(crate) struct ExternalIpConflictResolver {
    client: Client,
    /// The names of the Services that have external IPs.
    services: BTreeSet<ObjectName>,
    /// The watches of Nodes and of the accounts' namespaces. They run only while `services` is not
    /// empty.
    watches: Option<(Reflector<Node>, Reflector<PartialObjectMeta<Namespace>>)>,
    /// The addresses of each node.
    node_ips: Cache<Vec<IpAddr>>,
    /// The namespaces that belong to `skiff user` accounts.
    account_namespaces: Cache<()>,
}

impl ExternalIpConflictResolver {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            services: BTreeSet::new(),
            watches: None,
            node_ips: Cache::default(),
            account_namespaces: Cache::default(),
        }
    }

    /// Waits for a change of a node's address, or of the set of `skiff user` account namespaces.
    /// This method is cancel-safe.
    pub(crate) async fn wait_for_change(&mut self) {
        let Some((node_watch, account_watch)) = &mut self.watches else {
            return std::future::pending().await;
        };
        loop {
            let has_changed = tokio::select! {
                change = node_watch.next() => {
                    self.node_ips.apply(change, |node| Some(node_addresses(&node)))
                }
                change = account_watch.next() => {
                    self.account_namespaces.apply(change, |_| Some(()))
                }
            };
            if has_changed {
                return;
            }
        }
    }

    /// Returns `true` if the Nodes and the namespaces of `skiff user` accounts have been listed.
    /// Also returns `true` if these lists are not needed, because no Service has external IPs.
    pub(crate) fn is_synced(&self) -> bool {
        if self.watches.is_none() {
            return true;
        }
        self.node_ips.objects().is_some() && self.account_namespaces.objects().is_some()
    }

    /// Calculates which ports at its external IPs each Service does not get. Stores the result in
    /// `view`, the cache of Services.
    ///
    /// `dirty` contains the Services that have changed. This method adds the Services whose denied
    /// ports have changed.
    pub(crate) fn update_denied_ports(
        &mut self,
        view: &mut View,
        dirty: &mut BTreeSet<ObjectName>,
    ) {
        // Update the set of Services that have external IPs.
        let has_external_ips = |name: &ObjectName| {
            view.service(name).is_some_and(|service| !service.external_ips.is_empty())
        };
        self.services.retain(has_external_ips);
        self.services.extend(dirty.iter().filter(|name| has_external_ips(name)).cloned());

        // If no Service has external IPs, stop watching Nodes and namespaces, and forget their
        // data.
        if self.services.is_empty() {
            self.watches = None;
            self.node_ips = Cache::default();
            self.account_namespaces = Cache::default();
            view.denied_external_ports.clear();
            return;
        }
        self.ensure_watches();

        // Find the Service that owns each node port.
        let mut node_port_owners = HashMap::new();
        for service in view.entries().filter_map(|(_, entry)| entry.service.as_ref()) {
            for port in &service.ports {
                if let Some(node_port) = port.node_port {
                    node_port_owners.insert((port.protocol, node_port), service);
                }
            }
        }

        let mut desired = BTreeMap::new();
        for name in &self.services {
            let Some(service) = view.service(name) else { continue };
            let denied = self.plan_denied_ports(name, service, &node_port_owners);
            if view.denied_external_ports.get(name) != Some(&denied) {
                dirty.insert(name.clone());
            }
            desired.insert(name.clone(), denied);
        }
        view.denied_external_ports = desired;
    }

    /// Starts to watch the Nodes, and the namespaces that belong to `skiff user` accounts. Does
    /// nothing if these watches already run.
    fn ensure_watches(&mut self) {
        if self.watches.is_some() {
            return;
        }
        let nodes = Reflector::new(Api::all(self.client.clone()), Config::default());
        let only_accounts = Config::default().labels(account::LABEL);
        let accounts = Reflector::new(Api::all(self.client.clone()), only_accounts);
        self.watches = Some((nodes.logging(warnings!()), accounts.logging(warnings!())));
    }

    /// Returns the ports at its external IPs that one Service does not get.
    fn plan_denied_ports(
        &self,
        name: &ObjectName,
        service: &Service,
        node_port_owners: &HashMap<(Protocol, u16), &Service>,
    ) -> DeniedExternalPorts {
        let namespace = skiff_client::Key::new("", &name.namespace);
        let is_account = self
            .account_namespaces
            .objects()
            .is_some_and(|namespaces| namespaces.contains_key(&namespace));

        let mut denied = DeniedExternalPorts::new();
        for &ip in service.external_ips.difference(&service.balancer_ips) {
            let is_on_any_node = is_address_of_this_node(ip)
                || self.node_ips.values().any(|addresses| addresses.contains(&ip));
            for port in &service.ports {
                let owner = node_port_owners.get(&(port.protocol, port.port));
                let is_older_node_port = owner.is_some_and(|owner| {
                    *owner != service && owner.created_at <= service.created_at
                });
                if is_account || (is_on_any_node && is_older_node_port) {
                    denied.insert((ip, port.protocol, port.port));
                }
            }
        }
        denied
    }
}

/// Returns `true` if `ip` is a local address of this node.
fn is_address_of_this_node(ip: IpAddr) -> bool {
    // Test the address by binding a socket to it. This also detects an address that is on no
    // interface, but that a route makes local. Load balancers on Google Cloud use such routes.
    if UdpSocket::bind((ip, 0)).is_err() {
        return false;
    }
    // If the kernel lets sockets bind to any address, a successful `bind` does not prove that the
    // address is local. Search the network interfaces instead.
    if allows_nonlocal_bind(ip) {
        return local::interface_with(ip).is_ok_and(|interface| interface.is_some());
    }
    true
}

/// Returns `true` if the kernel lets sockets bind to addresses that this machine does not have.
/// Only the IP family of `ip` is checked.
fn allows_nonlocal_bind(ip: IpAddr) -> bool {
    let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
    let setting = std::fs::read_to_string(format!("/proc/sys/net/{family}/ip_nonlocal_bind"));
    setting.is_ok_and(|value| value.trim() != "0")
}
