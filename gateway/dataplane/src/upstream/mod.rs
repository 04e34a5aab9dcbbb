//! Sends requests to backends, with load balancing, connection pooling and retries.
//!
//! Each attempt has three steps. First, `balance` picks an endpoint. Then `attempt` sends the
//! request over a connection from `pool`. Finally, `retry` decides whether another attempt follows.

mod answered;
mod attempt;
pub(crate) mod balance;
mod connect;
pub(crate) mod http1;
mod http2;
mod origin;
pub(crate) mod pool;
pub(crate) mod resolve;
pub(crate) mod retry;
pub(crate) mod stream;

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use balance::{ChosenEndpoint, EndpointPicker, TrafficKind};
use bytes::Bytes;
use connect::ConnectionInfo;
pub(crate) use connect::OpenedStream;
use h2::Reason;
use http::header::{EXPECT, HOST, TRAILER, UPGRADE};
use http::request::Parts;
use http::{Request, Response, StatusCode, Version};
use http_body::Body as _;
pub(crate) use origin::ProxiedClientState;
use retry::{AttemptCounts, AttemptOutcome, RetryRules};
use tokio::time::{Instant, timeout_at};

use crate::message::InterimResponseQueue;
use crate::message::body::{Body, BodyError, BodyLimits, UploadProgress, earliest_deadline};
use crate::message::{self, NoResponseReason, RequestRefusal};
use crate::table::load::PoolPermit;
use crate::table::policy::ConnectionPool;
use crate::table::{Address, Dialler, Endpoint, Endpoints, Timeouts, Upstream};

/// A request body is kept in memory so that a retry can send it again. This is the maximum size of
/// such a body.
const MAX_REPLAY_BYTES: u64 = 64 << 10;
const CLOSED_WITHOUT_RESPONSE: &str = "the backend closed the connection without a response";

/// One request to an upstream, with all settings that control how it is sent and retried.
pub(crate) struct UpstreamCall<'a> {
    pub(crate) upstream: &'a Upstream,
    pub(crate) head: &'a Parts,
    pub(crate) timeouts: Timeouts,
    pub(crate) pool: Option<&'a ConnectionPool>,
    pub(crate) send_timeout: Option<Duration>,
    pub(crate) dialler: &'a Dialler,
    pub(crate) choice: EndpointPicker<'a>,
    pub(crate) rules: RetryRules<'a>,
    pub(crate) buffering: RequestBuffering,
    pub(crate) upload: Option<&'a Arc<UploadProgress>>,
    pub(crate) interim: Option<&'a InterimResponseQueue>,
    /// The state of the client's connection. It is present only in the mesh proxy, not in the
    /// gateway. If it is present, the request keeps its HTTP version and its hop-by-hop headers,
    /// such as `Connection`.
    pub(crate) origin: Option<&'a Arc<ProxiedClientState>>,
    /// Whether no route chooses the backend. The mesh proxy then forwards the request to the
    /// Service or pod that the client connected to.
    pub(crate) is_unrouted: bool,
    /// Whether a stream reset from the backend can be forwarded to the client. The client must
    /// speak HTTP/2, and must receive the backend's response without conversion.
    pub(crate) passes_resets: bool,
}

/// Selects which request bodies are buffered before they are sent. Buffering lets an HTTP/1 backend
/// receive a `Content-Length`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RequestBuffering {
    /// No body is buffered, not even to allow a failover to another endpoint. Only configured
    /// retries can still cause a small body to be buffered.
    Off,
    /// Buffers a body of unknown length, but waits only briefly for its data. If the body arrives
    /// slowly, like a live stream, it is forwarded as it arrives.
    Brief,
    /// Every body is buffered in memory, up to a size limit. If a body exceeds this limit and the
    /// client has not declared its length, the body is buffered in a file.
    Whole,
}

/// The reason why one attempt did not produce a response.
enum AttemptFailure {
    Unreachable(Body, io::Error),
    /// The backend has not processed the request, so it is safe to send it again. A streamed
    /// request body is stored here if it can still be sent from its start.
    Refused(Option<Body>),
    Reset(Reason),
    Broken(NoResponseReason, String),
    /// The request reached the mesh proxy in front of the destination pod, but the pod's
    /// application sent no response. So the cause is not a stale pooled connection to that proxy.
    Unanswered(NoResponseReason),
    Malformed(String),
    /// The request cannot be converted to a valid HTTP/2 request.
    Invalid(String),
    TimedOut,
    /// Too many other requests are already waiting for a connection.
    QueueFull,
}

