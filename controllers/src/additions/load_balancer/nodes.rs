//! Assigns the nodes' own addresses to load balancers, where their ports are free.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use skiff_api::load_balancer::{
    Frontend, UNAVAILABLE, accepts, frontends, is_excluded, is_local, node_addresses, requested,
    reserved,
};
use skiff_api::{gateway, node, pod};

use super::plan::{Assignment, Cluster, HasEndpoint, is_balancer};
use super::pool::annotation;
use crate::framework::meta::{self, Key};
use crate::framework::pods::host_ports;

pub(super) fn from_nodes(
    services: &[&Service],
    cluster: &Cluster,
    has_endpoint: HasEndpoint<'_>,
) -> Vec<Assignment> {
    let mut all = vec![Assignment::default(); services.len()];
    let is_usable =
        |one: &&Arc<Node>| node::is_ready(one) && !is_excluded(one) && !reserved(one).is_empty();
    for node in cluster.nodes.iter().filter(is_usable) {
        for address in node_addresses(node) {
            let mut offer = Offer::new(node, address, cluster);
            let mut claims: Vec<_> = services.iter().zip(&mut all).collect();
            claims.retain(|(service, _)| accepts(service, address));
            claims.sort_by_cached_key(|(service, _)| !holds(service, address));
            for (service, one) in claims {
                if is_local(service) && !has_endpoint(service, offer.node) {
                    let why =
                        "externalTrafficPolicy: Local leaves out nodes without a ready endpoint";
                    one.obstacle.get_or_insert_with(|| why.to_owned());
                    continue;
                }
                match offer.take(service) {
                    Ok(is_taken) => one.addresses.extend(is_taken.then_some(address)),
                    Err(why) => one.obstacle = Some(why.to_string()),
                }
            }
        }
    }
    let is_foreign =
        |ip: &IpAddr| !cluster.nodes.iter().any(|node| node_addresses(node).contains(ip));
    for (service, one) in services.iter().zip(&mut all) {
        if let Some(ip) = requested(service).filter(is_foreign) {
            let why = format!("loadBalancerIP {ip} belongs to no node: configure an address pool");
            one.obstacle = Some(why);
        } else if annotation(service, "loadBalancerIPs").is_some() {
            let why = "loadBalancerIPs is ignored: configure an address pool";
            one.obstacle.get_or_insert_with(|| why.to_owned());
        }
    }
    all
}

/// The reason why a Service does not get a port of a node.
#[derive(Debug, thiserror::Error)]
enum PortInUse {
    #[error("{port} on node {node} is used by Skiff's gateway (service {owner}) or another \
         program: give its Ingresses or Gateway another class, label the node \
         {label}=false, or configure an address pool",
        label = gateway::NODE_LABEL)]
    ByGateway { port: String, node: String, owner: Key },
    #[error(
        "{port} on node {node} is used by {user}: choose another port or configure \
         an address pool"
    )]
    ByOther { port: String, node: String, user: String },
}

/// One address of a node, with its ports.
struct Offer<'a> {
    node: &'a str,
    cluster: &'a Cluster,
    address: IpAddr,
    reserved: BTreeSet<&'a str>,
    /// The user of each port and protocol that rules forward already.
    users: HashMap<(i32, String), String>,
}

impl<'a> Offer<'a> {
    fn new(node: &'a Node, address: IpAddr, cluster: &'a Cluster) -> Self {
        let reserved = reserved(node).split(',').collect();
        let node = meta::name(&node.metadata);
        let mut users = HashMap::new();
        for pod in cluster.pods.iter().filter(|pod| pod::node_name(pod) == node) {
            for (port, protocol) in host_ports(pod) {
                users.insert((port, protocol.to_owned()), "a pod's hostPort".to_owned());
            }
        }
        for (spec, service) in
            cluster.services.iter().filter_map(|it| it.spec.as_ref().zip(Some(it)))
        {
            let is_here = spec.external_ips.iter().flatten().any(|ip| ip.parse() == Ok(address))
                && !cluster.accounts.iter().any(|it| it == meta::namespace(&service.metadata));
            for port in spec.ports.iter().flatten() {
                // A load balancer may name its own port as node port or external address.
                let is_own =
                    |number| number == port.port && spec.type_.as_deref() == Some("LoadBalancer");
                let numbers = port.node_port.into_iter().chain(is_here.then_some(port.port));
                for number in numbers.filter(|number| !is_own(*number)) {
                    let protocol = port.protocol.as_deref().unwrap_or("TCP").to_owned();
                    users.insert((number, protocol), "a Service's nodePort or externalIPs".into());
                }
            }
        }
        Self { node, cluster, address, reserved, users }
    }

    /// Takes all ports of a Service or none. Returns false while the node has not answered.
    fn take(&mut self, service: &Service) -> Result<bool, PortInUse> {
        let key = |one: &Frontend| (i32::from(one.socket.port()), one.protocol.clone());
        let wanted = frontends(service, self.address);
        for frontend in &wanted {
            let is_busy = self.reserved.contains(&*format!("{frontend}{UNAVAILABLE}"));
            if is_busy && let Some(owner) = self.gateway_service(frontend) {
                let port = frontend.to_string();
                let node = self.node.to_owned();
                return Err(PortInUse::ByGateway { port, node, owner });
            }
            let user = self.users.get(&key(frontend)).map(String::as_str);
            if let Some(user) = user.or(is_busy.then_some("the host")) {
                let port = frontend.to_string();
                let node = self.node.to_owned();
                return Err(PortInUse::ByOther { port, node, user: user.to_owned() });
            }
        }
        let is_reserved = wanted.iter().all(|one| self.reserved.contains(&*one.to_string()));
        if is_reserved {
            let namespace = meta::namespace(&service.metadata);
            let name = meta::name(&service.metadata);
            self.users
                .extend(wanted.iter().map(|one| (key(one), format!("service {namespace}/{name}"))));
        }
        Ok(is_reserved)
    }

    /// The Service of the Ingresses or the Gateway that want this port on every node.
    fn gateway_service(&self, frontend: &Frontend) -> Option<Key> {
        let service = self.cluster.services.iter().find(|service| {
            meta::label(&service.metadata, gateway::MANAGED_BY) == Some(gateway::NAME)
                && !is_balancer(service)
                && frontends(service, self.address).contains(frontend)
        })?;
        Some(Key::of(&service.metadata))
    }
}

/// Whether the status has `address` with all of the Service's current ports.
pub(super) fn holds(service: &Service, address: IpAddr) -> bool {
    let status = service.status.iter().filter_map(|status| status.load_balancer.as_ref());
    let entries = status.flat_map(|status| status.ingress.iter().flatten());
    let entries =
        entries.filter(|entry| entry.ip.as_ref().is_some_and(|ip| ip.parse() == Ok(address)));
    let ports = entries.flat_map(|entry| entry.ports.iter().flatten());
    let held: HashSet<_> = ports.map(|port| (port.port, &port.protocol)).collect();
    frontends(service, address)
        .iter()
        .all(|one| held.contains(&(one.socket.port().into(), &one.protocol)))
}
