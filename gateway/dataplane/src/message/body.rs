//! Message bodies: streaming with limits, copying, and bounded buffering.

use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

/// The limit for a body that is held in memory.
const MAX_BUFFER_BYTES: usize = 4 << 20;
/// The limit for all bodies that are being read into memory.
const MAX_TOTAL_BYTES: usize = 128 << 20;

pub(crate) type Polled = Poll<Option<Result<Frame<Bytes>, BodyError>>>;

pub(crate) enum Body {
    Full(Bytes),
    Stream(Pin<Box<dyn HttpBody<Data = Bytes, Error = BodyError> + Send>>),
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the body is too large")]
    TooLarge,
    #[error("the body timed out")]
    TimedOut,
    #[error("the body is incomplete or malformed")]
    Broken,
}

/// Limits of a body that comes from the network.
#[derive(Default)]
pub(crate) struct Limits {
    pub(crate) max_bytes: Option<u64>,
    pub(crate) idle: Option<Duration>,
    pub(crate) deadline: Option<Instant>,
    pub(crate) progress: Option<Arc<Progress>>,
    /// Counts as a stream of a pooled HTTP/2 connection while the body lives.
    pub(crate) _stream: Option<Arc<()>>,
}

/// The state of an upload, which distinguishes a client's fault from a backend's.
#[derive(Default)]
pub(crate) struct Progress {
    /// The last time that the backend took data.
    pub(crate) last_data: Mutex<Option<Instant>>,
    pub(crate) error: OnceLock<BodyError>,
}

impl Body {
    pub(crate) const fn empty() -> Self {
        Self::Full(Bytes::new())
    }

    pub(crate) fn limited(
        incoming: impl HttpBody<Data = Bytes> + Send + Unpin + 'static,
        limits: Limits,
    ) -> Self {
        if incoming.is_end_stream() {
            return Self::empty();
        }
        Self::Stream(Box::pin(Limited { incoming, limits, bytes: 0, timer: None }))
    }

    /// Reads the body and its trailers into memory.
    pub(crate) async fn read(mut self) -> Result<(Bytes, http::HeaderMap), BodyError> {
        let (mut buffer, mut trailers) = (Buffer::default(), http::HeaderMap::new());
        while let Some(frame) = self.frame().await {
            match frame?.into_data() {
                Ok(data) => buffer.push(&data)?,
                Err(frame) => trailers = frame.into_trailers().unwrap_or_default(),
            }
        }
        Ok((buffer.take(), trailers))
    }

    /// Streams the body unchanged, and calls `done` with a copy if it completes and fits in memory.
    pub(crate) fn tee(self, done: Box<dyn FnOnce(Bytes) + Send>) -> Self {
        if let Self::Full(bytes) = &self {
            // A clone would keep a connection's whole read buffer alive.
            done(Bytes::copy_from_slice(bytes));
            return self;
        }
        Self::Stream(Box::pin(Tee { body: self, buffer: Buffer::default(), done: Some(done) }))
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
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

struct Limited<B> {
    incoming: B,
    limits: Limits,
    bytes: u64,
    /// Runs only while the sender keeps us waiting.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<B: HttpBody<Data = Bytes> + Unpin> Limited<B> {
    fn poll_within_limits(&mut self, cx: &mut Context<'_>) -> Polled {
        let Limits { max_bytes, idle, deadline, .. } = self.limits;
        // A fast sender never keeps us waiting.
        if deadline.is_some_and(|end| end <= Instant::now()) && !self.incoming.is_end_stream() {
            return Poll::Ready(Some(Err(BodyError::TimedOut)));
        }
        let Poll::Ready(frame) = Pin::new(&mut self.incoming).poll_frame(cx) else {
            let Some(end) = earliest(deadline, idle) else { return Poll::Pending };
            ready!(
                self.timer
                    .get_or_insert_with(|| Box::pin(tokio::time::sleep_until(end)))
                    .as_mut()
                    .poll(cx)
            );
            return Poll::Ready(Some(Err(BodyError::TimedOut)));
        };
        self.timer = None;
        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(|_| BodyError::Broken)?;
            self.bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
            if max_bytes.is_some_and(|max| self.bytes > max) {
                Err(BodyError::TooLarge)
            } else {
                Ok(frame)
            }
        }))
    }
}

/// Returns the earlier of a deadline and the end of a period that starts now.
pub(crate) fn earliest(deadline: Option<Instant>, period: Option<Duration>) -> Option<Instant> {
    period
        .map(|period| skiff_clock::after(Instant::now(), period))
        .into_iter()
        .chain(deadline)
        .min()
}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for Limited<B> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let bytes_before = self.bytes;
        let frame = ready!(self.poll_within_limits(cx));
        if let Some(progress) = &self.limits.progress {
            if self.bytes > bytes_before {
                *progress.last_data.lock() = Some(Instant::now());
            }
            if let Some(Err(err)) = frame {
                let _ = progress.error.set(err);
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

struct Tee {
    body: Body,
    buffer: Buffer,
    done: Option<Box<dyn FnOnce(Bytes) + Send>>,
}

impl HttpBody for Tee {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));
        let Some(done) = this.done.take() else { return Poll::Ready(frame) };
        let copied = match &frame {
            Some(Ok(frame)) => frame.data_ref().is_some_and(|data| this.buffer.push(data).is_ok()),
            Some(Err(_)) => false,
            None => true,
        };
        if !copied {
            this.buffer = Buffer::default();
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

/// Bytes that count against both memory limits.
#[derive(Default)]
struct Buffer(Vec<u8>);

static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);

impl Buffer {
    fn push(&mut self, data: &[u8]) -> Result<(), BodyError> {
        // Small bodies pass even when large ones have used up the total.
        let limit =
            if TOTAL_BYTES.load(Relaxed) > MAX_TOTAL_BYTES { 64 << 10 } else { MAX_BUFFER_BYTES };
        if self.0.len() + data.len() > limit {
            return Err(BodyError::TooLarge);
        }
        TOTAL_BYTES.fetch_add(data.len(), Relaxed);
        self.0.extend_from_slice(data);
        Ok(())
    }

    fn take(&mut self) -> Bytes {
        TOTAL_BYTES.fetch_sub(self.0.len(), Relaxed);
        std::mem::take(&mut self.0).into_boxed_slice().into()
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        TOTAL_BYTES.fetch_sub(self.0.len(), Relaxed);
    }
}
