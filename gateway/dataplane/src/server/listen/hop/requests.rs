//! The receiving half of the mesh proxy's HTTP/1 server. It parses request heads, and streams the
//! request bodies.
//!
//! Invariants:
//!
//! - `input` contains exactly the bytes that were received but not yet consumed. A head is consumed
//!   only when it is accepted, so an [`UnparsableRequest`] can still be relayed unchanged.
//! - A request with ambiguous framing counts as unparsable. `Transfer-Encoding` must be exactly
//!   `chunked`, and is allowed only in HTTP/1.1 and without `Content-Length`. All `Content-Length`
//!   values must be valid and equal.
//! - The next head is parsed only after the current body has ended, so a body is never mistaken for
//!   a request. To ensure this, the server calls [`RequestReader::finish_upload`] between requests.
//! - Reading ahead stops when `input` contains [`MAX_HEAD_BYTES`].
//! - All async methods are cancel-safe.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use http::header::TRANSFER_ENCODING;
use http::request::Parts;
use http::{Method, Request, Version};
use http_body::{Frame, SizeHint};
use httparse::{ParserConfig, Status};
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::sync::mpsc;

use crate::message::body::{Body, BodyError, PolledFrame};
use crate::message::http1::{
    BodyDecoder, MAX_HEAD_BYTES, MAX_HOP_FIELDS, OriginalHeaderLayout, parse_content_length,
};
use crate::message::{self, raw_target};
use crate::socket::Io;
use crate::upstream::ProxiedClientState;

const HEAD_READ_BYTES: usize = 4 << 10;
const BODY_READ_BYTES: usize = 64 << 10;

pub(super) struct RequestReader {
    pub(super) io: ReadHalf<Box<dyn Io>>,
    pub(super) input: BytesMut,
    /// The decoder for the current request's body, and the channel that forwards the decoded
    /// frames. This is `None` if no part of the body is left to forward.
    upload: Option<(BodyDecoder, mpsc::Sender<BodyPiece>)>,
}

/// One message on the channel that forwards a request body. It contains the decoded frame, if there
/// is one, and the decoder's new state.
type BodyPiece = (Option<Frame<Bytes>>, BodyDecoder);

/// The error for a request that the mesh proxy cannot parse, or cannot forward without changing its
/// meaning.
pub(super) struct UnparsableRequest;

/// The body of a request that is still arriving. It consists of the decoder's latest state and a
/// channel. `finish_upload` delivers the frames through this channel.
struct StreamingBody(BodyDecoder, mpsc::Receiver<BodyPiece>);

impl RequestReader {
    pub(super) fn new(io: ReadHalf<Box<dyn Io>>, early: Vec<u8>) -> Self {
        Self { io, input: Bytes::from(early).into(), upload: None }
    }

    /// Removes the next request from the input buffer. Returns `None` if the request line and
    /// headers have not fully arrived yet.
    ///
    /// If the request line contains an absolute URL or a `#fragment`, the mesh proxy cannot forward
    /// the line unchanged. Such a request is accepted only if `must_read` returns `true`, which
    /// means that routes or access rules must see every request.
    pub(super) fn take_request(
        &mut self,
        must_read: impl Fn() -> bool,
    ) -> Result<Option<(Parts, Body)>, UnparsableRequest> {
        if self.input.is_empty() {
            return Ok(None);
        }

        // Parse the request's head, but leave its bytes in the input for now.
        let mut fields = [const { MaybeUninit::uninit() }; MAX_HOP_FIELDS];
        let mut parsed = httparse::Request::new(&mut []);
        let input = &self.input[..];
        let status = ParserConfig::default().parse_request_with_uninit_headers(
            &mut parsed,
            input,
            &mut fields,
        );
        let length = match status {
            Ok(Status::Complete(length)) => length,
            Ok(Status::Partial) if input.len() < MAX_HEAD_BYTES => return Ok(None),
            _ => return Err(UnparsableRequest),
        };

        // Check the request's target and framing. Remove the head from the input only if both are
        // acceptable.
        let has_usual_target = parsed
            .path
            .is_some_and(|target| target.starts_with(['/', '*']) && !target.contains('#'));
        let request = to_request_head_and_body_decoder(&input[..length], &parsed)
            .filter(|_| has_usual_target || must_read());
        let (head, decoder) = request.ok_or(UnparsableRequest)?;
        self.input.advance(length);

        // If the whole body has already arrived, take it at once. Otherwise `finish_upload` streams
        // the body.
        let body = match decoder {
            BodyDecoder::Length(0) => Body::empty(),
            BodyDecoder::Length(length) if length <= self.input.len() as u64 => {
                Body::Full(self.input.split_to(length as usize).freeze())
            }
            _ => {
                let (piece_tx, piece_rx) = mpsc::channel(4);
                self.upload = Some((decoder, piece_tx));
                Body::Stream(Box::pin(StreamingBody(decoder, piece_rx)))
            }
        };
        Ok(Some((head, body)))
    }

