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

use super::HopSession;
use super::requests::{RequestReader, UnparsableRequest, pass_reset_to_server};
use super::stream::{self, UpstreamConnection};
use crate::message::body::Body;
use crate::message::http1::{
    Framing, MessageEncoder, TRUNK_HEADER, TRUNK_LOSSES, TRUNK_STAYS, VerbatimHead, keeps_alive,
};
use crate::message::{CLIENT_CLOSED, InterimResponseQueue, ResponseLoss};
use crate::server::exchange::{self, Exchange};
use crate::server::listen::http1::encode_interim_response;
use crate::server::listen::{ActiveRequest, Connection};
use crate::server::tunnel::TunnelEnd;
use crate::server::upgrade;
use crate::socket::Io;
use crate::upstream::http1::UpgradedConnection;

/// Closing with unread input would reset the connection before the client has the response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
const BAD_REQUEST: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

struct Http1Server<'a> {
    connection: &'a Arc<Connection>,
    session: &'a HopSession,
    requests: RequestReader,
    writer: WriteHalf<Box<dyn Io>>,
    encoder: MessageEncoder,
    interim: Arc<InterimResponseQueue>,
    is_trunk: bool,
    /// The request and the server's stream, after the response 101.
    upgraded: Option<(Box<Exchange>, UpgradedConnection)>,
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
enum NextStep {
    Request,
    Close,
    Upgrade,
    /// The rest is relayed without parsing.
    Opaque,
}

/// Serves requests, and then whatever follows them.
pub(super) async fn serve_http1(
    connection: &Arc<Connection>,
    session: &HopSession,
    client: TunnelEnd,
) -> Option<()> {
    let (reader, writer) = tokio::io::split(client.0);
    let origin = &session.origin;
    let mut server = Http1Server {
        connection,
        session,
        requests: RequestReader::new(reader, client.1),
        writer,
        encoder: MessageEncoder::default(),
        interim: Arc::new(InterimResponseQueue::with_continue()),
        is_trunk: origin.is_trunk.load(Relaxed),
        upgraded: None,
    };

    // Serve requests. An error resets the connection.
    let next = server.serve_requests().await.inspect_err(|error| {
        session.reset.reset_on_drop();
        pass_reset_to_server(error, origin);
    });
    let next = next.ok()?;
    let idle_upstream = origin.dedicated_connection.lock().take();

    // Close: end the sending side of both connections, and read what the client still sends.
    if next == NextStep::Close {
        let _ = server.writer.shutdown().await;
        if let Some(mut upstream) = idle_upstream {
            let _ = upstream.io.shutdown().await;
        }
        let _ = server.requests.finish_upload().await;
        return timeout(LINGER_TIMEOUT, server.requests.read_until_client_closes(origin))
            .await
            .ok()?
            .ok();
    }

    // Otherwise relay the rest, beginning with the bytes that are already buffered.
    let client = (server.requests.io.unsplit(server.writer), server.requests.input.into());
    if next == NextStep::Upgrade {
        let (mut exchange, backend) = server.upgraded?;
        session.reset_client_and_upstream();
        session.mark_as_tunnel(exchange.in_flight.as_ref()?).await;
        upgrade::relay_and_count(connection, &mut exchange, client, backend.take()?, pending())
            .await;
    } else {
        let destination = session.destination(&connection.peer);
        let upstream = idle_upstream
            .map(|opened| UpstreamConnection::from_http_connection(opened, &destination));
        Box::pin(stream::relay_opaque_stream(connection, session, client, upstream)).await;
    }
    Some(())
}