/// Sends a request that the gateway has created itself, and reads the whole response into memory.
/// `limit` is the timeout for the whole exchange.
pub(crate) async fn fetch_whole_response(
    upstream: &Upstream,
    dialler: &Dialler,
    head: &Parts,
    body: Bytes,
    limit: Duration,
) -> Result<Response<Bytes>, RequestRefusal> {
    let timeouts = &Timeouts { request: Some(limit), ..Timeouts::default() };
    let call = UpstreamCall { dialler, ..UpstreamCall::new(upstream, head, timeouts) };
    let response = call.send(Body::Full(body), &mut None).await?;
    let (head, body) = response.into_parts();
    let (data, _trailers) = body.read_to_end().await.map_err(RequestRefusal::bad_gateway)?;
    Ok(Response::from_parts(head, data))
}

/// Opens an HTTP/2 connection to one of the upstream's endpoints, unless the pool already has one.
/// The mesh proxy calls this when a client has connected, before the client's first request.
pub(crate) async fn ensure_http2_connection(
    upstream: &Upstream,
    dialler: &Dialler,
    origin: &Arc<ProxiedClientState>,
) -> io::Result<()> {
    let (mut head, ()) = Request::new(()).into_parts();
    head.version = Version::HTTP_2;
    let call = UpstreamCall {
        dialler,
        origin: Some(origin),
        ..UpstreamCall::new(upstream, &head, &Timeouts::default())
    };
    let key = |endpoint: &Endpoint| pool::PoolKey::new(upstream, &endpoint.address, dialler, true);
    let mut keys = Vec::from_iter(upstream.endpoints.get().iter().map(key));
    if keys.iter().any(|key| pool::take_connection(key).is_some()) {
        return Ok(());
    }
    // Start with the endpoint that round robin will pick for the first request.
    let turn = upstream.endpoints.peek_round_robin_counter().checked_rem(keys.len());
    keys.rotate_left(turn.unwrap_or(0));
    let mut error = io::Error::other(format!("{} has no ready endpoint", upstream.name));
    for key in keys {
        match call.open_http2(&key, true).await {
            Ok(_) => return Ok(()),
            Err(cause) => error = cause,
        }
    }
    Err(error)
}

/// Builds the head of a GET request for `target`. The `Host` header is the name of the upstream.
pub(crate) fn build_get_request(
    upstream: &Upstream,
    target: &str,
) -> Result<Parts, RequestRefusal> {
    let request = Request::get(target).header(HOST, &upstream.name).body(());
    let request = request.map_err(|err| {
        RequestRefusal::internal(format!("cannot build the request to {}: {err}", upstream.name))
    })?;
    let (head, ()) = request.into_parts();
    Ok(head)
}

impl<'a> UpstreamCall<'a> {
    pub(crate) fn new(upstream: &'a Upstream, head: &'a Parts, timeouts: &Timeouts) -> Self {
        Self {
            upstream,
            head,
            timeouts: *timeouts,
            pool: None,
            send_timeout: None,
            dialler: Dialler::PROCESS,
            choice: EndpointPicker::default(),
            rules: RetryRules::default(),
            buffering: RequestBuffering::Off,
            upload: None,
            interim: None,
            origin: None,
            is_unrouted: false,
            passes_resets: false,
        }
    }

