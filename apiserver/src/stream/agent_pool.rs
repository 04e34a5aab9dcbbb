//! Keeps connections to agents open between the polls of open dashboards and watched traces. A TLS
//! handshake costs much more than one of these small requests.
//!
//! An agent closes a connection that has been unused for some seconds. So no connection stays open
//! while nobody is observing.

use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use futures::future::BoxFuture;
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use skiff_http::Pool;

use super::agent_connection::Agent;
use super::tls_connection::TlsConnection;
use crate::error::{ApiError, internal};
use crate::stored::Objects;

/// One poll sends up to this many requests to a node at the same time.
const MAX_IDLE_CONNECTIONS_PER_NODE: usize = 3;

/// An HTTP client that reuses its connections to agents. The host in its URLs is a node's name.
pub(super) struct AgentPool(Pool<AgentConnector, Body>);

impl AgentPool {
    pub(super) fn new(objects: Objects, tls: Arc<rustls::ClientConfig>) -> Self {
        let connector = AgentConnector { objects, tls };
        Self(skiff_http::limited_pool(connector, MAX_IDLE_CONNECTIONS_PER_NODE))
    }

    /// Sends a GET request for `path` to `agent`. The caller must limit the wait for the response.
    pub(super) async fn get(
        &self,
        agent: &Agent,
        path: &str,
    ) -> Result<Response<Incoming>, ApiError> {
        let url = url_of(&agent.node, agent.address, path);
        let request = Request::get(url).body(Body::empty()).map_err(internal)?;
        self.0.request(request).await.map_err(|error| match error.source() {
            // The connector's error already names the node and the cause.
            Some(cause) if error.is_connect() => ApiError::internal(cause.to_string()),
            Some(cause) => agent.unreachable("request", &cause),
            None => agent.unreachable("request", &error),
        })
    }
}

/// Returns the URL of `path` on a node's agent.
///
/// The pool reuses a connection only for URLs with the same user name and host. The user name is
/// never sent, and contains the node's address. So if another machine takes over the node's name, the
/// connections to the old machine are not used any more.
fn url_of(node: &str, address: SocketAddr, path: &str) -> String {
    let user_name = address.to_string().replace([':', '[', ']'], "-");
    format!("https://{user_name}@{node}{path}")
}

#[derive(Clone)]
struct AgentConnector {
    objects: Objects,
    tls: Arc<rustls::ClientConfig>,
}

impl AgentConnector {
    async fn connect(self, url: Uri) -> Result<TlsConnection, ApiError> {
        let agent = Agent::for_node(&self.objects, url.host().unwrap_or_default())?;
        agent.dial(&self.tls).await.map(TlsConnection::new)
    }
}

impl tower::Service<Uri> for AgentConnector {
    type Response = TlsConnection;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TlsConnection>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connecting = self.clone().connect(url);
        Box::pin(async move {
            connecting.await.map_err(|error| io::Error::other(error.internal_cause().to_owned()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_of_a_node_has_its_own_connections() {
        let addresses = ["192.0.2.1:10250", "192.0.2.2:10250", "[2001:db8::1]:10250"];
        let urls: [Uri; 3] = addresses
            .map(|address| url_of("node-1", address.parse().unwrap(), "/a?b").parse().unwrap());
        for url in &urls {
            assert_eq!((url.host(), url.port_u16(), url.path()), (Some("node-1"), None, "/a"));
            let sharing = urls.iter().filter(|other| other.authority() == url.authority());
            assert_eq!(sharing.count(), 1, "{url}");
        }
    }
}
