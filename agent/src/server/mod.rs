//! The agent's HTTPS server. It provides logs, exec, attach and port-forward to the API server, and
//! has a public health endpoint.
//!
//! All paths except the health endpoint require the API server's client certificate. Users and
//! other clients connect through the API server, which authorizes them. There are two exceptions.
//! Other nodes fetch images and volumes with their node certificates, unless these have been revoked.
//! Clients with a bearer token can read metrics if the API server allows it ([`token_access`]).
//!
//! [`backend`] gives the server access to the node. `exec` runs commands over any transport, and
//! `websocket` and [`spdy`] are the transports.

mod anonymous;
pub(crate) mod backend;
mod byte_queue;
mod certificate;
pub(crate) mod configz;
mod exec;
mod exec_session;
mod exec_spdy;
mod health;
mod images;
mod logs;
mod master;
mod pod_calls;
mod pod_connection;
mod pod_facts;
mod pod_log_files;
mod port_forward;
mod proxy_reports;
mod redirect;
mod request_log;
mod revocation;
mod service_traffic;
mod shared_volumes;
mod sockets;
pub mod spdy;
mod system_logs;
pub(crate) mod token_access;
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
use skiff_util::panics::{Work, guard};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::pause::PodPauses;
use crate::tls::{self, Caller, CallingNode, ServingCertificate};
use crate::volume::transfer::{DiskSpace, VolumeTransfers};
use anonymous::{AnonymousConnection, AnonymousConnections};
use backend::{Backend, BackendError};
pub use certificate::Issuer;
use certificate::{CertificateSigner, keep_certificate_renewed, load_or_request_certificate};
use revocation::NodeCertificateCheck;
use token_access::{ApiReviewer, Verdict};

/// The longest time that a client may take for the TLS handshake, and for sending a request's
/// headers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that open connections get to finish after the agent is told to stop.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(1);

type SharedBackend = Arc<dyn Backend>;

/// The configuration of the agent's HTTPS server.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    /// The cluster's CA certificate in PEM format. Client certificates are verified against it.
    pub ca_pem: String,
    /// The node name in the server's certificate.
    pub node_name: String,
    /// The data directory, below which the serving certificate is stored.
    pub data_dir: PathBuf,
    /// The node's IP addresses, which the serving certificate should contain.
    pub addresses: Vec<IpAddr>,
}

/// What the transfers of volumes need from the node.
pub(crate) struct VolumeAccess {
    /// Tells how much disk space must stay free, according to the node's eviction thresholds.
    pub(crate) space: DiskSpace,
    pub(crate) pauses: PodPauses,
}

/// Runs the agent's HTTPS server on `listener` until it is cancelled. First obtains a serving
/// certificate, and later renews the certificate before it expires. `client` must authenticate to
/// the API server as this node.
///
/// An `issuer` can issue the serving certificate without the API.
pub(crate) async fn run(
    listener: Listeners,
    settings: Settings,
    client: kube::Client,
    issuer: Option<Issuer>,
    backend: Arc<dyn Backend>,
    volumes: VolumeAccess,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let signer =
        issuer.map_or_else(|| CertificateSigner::Api(client.clone()), CertificateSigner::OwnMaster);
    let Some(identity) = load_or_request_certificate(&settings, &signer, &cancel).await? else {
        return Ok(());
    };
    let certificate =
        Arc::new(ServingCertificate::new(&identity.certificate_pem, &identity.key_pem)?);
    let tls = tls::server_config(&settings.ca_pem, Arc::clone(&certificate))?;
    let reviewer = Arc::new(ApiReviewer::new(client.clone(), &settings.node_name));
    let transfers = Arc::new(VolumeTransfers::new(
        client.clone(),
        &settings.node_name,
        &settings.ca_pem,
        volumes.space,
        volumes.pauses,
    ));
    let master =
        master::VolumeRequestVerifier { client: client.clone(), node: settings.node_name.clone() };
    let router = build_router(backend, reviewer, master)
        .merge(volume_transfer::volume_transfer_router(transfers.clone()));
    tokio::join!(
        serve_routes(listener, tls, router, client, cancel.clone()),
        cancel.run_until_cancelled(transfers.keep_saving_claim_names()),
        cancel.run_until_cancelled(keep_certificate_renewed(
            &settings,
            &signer,
            &certificate,
            identity
        )),
        cancel.run_until_cancelled(skiff_network_host::packet_counts::expire()),
    );
    Ok(())
}

