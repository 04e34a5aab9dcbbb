//! Adds a `Status` body to the HTTP library's errors for long URLs and headers.
//!
//! The library answers a URL above 64 KB with 414, and headers above its buffer
//! with 431, without a body and before our service sees the request. `kubectl` then
//! shows an error without a message. [`HeaderErrors`] replaces such responses while
//! they are written.
//!
//! Only HTTP/1.1 is covered. `exec` and similar commands use it, and their URLs
//! contain the command. In HTTP/2 clients know the limit and refuse such a request
//! themselves.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::error::{ApiError, serialize_status};
use crate::server::io_timeout::TunnelFlag;

/// Greatest length of the library's own error responses.
const MAX_LIBRARY_ERROR_BYTES: usize = 512;

/// A stream that replaces the library's error responses.
pub(crate) struct HeaderErrorRewriter<S> {
    stream: S,
    /// Set once the stream carries other data than this server's HTTP responses.
    pass_through: TunnelFlag,
    /// Unwritten rest of a replaced response.
    pending_replacement: Vec<u8>,
}

impl<S: AsyncWrite + Unpin> HeaderErrorRewriter<S> {
    /// Replaces error responses until `pass_through` begins.
    pub(crate) fn new(stream: S, pass_through: TunnelFlag) -> Self {
        Self { stream, pass_through, pending_replacement: Vec::new() }
    }

    /// Writes the rest of a replaced response.
    fn poll_write_replacement(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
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

    /// Replaces `head` if it is an error response of the library. Returns whether it
    /// did.
    fn try_replace_error_response(&mut self, bytes: &[u8]) -> bool {
        let Some(replacement) = error_response_with_body(bytes) else { return false };
        if self.pass_through.is_set() {
            return false;
        }
        self.pending_replacement = replacement;
        true
    }
}

/// The response in place of an error without a body; `None` for all other data.
fn error_response_with_body(head: &[u8]) -> Option<Vec<u8>> {
    let (code, reason, why) = match head.strip_prefix(b"HTTP/1.1 4")? {
        [b'1', b'4', b' ', ..] => (
            StatusCode::URI_TOO_LONG,
            "RequestURITooLong",
            "the URL of the request is too long: up to 65534 bytes can be read, the command of an exec or the selectors of a list included",
        ),
        [b'3', b'1', b' ', ..] => (
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            "RequestHeaderFieldsTooLarge",
            "the headers of the request are too many or too long: up to 100 headers and 1 MiB can be read",
        ),
        _ => return None,
    };

    // The library's own errors are short, and consist only of headers.
    let has_no_body = head.len() <= MAX_LIBRARY_ERROR_BYTES
        && head.ends_with(b"\r\n\r\n")
        && memchr::memmem::find(&head.to_ascii_lowercase(), b"\r\ncontent-length: 0\r\n").is_some();
    if !has_no_body {
        return None;
    }

    let body = serialize_status(&ApiError::new(code, reason, why).to_value());
    let response = format!(
        "HTTP/1.1 {code}\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    Some(response.into_bytes())
}

impl<S: AsyncRead + Unpin> AsyncRead for HeaderErrorRewriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HeaderErrorRewriter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_replacement(context))?;
        if self.try_replace_error_response(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_replacement(context))?;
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
        ready!(self.poll_write_replacement(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_replacement(context))?;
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
