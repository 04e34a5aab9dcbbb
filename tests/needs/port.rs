//! Reserves TCP ports for test servers that cannot be given port 0, such as etcd.

use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

/// A reserved TCP port. The kernel assigns the port to no other socket while this value exists.
///
/// If a port is bound and closed again, a parallel test can take it before the intended server
/// starts. A reserved port stays bound, but does not listen, so connections are refused. A server
/// with `SO_REUSEADDR`, which is the default in Rust and Go, can listen on the port, even after a
/// restart.
pub struct Port {
    /// The port number.
    pub number: u16,
    _bound: Socket,
}

impl Port {
    /// Reserves a port on all IPv4 addresses.
    pub fn reserve() -> Self {
        let bound = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        bound.set_reuse_address(true).expect("SO_REUSEADDR");
        bound.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)).into()).expect("a free port");
        let address = bound.local_addr().ok().and_then(|address| address.as_socket());
        Self { number: address.expect("an address").port(), _bound: bound }
    }

    /// Returns the loopback address with this port.
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.number).into()
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_reserved_port_is_closed_and_goes_only_to_its_server() {
        let ports: Vec<_> = (0..200).map(|_| Port::reserve()).collect();
        for _ in 0..2000 {
            let other = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
            assert!(ports.iter().all(|port| port.address() != other), "{other}");
        }
        TcpStream::connect(ports[0].address()).unwrap_err();
        let _server = TcpListener::bind(ports[0].address()).unwrap();
        TcpStream::connect(ports[0].address()).unwrap();
    }
}
