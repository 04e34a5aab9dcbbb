//! Serves HTTP/2 to clients. This module uses the `h2` crate directly, because hyper's server
//! cannot send interim (1xx) responses.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::SystemTime;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{AbortHandle, Abortable, OptionFuture};
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::header::{CONTENT_LENGTH, DATE, EXPECT};
use http::{Request, Response, StatusCode};
use http_body::Body as _;
use skiff_util::panics::{Work, guard};
use tokio::io::AsyncReadExt;

use super::linger::DrainOnCloseStream;
use super::{ActiveRequest, Connection};
use crate::message::body::{Body, BodyLimits};
use crate::message::http2::{BodySender, Http2Body};
use crate::message::{self, InterimResponseQueue, MAX_HEAD_BYTES, NoResponseReason, headers};
use crate::server::exchange;
use crate::socket::Io;

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const MAX_STREAMS: u32 = 128;
/// The maximum number of concurrent HTTP/2 streams on a connection to the mesh proxy. gRPC servers
/// set no such limit. This limit is high, because a client that reaches it has to wait before it
/// can start another call.
const MAX_HOP_STREAMS: u32 = 4000;
/// The HTTP/2 flow-control window of one stream.
///
/// The connection's window is the sum of the windows of all streams, so that an unread upload
/// cannot block another upload. Memory use is still limited, because each stream counts against the
/// connection limit.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;

/// Reads the client's first bytes into `read`, and returns whether they are the HTTP/2 connection
/// preface.
pub(super) async fn detect_http2(io: &mut Box<dyn Io>, read: &mut Vec<u8>) -> io::Result<bool> {
    read.reserve(1024);
    while read.len() < PREFACE.len() && PREFACE.starts_with(read) && io.read_buf(read).await? > 0 {}
    Ok(read.starts_with(PREFACE))
}

pub(super) async fn serve_http2(
    connection: &Arc<Connection>,
    io: DrainOnCloseStream,
) -> Result<(), h2::Error> {
    let max_streams =
        if connection.mesh_proxy_session().is_some() { MAX_HOP_STREAMS } else { MAX_STREAMS };
    let mut server = h2::server::Builder::new()
        .max_concurrent_streams(max_streams)
        // Allow many reset streams, so that a client can cancel all its streams at once without
        // losing its connection.
        .max_pending_accept_reset_streams(max_streams as usize)
        .max_concurrent_reset_streams(4 * max_streams as usize)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(max_streams * STREAM_WINDOW_BYTES)
        // Set a fixed limit on the memory for tiny DATA frames. Otherwise that memory would grow
        // with the connection's flow-control window.
        .data_frame_budget(8 << 20)
        .max_frame_size(128 << 10)
        .max_header_list_size(MAX_HEAD_BYTES as u32)
        .max_send_buffer_size(64 << 10)
        .handshake::<_, Bytes>(io)
        .await?;
    // In the mesh proxy, watch for the signal to close this connection, so that GOAWAY is sent at
    // once. If a failed stream caused the close, the client then receives GOAWAY before the reset
    // of that stream. So the client retries on a new connection.
    let closing = connection.mesh_proxy_session().map(|_| connection.stop.cancelled().fuse());
    let mut closing = pin!(OptionFuture::from(closing));
    let mut is_draining = false;
    let mut network_hold = None;
    poll_fn(|cx| {
        if connection.take_shutdown_request() || closing.as_mut().poll(cx) == Poll::Ready(Some(()))
        {
            server.graceful_shutdown();
            is_draining = true;
        }
        while let Poll::Ready(next) = server.poll_accept(cx) {
            let Some((request, client)) = next.transpose()? else { return Poll::Ready(Ok(())) };
            let mut active_request = ActiveRequest::new(connection.clone());
            let stream =
                if connection.mesh_proxy_session().is_some_and(|session| session.is_inbound()) {
                    let (abort, registration) = AbortHandle::new_pair();
                    active_request.abort = Some(abort);
                    Abortable::new(serve_stream(active_request, request, client), registration)
                        .map(drop)
                        .boxed()
                } else {
                    serve_stream(active_request, request, client).map(drop).boxed()
                };
            tokio::spawn(guard(Work::Connection, || "an HTTP/2 stream".into(), stream));
        }
        // During a shutdown, delay the removal of the stopping pod's network while HTTP/2 streams
        // are open. The pod's server may have exited, but its responses may still wait in this
        // proxy because of flow control. A check of the pod's sockets would not find these
        // responses.
        let session =
            connection.mesh_proxy_session().filter(|_| is_draining && server.has_streams());
        network_hold =
            session.and_then(|session| network_hold.take().or_else(|| session.hop.hold_network()));
        Poll::Pending
    })
    .await
}