    /// Sends the request, and tries again as far as the retry rules allow. Sets `endpoint` to the
    /// last endpoint that was tried.
    pub(crate) async fn send(
        &self,
        mut body: Body,
        endpoint: &mut Option<ChosenEndpoint>,
    ) -> Result<Response<Body>, RequestRefusal> {
        let deadline = earliest_deadline(None, self.timeouts.request);
        let buffering = self.buffering_for(&body);
        if buffering != RequestBuffering::Off {
            let waits_for_slow_body = buffering == RequestBuffering::Whole;
            let collected = run_until_deadline(
                deadline,
                Box::pin(self.buffer_request_body(body, waits_for_slow_body)),
            )
            .await;
            body = collected.ok_or(AttemptFailure::TimedOut)??;
        }
        let recording = self.record_body_for_retry(&mut body);
        let ticket = match self.pool {
            Some(limits) => Some(Box::pin(self.wait_for_pool_ticket(limits, deadline)).await?),
            None => None,
        };
        if let Some(budget) = self.rules.budget {
            budget.add_request_to_retry_budget();
        }
        let started = Instant::now();
        let endpoints = &self.upstream.endpoints;
        let mut attempts = AttemptCounts::default();
        let mut failed = Vec::new();
        loop {
            if let Some(wait_left) =
                self.rules.wait.and_then(|wait| wait.checked_sub(started.elapsed()))
            {
                run_until_deadline(
                    earliest_deadline(deadline, Some(wait_left)),
                    Box::pin(endpoints.wait_until_serving()),
                )
                .await;
            }
            let chosen = self.pick_endpoint(&failed)?;
            let chosen = endpoint.insert(chosen);
            let mut reused = attempts.may_reuse_connection();
            // If the whole body is in memory, keep a copy for a retry. Check this before each
            // attempt, because a body that was streamed at first may be completely in memory after
            // a failed attempt.
            let copy = if let Body::Full(bytes) = &body { Some(bytes.clone()) } else { None };
            let mut result = self
                .send_once(&chosen.address, body, &mut reused, deadline, ticket.as_deref())
                .await;
            let outcome = self.classify_and_record_attempt(chosen, &result, reused)?;

            // Another attempt is possible only if the whole body is still available, and if a retry
            // rule allows it.
            let unsent = result.as_mut().err().and_then(AttemptFailure::take_body);
            let recorded = recording
                .as_ref()
                .filter(|_| outcome == AttemptOutcome::Refused || self.retries_grpc());
            let copy = copy.or_else(|| recorded?.get().cloned());
            let is_final = self.is_connection_reserved_for_client()
                && outcome == AttemptOutcome::Unreachable { timed_out: false };
            let retry_body = unsent.or_else(|| copy.map(Body::Full)).filter(|_| !is_final);
            let next_attempt = retry_body.and_then(|body| {
                // By default, the mesh proxy repeats a request only if a stale connection from its
                // own pool may have caused the failure. Configured retries change this.
                let is_tied = self
                    .origin
                    .is_some_and(|origin| origin.has_own_server_connection(http::Version::HTTP_11));
                let may_be_stale =
                    reused && !is_tied && outcome != AttemptOutcome::Broken { reused: false };
                let is_idempotent =
                    self.head.method.is_idempotent() && (may_be_stale || self.origin.is_none());
                let elapsed = || started.elapsed();
                let pause =
                    attempts.plan_request_retry(&self.rules, outcome, is_idempotent, elapsed)?;
                Some((body, pause))
            });
            let Some((next_body, pause)) = next_attempt else {
                chosen.keep_connection_pool_permit(ticket);
                return result.or_else(|err| self.respond_to_final_failure(err));
            };
            drop(result);
            body = next_body;
            // A request with session affinity moves to another endpoint only if its endpoint is
            // unreachable.
            if !self.choice.is_sticky() || matches!(outcome, AttemptOutcome::Unreachable { .. }) {
                failed.retain(|address| *address != chosen.address);
                failed.push(chosen.address.clone());
            }
            if !pause.is_zero() {
                run_until_deadline(deadline, Box::pin(tokio::time::sleep(pause))).await;
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(AttemptFailure::TimedOut.into());
            }
        }
    }

    /// Picks the endpoint for the next attempt. `failed` lists the endpoints at which this request
    /// has already failed.
    fn pick_endpoint(&self, failed: &[Address]) -> Result<ChosenEndpoint, RequestRefusal> {
        let Upstream { name, endpoints, .. } = self.upstream;
        let dialled = self
            .origin
            .and_then(|origin| Some(origin.dedicated_connection.lock().as_ref()?.link.to));
        let choice = self.choice.prefer_already_connected_endpoint(endpoints, dialled);
        let origin = self.origin.filter(|_| self.is_unrouted && self.rules.wait.is_none());
        // Without the mesh, a client's open connection keeps working when its pod becomes unready.
        // The mesh proxy imitates this: if no endpoint is ready, it uses the unready endpoint that
        // served the client's previous request.
        let unready = || {
            let last =
                endpoints.find_unready_endpoint_by_hash(origin?.last_endpoint.load(Relaxed))?;
            balance::pick_round_robin(&Endpoints::new(vec![last]))
        };
        let Some(chosen) = choice.pick_endpoint(endpoints, self.dialler, failed).or_else(unready)
        else {
            let loss = (origin.is_some() && endpoints.get().is_empty())
                .then_some(NoResponseReason::Unsent);
            return Err(RequestRefusal {
                loss,
                ..RequestRefusal::unavailable(format!("{name} has no ready endpoint"))
            });
        };
        origin.inspect(|origin| origin.last_endpoint.store(chosen.token(), Relaxed));
        Ok(chosen)
    }

