//! Keeps connections to agents open between the polls of open dashboards and watched traces. A TLS
//! handshake costs much more than one of these small requests.
//!
//! An agent closes a connection that has been unused for some seconds. So no connection stays open
//! while nobody is observing.

use std::error::Error as _;
use std::io;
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
        let url = format!("https://{}{path}", agent.node);
        let request = Request::get(url).body(Body::empty()).map_err(internal)?;
        self.0.request(request).await.map_err(|error| match error.source() {
            // The connector's error already names the node and the cause.
            Some(cause) if error.is_connect() => ApiError::internal(cause.to_string()),
            Some(cause) => agent.unreachable("request", &cause),
            None => agent.unreachable("request", &error),
        })
    }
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
