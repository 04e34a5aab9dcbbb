//! Sends HTTPS requests from a master to webhooks and aggregated API servers.
//!
//! A master cannot reach the pod network directly. So a connection to a Service passes through the
//! agent on the node of a ready endpoint (see the module `dial`). TLS is still end to end between
//! the master and the server in the pod (see the module `trust`). A server that is configured with
//! a URL is called directly.
//!
//! Connections are kept open. They are shared by all callers that use the same server and trust the
//! same certificates. Redirects are not followed.
//!
//! An error says which hop of the connection has failed. If Kubernetes' client has an equivalent
//! error, the wording is the same.

mod dial;
mod trust;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Uri, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use parking_lot::Mutex;
use serde_json::Value;
use skiff_http::{IDLE, Pool};

use crate::pki::tls::CurrentCertificate;
use crate::stored::Objects;
use dial::{ConnectError, Connector};
pub(crate) use trust::TrustedAuthorities;

/// The maximum size, in bytes, of a response that is read completely into memory.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// The address of a webhook or an aggregated API server, and the TLS settings for connecting to it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ServerConfig {
    pub(crate) address: ServerAddress,
    pub(crate) trust: TrustedAuthorities,
    /// Whether the API server presents its front-proxy certificate as a client certificate.
    pub(crate) front_proxy: bool,
}

/// The address of a webhook or an aggregated API server.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum ServerAddress {
    /// A port of a Service in the cluster.
    Service { namespace: String, name: String, port: u16 },
    /// The host and the port from a URL.
    Host { host: String, port: u16 },
}

impl ServerAddress {
    /// Returns the host and the port as they appear in a URL.
    pub(crate) fn authority(&self) -> String {
        match self {
            Self::Service { port, .. } => format!("{}:{port}", self.host_name()),
            Self::Host { host, port: 443 } => host.clone(),
            Self::Host { host, port } => format!("{host}:{port}"),
        }
    }

    /// Returns the host name that the server's certificate must be valid for.
    fn host_name(&self) -> String {
        match self {
            Self::Service { namespace, name, .. } => format!("{name}.{namespace}.svc"),
            Self::Host { host, .. } => host.clone(),
        }
    }
}

/// Creates one client for each webhook or aggregated API server, and caches the clients so that
/// their connections are shared.
pub(crate) struct ServiceClient {
    dialer: Arc<dial::Dialer>,
    front_proxy: Arc<CurrentCertificate>,
    /// The cached client for each server, and the time when the client was last requested.
    clients: Mutex<HashMap<ServerConfig, (Arc<HttpsClient>, Instant)>>,
}

/// An HTTPS client for one webhook or aggregated API server.
pub(crate) struct HttpsClient {
    authority: String,
    http: Pool<Connector, Body>,
}

/// An error in the configuration of a server, which makes it impossible to create a client.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(crate) enum ServerConfigError {
    #[error("Unparsable URL: {0}")]
    Url(String),
    #[error("the URL {0:?} has no host")]
    NoHost(String),
    #[error("webhook configuration must have either service or URL")]
    NoServer,
    #[error("{0:?} is not a valid host name for a certificate")]
    HostName(String),
    #[error("unable to load root certificates: unable to parse bytes as PEM block")]
    Bundle,
}

/// The reason why a webhook's response to an AdmissionReview or a ConversionReview is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidWebhookResponse {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("expected response.uid={expected:?}, got {got:?}")]
    Uid { expected: String, got: String },
    /// The response is valid JSON, but its content is not allowed, for example because a required
    /// field is missing. The text uses the wording of Kubernetes.
    #[error("{0}")]
    Rule(String),
}

/// The error for a response body that was interrupted or is too long.
#[derive(Debug, thiserror::Error)]
#[error("the server's response could not be read: {0}")]
pub(crate) struct BodyError(tower::BoxError);

/// The error for a request that got no usable response. Its text begins with the HTTP method and
/// the URL.
#[derive(Debug, thiserror::Error)]
#[error("{method} \"{url}\": {why}")]
pub(crate) struct CallError {
    method: &'static str,
    url: String,
    why: String,
    /// Whether the connection was closed before a response arrived. This happens to a pooled
    /// connection when its server restarts.
    is_connection_lost: bool,
}

