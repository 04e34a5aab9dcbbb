//! Requests to backends, with time-outs and retries.
//!
//! A request that was never sent is always tried on another endpoint. One that
//! may have been sent is repeated only if its body is at hand, and its method is
//! idempotent or its route asks for retries.

pub(crate) mod balance;
mod connect;
pub(crate) mod http1;
mod http2;
pub(crate) mod pool;
pub(crate) mod resolve;

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
pub(crate) use connect::connect;
use futures::future::Either;
use http::header::{HOST, UPGRADE};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body::Body as _;
use pool::{Connection, Key};
use tokio::time::{Instant, timeout_at};

use crate::message::body::{Body, Limits, Progress, earliest};
use crate::message::{self, Refusal, headers};
use crate::table::{Address, Retry, Timeouts, Upstream};

/// Retries after connection failures, besides those of the route.
const FAILOVERS: u32 = 3;
const RECONNECT_PERIOD: Duration = Duration::from_millis(100);
const MAX_RETRIES: u32 = 10;
/// A route with retries keeps request bodies up to this size.
const MAX_REPLAY_BYTES: u64 = 64 << 10;

/// One request to an upstream.
pub(crate) struct Call<'a> {
    pub(crate) upstream: &'a Upstream,
    pub(crate) head: &'a Parts,
    pub(crate) timeouts: &'a Timeouts,
    pub(crate) retry: Option<&'a Retry>,
    pub(crate) session: Option<u64>,
    pub(crate) upload: Option<&'a Progress>,
    /// Waits this long for an endpoint that accepts connections.
    pub(crate) wait: Option<Duration>,
}

enum Failure {
    Unsent(Body, String),
    Broken(String),
    Malformed(String),
    TimedOut,
}

/// Sends a request of the gateway's own, and reads the whole response.
pub(crate) async fn fetch(
    upstream: &Upstream,
    head: &Parts,
    body: Bytes,
    limit: Duration,
) -> Result<Response<Bytes>, Refusal> {
    let timeouts = &Timeouts { request: Some(limit), ..Timeouts::default() };
    let call =
        Call { upstream, head, timeouts, retry: None, session: None, upload: None, wait: None };
    let (head, body) = call.send(Body::Full(body), &mut None).await?.into_parts();
    Ok(Response::from_parts(head, body.read().await.map_err(Refusal::bad_gateway)?.0))
}

/// Builds the head of a GET to the host that names the upstream.
pub(crate) fn get(upstream: &Upstream, target: &str) -> Result<Parts, Refusal> {
    let request = Request::get(target).header(HOST, &upstream.name).body(());
    Ok(request
        .map_err(|err| Refusal::internal(format!("invalid request to {}: {err}", upstream.name)))?
        .into_parts()
        .0)
}

