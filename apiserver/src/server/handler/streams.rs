//! Serves many GET requests over one WebSocket, for the dashboard.
//!
//! A browser opens at most six HTTP connections to a host, for all its windows together, and each
//! watch would occupy one of them. WebSockets do not count towards that limit. So each window of
//! the dashboard opens one socket, and reads all its streams through it.
//!
//! The socket grants nothing. Each stream is an ordinary request with the credentials of the
//! handshake, so it is authorized, limited, audited and checked again like any other.
//!
//! A proxy that filters by path, such as `kubectl proxy --reject-paths`, cannot see the paths inside
//! the socket. So the socket serves only what the dashboard follows: watches, the logs of pods, and
//! [`DASHBOARD_STREAMS`].
//!
//! The client sends [`Command`]s as JSON. The server sends [`Notice`]s as JSON text messages, and
//! the bodies as binary messages. A binary message begins with the ID of its stream, as four bytes
//! in big-endian order.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::{FutureExt as _, SinkExt as _, StreamExt as _, sink, stream};
use http::request::Parts;
use http::{HeaderMap, Request, Response, header};
use serde::{Deserialize, Serialize};
use skiff_http::websocket::{Message, Socket, Upgrade, tokens};
use skiff_util::panics::{Work, guard};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tower::Service as _;

use super::{ApiService, ServerState};
use crate::additions::raft;
use crate::authn::Peer;
use crate::error::ApiError;
use crate::masters::wait_for_quorum_loss;
use crate::monitoring::audit::ClientAddress;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;

pub(super) const PATH: &str = "/skiff/streams";
const PROTOCOL: &str = "v1.streams.skiff";
/// The paths that the socket serves although they are not resources.
const DASHBOARD_STREAMS: [&str; 4] =
    ["/skiff/picture", "/skiff/trace", raft::PATH, skiff_diagnosis::slow::PATH];

/// The maximum number of sockets that one user may have open on one master. A whole class may share
/// one account.
pub(crate) const MAX_SOCKETS_PER_USER: usize = 250;
/// The maximum number of open streams on one socket.
const MAX_STREAMS: usize = 250;
/// The maximum size of a command. It is also the size of each socket's read buffer.
const MAX_COMMAND_BYTES: usize = 8 << 10;
/// A body is sent in pieces of at most this size, because a socket's write buffer keeps the size of
/// its largest message.
const MAX_PIECE_BYTES: usize = 8 << 10;
/// A master that loses power closes no connection. Its clients notice that the heartbeats stop.
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(2);

/// A message from the client.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
enum Command {
    /// Sends a GET request for `path`, which includes the query. The client chooses the `id`.
    Open { id: u32, path: String, accept: String },
    /// Stops a stream. Messages that are already on their way still arrive.
    Cancel { id: u32 },
}

/// A text message from the server.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Notice {
    /// The master is alive. Without a quorum, its data may be old.
    Heartbeat { has_quorum: bool },
    /// A response begins, with this HTTP status.
    Opened { id: u32, code: u16 },
    /// A response has ended, either normally or because its body has failed.
    Ended { id: u32, is_complete: bool },
}

impl ServerState {
    /// Accepts a client's WebSocket. A request that is no WebSocket handshake gets an empty response
    /// instead. The page uses such a request to find out why its socket is refused.
    pub(super) fn accept_stream_socket(
        self: &Arc<Self>,
        user: &UserInfo,
        mut parts: Parts,
    ) -> Result<Response<Body>, ApiError> {
        let mut permit = self.stream_sockets.new_permit_without_reservation(user);
        if !permit.try_reserve(1) {
            self.metrics.rejected.inc();
            let message = format!(
                "too many dashboards: user {:?} has {MAX_SOCKETS_PER_USER} open on this master; \
                 close some",
                user.name
            );
            return Err(ApiError::too_many(message, 1));
        }
        let Some(upgrade) = Upgrade::requested(&mut parts) else {
            return Ok(Response::new(Body::empty()));
        };

        let is_offered =
            tokens(&parts.headers, "sec-websocket-protocol").any(|offered| offered == PROTOCOL);
        let protocol = if is_offered { PROTOCOL } else { "" };
        let sender = Sender::of_handshake(&parts);
        let state = Arc::clone(self);
        Ok(upgrade.accept(protocol, MAX_COMMAND_BYTES, move |socket| {
            let serving = async move {
                state.serve_stream_socket(socket, sender).await;
                drop(permit);
            };
            serving.boxed()
        }))
    }

