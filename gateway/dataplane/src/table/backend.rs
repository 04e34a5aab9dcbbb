//! Backends and their endpoints.

use std::net::SocketAddr;
use std::sync::Arc;

use super::{ClientTls, Endpoints, Filter};

/// One weighted destination of a route.
#[derive(Clone)]
pub struct Backend {
    /// The share of requests, relative to the other backends.
    pub weight: u32,
    /// The destination, or the reason why the reference is invalid: its share gets a 500.
    pub upstream: Result<Upstream, String>,
    /// Applied after the filters of the route.
    pub filters: Vec<Filter>,
}

/// A port of a Service, or a host outside the cluster.
#[derive(Clone, Default)]
pub struct Upstream {
    /// For logs and explanations: `default/shop:80`.
    pub name: String,
    /// Without any, the answer is 503.
    pub endpoints: Arc<Endpoints>,
    /// Speaks HTTP/2 instead of HTTP/1.1. gRPC requests try it in any case.
    pub http2: bool,
    /// Encrypts connections.
    pub tls: Option<Arc<ClientTls>>,
}

/// One server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The address to connect to.
    pub address: Address,
    /// The pod's name, or empty.
    pub pod: String,
}

/// The address of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Address {
    /// An IP address and port.
    Ip(SocketAddr),
    /// A host name and port, resolved for each new connection.
    Name(Arc<str>, u16),
}

impl Upstream {
    /// Splits an `http` or `https` URL into its server, named by its authority, and its path and query.
    pub fn from_url(url: &str) -> Result<(Self, String), String> {
        let invalid = || format!("{url:?} is not an http or https URL");
        let uri: http::Uri = url.parse().map_err(|_| invalid())?;
        let authority = uri
            .authority()
            .filter(|authority| !authority.as_str().contains(['@', '$']))
            .ok_or_else(invalid)?;
        let host = authority.host().trim_matches(['[', ']']);
        let (default_port, tls) = match uri.scheme_str() {
            Some("http") => (80, None),
            Some("https") => {
                (443, Some(ClientTls::new(host, super::Trust::System, Vec::new(), None)?))
            }
            _ => return Err(invalid()),
        };
        let address = Address::Name(host.into(), uri.port_u16().unwrap_or(default_port));
        let endpoints = Endpoints::single(address);
        let path = uri.path();
        let target = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        Ok((Self { name: authority.to_string(), endpoints, http2: false, tls }, target))
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}
