//! HTTPS server of the agent: logs, exec, attach and port-forward for the API server,
//! and a public health endpoint.
//!
//! All other paths require the API server's client certificate; users and programs
//! connect through the API server, which authorizes them. There are two exceptions:
//! other nodes fetch images and volumes with their node certificates, and clients with a
//! bearer token can read metrics if the API server allows it ([`token_access`]).
//!
//! [`backend`] provides the node's functions. `exec` runs commands over any transport;
//! `websocket` and [`spdy`] are the transports.

mod anonymous;
pub mod backend;
mod byte_queue;
mod certificate;
pub mod configz;
mod exec;
mod exec_session;
mod exec_spdy;
mod images;
mod logs;
mod master;
mod pod_connection;
mod pod_facts;
mod port_forward;
mod request_log;
mod service_traffic;
mod shared_volumes;
mod sockets;
pub mod spdy;
mod system_logs;
pub mod token_access;
mod upgrade;
mod usage;
mod volume_transfer;
mod volumes;
mod websocket;

use std::{net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use axum::{
    Extension, Json, Router,
    extract::{DefaultBodyLimit, Request, State},
    http::StatusCode,
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{delete, get},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use serde_json::Value;
use skiff_http::Listeners;
use skiff_panics::{Work, guard};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::tls::{self, Caller, CallingNode, ServingCertificate};
use crate::volume::transfer::{Space, Transfers};
use anonymous::{AnonymousConnection, AnonymousConnections};
use backend::{Backend, BackendError};
pub use certificate::Issuer;
use certificate::{Signer, first_certificate, keep_fresh};
use token_access::{ApiReviewer, Verdict};

/// Time-out of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for open streams to end after the agent was stopped.
const GRACE: Duration = Duration::from_secs(1);

type Node = Arc<dyn Backend>;

/// Configuration of the server.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The cluster's CA as PEM, which authenticates clients.
    pub ca_pem: String,
    /// The node name in the server's certificate.
    pub node_name: String,
    /// Directory where the certificate is stored.
    pub data_dir: PathBuf,
    /// The node's addresses, for the certificate.
    pub addresses: Vec<IpAddr>,
}

/// Obtains a serving certificate, serves on `listener` until cancelled, and renews the
/// certificate before it expires. `client` authenticates as the node.
pub async fn run(
    listener: TcpListener,
    settings: Settings,
    client: kube::Client,
    backend: Arc<dyn Backend>,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let space = Space::new(&settings.data_dir, Default::default(), None);
    run_with(listener.into(), settings, client, None, backend, space, cancel).await
}

/// Like [`run`], with the node's own eviction thresholds.
pub(crate) async fn run_with(
    listener: Listeners,
    settings: Settings,
    client: kube::Client,
    issuer: Option<Issuer>,
    backend: Arc<dyn Backend>,
    space: Space,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let signer = issuer.map_or_else(|| Signer::Api(client.clone()), Signer::OwnMaster);
    let Some(identity) = first_certificate(&settings, &signer, &cancel).await? else {
        return Ok(());
    };
    let certificate =
        Arc::new(ServingCertificate::new(&identity.certificate_pem, &identity.key_pem)?);
    let tls = tls::server_config(&settings.ca_pem, Arc::clone(&certificate))?;
    let reviewer = Arc::new(ApiReviewer::new(client.clone(), &settings.node_name));
    let transfers =
        Arc::new(Transfers::new(client.clone(), &settings.node_name, &settings.ca_pem, space));
    let master = master::Master { client: client.clone(), node: settings.node_name.clone() };
    let router = router(backend, reviewer)
        .layer(Extension(master))
        .merge(volume_transfer::router(transfers.clone()));
    tokio::join!(
        serve_routes(listener, tls, router, cancel.clone()),
        cancel.run_until_cancelled(transfers.keep_claims()),
        cancel.run_until_cancelled(keep_fresh(&settings, &signer, &certificate, identity)),
        cancel.run_until_cancelled(skiff_hostnet::packet_counts::expire()),
    );
    Ok(())
}

/// Serves on `listener` until cancelled.
pub async fn serve(
    listener: TcpListener,
    tls: Arc<rustls::ServerConfig>,
    backend: Arc<dyn Backend>,
    reviewer: token_access::Shared,
    cancel: CancellationToken,
) {
    serve_routes(listener.into(), tls, router(backend, reviewer), cancel).await;
}

async fn serve_routes(
    listener: Listeners,
    tls: Arc<rustls::ServerConfig>,
    router: Router,
    cancel: CancellationToken,
) {
    let acceptor = TlsAcceptor::from(tls);
    let anonymous = AnonymousConnections::default();
    let connections = TaskTracker::new();
    loop {
        let (stream, address) = tokio::select! {
            () = cancel.cancelled() => break,
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Usually out of file descriptors: wait until others close.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            },
        };
        let Some(slot) = anonymous.admit(address.ip().to_canonical()) else {
            tracing::debug!(%address, "too many connections without a certificate");
            continue;
        };
        let acceptor = acceptor.clone();
        let router = router.clone();
        let cancel = cancel.clone();
        let name = move || format!("connection of {address}");
        connections.spawn(guard(Work::Request, name, async move {
            tokio::select! {
                () = async { cancel.cancelled().await; tokio::time::sleep(GRACE).await } => {}
                () = connection(stream, slot, acceptor, router) => {}
            }
        }));
    }
    connections.close();
    connections.wait().await;
}

