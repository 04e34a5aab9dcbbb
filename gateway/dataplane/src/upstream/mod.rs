//! Requests to backends.
//!
//! For each attempt, `balance` picks an endpoint, `attempt` sends the request over a
//! connection from `pool`, and `retry` decides whether another attempt follows.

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

use balance::{Choice, Chosen, Usage};
use bytes::Bytes;
use connect::Link;
pub(crate) use connect::Opened;
use h2::Reason;
use http::header::{EXPECT, HOST, TRAILER, UPGRADE};
use http::request::Parts;
use http::{Request, Response, StatusCode, Version};
use http_body::Body as _;
pub(crate) use origin::Origin;
use retry::{Attempts, Outcome, Rules};
use tokio::time::{Instant, timeout_at};

use crate::message::Interim;
use crate::message::body::{Body, BodyError, Limits, Progress, earliest};
use crate::message::{self, Loss, Refusal};
use crate::table::load::Ticket;
use crate::table::traffic::ConnectionPool;
use crate::table::{Address, Dialler, Endpoint, Endpoints, Timeouts, Upstream};

/// A route with retries keeps request bodies up to this size.
const MAX_REPLAY_BYTES: u64 = 64 << 10;
const CLOSED: &str = "the backend closed the connection without a response";

/// One request to an upstream.
pub(crate) struct Call<'a> {
    pub(crate) upstream: &'a Upstream,
    pub(crate) head: &'a Parts,
    pub(crate) timeouts: Timeouts,
    pub(crate) pool: Option<&'a ConnectionPool>,
    pub(crate) send_timeout: Option<Duration>,
    pub(crate) dialler: &'a Dialler,
    pub(crate) choice: Choice<'a>,
    pub(crate) rules: Rules<'a>,
    pub(crate) buffering: Buffering,
    pub(crate) upload: Option<&'a Arc<Progress>>,
    pub(crate) interim: Option<&'a Interim>,
    /// Present in a hop, which keeps the HTTP version and the hop-by-hop headers.
    pub(crate) origin: Option<&'a Arc<Origin>>,
    /// The client of a hop has dialled this upstream itself, and no route has chosen it.
    pub(crate) is_unrouted: bool,
    /// The client speaks HTTP/2, and gets the backend's response without conversion.
    pub(crate) passes_resets: bool,
}

/// The request bodies that are collected first, so that an HTTP/1 backend learns their length.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Buffering {
    /// None, not even for a failover.
    Off,
    /// Those without a length, unless they arrive slowly like a stream.
    Brief,
    /// All that fit in memory. Larger ones without a length wait in a file.
    Whole,
}

enum Failure {
    Unreachable(Body, io::Error),
    /// Not processed. With a streamed body, if all that was sent of it is at hand.
    Refused(Option<Body>),
    Reset(Reason),
    Broken(Loss, String),
    /// Broken behind the endpoint's hop, so a stale trunk is not the cause.
    Unanswered(Loss),
    Malformed(String),
    /// HTTP/2 cannot express the request.
    Invalid(String),
    TimedOut,
    /// Too many other requests wait for a connection.
    QueueFull,
}

/// Sends a request of the gateway's own, and reads the whole response.
pub(crate) async fn fetch(
    upstream: &Upstream,
    dialler: &Dialler,
    head: &Parts,
    body: Bytes,
    limit: Duration,
) -> Result<Response<Bytes>, Refusal> {
    let timeouts = &Timeouts { request: Some(limit), ..Timeouts::default() };
    let call = Call { dialler, ..Call::new(upstream, head, timeouts) };
    let (head, body) = call.send(Body::Full(body), &mut None).await?.into_parts();
    Ok(Response::from_parts(head, body.read().await.map_err(Refusal::bad_gateway)?.0))
}

