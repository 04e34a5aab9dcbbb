//! HTTP/2 connections to backends, which requests share.

use std::io;
use std::sync::Arc;

use http::header::{CONTENT_LENGTH, HOST};
use http::request::Parts;
use http::uri::Scheme;
use http::{HeaderValue, Request, Response, Uri, Version};
use http_body::Body as _;
use hyper::client::conn::TrySendError;
use skiff_http::Http2Sender;

use super::Failure;
use crate::message::body::{Body, Limits};
use crate::message::{self, MAX_HEAD_BYTES};
use crate::socket::Io;

/// The number of streams that RFC 9113 recommends every server to allow.
const MAX_STREAMS: usize = 100;

#[derive(Clone)]
pub(super) struct Connection {
    sender: Http2Sender<Body>,
    /// The reference count is the number of open streams, plus one for the pool.
    streams: Arc<()>,
    is_tls: bool,
}

impl Connection {
    pub(super) async fn handshake(io: Box<dyn Io>, is_tls: bool) -> io::Result<Self> {
        let connecting = skiff_http::connect_http2(io, |settings| {
            // The connection's window holds all streams' windows, so a slow client stalls no other.
            settings.initial_stream_window_size(256 << 10).initial_connection_window_size(32 << 20);
            settings.max_header_list_size(MAX_HEAD_BYTES as u32);
        });
        Ok(Self {
            sender: connecting.await.map_err(io::Error::other)?.0,
            streams: Arc::default(),
            is_tls,
        })
    }

    pub(super) fn is_open(&self) -> bool {
        self.sender.is_ready()
    }

    pub(super) fn has_room(&self) -> bool {
        Arc::strong_count(&self.streams) <= MAX_STREAMS
    }

    pub(super) async fn send(
        mut self,
        head: &Parts,
        body: Body,
        limits: Limits,
    ) -> Result<Response<Body>, Failure> {
        let request =
            self.request(head, body).map_err(|err| Failure::Malformed(err.to_string()))?;
        let response = self.sender.try_send_request(request).await?;
        let limits = Limits { _stream: Some(self.streams), ..limits };
        Ok(response.map(|incoming| Body::limited(incoming, limits)))
    }

    fn request(&self, head: &Parts, body: Body) -> Result<Request<Body>, http::Error> {
        let mut headers = head.headers.clone();
        // Framing follows the body itself, whatever the client or a filter declared.
        match body.size_hint().exact() {
            Some(length) if length > 0 || !head.method.is_safe() => {
                headers.insert(CONTENT_LENGTH, length.into())
            }
            _ => headers.remove(CONTENT_LENGTH),
        };
        let host = headers.remove(HOST);
        let mut request = Request::new(body);
        *request.uri_mut() = Uri::builder()
            .scheme(if self.is_tls { Scheme::HTTPS } else { Scheme::HTTP })
            .authority(host.as_ref().map_or(&[][..], HeaderValue::as_bytes))
            .path_and_query(message::target(&head.uri))
            .build()?;
        *request.method_mut() = head.method.clone();
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = headers;
        Ok(request)
    }
}

impl From<TrySendError<Request<Body>>> for Failure {
    fn from(mut err: TrySendError<Request<Body>>) -> Self {
        let (unsent, err) = (err.take_message(), err.into_error());
        let cause = std::error::Error::source(&err)
            .map_or_else(|| err.to_string(), |source| format!("{err}: {source}"));
        match unsent {
            Some(request) => Self::Unsent(request.into_body(), cause),
            None if err.is_parse() => Self::Malformed(cause),
            None => Self::Broken(cause),
        }
    }
}