    /// Serves a socket until its client leaves, or until the server has a reason to close it.
    async fn serve_stream_socket(self: Arc<Self>, socket: Socket, sender: Sender) {
        // The channel has room for one message. If the client reads slowly, the streams wait.
        let (messages_tx, mut messages_rx) = mpsc::channel(1);
        let outbox = Outbox(messages_tx);
        let messages = stream::poll_fn(move |context| messages_rx.poll_recv(context));

        let streams = OpenStreams {
            service: ApiService(Arc::clone(&self)),
            sender,
            outbox: outbox.clone(),
            tasks: HashMap::new(),
        };
        let commands =
            sink::unfold(streams, OpenStreams::obey).sink_map_err(BadCommand::close_reason);

        tokio::select! {
            () = socket.run(messages.boxed(), Box::pin(commands)) => {}
            () = self.send_heartbeats(&outbox) => {}
            // As for other connections, the client's next attempt may reach a healthy master.
            () = wait_for_quorum_loss(self.registry.store.leadership()) => {}
            () = self.health.stalled.notified() => {}
            () = self.registry.closing.cancelled() => {}
        }
    }

    /// Sends a heartbeat regularly, and whenever the leader changes. Returns when the client has
    /// left or has stopped reading.
    async fn send_heartbeats(&self, outbox: &Outbox) {
        let mut leadership = self.registry.store.leadership();
        loop {
            let has_quorum = leadership.borrow_and_update().leader.is_some();
            let sending = outbox.notify(Notice::Heartbeat { has_quorum });
            if timeout(self.config.write_timeout, sending).await != Ok(Some(())) {
                return;
            }
            if let Ok(Err(_store_stopped)) = timeout(HEARTBEAT_PERIOD, leadership.changed()).await {
                return;
            }
        }
    }
}

/// The parts of a handshake that identify its client, for authentication and for the audit log.
struct Sender {
    headers: HeaderMap,
    peer: Option<Arc<Peer>>,
    address: Option<ClientAddress>,
}

impl Sender {
    fn of_handshake(parts: &Parts) -> Self {
        let mut headers = HeaderMap::new();
        for (name, value) in &parts.headers {
            let identifies_client = matches!(name.as_str(), "authorization" | "user-agent")
                || name.as_str().starts_with("impersonate-");
            if identifies_client {
                headers.append(name.clone(), value.clone());
            }
        }
        let peer = parts.extensions.get::<Arc<Peer>>().cloned();
        let address = parts.extensions.get::<ClientAddress>().copied();
        Self { headers, peer, address }
    }

    /// Builds a GET request that comes from this client.
    fn build_request(&self, path: &str, accept: &str) -> Result<Request<Body>, ApiError> {
        if !path.starts_with('/') {
            return Err(ApiError::bad_request(format!("the path {path:?} must begin with /")));
        }
        let built = Request::get(path).header(header::ACCEPT, accept).body(Body::empty());
        let mut request = built
            .map_err(|error| ApiError::bad_request(format!("cannot request {path:?}: {error}")))?;
        if !is_dashboard_stream(&RequestInfo::parse(request.method(), request.uri())) {
            return Err(ApiError::bad_request(format!(
                "{PATH} serves only watches, logs and the dashboard's streams; request {path:?} \
                 directly"
            )));
        }
        request.headers_mut().extend(self.headers.clone());
        if let Some(peer) = &self.peer {
            request.extensions_mut().insert(Arc::clone(peer));
        }
        if let Some(address) = self.address {
            request.extensions_mut().insert(address);
        }
        Ok(request)
    }
}

