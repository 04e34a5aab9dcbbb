//! The types for the service mesh's measurements. The mesh proxy on each node sends them to the API
//! server, which passes them on to users.
//!
//! Each mesh proxy reports its traffic as [`Series`], and the module [`summary`] adds up the
//! series. The module [`tap`] describes single requests.

mod counts;
pub mod summary;
pub mod tap;

use std::fmt;

pub use counts::Counts;
use serde::{Deserialize, Serialize};

/// By default, the mesh's request rates and latencies are computed from the traffic of this many
/// recent seconds.
pub const DEFAULT_WINDOW_SECONDS: u64 = 30;
/// The maximum length of the time window for computing request rates and latencies.
pub const MAX_WINDOW_SECONDS: u64 = 60;

/// Identifies a workload or a route in the mesh's measurements. If the traffic belongs to no
/// object, `kind` is empty and `name` is a word such as `outside`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    /// The object's namespace.
    pub namespace: String,
    /// The object's kind, such as `Deployment` or `HTTPRoute`.
    pub kind: String,
    /// The object's name.
    pub name: String,
}

/// The side of a connection where a mesh proxy measured the traffic: client or server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    /// Measured on the client's side of the connection, where the mesh proxy applies routes,
    /// retries and injected faults.
    #[default]
    Source,
    /// Measured on the server's side of the connection, where the mesh proxy enforces access rules.
    Destination,
}

/// The properties that identify a series of measurements, such as its client and its server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Labels {
    /// The side of the connection (client or server) that measured the traffic.
    pub reporter: Side,
    /// The client's workload.
    pub source: Name,
    /// The workload that received the traffic. If the mesh proxy did not try to reach any server,
    /// there is no such workload, and this field contains the name of the matching route.
    pub destination: Name,
    /// The route or Service that the mesh proxy on the client's side used.
    pub route: Option<Name>,
    /// Says whether the traffic was encrypted on the network.
    pub security: Security,
    /// The client's SPIFFE ID. It is empty if the traffic did not use mutual TLS.
    pub source_identity: String,
    /// The server's SPIFFE ID. It is empty if the traffic did not use mutual TLS.
    pub destination_identity: String,
}

/// Says whether the mesh encrypted the measured requests and connections on the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Security {
    /// Nothing was sent over the network, because the mesh proxy on the client's side responded
    /// itself.
    #[default]
    Unsent,
    /// The mesh forwarded the traffic as the application sent it, without adding encryption.
    Plain,
    /// The mesh encrypted the traffic with mutual TLS.
    #[serde(rename = "mTLS")]
    Mutual,
    /// Part of the traffic used mutual TLS, and part did not. This value occurs only when several
    /// measurements are added up.
    Mixed,
}

/// The measurements of all traffic on one node that has the same [`Labels`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Series {
    /// The common properties of all traffic that this struct counts, such as its client and its
    /// server.
    pub labels: Labels,
    /// The traffic in the time window that the caller has requested.
    pub recent: Counts,
    /// The estimated number of requests in the first seconds of the time window. The field `recent`
    /// does not include these seconds. The time window is the recent period that the caller has
    /// chosen for the statistics.
    pub earlier_requests: f64,
    /// The age of the oldest traffic in the time window, or 0 if the window contains no traffic.
    pub covered_seconds: f64,
    /// The number of seconds since the mesh proxy last saw traffic with these `labels`.
    pub idle_seconds: f64,
    /// The counts of all traffic with these `labels` since the mesh proxy began to measure it.
    pub totals: Totals,
}

/// Running totals of the mesh's traffic since measuring began, not limited to the last few seconds.
/// The counts of connections and bytes include only protocols other than HTTP.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Totals {
    /// The number of HTTP and gRPC requests.
    pub requests: u64,
    /// The number of non-HTTP connections that the mesh proxy forwarded.
    pub connections: u64,
    /// The number of non-HTTP connections that are open now.
    pub open_connections: u64,
    /// The number of bytes received from clients.
    pub received_bytes: u64,
    /// The number of bytes sent to clients.
    pub sent_bytes: u64,
}

impl Name {
    /// Creates a `Name` from a namespace, a kind and an object's name.
    pub fn new(namespace: &str, kind: &str, name: &str) -> Self {
        Self { namespace: namespace.into(), kind: kind.into(), name: name.into() }
    }

    /// Returns whether the object is in `namespace`. An empty `namespace` matches every object.
    pub fn is_in(&self, namespace: &str) -> bool {
        namespace.is_empty() || self.namespace == namespace
    }

    /// Returns whether the object matches a pattern of the form `NAME` or `KIND/NAME`. An empty
    /// pattern matches every object.
    pub fn matches(&self, pattern: &str) -> bool {
        let (kind, name) = pattern.split_once('/').unwrap_or((&self.kind, pattern));
        pattern.is_empty() || (kind.eq_ignore_ascii_case(&self.kind) && name == self.name)
    }
}

/// Formats the name with its kind in lower case, such as `deployment/web`.
impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind.as_str() {
            "" => f.write_str(&self.name),
            kind => write!(f, "{}/{}", kind.to_lowercase(), self.name),
        }
    }
}

impl Labels {
    /// Returns the workload on the side of the connection that measured the traffic.
    pub fn own(&self) -> &Name {
        if self.reporter == Side::Source { &self.source } else { &self.destination }
    }

    /// Returns whether the client or the server is in `namespace`.
    pub fn touches(&self, namespace: &str) -> bool {
        self.source.is_in(namespace) || self.destination.is_in(namespace)
    }
}

impl Security {
    /// Returns the word that represents this value in tables, metrics and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unsent => "unsent",
            Self::Plain => "plain",
            Self::Mutual => "mTLS",
            Self::Mixed => "mixed",
        }
    }

    /// Combines the encryption states of two measurements that are added up. `Unsent` is ignored,
    /// and two other states that differ give `Mixed`.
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
