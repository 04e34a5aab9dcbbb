//! Transport between members: the interface, an implementation over TLS, and a
//! fake in memory.
//!
//! A transport may lose messages, never alter them. It has one ordered stream
//! per peer with a bounded queue; messages that do not fit are lost, and Raft
//! sends them again.

pub(crate) mod address_book;
pub(crate) mod memory;
pub(crate) mod stream;

use tokio::sync::mpsc::WeakSender;

use crate::members::Members;
use crate::messages::peer::PeerMessage;
use crate::messages::request::Request;

/// Carries messages to other members.
pub(crate) trait Transport: Send + Sync {
    /// Starts the transport of `member`; messages from others go to `requests`.
    fn start(&self, member: u64, requests: WeakSender<Request>);

    /// Sends a message, or loses it. Never blocks.
    fn send(&self, to: u64, message: PeerMessage);

    /// Updates the members and their addresses.
    fn update_members(&self, members: &Members);
}

/// Transport of a group of one, without peers.
pub(crate) struct NoPeersTransport;

impl Transport for NoPeersTransport {
    fn start(&self, _: u64, _: WeakSender<Request>) {}

    fn send(&self, to: u64, _: PeerMessage) {
        tracing::debug!(to, "no transport to another member");
    }

    fn update_members(&self, _: &Members) {}
}
