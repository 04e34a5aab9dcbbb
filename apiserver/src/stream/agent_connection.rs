//! Connects to agents over mutual TLS. A connection carries one request, and becomes a tunnel if
//! that request is upgraded. Only `agent_pool` reuses connections.
//!
//! An agent's address is taken from its Node object, unless the agent runs in this process.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::body::Body;
use http::{HeaderMap, HeaderName, Request, Response, StatusCode, Uri, header};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use skiff_http::{Stream, TlsStream};
use skiff_util::ip::Family;
use tokio::net::{TcpSocket, TcpStream};

use crate::error::{ApiError, internal};
use crate::stored::Objects;

/// The timeout for the TCP connection and the TLS handshake together.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time to wait for the headers of an agent's response.
const RESPONSE_HEADERS_TIMEOUT: Duration = Duration::from_secs(30);
/// After a client has disconnected, the agent gets this much time to read the client's remaining
/// input.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// The buffer size in bytes for each direction of a tunnel.
pub(super) const TUNNEL_BUFFER_BYTES: usize = 32 << 10;
const DEFAULT_AGENT_PORT: u16 = 10250;

/// The headers that are forwarded in a connection upgrade. Other headers are dropped, so that the
/// client's credentials never reach the agent.
const UPGRADE_HEADERS: [HeaderName; 7] = [
    header::CONNECTION,
    header::UPGRADE,
    header::SEC_WEBSOCKET_KEY,
    header::SEC_WEBSOCKET_VERSION,
    header::SEC_WEBSOCKET_PROTOCOL,
    header::SEC_WEBSOCKET_ACCEPT,
    HeaderName::from_static("x-stream-protocol-version"),
];
const ACCEPTED_VERSIONS: HeaderName =
    HeaderName::from_static("x-accepted-stream-protocol-versions");

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Agent {
    pub(super) node: String,
    pub(super) address: SocketAddr,
    /// Whether the agent runs in the same process as this API server.
    is_in_this_process: bool,
    /// Whether the node runs Kubernetes' kubelet instead of Skiff's agent.
    pub(super) is_kubelet: bool,
    /// The time that the node gets to accept a TCP connection.
    pub(super) connect_timeout: Duration,
}

impl Agent {
    pub(super) fn for_node(objects: &Objects, node: &str) -> Result<Self, ApiError> {
        let object = objects
            .get_shared("", "nodes", "", node)
            .ok_or_else(|| ApiError::not_found("", "nodes", node))?;
        let address = agent_address(&object).ok_or_else(|| {
            ApiError::unavailable(format!("node {node} has not reported an address yet"))
        })?;
        let version = object["status"]["nodeInfo"]["kubeletVersion"].as_str().unwrap_or_default();
        let is_kubelet = skiff_api::node::is_version_of_kubelet(version);
        let is_in_this_process = objects.own_node.get().is_some_and(|own_node| own_node == node);
        Ok(Self {
            node: node.to_owned(),
            address,
            is_in_this_process,
            is_kubelet,
            connect_timeout: DIAL_TIMEOUT,
        })
    }

    async fn connect(&self) -> std::io::Result<TcpStream> {
        if self.is_in_this_process {
            let socket = TcpSocket::new_v4()?;
            let private = Family::V4.private();
            socket.bind((private, 0).into())?;
            if let Ok(stream) = socket.connect((private, self.port()).into()).await {
                return Ok(stream);
            }
        }
        let connecting = TcpStream::connect(self.address);
        match tokio::time::timeout(self.connect_timeout, connecting).await {
            Ok(connected) => connected,
            Err(_) => Err(std::io::ErrorKind::TimedOut.into()),
        }
    }

    /// Logs that the step `what` of a request to the agent has failed, and returns the error.
    pub(super) fn unreachable(&self, what: &str, error: &dyn std::fmt::Display) -> ApiError {
        tracing::info!(node = self.node, address = %self.address, %error, "cannot reach an agent");
        ApiError::internal(format!("cannot reach the agent of node {}: {what}: {error}", self.node))
    }

