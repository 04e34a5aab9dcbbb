//! The mesh proxy's listening sockets in a pod's network namespace. The pod's nftables rules
//! redirect its connections to these sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::ops::Range;

use skiff_util::ip::Family;

use crate::{Namespace, PodInfo, Role};

/// The ports that the mesh's listening sockets in a pod may use.
///
/// The kernel is not asked to pick a free port, because it would pick one from 32768 to 60999. An
/// application may need such a port later, such as 50051 for gRPC.
pub const LISTENER_PORTS: Range<u16> = 61_871..62_000;
/// The maximum number of connections that can wait in a listener while no mesh proxy accepts them.
/// Further clients have to retransmit their SYN.
const BACKLOG: i32 = 4096;

/// The network namespace and the listeners of one mesh member.
#[derive(Debug)]
pub struct Sockets {
    /// A number that identifies the mesh's listening sockets of one pod, and is unique on the node.
    /// It is the inode of the first socket.
    pub id: u64,
    /// The pod's network namespace.
    pub namespace: Namespace,
    /// One listener for each combination of role and IP family.
    pub listeners: Vec<Listener>,
}

/// A non-blocking TCP listener that the agent and the mesh proxies share.
#[derive(Debug)]
pub struct Listener {
    /// Says whether this socket receives the pod's outgoing connections, incoming connections from
    /// the mesh, or other incoming connections.
    pub role: Role,
    /// The listening socket.
    pub socket: TcpListener,
}

impl Sockets {
    /// Binds the pod's mesh listeners, on ports that the pod neither uses nor declares.
    pub(crate) fn bind(namespace: Namespace, pod: &PodInfo) -> io::Result<Self> {
        let mut listeners = Vec::new();
        for &pod_ip in &pod.addresses {
            let loopback =
                Family::of(pod_ip).pick(Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into());
            for (role, ip) in
                [(Role::Outbound, loopback), (Role::Mesh, pod_ip), (Role::Plain, pod_ip)]
            {
                listeners
                    .push(Listener { role, socket: listen_on_free_port(&namespace, ip, pod)? });
            }
        }
        let first = listeners.first().ok_or_else(|| io::Error::other("the pod has no address"))?;
        Ok(Self { id: rustix::fs::fstat(&first.socket)?.st_ino, namespace, listeners })
    }

    pub(crate) fn listener_addresses(&self) -> io::Result<Vec<(Role, SocketAddr)>> {
        self.listeners
            .iter()
            .map(|listener| Ok((listener.role, listener.socket.local_addr()?)))
            .collect()
    }
}

impl PartialEq for Sockets {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

fn listen_on_free_port(
    namespace: &Namespace,
    ip: IpAddr,
    pod: &PodInfo,
) -> io::Result<TcpListener> {
    let is_undeclared = |port: &u16| pod.ports.iter().all(|(_, declared)| declared != port);
    for port in LISTENER_PORTS.filter(is_undeclared) {
        let address = SocketAddr::new(ip, port);
        let socket = namespace.new_tcp_socket(address)?;
        socket.set_reuse_address(true)?;
        // Turn on TCP keep-alive, which accepted sockets inherit. Without it, conntrack would
        // forget after five idle days that a connection was redirected to this listener.
        socket.set_keepalive(true)?;
        match socket.bind(&address.into()).and_then(|()| socket.listen(BACKLOG)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            bound => return bound.map(|()| socket.into()),
        }
    }
    Err(io::Error::other(format!(
        "cannot bind a listener for the mesh, because the pod uses or declares all of the ports \
         {LISTENER_PORTS:?}; the mesh needs some unused ports in this range"
    )))
}
