//! The sockets of a server that has one port at two addresses.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Connections that wait for `accept`.
const BACKLOG: u32 = 1024;

/// A listening socket, and perhaps a second one with the same port.
#[derive(Debug)]
pub struct Listeners(TcpListener, Option<TcpListener>);

impl From<TcpListener> for Listeners {
    fn from(listener: TcpListener) -> Self {
        Self(listener, None)
    }
}

impl Listeners {
    /// Adds the machine's `private` address to a socket that is bound to one other address. A
    /// failure is logged: servers that share a machine may differ in their addresses only.
    pub fn with_private(first: TcpListener, private: IpAddr) -> Self {
        let excludes_private =
            |bound: &SocketAddr| !bound.ip().is_unspecified() && bound.ip() != private;
        let Some(bound) = first.local_addr().ok().filter(excludes_private) else {
            return Self(first, None);
        };
        let address = SocketAddr::new(private, bound.port());
        let warn = |error: &io::Error| {
            tracing::warn!(%address, %error, "cannot listen for this machine's own pods");
        };
        let second = bind_listener(address).inspect_err(warn).ok();
        Self(first, second)
    }

    /// The next connection to either socket. Cancel-safe.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let Some(second) = &self.1 else { return self.0.accept().await };
        tokio::select! {
            accepted = self.0.accept() => accepted,
            accepted = second.accept() => accepted,
        }
    }

    /// The sockets.
    pub fn into_sockets(self) -> impl Iterator<Item = TcpListener> {
        std::iter::once(self.0).chain(self.1)
    }
}

fn bind_listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
    socket.set_reuseaddr(true)?;
    #[cfg(target_os = "linux")]
    if address.is_ipv6() {
        // A route makes the address local; no interface has it.
        socket2::SockRef::from(&socket).set_freebind_v6(true)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
