//! Carries messages between members over TLS. A member has one outgoing stream to each peer, and
//! one incoming stream from each peer.
//!
//! A stream begins with a *greeting*, which specifies the group, the sender, the receiver and the
//! sender's address. The messages follow, each prefixed with its length. A stream is opened when
//! the first message is sent, and then stays open. Messages that cannot be sent are dropped,
//! because they would be outdated after an outage anyway. Raft is told that the peer is
//! unreachable.
//!
//! Peers are authenticated by their certificates before a stream reaches this module. The module
//! `address_book` checks their greetings.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skiff_http::TlsStream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::Transport;
use super::address_book::AddressBook;
use crate::members::{Contact, Members};
use crate::messages::peer::PeerMessage;
use crate::messages::request::Request;
use crate::wire::{self, Kind, WireError, put_u64};

/// The number of messages that can wait to be sent to one peer. Further messages are dropped.
const QUEUE_CAPACITY: usize = 1024;

/// The maximum size of a message in bytes. It allows for a full batch of transactions, or a
/// snapshot chunk with one large record.
const MAX_MESSAGE_BYTES: u32 = 64 << 20;

/// The time allowed for a TCP connection to be established, as a multiple of the election timeout.
/// The next constant does the same for the TLS handshake and the greeting.
const CONNECT_TIMEOUT_FACTOR: u32 = 1;
const GREETING_TIMEOUT_FACTOR: u32 = 5;

/// A stream is closed if sent data stays unacknowledged for this many election timeouts. Without
/// this limit, TCP would keep the stream open during a network partition. It would then resume only
/// long after the partition has ended.
const UNACKNOWLEDGED_TIMEOUT_FACTOR: u32 = 2;

/// Pause before the next attempt to reach a peer.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Addresses and TLS settings of a member and its peers.
#[derive(Clone)]
pub struct PeerConfig {
    /// Address and name of this member. Its certificate must be valid for the
    /// host in the address.
    pub contact: Contact,
    /// The TLS settings, with this member's certificate and the CA of all members. The settings
    /// must request the store's peer protocol through ALPN (TLS protocol negotiation).
    pub tls: Arc<rustls::ClientConfig>,
    /// The ids and new addresses of peers that have moved, if the group has not recorded those
    /// addresses yet. An address that a peer announces itself takes precedence.
    pub moved: Vec<(u64, String)>,
}

impl std::fmt::Debug for PeerConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerConfig").field("contact", &self.contact).finish_non_exhaustive()
    }
}

/// The reason why a stream from a peer ended.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The connection broke.
    #[error("the connection to another member broke: {0}")]
    Io(#[from] std::io::Error),
    /// The peer sent data that is not a valid message.
    #[error("another member sent invalid data: {0}")]
    Message(String),
    /// The peer's greeting is meant for a different member or a different group.
    #[error("{0}")]
    Greeting(String),
    /// The same peer has opened a newer stream, or the store has been closed.
    #[error(
        "the stream from another member is not needed any more, because that store member has \
         opened a newer connection or the store was closed"
    )]
    Replaced,
}

/// The first frame on a stream between members. It identifies the group, the sender and the
/// intended receiver.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PeerHandshake {
    pub(crate) group: u64,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// Address and name of the sender.
    pub(crate) contact: Contact,
}

/// Reads the greeting on a stream from a peer, and returns the address at which that peer listens.
pub async fn greeting_address(mut stream: impl AsyncRead + Unpin) -> Option<String> {
    let frame = read_frame(&mut stream).await.ok()?;
    let greeting = PeerHandshake::decode(&frame).ok()?;
    Some(greeting.contact.address)
}

impl PeerHandshake {
    fn encode(&self) -> Vec<u8> {
        wire::frame(Kind::Greeting, |out| {
            [self.group, self.from, self.to].into_iter().for_each(|number| put_u64(out, number));
            self.contact.encode(out);
        })
    }

    fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut reader = wire::verify_frame_and_read_body(Kind::Greeting, bytes)?;
        let group = reader.u64()?;
        let from = reader.u64()?;
        let to = reader.u64()?;
        let contact = Contact::decode(&mut reader)?;
        reader.expect_end()?;
        Ok(Self { group, from, to, contact })
    }
}

/// The transport that connects one member to its peers through TLS streams.
pub(crate) struct TlsPeerTransport {
    config: PeerConfig,
    /// The configured election timeout. The network timeouts are derived from it.
    election_timeout: Duration,
    runtime: Handle,
    state: Mutex<StreamsState>,
}

#[derive(Default)]
struct StreamsState {
    requests: Option<mpsc::WeakSender<Request>>,
    addresses: AddressBook,
    links: HashMap<u64, OutgoingLink>,
    /// One sender for each incoming stream, by the peer's id. Dropping the sender closes the
    /// stream, for example when the same peer opens a newer stream.
    incoming: HashMap<u64, oneshot::Sender<()>>,
}