async fn connection(
    stream: TcpStream,
    slot: AnonymousConnection,
    acceptor: TlsAcceptor,
    router: Router,
) {
    // Small terminal frames must not be delayed.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "the client left at once");
        return;
    }
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
    let stream = match handshake {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
        Err(_) => return tracing::debug!("TLS handshake took too long"),
    };
    let caller = Caller::new(stream.get_ref().1.peer_certificates());
    // Authenticated clients do not count towards the limit.
    let _slot = (caller == Caller::Anonymous).then_some(slot);
    let local = stream.get_ref().0.local_addr().ok().map(|local| local.ip().to_canonical());
    let router = router.layer(Extension(service_traffic::NodeAddress(local)));
    let node = CallingNode::new(stream.get_ref().1.peer_certificates());
    let router = router.layer(Extension(node.unwrap_or_default()));
    let service = TowerToHyperService::new(router.layer(Extension(caller)));
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HANDSHAKE_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "connection ended");
    }
}

fn router(backend: Node, reviewer: token_access::Shared) -> Router {
    // WebSocket clients GET, SPDY clients POST.
    let guarded = Router::new()
        .route("/containerLogs/{namespace}/{pod}/{container}", get(logs::serve))
        .route("/exec/{namespace}/{pod}/{container}", get(exec::exec).post(exec::exec))
        .route("/attach/{namespace}/{pod}/{container}", get(exec::attach).post(exec::attach))
        .route("/portForward/{namespace}/{pod}", get(port_forward::serve).post(port_forward::serve))
        .route("/podConnections/{namespace}/{pod}/{port}", get(pod_connection::serve))
        .route("/podFacts", get(pod_facts::serve))
        .route("/runningpods/", get(running_pods))
        .route("/serviceTraffic", get(service_traffic::serve))
        .route("/sharedVolumes", axum::routing::put(shared_volumes::assign))
        .route("/nasDirectories", axum::routing::put(shared_volumes::ensure_on_nas))
        .route("/configz", get(configz::serve))
        .route("/logs/", get(system_logs::list))
        .route("/logs/{*path}", get(system_logs::serve))
        .route("/images", get(images::list).post(images::load).delete(images::remove))
        .route("/networkPolicyCounters", get(policy_counters))
        .route("/localVolumes/{name}", delete(volumes::remove))
        .route("/localVolumes/{name}/size/{bytes}", axum::routing::put(volumes::set_size))
        .layer(DefaultBodyLimit::disable())
        .layer(middleware::from_fn(request_log::log))
        .layer(middleware::from_fn(only_the_api_server));
    let shared =
        Router::new().route("/images/tar", get(images::tar)).layer(middleware::from_fn(nodes_too));
    let numbers = Router::new()
        .route("/metrics", get(usage::metrics))
        .route("/metrics/probes", get(usage::probes))
        .route("/metrics/slis", get(usage::health))
        .route("/pods", get(pods))
        .route("/pods/", get(pods))
        .route("/metrics/cadvisor", get(usage::cadvisor))
        .route("/metrics/resource", get(usage::resources))
        .route("/stats/summary", get(usage::summary))
        .layer(middleware::from_fn(request_log::log))
        .layer(middleware::from_fn_with_state(reviewer, tokens_too));
    guarded.merge(shared).merge(numbers).route("/healthz", get(async || "ok")).with_state(backend)
}

async fn pods(State(node): State<Node>) -> Json<Value> {
    Json(node.pods())
}

async fn running_pods(State(node): State<Node>) -> Result<Json<Value>, BackendError> {
    node.running_pods().await.map(Json)
}

async fn policy_counters() -> Response {
    match skiff_policy::counters().await {
        Ok(counters) => Json(Value::from_iter(counters)).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn only_the_api_server(
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Response {
    match caller {
        Caller::ApiServer => next.run(request).await,
        Caller::Node | Caller::Other => (StatusCode::FORBIDDEN, "Forbidden").into_response(),
        Caller::Anonymous => (StatusCode::UNAUTHORIZED, "Unauthorized").into_response(),
    }
}

async fn nodes_too(Extension(caller): Extension<Caller>, request: Request, next: Next) -> Response {
    match caller {
        Caller::Node => next.run(request).await,
        other => only_the_api_server(Extension(other), request, next).await,
    }
}

async fn tokens_too(
    State(reviewer): State<token_access::Shared>,
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Response {
    let Some(token) = token_access::bearer(request.headers()) else {
        return only_the_api_server(Extension(caller), request, next).await;
    };
    let subresource = token_access::subresource(request.uri().path());
    match token_access::review(&reviewer, token, subresource).await {
        Ok(Verdict::Allowed) => next.run(request).await,
        Ok(Verdict::Forbidden) => {
            let why = format!("Forbidden: it takes the verb get on nodes/{subresource}");
            (StatusCode::FORBIDDEN, why).into_response()
        }
        Ok(Verdict::Unknown) => (StatusCode::UNAUTHORIZED, "Unauthorized").into_response(),
        Err(error) => {
            let why = format!("the API server cannot be asked about the token: {error}");
            (StatusCode::SERVICE_UNAVAILABLE, why).into_response()
        }
    }
}

impl IntoResponse for BackendError {
    fn into_response(self) -> Response {
        let status = match &self {
            Self::NotFound(_) | Self::Runtime(crate::runtime::RuntimeError::NotFound(_)) => {
                StatusCode::NOT_FOUND
            }
            Self::BadState(_) => StatusCode::BAD_REQUEST,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::Runtime(crate::runtime::RuntimeError::Conflict(_)) => StatusCode::CONFLICT,
            Self::Runtime(_) | Self::Network(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, self.to_string()).into_response()
    }
}

#[cfg(test)]
mod tests;
