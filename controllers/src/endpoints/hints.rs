//! Computes topology hints. A hint on an endpoint names a zone or a node. Clients in that zone or
//! on that node should prefer this endpoint.
//!
//! With `spec.trafficDistribution`, the hint is the endpoint's own zone. For `PreferSameNode`, the
//! hint also contains the endpoint's node.
//!
//! The annotation `service.kubernetes.io/topology-mode: Auto` takes precedence over that field. It
//! distributes the endpoints among the zones in proportion to each zone's CPUs. If that would
//! overload an endpoint, no hints are set.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{EndpointHints, ForNode, ForZone};
use skiff_api::node::is_ready;
use skiff_api::quantity::Quantity;

use super::backend::{Backend, ZONE_LABEL};
use crate::framework::context::Context;
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;

/// A Service can set one of these annotations to `Auto`. Its endpoints are then divided among the
/// zones, and a zone with more CPUs gets more endpoints. The first annotation is the older one, and
/// takes precedence.
const TOPOLOGY_MODE_ANNOTATIONS: [&str; 2] =
    ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];

/// The labels of control-plane nodes. Topology hints depend on the total number of CPUs in each
/// zone, and nodes with these labels are left out of that total.
const CONTROL_PLANE_LABELS: [&str; 2] =
    ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];

/// Topology hints can give some endpoints more traffic than others. This is the limit for one
/// endpoint, in percent of an equal share of the traffic.
const MAX_LOAD_PERCENT: u128 = 120;

/// Adds all Services with topology hints to `queue` whenever a node's change affects the hints. The
/// hints depend on each node's zone, on its allocatable CPU, and on whether it is a ready worker
/// node.
pub(super) fn watch_nodes(queue: &Queue<Key>, context: &Context) {
    fn fields_that_affect_topology_hints(node: &Arc<Node>) -> impl PartialEq {
        (node_zone(node), is_ready_worker_node(node), allocatable_cpu_milli(node))
    }
    let services = context.caches.services.clone();
    queue.watches(&context.caches.nodes, move |old, new| {
        if old.map(fields_that_affect_topology_hints) == new.map(fields_that_affect_topology_hints)
        {
            return Vec::new();
        }
        (services.all().iter())
            .filter(|service| {
                has_auto_topology_mode(service) || traffic_distribution(service).is_some()
            })
            .map(|service| Key::of(&service.metadata))
            .collect()
    });
}

/// Sets the topology hints of the ready backends, if the Service requests hints.
pub(super) fn set_topology_hints(
    service: &Service,
    backends: &mut [Backend],
    nodes: impl FnOnce() -> Vec<Arc<Node>>,
) {
    let ready = backends.iter_mut().filter(|backend| backend.is_ready(service));
    if has_auto_topology_mode(service) {
        let ready: Vec<_> = ready.collect();
        let backend_zones: Option<Vec<_>> =
            ready.iter().map(|backend| backend.zone.clone()).collect();
        let zones = backend_zones.and_then(|backend_zones| {
            plan_zone_hints(backend_zones, &cpu_milli_by_zone(&nodes())?)
        });
        for (backend, zone) in ready.into_iter().zip(zones.unwrap_or_default()) {
            backend.hints = endpoint_hints(Some(zone), None);
        }
    } else if let Some(distribution) = traffic_distribution(service) {
        for backend in ready {
            let node = backend.node.clone().filter(|_| distribution == "PreferSameNode");
            backend.hints = endpoint_hints(backend.zone.clone(), node);
        }
    }
}