impl ServiceClient {
    /// Creates the client. `agents` is the TLS configuration for connections to agents (see
    /// [`crate::pki::Pki::agent_client_config`]). If a Service has several endpoints, an endpoint
    /// on the machine with the address `local` is preferred.
    pub(crate) fn new(
        objects: Objects,
        agents: Arc<rustls::ClientConfig>,
        front_proxy: Arc<CurrentCertificate>,
        local: IpAddr,
    ) -> Self {
        let dialer = Arc::new(dial::Dialer { objects, agents, local });
        Self { dialer, front_proxy, clients: Mutex::default() }
    }

    /// Returns the cached client for a server, or creates a new client. Fails if the server's CA
    /// bundle contains no certificate.
    pub(crate) fn client_for_server(
        &self,
        server: &ServerConfig,
    ) -> Result<Arc<HttpsClient>, ServerConfigError> {
        let mut clients = self.clients.lock();
        if let Some((client, last_requested)) = clients.get_mut(server) {
            *last_requested = Instant::now();
            return Ok(Arc::clone(client));
        }
        clients.retain(|_, (client, last_requested)| {
            Arc::strong_count(client) > 1 || last_requested.elapsed() < IDLE
        });
        let identity = server.front_proxy.then(|| Arc::clone(&self.front_proxy));
        let tls = trust::tls_client_config(&server.trust, identity)?;
        let dialer = Arc::clone(&self.dialer);
        let connector =
            Connector::new(dialer, server.address.clone(), server.address.host_name(), tls)?;
        let http = skiff_http::pool(connector, usize::MAX);
        let client = Arc::new(HttpsClient { authority: server.address.authority(), http });
        clients.insert(server.clone(), (Arc::clone(&client), Instant::now()));
        Ok(client)
    }
}

impl HttpsClient {
    /// Sends a request to `path`, which may include a query. This method has no time-out while it
    /// waits for the response headers.
    pub(crate) async fn send(
        &self,
        mut request: Request<Body>,
        path: &str,
    ) -> Result<Response<Incoming>, CallError> {
        let method = request.method().clone();
        let url = format!("https://{}{path}", self.authority);
        let uri = url.parse().map_err(|_| CallError::new(&method, &url, "the URL is not valid"))?;
        *request.uri_mut() = uri;
        *request.version_mut() = http::Version::HTTP_11;
        let answered = self.http.request(request).await;
        answered.map_err(|error| {
            let is_connection_lost = !error.is_connect();
            CallError {
                is_connection_lost,
                ..CallError::new(&method, &url, describe_root_cause(&error))
            }
        })
    }

    /// Posts a review to a webhook and reads the response, all within the time `limit`. If the
    /// connection is lost, the review is sent once more, because reviews are safe to repeat.
    pub(crate) async fn post_review(
        &self,
        path: &str,
        body: &Value,
        limit: Duration,
    ) -> Result<Value, CallError> {
        // Tell the webhook in the query how much time it has.
        let path = format!("{path}?timeout={}s", limit.as_secs());
        let fail = |why: String| {
            CallError::new(&Method::POST, &format!("https://{}{path}", self.authority), why)
        };
        let body = Bytes::from(body.to_string());
        let request = || {
            let request = Request::post("/")
                .header(header::CONTENT_TYPE, "application/json")
                .header(header::ACCEPT, "application/json")
                .header(header::USER_AGENT, "kube-apiserver-admission")
                .body(Body::from(body.clone()));
            request.map_err(|error| fail(error.to_string()))
        };
        let call = async {
            let response = match self.send(request()?, &path).await {
                Err(error) if error.is_connection_lost => self.send(request()?, &path).await?,
                response => response?,
            };
            let status = response.status();
            let location = response.headers().get(header::LOCATION);
            if status.is_redirection() {
                let destination =
                    location.and_then(|destination| destination.to_str().ok()).unwrap_or("nowhere");
                return Err(fail(format!("{status} to {destination}: redirects are not followed")));
            }
            let body = read_limited_body(response.into_body())
                .await
                .map_err(|error| fail(error.to_string()))?;
            match status.is_success() {
                true => skiff_text::json::read(&body)
                    .map_err(|error| fail(format!("the response is not valid JSON: {error}"))),
                false => Err(fail(describe_error_response(status, &body))),
            }
        };
        let done = tokio::time::timeout(limit, call).await;
        done.unwrap_or_else(|_| Err(fail("context deadline exceeded".to_owned())))
    }
}

