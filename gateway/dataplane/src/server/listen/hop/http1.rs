//! The HTTP/1 server of a hop.
//!
//! Applications would notice hyper's server: it respells and reorders headers, drops trailers,
//! answers `Expect` itself, and cannot hand back a request that it does not understand.
//!
//! Invariants:
//!
//! - Requests are served one at a time. Pipelined ones wait in the input buffer.
//! - A request that the hop cannot parse never bypasses a route or guard. If any of them reads
//!   requests, the client gets 400. Otherwise the rest of the connection is relayed as opaque TCP,
//!   provided that the guards admit that.
//! - The connection is reused only after a complete response that did not end by closing, and after
//!   the request's body has been read to its end. Both heads must allow it, except on a trunk.
//! - A truncated response never looks complete. If only the close marks its end, the client gets a
//!   reset.

use std::future::{pending, poll_fn};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use http::header::{CONNECTION, EXPECT, TRANSFER_ENCODING};
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::ext::ReasonPhrase;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::time::{sleep, timeout};

use super::Session;
use super::requests::{Requests, Unreadable, propagate_error};
use super::stream::{self, UpstreamConnection};
use crate::message::body::Body;
use crate::message::http1::{
    Encoder, Framing, TRUNK, TRUNK_LOSSES, TRUNK_STAYS, Verbatim, keeps_alive,
};
use crate::message::{CLIENT_CLOSED, Interim, Loss};
use crate::server::exchange::{self, Exchange};
use crate::server::listen::http1::encode_interim;
use crate::server::listen::{Busy, Connection};
use crate::server::tunnel::End;
use crate::server::upgrade;
use crate::socket::Io;
use crate::upstream::http1::Upgraded;

/// Closing with unread input would reset the connection before the client has the response.
const LINGER: Duration = Duration::from_secs(5);
const BAD_REQUEST: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

struct Server<'a> {
    connection: &'a Arc<Connection>,
    session: &'a Session,
    requests: Requests,
    writer: WriteHalf<Box<dyn Io>>,
    encoder: Encoder,
    interim: Arc<Interim>,
    is_trunk: bool,
    /// The request and the server's stream, after the response 101.
    upgraded: Option<(Box<Exchange>, Upgraded)>,
}

/// The facts about a request that shape its response.
struct RequestInfo {
    version: Version,
    is_head: bool,
    keeps_alive: bool,
    /// The client may or may not send the body that it has announced.
    awaits_continue: bool,
}

/// The next use of the connection.
#[derive(PartialEq)]
enum Next {
    Request,
    Close,
    Upgrade,
    /// The rest is relayed without parsing.
    Opaque,
}

/// Serves requests, and then whatever follows them.
pub(super) async fn serve(
    connection: &Arc<Connection>,
    session: &Session,
    client: End,
) -> Option<()> {
    let (reader, writer) = tokio::io::split(client.0);
    let origin = &session.origin;
    let mut server = Server {
        connection,
        session,
        requests: Requests::new(reader, client.1),
        writer,
        encoder: Encoder::default(),
        interim: Arc::new(Interim::with_continue()),
        is_trunk: origin.is_trunk.load(Relaxed),
        upgraded: None,
    };

    // Serve requests. An error resets the connection.
    let next = server.run().await.inspect_err(|error| {
        session.reset.arm();
        propagate_error(error, origin);
    });
    let next = next.ok()?;
    let own = origin.own.lock().take();

    // Close: end the sending side of both connections, and read what the client still sends.
    if next == Next::Close {
        let _ = server.writer.shutdown().await;
        if let Some(mut own) = own {
            let _ = own.io.shutdown().await;
        }
        let _ = server.requests.finish_upload().await;
        return timeout(LINGER, server.requests.watch(origin)).await.ok()?.ok();
    }

    // Otherwise relay the rest, beginning with the bytes that are already buffered.
    let client = (server.requests.io.unsplit(server.writer), server.requests.input.into());
    if next == Next::Upgrade {
        let (mut exchange, backend) = server.upgraded?;
        session.reset_both();
        session.mark_tunnel(exchange.in_flight.as_ref()?).await;
        upgrade::relay(connection, &mut exchange, client, backend.take()?, pending()).await;
    } else {
        let to = session.destination(&connection.peer);
        let upstream = own.map(|own| UpstreamConnection::after_requests(own, &to));
        Box::pin(stream::forward(connection, session, client, upstream)).await;
    }
    Some(())
}

