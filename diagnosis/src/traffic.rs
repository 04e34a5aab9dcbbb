//! The traffic reports that nodes send to the API server.
//!
//! A report says which Service rules the node has loaded, how many packets it has counted, and
//! which requests its gateway has served for each route.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::{Object, array_items};

/// A gateway's response counts as evidence of a route's current health only up to this age.
const MAX_RESPONSE_AGE: SignedDuration = SignedDuration::from_mins(10);

/// The traffic report of each node, keyed by node name. An `Err` explains why a node sent no
/// report.
pub type Reports = BTreeMap<String, Result<Report, String>>;

/// The response of an agent's `/serviceTraffic` endpoint, which describes the node's Service rules
/// and traffic. Every observer gets a clone, so clones share the large parts.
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
    pub(crate) flows: Option<FlowIndex>,
    /// The request statistics of each route that the node's gateway has served.
    routes: ServedRoutes,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "Vec<Served>")]
struct ServedRoutes(Arc<[Served]>);

impl From<Vec<Served>> for ServedRoutes {
    fn from(routes: Vec<Served>) -> Self {
        Self(routes.into())
    }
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
    /// The most recent responses for this route. The agent sends null if the gateway's report
    /// lacks them.
    recent: Option<Vec<Answer>>,
}

impl Served {
    fn route(&self) -> (&str, &str, &str) {
        (&self.kind, &self.namespace, &self.name)
    }

    /// Returns whether a trace of an object in `cluster` may use these statistics. The requests
    /// that matched no route have no kind, and concern every route.
    fn concerns(&self, cluster: &Cluster) -> bool {
        Kind::named(&self.kind).is_none_or(|kind| {
            cluster.get_by_kind_and_name(kind, &self.namespace, &self.name).is_some()
        })
    }

    /// Returns whether no request has been served, and no response has become too old, since the
    /// `earlier` statistics.
    fn confirms(&self, earlier: &Self) -> bool {
        let count_recent = |served: &Self| {
            let responses = served.recent.iter().flatten();
            responses.filter(|response| response.age() <= MAX_RESPONSE_AGE).count()
        };
        self.classes == earlier.classes && count_recent(self) == count_recent(earlier)
    }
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

impl Answer {
    fn age(&self) -> SignedDuration {
        SignedDuration::from_millis(self.age_millis)
    }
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

impl Revisions {
    /// Returns the revisions that include both `self` and `other`.
    #[must_use]
    pub fn including(self, other: Self) -> Self {
        Self { services: self.services.max(other.services), slices: self.slices.max(other.slices) }
    }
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
struct Flow {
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
        // A node's revisions only grow, so its passes are sorted by them.
        let revisions_of = |pass: &Pass| (pass.services, pass.slices);
        for pass in &mut self.passes {
            let index = earlier.passes.binary_search_by_key(&revisions_of(pass), revisions_of).ok();
            pass.time = index.and_then(|index| earlier.time_of_rule_load(&earlier.passes[index]));
        }
    }

    fn confirms(&self, earlier: &Self, cluster: &Cluster, wanted: Revisions) -> bool {
        let routes = &self.routes.0;
        let earlier_routes = &earlier.routes.0;
        let is_route_confirmed = |(served, earlier): (&Served, &Served)| {
            served.route() == earlier.route()
                && (served.confirms(earlier) || !served.concerns(cluster))
        };
        self.failed == earlier.failed
            && self.covers(wanted)
            && earlier.covers(wanted)
            && self.flows.is_some() == earlier.flows.is_some()
            && routes.len() == earlier_routes.len()
            && routes.iter().zip(earlier_routes.iter()).all(is_route_confirmed)
    }

    fn time_of_rule_load(&self, pass: &Pass) -> Option<Timestamp> {
        pass.time.or(self.received.checked_sub(SignedDuration::from_micros(pass.age_micros)).ok())
    }
}

/// Returns whether `reports` say the same about the objects in `cluster` as the `earlier` reports,
/// except for the packet counts. `wanted` has the revisions of the Services that matter.
pub(crate) fn reports_confirm(
    reports: &Reports,
    earlier: &Reports,
    cluster: &Cluster,
    wanted: Revisions,
) -> bool {
    let mut pairs = reports.values().zip(earlier.values());
    reports.keys().eq(earlier.keys())
        && pairs.all(|pair| match pair {
            (Ok(report), Ok(earlier)) => report.confirms(earlier, cluster, wanted),
            (Err(error), Err(earlier)) => error == earlier,
            _ => false,
        })
}

/// The packet counters of one node, indexed by port and then by address.
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "Vec<Flow>")]
pub(crate) struct FlowIndex(Arc<BTreeMap<i64, FlowsByAddress>>);

type FlowsByAddress = BTreeMap<String, Vec<Flow>>;

impl From<Vec<Flow>> for FlowIndex {
    fn from(flows: Vec<Flow>) -> Self {
        let mut by_port = BTreeMap::<i64, FlowsByAddress>::new();
        for flow in flows {
            let by_address = by_port.entry(flow.port).or_default();
            by_address.entry(flow.address.clone()).or_default().push(flow);
        }
        Self(Arc::new(by_port))
    }
}

/// Returns the number of packets of a Service on all nodes, keyed by the address of the endpoint.
/// No packet is counted twice, because only the first node on a connection's path translates the
/// Service's address.
pub(crate) fn packets_by_endpoint<'a>(
    reports: &'a Reports,
    service: &Object,
) -> BTreeMap<&'a str, u64> {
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
    let (ports, node_ports): (BTreeSet<i64>, BTreeSet<i64>) =
        spec.ports.iter().map(|port| (port.port, port.node_port)).unzip();

    let mut sums = BTreeMap::<&str, u64>::new();
    for index in reports.values().flatten().filter_map(|report| report.flows.as_ref()) {
        let flows_on_port = |port| index.0.get(port);
        let to_service_addresses = ports
            .difference(&node_ports)
            .filter_map(flows_on_port)
            .flat_map(|flows| addresses.iter().filter_map(|address| flows.get(*address)));
        let to_node_ports = node_ports.iter().filter_map(flows_on_port).flat_map(BTreeMap::values);
        for flow in to_service_addresses.chain(to_node_ports).flatten() {
            let sum = sums.entry(&flow.endpoint).or_default();
            *sum = sum.saturating_add(flow.packets);
        }
    }
    sums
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
        let route_statistics = report.routes.0.iter().filter(|served| served.route() == route);
        let newest_first = route_statistics.flat_map(|served| served.recent.iter().flatten().rev());
        responses.extend(newest_first.filter(|response| response.age() <= max_age));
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
    for route in reports.values().flatten().flat_map(|report| report.routes.0.iter()) {
        let (all, failed) = sums.entry(route.route()).or_default();
        *all = route.classes.into_iter().fold(*all, u64::saturating_add);
        *failed = failed.saturating_add(route.classes[4]);
    }
    sums
}
