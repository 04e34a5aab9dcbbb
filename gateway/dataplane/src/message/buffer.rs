//! Bodies in memory, within a limit for each and a limit for all.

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

/// The limit for a body that is held in memory.
const MAX_BUFFER_BYTES: usize = 4 << 20;
/// The limit for all bodies that are being read into memory.
const MAX_TOTAL_BYTES: usize = 128 << 20;
/// Bodies up to this size pass even when large ones have used up the total.
const SMALL_BYTES: usize = 64 << 10;
/// A body that pauses or lasts this long is taken for a stream, whose reader waits for it.
const STREAM_PAUSE: Duration = Duration::from_secs(1);
const STREAM_DURATION: Duration = Duration::from_secs(3);

/// A copy of the frames that were taken from a body.
#[derive(Default)]
pub(crate) struct BodyPrefix {
    data: CountedBuffer,
    trailers: Option<HeaderMap>,
}

/// A body whose start comes from memory.
struct ResumedBody {
    data: Bytes,
    trailers: Option<HeaderMap>,
    rest: Body,
}

impl Body {
    /// Collects the body, which gives it a length. One that is too large streams on, and
    /// without `waits_for_slow_body` also one that is slow.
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

    /// Requests can do without a copy, so copies leave half of the total to other uses.
    pub(crate) fn is_full(&self) -> bool {
        let is_memory_low = TOTAL_BYTES.load(Relaxed) > MAX_TOTAL_BYTES / 2;
        let limit = if is_memory_low { SMALL_BYTES } else { MAX_BUFFER_BYTES };
        self.data.0.len() > limit
    }

    /// Restores the body. The copy counts against the total until it is sent.
    pub(crate) fn followed_by(self, rest: Body) -> Body {
        let data = Bytes::from_owner(self.data);
        let trailers = self.trailers;
        if trailers.is_none() && rest.is_end_stream() {
            return Body::Full(data);
        }
        Body::Stream(Box::pin(ResumedBody { data, trailers, rest }))
    }
}

impl HttpBody for ResumedBody {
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

/// Bytes that count against both memory limits.
#[derive(Default)]
pub(super) struct CountedBuffer(Vec<u8>);

static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);

impl CountedBuffer {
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

impl Drop for CountedBuffer {
    fn drop(&mut self) {
        TOTAL_BYTES.fetch_sub(self.0.len(), Relaxed);
    }
}

impl AsRef<[u8]> for CountedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
