//! Provides TLS and HTTP clients that work over any stream, and verifies certificates.
//!
//! A caller opens a stream and, if necessary, encrypts it with [`connect_tls`]. The caller then
//! sends HTTP requests with [`send_once`] or [`connect_http2`], or lets a [`pool`] keep the streams
//! open for reuse. [`Trust`] lists the ways in which a client can verify a server. [`grpc`] makes
//! gRPC calls on an HTTP/2 connection. A server accepts connections from [`Listeners`].
//!
//! The callers must open connections, handle timeouts and word the errors. Their wording often
//! imitates a Go client.

mod tls;
mod trust;

mod body;
mod clients;
mod connection;
mod crypto;
mod executor;
pub mod grpc;
mod listeners;
pub mod websocket;
pub mod x509;

#[cfg(test)]
mod tests;

pub use clients::{AnyClient, KnownClient};
pub use connection::{Http2Sender, IDLE, Pool, Stream, connect_http2, pool, send_once};
pub use crypto::crypto_provider;
pub use executor::Executor;
pub use listeners::{Listeners, enlarge_backlog};
pub use tls::{HandshakeFailure, TlsStream, client_config, connect_tls, server_name, unchecked};
pub use trust::{Trust, system_certificates};
pub use x509::pem::{PemError, read_identity, read_roots};
