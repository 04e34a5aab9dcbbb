//! The tower service that handles every request, from all transports.
//!
//! `State::answer` has the steps: authenticate, authorize, limit, dispatch, audit. Errors
//! and panics become a `Status` here, and metrics count every request.

mod catch_up;
mod dispatch;
mod limit;
mod slow;

use std::convert::Infallible;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use axum::body::Body;
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use skiff_panics::{Panicked, Work, guard};
use tokio::sync::Semaphore;
use tracing::Instrument as _;

use crate::additions::observability::Observability;
use crate::additions::scheduling::Scheduling;
use crate::additions::slow_motion::SlowMotion;
use crate::admission::Recorder;
use crate::authn::impersonation::impersonate;
use crate::authn::{Authenticator, Peer};
use crate::authz::{Attributes, Authorizer, gateway};
use crate::config::Config;
use crate::discovery::Discovery;
use crate::discovery::openapi::Documents;
use crate::error::ApiError;
use crate::extensions::aggregation::Aggregation;
use crate::limits::in_flight::InFlightLimits;
use crate::masters::cluster_id::{self, Stamp};
use crate::monitoring::audit::{Audit, AuditContext};
use crate::monitoring::health::Health;
use crate::monitoring::metrics::Metrics;
use crate::registry::Registry;
use crate::request::in_process::{self, Reviewed};
use crate::request::info::RequestInfo;
use crate::request::negotiate::accepts_gzip;
use crate::request::user::UserInfo;
use crate::request::{compress, id};
use crate::stream::is_upgrade;

pub(crate) use limit::LARGE_AT_ONCE;

/// Everything that requests need.
pub(crate) struct State {
    pub(crate) config: Config,
    pub(crate) registry: Arc<Registry>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) discovery: Discovery,
    pub(crate) documents: Documents,
    pub(crate) aggregation: Arc<Aggregation>,
    pub(crate) health: Health,
    /// Whether this master knows all that was revoked before its start.
    pub(crate) has_caught_up: AtomicBool,
    pub(crate) metrics: Metrics,
    pub(crate) reports: crate::additions::master_reports::Reports,
    pub(crate) mode: crate::config::Mode,
    /// Limits for requests other than watches and streams.
    pub(crate) in_flight: InFlightLimits,
    /// Permits for requests with large bodies.
    pub(crate) large: Arc<Semaphore>,
    pub(crate) observability: Arc<Observability>,
    /// The way to the scheduler.
    pub(crate) scheduling: Arc<Scheduling>,
    /// Set only in labs.
    pub(crate) slow_motion: OnceLock<SlowMotion>,
    /// The audit log, if configured.
    pub(crate) audit: Option<Arc<Audit>>,
}

/// The tower service. Cheap to clone.
#[derive(Clone)]
pub struct ApiService(pub(crate) Arc<State>);

impl ApiService {
    /// A client that acts as `user` without a connection.
    pub fn client(&self, user: UserInfo) -> kube::Client {
        in_process::new(self.clone(), user, None)
    }

    /// Like [`ApiService::client`], but past webhooks and admission policies.
    pub(crate) fn unreviewed_client(&self, user: UserInfo) -> kube::Client {
        in_process::new(self.clone(), user, Some(Reviewed))
    }
}

impl tower::Service<Request<Body>> for ApiService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // Excess requests get an error and are not queued.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let state = Arc::clone(&self.0);
        let id = id::ensure(request.headers_mut());
        Box::pin(async move {
            let name = describe(&request);
            // A request's future has kilobytes. Unless it is pinned, each wrapper copies it.
            let handled = pin!(state.handle(request, id.clone()));
            let answer = id::CURRENT.scope(id, guard(Work::Request, name, handled)).await;
            Ok(answer.unwrap_or_else(panicked))
        })
    }
}

impl State {
    /// Answers a request within its span and its metrics.
    async fn handle(self: Arc<Self>, request: Request<Body>, id: HeaderValue) -> Response<Body> {
        let begun = Instant::now();
        let info = RequestInfo::parse(request.method(), request.uri());
        let span = tracing::debug_span!(
            "request",
            request_id = id.to_str().ok(),
            verb = info.verb,
            path = info.path
        );
        let running = self.metrics.begin(&info);
        let delivery = Delivery::of(&request);
        let wants_stamp = request.headers().contains_key(cluster_id::HEADER);
        let response = pin!(self.answer(info, request)).instrument(span.clone()).await;
        let mut response = delivery.apply(response);
        let code = response.status();
        span.in_scope(|| tracing::debug!(code = code.as_u16(), "request answered"));
        response.headers_mut().insert(id::HEADER, id);
        if wants_stamp
            && code != StatusCode::UNAUTHORIZED
            && let Some(stamp) = Stamp::of(&self.registry.store)
        {
            stamp.write(response.headers_mut());
        }
        self.metrics.end(running, code, begun.elapsed());
        response
    }

