//! The receiving half of a hop's HTTP/1 server: parses request heads and streams their bodies.
//!
//! Invariants:
//!
//! - `input` holds exactly the received bytes that are not consumed. A head is consumed only when
//!   it is accepted, so an [`Unreadable`] one can still be relayed unchanged.
//! - A request with ambiguous framing is unreadable. `Transfer-Encoding` must be exactly
//!   `chunked`, in HTTP/1.1, and without a length. All lengths must be valid and equal.
//! - The next head is parsed only after the current body has ended, so no body is mistaken for a
//!   request. For that the server calls [`Requests::finish_upload`] between requests.
//! - Reading ahead stops once [`MAX_HEAD_BYTES`] wait in `input`.
//! - All waiting is cancel-safe.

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
    BodyDecoder, MAX_HEAD_BYTES, MAX_HOP_FIELDS, VerbatimHead, parse_content_length,
};
use crate::message::{self, raw_target};
use crate::socket::Io;
use crate::upstream::HopClientState;

const HEAD_READ_BYTES: usize = 4 << 10;
const BODY_READ_BYTES: usize = 64 << 10;

pub(super) struct RequestReader {
    pub(super) io: ReadHalf<Box<dyn Io>>,
    pub(super) input: BytesMut,
    /// The rest of the current request's body.
    upload: Option<(BodyDecoder, mpsc::Sender<BodyPiece>)>,
}

/// A frame, and the position in the body after it.
type BodyPiece = (Option<Frame<Bytes>>, BodyDecoder);

/// The input is no request that the hop could forward with the same meaning.
pub(super) struct UnparsableRequest;

/// A request's body that is still arriving: its position, and the frames from `finish_upload`.
struct StreamingBody(BodyDecoder, mpsc::Receiver<BodyPiece>);

impl RequestReader {
    pub(super) fn new(io: ReadHalf<Box<dyn Io>>, early: Vec<u8>) -> Self {
        Self { io, input: Bytes::from(early).into(), upload: None }
    }

    /// Takes a request whose head is complete. `must_read` also takes those whose target the hop
    /// would change: whole URLs, and those with a fragment.
    pub(super) fn take_request(
        &mut self,
        must_read: impl Fn() -> bool,
    ) -> Result<Option<(Parts, Body)>, UnparsableRequest> {
        if self.input.is_empty() {
            return Ok(None);
        }

        // Parse the head, without consuming it.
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

        // Check its target and framing, and only then consume it.
        let has_usual_target = parsed
            .path
            .is_some_and(|target| target.starts_with(['/', '*']) && !target.contains('#'));
        let request = to_head_and_decoder(&input[..length], &parsed)
            .filter(|_| has_usual_target || must_read());
        let (head, decoder) = request.ok_or(UnparsableRequest)?;
        self.input.advance(length);

        // A body that has arrived is taken whole. Otherwise `finish_upload` streams it.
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

    /// Returns `false` at the end of the stream.
    pub(super) async fn read_more(&mut self) -> io::Result<bool> {
        let wanted = match self.upload {
            Some((BodyDecoder::Length(left) | BodyDecoder::ChunkData(left), _)) => left as usize,
            _ => 0,
        };
        self.input.reserve(wanted.clamp(HEAD_READ_BYTES, BODY_READ_BYTES));
        Ok(self.io.read_buf(&mut self.input).await? > 0)
    }

    /// Passes on the rest of the body, or discards it if nobody wants it.
    pub(super) async fn finish_upload(&mut self) -> io::Result<()> {
        while let Some((decoder, piece_tx)) = &mut self.upload {
            // Wait for room before decoding, so that a cancellation loses no frame.
            let permit = piece_tx.reserve().await.ok();
            let frame = decoder.decode(&mut self.input).map_err(io::Error::other)?;
            let is_done = decoder.is_done();
            let has_frame = frame.is_some();
            if let Some(permit) = permit.filter(|_| is_done || has_frame) {
                permit.send((frame, *decoder));
            }
            if is_done {
                // An idle connection keeps no large buffer.
                self.input = self.input[..].into();
                self.upload = None;
            } else if !has_frame && !self.read_more().await? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Reads while a request is served. Returns when the client has nothing more to send.
    pub(super) async fn read_until_client_closes(
        &mut self,
        origin: &HopClientState,
    ) -> io::Result<()> {
        // Here, because an error drops the request and its upstream connection.
        self.read_ahead(origin).await.inspect_err(|error| pass_reset_to_server(error, origin))
    }

    async fn read_ahead(&mut self, origin: &HopClientState) -> io::Result<()> {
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

/// Passes the client's reset on to the server. An early close is no reset.
pub(super) fn pass_reset_to_server(error: &io::Error, origin: &HopClientState) {
    if error.kind() != io::ErrorKind::UnexpectedEof {
        origin.forward_reset();
    }
}

/// Refuses all framing about which servers disagree (RFC 9112, section 6.3).
fn to_head_and_decoder(
    raw: &[u8],
    parsed: &httparse::Request<'_, '_>,
) -> Option<(Parts, BodyDecoder)> {
    let (mut head, ()) = Request::new(()).into_parts();
    head.method = parsed.method?.parse().ok().filter(|method| method != Method::CONNECT)?;
    head.version = if parsed.version? == 1 { Version::HTTP_11 } else { Version::HTTP_10 };
    let mut target = Vec::with_capacity(parsed.path?.len());
    raw_target::mask_request_line(parsed.path?.as_bytes(), &mut target);
    head.uri = http::Uri::from_maybe_shared(Bytes::from(target)).ok()?;
    raw_target::unmask_target(&mut head);
    let (verbatim, mut headers) =
        VerbatimHead::from_parsed_fields(raw, head.version, parsed.headers)?;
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
