//! The state of one client's connection to the mesh proxy. The code that serves the connection
//! shares this state with the code that forwards each request to a server.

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

/// The state that the mesh proxy needs to forward the requests of one client connection.
///
/// In HTTP/1, the same task reads from the client and forwards the request. So no task has to be
/// woken when an `AtomicBool` field changes.
#[derive(Default)]
pub(crate) struct ProxiedClientState {
    /// Whether the client has connected to one specific server, so that no other endpoint can
    /// replace that server.
    pub(crate) is_direct: bool,
    /// Whether the client is another mesh proxy instead of an application. If a request fails here,
    /// that proxy can send the request to another endpoint.
    pub(crate) is_trunk: AtomicBool,
    /// Whether the client has closed its sending side of the connection. The backend decides
    /// whether this cancels the request.
    pub(crate) has_ended: AtomicBool,
    /// Whether the server has reset the connection during the body of an HTTP/1 response.
    pub(crate) is_server_reset: AtomicBool,
    /// Cancel this token to close the client's connection gracefully.
    pub(crate) closing: CancellationToken,
    /// An idle HTTP/1 connection to the server that only this client may use. The mesh proxy stores
    /// a connection here in three cases:
    ///
    /// - The connection carries all requests of this client, and closes together with the client's
    ///   connection.
    /// - The connection was opened before the client sent anything.
    /// - The connection contains a response that the mesh proxy cannot parse.
    pub(crate) dedicated_connection: Mutex<Option<OpenedStream>>,
    /// A handle that can reset the HTTP/1 server connection that carries the current request.
    pub(super) in_flight: Mutex<Option<TcpResetFlag>>,
    /// The hash that identifies the endpoint of this client's previous request.
    pub(crate) last_endpoint: AtomicU64,
}

impl ProxiedClientState {
    pub(crate) fn new(is_direct: bool, closing: CancellationToken) -> Self {
        Self { is_direct, closing, ..Self::default() }
    }

    /// Returns whether the connections to the server are *tied* to this client. A tied connection
    /// belongs to this client alone, and if one side closes, the other side is closed too.
    ///
    /// The connections are never tied if the client is another mesh proxy that uses a pooled HTTP/1
    /// connection. That pooled connection outlives the connections to the server, which may each
    /// close after one request.
    pub(crate) fn has_own_server_connection(&self, version: http::Version) -> bool {
        self.is_direct && (version == http::Version::HTTP_2 || !self.is_trunk.load(Relaxed))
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

    /// Waits until the server sends data on the idle connection that is reserved for this client,
    /// or closes that connection. This method is cancel-safe.
    pub(crate) async fn wait_for_server_activity(&self) -> io::Result<()> {
        let read = poll_fn(|cx| match &mut *self.dedicated_connection.lock() {
            Some(OpenedStream { io, early, .. }) => pin!(io.read_buf(early)).poll(cx),
            None => Poll::Pending,
        });
        read.await.map(drop)
    }

    /// Returns whether the server has sent bytes that the mesh proxy has not parsed as a response.
    /// Only the connection that is reserved for this client is checked.
    pub(crate) fn has_unread_server_bytes(&self) -> bool {
        self.dedicated_connection
            .lock()
            .as_ref()
            .is_some_and(|dedicated| !dedicated.early.is_empty())
    }
}
