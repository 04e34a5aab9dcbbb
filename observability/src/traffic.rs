//! The traffic reports that nodes send to the API server.
//!
//! A report says which Service rules the node has loaded, how many packets it has counted, and
//! which requests its gateway has served for each route.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use crate::object::{Object, array_items};

/// A gateway's response counts as evidence of a route's current health only up to this age.
const MAX_RESPONSE_AGE: SignedDuration = SignedDuration::from_mins(10);

/// The traffic report of each node, keyed by node name. An `Err` explains why a node sent no
/// report.
pub type Reports = BTreeMap<String, Result<Report, String>>;

/// The response of an agent's `/serviceTraffic` endpoint, which describes the node's Service rules
/// and traffic.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// The time at which the master received this report, on the master's clock.
    #[serde(skip)]
    pub received: Timestamp,
    /// The recent runs in which the node's Service proxy loaded its rules, oldest first.
    passes: Vec<Pass>,
    /// Whether the node's last attempt to load its Service rules failed.
    pub(crate) failed: bool,
    /// The node's packet counters, or `None` if the node does not count packets.
    pub(crate) flows: Option<Vec<Flow>>,
    /// The request statistics of each route that the node's gateway has served.
    routes: Vec<Served>,
}

/// Statistics about the HTTP responses of a node's gateway for one Ingress or Gateway API route.
/// They are counted since the gateway started.
#[derive(Debug, Clone, Deserialize)]
struct Served {
    kind: String,
    namespace: String,
    name: String,
    /// The number of responses in each HTTP status class, from 1xx to 5xx.
    classes: [u64; 5],
    /// The most recent responses for this route. An older version of the gateway does not report
    /// them.
    recent: Option<Vec<Answer>>,
}

/// The HTTP response that a gateway sent for one request.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// Whether the gateway generated the response itself, instead of forwarding it from a backend.
    pub(crate) by_gateway: bool,
    age_millis: i64,
}

/// The revisions of the newest Service and the newest EndpointSlice that a node's rules must
/// reflect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Revisions {
    /// The store revision of the most recent change to one of the Services.
    pub services: u64,
    /// The revision of the newest EndpointSlice.
    pub slices: u64,
}

/// One run in which a node's Service proxy loaded its rules. `services` and `slices` are the
/// revisions of the Services and EndpointSlices that the rules reflect.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pass {
    services: u64,
    slices: u64,
    /// The time since the rules were loaded. The node sends an age instead of a timestamp, because
    /// its clock may differ from the master's clock.
    age_micros: i64,
    /// The time at which the node loaded these Service rules. It is set only if this time was
    /// already computed from an earlier traffic report of the same node.
    #[serde(skip)]
    time: Option<Timestamp>,
}

/// A packet counter for the traffic that one Service address and port forwards to one endpoint. It
/// counts the packets of all clients, in both directions.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Flow {
    address: String,
    port: i64,
    endpoint: String,
    packets: u64,
}

/// Says whether the packet-forwarding rules on a node already reflect a given version of the
/// Services and EndpointSlices.
pub(crate) enum RuleLoadState {
    /// The node has not loaded the rules yet.
    Behind,
    /// The node has loaded up-to-date forwarding rules for the Services. The value is the time of
    /// loading, or `None` if the node's reported history is too short to show it.
    Applied(Option<Timestamp>),
}

impl Report {
    /// Returns whether the node has loaded Service rules that reflect the `wanted` revisions.
    pub fn covers(&self, wanted: Revisions) -> bool {
        wanted == Revisions::default()
            || matches!(self.rule_load_state(wanted), RuleLoadState::Applied(_))
    }

    pub(crate) fn rule_load_state(&self, wanted: Revisions) -> RuleLoadState {
        let covers = |pass: &Pass| pass.services >= wanted.services && pass.slices >= wanted.slices;
        match self.passes.iter().position(covers) {
            None => RuleLoadState::Behind,
            // Even the oldest rules in the node's report are up to date. The node may have loaded
            // them earlier, so the time is unknown.
            Some(0) => RuleLoadState::Applied(None),
            Some(index) => RuleLoadState::Applied(self.time_of_rule_load(&self.passes[index])),
        }
    }

