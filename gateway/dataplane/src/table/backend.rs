//! The backends of a route, and the addresses of the endpoints that serve them.

use std::net::SocketAddr;
use std::sync::Arc;

use super::{ClientTls, ConfigResult, Endpoints, Filter, Trust, invalid};

/// One of a route's destinations. The route splits its requests among them by weight.
#[derive(Clone)]
pub struct Backend {
    /// This backend's share of the requests, relative to the weights of the route's other backends.
    pub weight: u32,
    /// The destination, or the reason why the backend reference is invalid. Requests for an invalid
    /// backend get status 500.
    pub upstream: ConfigResult<Upstream>,
    /// The filters for requests to this backend. They are applied after the route's filters.
    pub filters: Vec<Filter>,
}

/// A destination for forwarded requests: a port of a Service, or a host outside the cluster.
#[derive(Clone, Default)]
pub struct Upstream {
    /// The name that is shown in logs and route explanations, such as `default/shop:80`.
    pub name: String,
    /// The servers of this upstream. If there are none, requests get status 503.
    pub endpoints: Arc<Endpoints>,
    /// Whether the proxy uses HTTP/2 instead of HTTP/1.1 for this upstream. gRPC requests try
    /// HTTP/2 even if this is `false`.
    pub http2: bool,
    /// The TLS settings for connections to this upstream, or `None` for unencrypted connections.
    pub tls: Option<Arc<ClientTls>>,
}

/// One server of an upstream, usually a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The address to connect to.
    pub address: Address,
    /// The name of the pod, or an empty string if the endpoint is not a pod.
    pub pod: String,
}

/// The address of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Address {
    /// An IP address and port.
    Ip(SocketAddr),
    /// A host name and a port. The name is resolved again for each new connection.
    Name(Arc<str>, u16),
}

impl Upstream {
    /// Parses an `http` or `https` URL. Returns an [`Upstream`] that describes the URL's server,
    /// and a string with the URL's path and query. The `name` of the `Upstream` is the URL's host
    /// and port.
    ///
    /// If `ca_pem` is given, its CA certificates are trusted instead of those of the operating
    /// system.
    pub fn from_url(url: &str, ca_pem: Option<Vec<u8>>) -> ConfigResult<(Self, String)> {
        let not_a_url = || invalid!("{url:?} is not an http or https URL");
        let uri: http::Uri = url.parse().map_err(|_| not_a_url())?;
        let authority = uri
            .authority()
            .filter(|authority| !authority.as_str().contains(['@', '$']))
            .ok_or_else(not_a_url)?;
        let host = authority.host().trim_matches(['[', ']']);
        let (default_port, tls) = match uri.scheme_str() {
            Some("http") if ca_pem.is_some() => {
                return Err(invalid!("a CA is set, but {url:?} is not an https URL"));
            }
            Some("http") => (80, None),
            Some("https") => {
                let trust = ca_pem.map_or(Trust::System, Trust::Pem);
                (443, Some(ClientTls::new(host, trust, Vec::new(), None)?))
            }
            _ => return Err(not_a_url()),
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
