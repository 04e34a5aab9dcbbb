//! Tracks the addresses that lead to pods. These are the nodes' pod ranges and the Services'
//! cluster IPs. This module does no I/O.
//!
//! The gateway picks the endpoint of a cluster IP at random. It ignores the Service's session
//! affinity and traffic policy.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use skiff_gateway_dataplane::table::{Address, Endpoints};

use crate::kind::{Kind, ObjectKey};
use crate::objects::WatchedObjects;
use crate::resources::node::Node;
use crate::resources::service::{EndpointSlice, Service};
use crate::services::fill_endpoint_list;

#[derive(Default)]
pub(super) struct PodAddressIndex {
    pod_ranges: HashMap<ObjectKey, Vec<IpNet>>,
    /// Maps each cluster IP and TCP port to its Service and the endpoints of that port.
    services: HashMap<SocketAddr, (ObjectKey, Vec<SocketAddr>)>,
}

impl PodAddressIndex {
    pub(super) fn new(objects: &WatchedObjects) -> Self {
        let mut index = Self::default();
        for key in objects.keys(Kind::Node).chain(objects.keys(Kind::Service)) {
            index.add_node_or_service(objects, &key);
        }
        index
    }

    pub(super) fn update(&mut self, objects: &WatchedObjects, key: &ObjectKey) {
        match key.kind {
            Kind::Node => _ = self.pod_ranges.remove(key),
            Kind::Service => self.services.retain(|_, (service, _)| service != key),
            _ => return,
        }
        self.add_node_or_service(objects, key);
    }

    pub(super) fn is_pod_address(&self, ip: IpAddr) -> bool {
        self.pod_ranges.values().flatten().any(|range| range.contains(&ip.to_canonical()))
    }

    /// Returns the endpoints behind a port of a cluster IP. For any other address, the list is
    /// empty.
    pub(super) fn endpoints_behind(&self, to: SocketAddr) -> Vec<SocketAddr> {
        let service = self.services.get(&SocketAddr::new(to.ip().to_canonical(), to.port()));
        service.map(|(_, endpoints)| endpoints.clone()).unwrap_or_default()
    }

    fn add_node_or_service(&mut self, objects: &WatchedObjects, key: &ObjectKey) {
        let Some(stored) = objects.get(key) else { return };
        if key.kind == Kind::Node {
            let node: Node = stored.decode();
            self.pod_ranges.insert(key.clone(), node.spec.pod_ranges());
            return;
        }
        let service: Service = stored.decode();
        let slices = objects.endpoint_slices_of(key);
        for ip in service.spec.cluster_addresses() {
            for port in service.spec.tcp_ports() {
                let endpoints = endpoints_in_family(&slices, &port.name, ip);
                self.services.insert(SocketAddr::new(ip, port.port), (key.clone(), endpoints));
            }
        }
    }
}

/// Returns the endpoints of a port that have the same IP family as `cluster_ip`.
fn endpoints_in_family(
    slices: &[EndpointSlice],
    port_name: &str,
    cluster_ip: IpAddr,
) -> Vec<SocketAddr> {
    let list = Endpoints::default();
    fill_endpoint_list(&list, slices, port_name, None);
    Vec::from_iter(list.get().iter().filter_map(|endpoint| match endpoint.address {
        Address::Ip(address) if address.is_ipv4() == cluster_ip.is_ipv4() => Some(address),
        _ => None,
    }))
}
