//! The routing table: everything that the proxy knows about Ingresses, Gateways and routes.
//!
//! A table is immutable, and a new table replaces it as a whole. The new table shares its unchanged
//! parts with the previous one, so a change rebuilds only one route and the index of that route's
//! listener. Only [`Endpoints`] change in place, so the rollout of a Deployment rebuilds no route.

mod backend;
mod clients;
pub mod decode;
mod destination;
mod dialler;
mod endpoints;
mod error;
mod fence;
mod filter;
mod index;
pub(crate) mod load;
mod pattern;
pub(crate) mod per_client;
pub mod policy;
mod route;
mod shared;
pub mod snippet;
mod stream;
pub(crate) mod template;
mod tls;

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::sync::Arc;

pub use backend::*;
pub use clients::AllowedClients;
pub use destination::{AppProtocol, Destination};
pub use dialler::{Dial, Dialler};
pub use endpoints::Endpoints;
pub(crate) use endpoints::{EndpointHealth, EndpointSnapshot, EndpointState, RetryBudgetUsage};
pub use error::{ConfigError, ConfigResult, Within};
pub use fence::Fence;
pub use filter::*;
pub use index::{Found, Routes, host_patterns};
pub use pattern::Pattern;
pub use policy::{BasicAuth, Policy, RateLimit, parse_range};
pub use route::*;
pub use shared::{FrontendIndex, Share};
pub use stream::StreamRoute;
pub use template::{Template, Variable};
pub use tls::*;

#[doc(inline)]
pub use crate::invalid;

/// The routing table of one gateway process. It lists all listening sockets of the process.
#[derive(Clone, Default)]
pub struct Table {
    /// The sockets, one for each combination of address and transport protocol.
    pub sockets: Vec<Socket>,
}

/// An address to listen on. Several sockets may serve one port.
#[derive(Clone)]
pub struct Socket {
    /// The socket's name. When a new routing table replaces this one, a socket counts as the same
    /// if its name, its `bind` address and its transport protocol are unchanged.
    pub name: String,
    /// The local address. If its port is 0, the kernel picks a port, which is kept for as long as
    /// the socket is in the table.
    pub bind: SocketAddr,
    /// The protocol and the listeners that this socket serves.
    pub port: Arc<Port>,
}

/// The listeners that share a port number.
#[derive(Clone)]
pub struct Port {
    /// The port number as clients see it. It is used in redirects and in `X-Forwarded-Port`.
    pub number: u16,
    /// The protocol that this port serves, such as HTTP or TCP. The value also contains the port's
    /// listeners, or its TCP or UDP route.
    pub protocol: Protocol,
    /// The clients that may connect to this port.
    pub clients: AllowedClients,
    /// If several Gateways, or Gateways and Ingresses, share the port, this index selects who
    /// serves each host. See [`Port::shared`].
    pub frontends: Option<Arc<FrontendIndex>>,
}

/// The protocol of a port.
#[derive(Clone)]
pub enum Protocol {
    /// HTTP/1, and HTTP/2 without TLS (h2c). The `Host` header selects the listener.
    Http(Vec<Listener>),
    /// HTTPS and other TLS traffic. The server name in the TLS handshake (SNI) selects the
    /// listener.
    Tls(Vec<Listener>),
    /// Forwards TCP connections. If the route has no backends, the connections are closed.
    Tcp(Arc<StreamRoute>),
    /// Forwards UDP datagrams.
    Udp(Arc<StreamRoute>),
}

/// A listener, which serves one host name pattern on a port. If several listeners match a request's
/// host, only the listener with the most specific pattern gets the request.
#[derive(Clone)]
pub struct Listener {
    /// The name that is shown when a route is explained, such as
    /// `Gateway default/shop, listener https`.
    pub name: String,
    /// The host name in lower case, such as `shop.test` or `*.shop.test`. An empty name matches
    /// every host.
    pub hostname: String,
    /// The settings for terminating TLS. If a listener on a TLS port has `None`, it passes the
    /// encrypted traffic through.
    pub tls: Option<Arc<ServerTls>>,
    /// The routes that are attached to this listener.
    pub serves: Serves,
    /// The policies of the Gateway. A request must pass these first, and then the policies of its
    /// route.
    pub policies: Vec<Arc<Policy>>,
}

/// The routes of a listener.
#[derive(Clone)]
pub enum Serves {
    /// HTTP and gRPC routes.
    Http(Arc<Routes>),
    /// TLS routes, each with its host name. The most specific matching name wins. Among equal
    /// names, the first route wins.
    Streams(Vec<(String, Arc<StreamRoute>)>),
}

impl Table {
    /// Iterates over the ports. A port appears only once, even if several sockets serve it.
    pub(crate) fn ports(&self) -> impl Iterator<Item = &Port> {
        let mut seen = std::collections::HashSet::new();
        self.sockets
            .iter()
            .filter(move |socket| seen.insert(Arc::as_ptr(&socket.port)))
            .map(|socket| &*socket.port)
    }
}

impl Port {
    /// Creates a port to which all clients may connect.
    pub fn new(number: u16, protocol: Protocol) -> Self {
        Self { number, protocol, clients: AllowedClients::default(), frontends: None }
    }

    /// Returns the listeners of an HTTP or TLS port.
    pub fn listeners(&self) -> &[Listener] {
        match &self.protocol {
            Protocol::Http(listeners) | Protocol::Tls(listeners) => listeners,
            Protocol::Tcp(_) | Protocol::Udp(_) => &[],
        }
    }

    /// Returns the listener with the most specific host name that matches `host`.
    pub fn listener(&self, host: &str) -> Option<&Listener> {
        most_specific_for_host(self.listeners_for_host(host)?, host, |listener| &listener.hostname)
    }
}

/// Returns the item with the most specific host name that matches `host`. If several items are
/// equally specific, the first one is returned.
pub(crate) fn most_specific_for_host<'a, T>(
    items: &'a [T],
    host: &str,
    name: fn(&T) -> &str,
) -> Option<&'a T> {
    let pattern = |item: &'a T| name(item).trim_start_matches('*');
    let matches_host = |item: &&'a T| match pattern(item) {
        "" => true,
        domain if domain.starts_with('.') => host.ends_with(domain),
        exact => exact == host,
    };
    items.iter().filter(matches_host).min_by_key(|item| Reverse(pattern(item).len()))
}
