//! Sends and receives bodies on HTTP/2 streams. Respects flow control, and preserves the error code
//! when a stream is reset.

use std::future::poll_fn;
use std::mem::replace;
use std::pin::Pin;
use std::sync::Weak;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream, SendStream};
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use http_body::{Body as HttpBody, Frame, SizeHint};
use skiff_util::panics::{Work, guard};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::body::{Body, BodyError, PolledFrame};
use super::buffer::BodyPrefix;

/// Up to this many bytes of a body are queued right after the headers, without waiting for HTTP/2
/// flow control. So the task that sends a small body does not have to sleep and be woken again.
const EAGER_BYTES: usize = 16 << 10;
/// A stream counts as stuck if flow control lets it send nothing for this long. Such a stream may
/// have used up the window of the whole connection.
const STUCK_AFTER: Duration = Duration::from_millis(50);
/// A frame below this size counts as small. The `h2` crate limits the number of small frames in its
/// queue.
const SMALL_FRAME_BYTES: usize = 256;
/// A separate task can join small frames into larger frames. It starts when a body of unknown
/// length sends this many small frames in a row.
const JOIN_AFTER_FRAMES: u32 = 32;

/// The result of reading a body: the next frame, an error, or `None` at the end of the body.
type NextFrame = Option<Result<Frame<Bytes>, BodyError>>;

/// Sends a body on an HTTP/2 stream.
pub(crate) struct BodySender<B> {
    /// If present, receives a copy of each frame that is read from the body. The copy is dropped
    /// when it grows too large.
    pub(crate) copy: Option<BodyPrefix>,
    /// Lets the owner of the connection count the stalled streams, which HTTP/2 flow control has
    /// blocked for too long. While this stream is blocked, the sender upgrades this `Weak`. That
    /// raises the strong count by one. By default, the field refers to nothing, and nothing is
    /// counted.
    pub(crate) stalls: Weak<()>,
    /// Whether sending has ended, because the body is complete or the stream is closed.
    pub(crate) is_over: bool,
    stream: SendStream<Bytes>,
    body: B,
    is_exhausted: bool,
    /// The data that has been read from the body, but has not been sent yet.
    data: Bytes,
    eager_bytes: usize,
    abort_code: Reason,
}

/// A body that is being received on an HTTP/2 stream.
pub(crate) struct Http2Body {
    source: Http2BodySource,
    remaining_bytes: Option<u64>,
    small_frames_in_a_row: u32,
}

enum Http2BodySource {
    Direct(RecvStream),
    /// The body's data comes from a separate task, which merges many small HTTP/2 frames into
    /// larger ones. That task runs `join_frames`.
    Joined(mpsc::Receiver<NextFrame>),
    Ended,
}

impl<B: HttpBody<Data = Bytes, Error = BodyError> + Unpin> BodySender<B> {
    /// Creates a sender for a stream whose headers have already been sent. If
    /// `body.is_end_stream()` is true, those headers must have ended the stream.
    ///
    /// If the body fails and its error has no reset code, the stream is reset with `abort_code`.
    pub(crate) fn new(stream: SendStream<Bytes>, body: B, abort_code: Reason) -> Self {
        Self {
            copy: None,
            stalls: Weak::new(),
            is_over: body.is_end_stream(),
            stream,
            body,
            is_exhausted: false,
            data: Bytes::new(),
            eager_bytes: EAGER_BYTES,
            abort_code,
        }
    }

    /// Sends the whole body. If the stream is closed early, this stops without an error. This
    /// method is cancel-safe.
    pub(crate) async fn run(&mut self) -> Result<(), BodyError> {
        while !self.is_over {
            if self.data.is_empty() {
                poll_fn(|cx| self.poll_body(cx)).await.inspect_err(|err| {
                    self.stream.send_reset(match *err {
                        // Do not forward the code `NO_ERROR`, because peers treat it as the end of
                        // a complete body.
                        BodyError::Reset(code) if code != Reason::NO_ERROR => code,
                        _ => self.abort_code,
                    });
                })?;
            } else if let Some(allowed_bytes) = self.wait_for_capacity().await {
                let part = self.data.split_to(allowed_bytes.min(self.data.len()));
                let is_last = self.data.is_empty() && self.body.is_end_stream();
                self.is_over = self.stream.send_data(part, is_last).is_err() || is_last;
            } else {
                self.is_over = true;
            }
        }
        Ok(())
    }

