//! Serves the mesh proxy's health port, which is open to everyone, and its admin port, which
//! requires mutual TLS. Also offers the metrics to the node's agent, which checks the permissions
//! of their readers.
//!
//! On the admin port, only a master may read traffic statistics and live streams of request events
//! (taps). Only the other mesh proxies may use the shared rate limits. Each port has its own limit
//! on the number of connections.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use futures::future::join_all;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use rustls::ServerConfig;
use skiff_api::gateway::MESH_METRICS_SOCKET;
use skiff_api::mesh::{self, ADMIN_PORT, METRICS_PORT};
use skiff_diagnosis::mesh::tap::Filter;
use skiff_gateway_dataplane::server::{Proxy, offer_report};
use skiff_http::{Executor, Stream};
use skiff_util::panics::{Work, guard, spawn_blocking};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::telemetry::{Telemetry, prometheus};

/// The maximum number of unauthenticated connections to one port. At the limit, a new connection
/// replaces the oldest one, so that idle connections cannot lock other clients out.
const MAX_UNAUTHENTICATED_CONNECTIONS: usize = 128;
/// The time limit for a TLS handshake on the admin port, and for a whole connection to the health
/// port.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(20);
/// The delay before another attempt to bind a port or to accept a connection. Binding has to be
/// retried, because the kernel sends no notification when a port becomes free.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_BODY_BYTES: usize = 64 << 10;
const NOT_SERVED: &str = "the mesh proxy does not serve this path to this client; to read the \
    metrics, request /metrics/mesh from the node's agent";
const JSON: &str = "application/json";

#[derive(Clone)]
pub(crate) struct PortServer {
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) proxy: Arc<Proxy>,
    /// The TLS settings of the admin port, or `None` for the health port.
    pub(crate) tls: Option<Arc<ServerConfig>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Caller {
    Anyone,
    Master,
    MeshProxy,
}

impl Telemetry {
    /// Serves the two ports and the metrics until the future is dropped. If an older mesh
    /// proxy still uses the ports, waits until they are free.
    pub(crate) async fn serve(
        self: Arc<Self>,
        addresses: Vec<IpAddr>,
        tls: Arc<ServerConfig>,
        proxy: Arc<Proxy>,
    ) {
        let mut ports = Vec::new();
        for ip in addresses {
            for (number, tls) in [(METRICS_PORT, None), (ADMIN_PORT, Some(tls.clone()))] {
                let port = PortServer { telemetry: self.clone(), proxy: proxy.clone(), tls };
                ports.push(async move {
                    port.accept_connections(bind_with_retry((ip, number).into()).await).await
                });
            }
        }
        let metrics = offer_report(MESH_METRICS_SOCKET, || render_metrics_page(self.clone()));
        tokio::join!(join_all(ports), metrics);
    }
}

async fn bind_with_retry(address: SocketAddr) -> TcpListener {
    let mut is_first_failure = true;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) if std::mem::take(&mut is_first_failure) => {
                tracing::info!(
                    %address,
                    %error,
                    "cannot bind the health or admin port yet, waiting until it is free"
                );
            }
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

