//! Keeps connections to agents open between the polls of open dashboards and watched traces. A TLS
//! handshake costs much more than one of these small requests.
//!
//! An agent closes a connection that has been unused for some seconds. So no connection stays open
//! while nobody is observing.

use std::collections::HashMap;
use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use futures::future::BoxFuture;
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use parking_lot::Mutex;
use skiff_http::Pool;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::agent_connection::Agent;
use super::tls_connection::TlsConnection;
use crate::error::{ApiError, internal};
use crate::stored::Objects;

/// The reports that one poll requests from a node at the same time.
const REPORTS_PER_NODE: usize = 3;
/// All traces poll at the same moment. Without this limit, each of their logs would need a new
/// connection, and all of them would reach the node's Docker at once.
const CONCURRENT_LOGS_PER_NODE: usize = 2;
/// After this time in the queue, a log is read without a turn. The wait counts against the trace's
/// timeout, so a few slow logs would otherwise hide all other logs of their node.
const MAX_WAIT_FOR_TURN: Duration = Duration::from_secs(1);

/// A request extension for the log that a watched trace reads. The caller limits the time of the
/// whole read.
#[derive(Clone, Copy)]
pub(crate) struct PolledLog;

/// An HTTP client that reuses its connections to agents. The host in its URLs is a node's name.
pub(super) struct AgentPool(Pool<AgentConnector, Body>);

impl AgentPool {
    pub(super) fn new(objects: Objects, tls: Arc<rustls::ClientConfig>) -> Self {
        let connector = AgentConnector { objects, tls };
        let max_idle = REPORTS_PER_NODE + CONCURRENT_LOGS_PER_NODE;
        Self(skiff_http::pool(connector, max_idle))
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

/// The queue of each node whose logs are being read through the pool.
#[derive(Default)]
pub(super) struct LogQueues(Mutex<HashMap<String, Weak<Semaphore>>>);

impl LogQueues {
    /// Waits until few other logs of `node` are being read. Keep the result while reading a log.
    /// Returns `None` if no turn has become free in time. The caller then reads the log anyway.
    pub(super) async fn wait_for_turn(&self, node: &str) -> Option<OwnedSemaphorePermit> {
        let queue = {
            let mut queues = self.0.lock();
            queues.get(node).and_then(Weak::upgrade).unwrap_or_else(|| {
                queues.retain(|_, queue| queue.strong_count() > 0);
                let queue = Arc::new(Semaphore::new(CONCURRENT_LOGS_PER_NODE));
                queues.insert(node.to_owned(), Arc::downgrade(&queue));
                queue
            })
        };
        timeout(MAX_WAIT_FOR_TURN, queue.acquire_owned()).await.ok()?.ok()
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
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn logs_wait_only_for_other_logs_of_their_node() {
        let queues = LogQueues::default();
        let turn = |node| queues.wait_for_turn(node).now_or_never().map(Option::unwrap);
        let mut turns = Vec::from_iter((0..CONCURRENT_LOGS_PER_NODE).map(|_| turn("a").unwrap()));
        assert!(turn("a").is_none());
        assert!(turn("b").is_some());
        turns.pop();
        assert!(turn("a").is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn logs_that_hang_delay_other_logs_only_briefly() {
        let queues = LogQueues::default();
        let mut hanging = Vec::new();
        for _ in 0..CONCURRENT_LOGS_PER_NODE {
            hanging.push(queues.wait_for_turn("a").await.unwrap());
        }
        let turn = timeout(MAX_WAIT_FOR_TURN * 2, queues.wait_for_turn("a")).await;
        assert!(matches!(turn, Ok(None)), "{turn:?}");
        drop(hanging);
    }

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
