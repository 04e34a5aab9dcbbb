//! Transport over TLS: one outgoing stream to each member, one incoming from
//! each.
//!
//! A stream begins with a greeting: group, sender, receiver and the sender's
//! address. Messages follow, each after its length. A stream is opened for the
//! first message and stays open. Messages that cannot be sent are lost, and
//! Raft is told: after an outage they would be outdated anyway.
//!
//! Certificates authenticate peers before a stream gets here. `address_book`
//! checks their greetings.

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

/// Capacity of a stream's queue. Further messages are lost.
const QUEUE_CAPACITY: usize = 1024;

/// Maximum size of a message: a full batch, or a chunk with one large record.
const MAX_MESSAGE_BYTES: u32 = 64 << 20;

/// Election time-outs for a connection, and for the handshake and greeting on it.
const CONNECT_TIMEOUT_FACTOR: u32 = 1;
const GREETING_TIMEOUT_FACTOR: u32 = 5;

/// Election time-outs for unacknowledged bytes. Without a limit TCP would keep a stream
/// through a partition, and continue only long after its end.
const UNACKNOWLEDGED_TIMEOUT_FACTOR: u32 = 2;

/// Pause before the next attempt to reach a peer.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Addresses and TLS settings of a member and its peers.
#[derive(Clone)]
pub struct PeerConfig {
    /// Address and name of this member. Its certificate must be valid for the
    /// host in the address.
    pub contact: Contact,
    /// TLS settings with this member's certificate and the group's CA. Its ALPN
    /// names the protocol.
    pub tls: Arc<rustls::ClientConfig>,
    /// New addresses of peers that the group does not know yet, by id. A peer's
    /// own statement takes precedence.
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
    #[error("the stream broke: {0}")]
    Io(#[from] std::io::Error),
    /// The peer sent something that is not a message.
    #[error("the peer sent something else: {0}")]
    Message(String),
    /// The greeting is for another member or group.
    #[error("{0}")]
    Greeting(String),
    /// A newer stream of the same peer has replaced it, or the store has
    /// closed.
    #[error("the stream is not needed any more")]
    Replaced,
}

/// First frame of a stream.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Greeting {
    pub(crate) group: u64,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// Address and name of the sender.
    pub(crate) contact: Contact,
}

/// Reads the greeting on a stream from a peer, and returns the address at which that peer listens.
pub async fn greeting_address(mut stream: impl AsyncRead + Unpin) -> Option<String> {
    let frame = read_frame(&mut stream).await.ok()?;
    let greeting = Greeting::decode(&frame).ok()?;
    Some(greeting.contact.address)
}

impl Greeting {
    fn encode(&self) -> Vec<u8> {
        wire::frame(Kind::Greeting, |out| {
            [self.group, self.from, self.to].into_iter().for_each(|number| put_u64(out, number));
            self.contact.encode(out);
        })
    }

    fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut reader = wire::open_frame(Kind::Greeting, bytes)?;
        let group = reader.u64()?;
        let from = reader.u64()?;
        let to = reader.u64()?;
        let contact = Contact::decode(&mut reader)?;
        reader.expect_end()?;
        Ok(Self { group, from, to, contact })
    }
}

/// Streams between one member and its peers.
pub(crate) struct Streams {
    config: PeerConfig,
    /// The configured election time-out.
    election_timeout: Duration,
    runtime: Handle,
    state: Mutex<StreamsState>,
}

#[derive(Default)]
struct StreamsState {
    requests: Option<mpsc::WeakSender<Request>>,
    addresses: AddressBook,
    links: HashMap<u64, OutgoingLink>,
    /// Closes the incoming stream of a member when a newer one arrives.
    incoming: HashMap<u64, oneshot::Sender<()>>,
}

/// Queue of an outgoing stream. Dropping it ends the stream's task.
struct OutgoingLink {
    address: String,
    messages_tx: mpsc::Sender<PeerMessage>,
}

impl Streams {
    pub(crate) fn new(config: PeerConfig, election_timeout: Duration) -> Self {
        let addresses = AddressBook::new(config.moved.iter().cloned());
        let state = Mutex::new(StreamsState { addresses, ..StreamsState::default() });
        Self { config, election_timeout, runtime: Handle::current(), state }
    }

    /// The address at which a peer is reached.
    pub(crate) fn address(&self, peer: u64) -> Option<String> {
        self.state.lock().addresses.address(peer).map(str::to_owned)
    }

