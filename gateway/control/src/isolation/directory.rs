//! A directory of the cluster's addresses, which knows the Services and namespaces behind each
//! address. This module does no I/O.
//!
//! The gateway reads no pods except its own. It learns the address ranges of pods from the Nodes.
//! It learns a pod's namespace from the EndpointSlices of Services with a selector, or from an
//! annotation that the gateway's controller writes. Connections to any other address in the pod
//! ranges are refused.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use skiff_api::gateway::{HOST_PORTS, MANAGED_BY, NAME, POD_ADDRESSES, SLICE_MANAGED_BY};
use skiff_gateway_dataplane::table::{ConfigResult, invalid};

use super::audience::allowed_source_ranges;
use super::{BackendPermissions, Purpose};
use crate::kind::{Kind, ObjectKey};
use crate::objects::WatchedObjects;
use crate::resources::Metadata;
use crate::resources::node::{Node, NodeStatus, PodStatus};
use crate::resources::service::{EndpointSlice, Service, ServiceStatus, SlicePort};

#[derive(Default)]
pub(super) struct AddressDirectory {
    services: BTreeMap<ObjectKey, ServiceAddresses>,
    /// The addresses that belong to nodes. The map's key identifies the source of the addresses,
    /// which is a Node or one of the gateway's pods.
    nodes: BTreeMap<ObjectKey, NodeAddresses>,
}

pub(super) enum DirectoryEntry {
    Service(ServiceAddresses),
    Node(NodeAddresses),
}

#[derive(Default)]
pub(super) struct ServiceAddresses {
    /// The Service's cluster IPs, load balancer addresses and external IPs, each with every port.
    virtual_ips: Vec<SocketAddr>,
    node_ports: Vec<u16>,
    /// The addresses and ports of some of the Service's endpoints: those that are certainly pods of
    /// the Service's own namespace.
    pods: Vec<SocketAddr>,
    /// The manually managed endpoints, which may point anywhere.
    manual_endpoints: Vec<SocketAddr>,
    exposure: GatewayExposure,
}

#[derive(Default)]
pub(super) struct NodeAddresses {
    addresses: Vec<IpAddr>,
    pod_ranges: Vec<IpNet>,
    /// The host ports on the node, each with the namespace of the pod that uses the port.
    host_ports: Vec<(u16, String)>,
    /// The addresses of the pods that no selector selects, for each namespace. These pods appear
    /// only as hand-written endpoints of a Service. They may run on any node.
    unselected_pods: BTreeMap<String, HashSet<IpAddr>>,
}

/// Returns whether the EndpointSlice controller manages this slice. If the Service has a selector,
/// such a slice lists only pods of the Service's namespace.
pub(crate) fn is_controller_managed_slice(slice: &EndpointSlice) -> bool {
    slice.metadata.label(SLICE_MANAGED_BY) == Some("endpointslice-controller.k8s.io")
}

/// Says whether the gateway has created a Service to expose its routes outside the cluster, and to
/// which clients.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum GatewayExposure {
    /// The Service is internal, or does not belong to the gateway.
    #[default]
    None,
    SourceRanges,
    Public,
}

impl GatewayExposure {
    pub(super) fn of(service: &Service) -> Self {
        let is_exposed_gateway = service.metadata.label(MANAGED_BY) == Some(NAME)
            && !service.spec.has_selector()
            && service.spec.type_ != "ClusterIP";
        match allowed_source_ranges(service) {
            _ if !is_exposed_gateway => Self::None,
            Some(_) => Self::SourceRanges,
            None => Self::Public,
        }
    }
}

