//! Opens and closes listening sockets so that they match the routing table, and accepts connections
//! on them.

mod admission;
mod connection;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod handover;
mod hop;
mod http1;
mod http2;
mod linger;
mod proxy_protocol;
mod request_lines;
mod role;
mod stream;
mod udp;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, mpsc};
use std::time::Duration;

pub(super) use admission::ConnectionLimiter;
pub(super) use connection::{ActiveRequest, Connection};
use futures::FutureExt;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use hop::fuzzing as hop_fuzzing;
pub use hop::{Hop, NotServed, Side};
pub(super) use hop::{InFlightTraffic, MeshProxyListener};
pub(super) use role::ConnectionConfig;
use role::SocketRole;
use skiff_util::panics::{Work, guard};
use socket2::{Domain, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::StateSharedByWorkers;
use crate::table::{Port, Protocol, Socket, Table};

/// The connection limit of the admin port. It is separate from the limit for clients, so that a
/// flood of one kind of connection does not block the other kind.
const MAX_ADMIN_CONNECTIONS: usize = 8192;

/// Receives the newest configuration of a listening socket.
pub(super) type PortRx = watch::Receiver<Arc<Port>>;

/// All listening sockets except the admin port. Dropping this value closes them.
#[derive(Default)]
pub(super) struct ListeningSockets {
    open: HashMap<SocketKey, OpenSocket>,
    /// The port numbers of removed sockets that a worker thread has not closed yet. Each channel
    /// disconnects when its socket is closed.
    closing: Vec<(u16, mpsc::Receiver<()>)>,
    /// Stops the sockets that were passed to `Proxy::serve`, even if the caller still has their
    /// `Serving` handles.
    stop: CancellationToken,
}

/// A handle to a socket that accepts connections. Dropping the handle stops listening, and closes
/// the socket's connections gracefully.
pub struct Serving {
    _stop: DropGuard,
}

#[derive(PartialEq, Eq, Hash)]
struct SocketKey {
    bind: SocketAddr,
    udp: bool,
    /// The socket's name, which is set only for port 0. The kernel chooses the port of such
    /// sockets, so the name distinguishes them.
    name: Option<String>,
}

struct OpenSocket {
    address: SocketAddr,
    port_tx: watch::Sender<Arc<Port>>,
    _stop: DropGuard,
    /// This channel disconnects when the socket has been closed.
    closed_rx: mpsc::Receiver<()>,
}

impl Drop for ListeningSockets {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl ListeningSockets {
    pub(super) fn apply_table(
        &mut self,
        shared: &Arc<StateSharedByWorkers>,
        table: &Table,
    ) -> Vec<io::Result<SocketAddr>> {
        let mut desired: HashSet<SocketKey> = table.sockets.iter().map(socket_key).collect();
        self.closing
            .retain(|(_, closed_rx)| closed_rx.try_recv() == Err(mpsc::TryRecvError::Empty));
        let removed = self.open.extract_if(|key, _| !desired.contains(key));
        self.closing.extend(removed.map(|(_, open)| (open.address.port(), open.closed_rx)));
        let ensure_open = |socket: &Socket| {
            let key = desired.take(&socket_key(socket)).ok_or(io::ErrorKind::AddrInUse)?;
            match self.open.entry(key) {
                Entry::Vacant(entry) => {
                    // Wait for a removed socket to close only if the new socket needs the same
                    // port.
                    let same_port =
                        self.closing.extract_if(.., |(port, _)| *port == socket.bind.port());
                    for (_, closed_rx) in same_port {
                        let _ = closed_rx.recv_timeout(Duration::from_secs(1));
                    }
                    Ok(entry.insert(open_listening_socket(shared, socket)?).address)
                }
                Entry::Occupied(entry) => {
                    entry.get().port_tx.send_replace(socket.port.clone());
                    Ok(entry.get().address)
                }
            }
        };
        table.sockets.iter().map(ensure_open).collect()
    }

    pub(super) fn serve_mesh_proxy_socket(
        &self,
        shared: &Arc<StateSharedByWorkers>,
        socket: socket2::Socket,
        listener: MeshProxyListener,
    ) -> io::Result<Serving> {
        let _runtime = shared.workers[0].enter();
        socket.set_nonblocking(true)?;
        match listener.side {
            Side::Outbound => crate::socket::set_tcp_options(&socket)?,
            Side::Inbound { .. } => crate::socket::set_cluster_tcp_options(&socket)?,
        }
        let role = SocketRole::Hop(listener);
        let stop = self.stop.child_token();
        shared.tasks.spawn(
            accept_connections(shared.clone(), register_with_runtime(socket)?, role, stop.clone())
                .boxed(),
        );
        Ok(Serving { _stop: stop.drop_guard() })
    }
}

pub(super) fn open_admin_port(
    shared: &Arc<StateSharedByWorkers>,
    bind: SocketAddr,
) -> io::Result<SocketAddr> {
    let _runtime = shared.workers[0].enter();
    let secret = shared.options.handover_secret.as_deref();
    let (socket, offering) =
        handover::bind_or_take_over_socket(secret, (bind, false), || listen_tcp(bind))?;
    let listener = register_with_runtime(socket)?;
    let address = listener.get_ref().local_addr()?;
    tokio::spawn(
        accept_connections(shared.clone(), listener, SocketRole::Admin, CancellationToken::new())
            .boxed(),
    );
    tokio::spawn(offering.boxed());
    Ok(address)
}

fn socket_key(socket: &Socket) -> SocketKey {
    let udp = matches!(socket.port.protocol, Protocol::Udp(_));
    SocketKey {
        bind: socket.bind,
        udp,
        name: (socket.bind.port() == 0).then(|| socket.name.clone()),
    }
}

fn open_listening_socket(
    shared: &Arc<StateSharedByWorkers>,
    socket: &Socket,
) -> io::Result<OpenSocket> {
    let _runtime = shared.workers[0].enter();
    let (port_tx, port_rx) = watch::channel(socket.port.clone());
    let (closed_tx, closed_rx) = mpsc::channel();
    let stop = CancellationToken::new();
    let SocketKey { bind, udp, .. } = socket_key(socket);
    let secret = shared.options.handover_secret.as_deref();
    let bind_anew = || if udp { bind_udp(bind) } else { listen_tcp(bind) };
    let (socket, offering) = handover::bind_or_take_over_socket(secret, (bind, udp), bind_anew)?;
    let (address, serve) = if udp {
        let udp = std::net::UdpSocket::from(socket);
        (
            udp.local_addr()?,
            udp::serve_udp_socket(shared.clone(), udp.try_into()?, port_rx, stop.clone()).boxed(),
        )
    } else {
        let listener = register_with_runtime(socket)?;
        (
            listener.get_ref().local_addr()?,
            accept_connections(
                shared.clone(),
                listener,
                SocketRole::Traffic(port_rx),
                stop.clone(),
            )
            .boxed(),
        )
    };
    let serving = async move {
        futures::future::select(serve, offering.boxed()).await;
        drop(closed_tx);
    };
    shared.tasks.spawn(serving.boxed());
    Ok(OpenSocket { address, port_tx, _stop: stop.drop_guard(), closed_rx })
}

/// A TCP listener. Tokio's listener is not used, because it would register each connection with the
/// runtime of the accepting thread instead of the chosen worker thread.
type Listener = AsyncFd<std::net::TcpListener>;

/// Creates an unbound socket that serves only the IP family of `address`. The other IP family has a
/// separate socket.
fn new_unbound_socket(address: SocketAddr, of_type: Type) -> io::Result<socket2::Socket> {
    let socket = socket2::Socket::new(Domain::for_address(address), of_type.nonblocking(), None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    Ok(socket)
}

fn bind_udp(bind: SocketAddr) -> io::Result<socket2::Socket> {
    let socket = new_unbound_socket(bind, Type::DGRAM)?;
    socket.bind(&bind.into())?;
    Ok(socket)
}

fn listen_tcp(bind: SocketAddr) -> io::Result<socket2::Socket> {
    let socket = new_unbound_socket(bind, Type::STREAM)?;
    socket.set_reuse_address(true)?;
    // Accepted connections inherit the TCP options of the listening socket.
    crate::socket::set_tcp_options(&socket)?;
    socket.bind(&bind.into())?;
    socket.listen(4096)?;
    Ok(socket)
}

fn register_with_runtime(socket: socket2::Socket) -> io::Result<Listener> {
    // SAFETY: the listener owns its file descriptor, and the descriptor is never replaced or closed
    // while it is registered.
    Ok(unsafe { AsyncFd::register(socket.into()) }?)
}

async fn accept_connections(
    shared: Arc<StateSharedByWorkers>,
    listener: Listener,
    role: SocketRole,
    stop: CancellationToken,
) {
    let (limiter, tasks) = match role {
        SocketRole::Traffic(_) | SocketRole::Hop(_) => {
            (shared.connection_limiter.clone(), shared.tasks.clone())
        }
        SocketRole::Admin => (ConnectionLimiter::new(MAX_ADMIN_CONNECTIONS), Default::default()),
    };
    let mut workers = shared.workers.iter().cycle();
    let mut dispatch = |(stream, client): (TcpStream, SocketAddr)| {
        let address = client.ip().to_canonical();
        let is_proxy = shared.edge.read().is_trusted_proxy(address);
        let permit = limiter.try_admit(address, is_proxy);
        let worker = workers.next();
        if let Some(permit) = permit
            && let Some(worker) = worker
        {
            let connection =
                Connection::new(shared.clone(), role.clone(), permit, stop.child_token());
            let name = move || format!("connection of {client}");
            let serving =
                guard(Work::Connection, name, stream::serve_tcp_connection(connection, stream));
            tasks.spawn_on(serving, worker);
        }
    };
    while let Some(accepted) = stop
        .run_until_cancelled(listener.async_io(Interest::READABLE, |socket| socket.accept()))
        .await
    {
        match accepted {
            Ok(accepted) => dispatch(accepted),
            Err(err) if err.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(err) => {
                tracing::warn!(error = %err, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        tokio::task::consume_budget().await;
    }
    // Closing the socket would reset the connections that wait in its backlog, so accept them
    // first.
    std::iter::from_fn(|| listener.get_ref().accept().ok()).take(4096).for_each(dispatch);
}
