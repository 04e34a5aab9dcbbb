//! Profiles of a socket: the edge of a cluster, or a hop that applications do not notice.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::http2::PREFACE;
use crate::message::MAX_HEAD_BYTES;
use crate::request::Peer;
use crate::socket::Io;
use crate::table::{Dialler, StreamRoute};
use crate::telemetry::observer::Observer;

/// The rules of a socket that no route states.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum Profile {
    /// Expects the port's protocol, describes clients in headers, and answers 404 without a route.
    #[default]
    Edge,
    /// Changes only hop-by-hop headers, and passes on unknown requests and protocols.
    Transparent(Arc<dyn Passthrough>),
}

/// The way for traffic that no route of a transparent socket takes.
pub trait Passthrough: Send + Sync {
    /// Returns a route, usually to the peer's destination, or `None` to refuse.
    ///
    /// Do not count on the policies of the port for a connection that is not HTTP. A destination
    /// with HTTP guards must refuse those, or a client could pass the guards by pausing.
    fn route(&self, peer: &Peer, is_http: bool) -> Option<Arc<StreamRoute>>;

    /// Returns the origin of all connections to backends for this peer, with a route or without.
    fn dialler(&self, _peer: &Peer) -> Dialler {
        Dialler::default()
    }

    /// Returns the observer that takes the place of the metrics by route.
    fn observer(&self) -> Option<&dyn Observer> {
        None
    }

    /// Returns the time to wait for a request line; zero for a server that speaks first.
    fn detection_timeout(&self, peer: &Peer) -> Duration;
}

/// Returns the address that the client dialled before netfilter redirected it.
pub(super) fn original_destination(stream: &TcpStream, local: SocketAddr) -> Option<SocketAddr> {
    use rustix::net::sockopt::{ip_original_dst, ipv6_original_dst};
    match local.ip().to_canonical().is_ipv4() {
        true => ip_original_dst(stream).ok().map(SocketAddr::V4),
        false => ipv6_original_dst(stream).ok().map(SocketAddr::V6),
    }
}

/// Tests whether the client begins with HTTP within `limit`. Its bytes stay in `read`.
pub(super) async fn detect(
    stream: &mut Box<dyn Io>,
    read: &mut Vec<u8>,
    limit: Duration,
) -> io::Result<bool> {
    let reading = async {
        while !limit.is_zero() && read.len() < MAX_HEAD_BYTES && stream.read_buf(read).await? > 0 {
            if let Some(verdict) = is_http(read) {
                return Ok(verdict);
            }
        }
        Ok(false)
    };
    tokio::time::timeout(limit, reading).await.unwrap_or(Ok(false))
}

/// `None` needs more bytes. Requests to forward proxies count as another protocol.
fn is_http(start: &[u8]) -> Option<bool> {
    if start.iter().zip(PREFACE).all(|(a, b)| a == b) {
        return (start.len() >= PREFACE.len()).then_some(true);
    }
    let mut line = httparse::Request::new(&mut []);
    let is_invalid = line.parse(start).is_err();
    match (line.path, line.version) {
        (Some(path), Some(_)) => Some(path.starts_with(['/', '*'])),
        _ => is_invalid.then_some(false),
    }
}
