//! The HTTP/1 server of the mesh proxy.
//!
//! hyper's server is not used, because applications would notice it. It changes the spelling and
//! order of headers, drops trailers, and responds to `Expect` itself. It also cannot hand back a
//! request that it does not understand.
//!
//! Invariants:
//!
//! - Requests are served one at a time. Pipelined requests wait in the input buffer.
//! - A request that the hop cannot parse never bypasses a route or an access rule. If a route or an
//!   access rule must see each request, the client gets status 400. Otherwise the rest of the
//!   connection is relayed as opaque TCP, if the access rules allow that.
//! - The connection is reused only if the response was complete and was not ended by a close, and
//!   if the request's body has been read to its end. Except on a trunk, the headers of both the
//!   request and the response must also allow keep-alive.
//! - A truncated response never looks complete. If only the close of the connection marks the end
//!   of the response, the client gets a reset.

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

use super::MeshClientSession;
use super::requests::{RequestReader, UnparsableRequest, reset_server_after_client_error};
use super::stream::{self, UpstreamConnection};
use crate::message::body::Body;
use crate::message::http1::{
    Framing, MessageEncoder, OriginalHeaderLayout, TRUNK_HEADER, TRUNK_LOSSES, TRUNK_STAYS,
    keeps_alive,
};
use crate::message::{CLIENT_CLOSED, InterimResponseQueue, NoResponseReason};
use crate::server::exchange::{self, RequestResponseState};
use crate::server::listen::http1::encode_interim_response;
use crate::server::listen::{ActiveRequest, Connection};
use crate::server::tunnel::TunnelEnd;
use crate::server::upgrade;
use crate::socket::Io;
use crate::upstream::http1::UpgradedConnection;

/// The time for which the proxy keeps reading before it closes a connection. Closing with unread
/// input would reset the connection before the client has received the response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
const BAD_REQUEST: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

struct Http1Server<'a> {
    connection: &'a Arc<Connection>,
    session: &'a MeshClientSession,
    requests: RequestReader,
    writer: WriteHalf<Box<dyn Io>>,
    encoder: MessageEncoder,
    interim: Arc<InterimResponseQueue>,
    is_trunk: bool,
    /// The record of the request that upgraded the connection, and the upgraded connection to the
    /// server. Both are set after a `101 Switching Protocols` response.
    upgraded: Option<(Box<RequestResponseState>, UpgradedConnection)>,
}

/// The properties of a request that affect how its response is sent.
struct RequestInfo {
    version: Version,
    is_head: bool,
    keeps_alive: bool,
    /// Whether the client sent `Expect` and has not received `100 Continue` yet. Such a client may
    /// or may not send the body that it has announced.
    awaits_continue: bool,
}

/// The next step for an HTTP/1 connection, such as another request or a close.
#[derive(PartialEq)]
enum NextConnectionStep {
    Request,
    Close,
    Upgrade,
    /// The rest of the connection is relayed without being parsed.
    Opaque,
}

