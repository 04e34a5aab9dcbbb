//! Routes for TCP, UDP and TLS traffic, and the client address checks of TCP and UDP listeners.
//!
//! [`StreamRoute`] has no field for the policies with these checks. A new field would break other
//! crates that build the route with a struct literal. So the route gets an extra backend, which
//! only stores the policies. That backend has weight 0 and no endpoints, so it never receives
//! traffic.

use std::net::IpAddr;
use std::sync::Arc;

use super::{Backend, Endpoints, Policy, Source, Upstream};

/// A TCP, UDP or TLS route.
#[derive(Clone, Default)]
pub struct StreamRoute {
    /// The object that defines the route.
    pub source: Source,
    /// The backends. Each connection is forwarded to one of them.
    pub backends: Vec<Backend>,
}

impl StreamRoute {
    /// Returns whether this is the default route, which belongs to no object and has no backend. It
    /// closes the connections for a host, so that they do not reach a less specific route.
    pub fn is_placeholder(&self) -> bool {
        self.source.kind.is_empty() && self.backends.is_empty()
    }

    /// Returns this route with `policies` attached, so that a TCP or UDP port enforces their
    /// `allow` and `deny` lists. An invalid policy rejects every client.
    pub fn guarded(mut self: Arc<Self>, policies: &[Arc<Policy>]) -> Arc<Self> {
        if !policies.is_empty() && !self.backends.is_empty() {
            let endpoints = Endpoints::with_stream_policies(policies);
            let upstream = Ok(Upstream { endpoints, ..Upstream::default() });
            let placeholder = Backend { weight: 0, upstream, filters: Vec::new() };
            Arc::make_mut(&mut self).backends.push(placeholder);
        }
        self
    }

    /// Returns whether a client with this IP address may use the route. The address must pass the
    /// `allow` and `deny` lists of all policies that were attached with [`Self::guarded`].
    pub fn admits(&self, client: IpAddr) -> bool {
        let upstreams = self.backends.iter().flat_map(|backend| &backend.upstream);
        let mut policies = upstreams.flat_map(|upstream| &upstream.endpoints.stream_policies);
        policies.all(|policy| policy.check_client_address(client.to_canonical()).is_ok())
    }
}