    /// Opens a TLS connection to the agent.
    pub(super) async fn dial(
        &self,
        tls: &Arc<rustls::ClientConfig>,
    ) -> Result<TlsStream<Box<dyn Stream>>, ApiError> {
        // Verify the agent's certificate against the node's name. This rejects another machine that
        // has taken over the node's address.
        let name = skiff_http::server_name(&self.node).map_err(|error| {
            self.unreachable("the node's name is not a valid host name", &error)
        })?;
        let dial = async {
            let stream = self.connect().await?;
            stream.set_nodelay(true)?;
            let stream: Box<dyn Stream> = Box::new(stream);
            skiff_http::connect_tls(Arc::clone(tls), name, stream).await
        };
        tokio::time::timeout(DIAL_TIMEOUT, dial)
            .await
            .map_err(|_| self.unreachable("dial", &"timed out"))?
            .map_err(|error| match skiff_http::HandshakeFailure::of(&error) {
                skiff_http::HandshakeFailure::Certificate(
                    rustls::CertificateError::NotValidForNameContext { .. },
                ) => self.unreachable(
                    "another node has the same address; give each node its own address with \
                     --node-ip",
                    &error,
                ),
                skiff_http::HandshakeFailure::Certificate(_) if self.is_kubelet => self
                    .unreachable(
                        "the node's kubelet needs a certificate from the cluster; set \
                         serverTLSBootstrap: true in the kubelet's configuration",
                        &error,
                    ),
                _ => self.unreachable("dial", &error),
            })
    }

    /// Sends one request to the agent on a new connection. Redirects are not followed.
    pub(super) async fn send(
        &self,
        tls: &Arc<rustls::ClientConfig>,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, ApiError> {
        let stream = self.dial(tls).await?;
        crate::request::id::propagate_request_id(request.headers_mut());
        if let Ok(host) = header::HeaderValue::from_str(&self.node) {
            request.headers_mut().insert(header::HOST, host);
        }
        tokio::time::timeout(RESPONSE_HEADERS_TIMEOUT, skiff_http::send_once(stream, request))
            .await
            .map_err(|_| self.unreachable("request", &"timed out while waiting for the response"))?
            .map_err(|error| self.unreachable("request", &error))
    }

    /// The port that the agent listens on.
    pub(super) fn port(&self) -> u16 {
        self.address.port()
    }

    /// Connects to a port of a pod on the agent's node.
    pub(super) async fn dial_pod(
        &self,
        tls: &Arc<rustls::ClientConfig>,
        namespace: &str,
        pod: &str,
        port: u16,
    ) -> Result<TokioIo<hyper::upgrade::Upgraded>, ApiError> {
        let request = Request::builder()
            .uri(format!("/podConnections/{namespace}/{pod}/{port}"))
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, "tcp")
            .body(Body::empty())
            .map_err(internal)?;
        self.send_upgrade_request(tls, request).await
    }

    /// Sends an upgrade request to the agent, and returns the upgraded connection.
    pub(super) async fn send_upgrade_request(
        &self,
        tls: &Arc<rustls::ClientConfig>,
        request: Request<Body>,
    ) -> Result<TokioIo<hyper::upgrade::Upgraded>, ApiError> {
        let mut response = self.send(tls, request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(super::agent_response_to_error(response).await);
        }
        let upgraded = hyper::upgrade::on(&mut response).await;
        upgraded.map(TokioIo::new).map_err(internal)
    }

    /// Forwards a client's request to `path` on the agent, and returns the agent's response.
    pub(super) async fn forward(
        &self,
        tls: &Arc<rustls::ClientConfig>,
        request: Request<Body>,
        path: &str,
    ) -> Result<Response<Body>, ApiError> {
        let response = self.send(tls, super::proxy::forwarded_request(request, path)?).await?;
        Ok(super::proxy::forwarded_response(response))
    }
}

/// Reads the address of a node's agent from the Node's status.
fn agent_address(node: &Value) -> Option<SocketAddr> {
    let addresses = node["status"]["addresses"].as_array()?;
    let find_ip = |kind: &str| {
        let mut matching = addresses.iter().filter(|address| address["type"] == kind);
        matching.find_map(|address| address["address"].as_str()?.parse().ok())
    };
    let ip = find_ip("InternalIP").or_else(|| find_ip("ExternalIP"))?;
    let port = node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64();
    let port = port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0);
    Some(SocketAddr::new(ip, port.unwrap_or(DEFAULT_AGENT_PORT)))
}

