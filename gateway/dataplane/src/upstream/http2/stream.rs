//! Sends one request on an HTTP/2 connection to a backend. The codes of stream resets are forwarded
//! in both directions.
//!
//! Until the response begins, the request's own task sends the body and keeps a copy of it. The
//! copy is needed if the backend refuses the stream, or if the stream's id is higher than the last
//! id in a GOAWAY frame. In both cases the backend has not processed the request, so it can be sent
//! again (RFC 9113, section 8.7).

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
use skiff_util::panics::{Work, guard};
use tokio::sync::oneshot;

use super::Connection;
use crate::message::body::{Body, BodyError, BodyLimits, PolledFrame};
use crate::message::buffer::BodyPrefix;
use crate::message::http2::{BodySender, Http2Body};
use crate::message::{self, headers};
use crate::message::{InterimResponseQueue, NoResponseReason};
use crate::upstream::{AttemptFailure, answered};

/// Counts as one open stream of the connection until it is dropped. The upload and the response
/// body share this value, so it is dropped when both have ended.
struct OpenStreamGuard {
    _streams: Arc<()>,
}

struct ResponseBody {
    body: Http2Body,
    /// Cancels the upload of the request's body. It is present only if the upload was still running
    /// when the response began.
    cancel_tx: Option<oneshot::Sender<()>>,
    _slot: Arc<OpenStreamGuard>,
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
            Err(err) = upload.run() => return Err(AttemptFailure::Broken(NoResponseReason::Closed, err.to_string())),
            response = final_response => response,
        };
        let (head, stream) = match response {
            Ok(response) => response.into_parts(),
            Err(err) => return Err(classify_stream_error(upload, &err)),
        };
        self.health.response_received.notify_waiters();
        let slot = Arc::new(OpenStreamGuard { _streams: self.streams });
        let cancel_tx =
            (!upload.is_over).then(|| finish_upload_in_background(upload, slot.clone()));
        let download =
            ResponseBody { body: Http2Body::new(stream, &head.headers), cancel_tx, _slot: slot };
        Ok(Response::from_parts(head, Body::with_limits(download, limits)))
    }

    fn build_http2_request(&self, head: &Parts, body: &Body) -> Result<Request<()>, http::Error> {
        let mut headers = head.headers.clone();
        // HTTP/2 forbids hop-by-hop headers other than `TE`. Remove them again here, because a
        // filter may have added some.
        headers::remove_where(&mut headers, |name| name != "te" && headers::is_hop_by_hop(name));
        // Derive `Content-Length` from the actual body, and ignore what the client or a filter has
        // declared.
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

/// Sends the rest of the request's body in a separate task, because the client may not read the
/// response until it has sent everything. Returns a channel that cancels the upload.
fn finish_upload_in_background(
    mut upload: BodySender<Body>,
    slot: Arc<OpenStreamGuard>,
) -> oneshot::Sender<()> {
    let (cancel_tx, cancel_rx) = oneshot::channel();
    let name = || "an upload".to_owned();
    upload.copy = None;
    tokio::spawn(guard(Work::Connection, name, async move {
        let mut sending = pin!(upload.run());
        tokio::select! {
            // Poll the sending of the request's body first. If the client has reset its stream, the
            // client's reset code is then forwarded to the backend. The other branch would only
            // drop the upload, and lose that code.
            biased;
            _ = sending.as_mut() => {}
            cancelled = cancel_rx => if cancelled.is_err() {
                answered::finish_upload_unless_stalled(sending.as_mut()).await;
            },
        }
        drop(slot);
    }));
    cancel_tx
}

fn classify_stream_error(upload: BodySender<Body>, err: &h2::Error) -> AttemptFailure {
    match err.reason().filter(|_| err.is_remote()) {
        // The `h2` crate reports a GOAWAY only to streams whose id is higher than the last id in
        // that frame. The backend has not processed these streams.
        Some(reason) if err.is_go_away() || reason == Reason::REFUSED_STREAM => {
            AttemptFailure::Refused(upload.into_whole_body())
        }
        Some(reason) => AttemptFailure::Reset(reason),
        None if err.is_reset() => AttemptFailure::malformed(&err.to_string()),
        None => AttemptFailure::Broken(
            NoResponseReason::Closed,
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
