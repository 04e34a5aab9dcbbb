//! Assigns the nodes' own addresses to Services of type LoadBalancer. A Service gets a node's
//! address only if all of the Service's ports are free on that node.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use skiff_api::load_balancer::{
    Frontend, UNAVAILABLE, accepts, frontends, is_excluded, is_local, node_addresses, requested,
    reserved,
};
use skiff_api::{gateway, node, pod};

use super::plan::{AddressAssignment, ClusterSnapshot, HasReadyEndpointFn, is_load_balancer};
use super::pool::metallb_annotation;
use crate::framework::meta::{self, Key};
use crate::framework::pods::host_ports;

/// Decides which node IP addresses each of the LoadBalancer `services` gets. Returns one result for
/// each Service, in the same order.
pub(super) fn plan_node_addresses(
    services: &[&Service],
    cluster: &ClusterSnapshot,
    has_endpoint: HasReadyEndpointFn<'_>,
) -> Vec<AddressAssignment> {
    let mut assignments = vec![AddressAssignment::default(); services.len()];
    let is_usable = |candidate: &&Arc<Node>| {
        node::is_ready(candidate) && !is_excluded(candidate) && !reserved(candidate).is_empty()
    };
    for node in cluster.nodes.iter().filter(is_usable) {
        for address in node_addresses(node) {
            let mut node_ports = PortUsageOnNodeIp::new(node, address, cluster);
            let mut claims: Vec<_> = services.iter().zip(&mut assignments).collect();
            claims.retain(|(service, _)| accepts(service, address));
            claims
                .sort_by_cached_key(|(service, _)| !status_has_address_and_ports(service, address));
            for (service, assignment) in claims {
                if is_local(service) && !has_endpoint(service, node_ports.node) {
                    let why =
                        "externalTrafficPolicy: Local excludes nodes without a ready endpoint";
                    assignment.obstacle.get_or_insert_with(|| why.to_owned());
                    continue;
                }
                match node_ports.take_ports(service) {
                    Ok(is_taken) => assignment.addresses.extend(is_taken.then_some(address)),
                    Err(why) => assignment.obstacle = Some(why.to_string()),
                }
            }
        }
    }
    let is_foreign =
        |ip: &IpAddr| !cluster.nodes.iter().any(|node| node_addresses(node).contains(ip));
    for (service, assignment) in services.iter().zip(&mut assignments) {
        if let Some(ip) = requested(service).filter(is_foreign) {
            let why = format!("loadBalancerIP {ip} belongs to no node: configure an address pool");
            assignment.obstacle = Some(why);
        } else if metallb_annotation(service, "loadBalancerIPs").is_some() {
            let why = "the annotation loadBalancerIPs is ignored because there is no address pool: \
                 configure an address pool";
            assignment.obstacle.get_or_insert_with(|| why.to_owned());
        }
    }
    assignments
}

/// The reason why a Service cannot use a port on a node's address.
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

/// Tracks which ports of one node address are reserved and in use, while the address is assigned to
/// Services.
struct PortUsageOnNodeIp<'a> {
    node: &'a str,
    cluster: &'a ClusterSnapshot,
    address: IpAddr,
    reserved: BTreeSet<&'a str>,
    /// The ports (number and protocol) that already have a forwarding rule, each with a description
    /// of what uses the port.
    users: HashMap<(i32, String), String>,
}

impl<'a> PortUsageOnNodeIp<'a> {
    fn new(node: &'a Node, address: IpAddr, cluster: &'a ClusterSnapshot) -> Self {
        let reserved = reserved(node).split(',').collect();
        let node = meta::name(&node.metadata);
        let mut users = HashMap::new();
        for pod in cluster.pods.iter().filter(|pod| pod::node_name(pod) == node) {
            for (port, protocol) in host_ports(pod) {
                users.insert((port, protocol.to_owned()), "a pod's hostPort".to_owned());
            }
        }
        for (spec, service) in
            cluster.services.iter().filter_map(|service| service.spec.as_ref().zip(Some(service)))
        {
            let has_this_external_ip =
                spec.external_ips.iter().flatten().any(|ip| ip.parse() == Ok(address))
                    && !cluster
                        .user_namespaces
                        .iter()
                        .any(|namespace| namespace == meta::namespace(&service.metadata));
            for port in spec.ports.iter().flatten() {
                // A LoadBalancer Service may also use its own port as a node port or on an external
                // IP. That is not a conflict.
                let is_own_port =
                    |number| number == port.port && spec.type_.as_deref() == Some("LoadBalancer");
                let numbers =
                    port.node_port.into_iter().chain(has_this_external_ip.then_some(port.port));
                for number in numbers.filter(|number| !is_own_port(*number)) {
                    let protocol = port.protocol.as_deref().unwrap_or("TCP").to_owned();
                    users.insert((number, protocol), "a Service's nodePort or externalIPs".into());
                }
            }
        }
        Self { node, cluster, address, reserved, users }
    }

    /// Takes all ports of a Service on this address, or none of them. Returns `Ok(false)` if the
    /// node has not yet reported that it has reserved the ports.
    fn take_ports(&mut self, service: &Service) -> Result<bool, PortInUse> {
        let key =
            |frontend: &Frontend| (i32::from(frontend.socket.port()), frontend.protocol.clone());
        let wanted = frontends(service, self.address);
        for frontend in &wanted {
            let is_busy = self.reserved.contains(&*format!("{frontend}{UNAVAILABLE}"));
            if is_busy && let Some(owner) = self.gateway_service_on_port(frontend) {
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
        let is_reserved =
            wanted.iter().all(|frontend| self.reserved.contains(&*frontend.to_string()));
        if is_reserved {
            let namespace = meta::namespace(&service.metadata);
            let name = meta::name(&service.metadata);
            self.users.extend(
                wanted
                    .iter()
                    .map(|frontend| (key(frontend), format!("service {namespace}/{name}"))),
            );
        }
        Ok(is_reserved)
    }

    /// Skiff's gateway listens on ports for Ingresses and Gateways, and creates Services for these
    /// ports. Returns the key of such a Service if it uses the port of `frontend` on every node.
    fn gateway_service_on_port(&self, frontend: &Frontend) -> Option<Key> {
        let service = self.cluster.services.iter().find(|service| {
            meta::label(&service.metadata, gateway::MANAGED_BY) == Some(gateway::NAME)
                && !is_load_balancer(service)
                && frontends(service, self.address).contains(frontend)
        })?;
        Some(Key::of(&service.metadata))
    }
}

/// Returns true if the Service's status already lists `address` with all of the Service's current
/// ports.
pub(super) fn status_has_address_and_ports(service: &Service, address: IpAddr) -> bool {
    let status = service.status.iter().filter_map(|status| status.load_balancer.as_ref());
    let entries = status.flat_map(|status| status.ingress.iter().flatten());
    let entries =
        entries.filter(|entry| entry.ip.as_ref().is_some_and(|ip| ip.parse() == Ok(address)));
    let ports = entries.flat_map(|entry| entry.ports.iter().flatten());
    let listed_ports: HashSet<_> = ports.map(|port| (port.port, &port.protocol)).collect();
    frontends(service, address)
        .iter()
        .all(|frontend| listed_ports.contains(&(frontend.socket.port().into(), &frontend.protocol)))
}
