//! The tower service that handles every request, from all transports.
//!
//! It parses the request info, authenticates, authorizes, reads the body and applies
//! the in-flight limits. Then the registry, discovery or a health check answers.
//! Errors become a `Status` here, and metrics count every request.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use axum::body::Body;
use http::{Method, Request, Response, StatusCode, header};
use tokio::sync::Semaphore;
use tracing::Instrument as _;

use crate::admission::Recorder;
use crate::aggregation::{Aggregation, Remote};
use crate::audit::{Audit, AuditContext};
use crate::authn::{self, Authenticator, Peer};
use crate::authz::{Attributes, Authorizer, gateway};
use crate::backup;
use crate::client::{self, Reviewed};
use crate::compress;
use crate::config::Config;
use crate::discovery::Discovery;
use crate::error::ApiError;
use crate::health::Health;
use crate::in_flight::{InFlightLimits, Permit};
use crate::members;
use crate::metrics::Metrics;
use crate::negotiate::{Form, Output};
use crate::observability::Observability;
use crate::openapi::Documents;
use crate::pod_identity;
use crate::registry::{self, Call, Converter, Registry};
use crate::request_id;
use crate::request_info::RequestInfo;
use crate::request_options::Options;
use crate::resource_metrics;
use crate::response::{self, json_response};
use crate::scheduling::Scheduling;
use crate::user::UserInfo;

/// Least size in bytes of a large body. Parsing and validating it would block other
/// requests on the same thread.
const LARGE: usize = 100 << 10;

/// Number of large bodies processed at once. Parsed, one can take ten times its size.
pub(crate) const LARGE_AT_ONCE: usize = 2;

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
    pub(crate) metrics: Metrics,
    /// Limits for requests other than watches and streams.
    pub(crate) in_flight: InFlightLimits,
    /// Permits for requests with large bodies.
    pub(crate) large: Arc<Semaphore>,
    pub(crate) observability: Arc<Observability>,
    /// The way to the scheduler.
    pub(crate) scheduling: Arc<Scheduling>,
    /// The audit log, if configured.
    pub(crate) audit: Option<Arc<Audit>>,
}

/// The tower service. Cheap to clone.
#[derive(Clone)]
pub struct ApiService(pub(crate) Arc<State>);

impl ApiService {
    /// A client that acts as `user` without a connection.
    pub fn client(&self, user: UserInfo) -> kube::Client {
        client::new(self.clone(), user, None)
    }

    /// Like [`ApiService::client`], but past webhooks and admission policies.
    pub(crate) fn unreviewed_client(&self, user: UserInfo) -> kube::Client {
        client::new(self.clone(), user, Some(Reviewed))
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
        let id = request_id::ensure(request.headers_mut());
        Box::pin(
            request_id::CURRENT
                .scope(id.clone(), async move { Ok(state.handle(request, id).await) }),
        )
    }
}

impl State {
    async fn handle(
        self: Arc<Self>,
        request: Request<Body>,
        id: header::HeaderValue,
    ) -> Response<Body> {
        let begun = Instant::now();
        let info = RequestInfo::parse(request.method(), request.uri());
        let span = tracing::debug_span!(
            "request",
            request_id = id.to_str().ok(),
            verb = info.verb,
            path = info.path
        );
        let running = self.metrics.begin(&info);
        let head = *request.method() == Method::HEAD;
        let gzip = crate::negotiate::accepts_gzip(request.headers());
        let upgrades = crate::stream::is_upgrade(request.headers());

        let recorder = Arc::new(Recorder::default());
        let mut audit_context =
            self.audit.as_ref().map(|audit| AuditContext::begin(audit, &info, &request));
        let answered = self
            .answer(info, request, &recorder, audit_context.as_mut())
            .instrument(span.clone())
            .await;
        let mut response = answered.unwrap_or_else(ApiError::into_response);
        if let Some(audit_context) = audit_context {
            response = audit_context.respond(response, &recorder).await;
        }
        if upgrades && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            // The client may have sent bytes for the tunnel already.
            let close = header::HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
        response
            .headers_mut()
            .entry(header::CACHE_CONTROL)
            .or_insert(header::HeaderValue::from_static("no-cache, private"));
        if gzip {
            response = compress::maybe(response);
        }
        if head {
            // All headers stay, including the length.
            response = response.map(|_| Body::empty());
        }
        let code = response.status();
        span.in_scope(|| tracing::debug!(code = code.as_u16(), "request answered"));
        response.headers_mut().insert(request_id::HEADER, id);
        self.metrics.end(running, response.status(), begun.elapsed());
        response
    }

