//! Selects the endpoints that this node uses for a port of a Service.
//!
//! These are the ready ones, or if there are none, those that terminate but still
//! serve. Removing an endpoint does not break its connections, because the kernel stores
//! the translation of each one.
//!
//! Topology hints narrow the ready endpoints to those for this node, or else for its
//! zone. They count only if every ready endpoint has them and one is left. Traffic
//! policies `Local` ignore them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;

use skiff_ip::Family;

use super::NodeContext;
use crate::rules::shared::Span;
use crate::view::{Endpoint, Entry, Hints, Service, ServicePort};

/// The endpoints of one port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Choice {
    /// All endpoints that any frontend may use, in order.
    pub(super) endpoints: Vec<SocketAddr>,
    /// The part for traffic policies `Local`.
    pub(super) local: Range<usize>,
    /// The part for traffic policies `Cluster`.
    pub(super) all: Range<usize>,
    /// All endpoints that keep their UDP flows, even if they get no new ones.
    pub(super) serving: Vec<SocketAddr>,
}

impl Choice {
    /// Replaces the address of an API server on this node by the private one, as for the
    /// DNS server. If the host's firewall drops incoming packets, a single rule of the
    /// pod network then allows both, and no other service of the host.
    pub(super) fn lead_to_private(&mut self, node: &NodeContext) {
        for endpoint in self.endpoints.iter_mut().filter(|to| node.has(to.ip())) {
            endpoint.set_ip(node.family().private());
        }
    }

    pub(super) fn span(range: &Range<usize>) -> Span {
        let number = |value: usize| u16::try_from(value).unwrap_or(u16::MAX);
        Span { from: number(range.start), count: number(range.len()) }
    }
}

type Candidates<'a> = BTreeMap<SocketAddr, &'a Endpoint>;

/// Selects the usable endpoints of a port, those on this node first.
pub(super) fn choose(
    entry: &Entry,
    service: &Service,
    port: &ServicePort,
    node: &NodeContext,
) -> Choice {
    let mut ready = Candidates::new();
    let mut leaving = Candidates::new();
    for slice in entry.slices.values() {
        let Some(number) = slice.ports.get(&(port.name.clone(), port.protocol)) else { continue };
        for endpoint in &slice.endpoints {
            // All addresses of an endpoint lead to the same pod.
            let ip = endpoint.addresses.first().filter(|ip| Family::of(**ip) == node.family());
            let Some(address) = ip.map(|ip| SocketAddr::new(*ip, *number)) else { continue };
            // An endpoint may be in two slices while it moves between them.
            if endpoint.ready {
                ready.insert(address, endpoint);
            } else if endpoint.serving && endpoint.terminating {
                leaving.insert(address, endpoint);
            }
        }
    }
    let near = hinted(&ready, &node.node_name, |hints| &hints.nodes)
        .or_else(|| hinted(&ready, node.zone.as_ref()?, |hints| &hints.zones));
    let all = near.as_ref().unwrap_or(if ready.is_empty() { &leaving } else { &ready });

    let select = |candidates: &Candidates<'_>, here: bool| -> Vec<SocketAddr> {
        let is_here = |endpoint: &Endpoint| endpoint.node.as_ref() == Some(&node.node_name);
        candidates.iter().filter(|(_, one)| is_here(one) == here).map(|(at, _)| *at).collect()
    };
    // Endpoints that only a policy `Local` uses come first.
    let mut endpoints = Vec::new();
    if service.internal_local || service.external_local {
        endpoints = select(&ready, true);
        if endpoints.is_empty() {
            endpoints = select(&leaving, true);
        }
        endpoints.retain(|address| !all.contains_key(address));
    }
    let only_local = endpoints.len();
    endpoints.extend(select(all, true));
    let local = 0..endpoints.len();
    endpoints.extend(select(all, false));
    let serving = ready.keys().chain(leaving.keys()).copied().collect();
    Choice { local, all: only_local..endpoints.len(), endpoints, serving }
}

/// The endpoints whose hints name this node or zone, if those hints count.
fn hinted<'a>(
    ready: &Candidates<'a>,
    own: &String,
    names: fn(&Hints) -> &Vec<String>,
) -> Option<Candidates<'a>> {
    let mut near = Candidates::new();
    for (address, endpoint) in ready {
        let names = endpoint.hints.as_deref().map(names).filter(|names| !names.is_empty())?;
        if names.contains(own) {
            near.insert(*address, *endpoint);
        }
    }
    (!near.is_empty()).then_some(near)
}
