//! Settings of the way to a backend.

use std::time::Duration;

use crate::table::{Dialler, Template};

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
}

/// A load-balancing algorithm. Session affinity overrides it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Balance {
    /// Endpoints take turns.
    RoundRobin,
    /// The endpoint with the fewest open requests of this gateway.
    LeastRequest,
    /// Consistent hashing: each value of the key has this many endpoints.
    Hash(Template, usize),
}

/// Outlier detection. At most half of a backend's endpoints are ejected.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Ejection {
    /// Errors, time-outs and 5xx answers in a row; 5 by default.
    pub consecutive_failures: u32,
    /// 30 s by default.
    pub duration: Duration,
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
        Self { consecutive_failures: 5, duration: Duration::from_secs(30) }
    }
}