/// The handle of an outgoing stream, with its message queue. Dropping the handle stops the stream's
/// task.
struct OutgoingLink {
    address: String,
    messages_tx: mpsc::Sender<PeerMessage>,
}

impl TlsPeerTransport {
    pub(crate) fn new(config: PeerConfig, election_timeout: Duration) -> Self {
        let addresses = AddressBook::new(config.moved.iter().cloned());
        let state = Mutex::new(StreamsState { addresses, ..StreamsState::default() });
        Self { config, election_timeout, runtime: Handle::current(), state }
    }

    /// Returns the address of `peer`, or `None` if the address is unknown.
    pub(crate) fn address(&self, peer: u64) -> Option<String> {
        self.state.lock().addresses.address(peer).map(str::to_owned)
    }

    /// Reads messages from an authenticated peer's stream, and passes them to the driver until the
    /// stream ends.
    pub(crate) async fn accept(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> Result<(), PeerError> {
        let first_frame =
            timeout(self.election_timeout * GREETING_TIMEOUT_FACTOR, read_frame(&mut stream));
        let first_frame = first_frame.await.map_err(std::io::Error::from)??;
        let greeting = PeerHandshake::decode(&first_frame)
            .map_err(|error| PeerError::Message(error.to_string()))?;
        let from = greeting.from;
        // Register the connection. This changes the list of peers' addresses, which the store's
        // writer thread also uses. So a panic here must end the whole process, and not only this
        // task.
        let (requests, replaced) =
            skiff_util::panics::fatal(|| self.register_incoming_stream(greeting))?;
        let serve = async {
            loop {
                let frame = read_frame(&mut stream).await?;
                let message = PeerMessage::decode(&frame)
                    .map_err(|error| PeerError::Message(error.to_string()))?;
                // Pass the message to the store's writer thread. If that thread's queue is full,
                // the send waits, which also slows down the peer.
                let Some(requests) = requests.upgrade() else { return Err(PeerError::Replaced) };
                if requests.send(Request::Step { from, message }).await.is_err() {
                    return Err(PeerError::Replaced);
                }
            }
        };
        tokio::select! {
            ended = serve => ended,
            _ = replaced => Err(PeerError::Replaced),
        }
    }

    /// Checks the first message on a peer's connection, and closes any older connection from the
    /// same peer. Returns the request queue of the store's writer thread, and a receiver. The
    /// receiver completes when the new connection must close.
    fn register_incoming_stream(
        &self,
        greeting: PeerHandshake,
    ) -> Result<(mpsc::WeakSender<Request>, oneshot::Receiver<()>), PeerError> {
        let mut state = self.state.lock();
        state.addresses.accept_peer_handshake(&greeting)?;
        let Some(requests) = state.requests.clone() else { return Err(PeerError::Replaced) };
        let (replaced_tx, replaced) = oneshot::channel();
        state.incoming.insert(greeting.from, replaced_tx);
        Ok((requests, replaced))
    }
}

impl Transport for TlsPeerTransport {
    fn start(&self, member: u64, requests: mpsc::WeakSender<Request>) {
        let mut state = self.state.lock();
        state.addresses.set_member_id(member);
        state.requests = Some(requests);
    }

    fn send(&self, to: u64, message: PeerMessage) {
        let mut state = self.state.lock();
        let Some(address) = state.addresses.address(to).map(str::to_owned) else {
            tracing::debug!(
                to,
                "dropping a message, because the address of the receiving member is unknown"
            );
            return;
        };
        if state.links.get(&to).is_none_or(|link| link.address != address) {
            let (messages_tx, messages_rx) = mpsc::channel(QUEUE_CAPACITY);
            let Some(requests) = state.requests.clone() else { return };
            let outgoing = OutgoingStream {
                greeting: state
                    .addresses
                    .build_peer_handshake(to, self.config.contact.clone())
                    .encode(),
                to,
                address: address.clone(),
                tls: self.config.tls.clone(),
                election_timeout: self.election_timeout,
                requests,
            };
            self.runtime.spawn(outgoing.run(messages_rx));
            state.links.insert(to, OutgoingLink { address, messages_tx });
        }
        if let Some(link) = state.links.get(&to) {
            // If the queue is full, the message is lost.
            let _ = link.messages_tx.try_send(message);
        }
    }