    /// Reads the body's next data into `self.data`. At the end of the body, sends the trailers or
    /// an empty last frame instead.
    fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        if self.stream.poll_reset(cx).is_ready() {
            self.is_over = true;
            return Poll::Ready(Ok(()));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose()?;
        if let Some(frame) = &frame {
            self.copy.take_if(|copy| copy.is_full());
            if let Some(copy) = &mut self.copy {
                copy.push(frame);
            }
        }
        let ended = match frame.map(Frame::into_data) {
            Some(Ok(data)) => {
                self.data = data;
                return Poll::Ready(Ok(()));
            }
            Some(Err(frame)) => {
                self.stream.send_trailers(frame.into_trailers().unwrap_or_default())
            }
            None => self.stream.send_data(Bytes::new(), true),
        };
        self.is_exhausted = true;
        self.is_over = true;
        Poll::Ready(ended.map_err(|_| BodyError::Broken))
    }

    /// Waits until flow control allows sending, and returns the number of bytes that may be sent.
    /// Returns `None` if the stream is closed.
    async fn wait_for_capacity(&mut self) -> Option<usize> {
        if let Some(left) = self.eager_bytes.checked_sub(self.data.len()) {
            self.eager_bytes = left;
            return Some(self.data.len());
        }
        let stream = &mut self.stream;
        stream.reserve_capacity(self.data.len());
        let mut granted = poll_fn(|cx| match stream.capacity() {
            0 => stream.poll_capacity(cx).map(|granted| granted?.ok()),
            bytes => Poll::Ready(Some(bytes)),
        });
        if let Ok(bytes) = timeout(STUCK_AFTER, &mut granted).await {
            return bytes;
        }
        let _stall = self.stalls.upgrade();
        granted.await
    }
}

impl BodySender<Body> {
    /// Returns the whole body from its start, so that it can be sent again. Returns `None` if there
    /// is no complete copy of the frames that were already read.
    pub(crate) fn into_whole_body(self) -> Option<Body> {
        let copy = self.copy?;
        let unread = if self.is_exhausted { Body::empty() } else { self.body };
        Some(copy.followed_by(unread))
    }
}

impl Http2Body {
    /// Creates a body whose length is the `Content-Length` in `headers`, if present. The `h2` crate
    /// checks that the stream really has this length.
    pub(crate) fn new(stream: RecvStream, headers: &HeaderMap) -> Self {
        let left_bytes =
            super::header_text(headers, CONTENT_LENGTH).and_then(|text| text.parse().ok());
        Self {
            source: Http2BodySource::Direct(stream),
            remaining_bytes: left_bytes,
            small_frames_in_a_row: 0,
        }
    }

    /// Counts a received data frame. After too many small frames in a row, starts the task that
    /// joins them.
    fn count_received_frame(&mut self, bytes: usize) {
        self.remaining_bytes = self.remaining_bytes.map(|left| left.saturating_sub(bytes as u64));
        let is_small = bytes < SMALL_FRAME_BYTES && self.remaining_bytes.is_none();
        self.small_frames_in_a_row = if is_small { self.small_frames_in_a_row + 1 } else { 0 };
        if self.small_frames_in_a_row == JOIN_AFTER_FRAMES {
            let (frame_tx, frame_rx) = mpsc::channel(1);
            if let Http2BodySource::Direct(stream) =
                replace(&mut self.source, Http2BodySource::Joined(frame_rx))
            {
                let name = || "small frames".to_owned();
                tokio::spawn(guard(Work::Connection, name, join_frames(stream, frame_tx)));
            }
        }
    }
}

/// Reads an HTTP/2 stream without delay, and passes its data to `frame_tx`. If the receiver is
/// slow, the data that arrives in the meantime is merged into one frame.
///
/// Small frames would otherwise pile up in the queue of the `h2` crate. There, each frame needs
/// hundreds of bytes, and too many frames close the whole connection.
async fn join_frames(mut stream: RecvStream, frame_tx: mpsc::Sender<NextFrame>) {
    let mut joined = BytesMut::new();
    let last = loop {
        tokio::select! {
            biased;
            () = frame_tx.closed() => return,
            next = poll_fn(|cx| poll_next_frame(&mut stream, cx)) => match frame_data(&next) {
                Some(data) => joined.extend_from_slice(data),
                None => break next,
            },
            Ok(permit) = frame_tx.reserve(), if !joined.is_empty() => {
                let _ = stream.flow_control().release_capacity(joined.len());
                permit.send(Some(Ok(Frame::data(std::mem::take(&mut joined).freeze()))));
            }
        }
    };
    if !joined.is_empty() {
        let _ = frame_tx.send(Some(Ok(Frame::data(joined.freeze())))).await;
    }
    let _ = frame_tx.send(last).await;
}

