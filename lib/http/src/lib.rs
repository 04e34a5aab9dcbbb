//! TLS and HTTP clients over any stream, and the checks of certificates.
//!
//! A caller opens a stream, encrypts it with [`connect_tls`] if it needs to, and speaks HTTP
//! with [`send_once`] or [`connect_http2`], or lets a [`pool`] keep its streams. [`Trust`] lists
//! all ways to recognize a server. [`grpc`] makes calls on an HTTP/2 connection. A server
//! accepts its streams from [`Listeners`].
//!
//! Left to callers: dialling, time-outs, and the wording of errors, which often
//! follows that of a Go client.

mod tls;
mod trust;

mod body;
mod clients;
mod connection;
mod executor;
pub mod grpc;
mod listeners;
pub mod x509;

#[cfg(test)]
mod tests;

pub use clients::{AnyClient, KnownClient};
pub use connection::{Http2Sender, IDLE, Pool, Stream, connect_http2, pool, send_once};
pub use executor::Executor;
pub use listeners::Listeners;
pub use tls::{HandshakeFailure, TlsStream, client_config, connect_tls, server_name, unchecked};
pub use trust::{Trust, system_certificates};
pub use x509::pem::{PemError, read_identity, read_roots};
