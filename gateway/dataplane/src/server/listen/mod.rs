//! Listening sockets: opens and closes them to match the table, and accepts connections.

mod admission;
mod connection;
mod handover;
mod linger;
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
use skiff_panics::{Work, guard};
use socket2::{Domain, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::Shared;
use crate::table::{Port, Protocol, Socket, Table};

/// Separate from the limit for clients, so that a flood of either spares the other.
const MAX_ADMIN_CONNECTIONS: usize = 8192;

#[derive(Default)]
pub(super) struct Sockets(HashMap<Key, Open>);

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
    stop: CancellationToken,
    /// Disconnects when the socket is closed.
    closed_rx: mpsc::Receiver<()>,
}

/// The purpose of a socket.
#[derive(Clone)]
pub(super) enum Role {
    Traffic(watch::Receiver<Arc<Port>>),
    Admin,
}

impl Sockets {
    pub(super) fn apply(
        &mut self,
        shared: &Arc<Shared>,
        table: &Table,
    ) -> Vec<io::Result<SocketAddr>> {
        let mut desired: HashSet<Key> = table.sockets.iter().map(key).collect();
        for (_, open) in self.0.extract_if(|key, _| !desired.contains(key)) {
            open.stop.cancel();
            // A new socket may need the port.
            let _ = open.closed_rx.recv_timeout(Duration::from_secs(1));
        }
        let ensure = |socket: &Socket| {
            let key = desired.take(&key(socket)).ok_or(io::ErrorKind::AddrInUse)?;
            match self.0.entry(key) {
                Entry::Vacant(entry) => Ok(entry.insert(open(shared, socket)?).address),
                Entry::Occupied(entry) => {
                    entry.get().port_tx.send_replace(socket.port.clone());
                    Ok(entry.get().address)
                }
            }
        };
        table.sockets.iter().map(ensure).collect()
    }
}

pub(super) fn serve_admin(shared: &Arc<Shared>, bind: SocketAddr) -> io::Result<SocketAddr> {
    let _runtime = shared.workers[0].enter();
    let secret = shared.options.handover_secret.as_deref();
    let (socket, offering) = handover::bind_or_take(secret, (bind, false), || listen(bind))?;
    let listener = register(socket)?;
    let address = listener.get_ref().local_addr()?;
    tokio::spawn(accept(shared.clone(), listener, Role::Admin, CancellationToken::new()));
    tokio::spawn(offering);
    Ok(address)
}

fn key(socket: &Socket) -> Key {
    let udp = matches!(socket.port.protocol, Protocol::Udp(_));
    Key { bind: socket.bind, udp, name: (socket.bind.port() == 0).then(|| socket.name.clone()) }
}

fn open(shared: &Arc<Shared>, socket: &Socket) -> io::Result<Open> {
    use futures::FutureExt;

    let _runtime = shared.workers[0].enter();
    let (port_tx, port_rx) = watch::channel(socket.port.clone());
    let (closed_tx, closed_rx) = mpsc::channel();
    let stop = CancellationToken::new();
    let (Key { bind, udp, .. }, secret) = (key(socket), shared.options.handover_secret.as_deref());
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
    tokio::spawn(async move {
        futures::future::select(serve, offering.boxed()).await;
        drop(closed_tx);
    });
    Ok(Open { address, port_tx, stop, closed_rx })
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
        Role::Traffic(_) => (shared.admission.clone(), shared.tasks.clone()),
        Role::Admin => (Admission::new(MAX_ADMIN_CONNECTIONS), Default::default()),
    };
    let mut workers = shared.workers.iter().cycle();
    let mut dispatch = |(stream, client): (TcpStream, SocketAddr)| {
        if let (Some(ticket), Some(worker)) =
            (admission.admit(client.ip().to_canonical()), workers.next())
        {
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