impl AddressDirectory {
    /// Stores the entry for `key`, or removes it if `entry` is `None`. Returns whether the result
    /// of `has_manual_endpoints` has changed.
    pub(super) fn store_or_remove(
        &mut self,
        key: &ObjectKey,
        entry: Option<DirectoryEntry>,
    ) -> bool {
        let had_manual_endpoints = self.has_manual_endpoints(key);
        match entry {
            Some(DirectoryEntry::Service(service)) => {
                _ = self.services.insert(key.clone(), service)
            }
            Some(DirectoryEntry::Node(node)) => _ = self.nodes.insert(key.clone(), node),
            None => _ = (self.services.remove(key), self.nodes.remove(key)),
        }
        had_manual_endpoints != self.has_manual_endpoints(key)
    }

    pub(super) fn has_manual_endpoints(&self, service: &ObjectKey) -> bool {
        self.services.get(service).is_some_and(|service| !service.manual_endpoints.is_empty())
    }

    /// Returns whether `ip` is the address of a Node, or is in the pod range of a Node.
    pub(super) fn is_pod_or_node(&self, ip: IpAddr) -> bool {
        let mut nodes = self.nodes.iter().filter(|(key, _)| key.kind == Kind::Node);
        nodes.any(|(_, node)| {
            node.addresses.contains(&ip) || node.pod_ranges.iter().any(|range| range.contains(&ip))
        })
    }

    /// Checks whether a route with these `permissions` may connect to the address `to`. Fails with
    /// an explanation if the address leads to pods of another namespace, and no ReferenceGrant
    /// allows that. `is_local` says whether the address belongs to this node.
    pub(super) fn check_connection_is_permitted(
        &self,
        permissions: &BackendPermissions,
        to: SocketAddr,
        is_local: bool,
    ) -> ConfigResult<()> {
        self.check_node_port_of_account(permissions, to, is_local)?;
        for (key, service) in self.check_address_owners(permissions, to, is_local)? {
            // The address belongs to this Service, whose hand-written endpoints may point anywhere.
            // The kernel forwards the connection to these endpoints, so check them too. A route
            // that may use the Service may also reach the pods in the Service's namespace.
            let needs_grant = !permissions.allows_gateway(service.exposure);
            let from = permissions.from.iter().chain(needs_grant.then_some(key));
            let indirect_permissions = BackendPermissions {
                from: from.cloned().collect(),
                grants: permissions.grants.clone(),
                purpose: permissions.purpose,
                is_account: permissions.is_account,
            };
            // The gateway's own Services, and Services that another namespace has granted, may
            // have endpoints on the nodes.
            let is_own_service = key.namespace == permissions.from[0].namespace
                && service.exposure == GatewayExposure::None;
            for endpoint in &service.manual_endpoints {
                if is_own_service {
                    self.check_node_port_of_account(permissions, *endpoint, false)?;
                }
                self.check_address_owners(&indirect_permissions, *endpoint, false)?;
            }
        }
        Ok(())
    }

    /// Fails if an account wants to connect to a port that belongs to a node itself. The ports of
    /// Services and pods pass this check, because `check_address_owners` decides about them.
    ///
    /// A Service's virtual IP does not count, because an account could list a node's address in the
    /// `externalIPs` of its own Service.
    fn check_node_port_of_account(
        &self,
        permissions: &BackendPermissions,
        to: SocketAddr,
        is_local: bool,
    ) -> ConfigResult<()> {
        if !permissions.is_account {
            return Ok(());
        }
        let nodes =
            Vec::from_iter(self.nodes.values().filter(|node| node.addresses.contains(&to.ip())));
        if nodes.is_empty() && !is_local {
            return Ok(());
        }
        let port = to.port();
        let is_allowed = if matches!(port, 80 | 443) {
            // These are the gateway's ports, where a login server may be published.
            permissions.purpose == Purpose::Authentication
        } else {
            let is_service_port = self.services.iter().any(|(key, service)| {
                let is_foreign = key.namespace != permissions.from[0].namespace;
                service.node_ports.contains(&port) || (is_foreign && service.pods.contains(&to))
            });
            let mut host_ports = nodes.iter().flat_map(|node| &node.host_ports);
            is_service_port || host_ports.any(|(host_port, _)| *host_port == port)
        };
        if is_allowed {
            return Ok(());
        }
        Err(invalid!(
            "{to} is a port of a node, and the routes of an account must not connect to a node; \
             use a Service that selects the server's pods"
        ))
    }

