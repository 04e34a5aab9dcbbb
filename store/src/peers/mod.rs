//! Defines the transport that carries messages between members. One implementation uses TLS, and
//! another works in memory for tests.
//!
//! A transport may lose messages, but it never alters them. It has one ordered stream with a
//! bounded queue for each peer. Messages that do not fit into the queue are lost, and Raft sends
//! them again.

pub(crate) mod address_book;
pub(crate) mod memory;
pub(crate) mod stream;

use tokio::sync::mpsc::WeakSender;

use crate::members::Members;
use crate::messages::peer::PeerMessage;
use crate::messages::request::Request;

/// Carries messages to other members.
pub(crate) trait Transport: Send + Sync {
    /// Starts the transport for the member with the id `member`. Messages from other members are
    /// delivered to `requests`.
    fn start(&self, member: u64, requests: WeakSender<Request>);

    /// Sends a message to member `to`. The message may be lost, but the call never blocks.
    fn send(&self, to: u64, message: PeerMessage);

    /// Updates the list of the Raft group's members and their addresses. Messages can then be sent
    /// to these members.
    fn update_members(&self, members: &Members);
}

/// The transport for a store that has no peers. It drops all messages.
pub(crate) struct NoPeersTransport;

impl Transport for NoPeersTransport {
    fn start(&self, _: u64, _: WeakSender<Request>) {}

    fn send(&self, to: u64, _: PeerMessage) {
        tracing::debug!(
            to,
            "dropping a message to another member, because this store has no peers configured"
        );
    }

    fn update_members(&self, _: &Members) {}
}
