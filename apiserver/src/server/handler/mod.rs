//! Handles every request to the API server.
//!
//! Whoever can use the API can control the cluster. So before a request reaches an object, the
//! server must know who sent it, and that this user may make it. The server must also stay
//! responsive when it is overloaded. To guarantee this, all requests pass through one tower
//! service. This includes both TLS connections and the in-process client.
//!
//! The function `answer` takes each request through five steps:
//!
//! 1. Authenticate: find out which user sent the request.
//! 2. Authorize: check that this user may make the request.
//! 3. Limit: reject the request if the server is too busy (`limit.rs`).
//! 4. Dispatch: pass the request to the code that serves its path (`dispatch.rs`).
//! 5. Audit: record the outcome in the audit log.
//!
//! A watch or a stream repeats the first two steps while it is open (`recheck.rs`).
//!
//! This module also turns errors and panics into `Status` responses, and counts every request in
//! the metrics.

mod catch_up;
mod dispatch;
mod limit;
mod paths;
pub(crate) mod recheck;
mod slow;
mod streams;

use std::convert::Infallible;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use axum::body::Body;
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use skiff_util::panics::{Panicked, Work, guard};
use tokio::sync::Semaphore;
use tracing::Instrument as _;

use crate::additions::master_reports::MasterReports;
use crate::additions::observability::TraceAndDashboardService;
use crate::additions::raft::RaftObserver;
use crate::additions::scheduled_backups::VolumeOffers;
use crate::additions::scheduling::SchedulingExplainer;
use crate::additions::slow_motion::ComponentPauser;
use crate::admission::Recorder;
use crate::authn::impersonation::impersonate;
use crate::authn::{Authenticator, Peer};
use crate::authz::{Attributes, Authorizer, gateway};
use crate::config::Config;
use crate::discovery::Discovery;
use crate::discovery::openapi::OpenApiDocuments;
use crate::error::{ApiError, ErrorResponseFromApiServer};
use crate::extensions::aggregation::Aggregation;
use crate::limits::in_flight::{CapacityPool, InFlightLimits};
use crate::masters::cluster_id::{self, Stamp};
use crate::monitoring::audit::{AuditContext, AuditLog};
use crate::monitoring::health::HealthState;
use crate::monitoring::metrics::Metrics;
use crate::registry::ObjectRegistry;
use crate::request::in_process::{self, SkipWebhooks};
use crate::request::info::RequestInfo;
use crate::request::negotiate::accepts_gzip;
use crate::request::user::UserInfo;
use crate::request::{compress, id, indent};
use crate::stream::is_upgrade;

pub(crate) use limit::MAX_CONCURRENT_LARGE_BODIES;
use recheck::OpenRequest;
pub(crate) use streams::MAX_SOCKETS_PER_USER;

/// The configuration and the components of the API server, which all requests share.
pub(crate) struct ServerState {
    pub(crate) config: Config,
    /// Reads and writes objects.
    pub(crate) registry: Arc<ObjectRegistry>,
    /// Finds out which user sent a request.
    pub(crate) authenticator: Arc<Authenticator>,
    /// Decides whether a user may make a request.
    pub(crate) authorizer: Arc<Authorizer>,
    /// Serves the lists of API groups and resources, such as `/api` and `/apis`.
    pub(crate) discovery: Discovery,
    /// Serves the OpenAPI schemas below `/openapi/`.
    pub(crate) openapi_documents: OpenApiDocuments,
    /// Forwards requests to the aggregated API servers that APIService objects register.
    pub(crate) aggregation: Arc<Aggregation>,
    /// Serves the health checks `/healthz`, `/livez` and `/readyz`.
    pub(crate) health: HealthState,
    /// Whether this master has caught up with the store since its start. Until then, it may not
    /// know that a token or a role was revoked.
    pub(crate) has_caught_up: AtomicBool,
    /// Counts and times requests, and serves `/metrics`.
    pub(crate) metrics: Metrics,
    /// Limits the number of concurrent requests. Watches and streams such as `exec` do not count.
    pub(crate) in_flight: InFlightLimits,
    /// Limits how many requests with large bodies are processed at the same time.
    pub(crate) large_body_permits: Arc<Semaphore>,
    /// Limits the WebSockets over which each user's dashboards read their streams.
    pub(crate) stream_sockets: Arc<CapacityPool>,
    /// The features that Skiff adds to the Kubernetes API.
    pub(crate) additions: Additions,
    /// The audit log, or `None` if no audit log is configured.
    pub(crate) audit: Option<Arc<AuditLog>>,
}

