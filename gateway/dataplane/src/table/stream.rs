//! Routes without HTTP, and the address lists of TCP and UDP listeners.
//!
//! Programs build a [`StreamRoute`] by a literal, so it cannot get a field. Its policies travel
//! in the empty endpoints of a last backend without weight.

use std::net::IpAddr;
use std::sync::Arc;

use super::{Backend, Endpoints, Policy, Source, Upstream};

/// A TCP, UDP or TLS route.
#[derive(Clone, Default)]
pub struct StreamRoute {
    /// The object that defines the route.
    pub source: Source,
    /// Each connection goes to one of these.
    pub backends: Vec<Backend>,
}

impl StreamRoute {
    /// The route for a TCP or UDP port that obeys `allow` and `deny` of these policies. An
    /// invalid one refuses every client.
    pub fn guarded(mut self: Arc<Self>, policies: &[Arc<Policy>]) -> Arc<Self> {
        if !policies.is_empty() && !self.backends.is_empty() {
            let endpoints = Endpoints::with_stream_policies(policies);
            let upstream = Ok(Upstream { endpoints, ..Upstream::default() });
            let placeholder = Backend { weight: 0, upstream, filters: Vec::new() };
            Arc::make_mut(&mut self).backends.push(placeholder);
        }
        self
    }

    /// Whether a client passes the policies of [`Self::guarded`].
    pub fn admits(&self, client: IpAddr) -> bool {
        let upstreams = self.backends.iter().flat_map(|backend| &backend.upstream);
        let mut policies = upstreams.flat_map(|upstream| &upstream.endpoints.stream_policies);
        policies.all(|policy| policy.check_client_address(client.to_canonical()).is_ok())
    }
}
