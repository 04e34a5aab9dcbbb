//! Detects a client's protocol from its first bytes. This module does no I/O.
//!
//! A result of `None` means that more bytes are needed. This must be rare for unknown protocols,
//! because their clients may wait for a response before they send more.

use rustls::server::{Accepted, Acceptor};

use crate::server::listen::http2::PREFACE;
use crate::table::{MESH_HTTP, MESH_TCP};

const METHODS: [&str; 7] = ["GET ", "HEAD ", "POST ", "PUT ", "DELETE ", "OPTIONS ", "PATCH "];
/// The first two bytes of a TLS record that contains a handshake message.
const TLS_HANDSHAKE_PREFIX: &[u8] = b"\x16\x03";

pub(super) enum DetectedProtocol {
    /// The client begins a mutual TLS handshake of the mesh. The value is the parsed ClientHello
    /// message. The client has sent no other bytes so far.
    Mesh(Box<Accepted>),
    Http1,
    Http2,
    /// Any other protocol. The mesh proxy relays its bytes without parsing them.
    Opaque,
}

/// Distinguishes the mesh's mutual TLS from all other traffic, including an application's own TLS.
/// Returns `None` if more bytes are needed.
pub(super) fn detect_mesh_tls(mut start: &[u8]) -> Option<DetectedProtocol> {
    if !is_either_a_prefix(start, TLS_HANDSHAKE_PREFIX) {
        return Some(DetectedProtocol::Opaque);
    }
    let mut acceptor = Acceptor::default();
    // Never pass empty input to rustls, because it would treat an empty read as the end of the
    // stream.
    while !start.is_empty() && acceptor.read_tls(&mut start).is_ok_and(|length| length > 0) {}
    let Ok(hello) = acceptor.accept().transpose()? else { return Some(DetectedProtocol::Opaque) };
    let is_mesh_protocol = |offer| [MESH_HTTP, MESH_TCP].map(str::as_bytes).contains(&offer);
    let is_mesh =
        hello.client_hello().alpn().is_some_and(|mut offers| offers.any(is_mesh_protocol));
    Some(if is_mesh && start.is_empty() {
        DetectedProtocol::Mesh(hello.into())
    } else {
        DetectedProtocol::Opaque
    })
}

/// Detects the HTTP/2 connection preface or an HTTP/1 request line. Returns `None` if more bytes
/// are needed.
pub(super) fn detect_http(start: &[u8]) -> Option<DetectedProtocol> {
    if is_either_a_prefix(start, PREFACE) {
        return (start.len() >= PREFACE.len()).then_some(DetectedProtocol::Http2);
    }
    let mut line = httparse::Request::new(&mut []);
    let is_valid = line.parse(start).is_ok();
    if line.version.is_some() {
        return Some(DetectedProtocol::Http1);
    }
    let is_likely = match line.method.and_then(|method| start.get(method.len() + 1)) {
        Some(first) => matches!(first, b'/' | b'*'),
        None => METHODS.iter().any(|method| is_either_a_prefix(start, method.as_bytes())),
    };
    (!is_valid || !is_likely).then_some(DetectedProtocol::Opaque)
}

/// Returns whether a server's first bytes are the start of a short HTTP/2 SETTINGS frame.
pub(super) fn is_http2_server(greeting: &[u8]) -> bool {
    matches!(greeting, [0, 0, length, 4, 0, 0, 0, 0, 0, ..] if length % 6 == 0)
}

/// Returns whether one of the two byte strings is a prefix of the other.
fn is_either_a_prefix(first: &[u8], second: &[u8]) -> bool {
    first.iter().zip(second).all(|(a, b)| a == b)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_a_request_waits_for_more() {
        for start in ["G", "GET ", "PURGE /a", "GET / HTTP/1", "PRI * HTTP/2.0\r\n"] {
            assert!(detect_http(start.as_bytes()).is_none(), "{start}");
        }
        for start in ["ruok", "PING", "\r\n", "GET key", "GET /\r\n", "OPTIONS * RTSP/1.0", "\0"] {
            assert!(
                matches!(detect_http(start.as_bytes()), Some(DetectedProtocol::Opaque)),
                "{start}"
            );
        }
        assert!(matches!(
            detect_http(b"\r\nm-search * HTTP/1.0\nA: b\n"),
            Some(DetectedProtocol::Http1)
        ));
    }
}