    /// The steps of every request. The first one that fails gives the answer.
    async fn answer(
        self: &Arc<Self>,
        mut info: RequestInfo,
        request: Request<Body>,
    ) -> Response<Body> {
        let mut audit = self.audit.as_ref().map(|log| AuditContext::begin(log, &info, &request));
        let recorder = Arc::new(Recorder::default());
        let name = describe(&request);
        let steps = async {
            let (mut parts, body) = request.into_parts();

            // Authenticate: find the user, or answer 401.
            let user = self.authenticate(&mut parts, &info, audit.as_mut()).await?;

            // Authorize: check the user's right to this verb and resource, or answer 403.
            // The gateway asks for all Secrets, and is judged on those that routes name.
            gateway::narrow(&user, &mut info, parts.uri.query().unwrap_or_default());
            self.authorize(&user, &info, audit.as_mut()).await?;

            // A watch, a stream or a write in a paused lab may last for hours, so no limit applies.
            if is_long_running(&info) || self.is_slow(&user, &info, &parts) {
                return self.unlimited(info, user, parts, body, audit.as_mut(), &recorder).await;
            }
            self.with_timeout(pin!(async {
                // Limit: read the body and take a place among the requests, or answer 429.
                let (body, permits) =
                    self.limit(&user, &info, &parts, body, audit.as_mut()).await?;

                // Dispatch: the registry, discovery or a health check does the work.
                let (state, recorder) = (Arc::clone(self), Arc::clone(&recorder));
                let work =
                    || async move { state.dispatch(info, user, parts, body, &recorder).await };
                self.run(permits, work).await
            }))
            .await
        };
        let answered = guard(Work::Request, name, pin!(steps)).await;
        let response =
            answered.map_or_else(panicked, |r| r.unwrap_or_else(ApiError::into_response));

        // Audit: log the outcome, also of a refusal.
        match audit {
            Some(audit) => audit.respond(response, &recorder).await,
            None => response,
        }
    }

    /// Answers a request that has no time-out.
    async fn unlimited(
        self: &Arc<Self>,
        info: RequestInfo,
        user: UserInfo,
        parts: Parts,
        body: Body,
        audit: Option<&mut AuditContext>,
        recorder: &Arc<Recorder>,
    ) -> Result<Response<Body>, ApiError> {
        if is_long_running(&info) {
            return Box::pin(self.dispatch(info, user, parts, body, recorder)).await;
        }
        self.slowly(&info, &user, &parts, body, audit, recorder).await
    }

    /// The user as whom a request acts: its sender, or someone whom the sender impersonates.
    async fn authenticate(
        &self,
        parts: &mut Parts,
        info: &RequestInfo,
        audit: Option<&mut AuditContext>,
    ) -> Result<UserInfo, ApiError> {
        self.check_caught_up(parts, info)?;
        // The in-process client sets its user in the extensions, which requests from a
        // connection cannot have.
        let sender = match parts.extensions.remove::<UserInfo>() {
            Some(user) => user,
            None => {
                let peer = parts.extensions.get::<Arc<Peer>>();
                let peer = peer.map_or(&Peer::Unknown, |peer| peer);
                self.authenticator.authenticate_request(&mut parts.headers, peer).await?
            }
        };
        let audit = audit.map(|audit| (audit, sender.clone()));
        let user = impersonate(&self.authorizer, sender, &parts.headers).await;
        if let Some((audit, sender)) = audit {
            let acting = user.as_ref().unwrap_or(&sender).clone();
            audit.received(sender, &acting, is_long_running(info));
        }
        // A node names its cluster. Another one with the same keys answers 503.
        cluster_id::check(&parts.headers, &self.registry.store)?;
        user
    }

    async fn authorize(
        &self,
        user: &UserInfo,
        info: &RequestInfo,
        audit: Option<&mut AuditContext>,
    ) -> Result<(), ApiError> {
        let access = Attributes::new(user, info);
        let mut allowed = match self.slow_motion.get() {
            Some(_) if SlowMotion::allows(user, info) => Ok(()),
            _ => self.authorizer.require(&access).await,
        };
        if allowed.is_ok() && acts_in_pod(info) {
            // A WebSocket must begin with GET, but the permission to read a pod must
            // not be enough to run commands in it.
            allowed = self.authorizer.require(&Attributes { verb: "create", ..access }).await;
        }
        if let Some(audit) = audit {
            audit.authorized(allowed.is_ok());
        }
        allowed
    }
}

/// The form in which a client wants any response.
struct Delivery {
    head: bool,
    gzip: bool,
    upgrade: bool,
}

impl Delivery {
    fn of(request: &Request<Body>) -> Self {
        Self {
            head: *request.method() == Method::HEAD,
            gzip: accepts_gzip(request.headers()),
            upgrade: is_upgrade(request.headers()),
        }
    }

    fn apply(self, mut response: Response<Body>) -> Response<Body> {
        if self.upgrade && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            // The client may have sent bytes for the tunnel already.
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        let private = HeaderValue::from_static("no-cache, private");
        response.headers_mut().entry(header::CACHE_CONTROL).or_insert(private);
        if self.gzip {
            response = compress::maybe(response);
        }
        // The answer to HEAD keeps all headers, including the length.
        if self.head { response.map(|_| Body::empty()) } else { response }
    }
}

/// Names a request in the log of its panic.
fn describe(request: &Request<Body>) -> impl Fn() -> String + use<> {
    let method = request.method().clone();
    let uri = request.uri().clone();
    move || format!("{method} {}", uri.path())
}

/// The answer after a panic, with a mark for the audit log.
fn panicked(bug: Panicked) -> Response<Body> {
    let mut response = ApiError::internal(bug.to_string()).into_response();
    response.extensions_mut().insert(bug);
    response
}

fn is_stream(info: &RequestInfo) -> bool {
    matches!(info.subresource.as_str(), "log" | "exec" | "attach" | "portforward" | "proxy")
}

/// Whether a request with the verb `get` can change something in a pod.
fn acts_in_pod(info: &RequestInfo) -> bool {
    info.verb == "get"
        && info.resource == "pods"
        && matches!(info.subresource.as_str(), "exec" | "attach" | "portforward")
}

/// Whether a request is a watch or a stream, which the client ends.
fn is_long_running(info: &RequestInfo) -> bool {
    info.verb == "watch" || is_stream(info)
}
