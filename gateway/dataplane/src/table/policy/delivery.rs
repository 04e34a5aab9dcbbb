//! The settings for sending requests to a backend: load balancing, failover, timeouts and
//! connection-pool limits.

use std::time::Duration;

use super::spec::{ConnectionPoolSpec, LoadBalancerSpec, OutlierDetectionSpec, PolicySpec};
use super::translate::{optional_field, parse_duration, saturating_u32};
use crate::table::{ConfigResult, Dialler, Template};

/// The settings for load balancing, buffering and failover. If several policies set the same field,
/// the policy that is closest to the route takes precedence.
#[derive(Clone, Default)]
pub struct Delivery {
    /// The algorithm that chooses an endpoint. The default is round robin.
    pub balance: Option<Balance>,
    /// Outlier detection, which temporarily avoids endpoints that keep failing.
    pub ejection: Option<Ejection>,
    /// The conditions for trying another endpoint, which replace the default conditions. They are
    /// ignored if the route or a policy configures retries.
    pub failover: Option<Failover>,
    /// Limits retries to this percentage of a backend's requests. A reserve of ten retries is
    /// allowed in addition.
    pub retry_budget_percent: Option<u32>,
    /// Whether a request's whole body is buffered before the request is sent. If this is `None`, an
    /// Ingress buffers a body of unknown length as long as it arrives quickly. Other routes stream
    /// the body.
    pub buffers_requests: Option<bool>,
    /// The timeout for sending the request body. It expires if the backend accepts no data for this
    /// long. The default is the route's `idle` timeout.
    pub send_timeout: Option<Duration>,
    /// Creates the sockets for connections to the backend. So it chooses the network namespace and
    /// the TLS identity of these connections.
    pub dialler: Option<Dialler>,
    /// The timeout for the whole request. It applies only if the route has no request timeout.
    pub timeout: Option<Duration>,
    /// The timeout for connecting to the backend. It applies only if the route has no connect
    /// timeout.
    pub connect_timeout: Option<Duration>,
    /// The connection-pool limits. Requests and connections beyond these limits are rejected.
    pub pool: Option<ConnectionPool>,
    /// Whether `-shadow` is appended to the host of mirrored requests, as Envoy does. This field
    /// has an effect only in a route's policies.
    pub shadows_host: bool,
    /// Whether the clients are pods of the mesh. If so, each pod has its own circuit breaker, and
    /// responses are not cached. Also, retries have a budget by default, and gRPC status codes are
    /// treated like HTTP statuses.
    pub serves_pods: bool,
}

/// Limits on the load that one client may put on one backend. A client is a pod or a gateway.
#[derive(Clone, Debug, Default, Hash)]
pub struct ConnectionPool {
    /// The maximum number of connections in use. TCP streams and HTTP/1 connections count.
    pub max_connections: Option<u32>,
    /// The maximum number of requests that are waiting for a connection.
    pub max_pending: Option<u32>,
    /// The maximum number of requests in progress.
    pub max_requests: Option<u32>,
    /// An HTTP/1 connection closes after this many requests.
    pub max_requests_per_connection: Option<u32>,
}

/// A load-balancing algorithm. If a request has session affinity, the affinity takes precedence.
#[derive(Clone, Debug, PartialEq)]
pub enum Balance {
    /// Chooses each endpoint in turn.
    RoundRobin,
    /// Chooses the endpoint with the fewest open requests from this gateway.
    LeastRequest,
    /// Chooses an endpoint at random.
    Random,
    /// Consistent hashing. The template computes a key from the request, such as the client's
    /// address. Requests with the same key go to the same group of endpoints. The number is the
    /// size of that group.
    Hash(Template, usize),
    /// Each client (a pod or a gateway) keeps using one endpoint for as long as that endpoint is
    /// listed. For a new client, the [`Template`] in this variant computes a key from the request,
    /// and the key's hash chooses the endpoint.
    Client(Template),
}