    async fn answer(
        self: &Arc<Self>,
        mut info: RequestInfo,
        request: Request<Body>,
        recorder: &Arc<Recorder>,
        mut audit_context: Option<&mut AuditContext>,
    ) -> Result<Response<Body>, ApiError> {
        let (mut parts, body) = request.into_parts();
        let authenticated = self.authenticate(&mut parts)?;
        let for_audit = audit_context.as_ref().map(|_| authenticated.clone());
        let user =
            authn::impersonation::impersonate(&self.authorizer, authenticated, &parts.headers)
                .await;
        if let (Some(audit_context), Some(authenticated)) = (&mut audit_context, for_audit) {
            let acting = user.as_ref().unwrap_or(&authenticated).clone();
            audit_context.received(authenticated, &acting, is_long_running(&info));
        }
        let user = user?;
        gateway::narrow(&user, &mut info, parts.uri.query().unwrap_or_default());
        let allowed = self.authorize(&user, &info).await;
        if let Some(audit_context) = &mut audit_context {
            audit_context.authorized(allowed.is_ok());
        }
        allowed?;

        if is_long_running(&info) {
            return self.dispatch(info, user, parts, body, recorder).await;
        }
        let served = async {
            let reads = matches!(info.verb, "get" | "list" | "head");
            let limits = self.in_flight.of(&user);
            let (mut size, mut body_permit) = (0, None);
            let body = if reads {
                body
            } else {
                body_permit = limits.map(|limits| limits.bodies.permit(&user));
                let reserve = |more| {
                    size += more;
                    self.take(body_permit.as_mut(), more)
                };
                Body::from(registry::read_body_within(body, reserve).await?)
            };
            let body = match audit_context {
                Some(audit_context) => audit_context.record_body(&parts.headers, body).await?,
                None => body,
            };
            let large =
                if size > LARGE { self.large.clone().acquire_owned().await.ok() } else { None };
            let pool = limits.map(|limits| if reads { &limits.reading } else { &limits.writing });
            let mut permit = pool.map(|pool| pool.permit(&user));
            self.take(permit.as_mut(), 1)?;
            let Some(large) = large else {
                return self.dispatch(info, user, parts, body, recorder).await;
            };
            let (state, recorder) = (Arc::clone(self), Arc::clone(recorder));
            self.run_blocking((large, permit, body_permit), async move {
                state.dispatch(info, user, parts, body, &recorder).await
            })
            .await
        };
        self.with_timeout(served).await
    }

    /// Takes `more` from an in-flight limit. Fails with a 429 if it is reached.
    fn take(&self, permit: Option<&mut Permit>, more: usize) -> Result<(), ApiError> {
        if permit.is_none_or(|permit| permit.take(more)) {
            return Ok(());
        }
        self.metrics.rejected.inc();
        Err(ApiError::too_many("Too many requests, please try again later.", 1))
    }

    /// Runs long work on a thread of its own, so that it does not block other
    /// requests. It continues if the client disconnects, and keeps its `permits`
    /// until its end.
    async fn run_blocking(
        self: &Arc<Self>,
        permits: impl Send + 'static,
        work: impl Future<Output = Result<Response<Body>, ApiError>> + Send + 'static,
    ) -> Result<Response<Body>, ApiError> {
        let (state, runtime) = (Arc::clone(self), tokio::runtime::Handle::current());
        let work = work.in_current_span();
        let done = tokio::task::spawn_blocking(move || {
            let answer = runtime.block_on(state.with_timeout(work));
            drop(permits);
            answer
        });
        done.await.unwrap_or_else(|_| Err(ApiError::internal("the request was not finished")))
    }

    /// Applies the request time-out to `work`.
    async fn with_timeout(
        &self,
        work: impl Future<Output = Result<Response<Body>, ApiError>>,
    ) -> Result<Response<Body>, ApiError> {
        tokio::time::timeout(self.config.request_timeout, work).await.unwrap_or_else(|_| {
            Err(ApiError::timeout(
                "request did not complete within requested timeout - context deadline exceeded",
            ))
        })
    }

    async fn authorize(&self, user: &UserInfo, info: &RequestInfo) -> Result<(), ApiError> {
        self.authorizer.require(&Attributes::new(user, info)).await?;
        if acts_in_pod(info) {
            // A WebSocket must begin with GET, but the permission to read a pod must
            // not be enough to run commands in it.
            let create = Attributes { verb: "create", ..Attributes::new(user, info) };
            self.authorizer.require(&create).await?;
        }
        Ok(())
    }

    /// Authenticates a request. The in-process client sets its user in the
    /// extensions, which requests from a connection cannot have.
    fn authenticate(&self, parts: &mut http::request::Parts) -> Result<UserInfo, ApiError> {
        if let Some(user) = parts.extensions.remove::<UserInfo>() {
            return Ok(user);
        }
        let unknown = Peer::Unknown;
        let peer = parts.extensions.get::<Arc<Peer>>().map_or(&unknown, |peer| &**peer);
        self.authenticator.authenticate(&parts.headers, peer)
    }

