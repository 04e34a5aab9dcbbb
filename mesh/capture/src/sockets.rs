//! Listeners in a pod's network namespace, to which the rules redirect.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::ops::Range;

use skiff_ip::Family;

use crate::{Namespace, PodInfo, Role};

/// Candidates for listeners. The kernel would choose from 32768 to 60999, where applications
/// listen too, as gRPC does on 50051.
pub const LISTENER_PORTS: Range<u16> = 61_871..62_000;
/// Connections that wait while no process accepts. Further clients repeat their SYN.
const BACKLOG: i32 = 4096;

/// The namespace and listeners of one member.
#[derive(Debug)]
pub struct Sockets {
    /// Identifies these listeners on the node.
    pub id: u64,
    /// The pod's network namespace.
    pub namespace: Namespace,
    /// One for each role and IP family.
    pub listeners: Vec<Listener>,
}

/// A non-blocking listener that several processes share.
#[derive(Debug)]
pub struct Listener {
    /// The connections that it gets.
    pub role: Role,
    /// The socket.
    pub socket: TcpListener,
}

impl Sockets {
    /// Binds ports that the pod neither uses nor declares.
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
        // Accepted sockets inherit it. Conntrack forgets a redirection after five silent days.
        socket.set_keepalive(true)?;
        match socket.bind(&address.into()).and_then(|()| socket.listen(BACKLOG)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            bound => return bound.map(|()| socket.into()),
        }
    }
    Err(io::Error::other(format!(
        "the pod leaves none of the ports {LISTENER_PORTS:?} to the mesh"
    )))
}
