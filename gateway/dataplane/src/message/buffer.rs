//! Buffers bodies in memory. One limit applies to the size of each body, and another to the total
//! size of all buffered bodies.

use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout};

use super::body::{Body, BodyError, PolledFrame};

/// The maximum size of one body that is buffered in memory.
const MAX_BUFFER_BYTES: usize = 4 << 20;
/// The maximum total size of all bodies that are being read into memory.
const MAX_TOTAL_BYTES: usize = 128 << 20;
/// A body up to this size can be buffered even if larger bodies have used up `MAX_TOTAL_BYTES`.
const SMALL_BYTES: usize = 64 << 10;
/// A body that pauses for this long is treated as a live stream. Buffering then stops, because the
/// receiver is waiting for the data.
const STREAM_PAUSE: Duration = Duration::from_secs(1);
/// The time limit for buffering a slow body. If the body is still incomplete after this time,
/// buffering stops. Such a body is probably a live stream, and its receiver is waiting for the
/// data.
const STREAM_DURATION: Duration = Duration::from_secs(3);

/// A copy of the frames that have been read from a body so far.
#[derive(Default)]
pub(crate) struct BodyPrefix {
    data: SizeLimitedBuffer,
    trailers: Option<HeaderMap>,
}

/// A body that first returns its buffered frames from memory, and then the frames that were not
/// read yet.
struct PartlyBufferedBody {
    data: Bytes,
    trailers: Option<HeaderMap>,
    rest: Body,
}

impl Body {
    /// Reads the body into memory, so that its length becomes known.
    ///
    /// If the body is too large, the result is a stream that starts with the buffered part. The
    /// same happens if the body arrives slowly, unless `waits_for_slow_body` is true.
    pub(crate) async fn buffer_in_memory(
        mut self,
        waits_for_slow_body: bool,
    ) -> Result<Self, BodyError> {
        if self.size_hint().lower() > MAX_BUFFER_BYTES as u64 {
            return Ok(self);
        }
        let mut prefix = BodyPrefix::default();
        let started = Instant::now();
        while !prefix.is_full() {
            let time_left = STREAM_DURATION.saturating_sub(started.elapsed()).min(STREAM_PAUSE);
            let next = if waits_for_slow_body {
                Ok(self.frame().await)
            } else {
                timeout(time_left, self.frame()).await
            };
            match next {
                Ok(Some(frame)) => prefix.push(&frame?),
                Ok(None) => return Ok(prefix.followed_by(Self::empty())),
                Err(_) => break,
            }
        }
        Ok(prefix.followed_by(self))
    }
}

impl BodyPrefix {
    pub(crate) fn push(&mut self, frame: &Frame<Bytes>) {
        match frame.data_ref() {
            Some(data) => self.data.push_ignoring_limits(data),
            None => self.trailers = frame.trailers_ref().cloned(),
        }
    }

    /// Returns whether buffering of the body should stop. The limit is normally `MAX_BUFFER_BYTES`.
    /// It drops to `SMALL_BYTES` when half of the memory for all bodies is in use. This is possible
    /// because a request can also be forwarded without buffering.
    pub(crate) fn is_full(&self) -> bool {
        let is_memory_low = TOTAL_BYTES.load(Relaxed) > MAX_TOTAL_BYTES / 2;
        let limit = if is_memory_low { SMALL_BYTES } else { MAX_BUFFER_BYTES };
        self.data.0.len() > limit
    }

    /// Returns the whole body again: first the buffered start of the body, and then the unread
    /// `rest`. The buffered bytes count toward `MAX_TOTAL_BYTES` until they have been sent.
    pub(crate) fn followed_by(self, rest: Body) -> Body {
        let data = Bytes::from_owner(self.data);
        let trailers = self.trailers;
        if trailers.is_none() && rest.is_end_stream() {
            return Body::Full(data);
        }
        Body::Stream(Box::pin(PartlyBufferedBody { data, trailers, rest }))
    }
}

impl HttpBody for PartlyBufferedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        if !self.data.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.data)))));
        }
        match self.trailers.take() {
            Some(trailers) => Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty() && self.trailers.is_none() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest_length = self.rest.size_hint().exact();
        match rest_length {
            Some(length) if self.trailers.is_none() => {
                SizeHint::with_exact(length + self.data.len() as u64)
            }
            _ => SizeHint::default(),
        }
    }
}

/// A buffer whose bytes count toward the size limit for one body, and toward the total limit for
/// all bodies.
#[derive(Default)]
pub(super) struct SizeLimitedBuffer(Vec<u8>);

static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);

impl SizeLimitedBuffer {
    pub(super) fn push(&mut self, data: &[u8]) -> Result<(), BodyError> {
        let limit = if TOTAL_BYTES.load(Relaxed) > MAX_TOTAL_BYTES {
            SMALL_BYTES
        } else {
            MAX_BUFFER_BYTES
        };
        if self.0.len() + data.len() > limit {
            return Err(BodyError::TooLarge);
        }
        self.push_ignoring_limits(data);
        Ok(())
    }

    fn push_ignoring_limits(&mut self, data: &[u8]) {
        TOTAL_BYTES.fetch_add(data.len(), Relaxed);
        self.0.extend_from_slice(data);
    }

    pub(super) fn take(&mut self) -> Bytes {
        TOTAL_BYTES.fetch_sub(self.0.len(), Relaxed);
        std::mem::take(&mut self.0).into_boxed_slice().into()
    }
}

impl Drop for SizeLimitedBuffer {
    fn drop(&mut self) {
        TOTAL_BYTES.fetch_sub(self.0.len(), Relaxed);
    }
}

impl AsRef<[u8]> for SizeLimitedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
