//! Compresses response bodies with gzip.
//!
//! Whenever the backend pauses, the data that has been compressed so far is sent to the client. So
//! compression never delays a streamed response.

use std::io::Write as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::write::GzEncoder;
use http::header::*;
use http::{Method, Response, Version};
use http_body::{Body as HttpBody, Frame};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::Policies;
use crate::message;
use crate::message::body::{Body, BodyError, PolledFrame};
use crate::table::policy::Compression;

/// Limits the number of gzip encoders, because each one needs about 400 KiB. While all encoders are
/// in use, further responses are sent uncompressed.
static ENCODER_PERMITS: Semaphore = Semaphore::const_new(128);
/// After compressing this many bytes, the task yields, so that other connections of the worker
/// thread can make progress.
const YIELD_AFTER_BYTES: usize = 64 << 10;

/// The compression settings for one request, and whether the client accepts gzip. The client's
/// headers are read before filters can edit them.
pub(crate) struct Compressor {
    settings: Arc<Compression>,
    client_accepts_gzip: bool,
}

impl Compressor {
    /// Creates the compressor for the response to a request, from the request's policies and its
    /// `Accept-Encoding` header. Returns `None` if no policy turns compression on.
    pub(crate) fn for_request(policies: Policies<'_>, head: &http::request::Parts) -> Option<Self> {
        let (_, settings) =
            policies.most_specific_setting(|policy| policy.compression.as_ref()).or_else(|| {
                policies.most_specific_setting(|policy| policy.edits.compression.as_ref())
            })?;
        let client_accepts_gzip = head.method != Method::HEAD
            && head.version >= Version::HTTP_11
            && accepts_gzip(&head.headers);
        (settings.level > 0).then(|| Self { settings: settings.clone(), client_accepts_gzip })
    }