impl Call<'_> {
    /// Sends the request. `endpoint` is the last one that was tried.
    pub(crate) async fn send(
        &self,
        mut body: Body,
        endpoint: &mut Option<balance::Chosen>,
    ) -> Result<Response<Body>, Refusal> {
        let deadline = earliest(None, self.timeouts.request);
        let (mut failovers, mut retries) =
            (FAILOVERS, self.retry.map_or(0, |retry| retry.attempts.min(MAX_RETRIES)));
        if retries > 0 && body.size_hint().exact().is_some_and(|size| size <= MAX_REPLAY_BYTES) {
            body = Body::Full(
                until(deadline, Box::pin(body.read())).await.ok_or(Failure::TimedOut)??.0,
            );
        }
        let replay = if let Body::Full(bytes) = &body { Some(bytes.clone()) } else { None };
        let wait_until = self.wait.and_then(|wait| earliest(deadline, Some(wait)));
        let waits = || wait_until.is_some_and(|end| Instant::now() < end);
        loop {
            if waits() {
                until(wait_until, Box::pin(self.upstream.endpoints.ready())).await;
            }
            // The first failure of a session may be a stale connection, not its endpoint.
            let failed =
                endpoint.as_ref().filter(|_| self.session.is_none() || failovers + 1 < FAILOVERS);
            let chosen = balance::endpoint(
                &self.upstream.endpoints,
                self.session,
                failed.map(|e| &e.address),
            );
            let chosen = chosen.ok_or_else(|| {
                Refusal::unavailable(format!("{} has no ready endpoint", self.upstream.name))
            })?;
            let outcome = self
                .attempt(&endpoint.insert(chosen).address, body, failovers == FAILOVERS, deadline)
                .await;
            if let (Err(_), Some(err)) =
                (&outcome, self.upload.and_then(|upload| upload.error.get()))
            {
                return Err((*err).into());
            }
            let retry = self.retry.filter(|retry| {
                retries > 0
                    && !outcome
                        .as_ref()
                        .is_ok_and(|response| !retry.codes.contains(&response.status().as_u16()))
            });
            let mut backoff = None;
            (body, failovers) = match (outcome, &replay, retry) {
                (Err(Failure::Unsent(body, _)), ..) if failovers > 0 => (body, failovers - 1),
                (Err(Failure::Unsent(body, _)), ..) if waits() => {
                    backoff = Some(RECONNECT_PERIOD);
                    (body, FAILOVERS - 1)
                }
                (_, Some(bytes), Some(retry)) => {
                    (retries, backoff) = (retries - 1, Some(retry.backoff));
                    (Body::Full(bytes.clone()), failovers)
                }
                (Err(Failure::Broken(_)), Some(bytes), _)
                    if failovers > 0
                        && self.retry.is_none()
                        && self.head.method.is_idempotent() =>
                {
                    (Body::Full(bytes.clone()), failovers - 1)
                }
                (outcome, ..) => return Ok(outcome?),
            };
            if let Some(backoff) = backoff {
                until(deadline, tokio::time::sleep(backoff)).await;
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Err(Failure::TimedOut.into());
            }
        }
    }

    async fn attempt(
        &self,
        address: &Address,
        body: Body,
        reuse: bool,
        deadline: Option<Instant>,
    ) -> Result<Response<Body>, Failure> {
        let (deadline, idle) =
            (earliest(deadline, self.timeouts.backend_request), self.timeouts.idle);
        let tls = self.upstream.tls.as_deref();
        let http2 = self.upstream.http2 || message::is_grpc(&self.head.headers);
        let http2 = http2 && !self.head.headers.contains_key(UPGRADE);
        let key = Key {
            address: address.clone(),
            tls_fingerprint: tls.map(|tls| tls.fingerprint),
            http2,
        };
        let connection = match reuse.then(|| pool::take(&key)).flatten() {
            Some(connection) => connection,
            None => {
                match until(deadline, Box::pin(pool::open(key, tls, self.timeouts.connect))).await {
                    Some(Ok(connection)) => connection,
                    Some(Err(err)) => {
                        return Err(Failure::Unsent(
                            body,
                            format!("cannot connect to {address}: {err}"),
                        ));
                    }
                    None => return Err(Failure::TimedOut),
                }
            }
        };
        let limits = Limits { idle, deadline, ..Limits::default() };
        let sending = pin!(match connection {
            Connection::Http1(own) => Either::Left(own.send(self.head, body, limits)),
            Connection::Http2(shared) =>
                Either::Right(Box::pin(shared.send(self.head, body, limits))),
        });
        let mut response = self.in_time(deadline, sending).await.ok_or(Failure::TimedOut)??;
        let upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if upgraded && !self.head.headers.contains_key(UPGRADE) {
            return Err(Failure::malformed("it switches protocols unasked"));
        }
        if !upgraded {
            headers::remove_hop_by_hop(response.headers_mut()).map_err(Failure::malformed)?;
        }
        Ok(response)
    }

    /// Waits for a response until the deadline, or until the backend has been idle for too long.
    /// It is not idle while it takes the request's body.
    async fn in_time<T>(
        &self,
        deadline: Option<Instant>,
        mut response: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let mut idle_left = self.timeouts.idle;
        loop {
            if let Some(outcome) = until(earliest(deadline, idle_left), &mut response).await {
                return Some(outcome);
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return None;
            }
            let last_data = (*self.upload?.last_data.lock())?;
            idle_left = Some(self.timeouts.idle?.checked_sub(last_data.elapsed())?);
        }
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
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Unsent(_, cause) | Failure::Broken(cause) | Failure::Malformed(cause) => {
                Self::bad_gateway(cause)
            }
            Failure::TimedOut => {
                Self::new(StatusCode::GATEWAY_TIMEOUT, "the backend did not answer in time")
            }
        }
    }
}
