//! Serves port-forward requests, which connect a client to ports on a pod's loopback address.
//!
//! There are two protocols. With SPDY, which may be tunnelled in a WebSocket, one connection
//! carries any number of forwarded connections. For each forwarded connection, the client opens two
//! streams with the same request id: `data` for the traffic, and `error` for error messages.
//!
//! With numbered WebSocket channels, there is one forwarded connection for each port in the
//! request. See [`channels`].

use std::{collections::HashMap, sync::Arc};

use async_trait::async_trait;
use axum::{
    extract::{Path, RawQuery, Request, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::FutureExt;
use skiff_util::panics::{Work, subtask};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
    task::JoinSet,
};

use super::{
    SharedBackend,
    backend::{Backend, Run},
    spdy::connection::{self, Stream, StreamWriter},
    upgrade,
    websocket::{ChannelEncoding, websocket_to_byte_stream},
};
use crate::runtime::labels;

/// The name of the WebSocket subprotocol that tunnels SPDY inside a WebSocket.
const SPDY_TUNNEL_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
/// The WebSocket subprotocols for port-forward, in order of preference. A client that requests no
/// subprotocol uses numbered channels.
const WEBSOCKET_PROTOCOLS: [&str; 4] =
    [SPDY_TUNNEL_PROTOCOL, "v4.channel.k8s.io", "v4.base64.channel.k8s.io", ""];
const SPDY_PROTOCOLS: [&str; 1] = ["portforward.k8s.io"];
/// For each forwarded connection, the client opens two SPDY streams: one for data and one for
/// errors. This is the maximum number of streams whose partner has not been opened yet. If a client
/// exceeds it, the client's connection is closed.
const MAX_UNPAIRED_STREAMS: usize = 1024;

mod channels;
mod copy;

/// The pod that receives the forwarded connections.
struct TargetPod {
    namespace: String,
    pod: String,
}

/// The data stream and the error stream of one forwarded connection.
struct StreamPair {
    port: u16,
    data: Stream,
    error: Stream,
}

pub(super) async fn serve_port_forward(
    State(node): State<SharedBackend>,
    Path((namespace, pod)): Path<(String, String)>,
    RawQuery(query): RawQuery,
    request: Request,
) -> Response {
    // Check now that the pod exists, so that a missing pod is reported once instead of for every
    // forwarded connection.
    if let Err(error) = node.container(&namespace, &pod, labels::SANDBOX, Run::Latest).await {
        return error.into_response();
    }
    let version = request.headers().get(upgrade::STREAM_VERSION_HEADER);
    let half_close = version.is_some_and(|version| version == "half-close");
    let requested_upgrade =
        match upgrade::negotiate_upgrade(request, &WEBSOCKET_PROTOCOLS, &SPDY_PROTOCOLS) {
            Ok(requested_upgrade) => requested_upgrade,
            Err(refusal) => return *refusal,
        };
    let target = Arc::new(TargetPod { namespace, pod });
    let web_node = Arc::clone(&node);
    let web_target = Arc::clone(&target);
    // Find out which ports to forward. A plain WebSocket client lists them in the URL's query. A
    // SPDY client names the port later, in each stream that it opens.
    let ports = match &requested_upgrade {
        upgrade::RequestedUpgrade::WebSocket(_, protocol) if *protocol != SPDY_TUNNEL_PROTOCOL => {
            match channels::parse_ports(&query.unwrap_or_default()) {
                Ok(ports) => ports,
                Err(error) => return (StatusCode::BAD_REQUEST, error.to_string()).into_response(),
            }
        }
        _ => Vec::new(),
    };
    requested_upgrade.accept_with_handlers(
        async move |socket, protocol| match protocol {
            SPDY_TUNNEL_PROTOCOL => {
                let (transport, copy_data) = websocket_to_byte_stream(socket);
                tokio::join!(copy_data, forward_over_spdy(transport, web_node, web_target));
            }
            named => {
                let framing = ChannelEncoding::for_subprotocol(named);
                channels::forward_over_channels(
                    socket, framing, ports, half_close, web_node, web_target,
                )
                .await;
            }
        },
        async move |transport| forward_over_spdy(transport, node, target).await,
    )
}

impl TargetPod {
    /// Builds the error message that the client gets if forwarding to `port` fails.
    fn forwarding_error_message(&self, port: u16, cause: &dyn std::fmt::Display) -> String {
        format!("error forwarding port {port} to pod {}, uid : {cause}", self.pod)
    }
}

/// Serves port-forward on a SPDY connection until the client disconnects.
async fn forward_over_spdy<T>(transport: T, node: Arc<dyn Backend>, target: Arc<TargetPod>)
where
    T: AsyncRead + AsyncWrite + Send + 'static,
{
    let (accepted_tx, accepted_rx) = mpsc::channel(8);
    let (served, ()) = tokio::join!(
        connection::serve(transport, accepted_tx),
        forward_stream_pairs(accepted_rx, node, target)
    );
    if let Err(error) = served {
        tracing::debug!(%error, "a port-forward connection closed with an error");
    }
}

async fn forward_stream_pairs(
    mut accepted: mpsc::Receiver<Stream>,
    node: Arc<dyn Backend>,
    target: Arc<TargetPod>,
) {
    let mut waiting = HashMap::new();
    let mut connections = JoinSet::new();
    while let Some(stream) = accepted.recv().await {
        match match_data_and_error_streams(&mut waiting, stream) {
            Ok(Some(pair)) => {
                let forwarding =
                    forward_connection_to_pod(pair, Arc::clone(&node), Arc::clone(&target));
                let task = subtask(Work::Connection, || "port-forward".into(), forwarding);
                connections.spawn(task.boxed());
            }
            Ok(None) => {}
            Err(why) => {
                tracing::debug!(
                    why = why.to_string(),
                    "the port-forward client violated the protocol"
                );
                break;
            }
        }
        // Remove the finished tasks from the set, so that it does not keep growing.
        while connections.try_join_next().is_some() {}
    }
    // The client has disconnected. Wait for the forwarding tasks, because they may still have the
    // client's last bytes to deliver to the pod.
    drop((accepted, waiting));
    while connections.join_next().await.is_some() {}
}

/// The ways in which a new stream from the client can violate the port-forward protocol.
#[derive(Debug, thiserror::Error)]
enum InvalidStream {
    #[error("the stream has no valid port header, so the port to forward to is unknown")]
    NoPort,
    #[error(
        "invalid header `streamtype` in a port-forward request: the stream's type is neither \
         data nor error"
    )]
    UnknownType,
    #[error(
        "each forwarded connection needs a data stream and an error stream, but too many \
         streams are waiting for their matching data or error stream"
    )]
    TooManyWaiting,
    #[error("two streams of the same type have the same request id and port")]
    SameType,
}