impl CallError {
    fn new(method: &Method, url: &str, why: impl Into<String>) -> Self {
        // Spell the method as Go's HTTP client does, because people search the web for such error
        // texts.
        let method = match *method {
            Method::GET => "Get",
            Method::POST => "Post",
            Method::PUT => "Put",
            Method::PATCH => "Patch",
            Method::DELETE => "Delete",
            _ => "Send",
        };
        Self { method, url: url.to_owned(), why: why.into(), is_connection_lost: false }
    }
}

/// Parses a webhook's `clientConfig`, which specifies either a URL or a Service. Returns the server
/// and the URL path.
pub(crate) fn parse_client_config(
    config: &Value,
) -> Result<(ServerConfig, String), ServerConfigError> {
    let trust = TrustedAuthorities::from_ca_bundle(&config["caBundle"]);
    let (address, path) = match config["url"].as_str() {
        Some(url) => {
            let uri =
                url.parse::<Uri>().map_err(|error| ServerConfigError::Url(error.to_string()))?;
            let host = uri.host().ok_or_else(|| ServerConfigError::NoHost(url.into()))?;
            let port = uri.port_u16().unwrap_or(443);
            (ServerAddress::Host { host: host.to_owned(), port }, uri.path().to_owned())
        }
        None => {
            let service = &config["service"];
            let text = |field: &str| service[field].as_str().unwrap_or_default().to_owned();
            let port = service["port"].as_u64().and_then(|port| u16::try_from(port).ok());
            let namespace = text("namespace");
            let name = text("name");
            if name.is_empty() {
                return Err(ServerConfigError::NoServer);
            }
            let path = Some(text("path")).filter(|path| !path.is_empty());
            let address = ServerAddress::Service { namespace, name, port: port.unwrap_or(443) };
            (address, path.unwrap_or_else(|| "/".to_owned()))
        }
    };
    // Collapse repeated slashes, as client-go does. Otherwise a Go server would respond with a
    // redirect.
    let mut path = Vec::from_iter(path.chars());
    path.dedup_by(|next, last| (*last, *next) == ('/', '/'));
    Ok((ServerConfig { address, trust, front_proxy: false }, String::from_iter(path)))
}

/// Reads the whole body of a response. Fails if the body is larger than the limit.
pub(crate) async fn read_limited_body(body: Incoming) -> Result<Bytes, BodyError> {
    let limited = http_body_util::Limited::new(body, MAX_RESPONSE_BYTES);
    Ok(limited.collect().await.map_err(BodyError)?.to_bytes())
}

/// Describes an error response. The text is the message of a `Status` object, or else the beginning
/// of the body.
fn describe_error_response(status: StatusCode, body: &[u8]) -> String {
    let object: Option<Value> = skiff_text::json::read(body).ok();
    let message = object.as_ref().and_then(|object| object["message"].as_str());
    if let Some(message) = message {
        return message.to_owned();
    }
    let text = String::from_utf8_lossy(&body[..body.len().min(512)]);
    match (status, text.trim()) {
        (StatusCode::NOT_FOUND, _) => "the server could not find the requested resource".to_owned(),
        (_, "") => format!("the server answered {status}"),
        (_, text) => format!("the server answered {status}: {text}"),
    }
}

/// Describes the root cause of a failed request. If the connection could not be opened, the text
/// says which step of connecting has failed. Otherwise it is the error of the HTTP library.
fn describe_root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        if let Some(hop) = source.downcast_ref::<ConnectError>() {
            return hop.to_string();
        }
        last = source;
    }
    last.to_string()
}

#[cfg(test)]
impl ServiceClient {
    /// Creates a client for tests that never call a Service.
    pub(crate) fn for_tests(objects: Objects) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = crate::pki::PkiConfig {
            data_dir: dir.path().to_owned(),
            advertise: IpAddr::from([127, 0, 0, 1]),
            service_ip: IpAddr::from([10, 96, 0, 1]),
            cluster_domain: "cluster.local".to_owned(),
            names: Vec::new(),
        };
        let pki = crate::pki::Pki::open(config, &[]).unwrap();
        let agents = pki.agent_client_config().unwrap();
        Self::new(objects, agents, Arc::clone(pki.front_proxy()), IpAddr::from([127, 0, 0, 1]))
    }
}