/// Serves HTTP/1 requests. Afterwards it closes the connection, or relays the rest as an upgraded
/// tunnel or as opaque TCP.
pub(super) async fn serve_http1(
    connection: &Arc<Connection>,
    session: &MeshClientSession,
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
        interim: Arc::new(InterimResponseQueue::forwarding_100_continue()),
        is_trunk: origin.is_trunk.load(Relaxed),
        upgraded: None,
    };

    // Serve requests. If an error occurs, the connection is reset.
    let next = server.serve_requests().await.inspect_err(|error| {
        session.reset.reset_on_drop();
        reset_server_after_client_error(error, origin);
    });
    let next = next.ok()?;
    let idle_upstream = origin.dedicated_connection.lock().take();

    // To close, shut down the sending side of both connections. Then read whatever the client still
    // sends.
    if next == NextConnectionStep::Close {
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

    // The connection stays open, but carries no more HTTP requests that the proxy parses. Relay its
    // remaining bytes, beginning with those that are already buffered.
    let client = (server.requests.io.unsplit(server.writer), server.requests.input.into());
    if next == NextConnectionStep::Upgrade {
        let (mut exchange, backend) = server.upgraded?;
        session.reset_client_and_upstream();
        session.mark_as_tunnel(exchange.in_flight.as_ref()?).await;
        upgrade::relay_connection_and_count_bytes(
            connection,
            &mut exchange,
            client,
            backend.take()?,
            pending(),
        )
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
    /// Serves requests until the connection must be closed, upgraded or relayed as opaque TCP.
    async fn serve_requests(&mut self) -> io::Result<NextConnectionStep> {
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
                    NextConnectionStep::Close
                }
                Err(UnparsableRequest) => NextConnectionStep::Opaque,
            };
            if next != NextConnectionStep::Request {
                return Ok(next);
            }
        }
    }

    /// Waits until the client sends more input. If this client has its own connection to the
    /// server, the wait also ends when the server sends data or closes that connection.
    ///
    /// If the proxy closed an idle connection, the client might be sending its next request at the
    /// same moment. So during a graceful shutdown, the proxy waits as long as possible for the
    /// client to close the connection.
    async fn wait_for_input(&mut self) -> io::Result<NextConnectionStep> {
        let Self { connection, session, requests, writer, is_trunk, .. } = self;
        let is_idle_trunk = *is_trunk && requests.input.is_empty();
        let closing = async {
            connection.stop.cancelled().await;
            if is_idle_trunk {
                // Send an empty line, so that the mesh proxy at the other end stops using this
                // pooled connection. That proxy's pool drops an idle connection that receives data.
                // If that proxy has just sent a request, its response parser skips the empty line.
                write_and_flush(writer, b"\r\n").await?;
            }
            if !session.lacks_endpoints.load(Relaxed) {
                sleep(connection.shared.options.client_timeout).await;
            }
            Ok(NextConnectionStep::Close)
        };
        tokio::select! {
            biased;
            server_event = session.origin.wait_for_server_activity(),
                if session.origin.has_own_server_connection(http::Version::HTTP_11) => server_event?,
            read = requests.read_more() => return Ok(if read? { NextConnectionStep::Request } else { NextConnectionStep::Close }),
            closed = closing => return closed,
        }
        // The server has sent data or closed the connection, although no request is open. Some
        // servers send a 408 (Request Timeout) response before they close an idle connection. Relay
        // such data to the client if that is allowed, and otherwise close the connection.
        Ok(if self.may_relay_unparsed_bytes() {
            NextConnectionStep::Opaque
        } else {
            NextConnectionStep::Close
        })
    }

    /// Returns `true` if the mesh proxy may relay bytes from the server that it cannot parse. The
    /// server must have sent such bytes, and the routes and access rules must allow relaying them.
    fn may_relay_unparsed_bytes(&self) -> bool {
        let Self { connection, session, .. } = self;
        session.origin.has_unread_server_bytes()
            && !session.destination(&connection.peer).must_parse_requests()
            && stream::check_raw_tcp_allowed(connection, session).is_ok()
    }

    /// Forwards one request and sends its response.
    async fn serve_one_request(
        &mut self,
        head: Parts,
        body: Body,
    ) -> io::Result<NextConnectionStep> {
        // Route and forward the request, and wait for the head of the response.
        let mut request = RequestInfo {
            version: head.version,
            is_head: head.method == Method::HEAD,
            keeps_alive: keeps_alive(head.version, &head.headers),
            awaits_continue: head.headers.contains_key(EXPECT),
        };
        let (mut head, reply) =
            self.wait_for_response_head(&mut request, head, body).await?.into_parts();
        let (body, exchange) = reply.into_body_and_request_state();
        let origin = &self.session.origin;
        let loss = head.extensions.remove::<NoResponseReason>();

        // Handle the case that the server sent no valid response. Where possible, show the client
        // what it would see on a direct connection to the server: the server's raw bytes, a close
        // or a reset.
        if loss == Some(NoResponseReason::Unreadable) && self.may_relay_unparsed_bytes() {
            return Ok(NextConnectionStep::Opaque);
        }
        // Keep the idle connection to the server only under two conditions: it is reserved for this
        // one client, and the server has sent no unexpected bytes on it.
        origin.dedicated_connection.lock().take_if(|upstream| {
            !origin.has_own_server_connection(http::Version::HTTP_11) || !upstream.early.is_empty()
        });
        let verbatim = head.extensions.remove::<OriginalHeaderLayout>();
        if verbatim.is_none() && head.status == CLIENT_CLOSED {
            return Ok(NextConnectionStep::Close);
        }
        let known_loss = TRUNK_LOSSES.iter().find(|(known, _)| Some(*known) == loss);
        let failure = known_loss.map(|(_, header_value)| *header_value);
        if failure.is_some()
            && !self.is_trunk
            && self.session.disconnects_client_on_server_failure(&self.connection.peer)
        {
            let reset = Err(io::ErrorKind::ConnectionReset.into());
            return if loss == Some(NoResponseReason::Closed) {
                Ok(NextConnectionStep::Close)
            } else {
                reset
            };
        }

        // Choose how the end of the response's body is marked, and decide whether the connection
        // stays open.
        let is_chunked = request.version == Version::HTTP_11
            && (verbatim.is_none() || head.headers.contains_key(TRANSFER_ENCODING));
        let framing = match body.size_hint().exact() {
            _ if request.is_head || matches!(head.status.as_u16(), 101 | 204 | 304) => None,
            Some(length) => Some(Framing::Length(length)),
            None if is_chunked => Some(Framing::Chunked(None)),
            None => Some(Framing::Undeclared),
        };
        let verbatim =
            verbatim.unwrap_or_else(|| OriginalHeaderLayout::without_fields(request.version));
        let next = match framing {
            _ if head.status == StatusCode::SWITCHING_PROTOCOLS => NextConnectionStep::Upgrade,
            Some(Framing::Undeclared) => NextConnectionStep::Close,
            _ => self.decide_keep_alive(&request, verbatim.version, failure, &mut head.headers),
        };
        let is_framed = !matches!(framing, Some(Framing::Undeclared));

        // Send the response. Meanwhile keep reading from the client, because its upload may not
        // have ended.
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
        // If the response's body has failed, send the part that has arrived, and then close or
        // reset the connection.
        if let Err(error) = sent {
            tokio::select! {
                Err(error) = self.requests.read_until_client_closes(origin) => return Err(error),
                sent = poll_fn(|cx| self.encoder.poll_send_buffered(cx, &mut self.writer)) => sent?,
            }
            // The client must notice that the body is truncated. A normal close is enough if the
            // body has a length or is chunked. For any other body, reset the connection. Also reset
            // it if the server sent a reset.
            let may_close_normally = is_framed && !origin.is_server_reset.load(Relaxed);
            return if may_close_normally {
                Ok(NextConnectionStep::Close)
            } else {
                Err(io::Error::other(error))
            };
        }
        if self.encoder.is_abandoned() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }

        // Prepare for what follows this response. After a protocol upgrade, save the connection to
        // the server. If another request may follow, first read the rest of this request's body.
        if next == NextConnectionStep::Upgrade {
            self.upgraded = exchange.zip(head.extensions.remove());
        }
        if next == NextConnectionStep::Request && self.requests.finish_upload().await.is_err() {
            return Ok(NextConnectionStep::Close);
        }
        Ok(next)
    }

    /// Forwards the request, and waits for the head of the final response. Meanwhile it sends
    /// interim (1xx) responses to the client.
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
        // A client that has closed its sending side may still wait for the response, or it may be
        // gone. So give up only after a timeout.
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

    /// Decides whether the connection stays open after this response. If the application's headers
    /// do not express this decision, adds a header that does.
    fn decide_keep_alive(
        &self,
        request: &RequestInfo,
        version: Version,
        failure: Option<&'static str>,
        headers: &mut http::HeaderMap,
    ) -> NextConnectionStep {
        let both_want_keep_alive = request.keeps_alive && keeps_alive(version, headers);
        // A client that got no `100 Continue` may never send its body, so the proxy cannot know
        // where the next request starts. A connection that is shutting down also closes, unless
        // more input is already waiting.
        let must_close = (request.awaits_continue && self.requests.is_uploading())
            || (self.connection.stop.is_cancelled() && self.requests.input.is_empty());
        // Choose the header that says whether the connection stays open. A pooled connection
        // between two mesh proxies (a trunk) uses a separate header, so that the applications'
        // `Connection` header stays unchanged.
        let (name, value, next) = match (self.is_trunk, must_close) {
            (true, _) if must_close || failure.is_some() => {
                (TRUNK_HEADER, failure.unwrap_or("closes"), NextConnectionStep::Close)
            }
            (true, false) if !both_want_keep_alive || headers.contains_key(TRUNK_HEADER) => {
                (TRUNK_HEADER, TRUNK_STAYS, NextConnectionStep::Request)
            }
            (false, true) => (CONNECTION, "close", NextConnectionStep::Close),
            _ => {
                return if both_want_keep_alive {
                    NextConnectionStep::Request
                } else {
                    NextConnectionStep::Close
                };
            }
        };
        headers.insert(name, HeaderValue::from_static(value));
        next
    }
}

async fn write_and_flush(writer: &mut WriteHalf<Box<dyn Io>>, bytes: &[u8]) -> io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}
