//! Diallers create the sockets for connections to backends. They choose the network namespace and
//! the identity for the proxy's connections.

use std::hash::{Hash, Hasher};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use socket2::SockRef;
use tokio::net::TcpSocket;

use super::ClientTls;

/// Chooses the network namespace, the source address and the TLS identity for connections to
/// backends.
pub trait Dial: Send + Sync {
    /// Creates a socket that is not connected yet.
    fn socket(&self, to: SocketAddr) -> io::Result<TcpSocket>;

    /// Returns the address that the socket really connects to in order to reach the backend at
    /// `to`. By default this is `to` itself. The mesh overrides this method, to translate `to` into
    /// the address of a pod.
    fn redirect(&self, to: SocketAddr) -> SocketAddr {
        to
    }

    /// Returns whether the connection stays inside one pod, so that no network outage can interrupt
    /// it.
    fn is_local(&self, _to: SocketAddr) -> bool {
        false
    }

    /// Waits until the TLS settings for a connection to the backend at `_to` are available, so that
    /// [`Self::identity`] can return them. The proxy calls this method before each new connection.
    fn ready(&self, _to: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the TLS settings that prove the client's identity to the backend, or `None` for an
    /// unencrypted connection.
    ///
    /// If the route has its own TLS settings, a second TLS connection is opened inside this one. A
    /// pooled connection is reused only while this method returns the same settings.
    fn identity(&self, _to: SocketAddr) -> io::Result<Option<Arc<ClientTls>>> {
        Ok(None)
    }
}

/// A shared handle to a [`Dial`]. The default dialler connects from the network namespace of the
/// process.
///
/// A dialler is equal only to its clones. Only equal diallers share pooled connections and the
/// record of failed endpoints.
#[derive(Clone, Default)]
pub struct Dialler(pub(super) Option<Arc<dyn Dial>>);

impl Dialler {
    /// The default way to connect to backends: from the network namespace of this process, and
    /// without a TLS identity.
    pub const PROCESS: &'static Self = &Self(None);

    /// Wraps `dial`, which creates the sockets for connections to backends, in a shared handle. The
    /// new handle is not equal to any existing handle.
    pub fn new(dial: impl Dial + 'static) -> Self {
        Self(Some(Arc::new(dial)))
    }

    /// Sets the socket's TTL (hop limit) to the maximum of 255. Forwarding a packet lowers its TTL,
    /// so the forwarded packets of other clients cannot have this value. NetworkPolicies can
    /// therefore recognize the gateway's own packets by their TTL.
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
