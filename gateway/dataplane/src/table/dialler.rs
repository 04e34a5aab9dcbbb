//! Diallers: the origin of connections to backends.

use std::hash::{Hash, Hasher};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use socket2::SockRef;
use tokio::net::TcpSocket;

use super::ClientTls;

/// Chooses the network namespace, the source address and the identity of connections.
pub trait Dial: Send + Sync {
    /// Creates a socket that is not connected yet.
    fn socket(&self, to: SocketAddr) -> io::Result<TcpSocket>;

    /// Returns the address to dial in place of `to`.
    fn redirect(&self, to: SocketAddr) -> SocketAddr {
        to
    }

    /// Whether the connection stays inside one pod, so that no outage can part its ends.
    fn is_local(&self, _to: SocketAddr) -> bool {
        false
    }

    /// Waits before a new connection, until [`Self::identity`] knows its answer.
    fn ready(&self, _to: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns TLS settings with the caller's identity, or `None` for plain text. A route's own
    /// TLS runs inside of them. A pooled connection is used only while the answer stays the same.
    fn identity(&self, _to: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        Ok(None)
    }
}

/// A shared [`Dial`]; by default that of the process itself.
///
/// Only clones are equal, and only they share connections and the record of failures.
#[derive(Clone, Default)]
pub struct Dialler(pub(super) Option<Arc<dyn Dial>>);

impl Dialler {
    /// Connects from the network namespace of the process, without an identity.
    pub const PROCESS: &'static Self = &Self(None);

    /// Creates a dialler that differs from all others.
    pub fn new(dial: impl Dial + 'static) -> Self {
        Self(Some(Arc::new(dial)))
    }

    /// Sets the hop limit by which NetworkPolicies tell the gateway from forwarded clients.
    pub(crate) fn mark_with_max_ttl(socket: &SockRef<'_>, to: SocketAddr) -> io::Result<()> {
        const MAX_TTL: u32 = 255;
        if to.ip().to_canonical().is_ipv4() {
            socket.set_ttl_v4(MAX_TTL)
        } else {
            socket.set_unicast_hops_v6(MAX_TTL)
        }
    }

    pub(super) fn id(&self) -> Option<*const ()> {
        self.0.as_ref().map(|dial| Arc::as_ptr(dial).cast())
    }
}

impl Dial for Dialler {
    fn socket(&self, to: SocketAddr) -> io::Result<TcpSocket> {
        if let Some(dial) = &self.0 {
            return dial.socket(to);
        }
        let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        Self::mark_with_max_ttl(&SockRef::from(&socket), to)?;
        Ok(socket)
    }

    fn redirect(&self, to: SocketAddr) -> SocketAddr {
        self.0.as_ref().map_or(to, |dial| dial.redirect(to))
    }

    fn is_local(&self, to: SocketAddr) -> bool {
        self.0.as_ref().is_some_and(|dial| dial.is_local(to))
    }

    fn ready(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        match &self.0 {
            Some(dial) => dial.ready(to),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }

    fn identity(&self, to: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        self.0.as_ref().map_or(Ok(None), |dial| dial.identity(to))
    }
}

impl PartialEq for Dialler {
    fn eq(&self, other: &Self) -> bool {
        self.id() == other.id()
    }
}

impl Eq for Dialler {}

impl Hash for Dialler {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.id().hash(state);
    }
}
