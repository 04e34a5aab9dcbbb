//! Defines the `Observer` trait. The mesh uses it to measure the traffic that passes through its
//! proxy.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderMap, HeaderName, StatusCode};

pub use super::tunnels::Totals;
use crate::request::Peer;
use crate::table::{Address, Source};

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Receives a report on each HTTP request, and on each connection that uses another protocol. The
/// methods must not block.
pub trait Observer: Send + Sync {
    /// The proxy calls this method at the start of each request, before routes and access rules see
    /// the request. The method may edit the request's tracing headers. It may also return data of
    /// its own, which [`Self::request`] gets back when the request ends.
    fn begin(&self, head: &mut Parts) -> Option<Memo>;

    /// Is called when a request's response has ended, or when the client has disconnected.
    fn request(&self, flow: Flow<'_>, outcome: Outcome<'_>);

    /// Is called for a connection that is not HTTP, and returns the counters for its bytes. The
    /// connection counts as open until the caller drops these counters.
    fn stream(&self, flow: Flow<'_>, refusal: Option<&str>) -> Arc<Totals>;
}

/// Any data that an implementation of the [`Observer`] trait wants to remember about a request. The
/// observer returns the data when the request begins, and gets the data back when the request ends.
pub type Memo = Box<dyn Any + Send + Sync>;

/// Describes where a request or connection went: which client sent it, which routing rule handled
/// it, and which server address received it.
#[derive(Clone, Copy)]
pub struct Flow<'a> {
    /// The client that sent the request or opened the connection.
    pub peer: &'a Peer,
    /// The object that defines the route.
    pub route: Option<&'a Source>,
    /// The last endpoint that was tried.
    pub endpoint: Option<&'a Address>,
}

/// The result of a finished request, as it is reported to an observer.
#[derive(Default)]
pub struct Outcome<'a> {
    /// The response's status. It is 499 if the client disconnected before the response, and 502 if
    /// the response was aborted.
    pub status: StatusCode,
    /// The reason why the proxy responded itself, instead of passing on a backend's response.
    pub reason: Option<&'a str>,
    /// The time from the start of the request to the end of the response.
    pub elapsed: Duration,
    /// The length of the response's body.
    pub sent_bytes: u64,
    /// Further details that were collected while the request was served.
    pub notes: Notes,
}

/// Extra details about a request, such as its latency and gRPC status. The proxy collects them only
/// if the mesh measures the traffic with an [`Observer`].
#[derive(Default)]
pub struct Notes {
    /// The data that [`Observer::begin`] returned at the start of this request, so that the
    /// observer can use it again when the request ends.
    pub memo: Option<Memo>,
    /// The time from the start of the request until the response's headers were ready.
    pub latency: Option<Duration>,
    /// The gRPC status code from the response's headers or trailers.
    pub grpc_status: Option<u8>,
    /// A copy of the response's headers. The copy is made only if [`Observer::begin`] returned
    /// `Some` at the start of the request.
    pub response_headers: Option<Box<HeaderMap>>,
}

impl Notes {
    pub(crate) fn begin(observer: &dyn Observer, head: &mut Parts) -> Self {
        Self { memo: observer.begin(head), ..Self::default() }
    }

    pub(crate) fn record_response_head(&mut self, headers: &HeaderMap, latency: Duration) {
        self.latency = Some(latency);
        self.response_headers = self.memo.as_ref().map(|_| Box::new(headers.clone()));
        self.record_grpc_status(headers);
    }

    pub(crate) fn record_grpc_status(&mut self, trailers: &HeaderMap) {
        let status = crate::message::header_text(trailers, GRPC_STATUS);
        self.grpc_status = status.and_then(|text| text.parse().ok()).or(self.grpc_status);
    }
}
