//! The configuration of one original destination of a transparent hop.

use std::net::SocketAddr;
use std::sync::Arc;

use super::traffic::Guards;
use super::{Address, Backend, Endpoints, Match, Policy, Route, Routes, StreamRoute, Upstream};

/// A port of a Service or of a pod.
#[derive(Clone, Default)]
pub struct Destination {
    /// The application protocol that the port declares.
    pub speaks: AppProtocol,
    /// Routes for the empty host. Without them, all requests take `route`.
    pub routes: Option<Arc<Routes>>,
    /// The default route, with one match. Its backends also take opaque TCP.
    pub route: Arc<Route>,
    /// Takes opaque TCP instead of `route`.
    pub stream: Option<Arc<StreamRoute>>,
    /// The guards of a pod, or the settings of a Service's clients.
    pub policies: Vec<Arc<Policy>>,
}

/// The application protocol of a port, from its `appProtocol` or its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AppProtocol {
    /// It is detected for each connection.
    #[default]
    Unknown,
    /// HTTP/1 or HTTP/2.
    Http,
    /// Bytes that the hop does not read.
    Opaque,
}

impl Destination {
    /// Whether requests may fare differently, so that none may pass unread.
    pub(crate) fn must_parse_requests(&self) -> bool {
        self.routes.is_some() || Guards(&self.policies).judges_requests()
    }

    /// Returns the servers, unless a route or policy could answer a request without them.
    pub(crate) fn required_upstream(&self) -> Option<&Upstream> {
        let mut settings = self.policies.iter().flat_map(|policy| &policy.traffic);
        let works_without_endpoints = self.routes.is_some()
            || settings.any(|traffic| {
                traffic.waits_for_backend()
                    || traffic.has_fixed_response()
                    || traffic.fault.is_some()
            });
        if works_without_endpoints {
            return None;
        }
        self.route.backends.first()?.upstream.as_ref().ok()
    }

    /// Forwards everything to one address.
    pub fn direct(to: SocketAddr) -> Self {
        let endpoints = Endpoints::single(Address::Ip(to));
        let upstream = Ok(Upstream { name: to.to_string(), endpoints, ..Upstream::default() });
        let backends = vec![Backend { weight: 1, upstream, filters: Vec::new() }];
        let route = Route { matches: vec![Match::default()], backends, ..Route::default() };
        Self { route: Arc::new(route), ..Self::default() }
    }
}
