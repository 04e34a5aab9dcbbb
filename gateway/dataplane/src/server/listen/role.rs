//! Defines what a listening socket is used for: the gateway's traffic, the mesh proxy's traffic or
//! administration. Also defines the routing configuration that an accepted connection gets.

use std::sync::Arc;

use super::{MeshProxyListener, PortRx};
use crate::request::Peer;
use crate::table::{Destination, Port};

#[derive(Clone)]
pub(super) enum SocketRole {
    Traffic(PortRx),
    Hop(MeshProxyListener),
    Admin,
}

pub(crate) enum ConnectionConfig {
    Port(Arc<Port>),
    Destination(Arc<Destination>),
}

impl ConnectionConfig {
    /// Returns the port number that the client connected to.
    pub(crate) fn port_number(&self, peer: &Peer) -> u16 {
        match self {
            Self::Port(port) => port.number,
            Self::Destination(_) => peer.destination.map_or(0, |address| address.port()),
        }
    }
}
