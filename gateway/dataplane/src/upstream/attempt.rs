//! Makes one attempt to send a request to one endpoint. Chooses the protocol, reuses or opens a
//! connection, and enforces the timeouts.

use std::io;
use std::pin::pin;

use futures::future::Either;
use http::header::UPGRADE;
use http::{Response, StatusCode};
use tokio::time::Instant;

use super::connect::{ConnectionPurpose, connect_to_endpoint};
use super::pool::{self, Connection, PoolKey};
use super::{AttemptFailure, OpenedStream, UpstreamCall, http1, http2, run_until_deadline};
use crate::message::body::{Body, BodyLimits, UploadPhase, earliest_deadline};
use crate::message::{self, headers};
use crate::table::Address;
use crate::table::load::PoolPermit;

impl UpstreamCall<'_> {
    /// Sends the request once. On entry, `reuse` says whether a pooled connection may be used. On
    /// return, it says whether the request was sent on a reused connection.
    pub(super) async fn send_once(
        &self,
        address: &Address,
        body: Body,
        reuse: &mut bool,
        deadline: Option<Instant>,
        ticket: Option<&PoolPermit>,
    ) -> Result<Response<Body>, AttemptFailure> {
        let deadline = earliest_deadline(deadline, self.timeouts.backend_request);
        let key = PoolKey::new(self.upstream, address, self.dialler, self.wants_http2());
        // The mesh proxy may have connected to the server before the request arrived. That
        // connection has not been used yet, but the mesh proxy on the server's side may still
        // refuse it. So count it as reused, because a failure on a reused connection allows another
        // attempt.
        let is_early = |connection: &Connection| {
            !self.is_connection_reserved_for_client()
                && connection.connection_info().identity.is_some()
        };
        let dedicated = self
            .take_dedicated_connection(&key)
            .inspect(|connection| *reuse = is_early(connection));
        let free = dedicated.or_else(|| if *reuse { pool::take_connection(&key) } else { None });
        // A policy may limit how many requests wait for a connection. If no connection is free,
        // count this request against that limit until its new connection is open.
        let ticket_if_waiting = ticket.filter(|_| free.is_none());
        let pending = ticket_if_waiting
            .map(|ticket| ticket.try_count_request_as_pending().ok_or(AttemptFailure::QueueFull))
            .transpose()?;
        let mut connection = match free {
            Some(connection) => connection,
            None => match run_until_deadline(
                deadline,
                Box::pin(self.open_connection(key, std::mem::take(reuse))),
            )
            .await
            {
                Some(Ok(Some(connection))) => connection,
                Some(Err(err)) => {
                    let cause = format!("cannot connect to {address}: {err}");
                    return Err(AttemptFailure::Unreachable(
                        body,
                        io::Error::new(err.kind(), cause),
                    ));
                }
                Some(Ok(None)) | None => return Err(AttemptFailure::TimedOut),
            },
        };
        drop(pending);
        if let Connection::Http1(http1_connection) = &mut connection {
            http1_connection.origin = self.origin.cloned();
            let max_requests = self.pool.and_then(|limits| limits.max_requests_per_connection);
            http1_connection.requests_left =
                http1_connection.requests_left.or(max_requests).map(|left| left.saturating_sub(1));
        }
        let limits = BodyLimits {
            idle: self.timeouts.idle,
            deadline,
            defers_error: true,
            ..BodyLimits::default()
        };
        let sending = pin!(match connection {
            Connection::Http1(exclusive) =>
                Either::Left(exclusive.send(self.head, body, limits, self.interim)),
            Connection::Http2(shared) =>
                Either::Right(Box::pin(shared.send(self.head, body, limits, self.interim))),
        });
        let mut response =
            self.wait_for_response(deadline, sending).await.ok_or(AttemptFailure::TimedOut)??;
        let upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if upgraded && !self.head.headers.contains_key(UPGRADE) {
            return Err(AttemptFailure::malformed(
                "the status is 101 Switching Protocols, but the request has no Upgrade header",
            ));
        }
        if !upgraded && self.origin.is_none() {
            headers::remove_hop_by_hop(response.headers_mut())
                .map_err(|cause| AttemptFailure::malformed(&cause.0))?;
        }
        Ok(response)
    }

    /// Takes the idle connection to the server that the mesh proxy has reserved for this request's
    /// client. If that connection cannot carry this request, drops it and returns `None`.
    fn take_dedicated_connection(&self, key: &PoolKey) -> Option<Connection> {
        let dedicated = self.origin?.dedicated_connection.lock().take()?;
        let fits = key.address == dedicated.address() && !key.http2 && self.upstream.tls.is_none();
        (fits && dedicated.early.is_empty() && dedicated.link.is_current(self.dialler))
            .then(|| Connection::Http1(http1::Connection::new(key.clone(), dedicated)))
    }

    /// Returns whether the mesh proxy reserves the connection to the backend for this request's
    /// client. Such a connection closes together with the client's own connection.
    pub(super) fn is_connection_reserved_for_client(&self) -> bool {
        let version =
            if self.wants_http2() { http::Version::HTTP_2 } else { http::Version::HTTP_11 };
        self.origin.is_some_and(|origin| origin.has_own_server_connection(version))
    }

    pub(super) fn wants_http2(&self) -> bool {
        if self.origin.is_some() {
            return self.head.version == http::Version::HTTP_2;
        }
        (self.upstream.http2 || message::is_grpc(&self.head.headers))
            && !self.head.headers.contains_key(UPGRADE)
    }

    /// Opens a connection. Returns `None` if an HTTP/2 backend accepts the connection, but does not
    /// send its settings in time.
    async fn open_connection(
        &self,
        mut key: PoolKey,
        may_share: bool,
    ) -> io::Result<Option<Connection>> {
        if key.http2 {
            let is_guess = !self.upstream.http2 && self.origin.is_none();
            match self.open_http2(&key, may_share).await {
                // HTTP/2 was only a guess from the request's gRPC content type, and the backend
                // does not speak it. Fall back to HTTP/1.1.
                Err(err) if err.kind() == io::ErrorKind::InvalidData && is_guess => {}
                opened => return opened,
            }
            key.http2 = false;
        }
        let opened = self.connect(&key, "http/1.1").await?;
        Ok(Some(Connection::Http1(http1::Connection::new(key, opened))))
    }

    pub(super) async fn open_http2(
        &self,
        key: &PoolKey,
        may_share: bool,
    ) -> io::Result<Option<Connection>> {
        if may_share && let Some(shared) = pool::wait_for_opening_http2_connection(key).await {
            return Ok(Some(shared));
        }
        let _opening = pool::mark_http2_connection_as_opening(key);
        let opened = self.connect(key, "h2").await?;
        let client = self
            .origin
            .filter(|_| self.is_connection_reserved_for_client())
            .map(|origin| origin.closing.clone());
        // Wait for the backend's HTTP/2 SETTINGS frame for up to the route's `idle` timeout, which
        // also limits the wait for a response. A busy backend may need as much time for this frame
        // as for a response.
        let handshake = http2::Connection::handshake(opened, self.upstream.tls.is_some(), client);
        let shared = run_until_deadline(earliest_deadline(None, self.timeouts.idle), handshake)
            .await
            .transpose()?;
        Ok(shared
            .inspect(|shared| pool::share_http2_connection(key, shared))
            .map(Connection::Http2))
    }

    async fn connect(&self, key: &PoolKey, alpn: &'static str) -> io::Result<OpenedStream> {
        let purpose =
            ConnectionPurpose::Http { alpn, is_shared: !self.is_connection_reserved_for_client() };
        connect_to_endpoint(
            self.upstream,
            &key.address,
            self.dialler,
            purpose,
            self.timeouts.connect,
        )
        .await
    }

    /// Waits for a response. Returns `None` if the deadline passes, or if the backend is idle for
    /// too long. The backend does not count as idle while it is reading the request's body.
    async fn wait_for_response<T>(
        &self,
        deadline: Option<Instant>,
        mut response: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let Some((read_timeout, upload)) = self.timeouts.idle.zip(self.upload) else {
            return run_until_deadline(earliest_deadline(deadline, self.timeouts.idle), response)
                .await;
        };
        let send_timeout = self.send_timeout.unwrap_or(read_timeout);
        let started = Instant::now();
        let mut time_left = read_timeout;
        loop {
            // `send_timeout` applies while the request's body is being sent, and `read_timeout`
            // applies afterwards. This can change at any moment during the wait, so check again
            // after at most the shorter of the two timeouts.
            let next_check =
                earliest_deadline(deadline, Some(time_left.min(read_timeout).min(send_timeout)));
            if let Some(outcome) = run_until_deadline(next_check, &mut response).await {
                return Some(outcome);
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return None;
            }
            let (phase, last_data) = *upload.state.lock();
            let limit = match phase {
                UploadPhase::Sending => send_timeout,
                UploadPhase::AwaitingClient => send_timeout.max(read_timeout),
                UploadPhase::Complete => read_timeout,
            };
            let idle_since = last_data.unwrap_or(started).max(started);
            time_left = limit.checked_sub(idle_since.elapsed())?;
        }
    }
}
