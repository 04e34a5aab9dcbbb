//! Chooses the endpoints that receive this node's connections to a Service port.
//!
//! EndpointSlices list all pods of a Service, but not every pod should get new connections. The
//! proxy uses the ready endpoints. If no endpoint is ready, the proxy uses the endpoints that are
//! terminating but still serving. When an endpoint is no longer chosen, its open connections keep
//! working, because conntrack remembers the destination of each connection.
//!
//! Topology hints limit the ready endpoints to those that are meant for this node, or else for this
//! node's zone. The hints are used only if every ready endpoint has hints, and at least one
//! endpoint remains. The traffic policy `Local` ignores the hints.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;

use skiff_util::ip::Family;

use super::NodeContext;
use crate::rules::shared::Span;
use crate::view::{Endpoint, Entry, Hints, Service, ServicePort};

/// The endpoints that receive this node's connections to one port of a Service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct EndpointChoice {
    /// All endpoints that may receive new connections for the Service port. The endpoints on this
    /// node come first.
    pub(super) endpoints: Vec<SocketAddr>,
    /// The part of the list `endpoints` that receives connections under the traffic policy `Local`.
    pub(super) local: Range<usize>,
    /// The indexes in `endpoints` that the traffic policy `Cluster` uses.
    pub(super) cluster_wide: Range<usize>,
    /// All endpoints that may keep their existing UDP flows, even if they get no new flows.
    pub(super) serving: Vec<SocketAddr>,
}

impl EndpointChoice {
    /// Replaces this node's IP in the endpoints by a fixed address: [`Family::private`], which is
    /// 127.0.0.115 for IPv4. The node serves itself and its pods at this address.
    ///
    /// The proxy does this for an API server on this node, because the DNS server already listens
    /// at that address. The host's firewall may drop incoming packets. A single firewall rule can
    /// then allow pods to reach both servers, without allowing any other service of the host.
    pub(super) fn use_private_address_for_node(&mut self, node: &NodeContext) {
        for endpoint in &mut self.endpoints {
            if node.has_address(endpoint.ip()) {
                endpoint.set_ip(node.family().private());
            }
        }
    }

    /// Returns the indexes of the endpoints that the traffic policy `Local` uses.
    pub(super) fn local_endpoint_indexes(&self) -> Span {
        span_from_range(&self.local)
    }

    /// Returns the indexes of the endpoints that the traffic policy `Cluster` uses.
    pub(super) fn cluster_wide_endpoint_indexes(&self) -> Span {
        span_from_range(&self.cluster_wide)
    }
}

/// Converts a range of indexes into a `Span`, which stores the first index and the length as `u16`.
/// Numbers that do not fit become `u16::MAX`.
fn span_from_range(range: &Range<usize>) -> Span {
    let to_u16 = |value: usize| u16::try_from(value).unwrap_or(u16::MAX);
    Span { from: to_u16(range.start), count: to_u16(range.len()) }
}

/// A group of endpoints, sorted by their address and port.
type EndpointsByAddress<'a> = BTreeMap<SocketAddr, &'a Endpoint>;

/// The endpoints of a port that are able to serve connections.
struct ServingEndpoints<'a> {
    /// The endpoints that are ready for new connections.
    ready: EndpointsByAddress<'a>,
    /// The endpoints that are terminating, but still respond to requests.
    terminating: EndpointsByAddress<'a>,
}

/// Chooses the endpoints of a Service port, and returns them in one list. The list is ordered so
/// that the endpoints for each traffic policy are next to each other.
///
/// The diagram shows the list's three groups. The policy `Local` uses the first two groups, and the
/// policy `Cluster` uses the last two:
///
/// ```text
/// | on this node, only for Local | on this node | on other nodes |
/// |<------------------ local ------------------>|
///                                |<------- cluster_wide -------->|
/// ```
pub(super) fn choose_endpoints(
    entry: &Entry,
    service: &Service,
    port: &ServicePort,
    node: &NodeContext,
) -> EndpointChoice {
    let ServingEndpoints { ready, terminating } =
        find_serving_endpoints(entry, port, node.family());

    // Choose the endpoints for the policy `Cluster`. Terminating endpoints are the last resort.
    let hinted = follow_topology_hints(&ready, node);
    let for_cluster = match &hinted {
        Some(hinted) => hinted,
        None if ready.is_empty() => &terminating,
        None => &ready,
    };

    // Begin the list of endpoints with those that only the traffic policy `Local` uses. That policy
    // ignores topology hints, and uses terminating endpoints if this node has no ready endpoint.
    let mut endpoints = Vec::new();
    if service.internal_local || service.external_local {
        endpoints = addresses_on_this_node(&ready, node);
        if endpoints.is_empty() {
            endpoints = addresses_on_this_node(&terminating, node);
        }
        endpoints.retain(|address| !for_cluster.contains_key(address));
    }

    // Append the endpoints for the traffic policy `Cluster` to the list, beginning with those on
    // this node.
    let cluster_wide_start = endpoints.len();
    endpoints.extend(addresses_on_this_node(for_cluster, node));
    let local_end = endpoints.len();
    endpoints.extend(addresses_on_other_nodes(for_cluster, node));

    let local = 0..local_end;
    let cluster_wide = cluster_wide_start..endpoints.len();
    let serving = ready.keys().chain(terminating.keys()).copied().collect();
    EndpointChoice { endpoints, local, cluster_wide, serving }
}

