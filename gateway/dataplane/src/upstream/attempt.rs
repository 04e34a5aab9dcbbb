//! One attempt at one endpoint: protocol, connection and time-outs.

use std::io;
use std::pin::pin;

use futures::future::Either;
use http::header::UPGRADE;
use http::{Response, StatusCode};
use tokio::time::Instant;

use super::connect::{Purpose, connect};
use super::pool::{self, Connection, Key};
use super::{Call, Failure, Opened, http1, http2, until};
use crate::message::body::{Body, Limits, Phase, earliest};
use crate::message::{self, headers};
use crate::table::Address;
use crate::table::load::Ticket;

impl Call<'_> {
    /// Sends the request once. `reuse` allows a pooled connection, and tells whether there was one.
    pub(super) async fn attempt(
        &self,
        address: &Address,
        body: Body,
        reuse: &mut bool,
        deadline: Option<Instant>,
        ticket: Option<&Ticket>,
    ) -> Result<Response<Body>, Failure> {
        let deadline = earliest(deadline, self.timeouts.backend_request);
        let key = Key::new(self.upstream, address, self.dialler, self.wants_http2());
        // An early connection is new, but a hop may still refuse it, which is worth another try.
        let is_early = |it: &Connection| !self.is_tied() && it.link().identity.is_some();
        let own = self.own(&key).inspect(|it| *reuse = is_early(it));
        let free = own.or_else(|| reuse.then(|| pool::take(&key))?);
        let waiting = ticket.filter(|_| free.is_none());
        let pending = waiting.map(|it| it.pend().ok_or(Failure::QueueFull)).transpose()?;
        let mut connection = match free {
            Some(connection) => connection,
            None => match until(deadline, Box::pin(self.open(key, std::mem::take(reuse)))).await {
                Some(Ok(Some(connection))) => connection,
                Some(Err(err)) => {
                    let cause = format!("cannot connect to {address}: {err}");
                    return Err(Failure::Unreachable(body, io::Error::new(err.kind(), cause)));
                }
                Some(Ok(None)) | None => return Err(Failure::TimedOut),
            },
        };
        drop(pending);
        if let Connection::Http1(own) = &mut connection {
            own.origin = self.origin.cloned();
            let most = self.pool.and_then(|limits| limits.max_requests_per_connection);
            own.requests_left = own.requests_left.or(most).map(|left| left.saturating_sub(1));
        }
        let limits =
            Limits { idle: self.timeouts.idle, deadline, defers_error: true, ..Limits::default() };
        let sending = pin!(match connection {
            Connection::Http1(own) => Either::Left(own.send(self.head, body, limits, self.interim)),
            Connection::Http2(shared) =>
                Either::Right(Box::pin(shared.send(self.head, body, limits, self.interim))),
        });
        let mut response = self.in_time(deadline, sending).await.ok_or(Failure::TimedOut)??;
        let upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if upgraded && !self.head.headers.contains_key(UPGRADE) {
            return Err(Failure::malformed("it switches protocols unasked"));
        }
        if !upgraded && self.origin.is_none() {
            headers::remove_hop_by_hop(response.headers_mut())
                .map_err(|it| Failure::malformed(&it.0))?;
        }
        Ok(response)
    }

    /// Takes the connection that a hop keeps for this client, if it fits.
    fn own(&self, key: &Key) -> Option<Connection> {
        let own = self.origin?.own.lock().take()?;
        let fits = key.address == own.address() && !key.http2 && self.upstream.tls.is_none();
        (fits && own.early.is_empty() && own.link.is_current(self.dialler))
            .then(|| Connection::Http1(http1::Connection::new(key.clone(), own)))
    }

    pub(super) fn is_tied(&self) -> bool {
        self.origin.is_some_and(|origin| origin.is_tied(self.wants_http2()))
    }

    pub(super) fn wants_http2(&self) -> bool {
        if self.origin.is_some() {
            return self.head.version == http::Version::HTTP_2;
        }
        (self.upstream.http2 || message::is_grpc(&self.head.headers))
            && !self.head.headers.contains_key(UPGRADE)
    }

    /// Opens a connection. Returns `None` if an HTTP/2 backend accepts it and stays silent.
    async fn open(&self, mut key: Key, may_share: bool) -> io::Result<Option<Connection>> {
        if key.http2 {
            let is_guess = !self.upstream.http2 && self.origin.is_none();
            match self.open_http2(&key, may_share).await {
                // Only the client's content type suggested HTTP/2, and the backend disagrees.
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
        key: &Key,
        may_share: bool,
    ) -> io::Result<Option<Connection>> {
        if may_share && let Some(shared) = pool::take_when_open(key).await {
            return Ok(Some(shared));
        }
        let _opening = pool::announce(key);
        let opened = self.connect(key, "h2").await?;
        let client = self.origin.filter(|_| self.is_tied()).map(|origin| origin.closing.clone());
        // A busy backend sends its settings as late as a response.
        let handshake = http2::Connection::handshake(opened, self.upstream.tls.is_some(), client);
        let shared = until(earliest(None, self.timeouts.idle), handshake).await.transpose()?;
        Ok(shared.inspect(|shared| pool::share(key, shared)).map(Connection::Http2))
    }

    async fn connect(&self, key: &Key, alpn: &'static str) -> io::Result<Opened> {
        let purpose = Purpose::Http { alpn, is_shared: !self.is_tied() };
        connect(self.upstream, &key.address, self.dialler, purpose, self.timeouts.connect).await
    }

    /// Waits for a response until the deadline, or until the backend has been idle for too long.
    /// It is not idle while it takes the request's body.
    async fn in_time<T>(
        &self,
        deadline: Option<Instant>,
        mut response: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let (Some(read), Some(upload)) = (self.timeouts.idle, self.upload) else {
            return until(earliest(deadline, self.timeouts.idle), response).await;
        };
        let send = self.send_timeout.unwrap_or(read);
        let started = Instant::now();
        let mut left = read;
        loop {
            // The phase may change to the one with the shorter limit at any time.
            let next_look = earliest(deadline, Some(left.min(read).min(send)));
            if let Some(outcome) = until(next_look, &mut response).await {
                return Some(outcome);
            }
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return None;
            }
            let (phase, last_data) = *upload.state.lock();
            let limit = match phase {
                Phase::Sending => send,
                Phase::AwaitingClient => send.max(read),
                Phase::Complete => read,
            };
            left = limit.checked_sub(last_data.unwrap_or(started).max(started).elapsed())?;
        }
    }
}