/// Takes the zone where each endpoint runs, and returns the zone that each endpoint must serve. An
/// endpoint serves its own zone, unless another zone has too few endpoints. Returns `None` if there
/// are fewer than two zones, or too few endpoints for all zones.
fn plan_zone_hints(mut zones: Vec<String>, cpus: &BTreeMap<&str, u128>) -> Option<Vec<String>> {
    let count = zones.len() as u128;
    let total = cpus.values().sum::<u128>();
    let min_endpoints = |cpu: u128| (count * cpu * 100).div_ceil(total * MAX_LOAD_PERCENT);
    let mut lacking: BTreeMap<_, _> =
        cpus.iter().map(|(zone, cpu)| (*zone, min_endpoints(*cpu))).collect();
    if cpus.len() < 2 || lacking.values().sum::<u128>() > count {
        return None;
    }
    let mut spare = Vec::new();
    for zone in &mut zones {
        match lacking.get_mut(zone.as_str()) {
            Some(lacks) if *lacks > 0 => *lacks -= 1,
            _ => spare.push(zone),
        }
    }
    let wanted = lacking.into_iter().flat_map(|(zone, lacks)| (0..lacks).map(move |_| zone));
    for (lent, zone) in spare.into_iter().zip(wanted) {
        zone.clone_into(lent);
    }
    Some(zones)
}

/// Adds up the allocatable CPU of the ready worker nodes in each zone, in millicores. Every sum is
/// above zero. Returns `None` if one of these nodes has no zone or no allocatable CPU.
fn cpu_milli_by_zone(nodes: &[Arc<Node>]) -> Option<BTreeMap<&str, u128>> {
    let mut cpus = BTreeMap::new();
    for node in nodes.iter().filter(|node| is_ready_worker_node(node)) {
        *cpus.entry(node_zone(node)?).or_default() += allocatable_cpu_milli(node)?;
    }
    Some(cpus)
}

fn is_ready_worker_node(node: &Node) -> bool {
    is_ready(node)
        && !CONTROL_PLANE_LABELS.iter().any(|role| meta::labels(&node.metadata).contains_key(*role))
}

fn node_zone(node: &Node) -> Option<&str> {
    meta::label(&node.metadata, ZONE_LABEL).filter(|zone| !zone.is_empty())
}

fn allocatable_cpu_milli(node: &Node) -> Option<u128> {
    let cpu: Quantity = node.status.as_ref()?.allocatable.as_ref()?.get("cpu")?.0.parse().ok()?;
    u128::try_from(cpu.millis()).ok().filter(|milli| *milli > 0)
}

fn has_auto_topology_mode(service: &Service) -> bool {
    let mode = TOPOLOGY_MODE_ANNOTATIONS
        .iter()
        .find_map(|name| service.metadata.annotations.as_ref()?.get(*name));
    mode.is_some_and(|mode| mode.eq_ignore_ascii_case("auto"))
}

fn traffic_distribution(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.traffic_distribution.as_deref().filter(|name| !name.is_empty())
}

fn endpoint_hints(zone: Option<String>, node: Option<String>) -> Option<EndpointHints> {
    let for_zones = zone.filter(|name| !name.is_empty()).map(|name| vec![ForZone { name }]);
    let for_nodes = node.map(|name| vec![ForNode { name }]);
    (for_zones.is_some() || for_nodes.is_some()).then_some(EndpointHints { for_zones, for_nodes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_get_endpoints_in_proportion_to_their_cpus() {
        // Each letter stands for one endpoint in the zone of that name. The numbers are the CPUs of
        // the zones a, b and c.
        let cases = [
            ("even", "abc", &[4, 4, 4][..], Some("abc")),
            ("lent", "aaab", &[4, 4], Some("aabb")),
            ("a large zone", "aabb", &[12, 4], Some("aaba")),
            ("within the tolerance", "aaaaaaabbbbb", &[4, 4], Some("aaaaaaabbbbb")),
            ("overloaded", "aab", &[4, 4], None),
            ("fewer than zones", "ab", &[4, 4, 4], None),
            ("one zone", "aa", &[4], None),
            ("no node", "aa", &[], None),
        ];
        for (name, homes, cpus, expected) in cases {
            let cpus = ["a", "b", "c"].into_iter().zip(cpus.iter().copied()).collect();
            let planned = plan_zone_hints(homes.chars().map(String::from).collect(), &cpus);
            assert_eq!(planned.map(|zones| zones.concat()).as_deref(), expected, "{name}");
        }
    }
}