    pub(crate) fn compress_if_suitable(&self, response: &mut Response<Body>) {
        if !self.is_compressible(response) {
            return;
        }
        let headers = response.headers_mut();
        if !header_has_item(headers, VARY, "accept-encoding") {
            headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        let Some(Ok(_permit)) = self.client_accepts_gzip.then(|| ENCODER_PERMITS.try_acquire())
        else {
            return;
        };
        for name in
            ["content-length", "accept-ranges", "content-md5", "content-digest", "repr-digest"]
        {
            headers.remove(name);
        }
        if let Some(tag) = message::header_text(headers, ETAG).filter(|tag| !tag.starts_with("W/"))
        {
            let weak = message::header_value_or_empty(format!("W/{tag}"));
            headers.insert(ETAG, weak);
        }
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        let gzip = GzipBody {
            body: Some(std::mem::replace(response.body_mut(), Body::empty())),
            encoder: GzEncoder::new(Vec::new(), flate2::Compression::new(self.settings.level)),
            input: Bytes::new(),
            is_flushed: true,
            bytes_since_yield: 0,
            trailers: None,
            _permit,
        };
        *response.body_mut() = Body::Stream(Box::pin(gzip));
    }

    fn is_compressible(&self, response: &Response<Body>) -> bool {
        let headers = response.headers();
        let length =
            message::header_text(headers, CONTENT_LENGTH).and_then(|text| text.parse().ok());
        let length: Option<u64> = length.or(response.body().size_hint().exact());
        !matches!(response.status().as_u16(), ..200 | 204..=206 | 304)
            && length.is_none_or(|length| length >= self.settings.min_bytes.max(1))
            && !headers.contains_key(CONTENT_ENCODING)
            && !header_has_item(headers, CACHE_CONTROL, "no-transform")
            && self.settings.applies_to_content_type(
                message::header_text(headers, CONTENT_TYPE).unwrap_or_default(),
            )
    }
}

fn header_has_item(headers: &HeaderMap, name: HeaderName, item: &str) -> bool {
    message::comma_separated_items(headers, name).any(|listed| listed.eq_ignore_ascii_case(item))
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accepts = |coding: &str| {
        message::comma_separated_items(headers, ACCEPT_ENCODING).find_map(|item| {
            let (name, weight) = item.split_once(';').unwrap_or((item, "q=1"));
            let weight = weight.split_once('=').and_then(|(_, q)| q.trim().parse::<f32>().ok());
            name.trim().eq_ignore_ascii_case(coding).then(|| weight.is_some_and(|q| q > 0.0))
        })
    };
    accepts("gzip").or_else(|| accepts("*")).unwrap_or(false)
}

struct GzipBody {
    /// The uncompressed body, or `None` after that body has ended.
    body: Option<Body>,
    encoder: GzEncoder<Vec<u8>>,
    /// The part of the last data frame that has not been compressed yet.
    input: Bytes,
    is_flushed: bool,
    bytes_since_yield: usize,
    trailers: Option<Frame<Bytes>>,
    _permit: SemaphorePermit<'static>,
}

impl HttpBody for GzipBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let this = self.get_mut();
        let broken = |_: std::io::Error| BodyError::Broken;
        while this.encoder.get_ref().is_empty() {
            let Some(body) = &mut this.body else {
                return Poll::Ready(this.trailers.take().map(Ok));
            };
            if this.bytes_since_yield >= YIELD_AFTER_BYTES {
                this.bytes_since_yield = 0;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if !this.input.is_empty() {
                let piece = this.input.split_to(this.input.len().min(YIELD_AFTER_BYTES));
                this.encoder.write_all(&piece).map_err(broken)?;
                this.is_flushed = false;
                this.bytes_since_yield += piece.len();
                continue;
            }
            match Pin::new(body).poll_frame(cx)? {
                Poll::Pending if this.is_flushed => return Poll::Pending,
                Poll::Pending => {
                    this.encoder.flush().map_err(broken)?;
                    // If a flush fills the encoder's buffer of 32 KiB, the flush is incomplete and
                    // must be repeated. So only a small output counts as flushed.
                    this.is_flushed = this.encoder.get_ref().len() < 16 << 10;
                }
                Poll::Ready(Some(frame)) if frame.is_data() => {
                    this.input = frame.into_data().unwrap_or_default();
                }
                Poll::Ready(trailers) => {
                    this.encoder.try_finish().map_err(broken)?;
                    this.body = None;
                    this.trailers = trailers;
                }
            }
        }
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(this.encoder.get_mut()).into()))))
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc;
    use http_body_util::{BodyExt, StreamBody};
    use skiff_test_needs::scaled;

    use super::*;

    #[tokio::test]
    async fn each_piece_arrives_before_the_next_is_sent() {
        let (frames_tx, frames_rx) = mpsc::unbounded::<Result<Frame<Bytes>, BodyError>>();
        let mut response = Response::new(Body::Stream(Box::pin(StreamBody::new(frames_rx))));
        let settings = Arc::new(Compression::new(None, None, Some("*")));
        Compressor { settings, client_accepts_gzip: true }.compress_if_suitable(&mut response);
        let mut body = response.into_body();
        let mut sent = Vec::<u8>::new();
        let mut decoder = flate2::write::GzDecoder::new(Vec::<u8>::new());
        for length in [1, 200_000, 0, 31_000, 40_000, 65_536, 5] {
            let piece = Vec::from_iter((0..length).map(|_| rand::random::<u8>()));
            sent.extend(&piece);
            frames_tx.unbounded_send(Ok(Frame::data(piece.into()))).unwrap();
            while *decoder.get_ref() != sent {
                let frame =
                    tokio::time::timeout(scaled(std::time::Duration::from_secs(60)), body.frame());
                let frame = frame.await.unwrap().unwrap().unwrap();
                decoder.write_all(frame.data_ref().unwrap()).unwrap();
                decoder.flush().unwrap();
            }
        }
        let trailers = HeaderMap::from_iter([(AGE, HeaderValue::from(1))]);
        frames_tx.unbounded_send(Ok(Frame::trailers(trailers.clone()))).unwrap();
        let (rest, received) = body.read_to_end().await.unwrap();
        decoder.write_all(&rest).unwrap();
        assert!(decoder.finish().unwrap() == sent && received == trailers);
    }
}