/// The components behind the features that Skiff adds to the Kubernetes API. You can skip them
/// when you follow an ordinary request.
pub(crate) struct Additions {
    /// Serves each master's report about its disk and its backups.
    pub(crate) reports: MasterReports,
    /// Serves the stream with the role, term and log position of each master.
    pub(crate) raft: RaftObserver,
    /// Serves the volumes of this master's latest scheduled backup to the other masters.
    pub(crate) volume_offers: VolumeOffers,
    /// Serves Skiff's own paths for diagnosis, such as `/skiff/trace`.
    pub(crate) observability: Arc<TraceAndDashboardService>,
    /// Serves the subresource `pods/scheduling`, in which the scheduler explains a pod's placement.
    pub(crate) scheduling: Arc<SchedulingExplainer>,
    /// The state of slow motion, a teaching mode that pauses the writes of components until the
    /// user lets them continue. It is set only in a simulated cluster (a lab).
    pub(crate) slow_motion: OnceLock<ComponentPauser>,
}

/// The tower service that handles all requests to the API server. Clones share the same state, so
/// cloning is cheap.
#[derive(Clone)]
pub struct ApiService(pub(crate) Arc<ServerState>);

impl ApiService {
    /// Returns a Kubernetes client that acts as `user`. The client calls this service directly,
    /// without a network connection.
    pub fn client(&self, user: UserInfo) -> kube::Client {
        in_process::new(self.clone(), user, None)
    }

    /// Returns a client like [`ApiService::client`] does, but the requests of this client bypass
    /// admission webhooks and admission policies.
    pub(crate) fn client_bypassing_webhooks(&self, user: UserInfo) -> kube::Client {
        in_process::new(self.clone(), user, Some(SkipWebhooks))
    }
}

impl tower::Service<Request<Body>> for ApiService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // The service is always ready, because it rejects excess requests instead of queueing them.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let state = Arc::clone(&self.0);
        let request_id = id::ensure_request_id(request.headers_mut());
        Box::pin(async move {
            let describe_request = request_description_for_panic(&request);

            // A request's future is several kilobytes large. Pin it here, so that the wrappers
            // below contain only a reference to the future instead of a copy.
            let handling = pin!(state.handle_request(request, request_id.clone()));

            // `guard` catches a panic, so that a bug fails only this request. `scope` makes the
            // request's ID available to all code that handles the request.
            let guarded = guard(Work::Request, describe_request, handling);
            let outcome = id::CURRENT.scope(request_id, guarded).await;
            Ok(outcome.unwrap_or_else(response_after_panic))
        })
    }
}

impl ServerState {
    /// Produces the response to a request, and records the request in a tracing span and in the
    /// metrics.
    async fn handle_request(
        self: Arc<Self>,
        request: Request<Body>,
        request_id: HeaderValue,
    ) -> Response<Body> {
        // Determine the verb and the resource, and begin to measure the request.
        let start_time = Instant::now();
        let info = RequestInfo::parse(request.method(), request.uri());
        let span = tracing::debug_span!(
            "request",
            request_id = request_id.to_str().ok(),
            verb = info.verb,
            path = info.path
        );
        let measurement = self.metrics.begin_request(&info);

        // `answer` consumes the request, so first note how the client wants the response.
        let preferences = ResponsePreferences::from_request(&request);
        let wants_cluster_id = request.headers().contains_key(cluster_id::HEADER);

        let response = pin!(self.answer(info, request)).instrument(span.clone()).await;
        let mut response = preferences.apply_to(response).await;
        let code = response.status();
        span.in_scope(|| tracing::debug!(code = code.as_u16(), "request answered"));

        // Add the request's ID to the response. If the request has the cluster ID header, also add
        // the ID of this master's cluster. Leave out the cluster ID if the client's authentication
        // has failed.
        response.headers_mut().insert(id::REQUEST_ID_HEADER, request_id);
        if wants_cluster_id
            && code != StatusCode::UNAUTHORIZED
            && let Some(stamp) = Stamp::of(&self.registry.store)
        {
            stamp.add_to_headers(response.headers_mut());
        }

        self.metrics.finish_request(measurement, code, start_time.elapsed());
        response
    }