async fn serve_stream(
    active_request: ActiveRequest,
    request: Request<RecvStream>,
    mut client: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let (head, body) = request.into_parts();
    let interim = Arc::new(InterimResponseQueue::default());
    let body = Body::with_limits(Http2Body::new(body, &head.headers), BodyLimits::default());
    let mut expects_continue = !body.is_end_stream()
        && message::header_text(&head.headers, EXPECT)
            .is_some_and(|expectation| expectation.eq_ignore_ascii_case("100-continue"));
    let connection = active_request.connection.clone();
    let is_grpc = message::is_grpc(&head.headers);
    let mut serving =
        pin!(exchange::serve_request(active_request, head, body, Some(interim.clone())));
    let response = poll_fn(|cx| {
        // Poll the request handler before checking whether the client has reset the stream. If the
        // handler is still forwarding the request's body, it can then forward the client's reset
        // code to the backend.
        let polled = serving.as_mut().poll(cx);
        if polled.is_pending() && std::mem::take(&mut expects_continue) {
            let mut response = Response::new(());
            *response.status_mut() = StatusCode::CONTINUE;
            client.send_informational(response)?;
        }
        for response in interim.take() {
            client.send_informational(response)?;
        }
        match polled {
            Poll::Ready(response) => Poll::Ready(Ok(response)),
            Poll::Pending => Poll::Ready(Err(h2::Error::from(ready!(client.poll_reset(cx))?))),
        }
    });
    let (mut head, reply) = response.await?.into_parts();
    if let Some(reason) = head
        .extensions
        .get()
        .and_then(|loss| choose_reset_code_for_server_failure(&connection, *loss, is_grpc))
    {
        client.send_reset(reason);
        return Ok(());
    }
    headers::remove_where(&mut head.headers, headers::is_hop_by_hop);
    let now = || message::header_value_or_empty(httpdate::fmt_http_date(SystemTime::now()));
    if connection.mesh_proxy_session().is_none() {
        head.headers.entry(DATE).or_insert_with(now);
    }
    if reply.is_end_stream() {
        return client.send_response(Response::from_parts(head, ()), true).map(drop);
    }
    if let Some(length) = reply.size_hint().exact() {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    let stream = client.send_response(Response::from_parts(head, ()), false)?;
    // Ignore the result, because the reply's body records its errors for the access log itself.
    let _ = BodySender::new(stream, reply, Reason::INTERNAL_ERROR).run().await;
    Ok(())
}

/// Chooses the error code for resetting a client's HTTP/2 stream in the mesh proxy. This is needed
/// if the server could not be reached, or if it ended the connection without a response. Returns
/// `None` if the client should get an error response instead of a reset.
///
/// If the request reached no server, this function also closes the connection, so that the client
/// resolves the server's name again.
fn choose_reset_code_for_server_failure(
    connection: &Connection,
    loss: NoResponseReason,
    is_grpc: bool,
) -> Option<Reason> {
    connection
        .mesh_proxy_session()
        .filter(|session| session.disconnects_client_on_server_failure(&connection.peer))?;
    match loss {
        NoResponseReason::Unsent => {
            connection.close();
            Some(Reason::REFUSED_STREAM)
        }
        // Reset the stream, unless the client uses gRPC. A gRPC client would report the reset as
        // the status `INTERNAL`, so it gets a response with the status `UNAVAILABLE` instead.
        NoResponseReason::Closed | NoResponseReason::Reset => {
            (!is_grpc).then_some(Reason::INTERNAL_ERROR)
        }
        NoResponseReason::Unreadable => None,
    }
}
