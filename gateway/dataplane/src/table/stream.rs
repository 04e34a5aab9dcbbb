//! Routes for TCP, UDP and TLS traffic, and the client address checks of TCP and UDP listeners.

use std::net::IpAddr;
use std::sync::Arc;

use super::{Backend, Policy, Source};

/// A TCP, UDP or TLS route.
#[derive(Clone, Default)]
pub struct StreamRoute {
    /// The object that defines the route.
    pub source: Source,
    /// The backends. Each connection is forwarded to one of them.
    pub backends: Vec<Backend>,
    /// The policies of the route's TCP or UDP listener. Only their `allow` and `deny` lists apply,
    /// and an invalid policy rejects every client. A TLS listener has its own list of policies.
    pub policies: Vec<Arc<Policy>>,
}

impl StreamRoute {
    /// Returns whether this is the default route, which belongs to no object and has no backend. It
    /// closes the connections for a host, so that they do not reach a less specific route.
    pub fn is_placeholder(&self) -> bool {
        self.source.kind.is_empty() && self.backends.is_empty()
    }

    /// Returns whether a client with this IP address may use the route. The address must pass the
    /// `allow` and `deny` lists of all its policies.
    pub fn admits(&self, client: IpAddr) -> bool {
        self.policies
            .iter()
            .all(|policy| policy.check_client_address(client.to_canonical()).is_ok())
    }
}
