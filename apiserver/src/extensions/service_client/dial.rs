//! Opens connections to webhooks and aggregated API servers, either to an endpoint of a Service or
//! directly to a host.

use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use rand::seq::SliceRandom as _;
use rustls_pki_types::ServerName;
use serde_json::Value;
use skiff_api::untyped::text;
use skiff_http::Stream;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{ServerAddress, ServerConfigError, trust};
use crate::stored::Objects;
use crate::stream::proxy::{DialError, ProxyTarget, is_proxyable, service_targets};
use crate::stream::{MayForwardPorts, TlsConnection};

/// The time-out for connecting to an endpoint if there are further endpoints to try.
const SHORT_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time-out for the TLS handshake. It is also the time-out for connecting to the last address
/// that can be tried. Such an address is a host from a URL, or the last of a Service's endpoints.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of endpoints that are tried for one connection.
const MAX_ENDPOINT_ATTEMPTS: usize = 3;

/// The reason why a connection to a webhook or an aggregated API server could not be opened. The
/// text says which step has failed, such as finding an endpoint, reaching the pod or the TLS
/// handshake.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error("service {0:?} not found")]
    NoService(String),
    #[error("no service port {port} found for service {service:?}")]
    NoPort { service: String, port: u16 },
    #[error("no endpoints available for service {0:?}")]
    NoEndpoints(String),
    /// No endpoint of a Service has accepted the connection. The list describes each attempt.
    #[error("{}", .0.join("; "))]
    Endpoints(Vec<String>),
    #[error("dial tcp {host}:{port}: {}", describe_dial_failure(.error))]
    Host { host: String, port: u16, error: io::Error },
    #[error("{}", trust::describe_handshake_failure(.0))]
    Handshake(io::Error),
    #[error("net/http: TLS handshake timeout")]
    HandshakeTimeout,
}

/// Opens connections to Services and hosts. It finds the endpoints of a Service, and connects to
/// them through the agents of their nodes.
pub(super) struct Dialer {
    pub(super) objects: Objects,
    pub(super) agents: Arc<rustls::ClientConfig>,
    pub(super) local: IpAddr,
}

impl Dialer {
    async fn dial(&self, address: &ServerAddress) -> Result<Box<dyn Stream>, ConnectError> {
        match address {
            ServerAddress::Host { host, port } => dial_host(host, *port).await,
            ServerAddress::Service { namespace, name, port } => {
                let service = self.objects.get("", "services", namespace, name);
                let service = service.ok_or_else(|| ConnectError::NoService(name.clone()))?;
                if service["spec"]["type"] == "ExternalName" {
                    let host = text(&service["spec"]["externalName"]);
                    return dial_host(host, *port).await;
                }
                let targets = self.endpoints_to_try(&service, namespace, *port)?;
                self.dial_first_reachable(&targets, namespace).await
            }
        }
    }

    /// Returns the endpoints of a Service's port, in the order to try them. Endpoints on this
    /// machine come first.
    fn endpoints_to_try(
        &self,
        service: &Value,
        namespace: &str,
        port: u16,
    ) -> Result<Vec<ProxyTarget>, ConnectError> {
        let name = text(&service["metadata"]["name"]);
        let ports = service["spec"]["ports"].as_array().into_iter().flatten();
        if !ports.into_iter().any(|service_port| service_port["port"] == port) {
            return Err(ConnectError::NoPort { service: name.to_owned(), port });
        }
        let slices = self.objects.list("discovery.k8s.io", "endpointslices", namespace);
        let mut targets = service_targets(&slices, service, Some(&port.to_string()));
        targets.retain(|target| is_proxyable(target.address.ip()));
        if targets.is_empty() {
            return Err(ConnectError::NoEndpoints(name.to_owned()));
        }
        targets.shuffle(&mut rand::rng());
        targets.sort_by_key(|target| !self.is_local_endpoint(target));
        targets.truncate(MAX_ENDPOINT_ATTEMPTS);
        Ok(targets)
    }

    /// Whether `target`, an endpoint of a Service, is a pod that runs on the same machine as this
    /// master.
    fn is_local_endpoint(&self, target: &ProxyTarget) -> bool {
        let node =
            target.pod.as_ref().and_then(|(node, _)| self.objects.get("", "nodes", "", node));
        let addresses = node.as_ref().and_then(|node| node["status"]["addresses"].as_array());
        let local = self.local.to_string();
        addresses.into_iter().flatten().any(|address| address["address"] == local)
    }

    async fn dial_first_reachable(
        &self,
        targets: &[ProxyTarget],
        namespace: &str,
    ) -> Result<Box<dyn Stream>, ConnectError> {
        let mut failures = Vec::new();
        for (index, target) in targets.iter().enumerate() {
            let limit =
                if index + 1 < targets.len() { SHORT_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
            let dial = target.dial(&self.objects, &self.agents, namespace, Some(MayForwardPorts));
            let dialled = timeout(limit, dial).await;
            let why = match dialled {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(DialError::Agent(error))) => error.internal_cause().to_owned(),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "timed out".to_owned(),
            };
            let why = with_go_wording(&why);
            let address = target.address;
            failures.push(match &target.pod {
                Some((node, pod)) => {
                    format!("dial tcp {address} (pod {namespace}/{pod} on node {node}): {why}")
                }
                None => format!("dial tcp {address}: {why}"),
            });
        }
        Err(ConnectError::Endpoints(failures))
    }
}

async fn dial_host(host: &str, port: u16) -> Result<Box<dyn Stream>, ConnectError> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let failed = |error| ConnectError::Host { host: host.to_owned(), port, error };
    match timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await {
        Ok(Ok(stream)) => {
            stream.set_nodelay(true).map_err(failed)?;
            Ok(Box::new(stream))
        }
        Ok(Err(error)) => Err(failed(error)),
        Err(_) => Err(failed(io::ErrorKind::TimedOut.into())),
    }
}

fn describe_dial_failure(error: &io::Error) -> String {
    with_go_wording(&error.to_string())
}

/// Replaces the operating system's text for a refused connection with the text of Go's clients.
/// People search the web for Go's text.
fn with_go_wording(why: &str) -> String {
    why.replace("Connection refused (os error 111)", "connect: connection refused")
}

/// Opens the TLS connections for the client of one server.
#[derive(Clone)]
pub(super) struct Connector {
    dialer: Arc<Dialer>,
    address: ServerAddress,
    name: ServerName<'static>,
    tls: Arc<rustls::ClientConfig>,
}

impl Connector {
    pub(super) fn new(
        dialer: Arc<Dialer>,
        address: ServerAddress,
        host: String,
        tls: Arc<rustls::ClientConfig>,
    ) -> Result<Self, ServerConfigError> {
        let name = skiff_http::server_name(&host)
            .map_err(|_| ServerConfigError::HostName(host.clone()))?;
        Ok(Self { dialer, address, name, tls })
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TlsConnection;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<TlsConnection, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    /// Connects to this connector's server. The URL is ignored, because it only repeats the
    /// server's name.
    fn call(&mut self, _: Uri) -> Self::Future {
        let Self { dialer, address, name, tls } = self.clone();
        Box::pin(async move {
            let stream = dialer.dial(&address).await?;
            match timeout(CONNECT_TIMEOUT, skiff_http::connect_tls(tls, name, stream)).await {
                Ok(Ok(stream)) => Ok(TlsConnection::new(stream)),
                Ok(Err(error)) => Err(ConnectError::Handshake(error)),
                Err(_) => Err(ConnectError::HandshakeTimeout),
            }
        })
    }
}