    /// Serves an incoming stream of an authenticated peer.
    pub(crate) async fn accept(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> Result<(), PeerError> {
        let first_frame =
            timeout(self.election_timeout * GREETING_TIMEOUT_FACTOR, read_frame(&mut stream));
        let first_frame = first_frame.await.map_err(std::io::Error::from)??;
        let greeting = Greeting::decode(&first_frame)
            .map_err(|error| PeerError::Message(error.to_string()))?;
        let from = greeting.from;
        // This changes the driver's address book on the caller's task.
        let (requests, replaced) = skiff_panics::fatal(|| self.register_incoming_stream(greeting))?;
        let serve = async {
            loop {
                let frame = read_frame(&mut stream).await?;
                let message = PeerMessage::decode(&frame)
                    .map_err(|error| PeerError::Message(error.to_string()))?;
                // A full queue makes the peer wait.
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

    /// Checks a greeting, and replaces an older stream of the same peer.
    fn register_incoming_stream(
        &self,
        greeting: Greeting,
    ) -> Result<(mpsc::WeakSender<Request>, oneshot::Receiver<()>), PeerError> {
        let mut state = self.state.lock();
        state.addresses.accept_greeting(&greeting)?;
        let Some(requests) = state.requests.clone() else { return Err(PeerError::Replaced) };
        let (replaced_tx, replaced) = oneshot::channel();
        state.incoming.insert(greeting.from, replaced_tx);
        Ok((requests, replaced))
    }
}

impl Transport for Streams {
    fn start(&self, member: u64, requests: mpsc::WeakSender<Request>) {
        let mut state = self.state.lock();
        state.addresses.set_member_id(member);
        state.requests = Some(requests);
    }

    fn send(&self, to: u64, message: PeerMessage) {
        let mut state = self.state.lock();
        let Some(address) = state.addresses.address(to).map(str::to_owned) else {
            tracing::debug!(to, "nobody knows where this member is");
            return;
        };
        if state.links.get(&to).is_none_or(|link| link.address != address) {
            let (messages_tx, messages_rx) = mpsc::channel(QUEUE_CAPACITY);
            let Some(requests) = state.requests.clone() else { return };
            let outgoing = OutgoingStream {
                greeting: state.addresses.greeting(to, self.config.contact.clone()).encode(),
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

/// The task of one outgoing stream.
struct OutgoingStream {
    greeting: Vec<u8>,
    to: u64,
    address: String,
    tls: Arc<rustls::ClientConfig>,
    election_timeout: Duration,
    requests: mpsc::WeakSender<Request>,
}

impl OutgoingStream {
    /// Sends messages until the queue is closed.
    async fn run(self, mut messages_rx: mpsc::Receiver<PeerMessage>) {
        let mut reachable = true;
        while let Some(first) = messages_rx.recv().await {
            let error = match self.connect().await {
                Ok(stream) => {
                    let was_reachable = std::mem::replace(&mut reachable, true);
                    if !was_reachable {
                        tracing::info!(member = self.to, address = self.address, "reached again");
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
                tracing::info!(member = self.to, address = self.address, %error, "not reached");
            }
            if let Some(requests) = self.requests.upgrade() {
                // If the queue is full, the next failure reports it.
                let _ = requests.try_send(Request::Unreachable { id: self.to });
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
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

    /// Sends messages until the stream breaks, or the queue is closed (`Ok`).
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
        // The peer sends nothing on this stream, so a completed read means that
        // it has ended.
        let closed = async {
            let read = from_peer.read_u8().await;
            read.map(|_| PeerError::Message("data on a one-way stream".into()))
        };
        tokio::select! {
            written = write => written,
            ended = closed => Err(ended.unwrap_or_else(PeerError::Io)),
        }
    }
}

async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> std::io::Result<()> {
    // One write, so that the length does not become a separate TLS record.
    let mut bytes = Vec::with_capacity(4 + frame.len());
    bytes.extend_from_slice(&(frame.len() as u32).to_le_bytes());
    bytes.extend_from_slice(frame);
    stream.write_all(&bytes).await
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, PeerError> {
    let len = stream.read_u32_le().await?;
    if len > MAX_MESSAGE_BYTES {
        return Err(PeerError::Message(format!("a message of {len} bytes")));
    }
    // Read through `take`, so that a wrong length costs no memory up front.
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
        let greeting = Greeting { group: 1, from: 2, to: 3, contact };
        assert_eq!(Greeting::decode(&greeting.encode()), Ok(greeting));
        assert!(Greeting::decode(b"GET / HTTP/1.1").is_err());
    }
}
