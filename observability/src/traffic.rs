//! Reports of nodes about their service rules, counted packets, and requests of routes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use crate::object::{Object, array_items};

/// Age up to which an answer says something about the present.
const MAX_RESPONSE_AGE: SignedDuration = SignedDuration::from_mins(10);

/// Reports by node, or the reason why a node gave none.
pub type Reports = BTreeMap<String, Result<Report, String>>;

/// An agent's answer at `/serviceTraffic`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// Time of the answer on the master's clock.
    #[serde(skip)]
    pub received: Timestamp,
    /// Recent passes of the proxy, the oldest first.
    passes: Vec<Pass>,
    /// Whether the last attempt to load rules failed.
    pub(crate) failed: bool,
    /// `None` if packets are not counted.
    pub(crate) flows: Option<Vec<Flow>>,
    /// The routes that the node's gateway has served.
    routes: Vec<Served>,
}

/// The requests of one route since a gateway's start.
#[derive(Debug, Clone, Deserialize)]
struct Served {
    kind: String,
    namespace: String,
    name: String,
    /// Responses by class, from 1xx to 5xx.
    classes: [u64; 5],
    /// Its last answers. An older gateway keeps none.
    recent: Option<Vec<Answer>>,
}

/// The answer to one request.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// Whether the gateway made it, not a backend.
    pub(crate) by_gateway: bool,
    age_millis: i64,
}

/// Revisions of the newest Service and EndpointSlice.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Revisions {
    /// Of Services.
    pub services: u64,
    /// Of EndpointSlices.
    pub slices: u64,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pass {
    services: u64,
    slices: u64,
    /// An age does not depend on the node's clock.
    age_micros: i64,
    /// Its time from an earlier report.
    #[serde(skip)]
    time: Option<Timestamp>,
}

/// Packets in both directions between clients of one frontend and one endpoint.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Flow {
    address: String,
    port: i64,
    endpoint: String,
    packets: u64,
}

pub(crate) enum RuleLoadState {
    Behind,
    /// With the time of the pass, if the report reaches back that far.
    Applied(Option<Timestamp>),
}

impl Report {
    /// Whether the node has loaded the rules of these revisions.
    pub fn covers(&self, wanted: Revisions) -> bool {
        wanted == Revisions::default()
            || matches!(self.rule_load_state(wanted), RuleLoadState::Applied(_))
    }

    pub(crate) fn rule_load_state(&self, wanted: Revisions) -> RuleLoadState {
        let covers = |pass: &Pass| pass.services >= wanted.services && pass.slices >= wanted.slices;
        match self.passes.iter().position(covers) {
            None => RuleLoadState::Behind,
            Some(0) => RuleLoadState::Applied(None),
            Some(index) => RuleLoadState::Applied(self.time_of_pass(&self.passes[index])),
        }
    }

    /// Takes the times of known passes from `earlier`: each answer has another delay.
    pub(crate) fn keep_pass_times_from(&mut self, earlier: &Self) {
        let known: HashMap<_, _> =
            earlier.passes.iter().map(|pass| ((pass.services, pass.slices), pass)).collect();
        for pass in &mut self.passes {
            pass.time = known
                .get(&(pass.services, pass.slices))
                .and_then(|earlier_pass| earlier.time_of_pass(earlier_pass));
        }
    }

    fn time_of_pass(&self, pass: &Pass) -> Option<Timestamp> {
        pass.time.or(self.received.checked_sub(SignedDuration::from_micros(pass.age_micros)).ok())
    }
}

/// The flows of all nodes by port and address. Only the first node on a connection's
/// path translates it, so no packet counts twice.
pub(crate) struct FlowIndex<'a>(HashMap<i64, HashMap<&'a str, Vec<&'a Flow>>>);

impl<'a> FlowIndex<'a> {
    pub(crate) fn new(reports: &'a Reports) -> Self {
        let mut flows = Self(HashMap::new());
        for flow in reports.values().flatten().flat_map(|report| report.flows.iter().flatten()) {
            flows.0.entry(flow.port).or_default().entry(&flow.address).or_default().push(flow);
        }
        flows
    }

    /// The packets of a Service by endpoint address.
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

/// The sum of packets of all endpoints.
pub(crate) fn total_packets(packets: &BTreeMap<&str, u64>) -> u64 {
    packets.values().copied().fold(0, u64::saturating_add)
}

/// The recent answers of a route to requests after `since`, the newest first.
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

/// All requests and those with a server error, by kind, namespace and name of their route.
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
