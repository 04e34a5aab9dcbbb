//! A queue for interim (1xx) responses, such as 103 Early Hints, which the gateway forwards from a
//! backend to a client.
//!
//! Python's `http.client` mistakes an interim response for the final response, so backends should
//! send interim responses only to browsers.

use http::header::CONTENT_LENGTH;
use http::{HeaderMap, Response, StatusCode};
use parking_lot::Mutex;

use super::headers::remove_hop_by_hop;

/// The maximum number of queued interim responses. If the client does not read them, additional
/// interim responses are dropped.
const MAX_WAITING: usize = 8;

/// A queue of the interim (1xx) responses for one request. The queue needs no waker, because the
/// request's task both fills it and empties it before that task sleeps.
#[derive(Default)]
pub(crate) struct InterimResponseQueue {
    waiting: Mutex<Vec<Response<()>>>,
    accepts_100_continue: bool,
}

impl InterimResponseQueue {
    /// Creates a queue of interim (1xx) responses that also passes the backend's `100 Continue` on
    /// to the client. Use it in a server that does not send `100 Continue` itself.
    pub(crate) fn forwarding_100_continue() -> Self {
        Self { accepts_100_continue: true, ..Self::default() }
    }

    pub(crate) fn push(&self, status: StatusCode, mut headers: HeaderMap) {
        let mut waiting = self.waiting.lock();
        let is_forwarded =
            (102..200).contains(&status.as_u16()) || (status == 100 && self.accepts_100_continue);
        if is_forwarded && waiting.len() < MAX_WAITING && remove_hop_by_hop(&mut headers).is_ok() {
            headers.remove(CONTENT_LENGTH);
            let mut response = Response::new(());
            *response.status_mut() = status;
            *response.headers_mut() = headers;
            waiting.push(response);
        }
    }

    pub(crate) fn take(&self) -> Vec<Response<()>> {
        std::mem::take(&mut *self.waiting.lock())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.lock().is_empty()
    }
}
