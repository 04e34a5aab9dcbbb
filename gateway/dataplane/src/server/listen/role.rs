//! The purposes of sockets, and the configuration that each gives its connections.

use std::sync::Arc;

use super::{HopListener, PortRx};
use crate::request::Peer;
use crate::table::{Destination, Port};

#[derive(Clone)]
pub(super) enum SocketRole {
    Traffic(PortRx),
    Hop(HopListener),
    Admin,
}

pub(crate) enum ConnectionConfig {
    Port(Arc<Port>),
    Destination(Arc<Destination>),
}

impl ConnectionConfig {
    /// The port that the client has dialled.
    pub(crate) fn port_number(&self, peer: &Peer) -> u16 {
        match self {
            Self::Port(port) => port.number,
            Self::Destination(_) => peer.destination.map_or(0, |address| address.port()),
        }
    }
}
