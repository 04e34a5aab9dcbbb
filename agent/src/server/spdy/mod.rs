//! Implements the part of SPDY/3.1 that Kubernetes uses for exec, attach and port-forward. One
//! upgraded connection carries many byte streams, which are all opened by the client.
//!
//! [`frame`] implements the wire format, and [`headers`] implements the compression of headers.
//! Neither does any I/O. [`connection`] uses both to serve a transport.
//!
//! Flow control is not implemented, because the clients (Go's spdystream) neither send nor respect
//! window updates. Instead, a slow stream slows down its whole connection.

pub(crate) mod connection;
pub mod frame;
pub mod headers;

/// The errors that close a SPDY connection.
#[derive(Debug, thiserror::Error)]
pub enum SpdyError {
    /// The client violated the protocol.
    #[error("SPDY: {0}")]
    Protocol(&'static str),
    /// Reading from or writing to the underlying connection failed.
    #[error("SPDY: {0}")]
    Io(#[from] std::io::Error),
}