    /// Finds the namespaces whose pods or Services are reachable at the address `to`. Fails unless
    /// `permissions` allow a connection to each of these namespaces. Returns the Services that have
    /// this address as a virtual IP or a node port.
    fn check_address_owners(
        &self,
        permissions: &BackendPermissions,
        to: SocketAddr,
        is_local: bool,
    ) -> ConfigResult<Vec<(&ObjectKey, &ServiceAddresses)>> {
        let ip = to.ip();
        let port = to.port();
        let mut nodes =
            Vec::from_iter(self.nodes.values().filter(|node| node.addresses.contains(&ip)));
        let mut ranges = self.nodes.values().flat_map(|node| &node.pod_ranges);
        let is_pod = nodes.is_empty() && ranges.any(|range| range.contains(&ip));
        if is_local && nodes.is_empty() {
            nodes.extend(self.nodes.values());
        }
        let whole_namespace = |namespace: &str| ObjectKey::new(Kind::Service, namespace, "");
        let mut owners = Vec::new();
        let mut exposed = Vec::new();
        // Ports 80 and 443 of a node belong to the gateway. A Service may select the gateway's
        // pods, but that does not make the Service an owner of these ports.
        let is_gateway = !nodes.is_empty() && matches!(port, 80 | 443);
        for (key, service) in &self.services {
            let is_node_port = !nodes.is_empty() && service.node_ports.contains(&port);
            if is_node_port || service.virtual_ips.contains(&to) {
                exposed.push((key, service));
            }
            if !is_gateway && service.pods.contains(&to) {
                owners.push(key.clone());
            } else if is_pod && service.pods.iter().any(|pod| pod.ip() == ip) {
                owners.push(whole_namespace(&key.namespace));
            }
        }
        for (namespace, addresses) in self.nodes.values().flat_map(|node| &node.unselected_pods) {
            if addresses.contains(&ip) {
                owners.push(whole_namespace(namespace));
            }
        }
        // Anybody can write any address into an endpoint by hand, so such an endpoint does not show
        // the pod's namespace. But the pod may already be known to be in the namespace of the
        // endpoint's Service. In that case, also accept a ReferenceGrant for that Service.
        for (key, _) in
            self.services.iter().filter(|(_, service)| service.manual_endpoints.contains(&to))
        {
            if owners.iter().any(|owner| owner.namespace == key.namespace) {
                owners.push(key.clone());
            }
        }
        // Reject the address of a pod whose namespace is unknown. Do this before looking for
        // Services with this address as a virtual IP. The order matters because anybody can list a
        // pod's address in the `externalIPs` of a Service.
        if is_pod && owners.is_empty() {
            return Err(invalid!(
                "{ip} is the address of a pod whose namespace is unknown; create a Service that \
                 selects the pod"
            ));
        }
        for &(key, service) in &exposed {
            if !permissions.allows_gateway(service.exposure) {
                owners.push(key.clone());
            }
        }
        for (host_port, namespace) in nodes.iter().flat_map(|node| &node.host_ports) {
            if *host_port == port {
                owners.push(whole_namespace(namespace));
            }
        }

        // `owners` lists the Services behind the address, and several of them may be in one
        // namespace. For each namespace, permission to use one of these Services is enough.
        let namespace_allows = |owner: &ObjectKey| {
            owners.iter().any(|other| {
                other.namespace == owner.namespace && permissions.allows_service(other)
            })
        };
        match owners.iter().filter(|owner| !namespace_allows(owner)).max() {
            Some(owner) => Err(invalid!("{to} {}", permissions.missing_grant_message(owner))),
            None => Ok(exposed),
        }
    }
}