    /// Returns the status that retries and endpoint ejection use for a response. A gRPC call that
    /// fails before its first message has the HTTP status 200, and its error code in a header. If
    /// the rules consider gRPC codes, such a code is converted to an HTTP status.
    pub(crate) fn effective_status(&self, response: &Response<Body>) -> StatusCode {
        let code = message::header_text(response.headers(), message::GRPC_STATUS)
            .filter(|_| self.rules.knows_grpc);
        code.and_then(|code| message::http_status_for_grpc_failure(code.parse().ok()?))
            .unwrap_or(response.status())
    }

    /// Decides whether a response shows that the backend has failed. `status` is `Ok` if the
    /// backend sent the response, and `Err` if the gateway created an error response itself.
    ///
    /// Returns `None` if the response says nothing about the backend's health, because any client
    /// could cause this error.
    pub(crate) fn has_backend_failed(
        &self,
        status: Result<StatusCode, StatusCode>,
    ) -> Option<bool> {
        let is_stalled = || self.upload.is_some_and(|upload| upload.awaits_client());
        match status {
            Ok(status) => Some(status.is_server_error()),
            Err(StatusCode::GATEWAY_TIMEOUT) if is_stalled() => None,
            Err(_) if self.upstream.http2 && self.head.headers.contains_key(UPGRADE) => None,
            Err(status) => status.is_server_error().then_some(true),
        }
    }

    /// Waits until the limits of the connection pool admit this request. The request counts toward
    /// those limits until the ticket is dropped.
    async fn wait_for_pool_ticket(
        &self,
        limits: &ConnectionPool,
        deadline: Option<Instant>,
    ) -> Result<Box<PoolPermit>, RequestRefusal> {
        let load = self.upstream.endpoints.loads.for_client(self.dialler, limits);
        let ticket = run_until_deadline(deadline, load.admit_request(self.wants_http2())).await;
        ticket.ok_or(AttemptFailure::TimedOut)?.map(Box::new).map_err(|excess| {
            RequestRefusal::unavailable(format!("too many {excess} for {}", self.upstream.name))
        })
    }

    fn retries_grpc(&self) -> bool {
        self.rules.retry.is_some() && self.rules.knows_grpc && message::is_grpc(&self.head.headers)
    }

    /// Copies a request body while it is being sent, if the request may have to be sent again. The
    /// returned `OnceLock` receives the copy when the whole body has been read.
    ///
    /// The copy is needed in two cases:
    ///
    /// - The mesh proxy in front of the destination pod may refuse the request, because the pod's
    ///   application has stopped.
    /// - A gRPC call may be retried. Its body cannot be buffered in advance, because the client may
    ///   wait for a response before it ends the request.
    fn record_body_for_retry(&self, body: &mut Body) -> Option<Arc<OnceLock<Bytes>>> {
        let may_be_refused = matches!(body, Body::Stream(_))
            && body.size_hint().lower() <= MAX_REPLAY_BYTES
            && self.dialler != Dialler::PROCESS
            && !self.wants_http2();
        if !may_be_refused && !self.retries_grpc() {
            return None;
        }
        let recording = Arc::new(OnceLock::new());
        let shared = recording.clone();
        let done = Box::new(move |bytes| _ = shared.set(bytes));
        *body = std::mem::replace(body, Body::empty()).tee_up_to(MAX_REPLAY_BYTES as usize, done);
        Some(recording)
    }

