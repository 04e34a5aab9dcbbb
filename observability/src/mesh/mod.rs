//! The mesh's measurements, from each node's process through the API server to users.
//!
//! A process reports [`Series`], and [`summary`] adds them up. [`tap`] describes single requests.

mod counts;
pub mod summary;
pub mod tap;

use std::fmt;

pub use counts::Counts;
use serde::{Deserialize, Serialize};

/// The period that rates and latencies cover unless a caller names one.
pub const DEFAULT_WINDOW_SECONDS: u64 = 30;
/// The longest such period.
pub const MAX_WINDOW_SECONDS: u64 = 60;

/// A workload or a route. Without a kind, the name is a word such as `outside`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    /// The object's namespace.
    pub namespace: String,
    /// `Deployment`, `HTTPRoute` and so on.
    pub kind: String,
    /// The object's name.
    pub name: String,
}

/// The end of a connection that has measured it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// The client's end, where routes, retries and faults apply.
    #[default]
    Source,
    /// The server's end, where guards apply.
    Destination,
}

/// The properties that all traffic of a series shares.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Labels {
    /// The end that has measured.
    pub reporter: Side,
    /// The client's workload.
    pub source: Name,
    /// The server's workload, or the route if no endpoint was tried.
    pub destination: Name,
    /// The route or Service at the client's end.
    pub route: Option<Name>,
    /// The protection on the network.
    pub security: Security,
    /// The client's SPIFFE id; empty without mutual TLS.
    pub source_identity: String,
    /// The server's SPIFFE id; empty without mutual TLS.
    pub destination_identity: String,
}

/// The protection of traffic on the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Security {
    /// Nothing was sent: the client's end has answered.
    #[default]
    Unsent,
    /// As the application sent it.
    Plain,
    /// Mutual TLS.
    #[serde(rename = "mTLS")]
    Mutual,
    /// Some of both, in a sum.
    Mixed,
}

/// The traffic with the same labels on one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Series {
    /// The shared properties.
    pub labels: Labels,
    /// The traffic in the window.
    pub recent: Counts,
    /// An estimate of the requests in the window's first seconds, which `recent` lacks.
    pub earlier_requests: f64,
    /// The age of the oldest traffic in the window.
    pub covered_seconds: f64,
    /// The age of the newest traffic.
    pub idle_seconds: f64,
    /// The traffic since the series began.
    pub totals: Totals,
}

/// Counts that no window limits. Connections and bytes are those of other protocols than HTTP.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Totals {
    /// HTTP and gRPC requests.
    pub requests: u64,
    /// Connections that were passed on.
    pub connections: u64,
    /// Connections that are open now.
    pub open_connections: u64,
    /// Bytes from clients.
    pub received_bytes: u64,
    /// Bytes to clients.
    pub sent_bytes: u64,
}

impl Name {
    /// Copies the three parts.
    pub fn new(namespace: &str, kind: &str, name: &str) -> Self {
        Self { namespace: namespace.into(), kind: kind.into(), name: name.into() }
    }

    /// Tests for a namespace. The empty one stands for all.
    pub fn is_in(&self, namespace: &str) -> bool {
        namespace.is_empty() || self.namespace == namespace
    }

    /// Tests for `NAME` or `KIND/NAME`. The empty pattern matches all.
    pub fn matches(&self, pattern: &str) -> bool {
        let (kind, name) = pattern.split_once('/').unwrap_or((&self.kind, pattern));
        pattern.is_empty() || (kind.eq_ignore_ascii_case(&self.kind) && name == self.name)
    }
}

/// Writes `deployment/web`.
impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind.as_str() {
            "" => f.write_str(&self.name),
            kind => write!(f, "{}/{}", kind.to_lowercase(), self.name),
        }
    }
}

impl Labels {
    /// The workload that has measured.
    pub fn own(&self) -> &Name {
        if self.reporter == Side::Source { &self.source } else { &self.destination }
    }

    /// Tests whether either end is in a namespace.
    pub fn touches(&self, namespace: &str) -> bool {
        self.source.is_in(namespace) || self.destination.is_in(namespace)
    }
}

impl Security {
    /// The word in tables, metrics and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unsent => "unsent",
            Self::Plain => "plain",
            Self::Mutual => "mTLS",
            Self::Mixed => "mixed",
        }
    }

    fn combined_with(self, other: Self) -> Self {
        match (self, other) {
            (Self::Unsent, security) | (security, Self::Unsent) => security,
            _ if self == other => self,
            _ => Self::Mixed,
        }
    }
}

impl Totals {
    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.connections += other.connections;
        self.open_connections += other.open_connections;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
    }
}
