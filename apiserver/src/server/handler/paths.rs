//! Serves the paths that do not refer to a resource, such as `/healthz`, `/metrics` and `/apis`.
//!
//! An axum router finds the handler for each path. A request reaches the router only after it has
//! been authenticated and authorized. Requests on resources never reach the router, because
//! `RequestInfo` has already parsed their paths.
//!
//! The routes are services instead of axum's method routers, such as `get(handler)`. A method
//! router would add the headers `Allow` and `Content-Length`, and would remove the body of a
//! response to HEAD. But the response is not final yet, because it may still be compressed.

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::handler::HandlerWithoutStateExt as _;
use axum::middleware::map_request;
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use tower::ServiceExt as _;

use super::{ApiService, ServerState, streams};
use crate::additions::members::{self, JOIN_PATH, MEMBERS_PATH};
use crate::additions::scheduled_backups::OFFER_PATH;
use crate::additions::{backup, key_rotation, master_reports, raft};
use crate::error::ApiError;
use crate::masters::OWN_REPORT_PATH;
use crate::request::indent;
use crate::request::response::ok_json_response;
use crate::request::user::UserInfo;

/// The router has no state of its own, so all API servers in a process share it.
static ROUTER: LazyLock<Router> = LazyLock::new(|| {
    Router::new()
        .route_service("/healthz", serve_health.into_service())
        .route_service("/healthz/{*check}", serve_health.into_service())
        .route_service("/livez", serve_health.into_service())
        .route_service("/livez/{*check}", serve_health.into_service())
        .route_service("/readyz", serve_health.into_service())
        .route_service("/readyz/{*check}", serve_health.into_service())
        // A script sends `//healthz` if the server's URL ends with a slash.
        .route_service("//{*path}", serve_health.into_service())
        .route_service("/metrics", serve_metrics.into_service())
        .route_service("/.well-known/openid-configuration", serve_token_issuer.into_service())
        .route_service("/openid/v1/jwks", serve_token_keys.into_service())
        .route_service(backup::PATH, serve_backup.into_service())
        .route_service(OFFER_PATH, serve_volume_offer.into_service())
        .route_service(master_reports::PATH, serve_all_reports.into_service())
        .route_service(OWN_REPORT_PATH, serve_own_report.into_service())
        .route_service(raft::PATH, serve_raft_stream.into_service())
        .route_service(streams::PATH, serve_stream_socket.into_service())
        .route_service("/metrics/state", serve_diagnosis.into_service())
        .route_service("/skiff/{*path}", serve_diagnosis.into_service())
        .route_service("/ui", serve_diagnosis.into_service())
        .route_service("/ui/{*file}", serve_diagnosis.into_service())
        .fallback_service(serve_api_description.into_service())
        // This layer applies only to the routes above. The handlers below check the method
        // themselves.
        .layer(map_request(require_get_or_head))
        .route_service(MEMBERS_PATH, serve_members.into_service())
        .route_service(&format!("{MEMBERS_PATH}/{{*member}}"), serve_members.into_service())
        .route_service(JOIN_PATH, serve_join.into_service())
        .route_service(key_rotation::PATH, serve_key_rotation.into_service())
});

/// An authorized request for a path that does not refer to a resource.
#[derive(Clone)]
pub(super) struct PathRequest {
    pub(super) state: Arc<ServerState>,
    pub(super) user: UserInfo,
    /// The method, the URL and the headers, exactly as the client sent them.
    pub(super) parts: Parts,
}

/// Passes a request to the handler for its path. Slashes at the end of the path are ignored.
pub(super) async fn route(request: PathRequest, body: Body) -> Response<Body> {
    // The router gets only the method and the trimmed path. The handler finds the original request
    // in an extension.
    let mut routed = Request::new(body);
    *routed.method_mut() = request.parts.method.clone();
    *routed.uri_mut() = match request.path() {
        path if path.starts_with('/') => path.parse().unwrap_or_default(),
        _ => Uri::from_static("/"),
    };
    routed.extensions_mut().insert(request);

    let Ok(response) = Router::clone(&ROUTER).oneshot(routed).await;
    response
}

impl PathRequest {
    /// Returns the path without the slashes at its end.
    fn path(&self) -> &str {
        self.parts.uri.path().trim_end_matches('/')
    }

    fn query(&self) -> &str {
        self.parts.uri.query().unwrap_or_default()
    }
}

impl FromRequestParts<()> for PathRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &()) -> Result<Self, ApiError> {
        let request = parts.extensions.remove::<Self>();
        request.ok_or_else(|| ApiError::internal("the request was routed without authorization"))
    }
}

type Outcome = Result<Response<Body>, ApiError>;

async fn require_get_or_head(request: Request<Body>) -> Result<Request<Body>, ApiError> {
    match *request.method() {
        Method::GET | Method::HEAD => Ok(request),
        _ => Err(ApiError::method_not_allowed()),
    }
}

async fn serve_health(request: PathRequest) -> Outcome {
    let ServerState { health, registry, .. } = &*request.state;
    let response = health.serve_health_endpoint(request.path(), request.query(), registry).await;
    match response {
        Some(response) => Ok(response),
        None => serve_api_description(request).await,
    }
}

