//! One request on an HTTP/2 connection. Reset codes pass in both directions.
//!
//! Until the response begins, the request's own task sends the body and keeps a copy. A
//! stream that the backend refuses, or that lies above the last one of its GOAWAY, was not
//! processed and can be sent again (RFC 9113, section 8.7).

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use h2::Reason;
use http::header::{CONTENT_LENGTH, HOST};
use http::request::Parts;
use http::uri::Scheme;
use http::{HeaderValue, Request, Response, Uri, Version};
use http_body::{Body as _, SizeHint};
use skiff_panics::{Work, guard};
use tokio::sync::oneshot;

use super::Connection;
use crate::message::body::{Body, BodyError, BodyLimits, PolledFrame};
use crate::message::buffer::BodyPrefix;
use crate::message::http2::{BodySender, Http2Body};
use crate::message::{self, headers};
use crate::message::{InterimResponseQueue, ResponseLoss};
use crate::upstream::{AttemptFailure, answered};

/// Counts as an open stream until both directions have ended.
struct StreamSlot {
    _streams: Arc<()>,
}

struct ResponseBody {
    body: Http2Body,
    /// Cancels an upload that outlasts the response's head.
    cancel_tx: Option<oneshot::Sender<()>>,
    _slot: Arc<StreamSlot>,
}

impl Connection {
    pub(in crate::upstream) async fn send(
        mut self,
        head: &Parts,
        body: Body,
        limits: BodyLimits,
        interim: Option<&InterimResponseQueue>,
    ) -> Result<Response<Body>, AttemptFailure> {
        let request = self
            .build_http2_request(head, &body)
            .map_err(|err| AttemptFailure::Invalid(err.to_string()))?;
        let is_over = body.is_end_stream();
        let (mut response, stream) = match self.sender.send_request(request, is_over) {
            Ok(opened) => opened,
            Err(err) if err.is_io() || err.is_go_away() => {
                return Err(AttemptFailure::Refused(Some(body)));
            }
            Err(err) => return Err(AttemptFailure::Invalid(err.to_string())),
        };
        self.health.request_sent.notify_waiters();
        let copy = matches!(body, Body::Stream(_)).then(BodyPrefix::default);
        let mut upload = BodySender::new(stream, body, Reason::CANCEL);
        upload.copy = copy;
        upload.stalls = Arc::downgrade(&self.health.stalls);
        let final_response = poll_fn(|cx| {
            while let Some(interim) = interim
                && let Poll::Ready(Some(Ok(interim_response))) = response.poll_informational(cx)
            {
                interim.push(interim_response.status(), interim_response.into_parts().0.headers);
            }
            Pin::new(&mut response).poll(cx)
        });
        let response = tokio::select! {
            biased;
            Err(err) = upload.run() => return Err(AttemptFailure::Broken(ResponseLoss::Closed, err.to_string())),
            response = final_response => response,
        };
        let (head, stream) = match response {
            Ok(response) => response.into_parts(),
            Err(err) => return Err(classify_stream_error(upload, &err)),
        };
        self.health.response_received.notify_waiters();
        let slot = Arc::new(StreamSlot { _streams: self.streams });
        let cancel_tx = (!upload.is_over).then(|| detach_upload(upload, slot.clone()));
        let download =
            ResponseBody { body: Http2Body::new(stream, &head.headers), cancel_tx, _slot: slot };
        Ok(Response::from_parts(head, Body::with_limits(download, limits)))
    }

    fn build_http2_request(&self, head: &Parts, body: &Body) -> Result<Request<()>, http::Error> {
        let mut headers = head.headers.clone();
        // A filter may have added some.
        headers::remove_where(&mut headers, |name| name != "te" && headers::is_hop_by_hop(name));
        // Framing follows the body itself, whatever the client or a filter declared.
        match body.size_hint().exact() {
            Some(length) if length > 0 || !head.method.is_safe() => {
                headers.insert(CONTENT_LENGTH, length.into())
            }
            _ => headers.remove(CONTENT_LENGTH),
        };
        let host = headers.remove(HOST);
        let mut request = Request::new(());
        *request.uri_mut() = Uri::builder()
            .scheme(if self.is_tls { Scheme::HTTPS } else { Scheme::HTTP })
            .authority(host.as_ref().map_or(&[][..], HeaderValue::as_bytes))
            .path_and_query(message::request_target(&head.uri))
            .build()?;
        *request.method_mut() = head.method.clone();
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = headers;
        Ok(request)
    }
}

/// Moves the rest to a task, because the client may not read the response before it has
/// sent everything.
fn detach_upload(mut upload: BodySender<Body>, slot: Arc<StreamSlot>) -> oneshot::Sender<()> {
    let (cancel_tx, cancel_rx) = oneshot::channel();
    let name = || "an upload".to_owned();
    upload.copy = None;
    tokio::spawn(guard(Work::Connection, name, async move {
        let mut sending = pin!(upload.run());
        tokio::select! {
            // The client's own reset code goes first.
            biased;
            _ = sending.as_mut() => {}
            cancelled = cancel_rx => if cancelled.is_err() {
                answered::finish_unless_stalled(sending.as_mut()).await;
            },
        }
        drop(slot);
    }));
    cancel_tx
}

fn classify_stream_error(upload: BodySender<Body>, err: &h2::Error) -> AttemptFailure {
    match err.reason().filter(|_| err.is_remote()) {
        // h2 reports a GOAWAY only to the streams above its last id.
        Some(reason) if err.is_go_away() || reason == Reason::REFUSED_STREAM => {
            AttemptFailure::Refused(upload.into_whole_body())
        }
        Some(reason) => AttemptFailure::Reset(reason),
        None if err.is_reset() => AttemptFailure::malformed(&err.to_string()),
        None => AttemptFailure::Broken(
            ResponseLoss::Closed,
            format!("the connection to the backend failed: {err}"),
        ),
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        if let Some(cancel_tx) = self.cancel_tx.take().filter(|_| !self.body.is_end_stream()) {
            let _ = cancel_tx.send(());
        }
    }
}