    /// Decides how this particular body is buffered, based on the configured setting. A body that a
    /// retry may have to send again is buffered completely.
    fn buffering_for(&self, body: &Body) -> RequestBuffering {
        let Body::Stream(stream) = body else { return RequestBuffering::Off };
        let length = stream.size_hint().exact();
        let is_replayed = length.is_some_and(|length| length <= MAX_REPLAY_BYTES)
            && self.rules.needs_body_copy(self.head.method.is_idempotent());
        match self.buffering {
            RequestBuffering::Off if self.rules.retry.is_none() => RequestBuffering::Off,
            // The client has sent `Expect`, so it sends no body until the backend responds with
            // `100 Continue`.
            _ if self.origin.is_some() && self.head.headers.contains_key(EXPECT) => {
                RequestBuffering::Off
            }
            _ if is_replayed => RequestBuffering::Whole,
            _ if self.wants_http2() || self.head.headers.contains_key(TRAILER) => {
                RequestBuffering::Off
            }
            RequestBuffering::Brief if length.is_some() => RequestBuffering::Off,
            setting => setting,
        }
    }

    async fn buffer_request_body(
        &self,
        body: Body,
        waits_for_slow_body: bool,
    ) -> Result<Body, BodyError> {
        let body = body.buffer_in_memory(waits_for_slow_body).await?;
        if self.buffering != RequestBuffering::Whole || body.size_hint().exact().is_some() {
            return Ok(body);
        }
        // Track the upload's progress, so that the backend does not count as idle while it receives
        // the buffered file.
        let limits = BodyLimits { progress: self.upload.cloned(), ..BodyLimits::default() };
        Ok(Body::with_limits(body.buffer_in_file(&self.upstream.name).await?, limits))
    }

    /// Classifies the result of an attempt for the retry rules, and records it for the ejection of
    /// failing endpoints. Returns an error if the client is at fault or the queue is full. The
    /// request must then end at once.
    fn classify_and_record_attempt(
        &self,
        endpoint: &ChosenEndpoint,
        result: &Result<Response<Body>, AttemptFailure>,
        reused: bool,
    ) -> Result<AttemptOutcome, RequestRefusal> {
        if result.is_err()
            && let Some(err) = self.upload.and_then(|upload| upload.error.get())
        {
            return Err((*err).into());
        }
        let outcome = match result {
            Ok(response) => AttemptOutcome::Status(self.effective_status(response).as_u16()),
            Err(AttemptFailure::Unreachable(_, err)) => {
                AttemptOutcome::Unreachable { timed_out: err.kind() == io::ErrorKind::TimedOut }
            }
            Err(AttemptFailure::Refused(_)) if self.wants_http2() => {
                return Ok(AttemptOutcome::Refused);
            }
            // In HTTP/1, a refusal comes from the mesh proxy in front of the destination pod. It
            // means that the pod's application does not accept connections, so mark the endpoint as
            // down.
            Err(AttemptFailure::Refused(_)) => {
                pool::mark_down(self.dialler, &endpoint.address);
                AttemptOutcome::Refused
            }
            Err(AttemptFailure::QueueFull) => return Err(AttemptFailure::QueueFull.into()),
            Err(AttemptFailure::Reset(_) | AttemptFailure::Unanswered(_)) => {
                AttemptOutcome::Broken { reused: false }
            }
            Err(AttemptFailure::Broken(_, cause))
                if self.origin.is_some_and(|origin| origin.has_ended.load(Relaxed)) =>
            {
                return Err(RequestRefusal::new(message::CLIENT_CLOSED, cause));
            }
            Err(AttemptFailure::Broken(..)) => AttemptOutcome::Broken { reused },
            Err(AttemptFailure::Malformed(_)) => AttemptOutcome::Malformed,
            Err(AttemptFailure::Invalid(cause)) => return Err(RequestRefusal::bad_request(cause)),
            Err(AttemptFailure::TimedOut) => AttemptOutcome::TimedOut,
        };
        if let Some(ejection) = self.choice.ejection
            && let Some(has_failed) = self.has_backend_failed(
                result
                    .as_ref()
                    .map(|response| self.effective_status(response))
                    .map_err(AttemptFailure::status),
            )
        {
            let is_excused = ejection.only_gateway_errors
                && matches!(outcome, AttemptOutcome::Status(..502 | 505..));
            endpoint.record_success_or_failure(
                ejection,
                self.dialler,
                TrafficKind::Request,
                has_failed && !is_excused,
            );
        }
        Ok(outcome)
    }