impl PortServer {
    pub(crate) async fn accept_connections(self, listener: TcpListener) {
        let mut unauthenticated = JoinSet::new();
        let mut authenticated = JoinSet::new();
        let mut newest_first = VecDeque::<AbortHandle>::new();
        let name = || "a connection for telemetry".to_owned();
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let Ok((stream, _)) = accepted else {
                        sleep(RETRY_DELAY).await;
                        continue;
                    };
                    newest_first.retain(|task| !task.is_finished());
                    let admission = self.clone().serve_or_authenticate(stream);
                    let admission = timeout(UNAUTHENTICATED_TIMEOUT, admission);
                    let task = unauthenticated.spawn(guard(Work::Connection, name, admission));
                    newest_first.push_front(task);
                    // Close the oldest connections if there are too many.
                    let kept_count = MAX_UNAUTHENTICATED_CONNECTIONS.min(newest_first.len());
                    newest_first.drain(kept_count..).for_each(|task| task.abort());
                }
                Some(result) = unauthenticated.join_next() => {
                    if let Ok(Ok(Ok(Some((stream, caller))))) = result {
                        let serving = self.clone().serve_http(stream, caller);
                        authenticated.spawn(guard(Work::Connection, name, serving));
                    }
                }
                Some(_) = authenticated.join_next() => {}
            }
        }
    }

    /// On the health port, serves the whole connection and returns `None`. On the admin port,
    /// performs the TLS handshake. If the caller is a master or a mesh proxy, it then returns the
    /// stream and the caller.
    async fn serve_or_authenticate(self, stream: TcpStream) -> Option<(Box<dyn Stream>, Caller)> {
        stream.set_nodelay(true).ok()?;
        let Some(tls) = self.tls.clone() else {
            self.serve_http(Box::new(stream), Caller::Anyone).await;
            return None;
        };
        let stream = TlsAcceptor::from(tls).accept(stream).await.ok()?;
        let leaf = stream.get_ref().1.peer_certificates()?.first()?;
        let caller = match skiff_gateway_dataplane::table::spiffe_id(leaf)? {
            id if id == skiff_api::mesh::MASTER => Caller::Master,
            id if id == mesh::spiffe_id(mesh::NAMESPACE, mesh::NAME) => Caller::MeshProxy,
            _ => return None,
        };
        Some((Box::new(stream), caller))
    }

    async fn serve_http(self, stream: Box<dyn Stream>, caller: Caller) {
        let service = hyper::service::service_fn(move |request| {
            let handling = self.clone().handle_request(caller, request);
            async move {
                let mut response = Response::new(Body::empty());
                if let Some((content_type, body)) = handling.await {
                    response
                        .headers_mut()
                        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
                    *response.body_mut() = body;
                } else {
                    *response.status_mut() = StatusCode::NOT_FOUND;
                    *response.body_mut() = NOT_SERVED.into();
                }
                Ok::<_, Infallible>(response)
            }
        });
        let mut server = auto::Builder::new(Executor(Work::Connection));
        server.http1().keep_alive(false).max_buf_size(MAX_BODY_BYTES);
        server.http2().timer(TokioTimer::new()).keep_alive_interval(skiff_http::IDLE);
        let server = if caller == Caller::MeshProxy { server } else { server.http1_only() };
        if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
            tracing::debug!(%error, "a connection to the health or admin port has failed");
        }
    }

    /// Returns the content type and the body of the response, or `None` if the response should be
    /// 404 Not Found.
    async fn handle_request(
        self,
        caller: Caller,
        request: Request<Incoming>,
    ) -> Option<(&'static str, Body)> {
        let (head, body) = request.into_parts();
        let telemetry = self.telemetry;
        let parameter = |name: &str| {
            let mut pairs = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
            pairs.find(|(key, _)| key == name).unwrap_or_default().1.into_owned()
        };
        Some(match (caller, head.uri.path()) {
            (_, "/healthz") => ("text/plain", "ok".into()),
            (Caller::Master, "/stats") => {
                let window = Duration::from_secs(parameter("window").parse().ok()?);
                let series = telemetry.series.recent_traffic_statistics(
                    &parameter("namespace"),
                    window,
                    Instant::now(),
                );
                (JSON, serde_json::to_vec(&series).ok()?.into())
            }
            (Caller::Master, "/tap") => {
                let tap = telemetry.taps.open(Filter::new(&parameter));
                let lines = futures::stream::unfold(tap, |tap| async {
                    Some((tap.next_batch().await, tap))
                });
                (JSON, Body::from_stream(lines))
            }
            (Caller::MeshProxy, path) => {
                let body = axum::body::to_bytes(Body::new(body), MAX_BODY_BYTES).await.ok()?;
                (JSON, self.proxy.answer_peer(path, &body)?.into())
            }
            _ => return None,
        })
    }
}

async fn render_metrics_page(telemetry: Arc<Telemetry>) -> io::Result<Bytes> {
    let render = move || {
        prometheus::render_metrics(&telemetry.series, telemetry.spans.dropped.load(Relaxed))
    };
    let page = spawn_blocking(Work::Connection, "the mesh's metrics", render).await;
    page.map(Bytes::from).map_err(io::Error::other)
}