/// Returns whether the headers request a connection upgrade, for example to WebSocket or SPDY.
pub(crate) fn is_upgrade(headers: &HeaderMap) -> bool {
    let connection = headers.get_all(header::CONNECTION).iter();
    let has_upgrade_token = connection
        .filter_map(|value| value.to_str().ok())
        .any(|value| value.split(',').any(|token| token.trim().eq_ignore_ascii_case("upgrade")));
    has_upgrade_token && headers.contains_key(header::UPGRADE)
}

/// Builds the upgrade request for `path` on the agent. Of the client's headers, only the upgrade
/// headers are copied.
pub(super) fn build_upgrade_request(
    request: &Request<Body>,
    path: &str,
) -> Result<Request<Body>, ApiError> {
    let uri: Uri =
        path.parse().map_err(|_| ApiError::bad_request("the request's query is not valid"))?;
    let mut forwarded = Request::new(Body::empty());
    *forwarded.method_mut() = request.method().clone();
    *forwarded.uri_mut() = uri;
    *forwarded.headers_mut() = copy_upgrade_headers(request.headers());
    Ok(forwarded)
}

/// Returns a copy of only those headers that belong to a connection upgrade.
pub(super) fn copy_upgrade_headers(headers: &HeaderMap) -> HeaderMap {
    let mut copied = HeaderMap::new();
    for name in UPGRADE_HEADERS.iter().chain([&ACCEPTED_VERSIONS]) {
        for value in headers.get_all(name) {
            copied.append(name.clone(), value.clone());
        }
    }
    copied
}

/// What the API server knows about the bytes in a tunnel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// The bytes are WebSocket frames.
    WebSocket,
    /// The bytes are copied without being looked at.
    Opaque,
}

/// Copies bytes between the client and the agent until one of them closes its connection.
pub(super) async fn run_tunnel(
    client: hyper::upgrade::OnUpgrade,
    agent: hyper::upgrade::OnUpgrade,
    framing: Framing,
) {
    let (client, agent) = match tokio::try_join!(client, agent) {
        Ok(both) => both,
        Err(error) => {
            return tracing::debug!(
                %error,
                "cannot upgrade the connections for a tunnel between an API client and a node's \
                 agent"
            );
        }
    };
    let mut client: Box<dyn Stream> = Box::new(TokioIo::new(client));
    if framing == Framing::WebSocket {
        client = Box::new(skiff_http::websocket::Framed::new(client));
    }
    let mut agent = TokioIo::new(agent);
    skiff_client::tunnel(client, &mut agent, TUNNEL_BUFFER_BYTES).await;
    if framing == Framing::WebSocket {
        // The last bytes of an upload may still be in the socket to the agent. Keep the socket open
        // until the agent has read them and has closed the connection.
        let _ = tokio::time::timeout(UPLOAD_TIMEOUT, skiff_http::websocket::linger(agent)).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn addresses_come_from_the_node() {
        let node = |kind: &str, port: Value| {
            json!({ "status": {
                "addresses": [{ "type": "Hostname", "address": "n" }, { "type": kind, "address": "192.0.2.1" }],
                "daemonEndpoints": { "kubeletEndpoint": { "Port": port } },
            } })
        };
        let socket_address = |text: &str| Some(text.parse().unwrap());
        assert_eq!(
            agent_address(&node("InternalIP", json!(1234))),
            socket_address("192.0.2.1:1234")
        );
        assert_eq!(
            agent_address(&node("InternalIP", Value::Null)),
            socket_address("192.0.2.1:10250")
        );
        assert_eq!(agent_address(&node("ExternalIP", json!(0))), socket_address("192.0.2.1:10250"));
        assert_eq!(agent_address(&node("Hostname", json!(1))), None);
        assert_eq!(agent_address(&json!({})), None);
    }

    #[test]
    fn credentials_are_not_forwarded() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "Bearer x"),
            ("cookie", "x"),
            ("impersonate-user", "x"),
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "SPDY/3.1"),
            ("x-stream-protocol-version", "v4.channel.k8s.io"),
        ] {
            headers.append(name, value.parse().unwrap());
        }
        assert!(is_upgrade(&headers));
        let copied = copy_upgrade_headers(&headers);
        assert_eq!(copied.len(), 3);
        assert!(!copied.contains_key("authorization"));
        headers.remove("upgrade");
        assert!(!is_upgrade(&headers));
    }
}
