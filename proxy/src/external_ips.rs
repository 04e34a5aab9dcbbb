//! Keeps `externalIPs` off the ports on which nodes serve.
//!
//! No external IP takes the node port of an older Service. That of a `skiff user` account comes
//! after everything else on a node. Only that node knows its servers, so other nodes send
//! connections there untranslated.
//!
//! Reads Nodes and the accounts' namespaces, while any Service has external IPs.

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

use crate::view::{ObjectName, Protocol, Rank, Ranks, Service, View};

pub(crate) struct ExternalIps {
    client: Client,
    /// The Services that have external IPs.
    services: BTreeSet<ObjectName>,
    watches: Option<(Reflector<Node>, Reflector<PartialObjectMeta<Namespace>>)>,
    nodes: Cache<Vec<IpAddr>>,
    accounts: Cache<()>,
}

impl ExternalIps {
    pub(crate) fn new(client: Client) -> Self {
        let (services, nodes, accounts) = Default::default();
        Self { client, services, watches: None, nodes, accounts }
    }

    /// Waits for a change of the nodes' addresses or the accounts. Cancel-safe.
    pub(crate) async fn changed(&mut self) {
        let Some((nodes, accounts)) = &mut self.watches else {
            return std::future::pending().await;
        };
        while !tokio::select! {
            change = nodes.next() => self.nodes.apply(change, |node| Some(node_addresses(&node))),
            change = accounts.next() => self.accounts.apply(change, |_| Some(())),
        } {}
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.watches.is_none() || self.nodes.objects().and(self.accounts.objects()).is_some()
    }

    /// Updates the view's ranks, and adds the Services whose ranks have changed to `dirty`.
    pub(crate) fn update(&mut self, view: &mut View, dirty: &mut BTreeSet<ObjectName>) {
        let service = |name: &ObjectName| view.entry(name)?.service.as_ref();
        let has_any =
            |name: &ObjectName| service(name).is_some_and(|it| !it.external_ips.is_empty());
        self.services.retain(has_any);
        self.services.extend(dirty.iter().filter(|name| has_any(name)).cloned());
        if self.services.is_empty() {
            (self.watches, self.nodes, self.accounts, view.ranks) = Default::default();
            return;
        }
        self.watches.get_or_insert_with(|| {
            let nodes = Reflector::new(Api::all(self.client.clone()), Config::default());
            let labelled = Config::default().labels("skiff.dev/user");
            let accounts = Reflector::new(Api::all(self.client.clone()), labelled);
            (nodes.logging(warnings!()), accounts.logging(warnings!()))
        });
        let mut node_ports = HashMap::new();
        for one in view.entries().filter_map(|(_, entry)| entry.service.as_ref()) {
            node_ports.extend(
                one.ports.iter().filter_map(|it| Some(((it.protocol, it.node_port?), one))),
            );
        }
        let mut desired = BTreeMap::new();
        for (name, one) in self.services.iter().filter_map(|name| Some((name, service(name)?))) {
            let observed = view.ranks.get(name);
            let ranks = self.rank(name, one, &node_ports, observed);
            dirty.extend((observed != Some(&ranks)).then(|| name.clone()));
            desired.insert(name.clone(), ranks);
        }
        view.ranks = desired;
    }

    fn rank(
        &self,
        name: &ObjectName,
        service: &Service,
        node_ports: &HashMap<(Protocol, u16), &Service>,
        observed: Option<&Ranks>,
    ) -> Ranks {
        let namespace = skiff_client::Key::new("", &name.namespace);
        let is_account = self.accounts.objects().is_some_and(|all| all.contains_key(&namespace));
        let mut ranks = Ranks::new();
        for &ip in service.external_ips.difference(&service.balancer_ips) {
            // A local route, as for a load balancer on Google Cloud, is on no interface.
            let is_here = bind(ip, Protocol::Tcp, 0).is_ok()
                && (!binds_anywhere(ip) || local::interface_with(ip).is_ok_and(|it| it.is_some()));
            let is_node = is_here || self.nodes.values().any(|own| own.contains(&ip));
            for (protocol, port) in service.ports.iter().map(|it| (it.protocol, it.port)) {
                let key = (ip, protocol, port);
                let is_node_port = node_ports.get(&(protocol, port)).is_some_and(|owner| {
                    *owner != service && (is_account || owner.created_at <= service.created_at)
                });
                // A server keeps its port while it restarts.
                let is_served = || {
                    observed.is_some_and(|ranks| ranks.get(&key) == Some(&Rank::Served))
                        || bind(ip, protocol, port)
                            .is_err_and(|it| it.kind() == ErrorKind::AddrInUse)
                };
                let rank = match (is_node, is_here) {
                    (true, _) if is_node_port => Rank::Ignored,
                    _ if !is_account => continue,
                    (_, true) if is_served() => Rank::Served,
                    (_, true) => Rank::AfterNode,
                    (true, false) => Rank::Ignored,
                    (false, false) => Rank::AfterServices,
                };
                ranks.insert(key, rank);
            }
        }
        ranks
    }
}

/// Whether every address of this one's family can be bound.
fn binds_anywhere(ip: IpAddr) -> bool {
    let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
    let setting = std::fs::read_to_string(format!("/proc/sys/net/{family}/ip_nonlocal_bind"));
    setting.is_ok_and(|it| it.trim() != "0")
}

/// Tests an address and port of this machine. The socket never listens.
fn bind(ip: IpAddr, protocol: Protocol, port: u16) -> io::Result<()> {
    let address = SocketAddr::new(ip, port);
    let kind = if protocol == Protocol::Udp { Type::DGRAM } else { Type::STREAM };
    let sctp = (protocol == Protocol::Sctp).then_some(socket2::Protocol::SCTP);
    let socket = Socket::new(Domain::for_address(address), kind, sctp)?;
    // Closed connections do not count as a use.
    socket.set_reuse_address(kind == Type::STREAM)?;
    socket.bind(&address.into())
}