    /// Takes a request through the five steps: authenticate, authorize, limit, dispatch and audit.
    ///
    /// If a step fails, its error becomes the response, and only the audit step still runs.
    async fn answer(
        self: &Arc<Self>,
        mut info: RequestInfo,
        request: Request<Body>,
    ) -> Response<Body> {
        // Start the request's audit record, if there is an audit log. The recorder collects
        // warnings for the client and annotations for the audit log.
        let mut audit = self
            .audit
            .as_ref()
            .map(|log| AuditContext::begin_auditing_request(log, &info, &request));
        let recorder = Arc::new(Recorder::default());
        let describe_request = request_description_for_panic(&request);
        let mut open_request = None;

        let steps = async {
            let (mut parts, body) = request.into_parts();

            // Authenticate: find out who the user is, or fail with a 401.
            let user = self.authenticate(&mut parts, &info, audit.as_mut()).await?;

            // Authorize: check that the user may use this verb on this resource, or fail with a
            // 403.
            //
            // Skiff's gateway asks for all Secrets, but may read only those that routes refer to.
            // So a request from the gateway is narrowed to these Secrets before the check.
            gateway::rewrite_request_to_gateway_subresource(
                &user,
                &mut info,
                parts.uri.query().unwrap_or_default(),
            );
            self.authorize(&user, &info, audit.as_mut()).await?;
            open_request = OpenRequest::remember(&info, &parts);

            // Some requests may last for hours: watches, streams, and writes that the teaching mode
            // "slow motion" has paused. Such a request has no timeout, and does not count towards
            // the limit of concurrent requests.
            if is_long_running(&info) || self.is_pause_control_or_paused_write(&user, &info, &parts)
            {
                return self
                    .serve_without_timeout(info, user, parts, body, audit.as_mut(), &recorder)
                    .await;
            }

            let timed_steps = pin!(async {
                // Limit the server's load: read the body, and count this request towards the limit
                // of concurrent requests. If the server is too busy, fail with a 429.
                let (body, permits) = self
                    .read_body_and_acquire_permits(&user, &info, &parts, body, audit.as_mut())
                    .await?;

                // Dispatch the request to the code that serves its path, such as the code for
                // objects, for API discovery or for health checks.
                let state = Arc::clone(self);
                let recorder = Arc::clone(&recorder);
                let work = || async move {
                    state.dispatch_request(info, user, parts, body, &recorder).await
                };
                self.run_with_permits(permits, work).await
            });
            self.with_timeout(timed_steps).await
        };

        // Now run the request's authentication, authorization, load limit and dispatch. A panic is
        // caught here, so that the audit log records it too.
        let outcome = guard(Work::Request, describe_request, pin!(steps)).await;
        let mut response = match outcome {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => error.into_response(),
            Err(panic) => response_after_panic(panic),
        };

        // A watch or a stream must end when its client loses access.
        if let Some(request) = open_request {
            response = self.end_response_with_access(request, response);
        }

        // If there is an audit log, write the request's outcome to it, even if the request was
        // rejected.
        match audit {
            Some(audit) => audit.finish_with_response(response, &recorder).await,
            None => response,
        }
    }

    /// Serves an authorized request that may last for hours. This is a watch, a stream, or a
    /// request in the teaching mode "slow motion". In that mode, writes wait until the user lets
    /// them continue.
    async fn serve_without_timeout(
        self: &Arc<Self>,
        info: RequestInfo,
        user: UserInfo,
        parts: Parts,
        body: Body,
        audit: Option<&mut AuditContext>,
        recorder: &Arc<Recorder>,
    ) -> Result<Response<Body>, ApiError> {
        if is_long_running(&info) {
            return Box::pin(self.dispatch_request(info, user, parts, body, recorder)).await;
        }
        self.serve_pause_control_or_paused_write(&info, &user, &parts, body, audit, recorder).await
    }

    /// Returns the user that the request acts as. This is the request's sender, unless the sender
    /// impersonates another user.
    async fn authenticate(
        &self,
        parts: &mut Parts,
        info: &RequestInfo,
        audit: Option<&mut AuditContext>,
    ) -> Result<UserInfo, ApiError> {
        if !self.has_caught_up.load(Ordering::Acquire) {
            Box::pin(self.check_request_before_catching_up(parts, info)).await?;
        }

        // Identify the sender. The in-process client puts its user into the request's extensions,
        // which a network client cannot do. A network client has a certificate or a token.
        let sender = match parts.extensions.remove::<UserInfo>() {
            Some(user) => user,
            None => {
                let peer: &Peer = match parts.extensions.get::<Arc<Peer>>() {
                    Some(peer) => peer.as_ref(),
                    None => &Peer::Unknown,
                };
                let mut user =
                    self.authenticator.authenticate_request(&mut parts.headers, peer).await?;
                if info.resource == "certificatesigningrequests" {
                    peer.note_time_of_node_certificate(&mut user);
                }
                user
            }
        };

        // The sender may act as another user, as with `kubectl --as`. If the sender is not allowed
        // to do so, the error is returned only at the end of this function. The audit log must
        // record the sender first.
        let sender_for_audit = if audit.is_some() { Some(sender.clone()) } else { None };
        let impersonation = impersonate(&self.authorizer, sender, &parts.headers).await;
        if let Some(audit) = audit
            && let Some(sender) = sender_for_audit
        {
            let acting_user = impersonation.as_ref().unwrap_or(&sender).clone();
            audit.record_request_received(sender, &acting_user, is_long_running(info));
        }

        // Two clusters can use the same certificates and keys, so authentication does not prove
        // that a node has reached its own cluster. A node therefore sends its cluster's ID. If this
        // master has a different ID, reject the request with a 503.
        cluster_id::check_requested_cluster(&parts.headers, &self.registry.store)?;
        impersonation
    }