async fn serve_routes(
    listener: Listeners,
    tls: Arc<rustls::ServerConfig>,
    router: Router,
    client: kube::Client,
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
                    // The usual cause is a lack of file descriptors, so wait for other connections
                    // to close.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            },
        };
        let Some(slot) = anonymous.try_add_connection(address.ip().to_canonical()) else {
            tracing::debug!(
                %address,
                "rejected a connection, because its address has too many connections without a \
                 client certificate"
            );
            continue;
        };
        let acceptor = acceptor.clone();
        let router = router.clone();
        let client = client.clone();
        let cancel = cancel.clone();
        let name = move || format!("connection of {address}");
        connections.spawn(guard(Work::Request, name, async move {
            tokio::select! {
                () = async { cancel.cancelled().await; tokio::time::sleep(SHUTDOWN_GRACE_PERIOD).await } => {}
                () = serve_tls_connection(stream, slot, acceptor, router, client) => {}
            }
        }));
    }
    connections.close();
    connections.wait().await;
}

async fn serve_tls_connection(
    stream: TcpStream,
    slot: AnonymousConnection,
    acceptor: TlsAcceptor,
    router: Router,
    client: kube::Client,
) {
    // Turn off Nagle's algorithm, so that the small messages of a terminal are sent without delay.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "the client disconnected before the TLS handshake");
        return;
    }
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
    let stream = match handshake {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake failed"),
        Err(_) => return tracing::debug!("TLS handshake took too long"),
    };
    let chain = stream.get_ref().1.peer_certificates();
    let mut caller = Caller::new(chain);
    let node = CallingNode::new(chain).unwrap_or_default();

    // Another node's certificate may have been revoked.
    let node_certificate = chain.and_then(<[_]>::first).filter(|_| caller == Caller::Node);
    let check = node_certificate.map(|leaf| NodeCertificateCheck::new(client, &node.0, leaf));
    if let Some(check) = &check {
        match check.is_accepted().await {
            Ok(true) => {}
            Ok(false) => caller = Caller::Other,
            Err(error) => {
                let error = format!("{error:#}");
                return tracing::warn!(node = node.0, error, "cannot check a node's certificate");
            }
        }
    }
    let revoked = async {
        match &check {
            Some(check) => check.wait_until_refused().await,
            None => std::future::pending().await,
        }
    };

    // Each IP address may have only a limited number of connections without a client certificate.
    // `slot` counts this connection as one of them. If the client has a certificate, drop `slot`
    // now.
    let _slot = (caller == Caller::Anonymous).then_some(slot);
    let router = router.layer(Extension(node));
    let service = TowerToHyperService::new(router.layer(Extension(caller)));
    let serving = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HANDSHAKE_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    tokio::select! {
        () = revoked => tracing::info!("closed the connection of a revoked node"),
        served = serving => {
            if let Err(error) = served {
                tracing::debug!(%error, "a client connection closed with an error");
            }
        }
    }
}

