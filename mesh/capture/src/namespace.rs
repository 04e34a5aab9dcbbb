//! Makes sockets in a pod's network namespace.
//!
//! A socket stays in the namespace in which it was created, so a thread enters only for that
//! one call.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpSocket;
use tokio::sync::oneshot;

use crate::ports::HOLD_SOCKET_PREFIX;
use crate::rules::{MESH_TTL, PROXY_MARK};

/// A pod's network namespace. It lasts as long as any clone.
#[derive(Debug, Clone)]
pub struct Namespace(pub(crate) Arc<File>);

impl Namespace {
    /// Opens a file such as `/proc/PID/ns/net`.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(Arc::new(File::open(path)?)))
    }

    /// A socket for a connection in the pod's name, which is not captured again. With
    /// `is_mutual`, its time to live tells the destination to expect a ClientHello.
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

    /// A socket for a connection to the pod's application, which sees `client` as its peer.
    pub fn inbound(&self, client: IpAddr) -> io::Result<TcpSocket> {
        let from = SocketAddr::new(client.to_canonical(), 0);
        let socket = self.new_tcp_socket(from)?;
        // Both options also apply to IPv6. A port that `bind` chose would be lost to all of the
        // pod's own connections.
        setsockopt(&socket, sockopt::IpTransparent, &true)?;
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
        // After five silent days conntrack would forget it, and replies would leave in plain.
        socket.set_keepalive(true)?;
        socket.bind(&from.into())?;
        Ok(TcpSocket::from_std_stream(socket.into()))
    }

    /// Shows the agent that the process has bytes of this pod in memory, until the result is
    /// dropped. The sign is an abstract Unix socket, so it also ends with the process.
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

    /// Runs `work` on a thread of its own in the namespace. Child processes inherit it.
    pub(crate) async fn run_inside<T: Send + 'static>(
        &self,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let (output_tx, output_rx) = oneshot::channel();
        self.run_boxed_inside(Box::pin(async { drop(output_tx.send(work.await)) })).await?;
        output_rx.await.map_err(io::Error::other)?
    }

    /// The part of [`Self::run`] that is compiled once, not for each caller.
    async fn run_boxed_inside(
        &self,
        work: Pin<Box<dyn Future<Output = ()> + Send>>,
    ) -> io::Result<()> {
        let namespace = self.clone();
        let enter_and_work = move || {
            let _entered = namespace.enter()?;
            tokio::runtime::Handle::current().block_on(work);
            Ok(())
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

/// Returns the thread to its own namespace when dropped.
struct EnteredNamespace {
    original_namespace: File,
}

impl Drop for EnteredNamespace {
    fn drop(&mut self) {
        if let Err(error) = setns(&self.original_namespace, CloneFlags::CLONE_NEWNET) {
            // A panic would be caught, and the thread would go on to work inside the pod.
            tracing::error!(%error, "cannot leave a pod's network namespace");
            std::process::abort();
        }
    }
}