/// The settings for outlier detection, which temporarily ejects failing endpoints from load
/// balancing.
#[derive(Clone, Debug)]
pub struct Ejection {
    /// An endpoint is ejected after this many failures in a row. Errors, timeouts and 5xx responses
    /// count as failures. The default is 5.
    pub consecutive_failures: u32,
    /// How long an endpoint stays ejected. The default is 30 seconds.
    pub duration: Duration,
    /// The maximum percentage of endpoints that may be ejected. The default is 50. If there are
    /// several endpoints, at least one may always be ejected. With 100, requests are rejected while
    /// all endpoints are ejected.
    pub max_percent: u32,
    /// If `true`, the only 5xx responses that count as failures are 502, 503 and 504.
    pub only_gateway_errors: bool,
}

/// The conditions for sending a request to the next endpoint, as in nginx's `proxy_next_upstream`.
/// In the default value, no condition is turned on.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Failover {
    /// Try the next endpoint if the connection fails before the response arrives.
    pub on_error: bool,
    /// Try the next endpoint after a timeout while connecting, sending, or waiting for the
    /// response.
    pub on_timeout: bool,
    /// Try the next endpoint if the response is not valid HTTP.
    pub on_invalid: bool,
    /// Try the next endpoint if the response has one of these status codes.
    pub codes: Vec<u16>,
    /// Whether a request that is not idempotent, such as POST or PATCH, is repeated even after it
    /// was sent.
    pub any_method: bool,
    /// The maximum number of attempts, including the first attempt.
    pub tries: u32,
    /// The time limit for trying other endpoints, measured from the start of the first attempt.
    /// After this time, no new attempt begins.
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
    /// Parses the fields of a TrafficPolicy that control how requests are sent to a backend, such
    /// as load balancing and the timeout. `spec` is the policy's whole spec.
    pub(super) fn from_spec(spec: &PolicySpec) -> ConfigResult<Self> {
        let budget_percent = spec.retry.as_ref().and_then(|retry| retry.budget_percent);
        Ok(Self {
            balance: optional_field(
                "loadBalancer",
                spec.load_balancer.as_ref(),
                parse_load_balancer,
            )?,
            ejection: optional_field(
                "outlierDetection",
                spec.outlier_detection.as_ref(),
                parse_outlier_detection,
            )?,
            retry_budget_percent: budget_percent.map(saturating_u32),
            timeout: optional_field("timeout", spec.timeout.as_deref(), parse_duration)?,
            pool: spec.connection_pool.as_ref().map(parse_connection_pool),
            ..Self::default()
        })
    }
}

fn parse_load_balancer(spec: &LoadBalancerSpec) -> ConfigResult<Balance> {
    match (spec.type_.as_str(), spec.key.as_deref()) {
        ("RoundRobin", None) => Ok(Balance::RoundRobin),
        ("LeastRequest", None) => Ok(Balance::LeastRequest),
        ("Random", None) => Ok(Balance::Random),
        ("ConsistentHash", Some(key)) => Ok(Balance::Hash(Template::parse(key)?, 1)),
        _ => Err("the type must be RoundRobin, LeastRequest, Random, or ConsistentHash with a key"
            .into()),
    }
}

fn parse_outlier_detection(spec: &OutlierDetectionSpec) -> ConfigResult<Ejection> {
    let default = Ejection::default();
    let duration = optional_field("ejectFor", spec.eject_for.as_deref(), parse_duration)?;
    Ok(Ejection {
        consecutive_failures: spec
            .consecutive_failures
            .map_or(default.consecutive_failures, saturating_u32),
        duration: duration.unwrap_or(default.duration),
        max_percent: spec.max_percent.map_or(default.max_percent, saturating_u32).min(100),
        only_gateway_errors: spec.only_gateway_errors,
    })
}

fn parse_connection_pool(spec: &ConnectionPoolSpec) -> ConnectionPool {
    let limit = |number: Option<u64>| number.map(saturating_u32).filter(|&limit| limit > 0);
    ConnectionPool {
        max_connections: limit(spec.max_connections),
        max_pending: limit(spec.max_pending),
        max_requests: limit(spec.max_requests),
        max_requests_per_connection: limit(spec.max_requests_per_connection),
    }
}