fn build_router(
    backend: SharedBackend,
    reviewer: token_access::SharedReviewer,
    master: master::VolumeRequestVerifier,
) -> Router {
    // The streaming routes accept two methods, because WebSocket clients use GET and SPDY clients
    // use POST.
    let api_server_routes = Router::new()
        .route("/containerLogs/{namespace}/{pod}/{container}", get(logs::serve_container_log))
        .route("/containerLogs/{namespace}/{pod}/{container}/", get(logs::serve_container_log))
        .route("/exec/{namespace}/{pod}/{container}", get(exec::serve_exec).post(exec::serve_exec))
        .route(
            "/attach/{namespace}/{pod}/{container}",
            get(exec::serve_attach).post(exec::serve_attach),
        )
        .route(
            "/portForward/{namespace}/{pod}",
            get(port_forward::serve_port_forward).post(port_forward::serve_port_forward),
        )
        .route(
            "/podConnections/{namespace}/{pod}/{port}",
            get(pod_connection::serve_pod_connection),
        )
        .route("/podCalls", get(pod_calls::serve_pod_calls))
        .route("/podFacts", get(pod_facts::serve_pod_sockets_and_images))
        .route("/runningpods", get(redirect::redirect_to_trailing_slash))
        .route("/runningpods/", get(list_running_pods))
        .route("/serviceTraffic", get(service_traffic::serve_service_traffic))
        .route("/sharedVolumes", axum::routing::put(shared_volumes::assign_shared_volumes_to_node))
        .route("/nasDirectories", axum::routing::put(shared_volumes::ensure_nas_directory))
        .route("/checksRevocations", get(revocation::serve_checks_revocations))
        .route("/configz", get(configz::serve_configz))
        .route("/logs", get(redirect::redirect_to_trailing_slash))
        .route("/logs/", get(system_logs::list_log_dir))
        .route("/logs/{*path}", get(system_logs::serve_log_path))
        .route(
            "/images",
            get(images::list_images).post(images::load_images).delete(images::remove_image),
        )
        .route("/networkPolicyCounters", get(network_policy_counters))
        .route("/localVolumes/{name}", delete(volumes::remove_volume))
        .route("/localVolumes/{name}/size/{bytes}", axum::routing::put(volumes::set_volume_size))
        .layer(Extension(master))
        .layer(DefaultBodyLimit::disable())
        .layer(middleware::from_fn(request_log::log_request))
        .layer(middleware::from_fn(require_api_server));
    let node_routes = Router::new()
        .route("/images/tar", get(images::export_image))
        .route("/images/own", get(images::confirm_own_image))
        .layer(middleware::from_fn(require_api_server_or_node));
    let monitoring_routes = Router::new()
        .route("/metrics", get(usage::serve_agent_metrics))
        .route("/metrics/probes", get(usage::serve_probe_metrics))
        .route("/metrics/slis", get(usage::serve_health_metrics))
        .route("/pods", get(list_pods))
        .route("/pods/", get(list_pods))
        .route("/metrics/cadvisor", get(usage::serve_cadvisor_metrics))
        .route("/metrics/resource", get(usage::serve_resource_metrics))
        .route("/metrics/gateway", get(proxy_reports::serve_gateway_metrics))
        .route("/metrics/mesh", get(proxy_reports::serve_mesh_metrics))
        .route("/stats/summary", get(usage::serve_stats_summary))
        .route("/stats/summary/", get(usage::serve_stats_summary))
        .layer(middleware::from_fn(request_log::log_request))
        .layer(middleware::from_fn_with_state(reviewer, require_api_server_or_token));
    api_server_routes
        .merge(node_routes)
        .merge(monitoring_routes)
        .route("/healthz", get(health::serve_health))
        .route("/healthz/ping", get(async || "ok"))
        .with_state(backend)
}

async fn list_pods(State(node): State<SharedBackend>) -> Json<Value> {
    Json(node.pods())
}

async fn list_running_pods(State(node): State<SharedBackend>) -> Result<Json<Value>, BackendError> {
    node.running_pods().await.map(Json)
}

async fn network_policy_counters() -> Response {
    match skiff_network_policy::counters().await {
        Ok(counters) => Json(Value::from_iter(counters)).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn require_api_server(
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

async fn require_api_server_or_node(
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Response {
    match caller {
        Caller::Node => next.run(request).await,
        other => require_api_server(Extension(other), request, next).await,
    }
}

async fn require_api_server_or_token(
    State(reviewer): State<token_access::SharedReviewer>,
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Response {
    let Some(token) = token_access::bearer_token(request.headers()) else {
        return require_api_server(Extension(caller), request, next).await;
    };
    let subresource = token_access::node_subresource_for_url_path(request.uri().path());
    match token_access::authorize_token(&reviewer, token, subresource).await {
        Ok(Verdict::Allowed) => next.run(request).await,
        Ok(Verdict::Forbidden) => {
            let message = format!(
                "Forbidden: the token's user needs permission for the verb get on \
                 nodes/{subresource}"
            );
            (StatusCode::FORBIDDEN, message).into_response()
        }
        Ok(Verdict::Unknown) => (StatusCode::UNAUTHORIZED, "Unauthorized").into_response(),
        Err(error) => {
            let message = format!("cannot check the token with the API server: {error}");
            (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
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
