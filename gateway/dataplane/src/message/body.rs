//! The body of an HTTP request or response.
//!
//! A body is either complete in memory, or a stream of frames. Wrappers enforce size and time
//! limits on a stream, or copy the stream while it is forwarded.

use std::error::Error;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use super::buffer::SizeLimitedBuffer;

/// The result of polling a body for its next frame. `Ready(None)` is the end of the body.
pub(crate) type PolledFrame = Poll<Option<Result<Frame<Bytes>, BodyError>>>;

pub(crate) enum Body {
    Full(Bytes),
    Stream(Pin<Box<dyn HttpBody<Data = Bytes, Error = BodyError> + Send>>),
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the body is too large")]
    TooLarge,
    #[error("the body did not arrive within the time limit")]
    TimedOut,
    #[error("the body is incomplete or malformed")]
    Broken,
    #[error("the HTTP/2 stream was reset with the error code {0:?}")]
    Reset(h2::Reason),
}

/// The size and time limits for a body that is received from the network.
#[derive(Default)]
pub(crate) struct BodyLimits {
    pub(crate) max_bytes: Option<u64>,
    /// The timeout for the next piece of the body to arrive.
    pub(crate) idle: Option<Duration>,
    pub(crate) deadline: Option<Instant>,
    pub(crate) progress: Option<Arc<UploadProgress>>,
    /// If true, the body returns `Pending` once before it returns an error. The server can then
    /// flush the earlier frames, which the error would otherwise discard.
    pub(crate) defers_error: bool,
}

/// The progress of a request body that is being uploaded. If the request fails, the progress shows
/// whether the client or the backend is at fault.
#[derive(Default)]
pub(crate) struct UploadProgress {
    /// The current phase of the upload, and the time at which its last frame arrived.
    pub(crate) state: Mutex<(UploadPhase, Option<Instant>)>,
    pub(crate) error: OnceLock<BodyError>,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum UploadPhase {
    /// The upload waits for the backend to accept the latest frame.
    #[default]
    Sending,
    AwaitingClient,
    Complete,
}

impl UploadProgress {
    pub(crate) fn awaits_client(&self) -> bool {
        self.state.lock().0 == UploadPhase::AwaitingClient
    }
}

impl BodyError {
    /// Returns `err` itself if it is a `BodyError`, and `Broken` for an error of any other type.
    fn from_dyn_error(err: &(dyn Error + 'static)) -> Self {
        err.downcast_ref::<Self>().copied().unwrap_or(Self::Broken)
    }
}

impl Body {
    pub(crate) const fn empty() -> Self {
        Self::Full(Bytes::new())
    }

    /// Returns a body that fails with `err` as soon as it is read.
    pub(crate) fn failing_with(err: BodyError) -> Self {
        let frames = futures::stream::iter([Err::<Frame<Bytes>, _>(err)]);
        Self::Stream(Box::pin(StreamBody::new(frames)))
    }

    pub(crate) fn with_limits(
        incoming: impl HttpBody<Data = Bytes, Error: Error + 'static> + Send + Unpin + 'static,
        limits: BodyLimits,
    ) -> Self {
        if incoming.is_end_stream() {
            return Self::empty();
        }
        Self::Stream(Box::pin(LimitedBody {
            incoming,
            limits,
            received_bytes: 0,
            timer: None,
            is_waiting: false,
            deferred_error: None,
        }))
    }

    /// Reads the body and its trailers into memory.
    pub(crate) async fn read_to_end(mut self) -> Result<(Bytes, http::HeaderMap), BodyError> {
        let mut buffer = SizeLimitedBuffer::default();
        let mut trailers = http::HeaderMap::new();
        while let Some(frame) = self.frame().await {
            match frame?.into_data() {
                Ok(data) => buffer.push(&data)?,
                Err(frame) => trailers = frame.into_trailers().unwrap_or_default(),
            }
        }
        Ok((buffer.take(), trailers))
    }

    /// Returns the same body, but copies its data while it is read. Calls `done` with the copy if
    /// the body completes and fits in memory.
    pub(crate) fn tee(self, done: Box<dyn FnOnce(Bytes) + Send>) -> Self {
        self.tee_up_to(usize::MAX, done)
    }

