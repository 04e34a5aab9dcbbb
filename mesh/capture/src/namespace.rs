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

use crate::ports::HOLD;
use crate::rules::{MESH_TTL, OWN_MARK};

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
        let socket = self.socket(to)?;
        socket.set_mark(OWN_MARK)?;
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
        let socket = self.socket(from)?;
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
        let _visit = self.enter()?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&socket2::SockAddr::unix(format!("\0{HOLD}{}", socket.cookie()?))?)?;
        Ok(socket.into())
    }

    pub(crate) fn socket(&self, like: SocketAddr) -> io::Result<Socket> {
        let _visit = self.enter()?;
        Socket::new(Domain::for_address(like), Type::STREAM.nonblocking(), None)
    }

    /// Runs `work` on a thread of its own in the namespace. Child processes inherit it.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let (output_tx, output_rx) = oneshot::channel();
        self.run_boxed(Box::pin(async { drop(output_tx.send(work.await)) })).await?;
        output_rx.await.map_err(io::Error::other)?
    }

    /// The part of [`Self::run`] that is compiled once, not for each caller.
    async fn run_boxed(&self, work: Pin<Box<dyn Future<Output = ()> + Send>>) -> io::Result<()> {
        let namespace = self.clone();
        let inside = move || {
            let _visit = namespace.enter()?;
            tokio::runtime::Handle::current().block_on(work);
            Ok(())
        };
        tokio::task::spawn_blocking(inside).await?
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        matches!((self.0.metadata(), other.0.metadata()), (Ok(a), Ok(b)) if a.ino() == b.ino())
    }

    fn enter(&self) -> io::Result<Visit> {
        let home = File::open("/proc/thread-self/ns/net")?;
        setns(&self.0, CloneFlags::CLONE_NEWNET)?;
        Ok(Visit { home })
    }
}

/// Returns the thread to its own namespace when dropped.
struct Visit {
    home: File,
}

impl Drop for Visit {
    fn drop(&mut self) {
        if let Err(error) = setns(&self.home, CloneFlags::CLONE_NEWNET) {
            // A panic would be caught, and the thread would go on to work inside the pod.
            tracing::error!(%error, "cannot leave a pod's network namespace");
            std::process::abort();
        }
    }
}
