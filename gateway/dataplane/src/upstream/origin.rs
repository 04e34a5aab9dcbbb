//! The state of a client's connection to a mesh hop. The connection shares this state with the code
//! that forwards each of its requests.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::Poll;

use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio_util::sync::CancellationToken;

use super::OpenedStream;
use crate::socket::TcpResetFlag;

/// The state of a client's connection to a mesh hop. A change of the flags does not have to wake
/// any task, because in HTTP/1 the same task reads from the client and forwards the request.
#[derive(Default)]
pub(crate) struct ProxiedClientState {
    /// Whether the client has connected to one specific server, so that no other endpoint can
    /// replace that server.
    pub(crate) is_direct: bool,
    /// Whether the client is another proxy, which can itself try another endpoint.
    pub(crate) is_trunk: AtomicBool,
    /// Whether the client has closed its sending side of the connection. The backend decides
    /// whether this cancels the request.
    pub(crate) has_ended: AtomicBool,
    /// Whether the server has reset the connection during the body of an HTTP/1 response.
    pub(crate) is_server_reset: AtomicBool,
    /// Cancel this token to close the client's connection gracefully.
    pub(crate) closing: CancellationToken,
    /// An idle HTTP/1 connection to the server that only this client may use. There are three
    /// cases:
    ///
    /// - The connection is tied to the client's connection, so both close together.
    /// - The connection was opened before the client sent anything.
    /// - The connection contains a response that the hop cannot parse.
    pub(crate) dedicated_connection: Mutex<Option<OpenedStream>>,
    /// A handle that can reset the HTTP/1 connection to the server on which the current request is
    /// being sent.
    pub(super) in_flight: Mutex<Option<TcpResetFlag>>,
    /// The token that identifies the endpoint that received this client's previous request.
    pub(crate) last_endpoint: AtomicU64,
}

impl ProxiedClientState {
    pub(crate) fn new(is_direct: bool, closing: CancellationToken) -> Self {
        Self { is_direct, closing, ..Self::default() }
    }

    /// Returns whether the connections to the server are *tied* to this client. A tied connection
    /// belongs to this client alone, and if one side closes, the other side is closed too.
    ///
    /// An HTTP/1 trunk is never tied. It outlives the connections to the server, each of which may
    /// close after one request.
    pub(crate) fn has_own_server_connection(&self, is_http2: bool) -> bool {
        self.is_direct && (is_http2 || !self.is_trunk.load(Relaxed))
    }

    /// Forwards a reset from the client: its HTTP/1 connections to the server will send a TCP reset
    /// when they are closed.
    pub(crate) fn reset_server_connections_on_close(&self) {
        self.in_flight.lock().iter().for_each(TcpResetFlag::reset_on_drop);
        self.dedicated_connection
            .lock()
            .iter()
            .for_each(|dedicated| dedicated.reset.reset_on_drop());
    }

    /// Waits until the server sends data on this client's dedicated connection, or closes that
    /// connection. This method is cancel-safe.
    pub(crate) async fn wait_for_server_activity(&self) -> io::Result<()> {
        let read = poll_fn(|cx| match &mut *self.dedicated_connection.lock() {
            Some(OpenedStream { io, early, .. }) => pin!(io.read_buf(early)).poll(cx),
            None => Poll::Pending,
        });
        read.await.map(drop)
    }

    /// Returns whether the dedicated connection has received bytes for the client that the hop has
    /// not read as a response to a request.
    pub(crate) fn has_unread_server_bytes(&self) -> bool {
        self.dedicated_connection
            .lock()
            .as_ref()
            .is_some_and(|dedicated| !dedicated.early.is_empty())
    }
}
