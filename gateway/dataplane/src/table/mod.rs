//! The route table: everything that the proxy knows about Ingresses, Gateways and routes.
//!
//! A table is immutable and is swapped whole. Its parts are shared with the
//! previous table, so a change builds one route and the index of its listener.
//! Only [`Endpoints`] change in place: a rollout touches no route.

mod backend;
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
mod policy;
mod route;
mod shared;
pub mod snippet;
mod stream;
pub(crate) mod template;
mod tls;
pub mod traffic;

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::sync::Arc;

pub use backend::*;
/// The released name of [`AppProtocol`].
pub use destination::AppProtocol as Speaks;
pub use destination::{AppProtocol, Destination};
pub use dialler::{Dial, Dialler};
pub use endpoints::Endpoints;
pub(crate) use endpoints::{EndpointHealth, EndpointSnapshot, EndpointState, RetryDebt};
pub use error::{ConfigError, ConfigResult, Within};
pub use fence::Fence;
pub use filter::*;
pub use index::{Found, Routes, host_patterns};
pub use pattern::Pattern;
pub use policy::*;
pub use route::*;
pub use shared::Share;
pub use stream::StreamRoute;
pub use template::{Template, Variable};
pub use tls::*;

#[doc(inline)]
pub use crate::invalid;

/// All sockets of one gateway process.
#[derive(Clone, Default)]
pub struct Table {
    /// One entry for each address and transport.
    pub sockets: Vec<Socket>,
}

/// An address to listen on. Several sockets may serve one port.
#[derive(Clone)]
pub struct Socket {
    /// Identifies the socket across tables, together with `bind` and the transport.
    pub name: String,
    /// With port 0 the kernel picks one, which stays while the socket is in the table.
    pub bind: SocketAddr,
    /// The configuration.
    pub port: Arc<Port>,
}

/// The listeners that share a port number.
#[derive(Clone)]
pub struct Port {
    /// The number that clients see, for redirects and `X-Forwarded-Port`.
    pub number: u16,
    /// The protocol and its listeners.
    pub protocol: Protocol,
}

/// The protocol of a port.
#[derive(Clone)]
pub enum Protocol {
    /// HTTP/1 and h2c. The `Host` header selects the listener.
    Http(Vec<Listener>),
    /// HTTPS and TLS. SNI selects the listener.
    Tls(Vec<Listener>),
    /// Forwards connections. Without backends they are closed.
    Tcp(Arc<StreamRoute>),
    /// Forwards datagrams.
    Udp(Arc<StreamRoute>),
}

/// A listener. Only the one with the most specific host name sees a request.
#[derive(Clone)]
pub struct Listener {
    /// For explanations: `Gateway default/shop, listener https`.
    pub name: String,
    /// `shop.test`, `*.shop.test`, or empty for every host; in lower case.
    pub hostname: String,
    /// Terminates TLS. On a TLS port, `None` passes it through.
    pub tls: Option<Arc<ServerTls>>,
    /// The attached routes.
    pub serves: Serves,
    /// Policies of the Gateway. A request passes these, then those of its route.
    pub policies: Vec<Arc<Policy>>,
}

/// The routes of a listener.
#[derive(Clone)]
pub enum Serves {
    /// HTTP and gRPC routes.
    Http(Arc<Routes>),
    /// TLS routes by host name. The most specific name wins, then the first.
    Streams(Vec<(String, Arc<StreamRoute>)>),
}

impl Table {
    /// Lists each port once, however many sockets serve it.
    pub(crate) fn ports(&self) -> impl Iterator<Item = &Port> {
        let mut seen = std::collections::HashSet::new();
        self.sockets
            .iter()
            .filter(move |socket| seen.insert(Arc::as_ptr(&socket.port)))
            .map(|socket| &*socket.port)
    }
}

impl Port {
    /// Returns the listeners of an HTTP or TLS port.
    pub fn listeners(&self) -> &[Listener] {
        match &self.protocol {
            Protocol::Http(listeners) | Protocol::Tls(listeners) => listeners,
            Protocol::Tcp(_) | Protocol::Udp(_) => &[],
        }
    }

    /// Returns the listener with the most specific host name that covers `host`.
    pub fn listener(&self, host: &str) -> Option<&Listener> {
        most_specific_for_host(self.listeners_for_host(host)?, host, |listener| &listener.hostname)
    }
}

/// Returns the first item among those whose host name covers `host` most closely.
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
