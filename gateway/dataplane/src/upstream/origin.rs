//! The state that a hop's client connection shares with the calls of its requests.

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
use crate::socket::ResetSwitch;

/// The flags need no waker: on HTTP/1, one task reads the client and runs the call.
#[derive(Default)]
pub(crate) struct HopClientState {
    /// The client has dialled one server, and no other can take its place.
    pub(crate) is_direct: bool,
    /// The client is another proxy, which can try another endpoint.
    pub(crate) is_trunk: AtomicBool,
    /// The client has closed its sending side. The backend decides whether that cancels.
    pub(crate) has_ended: AtomicBool,
    /// The body of an HTTP/1 response has ended in a reset.
    pub(crate) is_server_reset: AtomicBool,
    /// Closes the client's connection gracefully.
    pub(crate) closing: CancellationToken,
    /// An idle HTTP/1 connection for this client alone: a tied one, one that was opened while the
    /// client was silent, or one with a response that the hop cannot read.
    pub(crate) dedicated_connection: Mutex<Option<OpenedStream>>,
    /// Resets the HTTP/1 connection on which a request is in flight.
    pub(super) in_flight: Mutex<Option<ResetSwitch>>,
    /// The token of the endpoint that got the last request.
    pub(crate) last_endpoint: AtomicU64,
}

impl HopClientState {
    pub(crate) fn new(is_direct: bool, closing: CancellationToken) -> Self {
        Self { is_direct, closing, ..Self::default() }
    }

    /// Whether the onward connections belong to this client, and end with it as it does with them.
    /// An HTTP/1 trunk outlives them: each may close after one request.
    pub(crate) fn is_tied(&self, is_http2: bool) -> bool {
        self.is_direct && (is_http2 || !self.is_trunk.load(Relaxed))
    }

    /// Lets the client's onward HTTP/1 connections end with a reset.
    pub(crate) fn forward_reset(&self) {
        self.in_flight.lock().iter().for_each(ResetSwitch::reset_on_drop);
        self.dedicated_connection
            .lock()
            .iter()
            .for_each(|dedicated| dedicated.reset.reset_on_drop());
    }

    /// Waits until the server sends on [`Self::own`], or closes it. Cancel-safe.
    pub(crate) async fn wait_for_server_activity(&self) -> io::Result<()> {
        let read = poll_fn(|cx| match &mut *self.dedicated_connection.lock() {
            Some(OpenedStream { io, early, .. }) => pin!(io.read_buf(early)).poll(cx),
            None => Poll::Pending,
        });
        read.await.map(drop)
    }

    /// Whether [`Self::own`] has bytes for the client that are no response to a request.
    pub(crate) fn has_unread_server_bytes(&self) -> bool {
        self.dedicated_connection
            .lock()
            .as_ref()
            .is_some_and(|dedicated| !dedicated.early.is_empty())
    }
}