async fn serve_metrics(request: PathRequest) -> Response<Body> {
    let ServerState { registry, aggregation, additions, metrics, .. } = &*request.state;
    let quota = registry.store_quota.quota_bytes();
    let aggregated = aggregation.unavailable_servers_metric();
    let backups = additions.reports.backup_metrics();
    metrics.metrics_response(&registry.store, quota, aggregated, backups)
}

async fn serve_token_issuer(request: PathRequest) -> Outcome {
    issuer_response(&request.state.authenticator.openid_configuration(), "application/json")
}

async fn serve_token_keys(request: PathRequest) -> Outcome {
    issuer_response(&request.state.authenticator.jwks(), "application/jwk-set+json")
}

/// Builds the response with a document of the ServiceAccount token issuer. As in Kubernetes, a
/// program that verifies tokens may cache the document for an hour.
fn issuer_response(document: &impl serde::Serialize, media_type: &'static str) -> Outcome {
    let mut response = ok_json_response(document)?;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("public, max-age=3600"));
    Ok(response)
}

async fn serve_backup(request: PathRequest) -> Outcome {
    backup::stream_backup(&request.state.registry.store).await
}

async fn serve_volume_offer(request: PathRequest) -> Outcome {
    request.state.additions.volume_offers.handle_request(&request.user, request.query()).await
}

async fn serve_all_reports(request: PathRequest) -> Outcome {
    let reports = request.state.additions.reports.collect_reports_from_all_masters().await;
    ok_json_response(&reports)
}

async fn serve_own_report(request: PathRequest) -> Outcome {
    ok_json_response(&request.state.additions.reports.local_report())
}

async fn serve_raft_stream(request: PathRequest) -> Outcome {
    let ServerState { additions, registry, .. } = &*request.state;
    additions.raft.handle_request(registry, &request.user, request.query())
}

async fn serve_stream_socket(request: PathRequest) -> Outcome {
    let PathRequest { state, user, parts } = request;
    state.accept_stream_socket(&user, parts)
}

/// Serves the dashboard, traces and state metrics.
async fn serve_diagnosis(request: PathRequest) -> Outcome {
    let PathRequest { state, user, parts } = &request;
    let make_client = || ApiService(Arc::clone(state)).client(user.clone());
    // Keep a slash at the end of the path, because `/ui` redirects to `/ui/`.
    let path = parts.uri.path();
    let diagnosis = &state.additions.observability;
    let outcome = diagnosis.handle_request(user, make_client, path, request.query()).await;
    match outcome {
        Some(outcome) => outcome,
        None => serve_api_description(request).await,
    }
}

/// Serves the documents that describe the API to clients: the OpenAPI schemas and the discovery
/// documents. Fails with a 404 if the path refers to no such document.
async fn serve_api_description(request: PathRequest) -> Outcome {
    let PathRequest { state, user, parts } = request;
    let path = parts.uri.path().trim_end_matches('/');

    // Some discovery and OpenAPI documents must also list the aggregated APIs, which are added
    // below. Such a document must be fetched in an editable form. So `plain_headers` are
    // request headers that turn off compression and caching.
    let plain_headers = state.aggregation.headers_for_discovery_before_merge(path, &parts.headers);
    let headers = plain_headers.as_ref().unwrap_or(&parts.headers);

    // Get the requested OpenAPI or discovery document as this server provides it, without the
    // aggregated APIs.
    let query = parts.uri.query().unwrap_or_default();
    let local_document = match state.openapi_documents.serve_document(path, query, headers).await {
        Ok(Some(schema)) => Ok(schema),
        Ok(None) => state.discovery.serve_document(path, headers),
        Err(error) => Err(error),
    };
    let document = if plain_headers.is_some() {
        state.aggregation.add_aggregated_apis(path, local_document, &parts.headers).await
    } else {
        local_document
    };

    // A document that this server does not have may belong to an aggregated API server.
    let is_not_found = matches!(&document, Err(error) if error.code == StatusCode::NOT_FOUND);
    if is_not_found && let Some(remote) = state.aggregation.find_api_for_document(path) {
        return state.forward_to_aggregated_server(&remote, &user, parts, Body::empty()).await;
    }

    // As in Kubernetes, the list of paths and the version are always indented, and the large
    // OpenAPI documents never are.
    let indents_json = match path {
        "" | "/version" => true,
        _ if path.starts_with("/openapi/") => false,
        _ => indent::is_wanted(&parts.uri, &parts.headers),
    };
    if indents_json {
        return Ok(indent::indent_response(document?).await);
    }
    document
}

async fn serve_members(request: PathRequest) -> Outcome {
    let store = &request.state.registry.store;
    members::handle_members_request(&request.parts.method, request.path(), request.query(), store)
        .await
}

async fn serve_join(request: PathRequest, body: Body) -> Outcome {
    let ServerState { registry, config, .. } = &*request.state;
    match request.parts.method {
        Method::POST => members::handle_join_request(body, &registry.store, config).await,
        Method::GET | Method::HEAD => serve_api_description(request).await,
        _ => Err(ApiError::method_not_allowed()),
    }
}

async fn serve_key_rotation(request: PathRequest) -> Outcome {
    let store = &request.state.registry.store;
    key_rotation::handle_request(&request.parts.method, request.query(), store).await
}
