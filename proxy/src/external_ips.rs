//! Prevents a Service's `externalIPs` from taking over the ports that nodes already use.
//!
//! A Service can list a node's address as an external IP. Two limits then apply:
//!
//! - The Service never gets a port that is the node port of an older Service.
//! - If the Service belongs to an account that was created with `skiff user`, the Service gets only
//!   the connections that nothing else on the node accepts.
//!
//! Only the node with that address knows which servers run on it. The other nodes therefore send
//! connections for an account's Service to that node, without translating their destination.
//!
//! This module watches Nodes and the namespaces of the accounts, but only while at least one
//! Service has external IPs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Namespace, Node};
use kube::Client;
use kube::core::PartialObjectMeta;
use kube::runtime::watcher::Config;
use skiff_api::load_balancer::node_addresses;
use skiff_client::{Api, Cache, Reflector, warnings};
use skiff_hostnet::local;
use socket2::{Domain, Socket, Type};

use crate::view::{ExternalIpPriorities, ExternalIpPriority, ObjectName, Protocol, Service, View};

/// Resolves port conflicts at the external IPs of Services. For each port, it decides whether other
/// Services or servers have priority. It also decides whether the Service gets nftables rules for
/// the port.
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

    /// Calculates which priority each Service has for the ports at its external IPs. Stores the
    /// result in `view`, the cache of Services.
    ///
    /// `dirty` contains the Services that have changed. This method adds the Services whose
    /// priorities have changed.
    pub(crate) fn update_external_ip_priorities(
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
            view.external_ip_priorities.clear();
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
            let observed = view.external_ip_priorities.get(name);
            let priorities = self.plan_port_priorities(name, service, &node_port_owners, observed);
            if observed != Some(&priorities) {
                dirty.insert(name.clone());
            }
            desired.insert(name.clone(), priorities);
        }
        view.external_ip_priorities = desired;
    }

    /// Starts to watch the Nodes, and the namespaces that belong to `skiff user` accounts. Does
    /// nothing if these watches already run.
    fn ensure_watches(&mut self) {
        if self.watches.is_some() {
            return;
        }
        let nodes = Reflector::new(Api::all(self.client.clone()), Config::default());
        let only_accounts = Config::default().labels("skiff.dev/user");
        let accounts = Reflector::new(Api::all(self.client.clone()), only_accounts);
        self.watches = Some((nodes.logging(warnings!()), accounts.logging(warnings!())));
    }

    /// At its external IPs, a Service may have to give way to other Services or servers. Returns
    /// the affected ports of one Service, each with its priority. `observed` is the previous result
    /// for this Service.
    fn plan_port_priorities(
        &self,
        name: &ObjectName,
        service: &Service,
        node_port_owners: &HashMap<(Protocol, u16), &Service>,
        observed: Option<&ExternalIpPriorities>,
    ) -> ExternalIpPriorities {
        let namespace = skiff_client::Key::new("", &name.namespace);
        let is_account = self
            .account_namespaces
            .objects()
            .is_some_and(|namespaces| namespaces.contains_key(&namespace));

        let mut priorities = ExternalIpPriorities::new();
        for &ip in service.external_ips.difference(&service.balancer_ips) {
            let is_on_this_node = is_address_of_this_node(ip);
            let is_on_any_node =
                is_on_this_node || self.node_ips.values().any(|addresses| addresses.contains(&ip));

            for service_port in &service.ports {
                let protocol = service_port.protocol;
                let port = service_port.port;
                let key = (ip, protocol, port);

                // Check whether another Service has this port as its node port, and may keep it.
                // The other Service always wins against a Service of a `skiff user` account.
                // Otherwise, it wins only if it is at least as old.
                let yields_to_node_port =
                    node_port_owners.get(&(protocol, port)).is_some_and(|owner| {
                        *owner != service && (is_account || owner.created_at <= service.created_at)
                    });
                // Once a server on this node was seen on the port, the port continues to count as
                // used. Otherwise, the Service could take the port while the server restarts.
                let is_used_by_local_server = || {
                    let previous_priority = observed.and_then(|previous| previous.get(&key));
                    previous_priority == Some(&ExternalIpPriority::Served)
                        || is_port_in_use(ip, protocol, port)
                };

                let priority = if is_on_any_node && yields_to_node_port {
                    ExternalIpPriority::Ignored
                } else if !is_account {
                    // The Service belongs to an administrator and has lost no conflict with a node
                    // port, so it keeps its normal priority.
                    continue;
                } else if is_on_this_node && is_used_by_local_server() {
                    ExternalIpPriority::Served
                } else if is_on_this_node {
                    ExternalIpPriority::AfterNode
                } else if is_on_any_node {
                    // The external IP belongs to another node. Only that node knows whether the
                    // port is free, so this node creates no rules for it.
                    ExternalIpPriority::Ignored
                } else {
                    ExternalIpPriority::AfterServices
                };
                priorities.insert(key, priority);
            }
        }
        priorities
    }
}

/// Returns `true` if `ip` is a local address of this node.
fn is_address_of_this_node(ip: IpAddr) -> bool {
    // Test the address by binding a socket to it. This also detects an address that is on no
    // interface, but that a route makes local. Load balancers on Google Cloud use such routes.
    if try_bind(ip, Protocol::Tcp, 0).is_err() {
        return false;
    }
    // If the kernel lets sockets bind to any address, a successful `bind` does not prove that the
    // address is local. Search the network interfaces instead.
    if allows_nonlocal_bind(ip) {
        return local::interface_with(ip).is_ok_and(|interface| interface.is_some());
    }
    true
}

/// Returns `true` if a socket on this machine is already bound to this address and port.
fn is_port_in_use(ip: IpAddr, protocol: Protocol, port: u16) -> bool {
    try_bind(ip, protocol, port).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Returns `true` if the kernel lets sockets bind to addresses that this machine does not have.
/// Only the IP family of `ip` is checked.
fn allows_nonlocal_bind(ip: IpAddr) -> bool {
    let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
    let setting = std::fs::read_to_string(format!("/proc/sys/net/{family}/ip_nonlocal_bind"));
    setting.is_ok_and(|value| value.trim() != "0")
}

/// Tests whether a socket can be bound to this address and port. The socket is closed at once, and
/// never listens.
fn try_bind(ip: IpAddr, protocol: Protocol, port: u16) -> io::Result<()> {
    let address = SocketAddr::new(ip, port);
    let kind = if protocol == Protocol::Udp { Type::DGRAM } else { Type::STREAM };
    let sctp = (protocol == Protocol::Sctp).then_some(socket2::Protocol::SCTP);
    let socket = Socket::new(Domain::for_address(address), kind, sctp)?;
    // With `SO_REUSEADDR`, recently closed connections do not make the port look used.
    socket.set_reuse_address(kind == Type::STREAM)?;
    socket.bind(&address.into())
}