    async fn dispatch(
        self: &Arc<Self>,
        mut info: RequestInfo,
        user: UserInfo,
        mut parts: http::request::Parts,
        body: Body,
        recorder: &Arc<Recorder>,
    ) -> Result<Response<Body>, ApiError> {
        if !info.is_resource_request {
            return self.page(&info, &user, parts, body).await;
        }
        if info.api_group == resource_metrics::GROUP {
            let (registry, query) = (&self.registry, parts.uri.query().unwrap_or_default());
            let objects = &registry.admission.objects;
            return resource_metrics::answer(&registry.streams, objects, &info, query).await;
        }
        if Scheduling::serves(&info) {
            return self.scheduling.answer(&self.registry, &info, &user).await;
        }
        if gateway::is_narrowed(&info) {
            info.subresource.clear();
            // For pods the request's own selector is enough.
            if info.resource != "pods" {
                let options = Options::parse(parts.uri.query().unwrap_or_default())?;
                return registry::gateway::answer(&self.registry, &user, &info, &options).await;
            }
        }
        let identities = pod_identity::redirect(&mut info);
        if self.registry.kinds.find(&info.api_group, &info.api_version, &info.resource).is_none()
            && let Some(remote) = self.aggregation.find(&info.api_group, &info.api_version)
        {
            return self.forward(&remote, &user, parts, body).await;
        }
        let resource = self.registry.resolve(&info).await?;
        let output = Output::negotiate(&parts.headers);
        // Streams have content types of their own.
        let output = match output {
            _ if identities => Output { form: Form::PodIdentity, ..Output::JSON },
            Err(_) if is_stream(&info) => Output::JSON,
            output => output?,
        };
        let options = Options::parse(parts.uri.query().unwrap_or_default())?;
        // Streams forward the headers; no other request uses them again.
        let headers = if is_stream(&info) {
            parts.headers.clone()
        } else {
            std::mem::take(&mut parts.headers)
        };
        let stored = resource.stored();
        if let Some(warning) = resource.warning() {
            recorder.warn(warning);
        }
        let recorder_of_call = Arc::clone(recorder);
        let call = Call {
            info,
            user,
            resource,
            stored,
            converter: Converter::new(stored, &self.registry.services),
            options,
            output,
            headers,
            reviewed: parts.extensions.get::<Reviewed>().is_some(),
            recorder: recorder_of_call,
        };
        let served = self.registry.serve(call, parts, body).await;
        // Errors have the warnings too.
        let mut response = served.unwrap_or_else(ApiError::into_response);
        response::warn(response.headers_mut(), &recorder.warnings());
        Ok(response)
    }

    /// Answers non-resource requests.
    async fn page(
        self: &Arc<Self>,
        info: &RequestInfo,
        user: &UserInfo,
        parts: http::request::Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let path = info.path.trim_end_matches('/');
        let store = &self.registry.store;
        if let Some(answer) = members::answer(&parts.method, path, body, store, &self.config).await
        {
            return answer;
        }
        if !matches!(parts.method, Method::GET | Method::HEAD) {
            return Err(ApiError::method_not_allowed());
        }
        let query = parts.uri.query().unwrap_or_default();
        match path {
            "/metrics" => return Ok(self.metrics.page(store)),
            backup::PATH => return backup::answer(&self.registry.store).await,
            "/.well-known/openid-configuration" => {
                return Ok(json(&self.authenticator.openid_configuration()));
            }
            "/openid/v1/jwks" => return Ok(json(&self.authenticator.jwks())),
            _ => {}
        }
        if let Some(answer) = self.health.page(path, query, &self.registry) {
            return Ok(answer);
        }
        // Boxed, so that the future of every other request stays small.
        if let Some(answer) = Box::pin(self.observability.answer(user, &info.path, query)).await {
            return answer;
        }
        // Aggregated APIs have a part in some documents, and documents of their own.
        let plain = self.aggregation.plain_headers(path, &parts.headers);
        let headers = plain.as_ref().unwrap_or(&parts.headers);
        let own = match self.documents.page(path, query, headers).await {
            Ok(None) => self.discovery.page(path, headers),
            Ok(Some(answer)) => Ok(answer),
            Err(error) => Err(error),
        };
        match own {
            own if plain.is_some() => self.aggregation.extend(path, own, &parts.headers).await,
            Err(error) if error.code == StatusCode::NOT_FOUND => {
                match self.aggregation.find_document(path) {
                    Some(remote) => self.forward(&remote, user, parts, Body::empty()).await,
                    None => Err(error),
                }
            }
            own => own,
        }
    }

    /// Forwards a request to an aggregated API server.
    async fn forward(
        &self,
        remote: &Remote,
        user: &UserInfo,
        parts: http::request::Parts,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let request = Request::from_parts(parts, body);
        self.aggregation.forward(remote, user, &self.registry.streams, request).await
    }
}

fn json(value: &serde_json::Value) -> Response<Body> {
    json_response(StatusCode::OK, Body::from(value.to_string()))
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