impl DirectoryEntry {
    /// Reads the addresses of a Service, a Node or a gateway pod. Returns `None` if the object does
    /// not exist.
    pub(super) fn from_cached_object(objects: &WatchedObjects, key: &ObjectKey) -> Option<Self> {
        let stored = objects.get(key)?;
        Some(match key.kind {
            Kind::Service => Self::Service(ServiceAddresses::new(
                &stored.decode(),
                &stored.decode_status(),
                &objects.endpoint_slices_of(key),
            )),
            Kind::Node => {
                Self::Node(NodeAddresses::of_node(&stored.decode(), &stored.decode_status()))
            }
            _ => Self::Node(NodeAddresses::of_gateway_pod(
                &stored.metadata(),
                &stored.decode_status(),
            )),
        })
    }
}

impl ServiceAddresses {
    fn new(object: &Service, status: &ServiceStatus, slices: &[EndpointSlice]) -> Self {
        let spec = &object.spec;
        let spec_ips = spec.cluster_ips.iter().chain(&spec.external_ips);
        let balancer_ips = status.load_balancer.ingress.iter().map(|entry| &entry.ip);
        let ports = spec.ports.iter().map(|port| port.port).collect();
        let mut service = Self {
            virtual_ips: all_socket_addresses(spec_ips.chain(balancer_ips), ports),
            node_ports: spec.ports.iter().filter_map(|port| port.node_port).collect(),
            exposure: GatewayExposure::of(object),
            ..Self::default()
        };
        for slice in slices {
            let addresses = slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses);
            let ports = slice.ports.iter().filter_map(SlicePort::number).collect();
            let endpoints = all_socket_addresses(addresses, ports);
            let is_internal_gateway = service.exposure != GatewayExposure::Public
                && slice.metadata.label(SLICE_MANAGED_BY) == Some(NAME);
            if is_internal_gateway || (spec.has_selector() && is_controller_managed_slice(slice)) {
                service.pods.extend(endpoints);
            } else {
                service.manual_endpoints.extend(endpoints);
            }
        }
        service
    }
}

impl NodeAddresses {
    fn of_node(node: &Node, status: &NodeStatus) -> Self {
        let addresses = status.addresses.iter().filter_map(|entry| parse_ip(&entry.address));
        let mut pod_ranges = node.spec.pod_ranges();
        pod_ranges.extend(node.spec.pod_cidr.parse::<IpNet>());
        Self { addresses: addresses.collect(), pod_ranges, ..Self::default() }
    }

    fn of_gateway_pod(pod: &Metadata, status: &PodStatus) -> Self {
        let annotation = |name: &str| pod.annotation(name).unwrap_or_default();
        let host_ports: BTreeMap<String, String> =
            serde_json::from_str(annotation(HOST_PORTS)).unwrap_or_default();
        let host_ports = host_ports.iter().filter_map(|(port, pod)| {
            Some((port.split_once('/')?.1.parse::<u16>().ok()?, pod.split_once('/')?.0.to_owned()))
        });
        Self {
            addresses: status.host_ips.iter().filter_map(|entry| parse_ip(&entry.ip)).collect(),
            pod_ranges: Vec::new(),
            host_ports: host_ports.collect(),
            unselected_pods: serde_json::from_str(annotation(POD_ADDRESSES)).unwrap_or_default(),
        }
    }
}

fn parse_ip(text: &str) -> Option<IpAddr> {
    Some(text.parse::<IpAddr>().ok()?.to_canonical())
}

/// Combines each address with each port. If there are no ports, the port 0 is used.
fn all_socket_addresses<'a>(
    addresses: impl Iterator<Item = &'a String>,
    mut ports: Vec<u16>,
) -> Vec<SocketAddr> {
    ports.resize(ports.len().max(1), 0);
    let addresses = addresses.map(String::as_str).filter_map(parse_ip);
    addresses.flat_map(|ip| ports.iter().map(move |port| SocketAddr::new(ip, *port))).collect()
}
