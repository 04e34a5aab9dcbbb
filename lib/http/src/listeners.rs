//! Lets a server listen on the same port at up to two addresses.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// The maximum number of connections that may wait until the server accepts them. This is also the
/// default limit of Linux, which the setting `net.core.somaxconn` can lower.
const BACKLOG: u16 = 4096;

/// Lets more connections wait in the kernel until the server accepts them. This queue of a
/// listening socket is called its *backlog*.
///
/// `TcpListener::bind` creates a backlog of only 128 connections. But many clients can connect at
/// the same moment, for example after a restart of a master. If the backlog is full, the kernel
/// ignores a new connection, and the client tries again only after a second.
pub fn enlarge_backlog(listener: &TcpListener) {
    // Calling `listen` on a socket that is already listening changes only its backlog.
    if let Err(error) = socket2::SockRef::from(listener).listen(BACKLOG.into()) {
        tracing::warn!(
            %error,
            "cannot enlarge the backlog of a listening socket, so some connections may fail if \
             many clients connect at once"
        );
    }
}

/// A server's listening socket, and an optional second socket with the same port at another
/// address.
#[derive(Debug)]
pub struct Listeners(TcpListener, Option<TcpListener>);

impl From<TcpListener> for Listeners {
    fn from(listener: TcpListener) -> Self {
        enlarge_backlog(&listener);
        Self(listener, None)
    }
}

impl Listeners {
    /// Returns the listening socket `first`, together with a second socket on the same port at the
    /// machine's `private` IP address. No second socket is opened if `first` already listens on
    /// that address or on all addresses.
    ///
    /// If the second socket cannot be opened, the failure is only logged. The reason is that
    /// several servers on one machine may use the same port, and differ only in their addresses.
    pub fn with_private(first: TcpListener, private: IpAddr) -> Self {
        enlarge_backlog(&first);

        let excludes_private =
            |bound: &SocketAddr| !bound.ip().is_unspecified() && bound.ip() != private;
        let Some(bound) = first.local_addr().ok().filter(excludes_private) else {
            return Self(first, None);
        };
        let address = SocketAddr::new(private, bound.port());
        let warn = |error: &io::Error| {
            tracing::warn!(
                %address,
                %error,
                "cannot listen for this machine's own pods, so they cannot connect to this server \
                 at the machine's private address"
            );
        };
        let second = bind_listener(address).inspect_err(warn).ok();
        Self(first, second)
    }

    /// Accepts the next connection on either socket. This method is cancel-safe.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let Some(second) = &self.1 else { return self.0.accept().await };
        tokio::select! {
            accepted = self.0.accept() => accepted,
            accepted = second.accept() => accepted,
        }
    }

    /// Returns the server's first listening socket, followed by its second socket if it has one.
    pub fn into_sockets(self) -> impl Iterator<Item = TcpListener> {
        std::iter::once(self.0).chain(self.1)
    }
}

fn bind_listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
    socket.set_reuseaddr(true)?;
    #[cfg(target_os = "linux")]
    if address.is_ipv6() {
        // No interface has this address, and only a route makes it local. Binding to it therefore
        // needs the option `IPV6_FREEBIND`.
        socket2::SockRef::from(&socket).set_freebind_v6(true)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG.into())
}