    /// Checks that `user` may make the request, and records the decision for the audit log. Fails
    /// with a 403 if the request is forbidden.
    async fn authorize(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
        audit: Option<&mut AuditContext>,
    ) -> Result<(), ApiError> {
        let access = Attributes::new(user, info);

        // A simulated cluster (a lab) has the teaching mode "slow motion". There, nodes and masters
        // may use some URL paths of that mode without an RBAC role.
        let is_allowed_in_lab = self.additions.slow_motion.get().is_some()
            && ComponentPauser::is_allowed_for_lab_machine(user, info);
        let mut decision =
            if is_allowed_in_lab { Ok(()) } else { self.authorizer.require(&access).await };

        // A WebSocket must begin with a GET request. But the permission to read a pod must not be
        // enough to run commands in the pod. So such a request also needs the verb `create`.
        if decision.is_ok() && is_get_that_can_change_pod(info) {
            let create_access = Attributes { verb: "create", ..access };
            decision = self.authorizer.require(&create_access).await;
        }

        if let Some(audit) = audit {
            audit.record_authorization(decision.is_ok());
        }
        decision
    }
}

/// Describes how the client wants to receive the response, for example compressed or without a
/// body.
struct ResponsePreferences {
    /// Whether the method is HEAD, which means that the client wants no body.
    is_head_request: bool,
    /// Whether the client accepts a body that is compressed with gzip.
    accepts_gzip: bool,
    /// Whether the client wants to switch to another protocol, such as WebSocket.
    wants_upgrade: bool,
    /// Whether the client wants JSON that is indented for a human reader.
    indents_json: bool,
}

impl ResponsePreferences {
    fn from_request(request: &Request<Body>) -> Self {
        Self {
            is_head_request: *request.method() == Method::HEAD,
            accepts_gzip: accepts_gzip(request.headers()),
            wants_upgrade: is_upgrade(request.headers()),
            indents_json: indent::is_wanted(request.uri(), request.headers()),
        }
    }

    /// Adapts the headers and the body of `response` to the client's preferences.
    async fn apply_to(self, mut response: Response<Body>) -> Response<Body> {
        // Errors arise in many places that do not know the client, so they are indented here.
        let is_error = response.extensions().get::<ErrorResponseFromApiServer>().is_some();
        if is_error && self.indents_json {
            response = Box::pin(indent::indent_response(response)).await;
        }

        // If an upgrade was rejected, close the connection. The client may already have sent
        // bytes of the new protocol, and these bytes must not be read as another request.
        if self.wants_upgrade && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        // By default, HTTP caches must neither share a response nor reuse it unchecked.
        let no_cache = HeaderValue::from_static("no-cache, private");
        response.headers_mut().entry(header::CACHE_CONTROL).or_insert(no_cache);

        if self.accepts_gzip {
            response = compress::gzip_if_large(response);
        }

        // The response to HEAD has no body, but it keeps all headers, including the body's length.
        if self.is_head_request {
            response = response.map(|_| Body::empty());
        }
        response
    }
}

/// Returns a closure that describes the request by its method and path. The description is logged
/// if the request causes a panic.
fn request_description_for_panic(request: &Request<Body>) -> impl Fn() -> String + use<> {
    let method = request.method().clone();
    let uri = request.uri().clone();
    move || format!("{method} {}", uri.path())
}

/// Returns the 500 response for a request that caused a panic. The panic is attached to the
/// response, so that the audit log can record it.
fn response_after_panic(panic: Panicked) -> Response<Body> {
    let mut response = ApiError::internal(panic.to_string()).into_response();
    response.extensions_mut().insert(panic);
    response
}

/// Returns whether the request is for a subresource that streams data, such as a pod's log.
fn is_stream_request(info: &RequestInfo) -> bool {
    matches!(info.subresource.as_str(), "log" | "exec" | "attach" | "portforward" | "proxy")
}

/// Returns whether a request can change something inside a pod, although its verb is `get`.
fn is_get_that_can_change_pod(info: &RequestInfo) -> bool {
    info.verb == "get"
        && info.resource == "pods"
        && matches!(info.subresource.as_str(), "exec" | "attach" | "portforward")
}

/// Returns whether the request is a watch or a stream, which can stay open for as long as the
/// client wants.
fn is_long_running(info: &RequestInfo) -> bool {
    info.verb == "watch" || is_stream_request(info)
}