    /// Converts the failure of the last attempt into the result for the client. If possible, a
    /// stream reset is forwarded to an HTTP/2 client. Every other failure becomes an error
    /// response.
    fn respond_to_final_failure(
        &self,
        failure: AttemptFailure,
    ) -> Result<Response<Body>, RequestRefusal> {
        let loss = self.origin.and(failure.why_response_is_missing());
        let reason = match failure {
            AttemptFailure::Reset(reason) if self.passes_resets => reason,
            AttemptFailure::Refused(_) if self.passes_resets => Reason::REFUSED_STREAM,
            // Connecting to the backend timed out. Skiff normally responds with 502, but nginx
            // responds with 504. Use 504 if the route has nginx-style failover settings, so that
            // the route behaves as in nginx.
            AttemptFailure::Unreachable(_, err)
                if err.kind() == io::ErrorKind::TimedOut && self.rules.failover.is_some() =>
            {
                return Err(RequestRefusal {
                    loss,
                    ..RequestRefusal::new(StatusCode::GATEWAY_TIMEOUT, err)
                });
            }
            _ => return Err(RequestRefusal { loss, ..failure.into() }),
        };
        // The HTTP/2 reset codes `NO_ERROR` and `INTERNAL_ERROR` tell a browser less than a 502
        // response would. So send a 502 instead for these codes, if the request used a route and is
        // not gRPC.
        let is_vague = [Reason::NO_ERROR, Reason::INTERNAL_ERROR].contains(&reason);
        let is_routed = self.origin.is_none() || !self.is_unrouted;
        if is_vague && is_routed && !message::is_grpc(&self.head.headers) {
            return Err(failure.into());
        }
        // Make the HTTP/2 server reset the client's stream, by returning a response whose body
        // fails at once. The status 502 is only a placeholder. The reset discards the response's
        // headers before they are sent, so the client sees only the reset.
        let mut response = Response::new(Body::failing_with(BodyError::Reset(reason)));
        *response.status_mut() = StatusCode::BAD_GATEWAY;
        Ok(response)
    }
}

/// Runs `future`, and returns `None` if the deadline passes first.
async fn run_until_deadline<T>(
    deadline: Option<Instant>,
    future: impl Future<Output = T>,
) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, future).await.ok(),
        None => Some(future.await),
    }
}

impl AttemptFailure {
    fn malformed(cause: &str) -> Self {
        Self::Malformed(format!("the backend's response is invalid: {cause}"))
    }

    fn take_body(&mut self) -> Option<Body> {
        match self {
            Self::Unreachable(body, _) => Some(std::mem::replace(body, Body::empty())),
            Self::Refused(body) => body.take(),
            _ => None,
        }
    }

    fn why_response_is_missing(&self) -> Option<NoResponseReason> {
        match self {
            // The backend was reachable, but has the wrong certificate or speaks the wrong
            // protocol. So do not report this to the client as a failure to connect.
            Self::Unreachable(_, err) if err.kind() == io::ErrorKind::InvalidData => None,
            Self::Unreachable(..) | Self::Refused(_) => Some(NoResponseReason::Unsent),
            Self::Broken(loss, _) | Self::Unanswered(loss) => Some(*loss),
            Self::Malformed(_) => Some(NoResponseReason::Unreadable),
            Self::Reset(_) | Self::Invalid(_) | Self::TimedOut | Self::QueueFull => None,
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            Self::QueueFull => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_GATEWAY,
        }
    }
}

impl From<AttemptFailure> for RequestRefusal {
    fn from(failure: AttemptFailure) -> Self {
        let status = failure.status();
        let reason = match failure {
            AttemptFailure::Unreachable(_, err) => err.to_string(),
            AttemptFailure::Refused(_) => {
                "the backend refused the stream without processing the request".to_owned()
            }
            AttemptFailure::Reset(reason) => {
                format!("the backend reset the stream with the HTTP/2 error code {reason:?}")
            }
            AttemptFailure::Broken(_, cause)
            | AttemptFailure::Malformed(cause)
            | AttemptFailure::Invalid(cause) => cause,
            AttemptFailure::Unanswered(_) => CLOSED_WITHOUT_RESPONSE.to_owned(),
            AttemptFailure::TimedOut => "the backend did not answer in time".to_owned(),
            AttemptFailure::QueueFull => {
                "too many pending requests are waiting for a connection to the backend".to_owned()
            }
        };
        Self::new(status, reason)
    }
}