/// Pairs a new stream with the waiting stream that has the same request id and port. If there is no
/// such stream yet, adds the new stream to `waiting` and returns `None`.
fn match_data_and_error_streams(
    waiting: &mut HashMap<String, Stream>,
    stream: Stream,
) -> Result<Option<StreamPair>, InvalidStream> {
    let port = match stream.header("port").parse() {
        Ok(0) | Err(_) => return Err(InvalidStream::NoPort),
        Ok(port) => port,
    };
    let kind = stream.header("streamtype").to_owned();
    if kind != "data" && kind != "error" {
        return Err(InvalidStream::UnknownType);
    }
    // The request id may be empty, because the oldest clients send no id and forward only one
    // connection at a time.
    let id = format!("{}/{port}", stream.header("requestid"));
    let Some(other) = waiting.remove(&id) else {
        if waiting.len() >= MAX_UNPAIRED_STREAMS {
            return Err(InvalidStream::TooManyWaiting);
        }
        waiting.insert(id, stream);
        return Ok(None);
    };
    if other.header("streamtype") == kind {
        return Err(InvalidStream::SameType);
    }
    let (data, error) = if kind == "data" { (stream, other) } else { (other, stream) };
    Ok(Some(StreamPair { port, data, error }))
}

async fn forward_connection_to_pod(
    pair: StreamPair,
    node: Arc<dyn Backend>,
    target: Arc<TargetPod>,
) {
    let StreamPair { port, data, error } = pair;
    let client = DataAndErrorWriters { data: data.outgoing, error: error.outgoing };
    match node.dial(&target.namespace, &target.pod, port).await {
        Ok(pod) => copy::copy_both_directions(pod, data.incoming, Box::new(client)).await,
        Err(dial_error) => {
            // Reset the data stream, because the client would otherwise keep waiting for data.
            // These three calls fail only if the client has disconnected.
            let _ = client.data.reset().await;
            let _ =
                client.error.send(target.forwarding_error_message(port, &dial_error).into()).await;
            let _ = client.error.finish().await;
        }
    }
}