/// Ensures an HTTP/2 connection to some endpoint for the client of a hop, before its first request.
pub(crate) async fn ensure_http2(
    upstream: &Upstream,
    dialler: &Dialler,
    origin: &Arc<Origin>,
) -> io::Result<()> {
    let (mut head, ()) = Request::new(()).into_parts();
    head.version = Version::HTTP_2;
    let call =
        Call { dialler, origin: Some(origin), ..Call::new(upstream, &head, &Timeouts::default()) };
    let key = |it: &Endpoint| pool::Key::new(upstream, &it.address, dialler, true);
    let mut keys = Vec::from_iter(upstream.endpoints.get().iter().map(key));
    if keys.iter().any(|key| pool::take(key).is_some()) {
        return Ok(());
    }
    // The first request will take this turn.
    let turn = upstream.endpoints.peek_turn().checked_rem(keys.len());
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

/// Builds the head of a GET to the host that names the upstream.
pub(crate) fn get(upstream: &Upstream, target: &str) -> Result<Parts, Refusal> {
    let request = Request::get(target).header(HOST, &upstream.name).body(());
    Ok(request
        .map_err(|err| Refusal::internal(format!("invalid request to {}: {err}", upstream.name)))?
        .into_parts()
        .0)
}

impl<'a> Call<'a> {
    pub(crate) fn new(upstream: &'a Upstream, head: &'a Parts, timeouts: &Timeouts) -> Self {
        Self {
            upstream,
            head,
            timeouts: *timeouts,
            pool: None,
            send_timeout: None,
            dialler: Dialler::PROCESS,
            choice: Choice::default(),
            rules: Rules::default(),
            buffering: Buffering::Off,
            upload: None,
            interim: None,
            origin: None,
            is_unrouted: false,
            passes_resets: false,
        }
    }

    /// Sends the request. `endpoint` is the last one that was tried.
    pub(crate) async fn send(
        &self,
        mut body: Body,
        endpoint: &mut Option<Chosen>,
    ) -> Result<Response<Body>, Refusal> {
        let deadline = earliest(None, self.timeouts.request);
        let buffering = self.buffering_for(&body);
        if buffering != Buffering::Off {
            let is_patient = buffering == Buffering::Whole;
            let collected = until(deadline, Box::pin(self.collect(body, is_patient))).await;
            body = collected.ok_or(Failure::TimedOut)??;
        }
        let recording = self.record(&mut body);
        let ticket = match self.pool {
            Some(limits) => Some(Box::pin(self.queue(limits, deadline)).await?),
            None => None,
        };
        if let Some(budget) = self.rules.budget {
            budget.deposit();
        }
        let started = Instant::now();
        let endpoints = &self.upstream.endpoints;
        let mut attempts = Attempts::default();
        let mut failed = Vec::new();
        loop {
            if let Some(left) = self.rules.wait.and_then(|wait| wait.checked_sub(started.elapsed()))
            {
                until(earliest(deadline, Some(left)), Box::pin(endpoints.serving())).await;
            }
            let chosen = self.pick(&failed)?;
            let chosen = endpoint.insert(chosen);
            let mut reused = attempts.may_reuse();
            // A stream that was refused may have come back whole.
            let copy = if let Body::Full(bytes) = &body { Some(bytes.clone()) } else { None };
            let mut result =
                self.attempt(&chosen.address, body, &mut reused, deadline, ticket.as_deref()).await;
            let outcome = self.judge(chosen, &result, reused)?;

            // Another attempt needs the whole body, and a rule that allows it.
            let unsent = result.as_mut().err().and_then(Failure::take_body);
            let recorded =
                recording.as_ref().filter(|_| outcome == Outcome::Refused || self.retries_grpc());
            let copy = copy.or_else(|| recorded?.get().cloned());
            let is_final = self.is_tied() && outcome == Outcome::Unreachable { timed_out: false };
            let again = unsent.or_else(|| copy.map(Body::Full)).filter(|_| !is_final);
            let again = again.and_then(|body| {
                // A hop repeats unasked only what its own pooling may have broken.
                let is_tied = self.origin.is_some_and(|origin| origin.is_tied(false));
                let may_be_stale =
                    reused && !is_tied && outcome != Outcome::Broken { reused: false };
                let is_idempotent =
                    self.head.method.is_idempotent() && (may_be_stale || self.origin.is_none());
                Some((
                    body,
                    attempts.plan(&self.rules, outcome, is_idempotent, || started.elapsed())?,
                ))
            });
            let Some((again, pause)) = again else {
                chosen.hold(ticket);
                return result.or_else(|err| self.give_up(err));
            };
            drop(result);
            body = again;
            // A session leaves its endpoint only if that is gone.
            if !self.choice.is_sticky() || matches!(outcome, Outcome::Unreachable { .. }) {
                failed.retain(|address| *address != chosen.address);
                failed.push(chosen.address.clone());
            }
            if !pause.is_zero() {
                until(deadline, Box::pin(tokio::time::sleep(pause))).await;
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(Failure::TimedOut.into());
            }
        }
    }

    fn pick(&self, failed: &[Address]) -> Result<Chosen, Refusal> {
        let Upstream { name, endpoints, .. } = self.upstream;
        let dialled = self.origin.and_then(|it| Some(it.own.lock().as_ref()?.link.to));
        let choice = self.choice.preferring(endpoints, dialled);
        let origin = self.origin.filter(|_| self.is_unrouted && self.rules.wait.is_none());
        // Without the mesh, an open connection keeps its pod when that turns unready.
        let unready = || {
            let last = endpoints.unready_with(origin?.last_endpoint.load(Relaxed))?;
            balance::next(&Endpoints::new(vec![last]))
        };
        let Some(chosen) = choice.pick(endpoints, self.dialler, failed).or_else(unready) else {
            let loss = (origin.is_some() && endpoints.get().is_empty()).then_some(Loss::Unsent);
            return Err(Refusal {
                loss,
                ..Refusal::unavailable(format!("{name} has no ready endpoint"))
            });
        };
        origin.inspect(|origin| origin.last_endpoint.store(chosen.token(), Relaxed));
        Ok(chosen)
    }

    /// Returns the status that counts for retries and ejection. A gRPC call that fails before
    /// its first message has the status 200, and its code in the head.
    pub(crate) fn status(&self, response: &Response<Body>) -> StatusCode {
        let code = message::text(response.headers(), message::GRPC_STATUS)
            .filter(|_| self.rules.knows_grpc);
        code.and_then(|code| message::grpc_failure(code.parse().ok()?)).unwrap_or(response.status())
    }

    /// Tells from the status of a response, or of a refusal, whether the backend has failed.
    /// Returns `None` for an error that any client can bring about with a healthy backend.
    pub(crate) fn has_failed(&self, status: Result<StatusCode, StatusCode>) -> Option<bool> {
        let is_stalled = || self.upload.is_some_and(|upload| upload.awaits_client());
        match status {
            Ok(status) => Some(status.is_server_error()),
            Err(StatusCode::GATEWAY_TIMEOUT) if is_stalled() => None,
            Err(_) if self.upstream.http2 && self.head.headers.contains_key(UPGRADE) => None,
            Err(status) => status.is_server_error().then_some(true),
        }
    }

    /// Waits for a place in the connection pool.
    async fn queue(
        &self,
        limits: &ConnectionPool,
        deadline: Option<Instant>,
    ) -> Result<Box<Ticket>, Refusal> {
        let load = self.upstream.endpoints.loads.of(self.dialler, limits);
        let ticket = until(deadline, load.request(self.wants_http2())).await;
        ticket.ok_or(Failure::TimedOut)?.map(Box::new).map_err(|excess| {
            Refusal::unavailable(format!("too many {excess} for {}", self.upstream.name))
        })
    }

    fn retries_grpc(&self) -> bool {
        self.rules.retry.is_some() && self.rules.knows_grpc && message::is_grpc(&self.head.headers)
    }

    /// Copies a body while it passes: for a trunk whose application has stopped, and for retries
    /// of gRPC, whose client may wait for an answer before it ends the request.
    fn record(&self, body: &mut Body) -> Option<Arc<OnceLock<Bytes>>> {
        let may_come_back = matches!(body, Body::Stream(_))
            && body.size_hint().lower() <= MAX_REPLAY_BYTES
            && self.dialler != Dialler::PROCESS
            && !self.wants_http2();
        if !may_come_back && !self.retries_grpc() {
            return None;
        }
        let recording = Arc::new(OnceLock::new());
        let shared = recording.clone();
        let done = Box::new(move |bytes| _ = shared.set(bytes));
        *body = std::mem::replace(body, Body::empty()).tee_up_to(MAX_REPLAY_BYTES as usize, done);
        Some(recording)
    }

    /// Adapts the setting to one body. A body that a retry has to send again is collected whole.
    fn buffering_for(&self, body: &Body) -> Buffering {
        let Body::Stream(stream) = body else { return Buffering::Off };
        let length = stream.size_hint().exact();
        let is_replayed = length.is_some_and(|length| length <= MAX_REPLAY_BYTES)
            && self.rules.repeat_bodies(self.head.method.is_idempotent());
        match self.buffering {
            Buffering::Off if self.rules.retry.is_none() => Buffering::Off,
            // The client waits for the word of the backend.
            _ if self.origin.is_some() && self.head.headers.contains_key(EXPECT) => Buffering::Off,
            _ if is_replayed => Buffering::Whole,
            _ if self.wants_http2() || self.head.headers.contains_key(TRAILER) => Buffering::Off,
            Buffering::Brief if length.is_some() => Buffering::Off,
            setting => setting,
        }
    }

    async fn collect(&self, body: Body, is_patient: bool) -> Result<Body, BodyError> {
        let body = body.buffered(is_patient).await?;
        if self.buffering != Buffering::Whole || body.size_hint().exact().is_some() {
            return Ok(body);
        }
        // The backend is not idle while it takes the file.
        let limits = Limits { progress: self.upload.cloned(), ..Limits::default() };
        Ok(Body::limited(body.spilled(&self.upstream.name).await?, limits))
    }

    /// Classifies an attempt, and counts it for its endpoint. The client's faults are errors.
    fn judge(
        &self,
        endpoint: &Chosen,
        result: &Result<Response<Body>, Failure>,
        reused: bool,
    ) -> Result<Outcome, Refusal> {
        if let (Err(_), Some(err)) = (result, self.upload.and_then(|upload| upload.error.get())) {
            return Err((*err).into());
        }
        let outcome = match result {
            Ok(response) => Outcome::Status(self.status(response).as_u16()),
            Err(Failure::Unreachable(_, err)) => {
                Outcome::Unreachable { timed_out: err.kind() == io::ErrorKind::TimedOut }
            }
            Err(Failure::Refused(_)) if self.wants_http2() => return Ok(Outcome::Refused),
            // The endpoint's hop reports that its application does not listen.
            Err(Failure::Refused(_)) => {
                pool::mark_down(self.dialler, &endpoint.address);
                Outcome::Refused
            }
            Err(Failure::QueueFull) => return Err(Failure::QueueFull.into()),
            Err(Failure::Reset(_) | Failure::Unanswered(_)) => Outcome::Broken { reused: false },
            Err(Failure::Broken(_, cause))
                if self.origin.is_some_and(|it| it.has_ended.load(Relaxed)) =>
            {
                return Err(Refusal::new(message::CLIENT_CLOSED, cause));
            }
            Err(Failure::Broken(..)) => Outcome::Broken { reused },
            Err(Failure::Malformed(_)) => Outcome::Malformed,
            Err(Failure::Invalid(cause)) => return Err(Refusal::bad_request(cause)),
            Err(Failure::TimedOut) => Outcome::TimedOut,
        };
        if let Some(ejection) = self.choice.ejection
            && let Some(has_failed) =
                self.has_failed(result.as_ref().map(|it| self.status(it)).map_err(Failure::status))
        {
            let is_excused =
                ejection.only_gateway_errors && matches!(outcome, Outcome::Status(..502 | 505..));
            endpoint.record(ejection, self.dialler, Usage::Request, has_failed && !is_excused);
        }
        Ok(outcome)
    }

    /// Passes a reset on to an HTTP/2 client. All other failures become refusals.
    fn give_up(&self, failure: Failure) -> Result<Response<Body>, Refusal> {
        let loss = self.origin.and(failure.loss());
        let reason = match failure {
            Failure::Reset(reason) if self.passes_resets => reason,
            Failure::Refused(_) if self.passes_resets => Reason::REFUSED_STREAM,
            // nginx's conditions come with nginx's status.
            Failure::Unreachable(_, err)
                if err.kind() == io::ErrorKind::TimedOut && self.rules.failover.is_some() =>
            {
                return Err(Refusal { loss, ..Refusal::new(StatusCode::GATEWAY_TIMEOUT, err) });
            }
            _ => return Err(Refusal { loss, ..failure.into() }),
        };
        // These codes tell a browser less than a 502 does.
        let is_vague = [Reason::NO_ERROR, Reason::INTERNAL_ERROR].contains(&reason);
        let is_routed = self.origin.is_none() || !self.is_unrouted;
        if is_vague && is_routed && !message::is_grpc(&self.head.headers) {
            return Err(failure.into());
        }
        // The body fails at once, so its reset takes the place of the head in the send queue.
        let mut response = Response::new(Body::failing(BodyError::Reset(reason)));
        *response.status_mut() = StatusCode::BAD_GATEWAY;
        Ok(response)
    }
}

async fn until<T>(deadline: Option<Instant>, future: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, future).await.ok(),
        None => Some(future.await),
    }
}

impl Failure {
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

    fn loss(&self) -> Option<Loss> {
        match self {
            // A certificate or protocol that does not fit.
            Self::Unreachable(_, err) if err.kind() == io::ErrorKind::InvalidData => None,
            Self::Unreachable(..) | Self::Refused(_) => Some(Loss::Unsent),
            Self::Broken(loss, _) | Self::Unanswered(loss) => Some(*loss),
            Self::Malformed(_) => Some(Loss::Unreadable),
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

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        let status = failure.status();
        let reason = match failure {
            Failure::Unreachable(_, err) => err.to_string(),
            Failure::Refused(_) => "the backend refused the stream".to_owned(),
            Failure::Reset(reason) => format!("the backend reset the stream with {reason:?}"),
            Failure::Broken(_, cause) | Failure::Malformed(cause) | Failure::Invalid(cause) => {
                cause
            }
            Failure::Unanswered(_) => CLOSED.to_owned(),
            Failure::TimedOut => "the backend did not answer in time".to_owned(),
            Failure::QueueFull => "too many pending requests".to_owned(),
        };
        Self::new(status, reason)
    }
}