    /// Copies the load times of the Service rules from an `earlier` report of the same node. Each
    /// report arrives with a different delay, so a recomputed time would change with every report.
    pub(crate) fn copy_rule_load_times_from(&mut self, earlier: &Self) {
        let known: HashMap<_, _> =
            earlier.passes.iter().map(|pass| ((pass.services, pass.slices), pass)).collect();
        for pass in &mut self.passes {
            pass.time = known
                .get(&(pass.services, pass.slices))
                .and_then(|earlier_pass| earlier.time_of_rule_load(earlier_pass));
        }
    }

    fn time_of_rule_load(&self, pass: &Pass) -> Option<Timestamp> {
        pass.time.or(self.received.checked_sub(SignedDuration::from_micros(pass.age_micros)).ok())
    }
}

/// The packet counters of all nodes, indexed by port and then by address. No packet is counted
/// twice, because only the first node on a connection's path translates the Service's address.
pub(crate) struct FlowIndex<'a>(HashMap<i64, HashMap<&'a str, Vec<&'a Flow>>>);

impl<'a> FlowIndex<'a> {
    pub(crate) fn new(reports: &'a Reports) -> Self {
        let mut flows = Self(HashMap::new());
        for flow in reports.values().flatten().flat_map(|report| report.flows.iter().flatten()) {
            flows.0.entry(flow.port).or_default().entry(&flow.address).or_default().push(flow);
        }
        flows
    }

    /// Returns the number of packets of a Service, keyed by the address of the endpoint.
    pub(crate) fn packets_by_endpoint(&self, service: &Object) -> BTreeMap<&'a str, u64> {
        let spec = &service.spec;
        let load_balancer_ips = array_items(&service.status.load_balancer["ingress"])
            .filter_map(|ingress| ingress["ip"].as_str());
        let addresses: BTreeSet<&str> = spec
            .cluster_ips
            .iter()
            .chain(&spec.external_ips)
            .map(String::as_str)
            .chain(load_balancer_ips)
            .collect();
        let (ports, node_ports): (HashSet<_>, HashSet<_>) =
            spec.ports.iter().map(|port| (port.port, port.node_port)).unzip();
        let flows_on_port = |port| self.0.get(port);
        let to_service_addresses = ports
            .difference(&node_ports)
            .filter_map(flows_on_port)
            .flat_map(|flows| addresses.iter().filter_map(|address| flows.get(*address)));
        let to_node_ports = node_ports.iter().filter_map(flows_on_port).flat_map(HashMap::values);
        let mut sums = BTreeMap::<&str, u64>::new();
        for flow in to_service_addresses.chain(to_node_ports).flatten() {
            let sum = sums.entry(&flow.endpoint).or_default();
            *sum = sum.saturating_add(flow.packets);
        }
        sums
    }
}

/// Adds up the packets of all endpoints of a Service.
pub(crate) fn total_packets(packets: &BTreeMap<&str, u64>) -> u64 {
    packets.values().copied().fold(0, u64::saturating_add)
}

/// Returns the recent responses that the gateways sent for a route after `since`, newest first. The
/// tuple `route` contains the route's kind, namespace and name.
pub(crate) fn recent_responses(
    reports: &Reports,
    route: (&str, &str, &str),
    since: Option<Timestamp>,
) -> Vec<Answer> {
    let mut responses = Vec::<Answer>::new();
    for report in reports.values().flatten() {
        let max_age = match since {
            Some(since) => report.received.duration_since(since).min(MAX_RESPONSE_AGE),
            None => MAX_RESPONSE_AGE,
        };
        let route_statistics = report
            .routes
            .iter()
            .filter(|served| (&*served.kind, &*served.namespace, &*served.name) == route);
        let newest_first = route_statistics.flat_map(|served| served.recent.iter().flatten().rev());
        responses.extend(
            newest_first
                .filter(|response| SignedDuration::from_millis(response.age_millis) <= max_age),
        );
    }
    responses.sort_by_key(|response| response.age_millis);
    responses
}

/// Counts the requests of each route on all nodes. A key contains the route's kind, namespace and
/// name. A value contains the number of all requests and the number of 5xx responses.
pub(crate) fn request_counts_by_route(
    reports: &Reports,
) -> HashMap<(&str, &str, &str), (u64, u64)> {
    let mut sums = HashMap::<_, (u64, u64)>::new();
    for route in reports.values().flatten().flat_map(|report| &report.routes) {
        let (all, failed) =
            sums.entry((&*route.kind, &*route.namespace, &*route.name)).or_default();
        *all = route.classes.into_iter().fold(*all, u64::saturating_add);
        *failed = failed.saturating_add(route.classes[4]);
    }
    sums
}