/// Collects the serving endpoints of one port and IP family from all EndpointSlices of a Service.
fn find_serving_endpoints<'a>(
    entry: &'a Entry,
    port: &ServicePort,
    family: Family,
) -> ServingEndpoints<'a> {
    let mut ready = EndpointsByAddress::new();
    let mut terminating = EndpointsByAddress::new();
    for slice in entry.slices.values() {
        let port_key = (port.name.clone(), port.protocol);
        let Some(&target_port) = slice.ports.get(&port_key) else { continue };

        for endpoint in &slice.endpoints {
            // All addresses of an endpoint lead to the same pod, so the first address is enough.
            let Some(&ip) = endpoint.addresses.first() else { continue };
            if Family::of(ip) != family {
                continue;
            }

            // An endpoint can be in two slices while it moves between them. The maps remove such
            // duplicates.
            let address = SocketAddr::new(ip, target_port);
            if endpoint.ready {
                ready.insert(address, endpoint);
            } else if endpoint.serving && endpoint.terminating {
                terminating.insert(address, endpoint);
            }
        }
    }
    ServingEndpoints { ready, terminating }
}

fn addresses_on_this_node(
    endpoints: &EndpointsByAddress<'_>,
    node: &NodeContext,
) -> Vec<SocketAddr> {
    let local = endpoints.iter().filter(|(_, endpoint)| runs_on_node(endpoint, node));
    local.map(|(address, _)| *address).collect()
}

fn addresses_on_other_nodes(
    endpoints: &EndpointsByAddress<'_>,
    node: &NodeContext,
) -> Vec<SocketAddr> {
    let remote = endpoints.iter().filter(|(_, endpoint)| !runs_on_node(endpoint, node));
    remote.map(|(address, _)| *address).collect()
}

fn runs_on_node(endpoint: &Endpoint, node: &NodeContext) -> bool {
    endpoint.node.as_ref() == Some(&node.node_name)
}

/// Returns the ready endpoints that topology hints assign to this node, or else to its zone.
/// Returns `None` if neither kind of hint can be used.
fn follow_topology_hints<'a>(
    ready: &EndpointsByAddress<'a>,
    node: &NodeContext,
) -> Option<EndpointsByAddress<'a>> {
    if let Some(for_node) =
        endpoints_matching_topology_hint(ready, &node.node_name, |hints| &hints.nodes)
    {
        return Some(for_node);
    }
    let zone = node.zone.as_ref()?;
    endpoints_matching_topology_hint(ready, zone, |hints| &hints.zones)
}

/// Returns the ready endpoints whose hints list `location`, which is the name of a node or a zone.
/// `locations_in` selects either the nodes or the zones from the hints of an endpoint.
///
/// Returns `None` if any endpoint lacks this kind of hint, or if no endpoint lists `location`.
fn endpoints_matching_topology_hint<'a>(
    ready: &EndpointsByAddress<'a>,
    location: &String,
    locations_in: fn(&Hints) -> &Vec<String>,
) -> Option<EndpointsByAddress<'a>> {
    let mut matching = EndpointsByAddress::new();
    for (address, endpoint) in ready {
        let hints = endpoint.hints.as_deref()?;
        let locations = locations_in(hints);
        if locations.is_empty() {
            return None;
        }
        if locations.contains(location) {
            matching.insert(*address, *endpoint);
        }
    }
    if matching.is_empty() { None } else { Some(matching) }
}
