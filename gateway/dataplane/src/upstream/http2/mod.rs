//! The HTTP/2 client for backends. Many requests share one connection.
//!
//! No request has to wait for another request. A connection accepts no new request in three
//! situations: it is at the backend's stream limit, an upload is stuck in flow control, or a ping
//! has no reply. The pool then opens another connection. The streams that are already open
//! continue, each with its own timeouts.

mod stream;

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::FusedFuture;
use h2::client::SendRequest;
use h2::{Ping, PingPong};
use skiff_util::panics::{Work, guard};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{ConnectionInfo, OpenedStream};
use crate::message::MAX_HEAD_BYTES;
use crate::socket::Io;

/// The maximum number of concurrent streams on one connection, even if the backend allows more.
const MAX_STREAMS: usize = 256;
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The flow control window of a connection. It is twice as large as the windows of all its streams
/// together, so that a slow client cannot block other clients.
const CONNECTION_WINDOW_BYTES: u32 = 2 * MAX_STREAMS as u32 * STREAM_WINDOW_BYTES;
const MAX_FRAME_BYTES: u32 = 128 << 10;
/// The delay before a ping. After a request, the gateway pings the backend if no response arrives
/// on the connection for this long.
const PING_DELAY: Duration = Duration::from_secs(5);
/// The minimum time between two pings, unless a response arrives in between. gRPC servers close a
/// connection if they receive such pings less than five minutes apart.
const PING_PAUSE: Duration = Duration::from_secs(310);

#[derive(Clone)]
pub(super) struct Connection {
    sender: SendRequest<Bytes>,
    /// A counter for streams. Its reference count is the number of open streams, plus one reference
    /// for the pool.
    streams: Arc<()>,
    health: Arc<ConnectionHealth>,
    is_tls: bool,
    /// Cancelling this token closes the client's connection. It is set only if the mesh proxy has
    /// reserved this backend connection for one client, so that both connections close together.
    client: Option<CancellationToken>,
    pub(super) link: ConnectionInfo,
}

#[derive(Default)]
struct ConnectionHealth {
    /// Counts the reasons why this connection seems to be stuck. The count is the number of clones
    /// of this `Arc`. Each upload that is blocked by flow control keeps one clone, and so does each
    /// ping that has no reply yet.
    stalls: Arc<()>,
    request_sent: Notify,
    response_received: Notify,
}

impl Connection {
    /// Performs the HTTP/2 handshake, and waits for the backend's SETTINGS frame. Fails with
    /// `InvalidData` if the backend sends something else.
    pub(super) async fn handshake(
        OpenedStream { io, link, .. }: OpenedStream,
        is_tls: bool,
        client: Option<CancellationToken>,
    ) -> io::Result<Self> {
        let mut builder = h2::client::Builder::new();
        builder
            .initial_max_send_streams(0)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES)
            .max_header_list_size(MAX_HEAD_BYTES as u32)
            // Frames may still arrive for a cancelled stream. If the `h2` crate has already
            // forgotten the stream, it counts these frames as errors, and would close the
            // connection that all clients share. The next two settings prevent this.
            .max_concurrent_reset_streams(4 * MAX_STREAMS)
            .max_local_error_reset_streams(None)
            .enable_push(false);
        let (sender, mut connection) =
            builder.handshake::<_, Bytes>(io).await.map_err(io::Error::other)?;
        poll_fn(|cx| {
            let has_ended = Pin::new(&mut connection).poll(cx).is_ready();
            Poll::Ready(match (connection.max_concurrent_send_streams() > 0, has_ended) {
                (false, false) => return Poll::Pending,
                (false, true) => Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the backend does not speak HTTP/2",
                )),
                (true, true) => Err(io::ErrorKind::ConnectionAborted.into()),
                (true, false) => Ok(()),
            })
        })
        .await?;
        let health = Arc::new(ConnectionHealth::default());
        let name = || "HTTP/2 to a backend".to_owned();
        let pinging = connection.ping_pong().map(|pings| {
            let pinging = guard(Work::Connection, name, health.clone().ping_when_silent(pings));
            AbortOnDropHandle::new(tokio::spawn(pinging))
        });
        let tie = client.clone().map(|client| (client, sender.clone()));
        tokio::spawn(guard(
            Work::Connection,
            name,
            run_connection(connection, tie).map(|()| drop(pinging)),
        ));
        Ok(Self { sender, streams: Arc::default(), health, is_tls, client, link })
    }

    /// Returns whether the connection is usable, which means that it has neither failed nor
    /// received a GOAWAY frame.
    pub(super) fn is_open(&mut self, cx: &mut Context<'_>) -> bool {
        !matches!(self.sender.poll_ready(cx), Poll::Ready(Err(_)))
    }

    /// Returns whether this backend connection is reserved for one client whose own connection is
    /// still open. The backend connection must then remain open, even without requests.
    pub(super) fn is_reserved_for_open_client(&self) -> bool {
        self.client.as_ref().is_some_and(|closing| !closing.is_cancelled())
    }

    pub(super) fn has_room_for_stream(&self) -> bool {
        Arc::strong_count(&self.streams) <= self.sender.current_max_send_streams().min(MAX_STREAMS)
            && Arc::strong_count(&self.health.stalls) == 1
    }
}

/// Runs an HTTP/2 connection to a backend until it closes. `tie` is set if the connection is
/// reserved for one client. When the backend closes such a connection or sends a GOAWAY frame, the
/// client's connection is closed too.
async fn run_connection(
    connection: h2::client::Connection<Box<dyn Io>>,
    tie: Option<(CancellationToken, SendRequest<Bytes>)>,
) {
    let mut connection = connection.fuse();
    if let Some((client, mut sender)) = tie {
        let ending = poll_fn(|cx| {
            let has_ended = connection.poll_unpin(cx).is_ready()
                || matches!(sender.poll_ready(cx), Poll::Ready(Err(_)));
            if has_ended { Poll::Ready(()) } else { Poll::Pending }
        });
        client.run_until_cancelled(ending).await;
        client.cancel();
    }
    if !connection.is_terminated() {
        let _ = connection.await;
    }
}

impl ConnectionHealth {
    async fn ping_when_silent(self: Arc<Self>, mut pings: PingPong) {
        loop {
            self.request_sent.notified().await;
            if timeout(PING_DELAY, self.response_received.notified()).await.is_ok() {
                // The backend has responded in time, so no ping is needed. Sleep before watching
                // the next request. Otherwise a busy connection would wake this ping loop for every
                // request.
                sleep(PING_DELAY).await;
                continue;
            }
            let answered = self.response_received.notified();
            let stall = self.stalls.clone();
            if pings.ping(Ping::opaque()).await.is_err() {
                return;
            }
            drop(stall);
            let _ = timeout(PING_PAUSE, answered).await;
        }
    }
}
