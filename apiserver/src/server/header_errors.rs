//! Adds an explanation to the HTTP library's errors for URLs and headers that are too long.
//!
//! The HTTP library rejects a URL of more than 64 KB with the status 414. It rejects headers that
//! exceed its buffer with the status 431. It does so before Skiff's service sees the request, and
//! these responses have no body. `kubectl` would then show an error without a message.
//!
//! [`OversizedHeaderResponseRewriter`] wraps the connection, and recognizes such a response when the library
//! writes it. The wrapper sends a response with a `Status` body instead.
//!
//! This works only for HTTP/1.1. `kubectl exec` and similar commands use HTTP/1.1, and their URLs
//! can be long because they contain the command. HTTP/2 clients know the server's limit, and reject
//! such a request without sending it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http::{HeaderMap, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::error::{ApiError, serialize_status};
use crate::server::io_timeout::TunnelFlag;

/// The error responses that the HTTP library generates have at most this many bytes.
const MAX_LIBRARY_ERROR_BYTES: usize = 512;

/// A wrapper around a connection that adds a `Status` body to the HTTP library's 414 and 431
/// responses.
pub(crate) struct OversizedHeaderResponseRewriter<S> {
    stream: S,
    /// Once this flag is set, 414 and 431 responses no longer get a `Status` body. It is set when
    /// the connection carries data that this server did not generate, such as a tunnel or a pod's
    /// response.
    pass_through: TunnelFlag,
    /// The unsent bytes of the response with a `Status` body. This response replaces the HTTP
    /// library's empty error response.
    pending_replacement: Vec<u8>,
}

impl<S: AsyncWrite + Unpin> OversizedHeaderResponseRewriter<S> {
    /// Wraps `stream`, so that the HTTP library's empty 414 and 431 responses get a `Status` body.
    /// This stops when the flag `pass_through` is set.
    pub(crate) fn new(stream: S, pass_through: TunnelFlag) -> Self {
        Self { stream, pass_through, pending_replacement: Vec::new() }
    }

    /// Writes the unsent bytes of the response with a `Status` body, if such a response has
    /// replaced an empty error response.
    fn poll_write_pending_error_response(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.pending_replacement.is_empty() {
            let written =
                ready!(Pin::new(&mut self.stream).poll_write(context, &self.pending_replacement))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.pending_replacement.drain(..written);
        }
        Poll::Ready(Ok(()))
    }

    /// Checks whether `bytes` are an empty 414 or 431 response from the HTTP library. If so, queues
    /// a response with a `Status` body instead, and returns `true`. The caller must then discard
    /// `bytes`.
    fn try_replace_error_response(&mut self, bytes: &[u8]) -> bool {
        let Some(replacement) = error_response_with_body(bytes) else { return false };
        if self.pass_through.is_set() {
            return false;
        }
        self.pending_replacement = replacement;
        true
    }
}

/// Refuses headers whose names and values have more than `limit` bytes in total.
///
/// The HTTP library only limits its buffer. One read can put more into that buffer than the limit,
/// so without this check the result would depend on how the network divides the request.
pub(super) fn check_header_bytes(headers: &HeaderMap, limit: usize) -> Result<(), ApiError> {
    let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    if sizes.sum::<usize>() > limit { Err(headers_too_large()) } else { Ok(()) }
}

fn headers_too_large() -> ApiError {
    ApiError::new(
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
        "RequestHeaderFieldsTooLarge",
        "the headers of the request are too many or too long: the limit is 100 headers with a \
         total size of 1 MiB",
    )
}

/// If `head` is a 414 or 431 response without a body, returns a response with the same code and a
/// `Status` body. Returns `None` for all other data.
fn error_response_with_body(head: &[u8]) -> Option<Vec<u8>> {
    // Recognize the status code, 414 or 431, at the start of the response.
    let error = match head.strip_prefix(b"HTTP/1.1 4")? {
        [b'1', b'4', b' ', ..] => ApiError::new(
            StatusCode::URI_TOO_LONG,
            "RequestURITooLong",
            "the URL of the request is too long: the limit is 65534 bytes, which includes the \
             command of an exec and the selectors of a list",
        ),
        [b'3', b'1', b' ', ..] => headers_too_large(),
        _ => return None,
    };

    // The HTTP library, hyper, generates some error responses itself. They are short, and consist
    // only of headers.
    let has_no_body = head.len() <= MAX_LIBRARY_ERROR_BYTES
        && head.ends_with(b"\r\n\r\n")
        && memchr::memmem::find(&head.to_ascii_lowercase(), b"\r\ncontent-length: 0\r\n").is_some();
    if !has_no_body {
        return None;
    }

    let code = error.code;
    let body = serialize_status(&error.to_value());
    let response = format!(
        "HTTP/1.1 {code}\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    Some(response.into_bytes())
}

impl<S: AsyncRead + Unpin> AsyncRead for OversizedHeaderResponseRewriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for OversizedHeaderResponseRewriter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_pending_error_response(context))?;
        if self.try_replace_error_response(bytes) {
            // `bytes` are an empty error response, which is discarded but reported as written. The
            // next write or flush sends the response with a `Status` body instead.
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_pending_error_response(context))?;
        if let Some(first) = buffers.iter().find(|buffer| !buffer.is_empty())
            && self.try_replace_error_response(first)
        {
            return Poll::Ready(Ok(first.len()));
        }
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_pending_error_response(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_pending_error_response(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_without_a_body_are_replaced() {
        let empty = b"HTTP/1.1 414 URI Too Long\r\ncontent-length: 0\r\ndate: x\r\n\r\n";
        let response = String::from_utf8(error_response_with_body(empty).unwrap()).unwrap();
        assert!(response.starts_with("HTTP/1.1 414 URI Too Long\r\n"), "{response}");
        assert!(response.contains("\"reason\":\"RequestURITooLong\""), "{response}");
        for other in [
            "HTTP/1.1 414 URI Too Long\r\ncontent-length: 2\r\n\r\n",
            "HTTP/1.1 414 URI Too Long\r\ncontent-length: 0\r\n\r\nno",
            "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
            "x",
            "",
        ] {
            assert_eq!(error_response_with_body(other.as_bytes()), None, "{other}");
        }
    }
}
