//! The hook through which the mesh measures the traffic of a transparent socket.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderMap, HeaderName, StatusCode};

/// The released name of [`Flow`].
pub use self::Flow as Way;
pub use super::tunnels::Totals;
use crate::request::Peer;
use crate::table::{Address, Source};

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Sees each request and each connection of another protocol. It must not block.
pub trait Observer: Send + Sync {
    /// Sees a request before routes and guards do, and may edit its trace headers.
    fn begin(&self, head: &mut Parts) -> Option<Memo>;

    /// Sees a request after the end of its response, or after the client has left.
    fn request(&self, flow: Flow<'_>, outcome: Outcome<'_>);

    /// Sees a connection that is not HTTP. It counts as open while the caller holds the totals.
    fn stream(&self, flow: Flow<'_>, refusal: Option<&str>) -> Arc<Totals>;
}

/// An observer's own data about a request.
pub type Memo = Box<dyn Any + Send + Sync>;

/// The two ends of a request or connection, and the route between them.
#[derive(Clone, Copy)]
pub struct Flow<'a> {
    /// The client.
    pub peer: &'a Peer,
    /// The object that defines the route.
    pub route: Option<&'a Source>,
    /// The last endpoint that was tried.
    pub endpoint: Option<&'a Address>,
}

/// The end of a request.
#[derive(Default)]
pub struct Outcome<'a> {
    /// 499 if the client left before the response, 502 if the response broke off.
    pub status: StatusCode,
    /// The reason why the proxy answered in place of a backend.
    pub reason: Option<&'a str>,
    /// The time until the end of the response.
    pub elapsed: Duration,
    /// The length of the response's body.
    pub sent_bytes: u64,
    /// The facts that were gathered on the way.
    pub notes: Notes,
}

/// The facts that an exchange gathers only for an observer.
#[derive(Default)]
pub struct Notes {
    /// The result of [`Observer::begin`].
    pub memo: Option<Memo>,
    /// The time until the head of the response.
    pub latency: Option<Duration>,
    /// From the response's headers or trailers.
    pub grpc_status: Option<u8>,
    /// Kept only with a memo.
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