/// The writers for the data stream and the error stream of one forwarded connection.
struct DataAndErrorWriters {
    data: StreamWriter,
    error: StreamWriter,
}

#[async_trait]
impl copy::PortForwardClient for DataAndErrorWriters {
    async fn send(&self, bytes: Bytes) -> bool {
        self.data.send(bytes).await.is_ok()
    }

    async fn wait_until_disconnected(&self) {
        self.data.wait_for_reset_or_disconnect().await;
    }

    async fn finish_sending_to_client(self: Box<Self>, result: std::io::Result<()>) {
        // If this connection failed, reset it without an error message. kubectl closes all of its
        // forwarded connections when it receives an error message.
        let _ = if result.is_ok() { self.data.finish().await } else { self.data.reset().await };
        let _ = self.error.finish().await;
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::server::spdy::{
        frame::{self, Frame},
        headers::Encoder,
    };

    /// Opens one SPDY stream for each list of headers, as a client would, and returns the server's
    /// side of the streams.
    async fn open_streams(header_lists: &[&[(&str, &str)]]) -> Vec<Stream> {
        let (mut client, server) = tokio::io::duplex(1 << 16);
        let (accepted_tx, mut accepted) = mpsc::channel(8);
        tokio::spawn(connection::serve(server, accepted_tx));
        let mut encoder = Encoder::new().unwrap();
        let mut opened = Vec::new();
        for (index, headers) in header_lists.iter().enumerate() {
            let headers = headers.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
            let block = encoder.encode(&headers).unwrap();
            let mut out = BytesMut::new();
            let id = u32::try_from(index * 2 + 1).unwrap();
            frame::encode(&Frame::SynStream { id, fin: false, block }, &mut out);
            client.write_all(&out).await.unwrap();
            opened.push(accepted.recv().await.unwrap());
        }
        opened
    }

    #[tokio::test]
    async fn data_and_error_streams_are_paired() {
        let all = open_streams(&[
            &[("streamtype", "error"), ("port", "80"), ("requestid", "0")],
            &[("streamtype", "error"), ("port", "80"), ("requestid", "1")],
            &[("streamtype", "data"), ("port", "80"), ("requestid", "1")],
            &[("streamtype", "data"), ("port", "80"), ("requestid", "0")],
        ])
        .await;
        let mut waiting = HashMap::new();
        let joined: Vec<bool> = all
            .into_iter()
            .map(|stream| match_data_and_error_streams(&mut waiting, stream).unwrap().is_some())
            .collect();
        assert_eq!(joined, [false, false, true, true]);
        assert!(waiting.is_empty());
    }

    #[tokio::test]
    async fn invalid_streams_are_refused() {
        let all = open_streams(&[
            &[("streamtype", "data"), ("port", "0")],
            &[("streamtype", "data")],
            &[("streamtype", "data"), ("port", "70000")],
            &[("streamtype", "other"), ("port", "80")],
        ])
        .await;
        for stream in all {
            assert!(match_data_and_error_streams(&mut HashMap::new(), stream).is_err());
        }
        let mut twice = open_streams(&[
            &[("streamtype", "data"), ("port", "80")],
            &[("streamtype", "data"), ("port", "80")],
        ])
        .await;
        let mut waiting = HashMap::new();
        assert!(match_data_and_error_streams(&mut waiting, twice.remove(0)).unwrap().is_none());
        assert!(match_data_and_error_streams(&mut waiting, twice.remove(0)).is_err());
    }
}
