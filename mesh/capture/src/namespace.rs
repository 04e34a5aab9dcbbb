//! Creates sockets in a pod's network namespace.
//!
//! A socket always belongs to the namespace in which it was created. A thread therefore enters the
//! pod's namespace only for the system call that creates the socket.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpSocket;

use crate::ports::HOLD_SOCKET_PREFIX;
use crate::rules::{MESH_TTL, PROXY_MARK};

/// A handle to a pod's network namespace. The namespace exists as long as any clone of the handle
/// does.
#[derive(Debug, Clone)]
pub struct Namespace(pub(crate) Arc<File>);

impl Namespace {
    /// Opens a network namespace by the path of its file, such as `/proc/PID/ns/net`.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(Arc::new(File::open(path)?)))
    }

    /// Creates a socket that the mesh proxy uses to connect to `to` on behalf of the pod. The
    /// socket has a packet mark, so that the pod's nftables rules do not redirect its connection
    /// back to the proxy.
    ///
    /// If `is_mutual` is true, the socket gets a special IP time to live, which tells the
    /// destination to expect a TLS ClientHello.
    pub fn outbound(&self, to: SocketAddr, is_mutual: bool) -> io::Result<TcpSocket> {
        let socket = self.new_tcp_socket(to)?;
        socket.set_mark(PROXY_MARK)?;
        if is_mutual && to.is_ipv4() {
            socket.set_ttl_v4(MESH_TTL)?;
        } else if is_mutual {
            socket.set_unicast_hops_v6(MESH_TTL)?;
        }
        Ok(TcpSocket::from_std_stream(socket.into()))
    }

    /// Creates a socket that the mesh proxy uses to connect to the pod's application. The
    /// application sees `client` as the source address.
    pub fn inbound(&self, client: IpAddr) -> io::Result<TcpSocket> {
        let from = SocketAddr::new(client.to_canonical(), 0);
        let socket = self.new_tcp_socket(from)?;
        // `IP_TRANSPARENT` lets the socket use the client's address as its source.
        // `IP_BIND_ADDRESS_NO_PORT` delays the choice of a port until `connect`. If `bind` chose
        // the port, none of the pod's own connections could use that port. These two options also
        // work for IPv6.
        setsockopt(&socket, sockopt::IpTransparent, &true)?;
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
        // The application sends its replies to the client's address, and only the conntrack entry
        // diverts them to the proxy for encryption. Conntrack deletes an entry after five days
        // without traffic. Turn on TCP keep-alive to prevent that.
        socket.set_keepalive(true)?;
        socket.bind(&from.into())?;
        Ok(TcpSocket::from_std_stream(socket.into()))
    }

    /// Signals to the agent that the mesh proxy still has bytes of this pod in memory. The signal
    /// lasts until the returned descriptor is dropped.
    ///
    /// The signal is an abstract Unix socket, so it also disappears if the proxy exits.
    pub fn hold(&self) -> io::Result<std::os::fd::OwnedFd> {
        let _entered = self.enter()?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&socket2::SockAddr::unix(format!(
            "\0{HOLD_SOCKET_PREFIX}{}",
            socket.cookie()?
        ))?)?;
        Ok(socket.into())
    }

    pub(crate) fn new_tcp_socket(&self, family_address: SocketAddr) -> io::Result<Socket> {
        let _entered = self.enter()?;
        Socket::new(Domain::for_address(family_address), Type::STREAM.nonblocking(), None)
    }

    /// Runs `work` on a separate thread that has entered this network namespace. Child processes of
    /// `work` inherit the namespace.
    pub(crate) async fn run_in_network_namespace<T: Send + 'static>(
        &self,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let namespace = self.clone();
        let enter_and_work = move || {
            let _entered = namespace.enter()?;
            tokio::runtime::Handle::current().block_on(work)
        };
        tokio::task::spawn_blocking(enter_and_work).await?
    }

    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        match (self.0.metadata(), other.0.metadata()) {
            (Ok(metadata), Ok(other_metadata)) => metadata.ino() == other_metadata.ino(),
            _ => false,
        }
    }

    fn enter(&self) -> io::Result<EnteredNamespace> {
        let original_namespace = File::open("/proc/thread-self/ns/net")?;
        setns(&self.0, CloneFlags::CLONE_NEWNET)?;
        Ok(EnteredNamespace { original_namespace })
    }
}

/// Moves the thread back to its original network namespace when it is dropped.
struct EnteredNamespace {
    original_namespace: File,
}

impl Drop for EnteredNamespace {
    fn drop(&mut self) {
        if let Err(error) = setns(&self.original_namespace, CloneFlags::CLONE_NEWNET) {
            // Abort instead of panicking. A panic would be caught, and the thread would then do
            // other work inside the pod's network namespace.
            tracing::error!(%error, "cannot leave a pod's network namespace");
            std::process::abort();
        }
    }
}