/// Polls the stream for its next data or trailers. If the peer resets the stream, the error
/// contains the peer's reset code. Every other error becomes `BodyError::Broken`.
fn poll_next_frame(stream: &mut RecvStream, cx: &mut Context<'_>) -> Poll<NextFrame> {
    let frame = match ready!(stream.poll_data(cx)) {
        Some(data) => data.map(|data| Some(Frame::data(data))),
        None => ready!(stream.poll_trailers(cx)).map(|trailers| trailers.map(Frame::trailers)),
    };
    let frame = frame.map_err(|err| match err.reason() {
        Some(code) if err.is_reset() && err.is_remote() => BodyError::Reset(code),
        _ => BodyError::Broken,
    });
    Poll::Ready(frame.transpose())
}

fn frame_data(next: &NextFrame) -> Option<&Bytes> {
    next.as_ref()?.as_ref().ok()?.data_ref()
}

impl HttpBody for Http2Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let next = match &mut self.source {
            Http2BodySource::Direct(stream) => {
                let next = ready!(poll_next_frame(stream, cx));
                if let Some(data) = frame_data(&next) {
                    let _ = stream.flow_control().release_capacity(data.len());
                    self.count_received_frame(data.len());
                }
                next
            }
            Http2BodySource::Joined(frame_rx) => {
                let next = ready!(frame_rx.poll_recv(cx)).unwrap_or(Some(Err(BodyError::Broken)));
                if frame_data(&next).is_none() && !matches!(next, Some(Err(_))) {
                    self.source = Http2BodySource::Ended;
                }
                next
            }
            Http2BodySource::Ended => None,
        };
        Poll::Ready(match next {
            // The peer has sent its whole declared length, so the body is complete. The reset only
            // tells this side to stop sending.
            Some(Err(BodyError::Reset(Reason::NO_ERROR))) if self.remaining_bytes == Some(0) => {
                None
            }
            next => next,
        })
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Http2BodySource::Direct(stream) => stream.is_end_stream(),
            Http2BodySource::Joined(_) => false,
            Http2BodySource::Ended => true,
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining_bytes.map(SizeHint::with_exact).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;
    use crate::message::body::BodyLimits;

    #[tokio::test]
    async fn unread_small_frames_do_not_end_the_connection() {
        for reset in [None, Some(Reason::CANCEL)] {
            let (near, far) = tokio::io::duplex(1 << 16);
            let (mut sender, mut client) = h2::client::handshake(near).await.unwrap();
            let mut pings = client.ping_pong().unwrap();
            tokio::spawn(client);
            let request = http::Request::post("http://a/").body(()).unwrap();
            let (_response, mut upload) = sender.send_request(request, false).unwrap();
            let mut server = h2::server::handshake(far).await.unwrap();
            let (request, _respond) = server.accept().await.unwrap().unwrap();
            tokio::spawn(async move { server.accept().await.is_some() });
            let mut body = Http2Body::new(request.into_body(), &HeaderMap::new());
            // By default, the `h2` crate queues at most 128 small frames.
            for sent in 0..JOIN_AFTER_FRAMES + 500 {
                upload.send_data("x".into(), false).unwrap();
                pings.ping(h2::Ping::opaque()).await.unwrap();
                if sent < JOIN_AFTER_FRAMES {
                    body.frame().await.unwrap().unwrap();
                }
            }
            match reset {
                Some(code) => upload.send_reset(code),
                None => upload.send_trailers(HeaderMap::new()).unwrap(),
            }
            match Body::with_limits(body, BodyLimits::default()).read_to_end().await {
                Err(BodyError::Reset(code)) => assert_eq!(Some(code), reset),
                read => assert_eq!((read.unwrap().0.len(), None), (500, reset)),
            }
        }
    }
}