    fn update_members(&self, members: &Members) {
        if members.ids().is_empty() {
            return;
        }
        let mut state = self.state.lock();
        state.addresses.update_members(members);
        let is_member = |id: &u64| members.contains(*id);
        state.links.retain(|id, _| is_member(id));
        state.incoming.retain(|id, _| is_member(id));
    }
}

/// The data of the task that connects to one peer and sends messages to it.
struct OutgoingStream {
    greeting: Vec<u8>,
    to: u64,
    address: String,
    tls: Arc<rustls::ClientConfig>,
    election_timeout: Duration,
    requests: mpsc::WeakSender<Request>,
}

impl OutgoingStream {
    /// Sends the queued messages to the peer, and reconnects after failures. Returns when the queue
    /// is closed.
    async fn run(self, mut messages_rx: mpsc::Receiver<PeerMessage>) {
        let mut reachable = true;
        while let Some(first) = messages_rx.recv().await {
            let error = match self.connect().await {
                Ok(stream) => {
                    let was_reachable = std::mem::replace(&mut reachable, true);
                    if !was_reachable {
                        tracing::info!(
                            member = self.to,
                            address = self.address,
                            "another member of the store is reachable again"
                        );
                    }
                    match self.send_messages(stream, first, &mut messages_rx).await {
                        Ok(()) => return,
                        Err(error) => error,
                    }
                }
                Err(error) => error.into(),
            };
            let was_reachable = std::mem::replace(&mut reachable, false);
            if was_reachable {
                tracing::info!(
                    member = self.to,
                    address = self.address,
                    %error,
                    "cannot reach another member of the store"
                );
            }
            if let Some(requests) = self.requests.upgrade() {
                // Tell Raft that the peer is unreachable. If the store's request queue is full,
                // skip this report, because the next failure repeats it.
                let _ = requests.try_send(Request::Unreachable { id: self.to });
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
            // Discard the messages that were queued during the outage, because they are outdated.
            while messages_rx.try_recv().is_ok() {}
        }
    }

    async fn connect(&self) -> std::io::Result<TlsStream<TcpStream>> {
        let dial = TcpStream::connect(&self.address);
        let tcp = timeout(self.election_timeout * CONNECT_TIMEOUT_FACTOR, dial).await??;
        tcp.set_nodelay(true)?;
        let unacknowledged_timeout = self.election_timeout * UNACKNOWLEDGED_TIMEOUT_FACTOR;
        socket2::SockRef::from(&tcp).set_tcp_user_timeout(Some(unacknowledged_timeout))?;
        let greet = async {
            let host = self.address.rsplit_once(':').map_or(&*self.address, |(host, _)| host);
            let name = skiff_http::server_name(host).map_err(std::io::Error::other)?;
            let mut stream = skiff_http::connect_tls(self.tls.clone(), name, tcp).await?;
            write_frame(&mut stream, &self.greeting).await?;
            Ok(stream)
        };
        timeout(self.election_timeout * GREETING_TIMEOUT_FACTOR, greet).await?
    }

    /// Sends `first` and all further queued messages on `stream`. Returns `Ok` when the queue is
    /// closed, and an error if the stream breaks.
    async fn send_messages(
        &self,
        stream: TlsStream<TcpStream>,
        first: PeerMessage,
        messages_rx: &mut mpsc::Receiver<PeerMessage>,
    ) -> Result<(), PeerError> {
        let (mut from_peer, mut to_peer) = tokio::io::split(stream);
        let write = async {
            let mut next = Some(first);
            while let Some(message) = next {
                write_frame(&mut to_peer, &message.encode()).await?;
                next = match messages_rx.try_recv() {
                    Ok(message) => Some(message),
                    Err(_) => {
                        to_peer.flush().await?;
                        messages_rx.recv().await
                    }
                };
            }
            to_peer.shutdown().await?;
            Ok(())
        };
        // The peer never sends data on this stream. So if a read completes, the peer has closed the
        // stream or is faulty.
        let closed = async {
            let read = from_peer.read_u8().await;
            read.map(|_| {
                PeerError::Message("it sent data on a stream on which it may only receive".into())
            })
        };
        tokio::select! {
            written = write => written,
            ended = closed => Err(ended.unwrap_or_else(PeerError::Io)),
        }
    }
}

async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> std::io::Result<()> {
    // Send the length and the frame in one write, so that the length does not become a separate TLS
    // record.
    let mut bytes = Vec::with_capacity(4 + frame.len());
    bytes.extend_from_slice(&(frame.len() as u32).to_le_bytes());
    bytes.extend_from_slice(frame);
    stream.write_all(&bytes).await
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, PeerError> {
    let len = stream.read_u32_le().await?;
    if len > MAX_MESSAGE_BYTES {
        return Err(PeerError::Message(format!("a message of {len} bytes exceeds the size limit")));
    }
    // Let the buffer grow as data arrives, so that a wrong length cannot cause a large allocation.
    let mut frame = Vec::new();
    stream.take(u64::from(len)).read_to_end(&mut frame).await?;
    if frame.len() < len as usize {
        return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into());
    }
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greetings_survive_encoding() {
        let contact = Contact { address: "a:1".into(), name: "n".into(), promote: false };
        let greeting = PeerHandshake { group: 1, from: 2, to: 3, contact };
        assert_eq!(PeerHandshake::decode(&greeting.encode()), Ok(greeting));
        assert!(PeerHandshake::decode(b"GET / HTTP/1.1").is_err());
    }
}