impl Server<'_> {
    /// Serves requests until the connection has another use.
    async fn run(&mut self) -> io::Result<Next> {
        let connection = self.connection;
        let session = self.session;
        let must_read = || session.destination(&connection.peer).reads_requests();
        loop {
            let next = match self.requests.take(must_read) {
                Ok(Some((head, body))) => self.exchange(head, body).await?,
                Ok(None) => self.read().await?,
                Err(Unreadable) if must_read() => {
                    stream::refuse(connection, session, "the request is malformed or too large");
                    send(&mut self.writer, BAD_REQUEST).await?;
                    Next::Close
                }
                Err(Unreadable) => Next::Opaque,
            };
            if next != Next::Request {
                return Ok(next);
            }
        }
    }

    /// Waits for input, or for the end of a tied connection. Closing an idle connection would race
    /// with its next request, so a drain leaves that to the client for as long as it can.
    async fn read(&mut self) -> io::Result<Next> {
        let Self { connection, session, requests, writer, is_trunk, .. } = self;
        let is_idle_trunk = *is_trunk && requests.input.is_empty();
        let closing = async {
            connection.stop.cancelled().await;
            if is_idle_trunk {
                // A pool drops a connection that speaks, and a parser skips an empty line.
                send(writer, b"\r\n").await?;
            }
            if !session.lacks_endpoints.load(Relaxed) {
                sleep(connection.shared.options.client_timeout).await;
            }
            Ok(Next::Close)
        };
        tokio::select! {
            biased;
            stirred = session.origin.server_stirs(), if session.origin.is_tied(false) => stirred?,
            read = requests.read() => return Ok(if read? { Next::Request } else { Next::Close }),
            closed = closing => return closed,
        }
        // A server may announce its close with a 408.
        Ok(if self.passes_unread() { Next::Opaque } else { Next::Close })
    }

    /// Whether the server has sent bytes that the hop does not understand, and need not.
    fn passes_unread(&self) -> bool {
        let Self { connection, session, .. } = self;
        session.origin.has_unread()
            && !session.destination(&connection.peer).reads_requests()
            && stream::admit(connection, session).is_ok()
    }

    /// Forwards one request and sends its response.
    async fn exchange(&mut self, head: Parts, body: Body) -> io::Result<Next> {
        // Route and forward the request, and wait for the head of the response.
        let mut request = RequestInfo {
            version: head.version,
            is_head: head.method == Method::HEAD,
            keeps_alive: keeps_alive(head.version, &head.headers),
            awaits_continue: head.headers.contains_key(EXPECT),
        };
        let (mut head, reply) = self.response_head(&mut request, head, body).await?.into_parts();
        let (body, exchange) = reply.split();
        let origin = &self.session.origin;
        let loss = head.extensions.remove::<Loss>();

        // Without a response from the server, the client may meet the same end as without a hop:
        // the server's own bytes, a close or a reset.
        if loss == Some(Loss::Unreadable) && self.passes_unread() {
            return Ok(Next::Opaque);
        }
        // Keep an idle upstream connection only if it is tied and has no stray bytes.
        origin.own.lock().take_if(|own| !origin.is_tied(false) || !own.early.is_empty());
        let verbatim = head.extensions.remove::<Verbatim>();
        if verbatim.is_none() && head.status == CLIENT_CLOSED {
            return Ok(Next::Close);
        }
        let failure = TRUNK_LOSSES.iter().find(|it| Some(it.0) == loss).map(|it| it.1);
        if failure.is_some() && !self.is_trunk && self.session.passes_losses(&self.connection.peer)
        {
            let reset = Err(io::ErrorKind::ConnectionReset.into());
            return if loss == Some(Loss::Closed) { Ok(Next::Close) } else { reset };
        }

        // Choose the response's framing, and decide whether the connection stays open.
        let is_chunked = request.version == Version::HTTP_11
            && (verbatim.is_none() || head.headers.contains_key(TRANSFER_ENCODING));
        let framing = match body.size_hint().exact() {
            _ if request.is_head || matches!(head.status.as_u16(), 101 | 204 | 304) => None,
            Some(length) => Some(Framing::Length(length)),
            None if is_chunked => Some(Framing::Chunked(None)),
            None => Some(Framing::Undeclared),
        };
        let verbatim = verbatim.unwrap_or_else(|| Verbatim::of(request.version));
        let next = match framing {
            _ if head.status == StatusCode::SWITCHING_PROTOCOLS => Next::Upgrade,
            Some(Framing::Undeclared) => Next::Close,
            _ => self.decide_keep_alive(&request, verbatim.version, failure, &mut head.headers),
        };
        let is_framed = !matches!(framing, Some(Framing::Undeclared));

        // Send the response. Keep reading meanwhile, since the upload may not have ended.
        self.encoder.start(body, |output, _| {
            let usual = head.status.canonical_reason().unwrap_or_default().as_bytes();
            let reason = head.extensions.get().map_or(usual, ReasonPhrase::as_bytes);
            for part in
                [verbatim.protocol(), b" ", head.status.as_str().as_bytes(), b" ", reason, b"\r\n"]
            {
                output.extend_from_slice(part);
            }
            verbatim.write(output, &head.headers, framing.as_ref());
            framing.unwrap_or(Framing::Undeclared)
        });
        let sent = tokio::select! {
            biased;
            Err(error) = self.requests.watch(origin) => return Err(error),
            sent = poll_fn(|cx| self.encoder.poll(cx, &mut self.writer)) => sent,
        };
        // If its body has failed, send the part that has arrived and end the connection.
        if let Err(error) = sent {
            tokio::select! {
                Err(error) = self.requests.watch(origin) => return Err(error),
                sent = poll_fn(|cx| self.encoder.poll_rest(cx, &mut self.writer)) => sent?,
            }
            // Without its framing, a closed body would look complete.
            let is_close = is_framed && !origin.is_server_reset.load(Relaxed);
            return if is_close { Ok(Next::Close) } else { Err(io::Error::other(error)) };
        }
        if self.encoder.is_abandoned() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }

        // Prepare for what follows: the tunnel, or the next head after the rest of this body.
        if next == Next::Upgrade {
            self.upgraded = exchange.zip(head.extensions.remove());
        }
        if next == Next::Request && self.requests.finish_upload().await.is_err() {
            return Ok(Next::Close);
        }
        Ok(next)
    }

    /// Waits for the head of the response, and sends the interim ones.
    async fn response_head(
        &mut self,
        request: &mut RequestInfo,
        head: Parts,
        body: Body,
    ) -> io::Result<Response<exchange::Reply>> {
        let Self { connection, session, requests, writer, interim, .. } = self;
        let busy = Busy::new(connection.clone());
        let queue = (request.version == Version::HTTP_11).then(|| interim.clone());
        let mut serving = Box::pin(exchange::serve(busy, head, body, queue));
        let answering = async {
            loop {
                let polled = poll_fn(|cx| match serving.as_mut().poll(cx) {
                    Poll::Pending if interim.is_empty() => Poll::Pending,
                    polled => Poll::Ready(polled),
                });
                let polled = polled.await;
                for response in interim.take() {
                    request.awaits_continue &= response.status() != StatusCode::CONTINUE;
                    send(writer, &encode_interim(&response)).await?;
                }
                if let Poll::Ready(response) = polled {
                    return Ok(response);
                }
            }
        };
        // A client that has closed its sending side may be waiting, or gone.
        let leaving = async {
            requests.watch(&session.origin).await?;
            sleep(connection.shared.options.client_timeout).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        tokio::select! {
            biased;
            left = leaving => left,
            response = answering => response,
        }
    }

    /// Decides whether the connection stays, and says so where the application's head does not.
    fn decide_keep_alive(
        &self,
        request: &RequestInfo,
        version: Version,
        failure: Option<&'static str>,
        headers: &mut http::HeaderMap,
    ) -> Next {
        let is_wanted = request.keeps_alive && keeps_alive(version, headers);
        // A client that got no `100 Continue` may never send its body, so the start of its next
        // request is unknown. A draining connection closes unless more input waits.
        let must_close = (request.awaits_continue && self.requests.is_uploading())
            || (self.connection.stop.is_cancelled() && self.requests.input.is_empty());
        // A trunk has a header of its own, which leaves `Connection` to the applications.
        let (name, value, next) = match (self.is_trunk, must_close) {
            (true, _) if must_close || failure.is_some() => {
                (TRUNK, failure.unwrap_or("closes"), Next::Close)
            }
            (true, false) if !is_wanted || headers.contains_key(TRUNK) => {
                (TRUNK, TRUNK_STAYS, Next::Request)
            }
            (false, true) => (CONNECTION, "close", Next::Close),
            _ => return if is_wanted { Next::Request } else { Next::Close },
        };
        headers.insert(name, HeaderValue::from_static(value));
        next
    }
}

async fn send(writer: &mut WriteHalf<Box<dyn Io>>, bytes: &[u8]) -> io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}