    /// Works like [`Self::tee`], but never calls `done` for a streamed body that is larger than
    /// `max_bytes`.
    pub(crate) fn tee_up_to(self, max_bytes: usize, done: Box<dyn FnOnce(Bytes) + Send>) -> Self {
        if let Self::Full(bytes) = &self {
            // Copy the bytes, because a clone would share the connection's whole read buffer, and
            // keep that buffer allocated.
            done(Bytes::copy_from_slice(bytes));
            return self;
        }
        Self::Stream(Box::pin(TeeBody {
            body: self,
            buffer: SizeLimitedBuffer::default(),
            max_bytes,
            done: Some(done),
        }))
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        match self.get_mut() {
            Self::Full(bytes) => {
                Poll::Ready((!bytes.is_empty()).then(|| Ok(Frame::data(std::mem::take(bytes)))))
            }
            Self::Stream(stream) => stream.as_mut().poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Full(bytes) => bytes.is_empty(),
            Self::Stream(stream) => stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Stream(stream) => stream.size_hint(),
        }
    }
}

/// A body that fails as soon as it exceeds one of its limits.
struct LimitedBody<B> {
    incoming: B,
    limits: BodyLimits,
    received_bytes: u64,
    /// The timer that enforces `limits.idle` and `limits.deadline`. It is polled only while the
    /// body waits for more data from the sender. The timer is reused, because resetting it is
    /// cheaper than creating a new timer.
    timer: Option<Pin<Box<Sleep>>>,
    is_waiting: bool,
    deferred_error: Option<BodyError>,
}

impl<B: HttpBody<Data = Bytes, Error: Error + 'static> + Unpin> LimitedBody<B> {
    fn poll_within_limits(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        let BodyLimits { max_bytes, idle, deadline, .. } = self.limits;
        // Check the deadline first, because the timer below never runs if the sender always has a
        // frame ready.
        if deadline.is_some_and(|end| end <= Instant::now()) && !self.incoming.is_end_stream() {
            return Poll::Ready(Some(Err(BodyError::TimedOut)));
        }
        let Poll::Ready(frame) = Pin::new(&mut self.incoming).poll_frame(cx) else {
            let Some(expires_at) = earliest_deadline(deadline, idle) else { return Poll::Pending };
            let timer =
                self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(expires_at)));
            if !std::mem::replace(&mut self.is_waiting, true) {
                timer.as_mut().reset(expires_at);
            }
            ready!(timer.as_mut().poll(cx));
            return Poll::Ready(Some(Err(BodyError::TimedOut)));
        };
        self.is_waiting = false;
        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(|err| BodyError::from_dyn_error(&err))?;
            self.received_bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
            if max_bytes.is_some_and(|max| self.received_bytes > max) {
                Err(BodyError::TooLarge)
            } else {
                Ok(frame)
            }
        }))
    }
}

/// Returns `deadline` or the time `period` from now, whichever is earlier. Returns `None` if both
/// are `None`.
pub(crate) fn earliest_deadline(
    deadline: Option<Instant>,
    period: Option<Duration>,
) -> Option<Instant> {
    period
        .map(|period| skiff_util::clock::after(Instant::now(), period))
        .into_iter()
        .chain(deadline)
        .min()
}

impl<B: HttpBody<Data = Bytes, Error: Error + 'static> + Unpin> HttpBody for LimitedBody<B> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        if let Some(err) = self.deferred_error {
            return Poll::Ready(Some(Err(err)));
        }
        let polled = self.poll_within_limits(cx);
        if let Poll::Ready(Some(Err(err))) = &polled
            && self.limits.defers_error
        {
            self.deferred_error = Some(*err);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let Some(progress) = &self.limits.progress else { return polled };
        match &polled {
            Poll::Pending => progress.state.lock().0 = UploadPhase::AwaitingClient,
            Poll::Ready(Some(Err(err))) => _ = progress.error.set(*err),
            Poll::Ready(frame) => {
                let has_more = matches!(frame, Some(Ok(frame)) if frame.is_data())
                    && !self.incoming.is_end_stream()
                    && self.incoming.size_hint().exact() != Some(0);
                let phase = if has_more { UploadPhase::Sending } else { UploadPhase::Complete };
                *progress.state.lock() = (phase, Some(Instant::now()));
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.deferred_error.is_none() && self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

/// A body that copies its data while it is read, and passes the complete copy to `done`.
struct TeeBody {
    body: Body,
    buffer: SizeLimitedBuffer,
    max_bytes: usize,
    done: Option<Box<dyn FnOnce(Bytes) + Send>>,
}

impl HttpBody for TeeBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        let Some(done) = this.done.take() else { return Poll::Ready(frame) };
        let copied = match &frame {
            Some(Ok(frame)) => frame.data_ref().is_some_and(|data| this.buffer.push(data).is_ok()),
            Some(Err(_)) => false,
            None => true,
        };
        if !copied || this.buffer.as_ref().len() > this.max_bytes {
            this.buffer = SizeLimitedBuffer::default();
        } else if frame.is_none()
            || this.body.is_end_stream()
            || this.body.size_hint().exact() == Some(0)
        {
            done(this.buffer.take());
        } else {
            this.done = Some(done);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