impl Http1Server<'_> {
    /// Serves requests until the connection has another use.
    async fn serve_requests(&mut self) -> io::Result<NextStep> {
        let connection = self.connection;
        let session = self.session;
        let must_read = || session.destination(&connection.peer).must_parse_requests();
        loop {
            let next = match self.requests.take_request(must_read) {
                Ok(Some((head, body))) => self.serve_one_request(head, body).await?,
                Ok(None) => self.wait_for_input().await?,
                Err(UnparsableRequest) if must_read() => {
                    stream::report_refusal(
                        connection,
                        session,
                        "the request is malformed or too large",
                    );
                    write_and_flush(&mut self.writer, BAD_REQUEST).await?;
                    NextStep::Close
                }
                Err(UnparsableRequest) => NextStep::Opaque,
            };
            if next != NextStep::Request {
                return Ok(next);
            }
        }
    }

    /// Waits for input, or for the end of a tied connection. Closing an idle connection would race
    /// with its next request, so a drain leaves that to the client for as long as it can.
    async fn wait_for_input(&mut self) -> io::Result<NextStep> {
        let Self { connection, session, requests, writer, is_trunk, .. } = self;
        let is_idle_trunk = *is_trunk && requests.input.is_empty();
        let closing = async {
            connection.stop.cancelled().await;
            if is_idle_trunk {
                // A pool drops a connection that speaks, and a parser skips an empty line.
                write_and_flush(writer, b"\r\n").await?;
            }
            if !session.lacks_endpoints.load(Relaxed) {
                sleep(connection.shared.options.client_timeout).await;
            }
            Ok(NextStep::Close)
        };
        tokio::select! {
            biased;
            server_event = session.origin.wait_for_server_activity(), if session.origin.is_tied(false) => server_event?,
            read = requests.read_more() => return Ok(if read? { NextStep::Request } else { NextStep::Close }),
            closed = closing => return closed,
        }
        // A server may announce its close with a 408.
        Ok(if self.may_relay_unparsed_bytes() { NextStep::Opaque } else { NextStep::Close })
    }

    /// Whether the server has sent bytes that the hop does not understand, and need not.
    fn may_relay_unparsed_bytes(&self) -> bool {
        let Self { connection, session, .. } = self;
        session.origin.has_unread_server_bytes()
            && !session.destination(&connection.peer).must_parse_requests()
            && stream::check_opaque_stream_allowed(connection, session).is_ok()
    }

    /// Forwards one request and sends its response.
    async fn serve_one_request(&mut self, head: Parts, body: Body) -> io::Result<NextStep> {
        // Route and forward the request, and wait for the head of the response.
        let mut request = RequestInfo {
            version: head.version,
            is_head: head.method == Method::HEAD,
            keeps_alive: keeps_alive(head.version, &head.headers),
            awaits_continue: head.headers.contains_key(EXPECT),
        };
        let (mut head, reply) =
            self.wait_for_response_head(&mut request, head, body).await?.into_parts();
        let (body, exchange) = reply.into_body_and_exchange();
        let origin = &self.session.origin;
        let loss = head.extensions.remove::<ResponseLoss>();

        // Without a response from the server, the client may meet the same end as without a hop:
        // the server's own bytes, a close or a reset.
        if loss == Some(ResponseLoss::Unreadable) && self.may_relay_unparsed_bytes() {
            return Ok(NextStep::Opaque);
        }
        // Keep an idle upstream connection only if it is tied and has no stray bytes.
        origin
            .dedicated_connection
            .lock()
            .take_if(|upstream| !origin.is_tied(false) || !upstream.early.is_empty());
        let verbatim = head.extensions.remove::<VerbatimHead>();
        if verbatim.is_none() && head.status == CLIENT_CLOSED {
            return Ok(NextStep::Close);
        }
        let known_loss = TRUNK_LOSSES.iter().find(|(known, _)| Some(*known) == loss);
        let failure = known_loss.map(|(_, header_value)| *header_value);
        if failure.is_some()
            && !self.is_trunk
            && self.session.passes_on_server_failures(&self.connection.peer)
        {
            let reset = Err(io::ErrorKind::ConnectionReset.into());
            return if loss == Some(ResponseLoss::Closed) { Ok(NextStep::Close) } else { reset };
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
        let verbatim = verbatim.unwrap_or_else(|| VerbatimHead::without_fields(request.version));
        let next = match framing {
            _ if head.status == StatusCode::SWITCHING_PROTOCOLS => NextStep::Upgrade,
            Some(Framing::Undeclared) => NextStep::Close,
            _ => self.decide_keep_alive(&request, verbatim.version, failure, &mut head.headers),
        };
        let is_framed = !matches!(framing, Some(Framing::Undeclared));

        // Send the response. Keep reading meanwhile, since the upload may not have ended.
        self.encoder.start(body, |output, _| {
            let standard_reason = head.status.canonical_reason().unwrap_or_default().as_bytes();
            let reason = head.extensions.get().map_or(standard_reason, ReasonPhrase::as_bytes);
            for part in [
                verbatim.version_text(),
                b" ",
                head.status.as_str().as_bytes(),
                b" ",
                reason,
                b"\r\n",
            ] {
                output.extend_from_slice(part);
            }
            verbatim.write_headers(output, &head.headers, framing.as_ref());
            framing.unwrap_or(Framing::Undeclared)
        });
        let sent = tokio::select! {
            biased;
            Err(error) = self.requests.read_until_client_closes(origin) => return Err(error),
            sent = poll_fn(|cx| self.encoder.poll_send(cx, &mut self.writer)) => sent,
        };
        // If its body has failed, send the part that has arrived and end the connection.
        if let Err(error) = sent {
            tokio::select! {
                Err(error) = self.requests.read_until_client_closes(origin) => return Err(error),
                sent = poll_fn(|cx| self.encoder.poll_send_buffered(cx, &mut self.writer)) => sent?,
            }
            // Without its framing, a closed body would look complete.
            let may_close_normally = is_framed && !origin.is_server_reset.load(Relaxed);
            return if may_close_normally {
                Ok(NextStep::Close)
            } else {
                Err(io::Error::other(error))
            };
        }
        if self.encoder.is_abandoned() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }

        // Prepare for what follows: the tunnel, or the next head after the rest of this body.
        if next == NextStep::Upgrade {
            self.upgraded = exchange.zip(head.extensions.remove());
        }
        if next == NextStep::Request && self.requests.finish_upload().await.is_err() {
            return Ok(NextStep::Close);
        }
        Ok(next)
    }

    /// Waits for the head of the response, and sends the interim ones.
    async fn wait_for_response_head(
        &mut self,
        request: &mut RequestInfo,
        head: Parts,
        body: Body,
    ) -> io::Result<Response<exchange::ReplyBody>> {
        let Self { connection, session, requests, writer, interim, .. } = self;
        let active_request = ActiveRequest::new(connection.clone());
        let queue = (request.version == Version::HTTP_11).then(|| interim.clone());
        let mut serving = Box::pin(exchange::serve_request(active_request, head, body, queue));
        let responding = async {
            loop {
                let polled = poll_fn(|cx| match serving.as_mut().poll(cx) {
                    Poll::Pending if interim.is_empty() => Poll::Pending,
                    polled => Poll::Ready(polled),
                });
                let polled = polled.await;
                for response in interim.take() {
                    request.awaits_continue &= response.status() != StatusCode::CONTINUE;
                    write_and_flush(writer, &encode_interim_response(&response)).await?;
                }
                if let Poll::Ready(response) = polled {
                    return Ok(response);
                }
            }
        };
        // A client that has closed its sending side may be waiting, or gone.
        let client_gone = async {
            requests.read_until_client_closes(&session.origin).await?;
            sleep(connection.shared.options.client_timeout).await;
            Err(io::ErrorKind::TimedOut.into())
        };
        tokio::select! {
            biased;
            error = client_gone => error,
            response = responding => response,
        }
    }

    /// Decides whether the connection stays, and says so where the application's head does not.
    fn decide_keep_alive(
        &self,
        request: &RequestInfo,
        version: Version,
        failure: Option<&'static str>,
        headers: &mut http::HeaderMap,
    ) -> NextStep {
        let both_want_keep_alive = request.keeps_alive && keeps_alive(version, headers);
        // A client that got no `100 Continue` may never send its body, so the start of its next
        // request is unknown. A draining connection closes unless more input waits.
        let must_close = (request.awaits_continue && self.requests.is_uploading())
            || (self.connection.stop.is_cancelled() && self.requests.input.is_empty());
        // A trunk has a header of its own, which leaves `Connection` to the applications.
        let (name, value, next) = match (self.is_trunk, must_close) {
            (true, _) if must_close || failure.is_some() => {
                (TRUNK_HEADER, failure.unwrap_or("closes"), NextStep::Close)
            }
            (true, false) if !both_want_keep_alive || headers.contains_key(TRUNK_HEADER) => {
                (TRUNK_HEADER, TRUNK_STAYS, NextStep::Request)
            }
            (false, true) => (CONNECTION, "close", NextStep::Close),
            _ => return if both_want_keep_alive { NextStep::Request } else { NextStep::Close },
        };
        headers.insert(name, HeaderValue::from_static(value));
        next
    }
}

async fn write_and_flush(writer: &mut WriteHalf<Box<dyn Io>>, bytes: &[u8]) -> io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}
