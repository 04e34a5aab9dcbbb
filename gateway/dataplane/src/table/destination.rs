//! The mesh proxy's configuration for connections to one original destination. The original
//! destination is the address and port that the client dialled.

use std::net::SocketAddr;
use std::sync::Arc;

use super::policy::Guards;
use super::{Address, Backend, Endpoints, Match, Policy, Route, Routes, StreamRoute, Upstream};

/// The routes and policies that the mesh proxy applies to one port of a Service or of a pod.
#[derive(Clone, Default)]
pub struct Destination {
    /// The application protocol that the port declares.
    pub app_protocol: AppProtocol,
    /// The HTTP routes, indexed under the empty host name, which matches every host. If this is
    /// `None`, all requests use `route`.
    pub routes: Option<Arc<Routes>>,
    /// The default route, whose `matches` list has exactly one element. The backends of this route
    /// also receive TCP traffic that is not HTTP.
    pub route: Arc<Route>,
    /// A separate route for TCP traffic that is not HTTP. If it is set, such traffic does not use
    /// `route`.
    pub stream: Option<Arc<StreamRoute>>,
    /// The policies for traffic to this destination. If the destination is a pod, they contain the
    /// rules for who may access the pod. If it is a Service, the mesh proxy applies them on the
    /// client's side.
    pub policies: Vec<Arc<Policy>>,
}

/// The application protocol of a port, from its `appProtocol` or its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AppProtocol {
    /// The port declares no protocol, so the protocol is detected for each connection.
    #[default]
    Unknown,
    /// HTTP/1 or HTTP/2.
    Http,
    /// Opaque traffic, which the mesh proxy copies without reading it.
    Opaque,
}

impl Destination {
    /// Returns whether routes or access rules may treat the requests of one connection differently.
    /// If so, the mesh proxy must parse every request.
    pub(crate) fn must_parse_requests(&self) -> bool {
        self.routes.is_some() || Guards(&self.policies).judges_requests()
    }

    /// If the default route forwards all traffic to one group of servers, returns that group.
    /// Returns `None` if requests could be handled even without these servers, for example by
    /// another route or by a policy with a fixed response.
    pub(crate) fn required_upstream(&self) -> Option<&Upstream> {
        let works_without_endpoints = self.routes.is_some()
            || self.policies.iter().any(|policy| {
                policy.wait_for_backend.is_some()
                    || policy.fixed_response.is_some()
                    || policy.fault.is_some()
            });
        if works_without_endpoints {
            return None;
        }
        self.route.backends.first()?.upstream.as_ref().ok()
    }

    /// Creates a destination that forwards all traffic to the address `to`.
    pub fn direct(to: SocketAddr) -> Self {
        let endpoints = Endpoints::single(Address::Ip(to));
        let upstream = Ok(Upstream { name: to.to_string(), endpoints, ..Upstream::default() });
        let backends = vec![Backend { weight: 1, upstream, filters: Vec::new() }];
        let route = Route { matches: vec![Match::default()], backends, ..Route::default() };
        Self { route: Arc::new(route), ..Self::default() }
    }
}