    pub(super) fn is_uploading(&self) -> bool {
        self.upload.is_some()
    }

    /// Reads more bytes from the client into `input`. Returns `false` at the end of the stream.
    pub(super) async fn read_more(&mut self) -> io::Result<bool> {
        let wanted = match self.upload {
            Some((BodyDecoder::Length(left) | BodyDecoder::ChunkData(left), _)) => left as usize,
            _ => 0,
        };
        self.input.reserve(wanted.clamp(HEAD_READ_BYTES, BODY_READ_BYTES));
        Ok(self.io.read_buf(&mut self.input).await? > 0)
    }

    /// Forwards the rest of the request's body. If the receiver of the body was dropped, reads and
    /// discards the rest.
    pub(super) async fn finish_upload(&mut self) -> io::Result<()> {
        while let Some((decoder, piece_tx)) = &mut self.upload {
            // Wait for room in the channel before decoding, so that no frame is lost if this future
            // is cancelled.
            let permit = piece_tx.reserve().await.ok();
            let frame = decoder.decode(&mut self.input).map_err(io::Error::other)?;
            let is_done = decoder.is_done();
            let has_frame = frame.is_some();
            if let Some(permit) = permit.filter(|_| is_done || has_frame) {
                permit.send((frame, *decoder));
            }
            if is_done {
                // Copy the remaining input into a new buffer, so that an idle connection does not
                // keep a large buffer.
                self.input = self.input[..].into();
                self.upload = None;
            } else if !has_frame && !self.read_more().await? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Keeps reading from the client while a request is being served. Returns when the client has
    /// closed its sending side.
    pub(super) async fn read_until_client_closes(
        &mut self,
        origin: &ProxiedClientState,
    ) -> io::Result<()> {
        // If reading from the client fails, reset the connection to the server at once. Later would
        // be too late, because returning the read error drops the request and its connection to the
        // server.
        self.buffer_client_input(origin)
            .await
            .inspect_err(|error| reset_server_after_client_error(error, origin))
    }

    async fn buffer_client_input(&mut self, origin: &ProxiedClientState) -> io::Result<()> {
        self.finish_upload().await?;
        while self.input.len() < MAX_HEAD_BYTES {
            if !self.read_more().await? {
                origin.has_ended.store(self.input.trim_ascii().is_empty(), Relaxed);
                return Ok(());
            }
        }
        std::future::pending().await
    }
}

/// After an error on the client's connection, makes the connection to the server end with a reset.
/// If the client merely closed its connection too early, no reset is sent.
pub(super) fn reset_server_after_client_error(error: &io::Error, origin: &ProxiedClientState) {
    if error.kind() != io::ErrorKind::UnexpectedEof {
        origin.reset_server_connections_on_close();
    }
}

/// Converts httparse's result into a request head and a decoder for the body. Returns `None` for an
/// unsupported request. A request is also unsupported if servers could disagree about where its
/// body ends (RFC 9112, section 6.3).
fn to_request_head_and_body_decoder(
    raw: &[u8],
    parsed: &httparse::Request<'_, '_>,
) -> Option<(Parts, BodyDecoder)> {
    let (mut head, ()) = Request::new(()).into_parts();
    head.method = parsed.method?.parse().ok().filter(|method| method != Method::CONNECT)?;
    head.version = if parsed.version? == 1 { Version::HTTP_11 } else { Version::HTTP_10 };
    let mut target = Vec::with_capacity(parsed.path?.len());
    raw_target::mask_request_line(parsed.path?.as_bytes(), &mut target);
    head.uri = http::Uri::from_maybe_shared(Bytes::from(target)).ok()?;
    raw_target::restore_hidden_bytes_in_uri(&mut head);
    let (verbatim, mut headers) =
        OriginalHeaderLayout::from_parsed_fields(raw, head.version, parsed.headers)?;
    let decoder = match parse_content_length(&mut headers).ok()? {
        length if !headers.contains_key(TRANSFER_ENCODING) => {
            BodyDecoder::Length(length.unwrap_or(0))
        }
        None if head.version == Version::HTTP_11 && message::is_chunked(&headers) => {
            BodyDecoder::ChunkSize
        }
        _ => return None,
    };
    head.extensions.insert(verbatim);
    head.headers = headers;
    Some((head, decoder))
}

impl http_body::Body for StreamingBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        if self.0.is_done() {
            return Poll::Ready(None);
        }
        let (frame, decoder) = ready!(self.1.poll_recv(cx)).ok_or(BodyError::Broken)?;
        self.0 = decoder;
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_done()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
