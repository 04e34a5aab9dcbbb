//! Protects the addresses and ports that no Service may use.
//!
//! A Service can specify any external IP, and its rules also apply to the host's own connections.
//! So a Service could take over traffic that the cluster needs. These frontends are therefore
//! reserved:
//!
//! - The address and port of an API server. If a Service used them, no node could reach the API
//!   server. No node could even learn that the Service was deleted.
//! - The agents' port, at which the API server reaches the nodes.
//! - The service range. Each address in it belongs to the Service with that cluster IP.
//! - The pod network and the loopback network. A Service with such an address would intercept
//!   connections that are meant for somebody else.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use skiff_network_host::local;

use super::Key;
use super::service::NodeContext;
use crate::view::{ObjectName, Protocol, View};

/// Returns the name of the Service `default/kubernetes`, whose endpoints are the API servers.
pub(crate) fn api_service() -> ObjectName {
    ObjectName::new("default", "kubernetes")
}

/// Returns the addresses of the API servers, which are the endpoints of the Service
/// `default/kubernetes`.
pub(crate) fn observe_masters(view: &View) -> BTreeSet<SocketAddr> {
    let Some(entry) = view.entry(&api_service()) else { return BTreeSet::new() };
    let mut masters = BTreeSet::new();
    for slice in entry.slices.values() {
        for ip in slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses) {
            for port in slice.ports.values() {
                masters.insert(SocketAddr::new(*ip, *port));
            }
        }
    }
    masters
}

/// Returns whether `key` is reserved, so that no Service may use it. `key` is an address and port,
/// or a node port. `external` is false for a cluster IP, and true for an external IP, a load
/// balancer address or a node port.
pub(crate) fn is_reserved(
    key: &Key,
    external: bool,
    node: &NodeContext,
    masters: &BTreeSet<SocketAddr>,
) -> bool {
    match *key {
        // This node's DNS server uses port 53 of the cluster's DNS address.
        Key::Address(ip, _, 53) if ip == node.cluster_dns => true,
        // A cluster IP needs no further check, because the API server allocates it from the service
        // range. A Service therefore cannot use it to intercept another server's connections.
        Key::Address(..) if !external => false,
        Key::Address(ip, protocol, port) => {
            let is_tcp = protocol == Protocol::Tcp;
            let is_agent = is_tcp && port == node.agent_port;
            let is_api_server = is_tcp && masters.contains(&SocketAddr::new(ip, port));
            is_internal_address(ip, node) || is_agent || is_api_server
        }
        Key::NodePort(Protocol::Tcp, port) => {
            let is_local_api_server = masters
                .iter()
                .any(|master| master.port() == port && node.ips.contains(&master.ip()));
            port == node.agent_port || is_local_api_server
        }
        Key::NodePort(..) => false,
    }
}

/// Returns whether `ip` is in the service range, the pod network or the loopback network.
fn is_internal_address(ip: IpAddr, node: &NodeContext) -> bool {
    let networks = [node.service_cidr, node.cluster_cidr, local::loopback(node.family())];
    ip.is_loopback() || networks.iter().any(|network| network.contains(&ip))
}

/// Returns whether a Service gets no rules for the external IP and port in `key`. The module
/// `external_ips` decides this.
pub(crate) fn is_external_ip_port_unavailable(view: &View, name: &ObjectName, key: &Key) -> bool {
    let Key::Address(ip, protocol, port) = *key else { return false };
    view.denied_external_ports
        .get(name)
        .is_some_and(|denied| denied.contains(&(ip, protocol, port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_cannot_use_addresses_of_api_servers_and_agents() {
        let node = NodeContext::example();
        let masters = BTreeSet::from([
            "192.0.2.10:6443".parse().unwrap(),
            "192.0.2.11:30443".parse().unwrap(),
        ]);
        let tcp = |ip: [u8; 4], port| Key::Address(ip.into(), Protocol::Tcp, port);
        let udp = Key::Address([192, 0, 2, 10].into(), Protocol::Udp, 6443);
        // Each case has a name, a frontend, whether the frontend is external, and whether the
        // frontend is expected to be reserved.
        let cases = [
            ("a master", tcp([192, 0, 2, 10], 6443), true, true),
            ("another port of a master", tcp([192, 0, 2, 10], 443), true, false),
            ("another protocol", udp, true, false),
            ("any node's agent", tcp([192, 0, 2, 77], 10250), true, true),
            ("a cluster IP with that port", tcp([10, 96, 0, 7], 10250), false, false),
            ("somebody's cluster IP", tcp([10, 96, 0, 1], 443), true, true),
            ("a pod", tcp([10, 244, 1, 7], 80), true, true),
            ("the loopback", tcp([127, 0, 0, 1], 80), true, true),
            ("cluster DNS", tcp([10, 96, 0, 10], 53), false, true),
            ("its metrics", tcp([10, 96, 0, 10], 9153), false, false),
            ("an address outside", tcp([203, 0, 113, 7], 443), true, false),
            ("the agent as a node port", Key::NodePort(Protocol::Tcp, 10250), false, true),
            ("a master elsewhere", Key::NodePort(Protocol::Tcp, 30443), false, false),
            ("the master here", Key::NodePort(Protocol::Tcp, 6443), false, true),
        ];
        for (name, key, external, reserved) in cases {
            assert_eq!(is_reserved(&key, external, &node, &masters), reserved, "{name}");
        }
    }
}
