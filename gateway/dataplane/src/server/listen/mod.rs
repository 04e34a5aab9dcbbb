//! Listening sockets: opens and closes them to match the table, and accepts connections.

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

pub(super) use admission::Admission;
pub(super) use connection::{Busy, Connection};
use futures::FutureExt;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use hop::fuzzing as hop_fuzzing;
pub use hop::{Hop, Side};
pub(super) use hop::{HopListener, InFlight};
pub(super) use role::Config;
use role::Role;
use skiff_panics::{Work, guard};
use socket2::{Domain, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Shared;
use crate::table::{Port, Protocol, Socket, Table};

/// Separate from the limit for clients, so that a flood of either spares the other.
const MAX_ADMIN_CONNECTIONS: usize = 8192;

/// The newest configuration of a socket.
pub(super) type PortRx = watch::Receiver<Arc<Port>>;

/// All sockets but the admin port. Dropping this closes them.
#[derive(Default)]
pub(super) struct Sockets {
    open: HashMap<Key, Open>,
    /// The ports that a worker has yet to free.
    closing: Vec<(u16, mpsc::Receiver<()>)>,
    /// Also reaches the sockets that callers hold.
    stop: CancellationToken,
}

/// A socket in service. Dropping it stops listening and closes its connections gracefully.
pub struct Serving {
    _stop: DropGuard,
}

#[derive(PartialEq, Eq, Hash)]
struct Key {
    bind: SocketAddr,
    udp: bool,
    /// Distinguishes sockets whose port the kernel picks.
    name: Option<String>,
}

struct Open {
    address: SocketAddr,
    port_tx: watch::Sender<Arc<Port>>,
    _stop: DropGuard,
    /// Disconnects when the socket is closed.
    closed_rx: mpsc::Receiver<()>,
}

impl Drop for Sockets {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Sockets {
    pub(super) fn apply(
        &mut self,
        shared: &Arc<Shared>,
        table: &Table,
    ) -> Vec<io::Result<SocketAddr>> {
        let mut desired: HashSet<Key> = table.sockets.iter().map(key).collect();
        self.closing
            .retain(|(_, closed_rx)| closed_rx.try_recv() == Err(mpsc::TryRecvError::Empty));
        let removed = self.open.extract_if(|key, _| !desired.contains(key));
        self.closing.extend(removed.map(|(_, open)| (open.address.port(), open.closed_rx)));
        let ensure = |socket: &Socket| {
            let key = desired.take(&key(socket)).ok_or(io::ErrorKind::AddrInUse)?;
            match self.open.entry(key) {
                Entry::Vacant(entry) => {
                    // Only a socket that needs the same port waits for a close.
                    for (_, closed_rx) in
                        self.closing.extract_if(.., |it| it.0 == socket.bind.port())
                    {
                        let _ = closed_rx.recv_timeout(Duration::from_secs(1));
                    }
                    Ok(entry.insert(open(shared, socket)?).address)
                }
                Entry::Occupied(entry) => {
                    entry.get().port_tx.send_replace(socket.port.clone());
                    Ok(entry.get().address)
                }
            }
        };
        table.sockets.iter().map(ensure).collect()
    }

    pub(super) fn adopt(
        &self,
        shared: &Arc<Shared>,
        socket: socket2::Socket,
        listener: HopListener,
    ) -> io::Result<Serving> {
        let _runtime = shared.workers[0].enter();
        socket.set_nonblocking(true)?;
        match listener.side {
            Side::Outbound => crate::socket::tune(&socket)?,
            Side::Inbound { .. } => crate::socket::tune_for_cluster(&socket)?,
        }
        let role = Role::Hop(listener);
        let stop = self.stop.child_token();
        shared.tasks.spawn(accept(shared.clone(), register(socket)?, role, stop.clone()).boxed());
        Ok(Serving { _stop: stop.drop_guard() })
    }
}

pub(super) fn serve_admin(shared: &Arc<Shared>, bind: SocketAddr) -> io::Result<SocketAddr> {
    let _runtime = shared.workers[0].enter();
    let secret = shared.options.handover_secret.as_deref();
    let (socket, offering) = handover::bind_or_take(secret, (bind, false), || listen(bind))?;
    let listener = register(socket)?;
    let address = listener.get_ref().local_addr()?;
    tokio::spawn(accept(shared.clone(), listener, Role::Admin, CancellationToken::new()).boxed());
    tokio::spawn(offering.boxed());
    Ok(address)
}

fn key(socket: &Socket) -> Key {
    let udp = matches!(socket.port.protocol, Protocol::Udp(_));
    Key { bind: socket.bind, udp, name: (socket.bind.port() == 0).then(|| socket.name.clone()) }
}

fn open(shared: &Arc<Shared>, socket: &Socket) -> io::Result<Open> {
    let _runtime = shared.workers[0].enter();
    let (port_tx, port_rx) = watch::channel(socket.port.clone());
    let (closed_tx, closed_rx) = mpsc::channel();
    let stop = CancellationToken::new();
    let Key { bind, udp, .. } = key(socket);
    let secret = shared.options.handover_secret.as_deref();
    let bind_anew = || if udp { bind_udp(bind) } else { listen(bind) };
    let (socket, offering) = handover::bind_or_take(secret, (bind, udp), bind_anew)?;
    let (address, serve) = if udp {
        let udp = std::net::UdpSocket::from(socket);
        (
            udp.local_addr()?,
            udp::serve(shared.clone(), udp.try_into()?, port_rx, stop.clone()).boxed(),
        )
    } else {
        let listener = register(socket)?;
        (
            listener.get_ref().local_addr()?,
            accept(shared.clone(), listener, Role::Traffic(port_rx), stop.clone()).boxed(),
        )
    };
    let serving = async move {
        futures::future::select(serve, offering.boxed()).await;
        drop(closed_tx);
    };
    shared.tasks.spawn(serving.boxed());
    Ok(Open { address, port_tx, _stop: stop.drop_guard(), closed_rx })
}

/// Not Tokio's listener, which would register each connection with the accepting thread.
type Listener = AsyncFd<std::net::TcpListener>;

/// A socket for only the family of `address`: the other one has its own.
fn unbound(address: SocketAddr, of_type: Type) -> io::Result<socket2::Socket> {
    let socket = socket2::Socket::new(Domain::for_address(address), of_type.nonblocking(), None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    Ok(socket)
}

fn bind_udp(bind: SocketAddr) -> io::Result<socket2::Socket> {
    let socket = unbound(bind, Type::DGRAM)?;
    socket.bind(&bind.into())?;
    Ok(socket)
}

fn listen(bind: SocketAddr) -> io::Result<socket2::Socket> {
    let socket = unbound(bind, Type::STREAM)?;
    socket.set_reuse_address(true)?;
    // Accepted connections inherit the options.
    crate::socket::tune(&socket)?;
    socket.bind(&bind.into())?;
    socket.listen(4096)?;
    Ok(socket)
}

fn register(socket: socket2::Socket) -> io::Result<Listener> {
    // SAFETY: the listener owns its descriptor, and is never replaced or closed while registered.
    Ok(unsafe { AsyncFd::register(socket.into()) }?)
}

async fn accept(shared: Arc<Shared>, listener: Listener, role: Role, stop: CancellationToken) {
    let (admission, tasks) = match role {
        Role::Traffic(_) | Role::Hop(_) => (shared.admission.clone(), shared.tasks.clone()),
        Role::Admin => (Admission::new(MAX_ADMIN_CONNECTIONS), Default::default()),
    };
    let mut workers = shared.workers.iter().cycle();
    let mut dispatch = |(stream, client): (TcpStream, SocketAddr)| {
        let address = client.ip().to_canonical();
        let is_proxy = shared.edge.read().trusts(address);
        if let (Some(ticket), Some(worker)) = (admission.admit(address, is_proxy), workers.next()) {
            let connection =
                Connection::new(shared.clone(), role.clone(), ticket, stop.child_token());
            let name = move || format!("connection of {client}");
            let serving = guard(Work::Connection, name, stream::serve(connection, stream));
            tasks.spawn_on(serving, worker);
        }
    };
    while let Some(accepted) =
        stop.run_until_cancelled(listener.async_io(Interest::READABLE, |l| l.accept())).await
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
    // Closing would reset the connections in the backlog.
    std::iter::from_fn(|| listener.get_ref().accept().ok()).take(4096).for_each(dispatch);
}
