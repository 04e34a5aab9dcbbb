//! The state that a hop's client connection shares with the calls of its requests.

use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use super::Opened;

/// The flags need no waker: on HTTP/1, one task reads the client and runs the call.
#[derive(Default)]
pub(crate) struct Origin {
    /// The client is another proxy, which can try another endpoint.
    pub(crate) is_trunk: AtomicBool,
    /// The client has closed its sending side. The backend decides whether that cancels.
    pub(crate) has_ended: AtomicBool,
    /// No endpoint has accepted a connection for the last request.
    pub(crate) is_unsent: AtomicBool,
    /// The connection of the last request has ended without a response.
    pub(crate) is_unanswered: AtomicBool,
    /// Opened while the client was silent. Its first request uses or closes it.
    pub(crate) spare: Mutex<Option<Opened>>,
}
