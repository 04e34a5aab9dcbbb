//! The metrics port, open to all, and the admin port behind mutual TLS.
//!
//! Only a master may read statistics and taps, and only the mesh's other processes may use the
//! shared rate limits. Each port has its own limit of connections.

use std::collections::VecDeque;
use std::convert::Infallible;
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
use skiff_api::mesh::{self, ADMIN_PORT, METRICS_PORT};
use skiff_gateway::server::Proxy;
use skiff_http::{Executor, Stream};
use skiff_observability::mesh::tap::Filter;
use skiff_panics::{Work, guard, spawn_blocking};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::{Telemetry, prometheus};

/// Connections without an identity. A new one displaces the oldest, so that idle ones lock
/// nobody out.
const MAX_STRANGERS: usize = 128;
/// For a handshake, and for a whole connection to the metrics port.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The kernel does not announce that a port is free again.
const BIND_PAUSE: Duration = Duration::from_millis(500);
const MAX_BODY_BYTES: usize = 64 << 10;
const JSON: &str = "application/json";

#[derive(Clone)]
pub(crate) struct Port {
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) proxy: Arc<Proxy>,
    /// Absent on the metrics port.
    pub(crate) tls: Option<Arc<ServerConfig>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Caller {
    Anyone,
    Master,
    Process,
}

/// A page of metrics may take megabytes, so few exist at a time.
struct Page {
    text: String,
    _permit: SemaphorePermit<'static>,
}

impl Telemetry {
    /// Serves both ports until the future is dropped. Waits for a predecessor to free them.
    pub async fn serve(
        self: Arc<Self>,
        addresses: Vec<IpAddr>,
        tls: Arc<ServerConfig>,
        proxy: Arc<Proxy>,
    ) {
        let mut ports = Vec::new();
        for ip in addresses {
            for (number, tls) in [(METRICS_PORT, None), (ADMIN_PORT, Some(tls.clone()))] {
                let port = Port { telemetry: self.clone(), proxy: proxy.clone(), tls };
                ports.push(async move { port.accept(bind((ip, number).into()).await).await });
            }
        }
        join_all(ports).await;
        std::future::pending().await
    }
}

async fn bind(address: SocketAddr) -> TcpListener {
    let mut is_first = true;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) if std::mem::take(&mut is_first) => {
                tracing::info!(%address, %error, "waiting for the port");
            }
            Err(_) => sleep(BIND_PAUSE).await,
        }
    }
}

impl Port {
    pub(crate) async fn accept(self, listener: TcpListener) {
        let mut strangers = JoinSet::new();
        let mut known = JoinSet::new();
        let mut by_age = VecDeque::<AbortHandle>::new();
        let name = || "a connection for telemetry".to_owned();
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let Ok((stream, _)) = accepted else {
                        sleep(BIND_PAUSE).await;
                        continue;
                    };
                    by_age.retain(|task| !task.is_finished());
                    let greeting = timeout(TIMEOUT, self.clone().greet(stream));
                    by_age.push_front(strangers.spawn(guard(Work::Connection, name, greeting)));
                    by_age.drain(MAX_STRANGERS.min(by_age.len())..).for_each(|task| task.abort());
                }
                Some(greeted) = strangers.join_next() => {
                    if let Ok(Ok(Ok(Some((stream, caller))))) = greeted {
                        known.spawn(guard(Work::Connection, name, self.clone().http(stream, caller)));
                    }
                }
                Some(_) = known.join_next() => {}
            }
        }
    }

    /// Answers a connection to the metrics port, or identifies a caller of the admin port.
    async fn greet(self, stream: TcpStream) -> Option<(Box<dyn Stream>, Caller)> {
        stream.set_nodelay(true).ok()?;
        let Some(tls) = self.tls.clone() else {
            self.http(Box::new(stream), Caller::Anyone).await;
            return None;
        };
        let stream = TlsAcceptor::from(tls).accept(stream).await.ok()?;
        let leaf = stream.get_ref().1.peer_certificates()?.first()?;
        let caller = match skiff_gateway::table::spiffe_id(leaf)? {
            id if id == skiff_api::mesh::MASTER => Caller::Master,
            id if id == mesh::spiffe_id(mesh::NAMESPACE, mesh::NAME) => Caller::Process,
            _ => return None,
        };
        Some((Box::new(stream), caller))
    }

    async fn http(self, stream: Box<dyn Stream>, caller: Caller) {
        let service = hyper::service::service_fn(move |request| {
            let answer = self.clone().answer(caller, request);
            async move {
                let mut response = Response::new(Body::empty());
                if let Some((kind, body)) = answer.await {
                    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
                    *response.body_mut() = body;
                } else {
                    *response.status_mut() = StatusCode::NOT_FOUND;
                }
                Ok::<_, Infallible>(response)
            }
        });
        let mut server = auto::Builder::new(Executor(Work::Connection));
        server.http1().keep_alive(false).max_buf_size(MAX_BODY_BYTES);
        server.http2().timer(TokioTimer::new()).keep_alive_interval(skiff_http::IDLE);
        let server = if caller == Caller::Process { server } else { server.http1_only() };
        if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
            tracing::debug!(%error, "a connection for telemetry has failed");
        }
    }

    async fn answer(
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
            (_, "/metrics") => (skiff_metrics::CONTENT_TYPE, metrics(telemetry).await?.into()),
            (Caller::Master, "/stats") => {
                let window = Duration::from_secs(parameter("window").parse().ok()?);
                let all = telemetry.series.recent(&parameter("namespace"), window, Instant::now());
                (JSON, serde_json::to_vec(&all).ok()?.into())
            }
            (Caller::Master, "/tap") => {
                let tap = telemetry.taps.open(Filter::new(&parameter));
                let lines =
                    futures::stream::unfold(tap, |tap| async { Some((tap.next().await, tap)) });
                (JSON, Body::from_stream(lines))
            }
            (Caller::Process, path) => {
                let body = axum::body::to_bytes(Body::new(body), MAX_BODY_BYTES).await.ok()?;
                (JSON, self.proxy.answer_peer(path, &body)?.into())
            }
            _ => return None,
        })
    }
}

async fn metrics(telemetry: Arc<Telemetry>) -> Option<Bytes> {
    static PAGES: Semaphore = Semaphore::const_new(2);
    let permit = PAGES.acquire().await.ok()?;
    let render = move || {
        let text = prometheus::render(&telemetry.series, telemetry.spans.dropped.load(Relaxed));
        Bytes::from_owner(Page { text, _permit: permit })
    };
    spawn_blocking(Work::Connection, "the mesh's metrics", render).await.ok()
}

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}