fn is_dashboard_stream(info: &RequestInfo) -> bool {
    if !info.is_resource_request {
        return DASHBOARD_STREAMS.contains(&info.path.as_str());
    }
    match info.subresource.as_str() {
        "" => info.verb == "watch",
        "log" => info.api_group.is_empty() && info.resource == "pods",
        _ => false,
    }
}

enum BadCommand {
    Unknown,
    RepeatedId,
}

impl BadCommand {
    /// The reason that the client gets when its socket is closed.
    fn close_reason(self) -> &'static str {
        match self {
            Self::Unknown => "a message must be the command open or cancel, as JSON",
            Self::RepeatedId => "each stream needs its own id",
        }
    }
}

/// The streams of one socket. Dropping this value stops them all.
struct OpenStreams {
    service: ApiService,
    sender: Sender,
    outbox: Outbox,
    tasks: HashMap<u32, AbortOnDropHandle<()>>,
}

impl OpenStreams {
    /// Carries out the client's `message`. An error closes the socket.
    async fn obey(mut self, message: Bytes) -> Result<Self, BadCommand> {
        let command: Command = serde_json::from_slice(&message).map_err(|_| BadCommand::Unknown)?;
        self.tasks.retain(|_, task| !task.is_finished());
        match command {
            Command::Open { id, .. } if self.tasks.contains_key(&id) => {
                return Err(BadCommand::RepeatedId);
            }
            Command::Open { id, path, accept } => {
                if let Err(error) = self.open(id, &path, &accept) {
                    self.outbox.relay(id, error.into_response()).await;
                }
            }
            Command::Cancel { id } => drop(self.tasks.remove(&id)),
        }
        Ok(self)
    }

    /// Starts the task that serves one stream.
    fn open(&mut self, id: u32, path: &str, accept: &str) -> Result<(), ApiError> {
        if self.tasks.len() >= MAX_STREAMS {
            let message = format!("this window already follows {MAX_STREAMS} streams; show less");
            return Err(ApiError::too_many(message, 1));
        }
        let request = self.sender.build_request(path, accept)?;
        let pending_response = self.service.call(request);
        let outbox = self.outbox.clone();
        let task = tokio::spawn(async move {
            let Ok(response) = pending_response.await;
            outbox.relay(id, response).await;
        });
        self.tasks.insert(id, AbortOnDropHandle::new(task));
        Ok(())
    }
}

/// Sends messages to the client. Methods that return an `Option` return `None` if they have failed.
#[derive(Clone)]
struct Outbox(mpsc::Sender<Message>);

impl Outbox {
    /// Sends the whole `response` of the stream `id`. If the client has left, nothing is sent.
    async fn relay(&self, id: u32, response: Response<Body>) {
        self.notify(Notice::Opened { id, code: response.status().as_u16() }).await;
        let describe = || "a stream of a dashboard".to_owned();
        let outcome =
            guard(Work::Request, describe, self.send_body(id, response.into_body())).await;
        let is_complete = matches!(outcome, Ok(Some(())));
        self.notify(Notice::Ended { id, is_complete }).await;
    }

    async fn send_body(&self, id: u32, body: Body) -> Option<()> {
        let mut chunks = body.into_data_stream();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.ok()?;
            for piece in chunk.chunks(MAX_PIECE_BYTES) {
                let message = [id.to_be_bytes().as_slice(), piece].concat();
                self.0.send(Message::binary(message)).await.ok()?;
            }
        }
        Some(())
    }

    async fn notify(&self, notice: Notice) -> Option<()> {
        let text = serde_json::to_string(&notice).ok()?;
        self.0.send(Message::text(text)).await.ok()
    }
}
