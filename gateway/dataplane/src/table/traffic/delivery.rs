//! Settings of the way to a backend.

use std::time::Duration;

use serde_json::Value;

use super::translate::{optional_field, parse_duration, saturating_u32, str_or_empty};
use crate::table::{ConfigResult, Dialler, Template};

/// Balancing, buffering and failover. For each field, the closest policy that sets it counts.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Delivery {
    /// The choice of an endpoint; round robin by default.
    pub balance: Option<Balance>,
    /// Avoids endpoints that keep failing.
    pub ejection: Option<Ejection>,
    /// Replaces the default failover. Retries of the route or of a policy override it.
    pub failover: Option<Failover>,
    /// Limits a backend's retries to this share of its requests, after a reserve of ten.
    pub retry_budget_percent: Option<u32>,
    /// Collects a request's body before it is sent. By default, Ingresses collect a body
    /// without a length while it arrives quickly, and other routes stream.
    pub buffers_requests: Option<bool>,
    /// For a backend that takes nothing of a request's body; the route's `idle` by default.
    pub send_timeout: Option<Duration>,
    /// The origin of connections.
    pub dialler: Option<Dialler>,
    /// For the whole exchange, unless the route has a limit.
    pub timeout: Option<Duration>,
    /// For connecting, unless the route has a limit.
    pub connect_timeout: Option<Duration>,
    /// Refuses load beyond these limits.
    pub pool: Option<ConnectionPool>,
    /// Appends `-shadow` to the host of mirrored requests, as Envoy does. For a route's policies.
    pub shadows_host: bool,
    /// The clients are pods of the mesh. They share no circuit and no cache, their retries have
    /// a budget by default, and gRPC codes count like HTTP statuses.
    pub serves_pods: bool,
}

/// Limits for the load of one client, a pod or a gateway, on one backend.
#[derive(Clone, Debug, Default, Hash)]
#[non_exhaustive]
pub struct ConnectionPool {
    /// TCP streams, and HTTP/1 connections in use.
    pub max_connections: Option<u32>,
    /// Requests that have no connection yet.
    pub max_pending: Option<u32>,
    /// Requests in progress.
    pub max_requests: Option<u32>,
    /// An HTTP/1 connection closes after this many requests.
    pub max_requests_per_connection: Option<u32>,
}

/// A load-balancing algorithm. Session affinity overrides it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Balance {
    /// Endpoints take turns.
    RoundRobin,
    /// The endpoint with the fewest open requests of this gateway.
    LeastRequest,
    /// Any endpoint.
    Random,
    /// Consistent hashing: each value of the key has this many endpoints.
    Hash(Template, usize),
    /// A pod or gateway keeps its endpoint while that is listed. A hash of the key picks the first.
    Client(Template),
}

/// Outlier detection.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Ejection {
    /// Errors, time-outs and 5xx answers in a row; 5 by default.
    pub consecutive_failures: u32,
    /// 30 s by default.
    pub duration: Duration,
    /// The share of endpoints that may be ejected, but at least one of several; 50 by default.
    /// With 100, a backend whose endpoints are all ejected refuses requests.
    pub max_percent: u32,
    /// Of the 5xx answers, counts only 502, 503 and 504.
    pub only_gateway_errors: bool,
}

/// Conditions for trying the next endpoint, as in nginx's `proxy_next_upstream`.
/// The default has none.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Failover {
    /// The connection fails before the response.
    pub on_error: bool,
    /// Connecting, sending or waiting for the response times out.
    pub on_timeout: bool,
    /// The response is not HTTP.
    pub on_invalid: bool,
    /// The response has one of these status codes.
    pub codes: Vec<u16>,
    /// Also repeats a POST or PATCH that was sent.
    pub any_method: bool,
    /// The number of attempts, with the first.
    pub tries: u32,
    /// No attempt begins later than this after the first.
    pub within: Option<Duration>,
}

impl Default for Ejection {
    fn default() -> Self {
        Self {
            consecutive_failures: 5,
            duration: Duration::from_secs(30),
            max_percent: 50,
            only_gateway_errors: false,
        }
    }
}

impl Delivery {
    /// Takes the whole spec of a TrafficPolicy.
    pub(super) fn from_spec(spec: &Value) -> ConfigResult<Self> {
        Ok(Self {
            balance: optional_field(spec, "loadBalancer", parse_load_balancer)?,
            ejection: optional_field(spec, "outlierDetection", parse_outlier_detection)?,
            retry_budget_percent: saturating_u32(&spec["retry"]["budgetPercent"]),
            timeout: optional_field(spec, "timeout", parse_duration)?,
            pool: spec.get("connectionPool").map(parse_connection_pool),
            ..Self::default()
        })
    }
}

fn parse_load_balancer(spec: &Value) -> ConfigResult<Balance> {
    match (str_or_empty(&spec["type"]), spec["key"].as_str()) {
        ("RoundRobin", None) => Ok(Balance::RoundRobin),
        ("LeastRequest", None) => Ok(Balance::LeastRequest),
        ("Random", None) => Ok(Balance::Random),
        ("ConsistentHash", Some(key)) => Ok(Balance::Hash(Template::parse(key)?, 1)),
        _ => Err("the type must be RoundRobin, LeastRequest, Random, or ConsistentHash with a key"
            .into()),
    }
}

fn parse_outlier_detection(spec: &Value) -> ConfigResult<Ejection> {
    let default = Ejection::default();
    Ok(Ejection {
        consecutive_failures: saturating_u32(&spec["consecutiveFailures"])
            .unwrap_or(default.consecutive_failures),
        duration: optional_field(spec, "ejectFor", parse_duration)?.unwrap_or(default.duration),
        max_percent: saturating_u32(&spec["maxPercent"]).unwrap_or(default.max_percent).min(100),
        only_gateway_errors: spec["onlyGatewayErrors"] == true,
    })
}

fn parse_connection_pool(spec: &Value) -> ConnectionPool {
    let limit = |name: &str| saturating_u32(&spec[name]).filter(|&limit| limit > 0);
    ConnectionPool {
        max_connections: limit("maxConnections"),
        max_pending: limit("maxPending"),
        max_requests: limit("maxRequests"),
        max_requests_per_connection: limit("maxRequestsPerConnection"),
    }
}
