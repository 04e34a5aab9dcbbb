//! The purposes of sockets, and the configuration that each gives its connections.

use std::sync::Arc;

use tokio::sync::watch;

use super::{Entrance, PortRx};
use crate::request::Peer;
use crate::table::{Destination, Port};

#[derive(Clone)]
pub(super) enum Role {
    Traffic(PortRx),
    Hop(Entrance),
    Admin,
}

pub(crate) enum Config {
    Port(Arc<Port>),
    Destination(Arc<Destination>),
}

/// Announces another [`Config`].
pub(crate) enum Changes {
    Port(PortRx),
    Destination(watch::Receiver<()>),
}

impl Role {
    /// The result has yet to see every change since the socket was opened.
    pub(super) fn changes(&self) -> Option<Changes> {
        match self {
            Self::Traffic(port_rx) => Some(Changes::Port(port_rx.clone())),
            Self::Hop(entrance) => Some(Changes::Destination(entrance.changes.clone())),
            Self::Admin => None,
        }
    }
}

impl Config {
    /// The port that the client has dialled.
    pub(crate) fn port_number(&self, peer: &Peer) -> u16 {
        match self {
            Self::Port(port) => port.number,
            Self::Destination(_) => peer.destination.map_or(0, |to| to.port()),
        }
    }
}

impl Changes {
    /// Returns `false` when no change can follow.
    pub(crate) async fn next(&mut self) -> bool {
        match self {
            Self::Port(port_rx) => port_rx.changed().await.is_ok(),
            Self::Destination(changes) => changes.changed().await.is_ok(),
        }
    }
}
